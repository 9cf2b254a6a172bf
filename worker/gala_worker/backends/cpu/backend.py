"""The backend of a CPU, which calls step functions as they are, and has faster forms of some parts."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from gala_worker.algorithms.a2c.gradient import A2CGradient, RolloutTensors
from gala_worker.algorithms.optimizers.adam import Adam
from gala_worker.algorithms.optimizers.rmsprop import RMSprop
from gala_worker.algorithms.ppo.gradient import PPOGradient
from gala_worker.algorithms.sac.gradient import SacGradient
from gala_worker.backends.cpu import mlp_gradient, numpy_mlp, numpy_optimizers
from gala_worker.backends.cpu.actors import CachingActor, NumpyActor
from gala_worker.backends.cpu.cache.rollout import ActivationCache
from gala_worker.backends.cpu.numpy_gradient import NumpyA2CGradient, NumpyPPOGradient
from gala_worker.model.batch import Replay
from gala_worker.rollout import Rollout
from gala_worker.rollout.actors import Actor
from gala_worker.system.hardware.backend import Backend


class CachedA2CGradient(A2CGradient):
    """Reuses the forward passes of a `CachingActor`."""

    def load(self, rollout: Rollout) -> RolloutTensors:
        assert isinstance(rollout.cache, ActivationCache)
        self._cache = rollout.cache
        return super().load(rollout)

    def _forward(self, steps: RolloutTensors) -> Replay:
        return self._cache.replay()

    def _read_vectors(self, rollout: Rollout) -> Tensor | None:
        return self._cache.cached_inputs()[0]


class CpuBackend(Backend):
    """Builds the fastest form of each part that supports the policy."""

    def __init__(self, compute_type: torch.dtype = torch.float32, *, declines_gpu: bool = False) -> None:
        super().__init__(torch.device("cpu"), compute_type)
        self._declines_gpu = declines_gpu

    def describe(self) -> str:
        return "CPU (the network is too small to gain from the GPU)" if self._declines_gpu else ""

    def build[**P, Part](self, kind: Callable[P, Part], *args: P.args, **kwargs: P.kwargs) -> Part:
        part: Part = (self._choose(kind, args) or kind)(*args, **kwargs)
        return part

    def _choose(self, kind: object, args: tuple[Any, ...]) -> Any:
        """Return the subclass for a part whose first argument is its policy, or an optimiser's vector."""
        if kind is RMSprop:
            return numpy_optimizers.NumpyRMSprop
        if kind is Adam:
            return numpy_optimizers.NumpyAdam if len(args[0]) <= numpy_optimizers.SMALL else None
        if kind is SacGradient:
            return mlp_gradient.MlpGradient if mlp_gradient.is_supported(args[0], self.compute_type) else None
        is_mlp = numpy_mlp.is_supported(args[0], self.compute_type)
        if kind is Actor:
            return NumpyActor if is_mlp else CachingActor
        if kind is A2CGradient:
            return NumpyA2CGradient if is_mlp else CachedA2CGradient
        return NumpyPPOGradient if kind is PPOGradient and is_mlp else None
