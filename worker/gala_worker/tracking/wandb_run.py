"""A run in Weights & Biases. Its id is the GalaRun's uid. The client keeps its own queue, and retries by itself.

It confirms no single point, and the queue ends with its process. Points therefore count as sent only once the client
has finished the run, and the successor of a process that was killed sends them again.
"""

from __future__ import annotations

import json
import os
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import wandb

from gala.errors import UsageError
from gala.support import atomic
from gala.support.safe_json import count, json_file, mapping
from gala_worker.tracking.base import DEFAULT_GROUP, Row, Sent, Source

DIRECTORY: Final = ".tracking"
"""The client's files in a local run's folder. It is hidden, so that it is not copied to the storage."""
SENT_FILE: Final = "sent.json"
SENT_FORMAT: Final = 1
STEPS: Final = "global_steps"
"""The x-axis. W&B's own step must increase, which the steps of several learners do not."""
INIT_SECONDS: Final = 20.0


class WandbRun:
    """Implements `TrackerRun`."""

    def __init__(self, source: Source) -> None:
        plan = source.plan
        assert plan.spec.tracking is not None
        section = plan.spec.tracking.wandb
        if section is None:
            raise UsageError("spec.tracking.wandb is not set")
        self._name, label = plan.run_name, "results" if source.rank is None else f"learner-{source.rank}"
        folder = source.run_dir / DIRECTORY
        if source.is_in_cluster:
            folder = Path(tempfile.gettempdir(), f"gala-{plan.run_uid}", label)
        folder.mkdir(parents=True, exist_ok=True)
        self._file, self._is_learner = folder / SENT_FILE, source.rank is not None
        stored = mapping(json_file(self._file), "sent")
        self._sent: Sent = {
            int(rank): {key: count(number) or 0 for key, number in mapping(stored, rank).items()}
            for rank in filter(str.isdecimal, stored)
        }
        # The results pod cannot tell what the learners' pods have sent, and W&B would keep a point twice.
        self.sent = None if source.is_in_cluster and source.rank is None else self._sent
        self._run = wandb.init(
            id=plan.run_uid,
            name=plan.run_name,
            project=section.project or os.environ.get("WANDB_PROJECT") or DEFAULT_GROUP,
            entity=section.entity,
            dir=folder,
            settings=wandb.Settings(**_choose_settings(source, label)),
        )
        self._run.define_metric("*", step_metric=STEPS)
        self.url = self._run.url if not self._run.offline else f"offline, in {Path(self._run.dir).parent}"

    def configure(self, settings: Mapping[str, Any]) -> None:
        self._run.config.update(dict(settings), allow_val_change=True)

    def mark_running(self) -> None:
        """Do nothing: opening the run has done that."""

    def keep_running(self) -> None:
        """Do nothing: the server marks a run as crashed by itself when all its processes are silent."""

    def send(self, rows: Sequence[Row], sent: Sent) -> None:
        for row in rows:
            self._run.log({STEPS: row.steps, **row.values})
        self._sent |= sent

    def annotate(self, texts: Mapping[str, str]) -> None:
        self._run.summary.update(dict(texts))

    def upload(self, files: Sequence[Path]) -> None:
        artifact = wandb.Artifact(self._name, type="model")
        for file in files:
            artifact.add_file(os.fspath(file))
        self._run.log_artifact(artifact)

    def close(self, state: str | None) -> None:
        if state is not None and not self._is_learner:
            self._run.summary["state"] = state
        self._run.finish(exit_code=int(state == "failed" and not self._is_learner))  # waits until the queue is empty
        atomic.replace(self._file, json.dumps({"format": SENT_FORMAT, "sent": self._sent}).encode())


def _choose_settings(source: Source, label: str) -> dict[str, Any]:
    # This process's machine, command and output say nothing about the training, and to describe the machine the client
    # may ask a cloud's metadata address.
    settings: dict[str, Any] = {
        **dict.fromkeys(("x_disable_stats", "x_disable_meta", "x_disable_machine_info", "disable_git", "silent"), True),
        "console": "off",
        "init_timeout": INIT_SECONDS,
    }
    if not source.is_in_cluster:
        return settings | {"resume": "allow"}
    # In shared mode several processes write to one run. No learner may mark it as ended, since any may leave early.
    mode = {} if os.environ.get("WANDB_MODE", "online") != "online" else {"mode": "shared"}
    return (
        settings | mode | {"x_label": label, "x_primary": not source.rank, "x_update_finish_state": source.rank is None}
    )
