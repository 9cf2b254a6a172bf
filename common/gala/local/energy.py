"""Energy measurement during a run: RAPL for CPUs, NVML for GPUs.

<run>/energy.jsonl gets a line about every 10 s. It holds the Unix time and the totals over all sessions of the run,
with null for a counter that cannot be read:

    {"time": 1795405388.2, "wallSeconds": 120.4, "cpuJoules": 3021.5, "gpuJoules": null}

The `energy` key of run.json names each source, or the reason why it is missing. The counters cover the whole machine,
so they include other programs and idle consumption.

Sources: Linux Documentation/power/powercap/powercap.rst; NVML API reference, nvmlDeviceGetTotalEnergyConsumption.
"""

from __future__ import annotations

import contextlib
import importlib
import json
import os
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from gala.errors import describe_installation
from gala.processes.gpus import VISIBLE
from gala.run_folder.rundir import read_last_records
from gala.support import safe_json

POWERCAP: Final = Path("/sys/class/powercap")
ZONES: Final = ("package", "dram")
"""Name prefixes of the RAPL zones to sum. The others overlap: core and uncore are in a package; psys is everything."""
NEGLIGIBLE_SECONDS: Final = 20.0
"""A session shorter than this may have written no line. Its energy is small enough to ignore."""


class Rapl:
    """The CPUs' energy counters, read through Linux's powercap interface."""

    def __init__(self, root: Path = POWERCAP) -> None:
        """Open the counters. Raises: OSError or ValueError if one is unreadable; LookupError if there is none."""
        if not root.exists():
            raise LookupError(f"there is no {root}")
        # Such as `intel-rapl:0` and `intel-rapl:0:2`, also on AMD. `intel-rapl-mmio:0` is a duplicate.
        folders = sorted(each for each in root.iterdir() if each.name.startswith("intel-rapl:"))
        zones = {each: (each / "name").read_text().strip() for each in folders if (each / "energy_uj").exists()}
        zones = {folder: name for folder, name in zones.items() if name.startswith(ZONES)}
        if not zones:
            raise LookupError(f"{root} has no RAPL counter; virtual machines and containers often hide them")
        self._ranges = {folder: _read_integer(folder / "max_energy_range_uj") for folder in zones}
        self._last = self._read()
        self.source = f"RAPL: {', '.join(zones.values())}"

    def read_consumed(self) -> float | None:
        """Return the joules since the last call, or None if a counter has become unreadable."""
        try:
            before, self._last = self._last, self._read()
        except OSError, ValueError:
            return None
        # A counter wraps at its range. That takes minutes to hours under load, so at most once between reads.
        return sum(now - before[it] + self._ranges[it] * (now < before[it]) for it, now in self._last.items()) / 1e6

    def _read(self) -> dict[Path, int]:
        return {folder: _read_integer(folder / "energy_uj") for folder in self._ranges}  # microjoules


class Nvml:
    """The GPUs' energy counters, read through nvidia-ml-py."""

    def __init__(self, visible: str | None = None) -> None:
        """Open the GPUs in `visible` (CUDA_VISIBLE_DEVICES). Raises: LookupError if no counter can be read."""
        try:
            self._nvml: Any = importlib.import_module("pynvml")
        except ImportError as error:
            raise LookupError(f"nvidia-ml-py is not installed; {describe_installation('energy')}") from error
        try:
            self._nvml.nvmlInit()
            self._handles = list(self._visible_handles(visible))
            if not self._handles:
                raise LookupError("this machine has no GPU that may be used")
            self._last = [self._read(handle) for handle in self._handles]
            kinds = [self._nvml.nvmlDeviceGetName(handle) for handle in self._handles]
        except self._nvml.NVMLError as error:
            raise LookupError(f"NVML: {error}") from error
        self.source = "NVML: " + ", ".join(kind if isinstance(kind, str) else kind.decode() for kind in kinds)

    def read_consumed(self) -> float | None:
        """Return the joules since the last call, or None if a counter has become unreadable."""
        try:
            now = [self._read(handle) for handle in self._handles]
        except self._nvml.NVMLError:
            return None
        delta = sum(now) - sum(self._last)
        self._last = now
        return max(0, delta) / 1e3  # negative after a driver reload

    def _read(self, handle: Any) -> int:
        return int(self._nvml.nvmlDeviceGetTotalEnergyConsumption(handle))  # millijoules

    def _visible_handles(self, visible: str | None) -> Iterator[Any]:
        if visible is None:
            for index in range(self._nvml.nvmlDeviceGetCount()):
                yield self._nvml.nvmlDeviceGetHandleByIndex(index)
            return
        for name in filter(None, (part.strip() for part in visible.split(","))):
            if name.lstrip("-").isdigit():
                if int(name) < 0:  # CUDA ignores everything from a negative index on
                    return
                yield self._nvml.nvmlDeviceGetHandleByIndex(int(name))
            else:
                yield self._nvml.nvmlDeviceGetHandleByUUID(name)


