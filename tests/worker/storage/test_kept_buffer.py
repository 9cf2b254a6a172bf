"""GALA-SAC's real learner, in process, finds its replay buffer again: on its disk, or in a real S3 server."""

import shutil
import threading
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import safetensors.numpy

from gala import storage
from gala.errors import RunError, UsageError
from gala.formats import conventions, replay_files
from gala_worker.algorithms.replay.storage.store import list_parts
from gala_worker.finalize import finalize
from gala_worker.learner import loop
from gala_worker.learner.worker import Worker
from gala_worker.storage import learner as stored_learner
from gala_worker.system.config import WorkerConfig
from gala_worker.system.identity import reads
from gala_worker.training import checkpoint_manager
from gala_worker.training.checks import memory_check
from replay_parts import DIAL, count_steps, read_parts
from waiting import eventually
from worker_harness import WorkerHarness

pytestmark = pytest.mark.slow


class Lone(WorkerHarness):
    """The one learner of a run, with a checkpoint after every second update."""

    def __init__(self, folder, monkeypatch):
        super().__init__(folder, monkeypatch)
        conventions.mark_new_run(folder)
        monkeypatch.setattr(reads, "_found", {})  # earlier tests' simulators have run in this process
        monkeypatch.syspath_prepend(Path(__file__).parents[2] / "support/environments")
        self.spec = DIAL | {"learners": 1, "checkpoint": {"everySteps": 32}}

    def train(self, steps, on_step=lambda made: None, rank=0, finishes=False):
        """Start a process, stop it after that many steps, and return the rewards in its buffer."""
        self.write_plan(**self.spec)
        hold = 600 if "storage" in self.spec else 0
        files = {"plan_file": self.folder / "plan.json", "output_dir": self.folder / "led"}
        worker, made = Worker(WorkerConfig(rank=rank, threads=1, incarnation=1, hold_seconds=hold, **files)), []

        self.worker = worker

        def sleep(seconds):
            on_step(len(made))
            made.append(seconds)
            if len(made) == steps + 1:  # the step after them is not completed
                worker.stop()

        self._monkeypatch.setattr("slow_dial.time", SimpleNamespace(sleep=sleep))
        assert worker.run() == finishes
        return worker.learner._algorithm.experience.buffer.steps.rewards.tolist()

    def losses(self):
        return [each["text"] for each in self.events() if each.get("noticeKind") == "ExperienceLost"]


@pytest.fixture
def lone(tmp_path, monkeypatch):
    return Lone(tmp_path, monkeypatch)


def test_a_stop_and_an_error_within_an_update_lose_no_step(lone):
    before = lone.train(40)

    def fail(made):
        if made == 22:
            raise RuntimeError("the dial broke")

    with pytest.raises(RuntimeError, match="the dial broke"):
        lone.train(100, fail)
    assert count_steps(read_parts(lone.learner())) == len(before) + 22
    after = lone.train(2)
    assert after[: len(before)] == before
    assert len(set(after)) == count_steps(read_parts(lone.learner()))
    assert not lone.losses()


def test_steps_that_outlast_every_seconds_are_stored_within_their_update(lone, monkeypatch):
    clock, stored = SimpleNamespace(now=0.0, monotonic=lambda: clock.now), []
    monkeypatch.setattr(checkpoint_manager, "time", clock)

    def take_long(made):
        clock.now += 4.0
        stored.append(count_steps(list_parts(lone.learner() / "replay")))

    lone.spec |= {"checkpoint": {"everySeconds": 2}}
    lone.train(12, take_long)
    assert stored[:12] == [made - made % 2 for made in range(12)]  # two simulators


@pytest.mark.parametrize("fault", ["changed", "cut", "missing"])
def test_a_damaged_or_missing_part_costs_only_its_steps(lone, fault):
    before = lone.train(100)
    content = (part := list_parts(lone.learner() / "replay")[1]).read_bytes()
    if fault == "missing":
        part.unlink()
    else:
        part.write_bytes(content[:-20] if fault == "cut" else content[:-1] + bytes([content[-1] ^ 1]))
    assert lone.train(2)[: len(before) - 32] == before[:32] + before[64:]
    [notice] = lone.losses()
    assert f"with {len(before) - 32} steps" in notice
    assert ("files are gone" if fault == "missing" else part.name) in notice


