"""The GPU's utilisation, through nvidia-ml-py with its calls into the driver replaced."""

import types

import pynvml
import pytest
import torch

from gala_worker.system.hardware.gpu_utilization import GpuUtilization

GPU = torch.device("cuda", 1)


@pytest.fixture
def readings(monkeypatch):
    """The percentages or errors that the second GPU will report."""
    queued = []

    def read(handle):
        assert handle == "second"
        if isinstance(reading := queued.pop(0), Exception):
            raise reading
        return pynvml.c_nvmlUtilization_t(gpu=reading)

    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda device: types.SimpleNamespace(uuid=device.index))
    monkeypatch.setattr(pynvml, "nvmlInit", lambda: None)
    monkeypatch.setattr(pynvml, "nvmlDeviceGetHandleByUUID", {"GPU-1": "second"}.__getitem__)
    monkeypatch.setattr(pynvml, "nvmlDeviceGetUtilizationRates", read)
    return queued


def test_readings_are_averaged_and_an_error_gives_none(readings):
    readings += [20, 60, pynvml.NVMLError(pynvml.NVML_ERROR_GPU_IS_LOST), 90]
    gpu = GpuUtilization(GPU)
    assert [gpu.read() for _ in range(4)] == [0.2, 0.4, None, 0.9]


def test_there_is_no_reading_on_the_cpu_or_without_a_driver(readings, monkeypatch):
    def fail():
        raise pynvml.NVMLError(pynvml.NVML_ERROR_LIBRARY_NOT_FOUND)

    assert GpuUtilization(torch.device("cpu")).read() is None
    monkeypatch.setattr(pynvml, "nvmlInit", fail)
    assert GpuUtilization(GPU).read() is None
