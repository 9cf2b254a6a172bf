"""Recorded experience (`spec.experience`): every learner reads all its steps whenever it starts."""

from __future__ import annotations

import functools
import logging
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import numpy as np

from gala import names, storage
from gala.errors import CheckpointError, UsageError
from gala.formats import replay_files
from gala.formats.notices import Kind
from gala.spec import Environment
from gala.support import safe_json
from gala_worker.algorithms.base import PolicySetup
from gala_worker.algorithms.replay import parts, rows, store
from gala_worker.algorithms.replay.buffer import ReplayBuffer, Steps
from gala_worker.algorithms.replay.minari_steps import MinariSteps
from gala_worker.environments import Simulators
from gala_worker.environments.spaces.tensors import upload
from gala_worker.model.policy import SoftActorCritic
from gala_worker.system.notices import notify

log = logging.getLogger(__name__)

FIELD: Final = "spec.experience"
OBSERVED_ROWS: Final = 1024
"""The rows that go into the observation statistics at a time."""


class RunSteps:
    """The replay buffers of an earlier run, in a folder or a storage. `size` is their number of steps."""

    def __init__(self, location: str, subject: str, acting: PolicySetup) -> None:
        """List the parts. `subject` begins notices. Raises: UsageError if there are none; StorageError."""
        self._folder, self._subject, self._acting = Path(location), subject, acting
        self._stored = storage.RunFiles(storage.open_store(location)) if storage.is_uri(location) else None
        if self._stored is None:
            paths = [each.relative_to(self._folder).as_posix() for each in self._folder.glob("*/*/*")]
            self._plan = safe_json.json_file(self._folder / names.PLAN_FILE)
        else:
            paths = list(self._stored.files)
            self._plan = safe_json.json_object(self._stored.read(names.PLAN_FILE) or b"") or {}
        self._parts = sorted(filter(replay_files.is_part, paths))
        self.size = sum(map(replay_files.count_steps, self._parts))
        if not self._parts:
            is_missing = self._stored is None and not self._folder.exists()
            problem = "does not exist, so it has no" if is_missing else "has no"
            raise UsageError(
                f"{problem} learner-N/{names.REPLAY_DIRECTORY}; give another run of GALA-SAC that has written a "
                "checkpoint: its folder on every learner's machine, or its URI in a storage, since `gala fetch` leaves "
                "buffers out"
            )

    def compare(self, environment: Environment) -> Mapping[str, tuple[object, object]]:
        """Return the earlier and this run's value of each setting of the environment, if that run has its plan."""
        there, here = safe_json.mapping(self._plan, "spec", "environment"), environment.model_dump(mode="json")
        return {key: (there.get(key), here.get(key)) for key in ("id", "kwargs", "wrappers") if there}

    def __iter__(self) -> Iterator[Steps]:
        """Yield each intact part's steps. Raises: OtherSpacesError, StorageError."""
        policy, sources, spec = self._acting.policy, self._acting.sources, self._acting.spec
        assert isinstance(policy, SoftActorCritic)
        assert sources is not None
        assert spec is not None
        spaces, read_code = rows.describe_spaces(policy, self._acting.observation_space), functools.cache(sources.read)
        drops, stale, changed = bool(spec.hyperparameters.drop_stale_steps), Counter[bool](), set[str]()
        for path in self._parts:
            try:
                part = self._read(path)
            except CheckpointError as error:
                notify(f"{self._subject} has lost steps: {error}", Kind.EXPERIENCE_LOST, topic=self._subject)
                continue
            rows.check_spaces(part.record.spaces, spaces)
            if causes := part.record.list_changes(read_code(tuple(part.record.code or ())), part.record.task):
                stale[drops], changed = stale[drops] + part.steps.size, changed | causes
            if not (drops and causes):
                yield part.steps
        store.report_stale(f"{self._subject}: the run", stale, changed)

    def _read(self, path: str) -> parts.Part:
        if self._stored is None:
            return parts.read_part(self._folder / path)
        with tempfile.TemporaryDirectory(prefix="gala-experience-") as folder:
            self._stored.download(path, Path(folder, path))
            return parts.read_part(Path(folder, path))


