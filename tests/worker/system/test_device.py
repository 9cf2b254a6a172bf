"""Selection of a learner's device, threads and precision, and the diagnosis of an unused GPU."""

import ctypes
import logging
import subprocess
import sys
from types import SimpleNamespace

import pytest
import torch

from gala.errors import UsageError
from gala.formats import worker_status
from gala_worker.observability.telemetry import Telemetry
from gala_worker.system.hardware import device
from gala_worker.system.hardware.device import choose_compute_type, choose_device, choose_threads, settle_device


@pytest.fixture(autouse=True)
def restore_selection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(device, "_selection", device.DeviceSelection())


def reported() -> tuple[str, str]:
    """Return the device and the GPU problem in /status."""
    status = Telemetry(run="r", uid="u", rank=0, incarnation=1, total_steps=1, num_acting=1).status()
    return status[worker_status.DEVICE], status[worker_status.GPU_PROBLEM]


def install_driver(monkeypatch: pytest.MonkeyPatch, driver: tuple[int, int] | None) -> None:
    """Replace libcuda by one with this version and result of cuInit, or by none."""

    def load(name: str) -> SimpleNamespace:
        if driver is None or name != "libcuda.so.1":
            raise OSError(f"{name}: cannot open shared object file")
        return SimpleNamespace(
            cuDriverGetVersion=lambda version: setattr(version.contents, "value", driver[0]),
            cuInit=lambda flags: driver[1],
        )

    monkeypatch.setattr(ctypes, "CDLL", load)


def install_gpus(monkeypatch: pytest.MonkeyPatch, count: int, kernel_error: str = "") -> None:
    def launch(*shape: int, device: torch.device) -> torch.Tensor:
        if kernel_error:
            raise RuntimeError(kernel_error)
        return torch.zeros(shape)

    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: count)
    monkeypatch.setattr(torch, "ones", launch)


@pytest.mark.parametrize(
    ("build", "driver", "visible", "cause", "remedy"),
    [
        (None, (13000, 0), None, "built without CUDA", "use a CUDA build"),
        ("13.0", None, None, "libcuda.so.1 cannot be loaded", "LD_LIBRARY_PATH"),
        ("13.0", (12040, 0), None, "supports CUDA 12.4, and torch is built for CUDA 13.0", "upgrade the driver"),
        ("12.6", (12040, 100), None, "no CUDA device is visible", "device plugin"),
        ("13.0", (13000, 100), "", "CUDA_VISIBLE_DEVICES=''", "check that variable"),
        ("13.0", (13000, 803), None, "CUDA error 803", "nvidia-smi"),
    ],
)
def test_a_learner_without_its_requested_gpu_gives_cause_and_remedy_and_only_a_pod_fails(
    monkeypatch, caplog, build, driver, visible, cause, remedy
) -> None:
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setattr(torch.version, "cuda", build)
    install_driver(monkeypatch, driver)
    for variable in ("CUDA_VISIBLE_DEVICES", "NVIDIA_VISIBLE_DEVICES"):
        monkeypatch.delenv(variable, raising=False)
    if visible is not None:
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    with pytest.raises(UsageError, match="the pod cannot use its GPU") as refusal:
        settle_device(choose_device(3, 1, is_reserved=True))
    with caplog.at_level(logging.WARNING):
        assert settle_device(choose_device(3, 1), is_asked_for=True) == torch.device("cpu")
    used, problem = reported()
    assert used == "cpu"
    assert cause in problem
    assert remedy in problem
    assert problem in str(refusal.value)
    assert problem in caplog.text


@pytest.mark.parametrize(
    ("gpus", "driver", "has_device_file", "warns"),
    [(1, None, False, False), (2, None, False, True), (1, (13000, 0), False, True), (1, None, True, True)],
)
def test_the_default_gives_no_warning_on_a_machine_without_a_gpu(
    monkeypatch, caplog, tmp_path, gpus, driver, has_device_file, warns
) -> None:
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setattr(device, "_DRIVER_DEVICE", tmp_path if has_device_file else tmp_path / "absent")
    install_driver(monkeypatch, driver)
    with caplog.at_level(logging.INFO):
        assert settle_device(choose_device(0, gpus)) == torch.device("cpu")
    assert ("worker.gpus" in caplog.text) == warns
    assert reported()[1]


