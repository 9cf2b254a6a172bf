"""Polling of plan.json, the fields that a running worker takes from it, and the worker's configuration."""

from __future__ import annotations

import errno
import os
import threading
from pathlib import Path
from typing import Any

import pytest

from gala.errors import RunError, SpecError, UsageError
from gala.plan import RunPlan, plan
from gala.spec import parse
from gala_worker import plan_file
from gala_worker.learner.worker import Worker
from gala_worker.plan_file import PlanFile
from gala_worker.system import files
from gala_worker.system.config import WorkerConfig

MISSING = os.strerror(errno.ENOENT)


def make_plan(epoch: int = 0, uid: str = "uid-1", **spec: Any) -> RunPlan:
    document = {
        "apiVersion": "gala.dev/v1alpha1",
        "kind": "GalaRun",
        "metadata": {"name": "tiny"},
        "spec": {"algorithm": "GALA-A2C", "environment": {"id": "CartPole-v1"}, "learners": 2, **spec},
    }
    return plan(parse(document), epoch=epoch, uid=uid)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "plan.json"


def test_a_newer_epoch_is_followed_once(path: Path) -> None:
    path.write_text(make_plan().to_json())
    watcher = PlanFile(path, 0)
    assert watcher.poll() is None
    path.write_text(make_plan(1, learners=3).to_json())
    newer = watcher.poll()
    assert newer is not None
    assert newer.ranks == (0, 1, 2)
    assert newer is watcher.plan
    assert watcher.poll() is None


@pytest.mark.parametrize(
    "text",
    [
        make_plan(3, learners=3).to_json(),
        make_plan(4, learners=3).to_json(),
        make_plan(5, "uid-2", learners=3).to_json(),
        "{}",
        "",
    ],
    ids=["older", "same", "another run's", "no plan", "empty"],
)
def test_any_other_file_leaves_the_plan_as_it_is(path: Path, text: str, caplog: pytest.LogCaptureFixture) -> None:
    path.write_text(make_plan(4).to_json())
    watcher = PlanFile(path, 0)
    path.write_text(text)
    assert watcher.poll() is None
    assert watcher.poll() is None
    assert watcher.plan == make_plan(4).with_conventions(1)
    assert len(caplog.records) <= 1, "a file that stays wrong is logged once"


def test_a_read_error_is_logged_only_when_it_changes(path: Path, caplog: pytest.LogCaptureFixture) -> None:
    path.write_text(make_plan(4).to_json())
    watcher = PlanFile(path, 0)
    said = []
    for content in (None, b"{", None, make_plan(4).to_json().encode(), None, b"\xff"):
        caplog.clear()
        path.unlink(missing_ok=True)
        if content is not None:
            path.write_bytes(content)
        for _ in range(3):
            watcher.poll()
        said.append([record.getMessage() for record in caplog.records])
    assert [len(messages) for messages in said] == [1, 1, 1, 0, 1, 1]
    assert said[0] == said[2] == said[4] == [f"keeping the plan of epoch 4: cannot read the plan {path}: {MISSING}"]


def test_a_running_learner_takes_over_only_the_live_fields(path: Path) -> None:
    path.write_text(make_plan().to_json())
    watcher = PlanFile(path, 0)
    changes: dict[str, Any] = {
        "totalSteps": 7_000_000,
        "topology": {"type": "Ring", "peers": 2},
        "learners": 5,
        "checkpoint": {"everySteps": 5000, "keep": 9},
        "evaluation": {"everySteps": 6000, "episodes": 99},
        "gossip": {"precision": "bfloat16", "everyUpdates": 9},
        "hyperparameters": {"rolloutLength": 99},
    }
    path.write_text(make_plan(1, **changes).to_json())
    newer = watcher.poll()
    assert newer is not None
    spec, old = newer.spec, make_plan().spec
    assert (spec.total_steps, spec.learners, spec.topology.peers) == (7_000_000, 5, 2)
    assert (spec.checkpoint.every_steps, spec.checkpoint.keep) == (5000, 9)
    assert (spec.evaluation.every_steps, spec.evaluation.episodes) == (6000, old.evaluation.episodes)
    assert (spec.gossip, spec.hyperparameters) == (old.gossip, old.hyperparameters)


