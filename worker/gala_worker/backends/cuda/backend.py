"""The backend of a GPU."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, cast

import numpy.typing as npt
import torch
from torch import Tensor

from gala_worker.backends.cuda.graph import GraphedStep
from gala_worker.backends.cuda.inputs import Staging
from gala_worker.system.hardware.backend import Backend

LENGTH_BITS: Final = 3
"""The significant bits of a padded length. At most a fifth of it is padding."""
MAX_STAGINGS: Final = 16
"""Independent simulators answer in batches of any size. Further sizes go through torch's cache of pinned memory."""


class CudaBackend(Backend):
    """Replays step functions as CUDA graphs. Without graphs they get the same arguments, and give the same results."""

    statistics_steps = 8

    def __init__(self, device: torch.device, compute_type: torch.dtype = torch.float32, *, obstacle: str = "") -> None:
        """`obstacle` is the reason why nothing may be captured, if any."""
        super().__init__(device, compute_type)
        self._obstacle = obstacle
        self._steps: list[GraphedStep] = []
        self._stagings: dict[object, Staging] = {}

    def compile[Step: Callable[..., Any]](
        self, function: Step, name: str, *, generator: torch.Generator | None = None, obstacle: str = ""
    ) -> Step:
        self._steps.append(GraphedStep(function, name, self.device, generator, self._obstacle or obstacle))
        return cast(Step, self._steps[-1])

    def hold[Tensors: tuple[Any, ...]](
        self, new: Tensors, held: Tensors | None, *, any_length: bool = False
    ) -> Tensors:
        def fits(one: Any, place: Any) -> bool:
            if not (isinstance(one, Tensor) and isinstance(place, Tensor)):
                return type(one) is type(place) and one == place
            if any_length and one.shape[1:] == place.shape[1:] and one.ndim == place.ndim > 0:
                return one.dtype == place.dtype and len(one) <= len(place)
            return (one.shape, one.dtype) == (place.shape, place.dtype)

        def allocate(one: Tensor) -> Tensor:
            return one.new_zeros((_round_up(len(one)), *one.shape[1:]) if any_length and one.ndim else one.shape)

        if held is None or not all(map(fits, new, held, strict=True)):
            for step in self._steps if held is not None else ():
                step.forget()
            held = type(new)(*(allocate(each) if isinstance(each, Tensor) else each for each in new))
        pairs = [(place, one) for place, one in zip(held, new, strict=True) if isinstance(one, Tensor)]
        places = [place if place.shape == one.shape else place[: len(one)] for place, one in pairs]
        torch._foreach_copy_(places, [one.detach() for _, one in pairs])
        return held

    def pad(self, indices: Tensor) -> Tensor:
        return torch.cat((indices, indices[:1].expand(_round_up(len(indices)) - len(indices))))

    def receive(self, observations: npt.NDArray[Any] | Tensor) -> Tensor:
        key = observations.shape, observations.dtype
        if isinstance(observations, Tensor) or (key not in self._stagings and len(self._stagings) >= MAX_STAGINGS):
            return super().receive(observations)
        if (staging := self._stagings.get(key)) is None:
            staging = self._stagings[key] = Staging([observations], self.device)
        staging.put([observations])
        return staging.tensors[0]

    def describe(self) -> str:
        reasons = dict.fromkeys(filter(None, (self._obstacle, *(step.obstacle for step in self._steps))))
        if not reasons:
            return "GPU with CUDA graphs"
        return f"GPU, {'eager' if self._obstacle else 'partly eager'} ({'; '.join(reasons)})"


def _round_up(length: int) -> int:
    unit = 1 << max(0, length.bit_length() - LENGTH_BITS)
    return -(-length // unit) * unit