def load_recorded(
    acting: PolicySetup,
    simulators: Simulators,
    *,
    clips: bool,
    has_trained: bool,
    reserve: Callable[[int], None],
    on_work: Callable[[], None],
) -> Steps | None:
    """Return the finite steps of all sources, or None. Their observations begin a new policy's statistics.

    Args:
        clips: whether the run clips its rewards.
        has_trained: the run has steps. A source that cannot be read then costs only a notice.
        reserve: called with the number of steps before they are read. It may raise.
    Raises:
        UsageError: a source has other spaces, or cannot be read.
        StorageError: a storage does not answer.
    """
    spec, policy = acting.spec, acting.policy
    assert spec is not None
    assert isinstance(policy, SoftActorCritic)
    sources: dict[str, RunSteps | MinariSteps] = {}
    for index, source in enumerate(spec.experience or ()):
        subject = f"{FIELD}[{index}]: {source.run or source.minari}"
        with _explain_errors(subject, has_trained):
            if source.run is not None:
                sources[subject] = RunSteps(source.run, subject, acting)
            elif source.minari is not None:
                if (adapter := getattr(simulators, "adapter", None)) is None:
                    raise UsageError("cannot be converted to Atari's preprocessed frames; give an earlier run instead")
                has_goals = bool(spec.hyperparameters.hindsight)
                sources[subject] = MinariSteps(source.minari, subject, adapter, policy, keeps_terminal=has_goals)
    reserve(size := sum(each.size for each in sources.values()))
    buffer = ReplayBuffer(size, size, 1)
    for subject, opened in sources.items():
        with _explain_errors(subject, has_trained):
            before, read = buffer.added, 0
            for steps in opened:
                on_work()
                rewards = np.clip(steps.environment_rewards, -1.0, 1.0) if clips else steps.environment_rewards
                buffer.add(rows.drop_non_finite(steps._replace(rewards=rewards), policy))
                read += steps.size
            if not (kept := buffer.added - before):
                raise UsageError("has no usable steps; remove it")
            if kept < read:
                notify(
                    f"{subject} has {read - kept:,} steps that are not finite; they are left out", Kind.STEPS_NOT_FINITE
                )
            _report_other_environment(subject, opened.compare(spec.environment))
            log.info("%s has %s steps", subject, f"{kept:,}")
    if not len(buffer):
        return None
    if policy.normalisation is not None and not policy.normalisation.count:
        for start in range(0, len(buffer), OBSERVED_ROWS):
            policy.observe(upload(buffer.steps.observations[start : start + OBSERVED_ROWS], policy.device))
    return buffer.steps


@contextmanager
def _explain_errors(subject: str, has_trained: bool) -> Iterator[None]:
    """Put `subject` before a source's error, or give a notice instead if that would end a run that has trained."""
    try:
        yield
    except rows.OtherSpacesError as error:
        raise UsageError(f"{subject} {error}; remove it, or use the settings that it was recorded with") from error
    except (UsageError, storage.StorageError) as error:
        is_of_storage = isinstance(error, storage.StorageError | storage.StorageRefusedError)
        problem = f"{subject} cannot be read: {error}" if is_of_storage else f"{subject} {error}"
        if not has_trained:
            raise (UsageError if isinstance(error, UsageError) else storage.StorageError)(problem) from error
        notify(f"a learner continues without recorded steps until its next start: {problem}", Kind.EXPERIENCE_LOST)


def _report_other_environment(subject: str, settings: Mapping[str, tuple[object, object]]) -> None:
    if found := [f"{key} {old!s:.120}, not {new!s:.120}" for key, (old, new) in settings.items() if old != new]:
        notify(
            f"{subject} was recorded with the environment's {found[0]}; if its steps or rewards differ from this "
            "run's, the policy learns a mixture of both tasks"
        )
