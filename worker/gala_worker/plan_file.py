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
from functools import cached_property
from pathlib import Path
from typing import Final, NamedTuple

from gala import names, storage
from gala.errors import GalaError, RunError, UsageError
from gala.formats import conventions
from gala.formats.conventions import OWN_ORDER, KeyOrder
from gala.plan import RunPlan, read_plan_text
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
    return migrate(RunPlan.from_json(read_plan_text(path)), path.parent)


def migrate(plan: RunPlan, run_dir: Path) -> RunPlan:
    """Return the plan in `run_dir` with the conventions and the order of keys that its run has trained with.

    Raises: UsageError if a conventions.json cannot be read.
    """
    final = f"{names.FINAL_DIRECTORY}/{names.MODEL_FILE}"
    orders = map(model_file.read_key_order, (*sorted(run_dir.glob(f"learner-*/{final}")), run_dir / final))
    plan = with_key_order(plan, next(filter(None, orders), None) or conventions.read_order(run_dir))
    return plan.with_conventions(find_conventions(plan, run_dir, run_dir))


def find_conventions(plan: RunPlan, plan_dir: Path, run_dir: Path, *, of_model: int | None = None) -> int:
    """Return the conventions of a run: the launcher's, those of its pretrained model, or the learners' choice.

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
        return max(started, conventions.read_taken(run_dir))
    inherited = conventions.read_inherited(run_dir, plan.run_uid)
    return inherited or of_model or model_file.read_conventions(Path(pretrained)) or started


def with_key_order(plan: RunPlan, order: KeyOrder) -> RunPlan:
    """Return the plan with another `Environment.key_order`."""
    environment = plan.spec.environment.with_key_order(order)
    return dataclasses.replace(plan, spec=plan.spec.model_copy(update={"environment": environment}))


class _Pretrained(NamedTuple):
    """The settings that a run takes from its readable pretrained file."""

    conventions: int | None
    """None for a user's own weights."""
    order: KeyOrder


def _has_trained(run_dir: Path) -> bool:
    return any(
        checkpoint.list_checkpoints(folder / names.CHECKPOINTS_DIRECTORY)
        or read_last_train_record(folder / names.METRICS_FILE)
        for folder in run_dir.glob("learner-*")
    )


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
            self._text = read_plan_text(path)
            self.plan = RunPlan.from_json(self._text)
            if rank in self.plan.ranks:
                break
            if time.monotonic() >= deadline:
                raise RunError(f"rank {rank} is not in the plan, which has the ranks {list(self.plan.ranks)}")
            time.sleep(POLL_SECONDS)
        run_dir = output_dir or path.parent
        source = self.plan.spec.policy.pretrained
        of_model = conventions.read_inherited(run_dir, self.plan.run_uid) if source and storage.is_uri(source) else None
        if of_model is None and self._pretrained is not None:
            of_model = self._pretrained.conventions
        version = find_conventions(self.plan, path.parent, run_dir, of_model=of_model)
        if source is None:  # later ones are decided once a stored run has been restored
            version = min(version, conventions.CURRENT)
        self.plan = self.plan.with_conventions(version)
        self._inherited = None if of_model is None else version
        if output_dir is not None and of_model == version:
            _record(with_key_order(self.plan, conventions.read_order(run_dir)), run_dir / names.learner_directory(rank))

    @cached_property
    def _pretrained(self) -> _Pretrained | None:
        """None also if the file is unusable. A learner that resumes does not need it, so only loading it raises."""
        if (source := self.plan.spec.policy.pretrained) is not None:
            with contextlib.suppress(GalaError), open_locally(source) as name:
                if (path := Path(name)).is_file():
                    return _Pretrained(model_file.read_conventions(path), model_file.read_key_order(path) or OWN_ORDER)
        return None

    def may_unwrap(self, run_dir: Path) -> bool:
        """Return whether the run may take `conventions.UNWRAPPED`: it has them already, or it has trained nothing."""
        policy = self.plan.spec.policy
        if self.plan.spec.environment.conventions != conventions.CURRENT or policy.pretrained or policy.needs_raw_rows:
            return False
        # Look at the training first: a learner that starts at the same time writes its record before it trains.
        return not _has_trained(run_dir) or conventions.unwraps(conventions.read_taken(run_dir))

    def may_widen(self, run_dir: Path) -> bool:
        """Likewise for `conventions.WIDE`, which may also go with a user's own weights."""
        if self._inherited is not None or self.plan.spec.environment.conventions == conventions.ORIGINAL:
            return conventions.widens(self._inherited or conventions.ORIGINAL)
        if _has_trained(run_dir):
            return conventions.widens(conventions.read_taken(run_dir))
        return self.plan.spec.policy.pretrained is None or self._pretrained is not None

    def adopt_key_order(self, run_dir: Path, learner_dir: Path) -> RunPlan:
        """Give the plan the order of keys of its pretrained model, or the one that it has trained with; return it."""
        if self.plan.spec.policy.pretrained is not None:
            pretrained = None if _has_trained(run_dir) else self._pretrained
            recorded = conventions.read_order(run_dir)
            self.plan = with_key_order(self.plan, recorded if pretrained is None else pretrained.order)
            if any(recorded) or any(self.plan.spec.environment.key_order):
                _record(self.plan, learner_dir)
        return self.plan

    def adopt_conventions(self, version: int, learner_dir: Path) -> None:
        """Give the plan the conventions that the learner has chosen, and record them if they are new."""
        if version != self.plan.spec.environment.conventions:
            self.plan = self.plan.with_conventions(version)
            _record(self.plan, learner_dir)

    def poll(self) -> RunPlan | None:
        """Return the plan if the file has a newer epoch of this run, else None. Read errors are logged once."""
        self._before_poll()
        try:
            text = read_plan_text(self._path)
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


def _record(plan: RunPlan, learner_dir: Path) -> None:
    """Record the run's conventions in the learner's folder, since they are not the launcher's."""
    environment = plan.spec.environment
    try:
        conventions.write(learner_dir, environment.conventions, uid=plan.run_uid, order=environment.key_order)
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