def test_steps_are_kept_although_the_parameters_are_not_finite(lone):
    def spoil(made):
        if made == 20:
            lone.worker.learner._agent.flat.vector.fill_(np.nan)

    with pytest.raises(RunError, match="the parameters are not finite"):
        lone.train(20, spoil)
    assert count_steps(read_parts(lone.learner())) >= 20


def test_steps_that_cannot_be_written_follow_with_the_next_checkpoint(lone):
    lone.learner().mkdir(parents=True)
    (obstacle := lone.learner() / "replay").touch()

    def repair(made):
        if made == 40:
            assert any(lone.learner().glob("checkpoints/step-*"))
            obstacle.unlink()

    assert len(lone.train(50, repair)) == count_steps(read_parts(lone.learner()))


def test_a_learner_loads_a_part_of_the_first_format(lone):
    stored = Path(__file__).parents[2] / "compatibility/replay-960ac00c"
    [part] = shutil.copytree(stored, lone.learner() / "replay").iterdir()
    assert lone.train(2)[:32] == safetensors.numpy.load_file(part)["rewards"].tolist()
    assert not lone.losses()


def test_a_new_pod_gets_its_buffer_from_the_storage(lone, s3):
    lone.spec["storage"] = {"uri": s3.uri}
    before = lone.train(70)
    shutil.rmtree(lone.folder / "led")
    after = lone.train(10)
    assert (after[: len(before)], lone.losses()) == (before, [])
    stored = storage.RunFiles(storage.open_store(f"{s3.uri}/led")).files
    assert count_steps(filter(replay_files.is_part, stored)) == len(after)


def test_a_slow_download_does_not_hold_the_start_and_joins_the_buffer_later(lone, tmp_path, monkeypatch):
    lone.spec["storage"] = {"uri": f"file://{tmp_path}/stored"}
    before, parts = lone.train(70), read_parts(lone.learner())
    shutil.rmtree(lone.folder / "led")
    released, download = threading.Event(), stored_learner.download_part
    monkeypatch.setattr(stored_learner, "BUFFER_SECONDS", 0.0)
    monkeypatch.setattr(stored_learner, "download_part", lambda *given: released.wait() and download(*given))

    def release(made):
        if made == 40:
            assert not parts.keys() & read_parts(lone.learner()).keys()
            released.set()
            eventually(lambda: parts.keys() <= read_parts(lone.learner()).keys())

    after = lone.train(50, release)
    assert set(before) < set(after)
    assert len(set(after)) == len(after)
    assert list(read_parts(lone.learner()))[: len(parts)] == list(parts)  # the new steps are replaced last


@pytest.mark.parametrize("is_stored", [True, False], ids=["storage", "no-storage"])
def test_a_pod_gets_the_steps_of_a_rank_that_has_left_or_counts_them(lone, tmp_path, is_stored):
    lone.spec |= {"learners": 2, "storage": {"uri": f"file://{tmp_path}/stored"}, "gossip": {"peerTimeoutSeconds": 1}}
    left = lone.train(70, rank=1)
    if is_stored:
        shutil.rmtree(lone.folder / "led")
    else:  # its checkpoint stands for the state that it has gossiped
        del lone.spec["storage"]
        shutil.move(lone.folder / "led/learner-1/checkpoints", tmp_path / "checkpoints")
        shutil.rmtree(lone.folder / "led")
        shutil.copytree(tmp_path / "checkpoints", lone.learner() / "checkpoints")
    lone.spec["learners"] = 1
    assert set(left) & set(lone.train(20)) == (set(left) if is_stored else set())
    assert [f"({len(left)} of learner 1)" in each and "spec.storage" in each for each in lone.losses()] == [True] * (
        not is_stored
    )
    assert lone.worker.learner.monitor.telemetry.status().get("lostSteps") == (None if is_stored else len(left))


def test_the_steps_of_a_rank_that_has_left_do_not_fill_the_disk(lone, tmp_path, monkeypatch):
    lone.spec |= {"learners": 2, "storage": {"uri": f"file://{tmp_path}/stored"}, "gossip": {"peerTimeoutSeconds": 1}}
    left = lone.train(70, rank=1)
    shutil.rmtree(lone.folder / "led")
    monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=10**8, total=10**9))
    lone.spec["learners"] = 1
    assert set(left).isdisjoint(lone.train(20))
    assert [f"({len(left)} of learner 1)" in each for each in lone.losses()] == [True]


