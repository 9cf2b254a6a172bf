"""Recording of gossip diagnostics: update norms, mixings, and periodic snapshots of parameters and gradients.

`gala.formats.diagnostics` defines the file formats, and `gala.report` computes the epsilon-ball and gradient
correlations from them. Usage in an algorithm (`open_diagnostics` returns None if the run has diagnostics disabled):

    diagnostics = open_diagnostics(spec, learner_dir, rank=..., incarnation=...)
    if diagnostics: diagnostics.start(counters.updates, flat.trainable)       # once, in begin(), before any update
    while training:
        update = a2c.update(rollout, progress, measure_update=measure or diagnostics is not None)
        counters.updates += 1
        ...mixing = gossip.mix(flat.vector), where it is due...
        if diagnostics:
            diagnostics.update(counters.updates, update.step.update_norm, mixing)     # at every update, in order
            if diagnostics.is_due(counters.updates):                                  # after the mixing
                diagnostics.snapshot(counters.updates, flat.trainable, flat.gradient)
    if diagnostics: diagnostics.close()

Multi-rank A2C passes its local gradient, copied from `flat.gradient` before the all-reduce when
`is_due(counters.updates + 1)`, and None as the mixing.

Tensors are copied before a call returns. A background thread writes the files and never blocks training: if the disk
falls behind, snapshots are dropped, and the trace ends early instead of getting a gap. Disk usage is bounded: beyond
`diagnostics.maxSnapshots` the interval doubles and the snapshots in between are deleted, at the same version on all
ranks.
"""

from __future__ import annotations

import json
import logging
import queue
import re
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

import safetensors.torch
import torch
from torch import Tensor

from gala.formats import diagnostics as names
from gala.spec import RunSpec
from gala.support import atomic
from gala_worker.system.notices import notify

if TYPE_CHECKING:
    from gala_worker.transport.stats import Mixing

log = logging.getLogger(__name__)

MAX_QUEUED_SNAPSHOTS: Final = 4
"""The limit on snapshots waiting to be written."""
MAX_BUFFERED_UPDATES: Final = 100_000
"""The limit on trace lines waiting to be written: seconds to minutes of training."""
WRITE_SECONDS: Final = 1.0
"""The interval between trace writes, and thus the most that a SIGKILL loses."""

_SNAPSHOT: Final = re.compile(r"snapshot-\d+-(\d{12,})\.safetensors")


def open_diagnostics(spec: RunSpec, learner_dir: Path, *, rank: int, incarnation: int) -> DiagnosticsRecorder | None:
    """Return a learner's recorder, or None if `spec.diagnostics` is disabled."""
    return None if spec.diagnostics.every_updates is None else DiagnosticsRecorder(spec, learner_dir, rank, incarnation)


