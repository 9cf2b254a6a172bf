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
from gala_worker.algorithms.replay.buffer import ReplayBuffer, Steps
from gala_worker.algorithms.replay.store import ReplayStore, list_parts
from gala_worker.learner.worker import Worker
from gala_worker.storage import learner as stored_learner
from gala_worker.system.config import WorkerConfig
from gala_worker.training import memory_check
from replay_parts import DIAL, count_steps, read_parts
from waiting import eventually
from worker_harness import WorkerHarness

pytestmark = pytest.mark.slow


class Lone(WorkerHarness):
    """The one learner of a run, with a checkpoint after every second update."""

    def __init__(self, folder, monkeypatch):
        super().__init__(folder, monkeypatch)
        conventions.mark_new_run(folder)
        monkeypatch.syspath_prepend(Path(__file__).parents[2] / "support/environments")
        self.spec = DIAL | {"learners": 1, "checkpoint": {"everySteps": 32}}

    def train(self, steps, on_step=lambda made: None):
        """Start a process, stop it after that many steps, and return the rewards in its buffer."""
        self.write_plan(**self.spec)
        hold = 600 if "storage" in self.spec else 0
        files = {"plan_file": self.folder / "plan.json", "output_dir": self.folder / "led"}
        worker, made = Worker(WorkerConfig(rank=0, threads=1, incarnation=1, hold_seconds=hold, **files)), []

        self.worker = worker

        def sleep(seconds):
            on_step(len(made))
            made.append(seconds)
            if len(made) == steps + 1:  # the step after them is not completed
                worker.stop()

        self._monkeypatch.setattr("slow_dial.time", SimpleNamespace(sleep=sleep))
        assert not worker.run()
        return worker.learner._algorithm.replay.buffer.steps.rewards.tolist()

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


def test_parts_are_deleted_once_the_buffer_has_replaced_all_their_steps(tmp_path):
    def open_store():
        store = ReplayStore(tmp_path, buffer := ReplayBuffer(25, 25, 1), {})
        assert store.load() == []
        return store, buffer

    for first in range(0, 60, 10):
        store, buffer = open_store()
        numbers = np.arange(first, first + 10, dtype=np.float32)
        rows = numbers[:, None]
        buffer.add(Steps(rows, rows, numbers, numbers, rows, numbers < 0, np.zeros(10, np.int32)))
        store.save()
    assert len(list_parts(tmp_path)) == 3
    assert sorted(open_store()[1].steps.rewards) == list(range(35, 60))


def test_a_buffer_beyond_the_memory_is_refused_unless_the_run_is_too_short_to_fill_it(lone, monkeypatch):
    monkeypatch.setattr(memory_check, "find_memory_limit", lambda: 50 * 10**6)
    with pytest.raises(UsageError, match=r"bufferSteps: .*has 50\.0 MB; 33\.0 MB .*1,000,000 steps of 33 bytes"):
        lone.train(2)
    lone.spec["totalSteps"] = 100_000
    assert lone.train(2)


def test_a_buffer_beyond_the_disk_is_refused_and_its_own_parts_count_as_placed(lone, monkeypatch):
    lone.spec["hyperparameters"] = DIAL["hyperparameters"] | {"bufferSteps": 1000}
    monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=free))
    free = 33_000
    lone.train(100)
    free = 31_000
    lone.train(2)
    shutil.rmtree(lone.learner() / "replay")
    with pytest.raises(UsageError, match=r"bufferSteps: .* of disk for .*1,000 steps of 33 bytes.*/led has room"):
        lone.train(2)
