"""The interface between a learner and its device. `gala_worker.backends` chooses the implementation.

A learner writes acting and each gradient step as one *step function*, and calls what `Backend.compile` makes of it. A
GPU replays the function's kernels without running its Python, so a step function must keep these rules:

* Whatever changes between calls is an argument, or the content of a tensor that stays in place.
* It changes tensors only in place, changes nothing else, and draws only from its `generator`.
* It reads no tensor's value on the host, and uploads nothing.

Arguments may be nested in tuples. A tensor is passed on the device, and a float as a `Number`. Anything else, such as
None, a bool or an int, selects a variant of the function, as the tensors' shapes do.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy.typing as npt
import torch
from torch import Tensor

from gala_worker.system.hardware.transfer import upload

type Number = float | Tensor
"""A number that may change between calls of a step function: a float on a CPU, and a float32 tensor [] on a GPU."""


class Backend:
    """Runs a learner's code as it is written. Owned by the learner thread."""

    statistics_steps = 1
    """The steps of a replay learner's simulators between two updates of the observation statistics."""

    def __init__(self, device: torch.device, compute_type: torch.dtype = torch.float32) -> None:
        """`compute_type` is the precision of the trunks: float32 or bfloat16."""
        self.device, self.compute_type = device, compute_type

    def build[**P, Part](self, kind: Callable[P, Part], *args: P.args, **kwargs: P.kwargs) -> Part:
        """Create a part of the learner: `kind` itself, or a subclass that is faster on this device."""
        return kind(*args, **kwargs)

    def compile[Step: Callable[..., Any]](
        self, function: Step, name: str, *, generator: torch.Generator | None = None, obstacle: str = ""
    ) -> Step:
        """Return the way to call a step function, with positional arguments. Its results belong to the caller.

        Args:
            name: its subject in the mode line, such as "acting".
            obstacle: the reason why it does not keep the rules, if any. It then always runs as it is written.
        """
        return function

    def hold[Tensors: tuple[Any, ...]](
        self, new: Tensors, held: Tensors | None, *, any_length: bool = False
    ) -> Tensors:
        """Return tensors with the content of `new` that step functions may read without getting them as arguments.

        Args:
            new: a named tuple of tensors on the device. Its other entries are constants, such as None.
            held: the last result, which is overwritten.
            any_length: the results may have further rows, of any content.
        """
        return new

    def pad(self, indices: Tensor) -> Tensor:
        """Return int64 indices [N] on the host, with the first repeated at the end up to one of few lengths.

        A backend that never pads returns the argument itself.
        """
        return indices

    def receive(self, observations: npt.NDArray[Any] | Tensor) -> Tensor:
        """Return a step's observations on the device. The next call or step may overwrite them."""
        return upload(observations, self.device, copy=False)

    def describe(self) -> str:
        """Return the device's part of the mode line; empty without a GPU."""
        return ""
