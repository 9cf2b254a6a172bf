"""The model's units, its loss on stored segments, and its errors on the steps that it has not learned from."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional

from gala_worker.algorithms.model_based.actuator import Actuator
from gala_worker.algorithms.model_based.segments import LENGTH, Segments
from gala_worker.model.networks.world import MAX_CHANGE, MEMBERS, Move, Scales, World, WorldPredictor

SCALE_RATE: Final = 0.05
"""The share by which the units approach a new measurement."""
MIN_SIZE: Final = 1e-4
"""Of a change or an effort, as that of a constant entry is."""
USUAL_FACTOR: Final = 30.0
"""For their unit, the rewards' deviations from their median count as at most this many times the median one."""
MIN_ERROR: Final = 0.01
"""An entry that is predicted better than this gets little more weight, or its gradient would drown all others."""
MAX_REWARD_ERROR: Final = 1000.0
"""The most that a reward's relative error counts. So an outcome is underrated if its odds are longer than that."""
MAX_ASINH: Final = 16.0
"""Bounds rewards at 4 million times their size, which keeps all sums finite."""


class Examples(NamedTuple):
    """`Segments` in the networks' units. The tensors are [LENGTH, E, N, ...], or [LENGTH, N, ...] before `select`."""

    states: Tensor
    following: Tensor
    changes: Tensor
    """Of the action; see `Actuator.compute_change`."""
    efforts: Tensor
    efforts_before: Tensor
    changes_before: Tensor
    """The `Move` before each step, which is 0 if it is unknown."""
    rewards: Tensor
    terminated: Tensor
    exists: Tensor
    has_following: Tensor
    folds: Tensor

    def select(self, rows: Tensor, length: int = LENGTH) -> Examples:
        """Return the first `length` steps of the segments `rows` [E, N]."""
        chosen = (each[:length].index_select(1, rows.flatten()) for each in self)
        return Examples(*(torch.unflatten(each, 1, rows.shape) for each in chosen))

    @property
    def is_held_out(self) -> Tensor:
        """[LENGTH, E, N]"""
        return self.folds == torch.arange(MEMBERS, device=self.folds.device)[:, None]


def follow_scales(world: World, segments: Segments, actuator: Actuator) -> None:
    """Move the model's units towards those of the segments' first steps.

    The unit of sparse rewards is that of the few that deviate. In a smaller one they would lie far out on the `asinh`,
    and a blurred boundary between two rewarded choices would seem worse than both.
    """
    states, following, outputs, rewards, _, _, _, known, _ = (each[1] for each in segments)
    squares = ((following - states).square() * known[:, None]).sum(0) / known.sum().clamp(min=1)
    effort = actuator.apply(states, actuator.compute_change(outputs))
    deviations = rewards - (median := rewards.median())
    cap = USUAL_FACTOR * torch.where(deviations == 0, torch.nan, deviations.abs()).nanmedian()
    deviations = deviations.clamp(-cap, cap)  # NaN if all rewards are equal
    size = deviations.abs().mean() / (2 * (deviations != 0).float().mean()).clamp(max=1)
    size = torch.where(cap > 0, size, torch.where(median == 0, world.scales.reward_size, median.abs()))
    sizes = (each.clamp(min=MIN_SIZE) for each in (squares.sqrt(), effort.std(0)))
    own = Scales(next(sizes), effort.mean(0), next(sizes), median + deviations.mean().nan_to_num(), size)
    rate = torch.where(world.scales.change_size.any(), SCALE_RATE, 1.0)
    for name, shared, measured in zip(Scales._fields, world.scales, own, strict=True):
        shared.lerp_(measured, rate)
        if name.endswith("size"):  # a far smaller one would give huge targets while it rises
            shared.clamp_(min=(measured / 4).clamp(min=1e-30))


def compress_rewards(rewards: Tensor, scales: Scales) -> Tensor:
    """Return rewards as `WorldPredictor.judge` does."""
    return ((rewards - scales.reward_mean) / scales.reward_size).asinh().clamp(-MAX_ASINH, MAX_ASINH)


def make_examples(model: WorldPredictor, segments: Segments, actuator: Actuator) -> Examples:
    """Convert segments to the model's present units."""
    states, following, outputs, rewards, _, *flags = segments
    changes, scales, known = actuator.compute_change(outputs), model.scales, segments.has_following[:-1, :, None]
    efforts = model.scale_effort(actuator.apply(states, changes))
    before = (
        efforts[:-1] * known,
        ((following - states) / scales.change_size).clamp(-MAX_CHANGE, MAX_CHANGE)[:-1] * known,
    )
    rest = (each[1:] for each in (compress_rewards(rewards, scales).sinh(), *flags))
    return Examples(states[1:], following[1:], changes[1:], efforts[1:], *before, *rest)