@dataclass(kw_only=True)
class _Accumulator:
    """The running total of one counter, CPU or GPU."""

    counter: Rapl | Nvml | None
    missing: str = ""
    joules: float = 0.0

    def add(self, *, counts: bool) -> None:
        if self.counter is None:
            return
        used = self.counter.read_consumed()
        if used is None:
            # A partial sum must not be reported as the total.
            self.missing, self.counter = f"{self.counter.source} could not be read any more", None
        elif counts:
            self.joules += used

    @property
    def total(self) -> float | None:
        return None if self.counter is None else round(self.joules, 3)

    def describe_sources(self) -> dict[str, str]:
        return {"source": self.counter.source} if self.counter is not None else {"missing": self.missing}


@dataclass(kw_only=True)
class EnergyMeter:
    """Writes a run's energy.jsonl."""

    file: Path
    gpus: bool
    """Whether the run may use GPUs. If not, GPU energy is not attributed to it."""
    wall_seconds: float = 0.0
    """The run's time in earlier sessions."""
    powercap: Path = POWERCAP
    has_other_hosts: bool = False
    _accumulators: dict[str, _Accumulator] = field(init=False)
    _prefix: str = field(default="", init=False)
    """The next line's prefix: a newline if a killed launcher left an incomplete line."""

    def __post_init__(self) -> None:
        self._accumulators = {kind: self._open(kind) for kind in ("cpu", "gpu")}
        before = next(filter(None, read_last_records(self.file)), {})
        with contextlib.suppress(OSError):
            self._prefix = "" if self.file.read_bytes()[-1:] in b"\n" else "\n"
        fresh = 0.0 if self.wall_seconds < NEGLIGIBLE_SECONDS else None
        for kind, accumulator in self._accumulators.items():
            joules = safe_json.number(before.get(f"{kind}Joules", fresh if not before else None))
            if joules is not None:
                accumulator.joules = joules
            elif accumulator.counter is not None:
                accumulator.counter, accumulator.missing = None, "an earlier session of the run could not read it"

    def describe_sources(self) -> dict[str, dict[str, str]]:
        """Return the `energy` value of run.json: each counter's source, or the reason why it is missing."""
        return {kind: accumulator.describe_sources() for kind, accumulator in self._accumulators.items()}

    def record(self, wall_seconds: float, *, counts: bool = True) -> None:
        """Append a line. With `counts=False`, discard the energy used since the last call instead."""
        for accumulator in self._accumulators.values():
            accumulator.add(counts=counts)
        if not counts or all(accumulator.counter is None for accumulator in self._accumulators.values()):
            return
        line: dict[str, float | None] = {"time": round(time.time(), 3), "wallSeconds": round(wall_seconds, 3)}
        line |= {f"{kind}Joules": accumulator.total for kind, accumulator in self._accumulators.items()}
        # A full disk must not end the run.
        with contextlib.suppress(OSError), self.file.open("a", encoding="utf-8") as file:
            file.write(f"{self._prefix}{json.dumps(line)}\n")
            self._prefix = ""

    def _open(self, kind: str) -> _Accumulator:
        if self.has_other_hosts:
            return _Accumulator(counter=None, missing="the run uses several hosts")
        if kind == "gpu" and not self.gpus:
            return _Accumulator(counter=None, missing="the run uses no GPU (spec.worker.gpus: 0)")
        try:
            return _Accumulator(counter=Rapl(self.powercap) if kind == "cpu" else Nvml(os.environ.get(VISIBLE)))
        except PermissionError as error:
            return _Accumulator(counter=None, missing=f"{error.filename} may be read by root only")
        except (OSError, ValueError, LookupError) as error:
            return _Accumulator(counter=None, missing=str(error))


def _read_integer(file: Path) -> int:
    return int(file.read_text())
