"""Measurements of a trained model: the quality of its critic, and its arithmetic on a GPU against the CPU's."""

from __future__ import annotations

import copy
from typing import Final, NamedTuple

import torch
from torch import Tensor

from gala.spec import Hyperparameters
from gala_worker.algorithms.model_based import fitting, imagination, segments
from gala_worker.algorithms.model_based.actuator import Actuator
from gala_worker.algorithms.sac.minibatch import Minibatch
from gala_worker.algorithms.sac.step import SAC
from gala_worker.model import PolicyNetwork
from gala_worker.model.batch import forward_batch
from gala_worker.model.flat import FlatState
from gala_worker.model.networks.world import MEMBERS, WorldPredictor
from gala_worker.model.policy import ModelBasedActor, SoftActorCritic
from gala_worker.players import Player
from gala_worker.system.hardware.backend import Backend

PLAYED_STEPS: Final = 300
RETURN_HORIZON: Final = 50
"""The steps of rewards that a return needs at least, so the last ones played have none."""
COMPARED_STEPS: Final = 8


class Play(NamedTuple):
    """T steps of B simulators."""

    observations: Tensor
    """[COMPARED_STEPS, B, ...], the last ones."""
    values: Tensor
    rewards: Tensor


@torch.no_grad()
def play(player: Player, steps: int) -> Play:
    """Play with sampled actions on the CPU."""
    policy, simulators = player.policy, player.simulators
    observations, values, rewards = [policy.encode(simulators.reset(0)).clone()], [], []
    for _ in range(steps):
        output = policy(observations[-1])
        step = simulators.step(policy.actions.to_environment(policy.actions.sample(output.parameters)))
        observations = [*observations[1 - COMPARED_STEPS :], policy.encode(step.observations).clone()]
        values.append(output.value)
        rewards.append(torch.tensor(step.rewards))
    return Play(torch.stack(observations), torch.stack(values), torch.stack(rewards))


def measure_explained_variance(played: Play, discount: float) -> float:
    """Return the share of the returns' variance that the critic explains, in a play in which no episode ends."""
    returns = played.rewards.clone()
    for step in reversed(range(len(returns) - 1)):
        returns[step] += discount * returns[step + 1]
    return float(1 - (returns - played.values)[:-RETURN_HORIZON].var() / returns[:-RETURN_HORIZON].var())


def measure_difference(policy: PolicyNetwork, observations: Tensor, device: torch.device, dtype: torch.dtype) -> float:
    """Return the largest relative error of the action parameters, the values and each layer's gradient on `device`.

    The reference is the plain forward pass on the CPU in float32. `observations` are [T, B, ...].
    The gradients of GALA-SAC and GALA-MB are compared with themselves on the CPU.
    """
    if isinstance(policy, ModelBasedActor):
        on_both = (_differentiate_model(policy, observations, each) for each in (device, torch.device("cpu")))
        return _find_largest_error(*on_both)
    if isinstance(policy, SoftActorCritic):
        rows = observations.flatten(0, 1)
        expected = _step_sac(policy, rows, torch.device("cpu"), torch.float32)
        return _find_largest_error(_step_sac(policy, rows, device, dtype), expected)
    reference, moved = copy.deepcopy(policy), copy.deepcopy(policy).to(device)
    reference_flat, flat = (FlatState(each, each.gossiped_buffers()) for each in (reference, moved))
    output = reference(observations.flatten(0, 1))
    expected = _differentiate(reference, reference_flat, output.parameters, output.value)

    replay = forward_batch(moved, observations.to(device), compute_type=dtype)
    return _find_largest_error(_differentiate(moved, flat, *replay), expected)


def measure_encoder_difference(player: Player, device: torch.device) -> float:
    """Return the relative error of the encoders' features on `device`, for the first observations of some episodes."""
    rows, moved = player.simulators.reset(0), copy.deepcopy(player.policy).to(device)
    return _find_largest_error([moved.encode(rows).cpu()], [player.policy.encode(rows)])


def _find_largest_error(found: list[Tensor], expected: list[Tensor]) -> float:
    errors = [(one - other).norm() / other.norm() for one, other in zip(found, expected, strict=True)]
    return float(torch.stack(errors).max())  # unlike Python's, this maximum keeps a NaN


def _step_sac(policy: SoftActorCritic, rows: Tensor, device: torch.device, dtype: torch.dtype) -> list[Tensor]:
    """Return each layer's gradient for observations [2 N, ...], with actions and rewards from a fixed seed."""
    policy, size = copy.deepcopy(policy).to(device), len(rows) // 2
    flat, inputs = FlatState(policy, policy.gossiped_buffers()), policy.prepare_inputs(rows.to(device))
    noise = torch.randn(3 * size, policy.actions.num_outputs, generator=torch.Generator().manual_seed(0)).to(device)
    ones = torch.ones(size, device=device)
    batch = Minibatch(inputs.actor, inputs.critic, noise[:size].tanh(), ones, ones / 2, noise[size:])
    SAC(policy, flat, Hyperparameters(), Backend(device, dtype)).step(batch, 0.0)
    return [flat.gradient_of(weight).cpu().flatten().clone() for weight in policy.parameters() if weight.ndim > 1]


def _differentiate_model(policy: ModelBasedActor, observations: Tensor, device: torch.device) -> list[Tensor]:
    """Return each layer's gradient of the three losses. The actions and rewards between observations are seeded."""
    policy, length = copy.deepcopy(policy).to(device), segments.LENGTH + 1
    states = policy.prepare(observations[: length + 1].flatten(0, 1).to(device)).view(
        length + 1, observations.shape[1], -1
    )
    shape = (length, states.shape[1], policy.actions.num_outputs)
    outputs = torch.randn(shape, generator=torch.Generator().manual_seed(0)).tanh().to(device)
    world, actuator, rewards = policy.world, Actuator(policy), outputs[..., 0]
    true, folds = torch.ones_like(rewards, dtype=torch.bool), torch.full_like(rewards, MEMBERS)
    drawn = segments.Segments(states[:-1], states[1:], outputs, rewards, outputs[..., :0], ~true, true, true, folds)
    fitting.follow_scales(world, drawn, actuator)
    rows = torch.arange(states.shape[1], device=device).expand(MEMBERS, -1)
    examples = fitting.make_examples(WorldPredictor(world, learns=False), drawn, actuator).select(rows)
    imagined = imagination.Imagination(world, actuator, 0.9)
    imagined.follow_rewards(1e6 * rewards)
    played = imagined.play(examples, policy.compute_means)
    loss = fitting.compute_loss(world, examples, actuator) + imagination.prepare_value_loss(world, played)()
    loss = loss + imagination.compute_policy_loss(played, played.returns[:, 0].mean(), 0.0, 1.0)
    weights = [each for each in policy.parameters() if each.ndim > 1 and each.requires_grad]
    return [each.cpu().flatten() for each in torch.autograd.grad(loss, weights)]


def _differentiate(policy: PolicyNetwork, flat: FlatState, parameters: Tensor, values: Tensor) -> list[Tensor]:
    # Unlike those of a policy gradient, this loss's terms do not cancel, which would magnify rounding errors.
    flat.differentiate(parameters.float().square().mean() + values.float().square().mean())
    # By layer, because the heads' large gradients would hide a wrong one of a convolution.
    gradients = [flat.gradient_of(weight) for weight in policy.parameters() if weight.ndim > 1 and weight.requires_grad]
    return [each.detach().float().cpu().flatten().clone() for each in (parameters, values, *gradients)]