def compute_loss(world: World, examples: Examples, actuator: Actuator) -> Tensor:
    """Return the loss of the dynamics and the outcomes, on the steps that are not held out."""
    model, learns = WorldPredictor(world, learns=True), ~examples.is_held_out
    return _compute_dynamics_loss(model, examples, actuator, learns) + _compute_outcome_loss(model, examples, learns)


def predict_segments(model: WorldPredictor, examples: Examples, actuator: Actuator) -> Iterator[tuple[Tensor, Move]]:
    """Yield the results of `advance` in the closed loop: a recorded correction is added to the *predicted* advice."""
    states, move = examples.states[0], Move(examples.efforts_before[0], examples.changes_before[0])
    for change in examples.changes:
        states, move = model.advance(states, model.scale_effort(actuator.apply(states, change)), move)
        yield states, move


def _compute_dynamics_loss(model: WorldPredictor, examples: Examples, actuator: Actuator, learns: Tensor) -> Tensor:
    predicted = [states for states, _ in predict_segments(model, examples, actuator)]
    counts = (examples.has_following & learns).unsqueeze(-1)
    errors = (torch.stack(predicted) - examples.following) * (counts / model.scales.change_size)
    return _compute_typical_loss(errors)


def _compute_typical_loss(errors: Tensor) -> Tensor:
    """Count each entry of errors [LENGTH, E, N, entries] by its own precision, and a jump or an outlier linearly."""
    precision = 1 / (errors.detach().abs().mean((0, 1, 2)) + MIN_ERROR)
    return functional.huber_loss(errors * precision, torch.zeros_like(errors)) / precision.mean()


def _compute_outcome_loss(model: WorldPredictor, examples: Examples, learns: Tensor) -> Tensor:
    """An expected reward's error is weighed by the prediction alone, so the minimum is at the mean, however skewed."""
    _, outputs, typical, logits = _judge_steps(model, examples)
    slopes, counts = _compare_rewards(outputs.detach(), examples.rewards), examples.exists & learns
    ends = functional.binary_cross_entropy_with_logits(logits, examples.terminated.float(), reduction="none")
    of_typical = _compute_typical_loss(((typical - examples.rewards.asinh()) * counts).unsqueeze(-1))
    return of_typical + ((slopes * (outputs - outputs.detach()) + ends) * counts).mean()


def _compare_rewards(outputs: Tensor, rewards: Tensor) -> Tensor:
    outputs = outputs.clamp(-MAX_ASINH, MAX_ASINH)
    return ((outputs.sinh() - rewards) / outputs.cosh()).clamp(-MAX_REWARD_ERROR, MAX_REWARD_ERROR)


@torch.no_grad()
def predict_steps(model: WorldPredictor, examples: Examples) -> tuple[Tensor, Move]:
    """Return the results of `advance` [E, LENGTH x N, ...], each from the recorded state before."""
    inputs = examples.states, examples.efforts, examples.efforts_before, examples.changes_before
    states, efforts, *before = (each.transpose(0, 1).flatten(1, 2) for each in inputs)
    return model.advance(states, efforts, Move(*before))


def _judge_steps(model: WorldPredictor, examples: Examples) -> tuple[Tensor, ...]:
    """Return those next states and the results of `judge` [LENGTH, E, N, ...]."""
    following, move = predict_steps(model, examples)
    results = following, *model.judge(following, move)
    return tuple(torch.unflatten(each, 1, (len(examples.states), -1)).transpose(0, 1) for each in results)


@torch.no_grad()
def measure_errors(model: WorldPredictor, examples: Examples) -> Tensor:
    """Return the errors [2, 2] of one step: of states and of rewards, each on held-out steps and on the others.

    An error is the mean absolute one, as a share of that of an untrained model, which predicts no change and always
    the same reward. That is this model's mean, since with skewed rewards a correct mean errs more than the median.
    """
    following, outputs, *_ = _judge_steps(model, examples)
    size, rewards = model.scales.change_size, examples.rewards.asinh()
    of_states = [((each - examples.following) / size).abs().mean(-1) for each in (following, examples.states)]
    of_rewards = [(each - rewards).abs() for each in (outputs, outputs.mean())]
    pairs = torch.unflatten(torch.stack((*of_states, *of_rewards)), 0, (2, 1, 2))
    counts = torch.stack((examples.has_following, examples.exists))[:, None]
    counts = counts & torch.stack((examples.is_held_out, ~examples.is_held_out))
    errors, untrained = (pairs * counts[:, :, None]).flatten(3).sum(-1).unbind(-1)
    return errors / (untrained + MIN_ERROR * counts.flatten(2).sum(-1).clamp(min=1))
