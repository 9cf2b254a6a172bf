"""A collector with its stepper, from one list of options."""

import inspect
from typing import Any

import torch

from gala_worker.backends.cpu.backend import CpuBackend
from gala_worker.backends.cuda.backend import CudaBackend
from gala_worker.rollout import Collector, Stepper
from gala_worker.rollout.records import Segment


def backend_of(policy: Any, compute_type: torch.dtype = torch.float32) -> Any:
    """Return a backend for the device that the policy is on."""
    return CpuBackend(compute_type) if policy.device.type == "cpu" else CudaBackend(policy.device, compute_type)


def build_collector(simulators: Any, policy: Any, **options: Any) -> Collector:
    options.setdefault("backend", backend_of(policy, options.pop("compute_type", torch.float32)))
    of_stepper = {name: options.pop(name) for name in inspect.signature(Stepper).parameters if name in options}
    return Collector(Stepper(simulators, policy, **of_stepper), **options)


def collect_segment(collector: Collector, rows: int, *, independent: bool) -> Segment:
    """Return a segment during which nothing is learned."""
    for _ in collector.read_segment(rows, independent=independent):
        pass
    return collector.end_segment()
