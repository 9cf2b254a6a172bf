"""The utilisation of a learner's GPU, read through NVML (nvmlDeviceGetUtilizationRates)."""

from __future__ import annotations

import importlib
import logging
from collections import deque
from statistics import fmean
from typing import Any, Final

import torch

log = logging.getLogger(__name__)

READINGS: Final = 30
"""The readings that are averaged. Each covers at most the last second, and a learner takes about one a second."""


class GpuUtilization:
    """The share of recent time in which a GPU ran a kernel of any process."""

    def __init__(self, device: torch.device) -> None:
        """Open the device's counter if it is a GPU and NVML is there. Raises nothing."""
        self._readings: deque[float] = deque(maxlen=READINGS)
        self._handle: Any = None
        if device.type != "cuda":
            return
        try:
            self._nvml: Any = importlib.import_module("pynvml")
            self._nvml.nvmlInit()
            # By UUID, because NVML numbers the GPUs differently from CUDA and ignores CUDA_VISIBLE_DEVICES.
            uuid = str(torch.cuda.get_device_properties(device).uuid).removeprefix("GPU-")
            self._handle = self._nvml.nvmlDeviceGetHandleByUUID(f"GPU-{uuid}")
        except Exception as error:  # no package, no driver or a MIG slice; a statistic must not end training
            log.info("the GPU's utilisation is not measured: %s", error)

    def read(self) -> float | None:
        """Take a reading and return the recent mean, 0 to 1. Return None if the GPU gives no reading."""
        if self._handle is None:
            return None
        try:
            self._readings.append(self._nvml.nvmlDeviceGetUtilizationRates(self._handle).gpu / 100)
        except self._nvml.NVMLError:
            self._readings.clear()
            return None
        return round(fmean(self._readings), 3)
