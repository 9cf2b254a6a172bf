"""The choice of a learner's backend, once its network and its simulators are known."""

from __future__ import annotations

from typing import Final

import torch

from gala.algorithms import ALGORITHMS
from gala.spec import RunSpec
from gala_worker.backends.cpu import numpy_mlp
from gala_worker.backends.cpu.backend import CpuBackend
from gala_worker.backends.cuda.backend import CudaBackend
from gala_worker.model import PolicyNetwork
from gala_worker.model.flat import UserModule
from gala_worker.system.hardware.backend import Backend
from gala_worker.system.hardware.device import choose_compute_type, settle_device

MAX_NUMPY_WORK: Final = 3_000_000
"""An MLP stays in NumPy while parameters x simulators x epochs is at most this. It is an estimate: a step with its
share of the update then takes a core about as long as the launches and the wait take on a GPU."""
MIN_GROUP: Final = 16
"""An estimate of the smallest group of emulators whose step takes longer than acting for another group."""
FIELD: Final = "spec.worker.cudaGraphs"


def count_emulator_groups(device: torch.device, simulators: int, threads: int) -> int:
    """Return the groups in which native emulators take turns; 0 if they step only while the learner waits for them."""
    return 0 if device.type == "cpu" else 2 if simulators >= 2 * max(threads, MIN_GROUP) else 1


def needs_gpu(spec: RunSpec, policy: PolicyNetwork, *, num_rows: int, simulates_on_gpu: bool) -> bool:
    """Return whether a GPU speeds up the learner of a `policy` that is still on the CPU, or the spec asks for one."""
    if simulates_on_gpu or spec.worker.cuda_graphs or spec.precision == "bfloat16" or policy.encoders is not None:
        return True
    epochs = spec.hyperparameters.epochs if ALGORITHMS[spec.algorithm].update == "PPO" else 1
    work = policy.summary.parameters * num_rows * epochs
    return work > MAX_NUMPY_WORK or not numpy_mlp.is_supported(policy, torch.float32)


def choose_backend(
    spec: RunSpec, policy: PolicyNetwork, device: torch.device, *, num_rows: int, simulates_on_gpu: bool
) -> Backend:
    """Return the backend for a `policy` that is still on the CPU. `device` is the one that the learner may use.

    Raises: UsageError as `settle_device`.
    """
    is_needed = needs_gpu(spec, policy, num_rows=num_rows, simulates_on_gpu=simulates_on_gpu)
    declines_gpu = device.type == "cuda" and not is_needed
    device = settle_device(device, needs_gpu=is_needed, is_asked_for=bool(spec.worker.cuda_graphs))
    compute_type = choose_compute_type(spec.precision, device, convolutional=policy.is_convolutional)
    if device.type == "cpu":
        return CpuBackend(compute_type, declines_gpu=declines_gpu)
    if spec.worker.cuda_graphs is False:
        return CudaBackend(device, compute_type, obstacle=f"{FIELD} is false")
    if spec.worker.cuda_graphs is None and any(isinstance(each, UserModule) for each in policy.modules()):
        return CudaBackend(device, compute_type, obstacle=f"a custom network is captured only with {FIELD}: true")
    return CudaBackend(device, compute_type)