class DiagnosticsRecorder:
    """Records the diagnostics of one learner process. Use only on the learner thread."""

    def __init__(self, spec: RunSpec, learner_dir: Path, rank: int, incarnation: int) -> None:
        """Set up the recorder without writing anything."""
        assert spec.diagnostics.every_updates is not None
        self._directory = learner_dir / names.DIRECTORY
        self._identity = {"rank": rank, "incarnation": incarnation}
        self._incarnation = incarnation
        self._kind = {"wire": spec.gossip.precision, "mixing": spec.gossip.mixing}
        self._interval = spec.diagnostics.every_updates
        self._limit = spec.diagnostics.max_snapshots
        """The number of snapshots to keep, over all incarnations of this rank."""
        self._last = 0
        self._versions: set[int] = set()
        self._lines: list[str] = []
        self._broken = False
        self._lock = threading.Lock()
        self._jobs: queue.Queue[Callable[[], None] | None] = queue.Queue(MAX_QUEUED_SNAPSHOTS)
        self._next_write = 0.0
        self._dropped = 0
        self._thread: threading.Thread | None = None

    def start(self, version: int, parameters: Tensor) -> None:
        """Start this incarnation's trace and the writer thread.

        Args:
            version: the learner's update count before its first update.
            parameters: [P], as restored.
        """
        self._directory.mkdir(parents=True, exist_ok=True)
        self._versions = {
            int(match[1]) for path in self._directory.iterdir() if (match := _SNAPSHOT.fullmatch(path.name))
        }
        header = {
            "format": names.TRACE_FORMAT,
            **self._identity,
            "version": version,
            "parameters": len(parameters),
            **self._kind,
        }
        self._lines.append(json.dumps(header) + "\n")
        self._last = version
        self._thread = threading.Thread(target=self._work, name="diagnostics", daemon=True)
        self._thread.start()
        content = {names.TENSOR_PARAMETERS: _copy(parameters)}
        self._jobs.put(partial(self._save, names.start_file(self._incarnation), content))
        self._thin()

    def is_due(self, version: int) -> bool:
        """Return whether a snapshot is due at this version."""
        return version % self._interval == 0

    def update(self, version: int, update_norm: float | None, mixing: Mixing | None) -> None:
        """Record one update and the mixing that followed it. Call at every update.

        Args:
            version: the update count after the update.
            update_norm: 2-norm of the optimiser's change of the parameters [P].
            mixing: None if nothing was mixed.

        Raises:
            ValueError: the norm is missing, or a version was skipped.
        """
        if update_norm is None:
            raise ValueError("diagnostics need the norm of every update: call update(..., measure_update=True)")
        if version != self._last + 1:
            raise ValueError(f"version {version} follows {self._last} in a trace")
        self._last = version
        line = f"[{version}, {update_norm:.9g}, {self._format_mixing(mixing)}]\n"
        with self._lock:
            if len(self._lines) < MAX_BUFFERED_UPDATES and not self._broken:
                self._lines.append(line)
            elif not self._broken:
                self._broken = True  # a trace with a gap would be worse than a short one
                notify(f"the diagnostics trace ends at version {version - 1}: the disk is too slow", source=log.name)
        if (now := time.monotonic()) >= self._next_write:
            self._next_write = now + WRITE_SECONDS
            self._submit(self._append)

    def snapshot(self, version: int, parameters: Tensor, gradient: Tensor) -> None:
        """Queue a snapshot. Call when `is_due(version)`.

        Args:
            parameters: [P] right after the mixing.
            gradient: [P] of the update, before clipping.
        """
        if self._jobs.full():
            self._drop_snapshot(version)
            return
        content = {names.TENSOR_PARAMETERS: _copy(parameters), names.TENSOR_GRADIENT: _copy(gradient)}
        self._versions.add(version)
        self._submit(partial(self._save, names.snapshot_file(self._incarnation, version), content))
        self._thin()

    def close(self, timeout_seconds: float = 10.0) -> None:
        """Flush the pending records, waiting up to `timeout_seconds` for the disk."""
        thread, self._thread = self._thread, None
        if thread is None:
            return
        self._submit(partial(self._sweep, frozenset(self._versions)))
        try:
            self._jobs.put(None, timeout=timeout_seconds)
        except queue.Full:
            notify("the last diagnostics records are lost: writing to disk timed out", source=log.name)
            return
        thread.join(timeout_seconds)

    def _thin(self) -> None:
        """Double the interval until the snapshots fit the limit. The writer thread deletes the files."""
        while len(self._versions) > self._limit:
            self._interval *= 2
            kept = {version for version in self._versions if version % self._interval == 0}
            self._versions = kept
            self._submit(partial(self._sweep, frozenset(self._versions)))

    def _format_mixing(self, mixing: Mixing | None) -> str:
        if mixing is None:
            return "[]"
        entries: list[list[int | float | None]] = []
        for peer, incarnation, version, weight, local_version in zip(
            mixing.peers, mixing.incarnations, mixing.versions, mixing.weights, mixing.own_versions, strict=True
        ):
            entries.append([peer, incarnation, version, weight])
            if local_version is not None and weight is not None:
                entries.append([self._identity["rank"], self._incarnation, local_version, -weight])
        return json.dumps(entries)

    def _submit(self, job: Callable[[], None]) -> None:
        with suppress(queue.Full):  # a later job catches up: lines stay buffered, and a sweep deletes all stale files
            self._jobs.put_nowait(job)

    def _drop_snapshot(self, version: int) -> None:
        self._dropped += 1
        if self._dropped == 1:
            notify(f"dropped the diagnostics snapshot of version {version}: the disk is too slow", source=log.name)

    # ---------------------------------------------------------------- writer thread

    def _work(self) -> None:
        failing = False
        while True:
            job = self._jobs.get()
            try:
                (job or self._append)()
                failing = False
            except OSError as error:
                if not failing:
                    notify(f"cannot write diagnostics ({error}); training continues without them", source=log.name)
                failing = True
            if job is None:
                return

    def _append(self) -> None:
        with self._lock:
            lines, self._lines = self._lines, []
        path = self._directory / names.trace_file(self._incarnation)
        try:
            with path.open("a", encoding="ascii") as file:
                file.write("".join(lines))
        except OSError:
            with self._lock:
                self._broken = True  # lines may be lost, so end the trace here
            raise

    def _save(self, name: str, content: dict[str, Tensor]) -> None:
        """Write a file atomically. It need not survive a power loss, so it is not synced."""
        atomic.replace(self._directory / name, safetensors.torch.save(content), durable=False)

    def _sweep(self, kept: frozenset[int]) -> None:
        for path in list(self._directory.iterdir()):
            match = _SNAPSHOT.fullmatch(path.name)
            if match and int(match[1]) not in kept:
                path.unlink(missing_ok=True)


def _copy(tensor: Tensor) -> Tensor:
    return tensor.detach().to("cpu", torch.float32, copy=True)
