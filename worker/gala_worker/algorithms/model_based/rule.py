"""GALA-MB's `UpdateRule`.

each round:          draw segments -> measure the model's units and errors -> set the pull and the noise
each gradient step:  fit the model `FITS` times -> improve the policy on imagined rollouts -> fit the values to them
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from functools import partial
from typing import Final, SupportsFloat

import numpy as np
import torch
from torch import Tensor

from gala.spec.learning import DEFAULT_MINIBATCH_STEPS, DEFAULT_MODEL_GRADIENT_STEPS, count_warm_up
from gala_worker.algorithms.base import PolicySetup
from gala_worker.algorithms.model_based import fitting, imagination, segments, trust
from gala_worker.algorithms.model_based.actuator import Actuator
from gala_worker.algorithms.optimizers.adam import STEPS
from gala_worker.algorithms.optimizers.averaged import AveragedAdam
from gala_worker.algorithms.replay.experience import Experience
from gala_worker.algorithms.replay.rewards.outliers import OutlierCheck
from gala_worker.model.networks.world import MEMBERS, WorldPredictor
from gala_worker.model.policy import ModelBasedActor
from gala_worker.system.hardware.transfer import upload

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


class ModelBasedRule:
    """Learns a model of the simulator, and the policy by gradients through it."""

    default_ratio: float = DEFAULT_MODEL_GRADIENT_STEPS
    reads_terminal = False

    def __init__(self, acting: PolicySetup) -> None:
        assert isinstance(acting.policy, ModelBasedActor)
        policy, world, corrected = acting.policy, acting.policy.world, acting.spec.environment.corrected
        self._policy, self._world, self._hyper = policy, world, acting.spec.hyperparameters
        self._actuator = Actuator(policy, acting.observation_space, corrected.reach if corrected else None)
        self._fit_segments = max(1, (self._hyper.minibatch_steps or DEFAULT_MINIBATCH_STEPS) // segments.LENGTH)
        of_actor = (each for name, each in policy.named_parameters() if not name.startswith(("world.", "encoders.")))
        self._actor = AveragedAdam(of_actor, rate=0.03)
        self._fitted = world.dynamics, world.rewards, world.outcomes
        self._model = AveragedAdam((each for ensemble in self._fitted for each in ensemble.parameters()), rate=0.02)
        self._values = AveragedAdam(world.values.parameters(), rate=0.1)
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

    def count_first_steps(self, total_steps: int) -> int:
        """Return the usual warm-up."""
        return count_warm_up(total_steps)

    def step(self, experience: Experience, learning_rate: float, rate_factor: float) -> None:
        """Queue a gradient step. The host waits for a GPU only at the start of a round."""
        if not self._steps_left:
            self._begin_round(experience)
        self._steps_left -= 1
        model_rate = rate_factor * (SCRATCH_RATE if self._actuator.reach is None else MODEL_RATE)
        self._fit_model(model_rate)
        ramp = min(1.0, int(self.optimizer_state[STEPS]) / RAMP_STEPS)
        played = self._improve_policy(ramp * rate_factor * learning_rate)
        value_loss = imagination.prepare_value_loss(self._world, played)
        self._fields["valueLoss"] = self._values.queue_step(value_loss, model_rate, MAX_MODEL_NORM)

    def _fit_model(self, rate: float) -> None:
        fits = SCRATCH_FITS if self._actuator.reach is None else FITS
        for _ in range(fits):
            loss = partial(fitting.compute_loss, self._world, self._draw(self._fit_segments), self._actuator)
            self._model.queue_step(loss, rate, MAX_MODEL_NORM)
        for ensemble, decay in zip(self._fitted, self._decays[[0, 1, 1]].tolist(), strict=True):
            self._model.scale((*ensemble.hidden, ensemble.head), (1 - decay) ** fits)

    def _improve_policy(self, rate: float) -> imagination.Imagined:
        starts, played = self._draw(STARTS, length=1), []

        def compute_loss() -> Tensor:
            rollouts, gain = self._imagine(starts)
            played.append(rollouts)
            return imagination.compute_policy_loss(rollouts, gain, self._pull, self._freedom)

        self._fields["policyLoss"] = self._actor.queue_step(compute_loss, rate, self._hyper.max_gradient_norm)
        return played[0]

    def _imagine(self, starts: fitting.Examples) -> tuple[imagination.Imagined, Tensor]:
        """A correction is imagined without noise, since it is to run without. A new policy needs the smoothing."""
        if self._actuator.reach is not None:
            played, gains = self._imagination.compare(starts, self._policy.compute_means, 1.0)
            return played, trust.count_gains(gains)[0]
        shape = (self._imagination.horizon, MEMBERS, STARTS, self._policy.actions.num_outputs)
        noise = upload(self._noise * self._rng.standard_normal(shape, np.float32), self._policy.device)
        played = self._imagination.play(starts, self._policy.compute_means, noise)
        return played, played.returns[:, 0].mean() / self._imagination.horizon

    def _draw(self, count: int, length: int = segments.LENGTH) -> fitting.Examples:
        """Return `count` of the round's segments for each member."""
        rows = upload(self._rng.integers(ROUND_SEGMENTS, size=(MEMBERS, count)), self._policy.device)
        return self._examples.select(rows, length)

    def _begin_round(self, experience: Experience) -> None:
        self._rng, self._steps_left, self._rounds = experience.rng, ROUND_STEPS, self._rounds + 1
        self._outliers.on_block(experience.sources, has_changed=self._rounds % CHECK_ROUNDS == 1, bound=None)
        drawn = segments.draw(experience, self._neighbours, ROUND_SEGMENTS, self._policy, self._hyper.reward_bounds)
        self._measure(experience, drawn)

    @torch.no_grad()
    def _measure(self, experience: Experience, drawn: segments.Segments) -> None:
        world, actuator, bounds = self._world, self._actuator, self._hyper.reward_bounds
        actuator.follow_statistics()
        fitting.follow_scales(world, drawn, actuator)
        model = WorldPredictor(world, learns=False)
        self._examples = fitting.make_examples(model, drawn, actuator)
        extremes = [find(each.rewards) for each in experience.sources.values() for find in (np.min, np.max)]
        rewards = upload(np.array(extremes, np.float32).clip(*bounds), self._policy.device)
        rewards = torch.cat((rewards, torch.stack(drawn.rewards.aminmax())))  # with those of hindsight's new goals
        self._imagination = imagination.Imagination(world, actuator, self._hyper.discount, rewards)

        held_out, learned = fitting.measure_errors(model, self._draw(ROUND_SEGMENTS // 2, length=1)).cpu().unbind(1)
        self._decays.copy_(trust.adapt_decays(self._decays, held_out, learned))
        self._fields["stateError"], self._fields["rewardError"] = held_out.tolist()
        steps = float(world.learned_steps.clamp_(min=experience.count_in_use()))
        if actuator.reach is None:
            self._pull, self._noise = 0.0, trust.narrow_noise(self._policy.initial_noise, steps)
            self._freedom = min(1.0, steps / trust.FREEDOM_STEPS)
        else:
            self._pull = trust.compute_pull(float(held_out.max()), steps)
            self._noise = self._policy.initial_noise * float(np.exp(self._rng.uniform(*trust.LOG_LOUDNESS)))
            self._compare_with_controller(experience)
        self._policy.set_noise(self._noise)

    def _compare_with_controller(self, experience: Experience) -> None:
        """Shrink the correction if the model prefers that, and note the gain that it predicts for an episode."""
        act, positions = self._policy.compute_means, experience.buffer.steps.positions
        if self._rounds % CHECK_ROUNDS == 1:
            share = trust.choose_share(self._imagination, self._draw(CHECK_STARTS, length=1), act)
            self._actor.scale(self._policy.policy_head.parameters(), share)
        firsts = torch.arange(MEMBERS * CHECK_STARTS, device=self._policy.device).view(MEMBERS, -1)
        gain = trust.predict_gain(self._imagination, self._examples.select(firsts, 1), act)
        episode_steps = len(positions) / max(1, int(np.count_nonzero(positions == 0)))
        self._fields["predictedGain"] = gain * episode_steps * float(self._world.scales.reward_size)

    def finish_steps(self, experience: Experience) -> list[float]:
        """Return the norms of the model's gradients. A policy's that is not finite only costs the policy that step."""
        self._actor.finish_steps()
        self._values.finish_steps()
        return self._model.finish_steps()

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

    def checkpoint_tensors(self) -> Mapping[str, Tensor]:
        """Return nothing: the model is among the parameters."""
        return {}

    def resume(self, tensors: Mapping[str, Tensor]) -> None:
        """Do nothing; see `checkpoint_tensors`."""