def test_a_worker_waits_for_a_plan_that_has_its_rank(path: Path) -> None:
    """A kubelet may mount an older plan than the one that the pod was made for."""
    path.write_text(make_plan().to_json())

    def replace() -> None:
        new = path.with_suffix(".new")
        new.write_text(make_plan(1, learners=3).to_json())
        new.replace(path)

    later = threading.Timer(0.3, replace)
    later.start()
    assert PlanFile(path, 2, wait_seconds=30.0).plan.epoch == 1
    later.join()


def test_a_rank_that_no_plan_has_is_worth_another_attempt(path: Path) -> None:
    path.write_text(make_plan().to_json())
    with pytest.raises(RunError, match="rank 2 is not in the plan"):
        PlanFile(path, 2, wait_seconds=0.0)
    assert RunError.exit_code == 1


def test_a_plan_that_cannot_be_read_is_the_user_s_mistake(path: Path) -> None:
    with pytest.raises(UsageError, match="cannot read the plan"):
        plan_file.read(path)
    path.write_bytes(b"\xff\xfe")
    with pytest.raises(UsageError, match="not UTF-8"):
        plan_file.read(path)
    path.write_text("[]")
    with pytest.raises(SpecError, match="cannot be read"):
        plan_file.read(path)


def environment(**changes: str) -> dict[str, str]:
    needed = {"GALA_RANK": "0", "GALA_PLAN_FILE": "plan.json", "GALA_OUTPUT_DIR": "out"}
    return needed | changes


def test_a_worker_does_not_hold_by_default() -> None:
    assert WorkerConfig.from_environment(environment()).hold_seconds == 0
    assert WorkerConfig.from_environment(environment(GALA_HOLD_SECONDS="9", GALA_TOKEN_FILE="t")).hold_seconds == 9


def test_a_pod_without_a_token_does_not_train_a_model_that_nobody_could_collect() -> None:
    with pytest.raises(UsageError, match="GALA_TOKEN_FILE is not set: upgrade the operator"):
        WorkerConfig.from_environment(environment(GALA_HOLD_SECONDS="9"))


def test_tls_needs_a_certificate_folder_and_a_name() -> None:
    assert WorkerConfig.from_environment(environment()).tls_dir is None
    told = WorkerConfig.from_environment(environment(GALA_TLS_DIR="/tls", GALA_TLS_NAME="learners"))
    assert (told.tls_dir, told.tls_name) == (Path("/tls"), "learners")
    with pytest.raises(UsageError, match="GALA_TLS_NAME is not set"):
        WorkerConfig.from_environment(environment(GALA_TLS_DIR="/tls"))


@pytest.mark.parametrize("value", ["-1", "1.5", "soon"])
def test_an_invalid_hold_time_is_refused(value: str) -> None:
    with pytest.raises(UsageError, match="GALA_HOLD_SECONDS must be a whole number of at least 0"):
        WorkerConfig.from_environment(environment(GALA_HOLD_SECONDS=value))


def test_an_unwritable_folder_is_reported_before_training(path: Path) -> None:
    path.write_text(make_plan().to_json())
    below_a_file = path / "out"
    config = WorkerConfig.from_environment(environment(GALA_PLAN_FILE=str(path), GALA_OUTPUT_DIR=str(below_a_file)))
    with pytest.raises(UsageError, match=f"cannot write to {below_a_file}"):
        Worker(config)


@pytest.mark.parametrize("code", [errno.EROFS, errno.ENOSPC, errno.EIO])
def test_a_full_or_failing_disk_at_start_up_is_a_retryable_error(
    path: Path, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    def refuse(**_: Any) -> None:
        raise OSError(code, os.strerror(code))

    path.write_text(make_plan().to_json())
    config = WorkerConfig.from_environment(environment(GALA_PLAN_FILE=str(path), GALA_OUTPUT_DIR=str(path.parent)))
    monkeypatch.setattr(files.tempfile, "TemporaryFile", refuse)
    with pytest.raises(RunError, match=f"cannot write to .*: {os.strerror(code)}"):
        Worker(config)
