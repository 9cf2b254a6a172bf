"""Selection of a learner's device, compute threads and precision."""

from __future__ import annotations

import ctypes
import logging
import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import torch

from gala import names
from gala.errors import UsageError
from gala.processes.restarts import REFUSAL
from gala.spec.pod.worker import WorkerSettings
from gala_worker.system.hardware import processor
from gala_worker.system.notices import notify

log = logging.getLogger(__name__)

# From <malloc.h>. Blocks of 32 MiB and more are still mapped and unmapped individually.
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3
_TRIM_BYTES, _MMAP_BYTES = 512 << 20, 32 << 20

_CPU: Final = torch.device("cpu")
_DRIVER_LIBRARY: Final = "libcuda.so.1"
_DRIVER_DEVICE: Final = Path("/dev/nvidiactl")
_CUDA_ERROR_NO_DEVICE: Final = 100


@dataclass(frozen=True, slots=True)
class DeviceSelection:
    """The outcome of `choose_device`, and then of `settle_device`."""

    device: torch.device = _CPU
    gpu_problem: str = ""
    """The reason why a requested GPU cannot be used, with a remedy; empty if it can, or none is needed."""
    gpus: int = 0
    is_reserved: bool = False


_selection = DeviceSelection()


def current_selection() -> DeviceSelection:
    """Return this process's last selection, or the CPU before the first."""
    return _selection


def choose_device(rank: int, gpus: int, *, is_reserved: bool = False) -> torch.device:
    """Return a GPU if the run requests one and torch sees one, else the CPU. It creates no CUDA context.

    Learners that see several GPUs spread over them by rank, unless their supervisor has chosen one;
    learners that see one share it. `is_reserved` says that a cluster has given this pod one.
    """
    global _selection  # a process has one device, as it has one current CUDA device
    device, problem = _CPU, ""
    if gpus and torch.cuda.is_available():
        device = torch.device("cuda", int(os.environ.get(names.ENV_GPU_INDEX, rank)) % torch.cuda.device_count())
    elif gpus:
        problem = _diagnose_missing_cuda()
    _selection = DeviceSelection(device, problem, gpus, is_reserved)
    return device


def settle_device(offered: torch.device, *, needs_gpu: bool = True, is_asked_for: bool = False) -> torch.device:
    """Return the device to compute on: the one that `choose_device` has `offered` if it is needed and works.

    A needed GPU that cannot be used gives a notice, unless the machine has none and it is only requested by default.

    Raises: UsageError in its place, if the GPU is reserved.
    """
    global _selection
    requested, problem = _selection, ""
    if needs_gpu:
        problem = _try_kernel(offered) if offered.type == "cuda" else requested.gpu_problem
    _selection = DeviceSelection(offered if needs_gpu and not problem else _CPU, problem)
    if problem and requested.is_reserved:
        raise UsageError(
            f"spec.worker.gpus: the pod cannot use its GPU: {problem}; or set spec.worker.gpus to 0{REFUSAL}"
        )
    if problem and (is_asked_for or requested.gpus > WorkerSettings().gpus or _has_nvidia_driver()):
        notify(f"spec.worker.gpus: computing on the CPU: {problem}; or set spec.worker.gpus to 0", source=__name__)
    return _selection.device


def _try_kernel(device: torch.device) -> str:
    """Return a problem if the build has no code for this GPU, which only a kernel launch shows."""
    try:
        torch.ones(1, device=device).item()
    except RuntimeError as error:
        if "no kernel image" not in str(error):
            raise  # a busy or full GPU may recover, so a restart is better than training on the CPU
        return _describe_unsupported_gpu(device)
    return ""


def _has_nvidia_driver() -> bool:
    try:
        ctypes.CDLL(_DRIVER_LIBRARY)
    except OSError:
        return _DRIVER_DEVICE.exists()  # the library may only be missing from the search path
    return True


