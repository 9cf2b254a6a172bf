"""The worker's algorithm-independent behaviour, in process and with a scripted algorithm."""

from __future__ import annotations

import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors import safe_open
from safetensors.torch import save_file

from gala import names
from gala.errors import UsageError
from gala_worker.checkpointing import checkpoint
from gala_worker.checkpointing.model_file import load_model
from gala_worker.checkpointing.state import ACTION_GENERATOR, Counters
from gala_worker.environments import Simulators, Transition, make_simulators
from gala_worker.learner import loop as learner
from gala_worker.observability import monitor, server
from gala_worker.observability.health import LearnerHeartbeat
from gala_worker.rollout import Collector, Stepper
from gala_worker.training import agent, checkpoint_manager
from waiting import eventually
from worker_harness import STEPS_PER_UPDATE, WEIGHT, ScriptedAlgorithm, WorkerHarness, over_after


@pytest.fixture
def harness(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> WorkerHarness:
    return WorkerHarness(tmp_path, monkeypatch)


@pytest.fixture
def collecting(monkeypatch: pytest.MonkeyPatch) -> list[dict[str, Any]]:
    """The options of every stepper that a worker makes, with those of its collector."""
    seen_values = []

    def make_stepper(*arguments, **options):
        seen_values.append(options)
        return Stepper(*arguments, **options)

    def make_collector(stepper, **options):
        seen_values[-1] |= options
        return Collector(stepper, **options)

    monkeypatch.setattr(agent, "Stepper", make_stepper)
    monkeypatch.setattr("gala_worker.algorithms.base.Collector", make_collector)
    return seen_values


def test_a_worker_ends_when_its_algorithm_reports_completion(harness):
    harness.write_plan()
    assert harness.run(over_after(3))
    assert harness.algorithm.setup.me.rank == 0
    [end] = [event for event in harness.events() if event["event"] in ("finished", "stopped")]
    assert (end["event"], end["globalSteps"]) == ("finished", 3 * STEPS_PER_UPDATE)
    assert (harness.learner() / names.FINAL_DIRECTORY / names.MODEL_FILE).is_file()


def test_the_first_event_has_the_run_uid(harness):
    """A later run of the same name may find this folder on the volume, and must recognise it as foreign."""
    harness.write_plan()
    assert harness.run(over_after(1))
    assert (harness.events()[0]["event"], harness.events()[0]["uid"]) == ("seeded", "uid-1")


def test_a_restarted_actor_logs_no_train_record_before_it_knows_its_step_count(harness, monkeypatch):
    """TensorBoard treats a lower step as a restart and discards its history."""
    monkeypatch.setattr(learner, "TICK_SECONDS", 0.0)
    heard = iter([0, 500])

    def act(algorithm: ScriptedAlgorithm, counters: Counters) -> None:
        counters.steps = next(heard)
        counters.updates, counters.progress = int(counters.steps > 0), {0: counters.steps}
        algorithm.over = counters.steps > 0

    harness.write_plan()
    assert harness.run(act)
    assert {record["steps"] for record in harness.records("train")} == {500}


def test_a_run_starts_from_a_pretrained_model_and_resumes_without_it(harness, tmp_path):
    harness.write_plan(seed=5)
    assert harness.run(over_after(1))
    trained = tmp_path / "trained.safetensors"
    (harness.learner() / names.FINAL_DIRECTORY / names.MODEL_FILE).rename(trained)
    harness.write_plan(seed=6, policy={"pretrained": str(trained)})
    assert harness.run(over_after(1), rank=1)
    assert harness.events(1)[0]["event"] == "pretrained"
    tensors = load_model(trained).tensors
    begun = load_model(harness.learner(1) / names.FINAL_DIRECTORY / names.MODEL_FILE).tensors
    assert begun.keys() == tensors.keys()
    assert all(torch.equal(begun[name], tensors[name]) for name in tensors)
    trained.unlink()
    assert harness.run(over_after(2), rank=1)


def test_a_rank_that_gets_its_parameters_from_the_server_needs_no_pretrained_model(harness, tmp_path):
    harness.write_plan(algorithm="A3C", policy={"pretrained": str(tmp_path / "gone.safetensors")})
    assert harness.run(over_after(1), rank=1)
    with pytest.raises(UsageError, match=r"^spec\.policy\.pretrained: "):
        harness.run(over_after(1))


def test_a_learner_whose_state_may_come_from_the_others_begins_without_the_pretrained_model(harness, monkeypatch):
    seen_values = []
    monkeypatch.setattr(ScriptedAlgorithm, "on_state_lost", lambda self, lost: seen_values.append(str(lost)))
    harness.write_plan(policy={"pretrained": "gone.safetensors"})
    assert harness.run(over_after(1))
    assert [text.partition(": ")[0] for text in seen_values] == ["spec.policy.pretrained"]


def test_a_pretrained_model_with_a_malformed_spec_is_accepted(harness, tmp_path):
    harness.write_plan()
    assert harness.run(over_after(1))
    foreign = tmp_path / "foreign.safetensors"
    with safe_open(harness.learner() / names.FINAL_DIRECTORY / names.MODEL_FILE, "pt") as trained:
        tensors = {name: trained.get_tensor(name) for name in trained.keys()}  # noqa: SIM118 it is no mapping
        save_file(tensors, foreign, trained.metadata() | {"spec": '{"policy": 3}'})
    harness.write_plan(policy={"pretrained": str(foreign)})
    assert harness.run(over_after(1), rank=1)
    assert harness.events(1)[0]["event"] == "pretrained"


@pytest.mark.parametrize(
    ("policy", "differs"),
    [
        ({"hiddenSizes": [7]}, r"trunk\.\S+ is torch\.float32 \[64, 4\] there and torch\.float32 \[7, 4\] here"),
        ({"activation": "relu"}, "activation is tanh there and relu here"),
    ],
    ids=["shape", "activation"],
)
def test_a_mismatching_pretrained_model_is_reported_with_the_difference(harness, policy, differs):
    harness.write_plan()
    assert harness.run(over_after(1))
    trained = harness.learner() / names.FINAL_DIRECTORY / names.MODEL_FILE
    harness.write_plan(policy={"pretrained": str(trained), **policy})
    with pytest.raises(UsageError, match=rf"^spec\.policy\.pretrained: .*another network: {differs}"):
        harness.run(over_after(1), rank=1)


def test_checkpoints_and_the_final_model_store_the_push_sum_weight(harness):
    made = harness.write_plan()
    assert harness.run(over_after(1))
    model = load_model(harness.learner() / names.FINAL_DIRECTORY / names.MODEL_FILE)
    kept = checkpoint.load_latest(harness.learner() / names.CHECKPOINTS_DIRECTORY, model.schema_hash)
    assert (model.record["weight"], kept.counters["weight"]) == (WEIGHT, WEIGHT)
    assert made.run_name == model.record["run"]


def test_training_time_and_action_rng_state_are_checkpointed_and_restored(harness):
    harness.write_plan()
    assert harness.run(over_after(2))
    state = harness.algorithm.stepper.generator.get_state()
    model = load_model(harness.learner() / names.FINAL_DIRECTORY / names.MODEL_FILE)
    kept = checkpoint.load_latest(harness.learner() / names.CHECKPOINTS_DIRECTORY, model.schema_hash)
    assert torch.equal(kept.tensors[ACTION_GENERATOR], state)
    assert kept.counters["wallSeconds"] > 0
    assert harness.run(over_after(3))
    assert torch.equal(harness.algorithm.stepper.generator.get_state(), state)
    later = checkpoint.load_latest(harness.learner() / names.CHECKPOINTS_DIRECTORY, model.schema_hash)
    assert later.counters["wallSeconds"] > kept.counters["wallSeconds"]


@pytest.mark.parametrize(
    "size",
    [
        pytest.param(16, id="of another kind of device"),  # as long as a CUDA generator's
        pytest.param(torch.Generator().get_state().numel(), id="damaged"),
    ],
)
def test_an_unusable_rng_state_is_replaced_on_resume(harness, caplog, size: int):
    caplog.set_level("INFO")
    harness.write_plan()
    assert harness.run(over_after(2))
    state = harness.algorithm.stepper.generator.get_state()
    schema = load_model(harness.learner() / names.FINAL_DIRECTORY / names.MODEL_FILE).schema_hash
    folder = harness.learner() / names.CHECKPOINTS_DIRECTORY
    kept = checkpoint.load_latest(folder, schema)
    kept.tensors[ACTION_GENERATOR] = torch.zeros(size, dtype=torch.uint8)
    checkpoint.save(folder, kept)
    assert harness.run(over_after(3))
    assert caplog.text.count("action RNG state not restored") == 1
    drawn = harness.algorithm.stepper.generator.get_state()
    assert drawn.shape == state.shape
    assert not torch.equal(drawn, state)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("environment", "said", "clips", "normalises"),
    [
        ("CartPole-v1", {}, False, True),
        ("CartPole-v1", {"normalizeRewards": False}, False, False),
        ("ALE/Pong-v5", {}, True, False),
        ("ale_py:ALE/Pong-v5", {}, True, False),
        ("ALE/Pong-v5", {"rewardClipping": False}, False, True),
        ("ALE/Pong-v5", {"normalizeRewards": True}, True, True),
    ],
)
def test_rewards_are_clipped_in_atari_games_and_normalised_elsewhere_unless_the_run_says_otherwise(
    harness, collecting, environment, said, clips, normalises
):
    harness.write_plan(environment={"id": environment, "simulators": 2}, hyperparameters=said)
    assert harness.run(over_after(1))
    (options,) = collecting
    assert (options["clip_rewards"], options["normalise_rewards"] is not None) == (clips, normalises)


