"""A user's module whose constructor moves it to a GPU, as the loaders of many pretrained models do.

A policy is built on the CPU, and stays there in evaluations and in `gala.load`. Most such modules can be moved back.
One that also moves its inputs to the GPU, or keeps tensors there that are no buffers, must always run there.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn
from torch.func import functional_call

from gala.errors import SimulatorError
from gala.processes.restarts import REFUSAL
from gala_worker.environments.spaces.tensors import map_leaves


def move_to_cpu(module: nn.Module, run: Callable[[], object]) -> torch.device | None:
    """Move a new module to the CPU. Return the GPU that it was on if the trial `run` then fails; else None."""
    plain = (each for part in module.modules() for each in vars(part).values() if isinstance(each, Tensor))
    devices = (each.device for each in itertools.chain(module.parameters(), module.buffers(), plain))
    if (gpu := next((each for each in devices if each.type not in ("cpu", "meta")), None)) is None:
        return None
    module.to("cpu")
    try:
        run()
    except Exception:  # an error with another cause recurs on the GPU
        return gpu
    return None


def call_on(gpu: torch.device | None, module: nn.Module, inputs: Any, device: torch.device) -> Any:
    """Return `module(inputs)` on `device`, where both are. It is computed on `gpu`, with copies, if that is given."""
    if gpu is None or gpu == device:
        try:
            return module(inputs)
        except RuntimeError as error:
            if not re.search(r"same device|torch\.cuda\.\w+Tensor", str(error)):
                raise
            raise SimulatorError(
                f"spec.policy: {type(module).__name__} mixes tensors of the CPU and the GPU ({error}); keep constants "
                f"with register_buffer, and create tensors on the inputs' device, or set spec.worker.gpus to 0{REFUSAL}"
            ) from error
    tensors = {name: each.to(gpu) for name, each in itertools.chain(module.named_parameters(), module.named_buffers())}
    result = functional_call(module, tensors, (map_leaves(lambda each: each.to(gpu), inputs),))
    return result.to(device) if isinstance(result, Tensor) else result
