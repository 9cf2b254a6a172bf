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

Each call has written its files when it returns. After a disk error the trace ends instead of getting a gap. Disk usage
is bounded: beyond `diagnostics.maxSnapshots` the interval doubles and the snapshots in between are deleted, at the same
version on all ranks.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, TextIO

import safetensors.torch
from torch import Tensor

from gala.formats import diagnostics as names
from gala.spec import RunSpec
from gala.support import atomic
from gala_worker.system.files import to_serialisable
from gala_worker.system.notices import notify

if TYPE_CHECKING:
    from gala_worker.transport.stats import Mixing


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
        self._trace: TextIO | None = None

    def start(self, version: int, parameters: Tensor) -> None:
        """Start this incarnation's trace.

        Args:
            version: the learner's update count before its first update.
            parameters: [P], as restored.
        """
        self._directory.mkdir(parents=True, exist_ok=True)
        header = {
            "format": names.TRACE_FORMAT,
            **self._identity,
            "version": version,
            "parameters": len(parameters),
            **self._kind,
        }
        self._last = version
        with self._ending_on_error():
            self._trace = (self._directory / names.trace_file(self._incarnation)).open("a", buffering=1)
        self._append(json.dumps(header))
        self._save(names.start_file(self._incarnation), {names.TENSOR_PARAMETERS: parameters})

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
        self._append(f"[{version}, {update_norm:.9g}, {self._format_mixing(mixing)}]")

    def snapshot(self, version: int, parameters: Tensor, gradient: Tensor) -> None:
        """Write a snapshot. Call when `is_due(version)`.

        Args:
            parameters: [P] right after the mixing.
            gradient: [P] of the update, before clipping.
        """
        content = {names.TENSOR_PARAMETERS: parameters, names.TENSOR_GRADIENT: gradient}
        self._save(names.snapshot_file(self._incarnation, version), content)

    def close(self) -> None:
        """End the trace. Later calls write nothing."""
        trace, self._trace = self._trace, None
        if trace is not None:
            with suppress(OSError):  # a line that could not be written fails again
                trace.close()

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

    def _append(self, line: str) -> None:
        if self._trace is not None:
            with self._ending_on_error():
                self._trace.write(f"{line}\n")

    def _save(self, name: str, content: dict[str, Tensor]) -> None:
        """Write a file atomically. It need not survive a power loss, so it is not synced."""
        if self._trace is not None:
            tensors = to_serialisable({key: tensor.float() for key, tensor in content.items()})
            with self._ending_on_error():
                atomic.replace(self._directory / name, safetensors.torch.save(tensors), durable=False)
                self._thin()

    def _thin(self) -> None:
        """Double the interval until the snapshots fit the limit, and delete the others."""
        found = {path: int(match[1]) for path in self._directory.iterdir() if (match := _SNAPSHOT.fullmatch(path.name))}
        while len(set(found.values())) > self._limit:
            self._interval *= 2
            for path in [path for path, version in found.items() if not self.is_due(version)]:
                path.unlink(missing_ok=True)
                del found[path]

    @contextmanager
    def _ending_on_error(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            notify(f"cannot write diagnostics ({error}); training continues without them", source=__name__)
            self.close()