def test_return_statistics_survive_a_restart(harness):
    known = []

    def act(algorithm: ScriptedAlgorithm, counters: Counters) -> None:
        known.append(counters.return_statistics.count)
        algorithm.consumer.collect()
        algorithm.over = True

    harness.write_plan()
    assert harness.run(act)
    assert harness.run(act)
    assert known[0] == 0 < known[1]


@pytest.mark.slow
@pytest.mark.parametrize(("environment", "expected"), [("CartPole-v1", 1), ("ALE/Pong-v5", 2)])
def test_the_thread_count_depends_on_the_network(harness, environment, expected):
    harness.write_plan(environment={"id": environment, "simulators": 2})
    assert harness.run(over_after(1), threads=2)
    assert harness.threads[0] == expected


def test_a_worker_that_a_newer_plan_leaves_out_keeps_its_state_and_leaves_no_model(harness, monkeypatch):
    monkeypatch.setattr(learner, "TICK_SECONDS", 0.0)  # poll the plan after every step
    harness.write_plan()

    def after_step(algorithm: ScriptedAlgorithm, counters: Counters) -> None:
        if counters.updates == 2:
            harness.write_plan(epoch=1, learners=1)
        assert counters.updates < 1000, "it does not follow the plan"

    assert harness.run(after_step, rank=1)
    assert any(event["event"] == "ring" and event["left"] for event in harness.events(1))
    assert list((harness.learner(1) / names.CHECKPOINTS_DIRECTORY).iterdir())
    assert not (harness.learner(1) / names.FINAL_DIRECTORY).exists()