def test_a_gpu_generation_that_the_build_lacks_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    install_gpus(monkeypatch, 1, "CUDA error: no kernel image is available for execution on the device")
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda device: (7, 0))
    monkeypatch.setattr(torch.cuda, "get_device_name", lambda device: "Tesla V100")
    monkeypatch.setattr(torch.cuda, "get_arch_list", lambda: ["sm_75", "sm_80"])
    assert settle_device(choose_device(0, 1)) == torch.device("cpu")
    used, problem = reported()
    assert used == "cpu"
    assert all(part in problem for part in ("Tesla V100 (sm_70)", "sm_75, sm_80", "another CUDA version"))


def test_a_full_gpu_is_an_error_and_no_reason_to_train_on_the_cpu(monkeypatch: pytest.MonkeyPatch) -> None:
    install_gpus(monkeypatch, 1, "CUDA error: out of memory")
    with pytest.raises(RuntimeError, match="out of memory"):
        settle_device(choose_device(0, 1))


def test_a_learner_that_requests_no_gpu_uses_the_cpu_without_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.WARNING):
        assert settle_device(choose_device(0, 0)) == torch.device("cpu")
    assert not caplog.text
    assert reported() == ("cpu", "")


def test_learners_that_see_two_gpus_share_them_by_rank(monkeypatch: pytest.MonkeyPatch) -> None:
    install_gpus(monkeypatch, 2)
    assert [choose_device(rank, 1).index for rank in range(4)] == [0, 1, 0, 1]
    assert reported() == ("cuda:1", "")
    monkeypatch.setenv("GALA_GPU_INDEX", "0")  # from a supervisor that has put the rank's GPU first
    assert choose_device(1, 1).index == 0


@pytest.mark.parametrize(("index", "expected"), [(0, []), (1, [1])])
def test_the_current_gpu_is_set_for_the_simulators_unless_it_is_right_already(monkeypatch, index, expected) -> None:
    calls = []
    monkeypatch.setattr(device, "_disable_triton_overrides", lambda: None)
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: False)
    monkeypatch.setattr(torch.cuda, "set_device", lambda chosen: calls.append(chosen.index))
    device.configure_torch(torch.device("cuda", index))
    assert calls == expected


TRITON_OVERRIDE = """
import torch
from torch._native import registry, triton_utils
from torch._native.ops.bmm_outer_product import triton_impl
from torch._vendor.packaging.version import Version
from gala_worker.system.hardware.device import configure_torch

if not triton_utils.runtime_available():  # register the override, as importing a CUDA build does
    triton_utils._check_runtime_available = lambda: (True, Version("3.7.1"))
    triton_utils._version_is_sufficient.cache_clear()
    triton_impl.register_to_dispatch()
    registry._register_all_overrides()
is_overridden = lambda: "_native/registry.py" in torch._C._dispatch_dump("aten::bmm")
print(is_overridden())
configure_torch(torch.device("cuda"))
print(is_overridden())
"""


@pytest.mark.slow
def test_preparing_a_gpu_removes_tritons_bmm_from_the_dispatcher(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("TORCH_DISABLE_NATIVE_JIT", raising=False)
    result = subprocess.run([sys.executable, "-P", "-c", TRITON_OVERRIDE], capture_output=True, text=True, check=False)
    assert result.stdout.split() == ["True", "False"], result.stderr


@pytest.mark.parametrize(("images", "expected"), [(True, 6), (False, 1)])
def test_only_an_image_network_gets_several_threads(images: bool, expected: int) -> None:
    assert choose_threads(6, images=images) == expected


CPU = torch.device("cpu")


@pytest.mark.parametrize("native", [False, True])
def test_auto_chooses_bfloat16_for_convolutions_with_hardware_support_and_emulation_is_a_warning(
    native: bool, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(device, "has_bfloat16", lambda device: native)
    expected = torch.bfloat16 if native else torch.float32
    assert choose_compute_type("auto", CPU, convolutional=True) is expected
    assert choose_compute_type("auto", CPU, convolutional=False) is torch.float32
    assert choose_compute_type("float32", CPU, convolutional=True) is torch.float32
    assert not caplog.records
    assert choose_compute_type("bfloat16", CPU, convolutional=True) is torch.bfloat16, "asked for"
    assert len(caplog.records) == (0 if native else 1)
    assert native or "auto computes in float32 here" in caplog.text
