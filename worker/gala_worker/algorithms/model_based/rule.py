"""GALA-MB's `UpdateRule`.

each round:          draw segments -> measure the model's units and errors -> set the pull -> fit the limits
each gradient step:  set the noise -> fit the model `FITS` times -> improve the policy on imagined rollouts
                     -> fit the values to them

`ModelBasedRule._learn` is the step function. It reads the round's examples, which stay in place.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple, SupportsFloat

import numpy as np
import torch
from torch import Tensor

from gala.spec.learning import DEFAULT_MINIBATCH_STEPS, DEFAULT_MODEL_GRADIENT_STEPS, count_warm_up
from gala_worker.algorithms.base import PolicySetup
from gala_worker.algorithms.model_based import fitting, imagination, segments, trust
from gala_worker.algorithms.model_based.actuator import Actuator
from gala_worker.algorithms.model_based.exploration import Exploration
from gala_worker.algorithms.model_based.limits import Allowance, LimitModel
from gala_worker.algorithms.optimizers.adam import STEPS
from gala_worker.algorithms.optimizers.averaged import AveragedAdam
from gala_worker.algorithms.replay.experience import Experience
from gala_worker.algorithms.replay.rewards.outliers import OutlierCheck
from gala_worker.model.networks.world import MEMBERS, WorldPredictor
from gala_worker.model.policy import ModelBasedActor
from gala_worker.system.hardware.backend import Number
from gala_worker.system.hardware.transfer import download, upload

ROUND_STEPS: Final = 16
ROUND_SEGMENTS: Final = 2048
"""The gradient steps of a round, and the segments from which they draw."""
FITS: Final = 5
SCRATCH_FITS: Final = 3
"""The model's steps in a gradient step, with a controller and without. A new policy must find its way while the model
is still smooth, since a sharp choice has no slope."""
STARTS: Final = 16
"""The imagined rollouts of each member in a gradient step."""
RAMP_STEPS: Final = 100
"""The policy's learning rate rises over its first gradient steps, while the model and the values know little."""
CHECK_ROUNDS: Final = 4
CHECK_STARTS: Final = 32
"""The interval at which a correction may be shrunk, and each member's rollouts in a comparison with the controller."""
MODEL_RATE: Final = 2e-3
SCRATCH_RATE: Final = 8e-3
"""The learning rate of the model and the values, with a controller and without. `learningRate` is the policy's.
A new policy tries all actions, so its model has more and sharper things to learn before the policy settles."""
MAX_MODEL_NORM: Final = 100.0
"""A lower bound would clip just the minibatches with a rare penalty, and so understate it."""
FIRST_DECAY: Final = 6e-4
DECAYS: Final = "optimizer.weight_decays"


class _Draws(NamedTuple):
    """The random numbers of a gradient step."""

    fits: Tensor
    """[fits, E, N], the segments that the model learns from."""
    starts: Tensor
    """[E, STARTS], those from which the rollouts start."""
    noise: Tensor | None
    """See `Imagination.play`. A correction is imagined without noise, since it is to run without."""


class _Settings(NamedTuple):
    """The numbers of a gradient step that change over a run."""

    model_rate: Number
    policy_rate: Number
    retained: tuple[Number, ...]
    """The share of each fitted ensemble's weights that the decay leaves."""
    pull: Number
    freedom: Number
    allowance: Allowance | None