def test_a_learner_that_missed_a_plan_epoch_waits_for_a_newer_state(harness, monkeypatch):
    monkeypatch.setattr(learner, "TICK_SECONDS", 0.0)  # poll the plan after every step
    harness.write_plan()
    assert harness.run(over_after(1), rank=1)
    for epoch in (1, 2):
        harness.write_plan(epoch=epoch)
        assert harness.run(over_after(1 + epoch), rank=1)
        assert not harness.algorithm.is_behind
    harness.write_plan(epoch=3)

    def leave(algorithm: ScriptedAlgorithm, counters: Counters) -> None:
        harness.write_plan(epoch=4, learners=1)  # the others continue without it, and are stopped

    assert harness.run(leave, rank=1)
    harness.write_plan(epoch=5)
    assert harness.run(over_after(5), rank=1)
    assert harness.algorithm.is_behind


def test_a_slow_rollout_beats_and_stops_between_steps(harness, monkeypatch):
    beats, steps_at = [], []

    class CountingHeartbeat(LearnerHeartbeat):
        def beat(self) -> None:
            super().beat()
            beats.append(True)

    def make(*arguments: Any, **options: Any) -> Simulators:
        simulators = make_simulators(*arguments, **options)
        step = simulators.step

        def watched(actions: Any) -> Transition:
            steps_at.append(len(beats))
            if len(steps_at) == 3:
                harness.worker.stop()
            return step(actions)

        monkeypatch.setattr(simulators, "step", watched)
        return simulators

    monkeypatch.setattr(monitor, "LearnerHeartbeat", CountingHeartbeat)
    monkeypatch.setattr(agent, "make_simulators", make)
    harness.write_plan(hyperparameters={"rolloutLength": 100})
    assert not harness.run(lambda algorithm, counters: algorithm.consumer.collect())
    assert steps_at == [1, 2, 3]
    assert list((harness.learner() / names.CHECKPOINTS_DIRECTORY).iterdir())


