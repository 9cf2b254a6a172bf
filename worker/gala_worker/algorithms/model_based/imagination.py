"""Rollouts in the model, and the losses on them. Rewards and values are in units of `Scales.reward_size`.

Rewards are centred, so values are relative to the usual reward for ever, which a termination forfeits. That changes no
ranking, and keeps values small, whose errors the policy would exploit.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional

from gala_worker.algorithms.model_based.actuator import Actuator
from gala_worker.algorithms.model_based.fitting import Examples, compress_rewards
from gala_worker.algorithms.model_based.limits import Allowance, LimitModel
from gala_worker.model.networks.world import VALUE_GAIN, Move, World, WorldPredictor
from gala_worker.system.hardware.backend import Number

MAX_HORIZON: Final = 32
"""The steps of a rollout, unless 3 / (1 - discount) are fewer."""
REWARD_MARGINS: Final = (1.0, 0.1)
"""The most by which an imagined reward is below and above all real ones, after `compress_rewards`."""
FLAT_COST: Final = 0.1
MAX_MEAN: Final = 2.0
"""The cost of the squares of what has no other gradient: the part of a correction that the action's bounds cut off, and
that of a mean beyond `MAX_MEAN`, where the tanh is flat."""
VALUE_STEPS: Final = slice(0, None, 4)
"""The steps of a rollout whose returns the values learn."""
OFFSET_RATE: Final = 0.1
MAX_SPAN: Final = 1000.0
"""Stands for 1 / (1 - discount) if that is more."""


class Imagined(NamedTuple):
    """Rollouts [E, H, N, ...] of H steps."""

    states: Tensor
    """Before each step; without gradients."""
    means: Tensor
    """The policy's, before the noise and the tanh."""
    changes: Tensor
    efforts: Tensor
    """See `Actuator`."""
    returns: Tensor
    """Centred and discounted, from each step on, with the value of the last state."""
    outcomes: Tensor
    """The arguments of `WorldPredictor.judge`, joined."""
    lasts: Tensor
    """The chance that the episode goes on after each step; without gradients."""


class Imagination:
    """Plays in the model of a `World`, which gets no gradients."""

    def __init__(self, world: World, actuator: Actuator, discount: float, limits: LimitModel | None = None) -> None:
        self._limits = limits
        self._world, self._actuator, self._discount = world, actuator, discount
        self._span = 1 / max(1 - discount, 1 / MAX_SPAN)
        self.horizon = min(MAX_HORIZON, round(3 * self._span))
        self._usual, *self._bounds = world.value_offset.new_zeros(3)

    def follow_rewards(self, rewards: Tensor) -> None:
        """Read the model's units, and `rewards` that include the lowest and the highest real one, in their own."""
        scales = self._world.scales
        least, most = compress_rewards(rewards, scales).aminmax()
        self._usual.copy_(scales.reward_mean / scales.reward_size)
        self._bounds[0].copy_(least - REWARD_MARGINS[0])
        self._bounds[1].copy_(most + REWARD_MARGINS[1])

    def play(self, starts: Examples, act: Callable[[Tensor], Tensor], noise: Tensor | None = None) -> Imagined:
        """Play from the segments' first states. `act` gives means [E, N, D], and `noise` is [H, E, N, D]."""
        model, actuator = WorldPredictor(self._world, learns=False), self._actuator
        state, move, steps = starts.states[0], Move(starts.efforts_before[0], starts.changes_before[0]), []
        for step in range(self.horizon):
            mean = act(state)
            change = actuator.compute_change(torch.tanh(mean if noise is None else mean + noise[step]))
            effort = actuator.apply(state, change)
            state, move = model.advance(state, model.scale_effort(effort), move)
            steps.append((mean, change, effort, state, *move))
        means, changes, efforts, following, *moves = (torch.stack(each, 1) for each in zip(*steps, strict=True))

        outcomes = model.judge(following.flatten(1, 2), Move(*(each.flatten(1, 2) for each in moves)))
        outputs, _, logits = (torch.unflatten(each, 1, (self.horizon, -1)) for each in outcomes)
        rewards, lasts = outputs.clamp(*self._bounds).sinh() + self._usual, torch.sigmoid(-logits)
        discounts, later, returns = self._discount * lasts, self._world.estimate_values(state), []
        centred = rewards - (1 - discounts) * self._usual * self._span
        for reward, discount in zip(centred.unbind(1)[::-1], discounts.unbind(1)[::-1], strict=True):
            returns.append(later := torch.addcmul(reward, discount, later))

        states = torch.cat((starts.states[0, :, None], following[:, :-1].detach()), 1)
        return Imagined(
            states,
            means,
            changes,
            efforts,
            torch.stack(returns[::-1], 1),
            torch.cat((following, *moves), -1),
            lasts.detach(),
        )

    def compare(
        self, starts: Examples, act: Callable[[Tensor], Tensor], *shares: float, allowance: Allowance | None = None
    ) -> tuple[Imagined, Tensor, Tensor]:
        """Play K shares of a correction, and the bare controller, from the same states.

        Returns the rollouts of the first share, and a step's gains and costs [E, K, N] over the controller.
        """
        count, all_shares = starts.rewards.shape[-1], (*shares, 0.0)
        factors = torch.cat([starts.rewards.new_full((count, 1), each) for each in all_shares])
        repeated = Examples(*(torch.cat([each] * len(all_shares), 2) for each in starts))
        played = self.play(repeated, lambda states: factors * act(states))
        returns = torch.unflatten(played.returns[:, 0], 1, (-1, count)) / self.horizon
        both = returns, self.charge(played, allowance, len(all_shares))
        gains, costs = (each[:, :-1] - each[:, -1:].detach() for each in both)
        return Imagined(*(each[:, :, :count] for each in played)), gains, costs

    def charge(self, played: Imagined, allowance: Allowance | None, players: int = 1) -> Tensor:
        """See `LimitModel.charge`."""
        if allowance is None or self._limits is None:
            return played.lasts.new_zeros(1, players, 1)
        lasts = torch.cat((torch.ones_like(played.lasts[:, :1]), played.lasts[:, :-1]), 1).cumprod(1)
        return self._limits.charge(played.outcomes, lasts, allowance, players)


def compute_policy_loss(played: Imagined, gain: Tensor, pull: Number, freedom: Number) -> Tensor:
    """Return the loss for each step: the costs of the actions' size, less `gain`. `freedom` scales `MAX_MEAN`."""
    clipped = played.changes - played.efforts.chunk(2, -1)[1]
    flat = clipped.square().mean() + functional.softshrink(played.means / freedom, MAX_MEAN).square().mean()
    return pull * played.changes.square().mean() + FLAT_COST * flat - gain


def prepare_value_loss(world: World, played: Imagined) -> Callable[[], Tensor]:
    """Move the values' common offset, which the networks would learn slowly, and return the loss of the rest."""
    states, targets = (each.detach()[:, VALUE_STEPS].flatten(1, 2) for each in (played.states, played.returns))
    world.value_offset += OFFSET_RATE * (targets - world.estimate_values(states)).median().nan_to_num(0, 0, 0)
    return lambda: functional.huber_loss(world.estimate_values(states, learns=True), targets, delta=VALUE_GAIN)
