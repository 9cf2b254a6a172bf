"""Evaluation of environments with process-wide state, a single licence, crashes, and episodes that never end."""

import json
import multiprocessing
import os
from dataclasses import replace
from pathlib import Path

import pytest

import awkward_simulators
from ended_run import Run, make_plan
from gala.errors import SimulatorError
from gala.formats import worker_status
from gala.formats.notices import read_events, read_notices
from gala_worker import evaluate, finalize
from gala_worker.checkpointing import model_file
from gala_worker.evaluation import episodes, process
from gala_worker.evaluation.models.loading import MIN_ENDLESS_STEPS, Player, evaluation_seed
from gala_worker.evaluation.scheduling import choice, scheduler
from gala_worker.learner.worker import Worker
from gala_worker.observability.metrics import read_records
from waiting import eventually
from worker_harness import STEPS_PER_UPDATE, WorkerHarness, over_after

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_compute_thread")]
ALWAYS = 2**62


def environment(name="Walk", **kwargs):
    return {"id": f"awkward_simulators:{name}-v0", "simulators": 1, "kwargs": kwargs}


def ended_run(folder, trained_on=None, *, num=4, info_keys=None, **evaluation_kwargs):
    plan = make_plan(learners=1)
    document = {**(trained_on or environment()), **({"infoKeys": info_keys} if info_keys else {})}
    evaluation = {"episodes": num, "kwargs": evaluation_kwargs}
    spec = type(plan.spec).model_validate({"environment": document, "learners": 1, "evaluation": evaluation})
    run = Run(folder, replace(plan, spec=spec))
    run.export(0)
    return run


def first_seed():
    return evaluation_seed(make_plan(learners=1))


def stored_card(run):
    return json.loads((run.directory / "final/card.json").read_text())


@pytest.mark.parametrize("mode", ["greedy", "sampled"])
@pytest.mark.parametrize("num", [3, 13])
def test_one_simulator_plays_the_same_episodes_as_several(mode, num, monkeypatch):
    monkeypatch.setattr(choice, "has_independent_instances", lambda environment: False)
    with Player(make_plan().spec, num) as player:
        in_turn = player.evaluate(mode=mode, seed=5)
        options = {"environment_id": "CartPole-v1", "episodes": num, "mode": mode, "seed": 5}
        assert player.simulators.num_simulators == min(num, 10)
        assert in_turn == episodes.evaluate(player.policy, player.simulators, **options)
    assert len(set(in_turn.returns)) > 1


