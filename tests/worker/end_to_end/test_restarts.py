"""Real runs on simulators that the agent itself can break."""

import pytest

from gala.dashboard.folders import FolderSource
from run_documents import lasting

pytestmark = [pytest.mark.processes, pytest.mark.learning, pytest.mark.timeout(600)]


def start(live_run, kwargs, simulators=2, **fields):
    environment = {"id": "restarting:Engine", "simulators": simulators, "independent": True, "kwargs": kwargs}
    hyperparameters = {"rolloutLength": 256 // simulators}
    document = lasting("engine", algorithm="GALA-PPO", environment=environment, hyperparameters=hyperparameters)
    document["spec"] |= fields
    return live_run(document)


def test_a_run_whose_actions_crash_the_simulator_stops_at_once_and_asks_for_the_penalty(live_run):
    run = start(live_run, {"risks": [0, 0.05]}, learners=2)
    assert run.process.wait(500) == 2
    assert "error: the policy's actions make the simulator fail" in run.log.read_text()
    assert [len(run.events(rank, "started")) for rank in range(2)] == [1, 1]
    assert list(run.directory.glob("learner-*/checkpoints/step-*"))


def test_failures_by_chance_stand_beside_the_score_and_do_not_lower_it(live_run):
    """Fifty failures do not always clear the actions. With one simulator the seed decides that, and not the timing."""
    fields = {"learners": 1, "seed": 2, "totalSteps": 2000, "evaluation": {"everySteps": 0, "minReturn": 20}}
    run = start(live_run, {"risks": [0.025, 0.025]}, simulators=1, **fields)
    assert run.process.wait(500) == 0, run.log.read_text()
    card, output, report = run.card(), run.log.read_text(), (run.directory / "report.html").read_text()
    greedy, failures = card["evaluation"]["greedy"], card["simulatorFailures"]
    assert (greedy["episodes"], greedy["interruptedEpisodes"] > 0) == (10, True)
    assert failures["cutEpisodes"] == len(run.events(0, "simulator-restart")) > 20
    for page in (output, report):
        assert f"{failures['restarts']} simulator restarts" in page
        assert f"{failures['cutShare']:.1%}" in page
    source = FolderSource([run.directory.parent])
    assert source.read_history(source.list_runs()[0].id).cut_share == failures["cutShare"]
    assert [each.count("too few for most tasks") > 0 for each in (str(card["notices"]), report)] == [True, True]
    assert output.count("too few for most tasks") == 1


def test_a_restarted_learners_simulator_gets_another_seed(live_run, tmp_path):
    environment = {"id": "restarting:Levels", "simulators": 1, "kwargs": {"file": str(seeds := tmp_path / "seeds")}}
    document = lasting("levels", algorithm="GALA-A2C", environment=environment, learners=1)
    document["spec"] |= {"runPolicy": {"backoffLimit": 1}, "evaluation": {"everySteps": 0}}
    assert live_run(document).process.wait(500) == 1
    assert len(set(seeds.read_text().split())) == 2
