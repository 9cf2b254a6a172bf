"""The detection of a built-in network whose first layer has died: all its ReLUs are zero, so it acts blindly.

benchmarks/results/paper.md has the runs on Pong from which the threshold comes.
"""

from __future__ import annotations

import math
from contextlib import ExitStack
from typing import Final

import torch
from torch import Tensor, nn

from gala.errors import NEW_RUN
from gala_worker.model import PolicyNetwork
from gala_worker.model.networks.custom import CustomTrunk
from gala_worker.model.networks.network import Mlp, Nature32, SmallCnn

MAX_BLIND_SHARE: Final = 0.02
"""Even a blind network sees a few observations, such as the stacks of frames that begin with zeros."""
ROWS_PER_STEP: Final = 2
MAX_STEPS: Final = 128
"""At this many sampled steps, every second one is dropped."""


class BlindnessCheck:
    """Samples an evaluation's observations evenly, and counts those to which the actor's first layer responds."""

    def __init__(self, policy: PolicyNetwork) -> None:
        self._policy, self._layers = policy, _list_first_layers(policy.trunk)
        self._batches: list[Tensor] = []
        self._steps, self._stride = 0, 1

    def observe(self, observations: Tensor) -> None:
        """Keep some of one step's observations [B, ...]."""
        self._steps += 1
        if self._layers and self._steps % self._stride == 0:
            self._batches.append(observations[:: math.ceil(len(observations) / ROWS_PER_STEP)].clone())
            if len(self._batches) >= MAX_STEPS:
                self._batches, self._stride = self._batches[1::2], 2 * self._stride

    @torch.no_grad()
    def run(self) -> str:
        """Return the cause and the remedy if the network is blind to the observations since the last call; else ""."""
        batches, self._batches, self._steps, self._stride = self._batches, [], 0, 1
        if not batches:
            return ""
        inputs: dict[nn.Module, Tensor] = {}
        with ExitStack() as hooks:
            for layer in self._layers:
                hooks.enter_context(layer.register_forward_pre_hook(lambda it, given: inputs.update({it: given[0]})))
            self._policy(torch.cat(batches))
        outputs = (it.run_first_layer(each) if isinstance(it, Nature32) else it(each) for it, each in inputs.items())
        is_seen = torch.stack([(each > 0).flatten(1).any(1) for each in outputs]).any(0)
        # Each distinct input counts once: a healthy network need not respond to a constant or blank one.
        rows = torch.cat([each.flatten(1).float() for each in inputs.values()], 1).cpu().numpy()
        seen = dict(zip((hash(row.tobytes()) for row in rows), is_seen.tolist(), strict=True))
        if len(seen) < 2 or sum(seen.values()) >= MAX_BLIND_SHARE * len(seen):
            return ""
        is_plain = any(isinstance(layer, Nature32) and layer.normalisation is None for layer in self._layers)
        return (
            f"the network's first layer has died: all its ReLUs are zero for {len(seen) - sum(seen.values())} of "
            f"{len(seen)} different observations, so the model acts blindly; {NEW_RUN} "
            f"{'spec.policy.normalizeImages: true, or ' * is_plain}a lower spec.hyperparameters.learningRate"
        )


def _list_first_layers(trunk: nn.Module) -> list[nn.Module]:
    """Return the layers with ReLUs that get a built-in trunk's images, or else its vector."""
    if isinstance(trunk, Mlp):
        return [*trunk.layers][:1] if trunk.activation is torch.relu else []
    if isinstance(trunk, SmallCnn):
        return [next(encoder.children()) for encoder in trunk.encoders]
    return [] if isinstance(trunk, CustomTrunk) else [each for each in trunk.modules() if isinstance(each, Nature32)]
