"""Real runs on simulators that the agent itself can break."""

import pytest

from gala.dashboard.folders import FolderSource
from run_documents import lasting

pytestmark = [pytest.mark.processes, pytest.mark.learning, pytest.mark.timeout(600)]


def train(live_run, breaks, min_return, **fields):
    environment = {"id": "restarting:Road", "simulators": 1, "processes": 1, "kwargs": {"breaks": breaks}}
    fields |= {"environment": environment, "hyperparameters": {"rolloutLength": 150, "learningRate": 1e-3}}
    document = lasting("road", algorithm="GALA-PPO", learners=1, **fields)
    document["spec"] |= {"totalSteps": 1200, "evaluation": {"everySteps": 0, "episodes": 20, "minReturn": min_return}}
    run = live_run(document)
    run.process.wait(500)
    return run


def test_episodes_that_are_cut_off_stand_beside_the_score_and_count_against_it(live_run):
    run = train(live_run, "step", 1.9)
    card, output, report = run.card(), run.log.read_text(), (run.directory / "report.html").read_text()
    greedy, failures = card["evaluation"]["greedy"], card["simulatorFailures"]
    assert (greedy["meanReturn"], greedy["successRate"]) == (2, 20 / (20 + greedy["interruptedEpisodes"]))
    assert (run.process.returncode, "minReturn: with the episodes that failures cut off" in output) == (1, True)
    assert failures["cutEpisodes"] == len(run.events(0, "simulator-restart")) > 20
    assert {"CutEpisodesRise", "ActionsCauseFailures"} <= set(card["noticeKinds"])
    for page in (output, report):
        assert f"{failures['restarts']} simulator restarts" in page
        assert f"{failures['cutShare']:.1%}" in page
    source = FolderSource([run.directory.parent])
    assert source.read_history(source.list_runs()[0].id).cut_share == failures["cutShare"]
    assert [each.count("too few for most tasks") > 0 for each in (str(card["notices"]), report)] == [True, True]
    assert output.count("too few for most tasks") == 1


def test_a_restarted_learners_simulator_gets_another_seed(live_run, tmp_path):
    environment = {"id": "restarting:Levels", "simulators": 1, "kwargs": {"file": str(seeds := tmp_path / "seeds")}}
    document = lasting("levels", environment=environment, learners=1)
    document["spec"] |= {"runPolicy": {"backoffLimit": 1}, "evaluation": {"everySteps": 0}}
    assert live_run(document).process.wait(500) == 1
    assert len(set(seeds.read_text().split())) == 2