def test_on_saved_is_called_only_after_a_successful_save(harness, monkeypatch):
    harness.write_plan()
    assert harness.run(over_after(1))
    assert harness.algorithm.is_saved

    def full(*arguments, **options):
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(checkpoint_manager, "DISK_FULL_SECONDS", 0.0)
    monkeypatch.setattr(checkpoint_manager, "export_model", full)
    with pytest.raises(OSError, match="No space left"):
        harness.run(over_after(2))
    assert harness.algorithm.closed
    assert not harness.algorithm.is_saved


def test_the_checkpoint_counter_is_exported_as_zero_before_the_first_one(harness):
    address = harness.write_plan().learners[0].address.http
    seen_values = []

    def after_step(algorithm: ScriptedAlgorithm, counters: Counters) -> None:
        with urllib.request.urlopen(f"http://{address}/metrics", timeout=20) as answer:
            seen_values.append(answer.read().decode())
        algorithm.over = True

    assert harness.run(after_step)
    assert 'gala_events_total{event="checkpoint",rank="0",run="led"} 0.0' in seen_values[0]


class Clock:
    """A manual clock that counts its reads."""

    def __init__(self) -> None:
        self.now, self.reads = 0.0, 0

    def monotonic(self) -> float:
        self.reads += 1
        return self.now


@pytest.mark.slow
def test_a_finished_worker_holds_its_result_while_its_status_is_polled(harness, monkeypatch):
    clock = Clock()
    monkeypatch.setattr(server, "time", clock)
    address = harness.write_plan().learners[0].address.http

    def get(path: str) -> int:
        try:
            with urllib.request.urlopen(f"http://{address}/{path}", timeout=20) as answer:
                return int(answer.status)
        except urllib.error.HTTPError as error:
            error.close()
            return error.code
        except OSError:
            return 0

    def wait_for_polls() -> None:
        seen = clock.reads
        eventually(lambda: clock.reads > seen + 2)

    with ThreadPoolExecutor() as aside:
        worker = aside.submit(harness.run, over_after(1), hold=60)
        try:
            eventually(lambda: get("files") == 200)
            for clock.now in (50.0, 100.0, 150.0):
                assert get("status") == 200
            clock.now = 205.0
            wait_for_polls()
            assert not worker.done()
            assert [get(path) for path in ("files", "readyz", "healthz", "metrics")] == [200] * 4, "nor do these count"
        finally:
            clock.now = 211.0
        assert worker.result(30)


def test_a_restart_changes_the_seed_and_keeps_the_configured_number_of_checkpoints(harness, collecting):
    harness.write_plan(checkpoint={"everySteps": STEPS_PER_UPDATE, "keep": 3})
    for updates in (5, 6):
        assert harness.run(over_after(updates))
    assert collecting[0]["seed"] != collecting[1]["seed"]
    assert len(list((harness.learner() / names.CHECKPOINTS_DIRECTORY).iterdir())) == 3