def _diagnose_missing_cuda() -> str:
    """Return the reason why torch finds no CUDA device, with a remedy."""
    if torch.version.cuda is None:
        return f"torch {torch.__version__} is built without CUDA; use a CUDA build of torch"
    try:
        driver = ctypes.CDLL(_DRIVER_LIBRARY)
    except OSError:
        return (
            f"the NVIDIA driver library {_DRIVER_LIBRARY} cannot be loaded; install the driver and put it on "
            "LD_LIBRARY_PATH (a pod may need worker.podTemplate.spec.runtimeClassName: nvidia)"
        )
    version = ctypes.c_int()  # 1000 * major + 10 * minor
    driver.cuDriverGetVersion(ctypes.pointer(version))
    major, minor = divmod(version.value // 10, 100)
    if 0 < major < int(torch.version.cuda.partition(".")[0]):
        return (
            f"the NVIDIA driver is too old: it supports CUDA {major}.{minor}, and torch is built for CUDA "
            f"{torch.version.cuda}; upgrade the driver (on GKE: gpu-driver-version=latest), or use a build of torch "
            f"for CUDA {major}"
        )
    code = driver.cuInit(0)
    if code not in (0, _CUDA_ERROR_NO_DEVICE):
        return f"the NVIDIA driver failed to initialise (CUDA error {code}); check it with nvidia-smi on that machine"
    for variable in ("CUDA_VISIBLE_DEVICES", "NVIDIA_VISIBLE_DEVICES"):
        if variable in os.environ:
            return f"no CUDA device is visible with {variable}={os.environ[variable]!r:.50}; check that variable"
    return "no CUDA device is visible; check that nvidia-smi lists a GPU and, in a cluster, the NVIDIA device plugin"


def _describe_unsupported_gpu(device: torch.device) -> str:
    major, minor = torch.cuda.get_device_capability(device)
    return (
        f"torch for CUDA {torch.version.cuda} has no kernels for the {torch.cuda.get_device_name(device)} "
        f"(sm_{major}{minor}), only for {', '.join(torch.cuda.get_arch_list())}; use another GPU, or a build of torch "
        "for another CUDA version"
    )


def configure_torch(device: torch.device) -> None:
    """Configure this process's arithmetic and allocator. TF32 and cuDNN keep the settings of a user's code."""
    # Denormal numbers make a multiplication a hundred times slower and add no useful accuracy.
    torch.set_flush_denormal(True)
    _keep_freed_memory()
    if device.type == "cuda":
        _disable_triton_overrides()
        # It creates a context, and GPU 0 is current without it.
        if device.index or torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
            torch.cuda.set_device(device)


def call_with_denormals(step: Callable[[Any], Any], actions: object) -> Any:
    """Call a user's simulator with the arithmetic that it would have without `configure_torch`."""
    torch.set_flush_denormal(False)
    try:
        return step(actions)
    finally:
        torch.set_flush_denormal(True)


if hasattr(os, "register_at_fork"):  # Windows loads models too
    os.register_at_fork(after_in_child=lambda: torch.set_flush_denormal(False))  # likewise for simulators' processes


def _disable_triton_overrides() -> None:
    """Keep eager operations on torch's precompiled kernels. `torch.compile` is not affected.

    torch 2.13 sends a `bmm` that is an outer product to Triton (`torch._native.ops.bmm_outer_product`), which fails
    without a C compiler. Older releases have neither the overrides nor this switch.
    """
    if (overrides := getattr(torch.backends, "python_native", None)) is not None:
        overrides.triton.disable()


def _keep_freed_memory() -> None:
    """Make glibc reuse large freed blocks instead of returning them to the kernel. Do nothing without glibc.

    Every update allocates and frees the same activations and gradients. By default they are fresh pages each time,
    which costs about 2,000 page faults and 5 ms per update of the convolutional network.
    """
    try:
        mallopt = ctypes.CDLL(None).mallopt
    except OSError, AttributeError:
        return
    mallopt(_M_MMAP_THRESHOLD, _MMAP_BYTES)
    mallopt(_M_TRIM_THRESHOLD, _TRIM_BYTES)


def choose_threads(threads: int, *, images: bool, device: torch.device = _CPU) -> int:
    """Return the number of torch threads: `threads` for an image network on the CPU, otherwise one.

    A second thread does not speed up a small network, and on busy cores it makes it many times slower: in each
    operation one thread spins while the other waits for a core. On a GPU, a second thread doubles the CPU time of each
    step's copy to pinned memory, at the emulators' expense.
    """
    return threads if images and device.type == "cpu" else 1


def choose_compute_type(precision: str, device: torch.device, *, convolutional: bool) -> torch.dtype:
    """Return the dtype that the trunks compute in. Parameters, losses and the optimiser are always float32.

    `auto` means bfloat16 for the convolutional network if the hardware supports it natively, else float32;
    benchmarks/results shows that bfloat16 learns Pong. Small networks gain nothing from bfloat16. An explicit bfloat16
    is always used, with a warning if it is emulated (benchmarks/results/speed.md: four times slower).
    """
    if precision == "auto":
        precision = "bfloat16" if convolutional and has_bfloat16(device) else "float32"
    elif precision == "bfloat16" and not has_bfloat16(device):
        log.warning(
            "precision is bfloat16, but this %s appears to lack hardware support for it; emulation makes an update "
            "several times slower (auto computes in float32 here)",
            "CPU" if device.type == "cpu" else "GPU",
        )
    return torch.bfloat16 if precision == "bfloat16" else torch.float32


def has_bfloat16(device: torch.device) -> bool:
    """Return whether `device` multiplies bfloat16 in hardware."""
    if device.type == "cuda":
        return torch.cuda.get_device_capability(device) >= (8, 0)
    return processor.has_feature("avx512_bf16", "amx_bf16")
