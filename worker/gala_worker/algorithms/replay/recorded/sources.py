"""Recorded experience (`spec.experience`): every learner reads all its steps whenever it starts."""

from __future__ import annotations

import logging
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import numpy as np

from gala import names, storage
from gala.errors import CheckpointError, UsageError
from gala.formats import replay_files
from gala.formats.notices import Kind
from gala.spec import Environment
from gala.support import safe_json
from gala_worker.algorithms.base import PolicySetup
from gala_worker.algorithms.replay.recorded.minari_steps import MinariSteps
from gala_worker.algorithms.replay.steps.buffer import ReplayBuffer, Steps
from gala_worker.algorithms.replay.steps.reader import drop_non_finite
from gala_worker.algorithms.replay.steps.spaces import OtherSpacesError, check_spaces, describe_spaces
from gala_worker.algorithms.replay.storage import parts, stale_steps
from gala_worker.environments import Simulators
from gala_worker.model.divergence import GROUPS, DivergenceFilter
from gala_worker.system.hardware.transfer import upload
from gala_worker.system.notices import notify

log = logging.getLogger(__name__)

FIELD: Final = "spec.experience"
_CHOICES: Final = f"record the steps anew, or remove it; {stale_steps.KEEP}"
_HARMLESS: Final = ("render_mode", "max_episode_steps", "vectorization_mode")
"""The kwargs on which no step depends."""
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
            self._plan = storage.read_json(self._stored, names.PLAN_FILE)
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
        keys = "id", "kwargs", "wrappers", *["controller"] * bool(environment.corrected)
        return {key: (there.get(key), here.get(key)) for key in keys if there}

    def __iter__(self) -> Iterator[Steps]:
        """Yield each intact part's steps. Raises: OtherSpacesError, StorageError."""
        policy, sources, spec = self._acting.policy, self._acting.sources, self._acting.spec
        assert sources is not None
        spaces = describe_spaces(policy, self._acting.observation_space)
        stale = stale_steps.StaleSteps(sources, spec.hyperparameters.drop_stale_steps, is_recorded=True)
        for path in self._parts:
            try:
                part = self._read(path)
            except CheckpointError as error:
                notify(f"{self._subject} has lost steps: {error}", Kind.EXPERIENCE_LOST, topic=self._subject)
                continue
            check_spaces(part.record.spaces, spaces)
            if not stale.leaves_out(part.steps.size, part.record, task=part.record.task):
                yield part.steps
        if stale.steps == self.size:
            raise UsageError(f"was recorded with another {', '.join(sorted(stale.causes)):.200}; {_CHOICES}")
        stale.report(f"{self._subject}: the run")

    def _read(self, path: str) -> parts.BufferPart:
        peaks = self._acting.spec.training_environment.watch.peak_names
        if self._stored is None:
            return parts.read_part(self._folder / path, peaks)
        with tempfile.TemporaryDirectory(prefix="gala-experience-") as folder:
            self._stored.download(path, Path(folder, path))
            return parts.read_part(Path(folder, path), peaks)


def load_recorded(
    acting: PolicySetup,
    simulators: Simulators,
    *,
    clips: bool,
    has_trained: bool,
    keeps_terminal: bool,
    on_work: Callable[[], None],
) -> Steps | None:
    """Return the finite steps of all sources, or None. Their observations begin a new policy's statistics.

    Args:
        clips: whether the run clips its rewards.
        has_trained: the run has steps. A source that cannot be read then costs only a notice.
        keeps_terminal: see `StepReader`.
    Raises:
        UsageError: a source has other spaces, cannot be read, or cannot fit into the memory.
        StorageError: a storage does not answer.
    """
    spec, policy = acting.spec, acting.policy
    if not spec.experience:
        return None
    sources: dict[str, RunSteps | MinariSteps] = {}
    for index, source in enumerate(spec.experience):
        subject = f"{FIELD}[{index}]: {source.run or source.minari}"
        with _explain_errors(subject, has_trained):
            if source.run is not None:
                sources[subject] = RunSteps(source.run, subject, acting)
            elif source.minari is not None:
                if (adapter := getattr(simulators, "adapter", None)) is None:
                    raise UsageError("cannot be converted to Atari's preprocessed frames; give an earlier run instead")
                sources[subject] = MinariSteps(source.minari, subject, adapter, policy, keeps_terminal=keeps_terminal)
    acting.reserve_steps(size := sum(each.size for each in sources.values()))
    buffer, num_peaks = ReplayBuffer(size, size, 1), len(spec.training_environment.watch.peak_names)
    for subject, opened in sources.items():
        with _explain_errors(subject, has_trained):
            before, read = buffer.added, 0
            for steps in opened:
                on_work()
                if not read and spec.hyperparameters.drop_stale_steps is not False:  # after the check of the spaces
                    _check_environment(opened.compare(spec.environment))
                rewards = np.clip(steps.environment_rewards, -1.0, 1.0) if clips else steps.environment_rewards
                peaks = steps.peaks if steps.peaks.size else np.full((steps.size, num_peaks), np.nan, np.float32)
                buffer.add(drop_non_finite(steps._replace(rewards=rewards, peaks=peaks), policy)[0])
                read += steps.size
            if not (kept := buffer.added - before):
                raise UsageError("has no usable steps; remove it")
            if kept < read:
                notify(
                    f"{subject} has {read - kept:,} steps that are not finite; they are left out", Kind.STEPS_NOT_FINITE
                )
            log.info("%s has %s steps", subject, f"{kept:,}")
    if not len(buffer):
        return None
    if policy.normalisation is not None and not policy.normalisation.count:
        divergence, batches = DivergenceFilter(), -(-len(buffer) // OBSERVED_ROWS)
        for first in range(batches):  # each has rows of all episodes
            steps = buffer.steps.select(slice(first, None, batches))
            divergence.observe(policy, upload(steps.observations, policy.device), steps.episodes % GROUPS)
    return buffer.steps


@contextmanager
def _explain_errors(subject: str, has_trained: bool) -> Iterator[None]:
    """Put `subject` before a source's error, or give a notice instead if that would end a run that has trained."""
    try:
        yield
    except OtherSpacesError as error:
        raise UsageError(f"{subject} {error}; remove it, or use the settings that it was recorded with") from error
    except (UsageError, storage.StorageError) as error:
        is_of_storage = isinstance(error, storage.StorageError | storage.StorageRefusedError)
        problem = f"{subject} cannot be read: {error}" if is_of_storage else f"{subject} {error}"
        if not has_trained:
            raise (UsageError if isinstance(error, UsageError) else storage.StorageError)(problem) from error
        notify(f"a learner continues without recorded steps until its next start: {problem}", Kind.EXPERIENCE_LOST)


def _select_kwargs(kwargs: Mapping[str, object] | None) -> dict[str, object]:
    return {key: value for key, value in (kwargs or {}).items() if key not in _HARMLESS}


def _check_environment(settings: Mapping[str, tuple[Any, Any]]) -> None:
    """Raise UsageError if a setting has changed: the policy would learn a mixture of two tasks."""
    for key, both in settings.items():
        old, new = map(_select_kwargs, both) if key == "kwargs" else both
        if old != new:
            raise UsageError(f"was recorded with the environment's {key} {old!s:.120}, not {new!s:.120}; {_CHOICES}")