@pytest.mark.parametrize("change", [{"learners": 1}, {"given_up": [1]}], ids=["scale-down", "given-up"])
def test_a_pod_fetches_the_last_steps_of_a_rank_that_leaves_while_it_trains(lone, tmp_path, monkeypatch, change):
    lone.spec |= {"learners": 2, "storage": {"uri": f"file://{tmp_path}/stored"}, "gossip": {"peerTimeoutSeconds": 1}}
    monkeypatch.setattr(replay_files, "REFILL_STEPS", 0)  # it would borrow them at its start
    monkeypatch.setattr(loop, "TICK_SECONDS", 0.0)
    left, parts = lone.train(70, rank=1), read_parts(lone.folder / "led/learner-1")
    shutil.rmtree(lone.folder / "led")

    def scale_down(made):
        if made == 10:
            assert not read_parts(lone.folder / "led/learner-1")
            lone.write_plan(**lone.spec | change, epoch=1)
        if made == 60:
            eventually(lambda: read_parts(lone.folder / "led/learner-1") == parts)

    assert set(left) < set(lone.train(100, scale_down))


def test_steps_that_a_kill_has_turned_back_count_as_lost_once_and_reach_the_card(lone):
    def kill():
        """Leave the files as a kill before the last checkpoint would, and return the steps that this costs."""
        shutil.rmtree(sorted(lone.learner().glob("checkpoints/step-*"))[-1])
        (part := list_parts(lone.learner() / "replay")[-1]).unlink()
        return count_steps([part])

    lone.train(50)
    first = kill()
    lone.train(50)
    total = first + kill()
    lone.train(4)
    lone.spec["totalSteps"] = 128
    lone.train(1000, finishes=True)
    assert [f"and {steps} are lost" in each for steps, each in zip((first, total), lone.losses(), strict=True)] == [
        True
    ] * 2
    shutil.copy(lone.folder / "plan.json", lone.folder / "led")
    card = finalize(lone.folder / "led")
    assert (card["lostSteps"], card["madeSteps"]) == (total, card["globalSteps"] + total)
    assert f"lost {total} steps in all" in card["notices"][card["noticeKinds"].index("StepsLost")]


def test_the_card_counts_the_lost_steps_of_a_learner_that_is_given_up_once(lone, monkeypatch):
    monkeypatch.setattr("gala_worker.algorithms.gossiping.LATE_JOIN_SECONDS", 0.0)
    lone.spec |= {"learners": 2, "gossip": {"peerTimeoutSeconds": 1}}
    lone.train(70, rank=1)
    (part := list_parts(lone.folder / "led/learner-1/replay")[0]).unlink()
    lone.train(2, rank=1)
    assert lone.worker.learner.monitor.telemetry.status()["lostSteps"] == count_steps([part])
    lone.spec |= {"given_up": [1], "epoch": 1, "totalSteps": 128}
    lone.train(1000, finishes=True)
    assert [f"({count_steps([part])} of learner 1)" in each for each in lone.losses()] == [True]
    shutil.copy(lone.folder / "plan.json", lone.folder / "led")
    assert finalize(lone.folder / "led")["lostSteps"] == count_steps([part])


def test_a_buffer_beyond_the_memory_is_refused_unless_the_run_is_too_short_to_fill_it(lone, monkeypatch):
    monkeypatch.setattr(memory_check, "find_memory_limit", lambda: 50 * 10**6)
    with pytest.raises(UsageError, match=r"bufferSteps: .*has 50\.0 MB; 46\.0 MB .*1,000,000 steps of 46 bytes"):
        lone.train(2)
    lone.spec["totalSteps"] = 100_000
    assert lone.train(2)


def test_a_buffer_beyond_the_disk_is_refused_and_its_own_parts_count_as_placed(lone, monkeypatch):
    lone.spec["hyperparameters"] = DIAL["hyperparameters"] | {"bufferSteps": 1000}
    monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=free))
    free = 46_000
    lone.train(100)
    free = 40_000
    lone.train(2)
    shutil.rmtree(lone.learner() / "replay")
    with pytest.raises(UsageError, match=r"bufferSteps: .* of disk for .*1,000 steps of 46 bytes.*/led has room"):
        lone.train(2)
