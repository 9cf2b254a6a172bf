"""GALA-MB's model of a simulator: ensembles for its dynamics, its rewards and terminations, and the policy's values.

Shapes: E members, N rows for each, S entries of a state, D of an action. A *state* is the policy's normalised input,
which includes the action of a controller that it corrects. So the dynamics are those of the closed loop.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import Final, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional

MEMBERS: Final = 4
WIDTH: Final = 64
FIRST_END_LOGIT: Final = -8.0
"""An untrained model predicts no termination."""
VALUE_GAIN: Final = 10.0
MAX_CHANGE: Final = 10.0
"""In units of `Scales.change_size`. It keeps an unstable model's states finite."""

Network = Callable[[Tensor], Tensor]


class Ensemble(nn.Module):
    """`MEMBERS` MLPs, each beside a linear map. A layer of all is one batched product. The outputs begin at 0."""

    def __init__(self, num_inputs: int, num_outputs: int) -> None:
        super().__init__()
        shapes = list(itertools.pairwise((num_inputs, WIDTH, WIDTH)))
        self.hidden = nn.ParameterList(torch.randn(MEMBERS, *shape) / shape[0] ** 0.5 for shape in shapes)
        self.head = nn.Parameter(torch.zeros(MEMBERS, WIDTH, num_outputs))
        self.linear = nn.Parameter(torch.zeros(MEMBERS, num_inputs, num_outputs))
        self.biases = nn.ParameterList(torch.zeros(MEMBERS, 1, size) for size in (WIDTH, WIDTH, num_outputs))

    def bind(self, *, learns: bool) -> Network:
        """Return the map from [E, N, I] to [E, N, O]. Its weights get gradients only if it `learns`."""
        tensors = (*self.hidden, self.head, self.linear, *self.biases)
        first, second, head, linear, *biases = tensors if learns else (each.detach() for each in tensors)

        def run(inputs: Tensor) -> Tensor:
            hidden = functional.silu(torch.baddbmm(biases[0], inputs, first))
            hidden = functional.silu(torch.baddbmm(biases[1], hidden, second))
            return torch.baddbmm(torch.baddbmm(biases[2], inputs, linear), hidden, head)

        return run


class Scales(NamedTuple):
    """The units in which the networks work. A size is 0 until it has been measured."""

    change_size: Tensor
    """[S], the root mean square of a state's change in a step."""
    effort_mean: Tensor
    effort_size: Tensor
    """[2 D], for the *effort*: the applied action, and then its difference from the controller's."""
    reward_mean: Tensor
    reward_size: Tensor
    """[], both of the usual rewards. Values and imagined rewards are multiples of this size."""


class World(nn.Module):
    """The four ensembles and their units, which a ring averages along with the policy."""

    value_offset: Tensor
    learned_steps: Tensor
    """[], the most steps that the model has had to learn from. A pretrained one keeps them."""

    def __init__(self, state_size: int, action_size: int) -> None:
        super().__init__()
        step_size = state_size + 2 * action_size
        self.dynamics = Ensemble(2 * step_size, state_size)
        self.rewards = Ensemble(step_size + state_size, 1)
        """The typical reward. A loss that ignores outliers learns its kinks from far fewer steps."""
        self.outcomes = Ensemble(step_size + state_size, 2)
        """What the expected reward adds to that, and the termination."""
        self.values = Ensemble(state_size, 1)
        shapes = (state_size,), (2 * action_size,), (2 * action_size,), (), ()
        for name, shape in (*zip(Scales._fields, shapes, strict=True), ("value_offset", ()), ("learned_steps", ())):
            self.register_buffer(name, torch.zeros(shape))

    @property
    def scales(self) -> Scales:
        """The buffers, not copies."""
        return Scales(*map(self.get_buffer, Scales._fields))

    def estimate_values(self, states: Tensor, *, learns: bool = False) -> Tensor:
        """Return the values [E, N] of states [E, N, S]."""
        return self.value_offset + VALUE_GAIN * self.values.bind(learns=learns)(states).squeeze(-1)


class Move(NamedTuple):
    """A step [E, N, ...] in the networks' units. The dynamics see the one before, which reveals hidden causes."""

    effort: Tensor
    change: Tensor


class WorldPredictor:
    """The predictions of a `World`, for one gradient step."""

    def __init__(self, world: World, *, learns: bool) -> None:
        ensembles, self._learns = (world.dynamics, world.rewards, world.outcomes), learns
        self._dynamics, self._rewards, self._outcomes = (each.bind(learns=learns) for each in ensembles)
        self.scales = scales = world.scales
        self._effort_map = -scales.effort_mean / scales.effort_size, 1 / scales.effort_size

    def scale_effort(self, effort: Tensor) -> Tensor:
        """Return an effort in the networks' units."""
        return torch.addcmul(self._effort_map[0], effort, self._effort_map[1])

    def advance(self, states: Tensor, effort: Tensor, before: Move) -> tuple[Tensor, Move]:
        """Return the next states and the move to them, for an effort in the networks' units."""
        change = functional.hardtanh(self._dynamics(torch.cat((states, effort, *before), -1)), -MAX_CHANGE, MAX_CHANGE)
        return torch.addcmul(states, change, self.scales.change_size), Move(effort, change)

    def judge(self, following: Tensor, move: Move) -> tuple[Tensor, Tensor, Tensor]:
        """Return the expected and the typical reward as asinh((reward - mean) / size), and the logit of an end [E, N].

        The arguments are results of `advance`, also in training. So expectations are given a state and an action,
        whatever chance does to the next state, and a terminal observation is not needed.
        """
        inputs = torch.cat((following, *move), -1)
        typical, (excess, logits) = self._rewards(inputs).squeeze(-1), self._outcomes(inputs).unbind(-1)
        return excess + (typical.detach() if self._learns else typical), typical, logits + FIRST_END_LOGIT
