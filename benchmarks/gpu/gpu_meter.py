"""What a running program uses: cores, and the GPU's time and power."""

from __future__ import annotations

import contextlib
import time
from statistics import fmean
from typing import NamedTuple

from gala.local.energy import Nvml


class Gpu(Nvml):
    """One GPU. Its counters include the work of other programs."""

    def read_use(self) -> float | None:
        """Return the share of the last moment in which it ran a kernel, if it tells."""
        with contextlib.suppress(self._nvml.NVMLError):
            return float(self._nvml.nvmlDeviceGetUtilizationRates(self._handles[0]).gpu / 100)
        return None


class Sample(NamedTuple):
    """The readings at one time."""

    at: float
    cpu_seconds: float
    use: float | None
    joules: float | None
    """Since the sample before."""


class Meter:
    """Collects samples while a program runs."""

    def __init__(self, gpu: Gpu | None) -> None:
        self._gpu = gpu
        self._samples: list[Sample] = []

    def sample(self, cpu_seconds: float) -> None:
        """Add the program's CPU time so far, and the GPU's readings."""
        use, joules = (self._gpu.read_use(), self._gpu.read_consumed()) if self._gpu else (None, None)
        self._samples.append(Sample(time.time(), cpu_seconds, use, joules))

    def summarise(self, since: float) -> dict[str, float]:
        """Return the means since that time, as far as they are known."""
        samples = [each for each in self._samples if each.at >= since]
        if len(samples) < 2:
            return {}
        seconds = samples[-1].at - samples[0].at
        result = {"cores": (samples[-1].cpu_seconds - samples[0].cpu_seconds) / seconds}
        if uses := [each.use for each in samples if each.use is not None]:
            result["gpuUse"] = fmean(uses)
        if all(each.joules is not None for each in samples):
            result["watts"] = sum(each.joules or 0.0 for each in samples[1:]) / seconds
        return result