class ModelBasedRule:
    """Learns a model of the simulator, and the policy by gradients through it."""

    default_ratio: float = DEFAULT_MODEL_GRADIENT_STEPS
    reads_terminal = False

    def __init__(self, acting: PolicySetup) -> None:
        assert isinstance(acting.policy, ModelBasedActor)
        policy, world, corrected = acting.policy, acting.policy.world, acting.spec.environment.corrected
        self._policy, self._world, self._hyper = policy, world, acting.spec.hyperparameters
        self._backend = backend = acting.backend
        self._actuator = Actuator(policy, acting.observation_space, corrected.reach if corrected else None)
        bounds = acting.spec.training_environment.watch.bounds
        self._limits = LimitModel(world, self._actuator, bounds, backend) if bounds else None
        self._allowance: Allowance | None = None
        self._exploration = Exploration(bounds, acting.num_rows, policy.initial_noise if corrected else None)
        self._imagination = imagination.Imagination(world, self._actuator, self._hyper.discount, self._limits)
        self._fits, self._model_rate = (FITS, MODEL_RATE) if corrected else (SCRATCH_FITS, SCRATCH_RATE)
        self._fit_segments = max(1, (self._hyper.minibatch_steps or DEFAULT_MINIBATCH_STEPS) // segments.LENGTH)
        of_actor = (each for name, each in policy.named_parameters() if not name.startswith(("world.", "encoders.")))
        self._actor = AveragedAdam(of_actor, backend, rate=0.03)
        self._fitted = world.dynamics, world.rewards, world.outcomes
        self._model = AveragedAdam((each for it in self._fitted for each in it.parameters()), backend, rate=0.02)
        self._values = AveragedAdam(world.values.parameters(), backend, rate=0.1)
        self._decays = torch.full((2,), FIRST_DECAY)
        """Of the dynamics, and of the rewards and outcomes; on the CPU."""
        others = {"model": self._model, "values": self._values}
        self.optimizer_state: Mapping[str, Tensor] = {
            **self._actor.state,
            **{f"{name}.{group}": each for group, adam in others.items() for name, each in adam.state.items()},
            DECAYS: self._decays,
        }
        self._neighbours: dict[str, segments.Neighbours] = defaultdict(segments.Neighbours)
        self._outliers = OutlierCheck(lambda rewards: rewards.astype(np.float64).clip(*self._hyper.reward_bounds))
        self._rounds, self._steps_left, self._freedom = 0, 0, 1.0
        self._fields: dict[str, SupportsFloat] = {}
        self._examples: fitting.Examples | None = None
        self._learn_step = backend.compile(self._learn, "the gradient step")
        self._rate_shares, self._predict_gain = (
            backend.compile(partial(self._compare, each), "the comparison with the controller")
            for each in (trust.rate_shares, trust.predict_gain)
        )

    def count_first_steps(self, total_steps: int) -> int:
        """Return the usual warm-up."""
        return count_warm_up(total_steps)

    def step(self, experience: Experience, learning_rate: float, rate_factor: float) -> Sequence[SupportsFloat]:
        """Queue a gradient step. The host waits for a GPU only at the start of a round.

        The norms are the model's. A policy's gradient that is not finite only costs the policy that step.
        """
        if self._actuator.reach or self._limits:
            left, learners = experience.count_steps_left(), experience.store.learners
            self._exploration.follow(experience.buffer, experience.rng, left, learners)
        if not self._steps_left:
            self._begin_round(experience)
        self._set_loudness()
        ramp = min(1.0, (self._earlier_steps + ROUND_STEPS - self._steps_left) / RAMP_STEPS)
        self._steps_left -= 1
        rates = rate_factor * self._model_rate, ramp * rate_factor * learning_rate
        draws = _Draws(self._draw(self._fits, MEMBERS, self._fit_segments), self._draw(MEMBERS, STARTS), None)
        if self._actuator.reach is None:  # a new policy needs the smoothing
            shape = (self._imagination.horizon, MEMBERS, STARTS, self._policy.actions.num_outputs)
            draws = draws._replace(noise=torch.from_numpy(self._noise * self._rng.standard_normal(shape, np.float32)))
        retained = tuple((1 - decay) ** self._fits for decay in self._decays[[0, 1, 1]].tolist())
        settings = _Settings(*rates, retained, self._pull, self._freedom, self._allowance)
        norms, self._fields["policyLoss"], self._fields["valueLoss"] = self._learn_step(draws, settings)
        return norms

    def _set_loudness(self) -> None:
        """An exchange and the shrinking of a correction change the noise too, so it is set at every step."""
        if self._actuator.reach is not None:
            self._fields["loudness"] = self._exploration.loudness
            self._policy.set_noise(self._policy.initial_noise * self._exploration.loudness)

    def _learn(self, draws: _Draws, settings: _Settings) -> tuple[tuple[SupportsFloat, ...], Tensor, Tensor]:
        norms = []
        for rows in draws.fits:
            loss = partial(fitting.compute_loss, self._world, self._select(rows, segments.LENGTH), self._actuator)
            norms.append(self._model.step(loss, settings.model_rate, MAX_MODEL_NORM)[1])
        for ensemble, share in zip(self._fitted, settings.retained, strict=True):
            self._model.scale((*ensemble.hidden, ensemble.head), share)
        policy_loss, played = self._improve_policy(draws, settings)
        value_loss = imagination.prepare_value_loss(self._world, played)
        return tuple(norms), policy_loss, self._values.step(value_loss, settings.model_rate, MAX_MODEL_NORM)[0]

    def _improve_policy(self, draws: _Draws, settings: _Settings) -> tuple[Tensor, imagination.Imagined]:
        starts, played = self._select(draws.starts), []

        def compute_loss() -> Tensor:
            rollouts, gain = self._imagine(starts, draws.noise, settings.allowance)
            played.append(rollouts)
            return imagination.compute_policy_loss(rollouts, gain, settings.pull, settings.freedom)

        return self._actor.step(compute_loss, settings.policy_rate, self._hyper.max_gradient_norm)[0], played[0]

    def _imagine(
        self, starts: fitting.Examples, noise: Tensor | None, allowance: Allowance | None
    ) -> tuple[imagination.Imagined, Tensor]:
        if noise is None:
            played, *gains = self._imagination.compare(starts, self._policy.compute_means, 1.0, allowance=allowance)
            return played, trust.count_gains(*gains)[0]
        played = self._imagination.play(starts, self._policy.compute_means, noise)
        cost = self._imagination.charge(played, allowance).mean()
        return played, played.returns[:, 0].mean() / self._imagination.horizon - cost

    def _compare(self, measure: Callable[..., Tensor], rows: Tensor, *further: Allowance | None) -> Tensor:
        """The step function around one of `trust`'s comparisons with the controller."""
        return measure(self._imagination, self._select(rows), self._policy.compute_means, *further)

    def _draw(self, *shape: int) -> Tensor:
        """Return indices of the round's segments, on the host."""
        return torch.from_numpy(self._rng.integers(ROUND_SEGMENTS, size=shape))

    def _select(self, rows: Tensor, length: int = 1) -> fitting.Examples:
        assert self._examples is not None
        return self._examples.select(rows, length)

    def _begin_round(self, experience: Experience) -> None:
        self._rng, self._steps_left, self._rounds = experience.rng, ROUND_STEPS, self._rounds + 1
        self._outliers.on_block(experience.sources, has_changed=self._rounds % CHECK_ROUNDS == 1, bound=None)
        bounds, outgrown = self._hyper.reward_bounds, self._exploration.find_outgrown(experience.buffer.steps.actions)
        drawn = segments.draw(experience, self._neighbours, ROUND_SEGMENTS, self._policy, bounds, outgrown)
        self._measure(experience, drawn)
        if self._limits is not None and self._examples is not None:
            self._allowance = self._limits.fit(self._examples, drawn.peaks[1:], self._rng, self._exploration.caution)
        if self._actuator.reach is not None:
            self._compare_with_controller(experience)

    @torch.no_grad()
    def _measure(self, experience: Experience, drawn: segments.Segments) -> None:
        world, actuator, bounds = self._world, self._actuator, self._hyper.reward_bounds
        actuator.follow_statistics()
        fitting.follow_scales(world, drawn, actuator)
        model = WorldPredictor(world, learns=False)
        self._examples = self._backend.hold(fitting.make_examples(model, drawn, actuator), self._examples)
        extremes = [find(each.rewards) for each in experience.sources.values() for find in (np.min, np.max)]
        rewards = upload(np.array(extremes, np.float32).clip(*bounds), self._policy.device)
        rewards = torch.cat((rewards, torch.stack(drawn.rewards.aminmax())))  # with those of hindsight's new goals
        self._imagination.follow_rewards(rewards)

        rows = upload(self._draw(MEMBERS, ROUND_SEGMENTS // 2), self._policy.device)
        counts = world.learned_steps.clamp_(min=experience.count_in_use()), self.optimizer_state[STEPS]
        errors, *numbers = download((fitting.measure_errors(model, self._select(rows)), *counts))
        (steps, self._earlier_steps), (held_out, learned) = map(float, numbers), torch.from_numpy(errors).unbind(1)
        self._decays.copy_(trust.adapt_decays(self._decays, held_out, learned))
        self._fields["stateError"], self._fields["rewardError"] = held_out.tolist()
        if actuator.reach is None:
            self._pull, self._noise = 0.0, trust.narrow_noise(self._policy.initial_noise, steps)
            self._freedom = min(1.0, steps / trust.FREEDOM_STEPS)
            self._policy.set_noise(self._noise)
        else:
            self._pull = trust.compute_pull(float(held_out.max()), steps)

    @torch.no_grad()
    def _compare_with_controller(self, experience: Experience) -> None:
        """Shrink the correction if the model prefers that, and note the gain that it predicts for an episode."""
        if self._rounds % CHECK_ROUNDS == 1:
            share = trust.choose_share(self._rate_shares(self._draw(MEMBERS, CHECK_STARTS), self._allowance).cpu())
            self._actor.scale(self._policy.policy_head.parameters(), share)
        gain = self._predict_gain(torch.arange(MEMBERS * CHECK_STARTS).view(MEMBERS, -1))
        positions = experience.buffer.steps.positions
        episode_steps = len(positions) / max(1, int(np.count_nonzero(positions == 0)))
        self._fields["predictedGain"] = gain * episode_steps * self._world.scales.reward_size

    def pause(self, experience: Experience) -> None:
        """Do nothing."""

    def record(self) -> dict[str, SupportsFloat]:
        """Return the last losses, the model's errors on held-out steps, and its prediction of the gain."""
        return dict(self._fields)

    def note_parameters(self) -> None:
        """Begin a new round, since these have other units and errors."""
        self._steps_left = 0

    def note_refill(self, lacking: int) -> None:
        """Begin a new round, with the present steps."""
        self._steps_left = 0
        self._neighbours.clear()
        self._exploration.forget()
        self._set_loudness()

    def checkpoint_tensors(self) -> Mapping[str, Tensor]:
        """Return nothing: the model is among the parameters."""
        return {}

    def resume(self, tensors: Mapping[str, Tensor]) -> None:
        """Do nothing; see `checkpoint_tensors`."""