def test_process_wide_state_does_not_change_the_scores(tmp_path, capsys):
    run = ended_run(tmp_path, environment("SharedClock"))
    assert finalize.finalize(run.directory)["evaluation"]["greedy"]["returns"] == [5.0] * 4
    assert evaluate.main([str(tmp_path), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["returns"] == [5.0] * 4


def test_a_single_licence_is_enough_for_scores_and_a_video(tmp_path):
    run = ended_run(tmp_path, environment("Licensed", licence=str(tmp_path / "licence")))
    assert finalize.finalize(run.directory)["evaluation"]["sampled"]["meanReturn"] == 5.0
    assert evaluate.main([str(tmp_path), "--video", str(tmp_path / "walk.gif")]) == 0


def test_the_card_and_the_command_have_the_evaluation_kwargs_successes_and_info(tmp_path, capsys):
    run = ended_run(tmp_path, environment(pay=1.0, length=4), info_keys=["distance"], pay=3.0)
    card = finalize.finalize(run.directory)
    greedy = card["evaluation"]["greedy"]
    assert (greedy["meanReturn"], greedy["successRate"], greedy["info"]) == (12.0, 0.5, {"distance": 4.0})
    assert (card["format"], card["notices"], card["network"]["name"]) == (12, [], "mlp")
    assert card["network"]["parameters"] == len(run.flat.trainable)
    assert worker_status.EVALUATION_ERROR not in stored_card(run)
    assert evaluate.main([str(tmp_path)]) == 0
    assert "success rate: 50%\nmean distance: 4\n" in capsys.readouterr().out


@pytest.mark.parametrize(("fault", "error", "earned"), [("raise", "the solver broke", 2), ("exit", "exit code 7", 0)])
def test_a_failed_episode_is_retried_with_another_seed_and_counts(tmp_path, fault, error, earned):
    card = finalize.finalize(ended_run(tmp_path, fault=fault, fails_below=first_seed() + 2).directory)
    greedy = card["evaluation"]["greedy"]
    assert (greedy["returns"], greedy["failedEpisodes"], greedy["crashedEpisodes"]) == ([5.0] * 4 + [earned] * 2, 2, 2)
    assert [failure["seed"] for failure in greedy["failures"]] == [first_seed(), first_seed() + 1]
    assert "2 of 6 greedy" in card["notices"][0]
    assert error in card["notices"][0]


@pytest.mark.parametrize(
    ("fault", "error"),
    [("raise", "the solver broke"), ("exit", "exit code 7"), ("hang", "no progress"), ("make", "no licence")],
)
def test_the_model_and_the_card_are_written_when_no_episode_succeeds(tmp_path, monkeypatch, fault, error):
    if fault == "hang":
        monkeypatch.setattr(process, "HUNG_SECONDS", 1.0)
    run = ended_run(tmp_path, fault=fault, fails_below=ALWAYS)
    assert finalize.main([str(tmp_path)]) == 0
    assert stored_card(run)["evaluation"] == {}
    assert error in stored_card(run)[worker_status.EVALUATION_ERROR]
    assert (
        model_file.load_model(tmp_path / "final/model.safetensors", run.flat.schema).schema_hash == run.flat.schema.hash
    )


def test_there_is_no_score_until_a_task_whose_server_is_gone_is_back(tmp_path, monkeypatch, capsys):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "support/environments")
    monkeypatch.setattr(scheduler, "ABSENT_SECONDS", 0.0)
    ended_run(tmp_path, {"id": "fragile:Tracks", "simulators": 2, "processes": 1, "kwargs": {"folder": str(tmp_path)}})
    (tmp_path / "late-1").write_text("always")
    card = finalize.finalize(tmp_path)
    assert card["evaluation"] == {}
    assert "dense_simulator_index 1;" in card[worker_status.EVALUATION_ERROR]
    assert evaluate.main([str(tmp_path)]) == 1
    assert "dense_simulator_index 1;" in capsys.readouterr().err
    (tmp_path / "late-1").unlink()
    assert [each["episodes"] for each in finalize.finalize(tmp_path)["evaluation"].values()] == [4, 4]


def test_the_model_is_written_before_the_evaluation_begins(tmp_path):
    def interrupt(line):
        if line["event"] == "evaluating":
            raise KeyboardInterrupt

    run = ended_run(tmp_path)
    with pytest.raises(KeyboardInterrupt):
        finalize.finalize(tmp_path, progress=interrupt)
    assert (tmp_path / "final/model.safetensors").is_file()
    assert stored_card(run)[worker_status.EVALUATION_ERROR] == finalize.UNFINISHED


def test_an_endless_episode_is_cut_early_if_none_has_ended_in_training(tmp_path):
    run = ended_run(tmp_path, environment(length=-1))
    (run.learner(0) / "metrics.jsonl").write_text(json.dumps({"kind": "train", "steps": 100, "episodes": 0}) + "\n")
    card = finalize.finalize(tmp_path)
    greedy = card["evaluation"]["greedy"]
    assert (greedy["returns"], greedy["cutEpisodes"]) == ([MIN_ENDLESS_STEPS], 1)
    assert "spec.environment.kwargs.max_episode_steps" in card["notices"][0]


def test_a_learner_that_leaves_before_its_first_episode_ends_claims_nothing(tmp_path, monkeypatch):
    harness = WorkerHarness(tmp_path, monkeypatch)
    harness.write_plan(learners=1, environment=environment(length=100))
    assert harness.run(over_after(2))
    assert "has ended" not in str(read_notices(harness.worker.learner.monitor.status()))


@pytest.mark.parametrize(("kwargs", "is_endless"), [({}, True), ({"max_episode_steps": 50}, False)])
def test_training_says_so_if_no_episode_ends_and_there_is_no_time_limit(tmp_path, monkeypatch, kwargs, is_endless):
    harness = WorkerHarness(tmp_path, monkeypatch)
    monkeypatch.setattr("gala_worker.training.checks.endless_episodes.ENDLESS_STEPS", 2)
    harness.write_plan(learners=1, environment=environment(length=-1, **kwargs))
    assert harness.run(over_after(2))
    notices = read_notices(harness.worker.learner.monitor.status())
    assert ["max_episode_steps" in each.message for each in notices if each.kind == "General"] == [True] * is_endless
    assert list(read_events(read_records(harness.learner() / "metrics.jsonl", "event"))) == list(notices)


@pytest.mark.processes
def test_a_periodic_evaluation_runs_in_another_process_that_ends_with_the_training(tmp_path, monkeypatch):
    def wait_for_scores(algorithm, counters):
        if counters.updates == 2:
            before = awkward_simulators.WORLD["time"] = 123
            eventually(
                lambda: (harness.worker.learner.monitor.status()["evaluation"] or {}).get("mode") == "sampled", 100
            )
            assert awkward_simulators.WORLD["time"] == before
            algorithm.over = True

    harness, pids = WorkerHarness(tmp_path, monkeypatch), tmp_path / "pids"
    evaluation = {"everySteps": STEPS_PER_UPDATE, "episodes": 2}
    harness.write_plan(learners=1, environment=environment("SharedClock", pid_file=str(pids)), evaluation=evaluation)
    assert harness.run(wait_for_scores)
    record = harness.records("evaluation")[0]
    assert (record["returns"], record["successRate"]) == ([5.0, 5.0], 0.5)
    learner, evaluator = map(int, pids.read_text().split())
    assert learner == os.getpid()
    assert not Path(f"/proc/{evaluator}").exists()


@pytest.mark.processes
def test_a_learner_with_the_only_licence_skips_evaluations_and_releases_it_before_it_holds(tmp_path, monkeypatch):
    def wait_for_notice(algorithm, counters):
        if counters.updates == 2:
            eventually(lambda: "are skipped" in str(harness.worker.learner.monitor.status()["notices"]), 100)
            algorithm.over = True

    def finalize_in_place_of_holding(worker, learner, storage, tracking):
        (harness.folder / "led/plan.json").write_text(plan.to_json())
        cards.append(finalize.finalize(harness.folder / "led"))

    harness, cards = WorkerHarness(tmp_path, monkeypatch), []
    licensed = environment("Licensed", licence=str(tmp_path / "licence"))
    plan = harness.write_plan(learners=1, environment=licensed, evaluation={"everySteps": STEPS_PER_UPDATE})
    monkeypatch.setattr(Worker, "_hand_over", finalize_in_place_of_holding)
    assert harness.run(wait_for_notice)
    status = harness.worker.learner.monitor.status()
    assert status["complaint"] == ""
    (skipped,) = (each for each in status["notices"] if "periodic evaluations are skipped" in each)
    assert "the licence is in use" in skipped
    assert cards[0]["evaluation"]["greedy"]["meanReturn"] == 5.0


@pytest.mark.processes
def test_the_evaluation_dies_with_its_parent(tmp_path):
    def is_gone():
        try:
            return Path(f"/proc/{pids.read_text().strip()}/stat").read_text().split()[2] == "Z"
        except FileNotFoundError, ProcessLookupError:
            return True

    pids = tmp_path / "pids"
    ended_run(tmp_path, fault="hang", fails_below=ALWAYS, pid_file=str(pids))
    pids.unlink(missing_ok=True)
    parent = multiprocessing.get_context("fork").Process(target=finalize.finalize, args=(tmp_path,))
    parent.start()
    try:
        eventually(lambda: pids.exists() and pids.read_text())
        assert not is_gone()
    finally:
        parent.kill()
    eventually(is_gone)
    parent.join()


def test_a_learner_in_a_cluster_refuses_an_evaluation_environment_that_cannot_be_made(tmp_path, monkeypatch):
    harness = WorkerHarness(tmp_path, monkeypatch)
    harness.write_plan(learners=1, environment=environment(), evaluation={"kwargs": {"fault": "make"}})
    with pytest.raises(SimulatorError, match=r"spec\.evaluation\.kwargs.*no licence"):
        harness.run(over_after(1), hold=1)
    assert harness.algorithm is None
