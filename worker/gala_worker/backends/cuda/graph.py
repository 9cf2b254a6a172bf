"""A step function on a GPU, replayed as a CUDA graph once that is known to change no result.

Each variant of the function passes through these stages:

    `EAGER_CALLS` calls     eager, so that libraries set themselves up, and rare variants cost no capture
    the next call           watched and undone, captured, and then made eagerly
    all later calls         replayed

Before the first replay, and ever more rarely afterwards, both ways are tried on the call's tensors and on other
numbers, and undone. They must give the same bits. If they differ, or the capture fails, the function stays eager.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cache
from typing import Any, Final

import torch
from torch import Tensor

from gala_worker.backends.cuda.inputs import FixedInputs, list_values, map_arguments
from gala_worker.backends.cuda.watch import Watch

log = logging.getLogger(__name__)

EAGER_CALLS: Final = 2
MAX_VARIANTS: Final = 64
"""Further variants of one function stay eager."""
MAX_COUNTED: Final = 4096
TRIAL_FACTOR: Final = 1.0625
"""The factor on a call's floats in a comparison."""
COMPARISON_GROWTH: Final = 8
"""Replays number 1, 8, 64, ... are compared."""


@dataclass(slots=True)
class _Variant:
    inputs: FixedInputs
    graph: torch.cuda.CUDAGraph
    outputs: Any
    state: list[Tensor]
    """The bytes that a call changes."""
    replays: int = 0
    next_comparison: int = 1

    def replay(self) -> Any:
        self.graph.replay()
        return self.outputs


class GraphedStep:
    """Calls a step function; see `Backend.compile`."""

    def __init__(
        self,
        function: Callable[..., Any],
        name: str,
        device: torch.device,
        generator: torch.Generator | None,
        obstacle: str,
    ) -> None:
        self._function, self._name, self._device, self._generator = function, name, device, generator
        self._obstacle, self._is_used = obstacle, False
        self._variants: dict[Hashable, _Variant] = {}
        self._calls = Counter[Hashable]()

    @property
    def obstacle(self) -> str:
        """The reason why it runs eagerly; empty if it does not, or has never run."""
        return self._obstacle if self._is_used else ""

    def forget(self) -> None:
        """Drop the graphs, because tensors that the function reads have moved."""
        self._variants.clear()
        self._calls.clear()

    def __call__(self, *arguments: Any) -> Any:
        values: list[Tensor | float] = []
        key, self._is_used = list_values(arguments, values), True
        if (variant := self._variants.get(key)) is not None:
            variant.replays += 1
            if variant.replays < variant.next_comparison or self._compare(variant, values):
                variant.inputs.load(values)
                return map_arguments(_copy, variant.replay())
        inputs = FixedInputs(arguments, self._device)  # also for eager calls, since the layout decides on the kernels
        inputs.load(values)
        if len(self._calls) > MAX_COUNTED:
            self._calls.clear()
        self._calls[key] += 1
        if self._obstacle or self._calls[key] <= EAGER_CALLS or len(self._variants) >= MAX_VARIANTS:
            return self._run(inputs)
        return self._run_and_capture(key, inputs, values)

    def _run(self, inputs: FixedInputs) -> Any:
        """Call the function with cuDNN's reproducible algorithms. A user's code outside it keeps its own settings."""
        cudnn = torch.backends.cudnn
        before, cudnn.benchmark, cudnn.deterministic = (cudnn.benchmark, cudnn.deterministic), False, True
        try:
            return self._function(*inputs.arguments)
        finally:
            cudnn.benchmark, cudnn.deterministic = before

    def _run_and_capture(self, key: Hashable, inputs: FixedInputs, values: Sequence[Tensor | float]) -> Any:
        """Capture a call, which does not make it, and then make it."""
        # A watched call may round otherwise, so it is undone like those of a comparison.
        with self._keeping_generators(), _on_capture_stream(self._device), Watch() as watch:
            self._run(inputs)
        state = [tensor.copy_(earlier) for tensor, earlier in watch.written.values()]
        if watch.obstacle:
            self._give_up(f"{self._name} {watch.obstacle}")
        else:
            self._capture(key, inputs, state)
        inputs.load(values)
        return map_arguments(_copy, self._run(inputs))

    def _capture(self, key: Hashable, inputs: FixedInputs, state: list[Tensor]) -> None:
        other = next(iter(self._variants.values()), None)
        try:  # variants share their memory, since outputs are copied at once
            graph, outputs = self._record(lambda: self._run(inputs), other and other.graph.pool())
        except Exception as error:  # a user's network may raise anything
            self._give_up(f"{self._name} could not be captured: {str(error).partition('\n')[0][:200]}")
            with suppress(RuntimeError):  # torch 2.11's generators refuse all draws until a capture has succeeded
                self._record(lambda: torch.ones(1, device=self._device), None)
        else:
            self._variants[key] = _Variant(inputs, graph, outputs, state)

    def _record(self, function: Callable[[], Any], pool: Any) -> tuple[torch.cuda.CUDAGraph, Any]:
        graph = torch.cuda.CUDAGraph()
        if self._generator is not None and torch.__version__ < "2.16":  # later ones find it themselves
            graph.register_generator_state(self._generator)
        with _on_capture_stream(self._device):
            graph.capture_begin(pool, capture_error_mode="thread_local")  # other threads go on using the GPU
            try:
                return graph, function()
            finally:
                graph.capture_end()

    def _compare(self, variant: _Variant, values: Sequence[Tensor | float]) -> bool:
        """Return whether a replay changes and returns the same bits as an eager call. The state stays as it is."""
        variant.next_comparison *= COMPARISON_GROWTH
        values = [each * TRIAL_FACTOR if isinstance(each, float) else each for each in values]
        before, results = [each.clone() for each in variant.state], []
        for is_replayed in (False, True):
            outputs: list[Tensor | float] = []
            variant.inputs.load(values)
            with self._keeping_generators():
                list_values(variant.replay() if is_replayed else self._run(variant.inputs), outputs)
            tensors = (torch.as_tensor(each, device=self._device) for each in (*outputs, *variant.state))
            results.append(torch.cat([each.contiguous().view(-1).view(torch.uint8) for each in tensors]))
            for tensor, earlier in zip(variant.state, before, strict=True):
                tensor.copy_(earlier)
        if not (is_equal := torch.equal(*results)):
            self._give_up(f"the graph of {self._name} gave another result than its code")
        return is_equal

    @contextmanager
    def _keeping_generators(self) -> Iterator[None]:
        state = None if self._generator is None else self._generator.get_state()
        with torch.random.fork_rng([self._device]):
            yield
        if self._generator is not None and state is not None:
            self._generator.set_state(state)

    def _give_up(self, reason: str) -> None:
        log.warning("going on without a CUDA graph: %s", reason)
        self._obstacle = reason
        self.forget()


def _copy(value: Any) -> Any:
    return value.detach().clone() if isinstance(value, Tensor) and value.numel() else value


@cache
def _get_capture_stream(device: torch.device) -> torch.cuda.Stream:
    return torch.cuda.Stream(device)  # type: ignore[no-untyped-call]


@contextmanager
def _on_capture_stream(device: torch.device) -> Iterator[None]:
    """Run the block alone on the GPU, on a stream that can be captured. The default stream cannot."""
    torch.cuda.synchronize(device)
    try:
        with torch.cuda.stream(_get_capture_stream(device)):
            yield
    finally:
        torch.cuda.synchronize(device)
