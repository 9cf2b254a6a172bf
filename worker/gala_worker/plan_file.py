"""Reading and polling of plan.json.

A worker waits at start-up until the plan contains its rank, then polls for newer epochs about once a second. The
launcher or the kubelet replaces the file atomically.
"""

from __future__ import annotations

import contextlib
import dataclasses
import logging
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from gala import names, storage
from gala.errors import GalaError, RunError, UsageError
from gala.formats import conventions
from gala.plan import RunPlan
from gala.run_folder.rundir import read_last_train_record
from gala.spec import RunSpec
from gala_worker.checkpointing import checkpoint, model_file
from gala_worker.storage.pretrained import open_locally
from gala_worker.system.notices import notify

log = logging.getLogger(__name__)

WAIT_SECONDS: Final = 60.0
"""Timeout for the worker's rank to appear in the plan: a mounted plan may be older than the pod."""
POLL_SECONDS: Final = 0.2


def read(path: Path) -> RunPlan:
    """Read the plan at `path`, with the run's conventions.

    Raises:
        UsageError: the file or the conventions cannot be read.
        SpecError: it is not a plan.
    """
    plan = RunPlan.from_json(_text(path))
    return plan.with_conventions(find_conventions(plan, path.parent, path.parent))


def find_conventions(plan: RunPlan, plan_dir: Path, run_dir: Path, *, of_model: int | None = None) -> int:
    """Return the conventions of a run: the launcher's, those of its pretrained model, or `UNWRAPPED`.

    The learners' records take precedence over the pretrained file, which may have been moved or replaced since.

    Args:
        of_model: the pretrained model's conventions, if they are known. A model in a storage is not read here.

    Raises:
        UsageError: a conventions.json cannot be read.
    """
    started = conventions.read(plan_dir)
    if started == conventions.ORIGINAL:
        return started
    if (pretrained := plan.spec.policy.pretrained) is None:
        return conventions.UNWRAPPED if conventions.is_unwrapped(run_dir) else started
    inherited = conventions.read_inherited(run_dir, plan.run_uid)
    return inherited or of_model or model_file.read_conventions(Path(pretrained)) or started


def _read_pretrained_conventions(plan: RunPlan, run_dir: Path) -> int | None:
    """Return the conventions of the run's pretrained model; None if it has none, or the model is unusable.

    A learner that resumes does not need the model, so an error is raised only when the model is loaded.
    """
    if (source := plan.spec.policy.pretrained) is None:
        return None
    if storage.is_uri(source) and (inherited := conventions.read_inherited(run_dir, plan.run_uid)):
        return inherited
    with contextlib.suppress(GalaError), open_locally(source) as path:
        return model_file.read_conventions(Path(path))
    return None


class PlanFile:
    """The newest plan that one rank has read."""

    def __init__(
        self,
        path: Path,
        rank: int,
        wait_seconds: float = WAIT_SECONDS,
        *,
        output_dir: Path | None = None,
        before_poll: Callable[[], object] = lambda: None,
    ) -> None:
        """Read the plan, waiting until it contains `rank`.

        Args:
            output_dir: the run directory, in which the conventions of a pretrained model are recorded. Default: the
                plan's folder is searched for such records, and none is written.
            before_poll: called at the start of every `poll`. A launcher on the same thread writes the plan there.

        Raises:
            UsageError: the file cannot be read.
            SpecError: it is not a plan.
            RunError: it still has no such rank after `wait_seconds`.
        """
        self._path, self._before_poll = path, before_poll
        self._last_error = ""
        """The error of the last poll, so that a persistent error is logged once."""
        deadline = time.monotonic() + wait_seconds
        while True:
            self._text = _text(path)
            self.plan = RunPlan.from_json(self._text)
            if rank in self.plan.ranks:
                break
            if time.monotonic() >= deadline:
                raise RunError(f"rank {rank} is not in the plan, which has the ranks {list(self.plan.ranks)}")
            time.sleep(POLL_SECONDS)
        run_dir = output_dir or path.parent
        of_model = _read_pretrained_conventions(self.plan, run_dir)
        version = find_conventions(self.plan, path.parent, run_dir, of_model=of_model)
        if self.plan.spec.policy.pretrained is None:  # `UNWRAPPED` is decided once a stored run has been restored
            version = min(version, conventions.CURRENT)
        self.plan = self.plan.with_conventions(version)
        if output_dir is not None and of_model == self.plan.spec.environment.conventions:
            _record_inherited(self.plan, output_dir / names.learner_directory(rank))

    def may_unwrap(self, run_dir: Path) -> bool:
        """Return whether the run may take `conventions.UNWRAPPED`: it has them already, or it has trained nothing."""
        policy = self.plan.spec.policy
        if self.plan.spec.environment.conventions != conventions.CURRENT or policy.pretrained or policy.needs_raw_rows:
            return False
        # Look at the training first: a learner that starts at the same time writes its record before it trains.
        has_trained = any(
            checkpoint.list_checkpoints(folder / names.CHECKPOINTS_DIRECTORY)
            or read_last_train_record(folder / names.METRICS_FILE)
            for folder in run_dir.glob("learner-*")
        )
        return not has_trained or conventions.is_unwrapped(run_dir)

    def adopt_conventions(self, version: int, learner_dir: Path) -> None:
        """Give the plan the conventions that the learner has chosen, and record them if they are new."""
        if version != self.plan.spec.environment.conventions:
            self.plan = self.plan.with_conventions(version)
            _record_inherited(self.plan, learner_dir)

    def poll(self) -> RunPlan | None:
        """Return the plan if the file has a newer epoch of this run, else None. Read errors are logged once."""
        self._before_poll()
        try:
            text = _text(self._path)
            is_new, self._text = text != self._text, text
            newer = RunPlan.from_json(text) if is_new else self.plan
        except GalaError as error:
            if str(error) != self._last_error:
                notify(f"keeping the plan of epoch {self.plan.epoch}: {error}", source=log.name)
            self._last_error = str(error)
            return None
        self._last_error = ""
        if newer.epoch <= self.plan.epoch or newer.run_uid != self.plan.run_uid:
            return None
        self.plan = dataclasses.replace(newer, spec=merge_live_fields(self.plan.spec, newer.spec))
        return self.plan


def describe_conventions(plan: RunPlan) -> str:
    """Return a notice if the run has older conventions than a new run would; else the empty string."""
    if plan.spec.environment.conventions >= conventions.CURRENT or plan.spec.policy.pretrained is None:
        return ""
    return (
        "spec.policy.pretrained: an older GALA trained this model, so the run keeps its network and action scaling and"
        " ignores action masks; train without pretrained to change that"
    )


def _record_inherited(plan: RunPlan, learner_dir: Path) -> None:
    """Record the run's conventions in the learner's folder, since they are not the launcher's."""
    try:
        conventions.write(learner_dir, plan.spec.environment.conventions, uid=plan.run_uid)
    except OSError as error:
        raise UsageError(f"cannot write to {learner_dir}: {error.strerror}") from error


def merge_live_fields(current: RunSpec, newer: RunSpec) -> RunSpec:
    """Return `current` with the fields of `newer` that a running learner can change.

    All other fields, such as the gossip precision, take effect at the learner's next start.
    """
    return current.model_copy(
        update={
            "learners": newer.learners,
            "topology": newer.topology,
            "total_steps": newer.total_steps,
            "checkpoint": newer.checkpoint,
            "evaluation": current.evaluation.model_copy(update={"every_steps": newer.evaluation.every_steps}),
        }
    )


def _text(path: Path) -> str:
    try:
        return path.read_text(encoding="utf-8")
    except OSError as error:
        raise UsageError(f"cannot read the plan {path}: {error.strerror}") from error
    except UnicodeDecodeError as error:
        raise UsageError(f"cannot read the plan {path}: it is not UTF-8 text") from error
