"""GALA-SAC's `UpdateRule`: draw steps -> scale their rewards -> normalise their observations -> make a `SAC.step`."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Final, SupportsFloat

import numpy as np
import torch
from torch import Tensor

from gala.spec.learning import (
    DEFAULT_GRADIENT_STEPS,
    DEFAULT_MINIBATCH_STEPS,
    DEFAULT_TARGET_ENTROPY,
    FIRST_STEPS,
    SETTLED_TARGET_ENTROPY,
    count_warm_up,
)
from gala_worker.algorithms.base import PolicySetup, Setup
from gala_worker.algorithms.replay.experience import Experience
from gala_worker.algorithms.replay.rewards.outliers import OutlierCheck
from gala_worker.algorithms.replay.rewards.scale import RewardScale
from gala_worker.algorithms.replay.steps.buffer import Steps
from gala_worker.algorithms.sac.minibatch import Minibatch
from gala_worker.algorithms.sac.pull import Pull
from gala_worker.algorithms.sac.step import SAC
from gala_worker.checkpointing.checkpoint import VALUE_CURVE
from gala_worker.model.policy import SoftActorCritic
from gala_worker.system.hardware.backend import Number

MAX_FIRST_STEPS: Final = 2048
"""See `SacRule.count_first_steps`."""
BLOCK_MINIBATCHES: Final = 8
"""Minibatches that are drawn and prepared together, within `MAX_BLOCK_BYTES`."""
MAX_BLOCK_BYTES: Final = 4 << 20


class SacRule:
    """Soft actor-critic, with the scale of its rewards, and its pull towards a controller that it corrects."""

    default_ratio: float = DEFAULT_GRADIENT_STEPS
    reads_terminal = False

    def __init__(self, setup: Setup, acting: PolicySetup) -> None:
        assert isinstance(acting.policy, SoftActorCritic)
        self.policy, hyper = acting.policy, acting.spec.hyperparameters
        self._hyper, self._size = hyper, hyper.minibatch_steps or DEFAULT_MINIBATCH_STEPS
        self.sac = SAC(self.policy, setup.flat, hyper, acting.backend)
        self.scale = RewardScale(self.policy.critics.reward_scale, hyper)
        self._outliers = OutlierCheck(self.scale.limit)
        self._pull = Pull() if acting.spec.environment.corrected else None
        self._block: Iterator[Minibatch] = iter(())
        self._convert_step = acting.backend.compile(self._convert, "the preparation of minibatches")
        self._unread_steps, self._max_unread = 0, acting.backend.statistics_steps

    @property
    def optimizer_state(self) -> Mapping[str, Tensor]:
        """Adam's."""
        return self.sac.optimizer.state

    def count_first_steps(self, total_steps: int) -> int:
        """Return `FIRST_STEPS` for each dimension of an action, but little more than an eighth of a short run.

        With fewer, the actor exploits the critics' errors at once, and fills the buffer with the dead ends it reaches.
        """
        wanted = FIRST_STEPS * self.policy.actions.num_outputs
        return max(count_warm_up(total_steps), min(wanted, MAX_FIRST_STEPS, total_steps // 8))

    def step(self, experience: Experience, learning_rate: float, rate_factor: float) -> Sequence[SupportsFloat]:
        """Queue a gradient step. Critics that have been trained elsewhere are first measured for the pull."""
        if (pull := self._pull) is not None:
            while pull.awaited:
                self.sac.differentiate(self.take_minibatch(experience))
                pull.follow(float(self.sac.gradient.losses.critic), experience.count_in_use())
            self.sac.pull, self._unread_steps = pull.weight, self._unread_steps + 1
        if self._hyper.target_entropy is None and self._hyper.learning_rate_schedule == "settling":
            # A noisy policy keeps its distance from a limit, and its greedy action would keep it too.
            fall = (1 - learning_rate / self._hyper.learning_rate) * (DEFAULT_TARGET_ENTROPY - SETTLED_TARGET_ENTROPY)
            self.sac.target_entropy = DEFAULT_TARGET_ENTROPY - fall
            self.sac.cooling = math.exp(-fall / self.scale.excess)  # a rare large penalty is worth the distance
        return [self.sac.step(self.take_minibatch(experience), learning_rate, rate_factor)]

    def pause(self, experience: Experience) -> None:
        """Let the pull follow the critics' last errors. A GPU's are read only every few gradient steps."""
        if self._pull is not None:
            self._pull.unread.append((self.sac.gradient.losses.critic.clone(), experience.count_in_use()))
            if self._unread_steps >= self._max_unread:
                self._unread_steps = 0
                self._pull.catch_up()

    def take_minibatch(self, experience: Experience) -> Minibatch:
        """Return the next minibatch of the present block. For a new block, the reward scale first makes a step."""
        if (batch := next(self._block, None)) is not None:
            return batch
        block_bytes = self._size * experience.buffer.steps.observations[0].nbytes
        count = min(max(1, MAX_BLOCK_BYTES // block_bytes), BLOCK_MINIBATCHES)
        steps = experience.draw(count, self._size)
        has_changed = self.scale.follow(experience, steps)
        self._outliers.on_block(experience.sources, has_changed=has_changed, bound=self.scale.clipped_at)
        self._block = self._prepare(steps, count, experience.rng)
        return next(self._block)

    def _prepare(self, steps: Steps, count: int, rng: np.random.Generator) -> Iterator[Minibatch]:
        """Return `count` minibatches. A time limit without its last observation is bootstrapped from the one before."""
        shape, scale = steps.observations.shape[1:], self.scale
        rows = np.stack([it.reshape(count, -1, *shape) for it in (steps.observations, steps.next_observations)], 1)
        observations, rewards = map(torch.from_numpy, (rows.reshape(-1, *shape), scale.clip(steps.rewards)))
        actor, critic, rewards = self._convert_step(observations, rewards, scale.own)
        discounts = np.where(steps.terminated, 0, self._hyper.discount).astype(np.float32)
        noise = rng.standard_normal((2 * steps.size, steps.actions.shape[1]), np.float32)
        actions, *rest = map(torch.from_numpy, (steps.actions, discounts, noise))
        parts = actor, critic, actions, rewards, *rest
        return map(partial(Minibatch, excess=scale.excess), *(each.chunk(count) for each in parts), strict=False)

    def _convert(self, observations: Tensor, rewards: Tensor, own_scale: Number | None) -> tuple[Tensor, ...]:
        """The step function of a block. It applies the observations' statistics and the ring's reward scale."""
        inputs = self.policy.prepare_inputs(observations)
        return inputs.actor, inputs.critic, self.scale.divide(rewards, own_scale)

    def record(self) -> dict[str, SupportsFloat]:
        """Return the last step's losses, and the temperature."""
        critic, actor, entropy = (each.clone() for each in self.sac.gradient.losses)
        temperature = self.policy.critics.log_temperature.detach().exp() * self.sac.cooling
        return {"policyLoss": actor, "valueLoss": critic, "entropy": entropy, "temperature": temperature}

    def note_parameters(self) -> None:
        """Forget the critics' errors."""
        if self._pull is not None:
            self._pull.forget()

    def note_refill(self, lacking: int) -> None:
        """Forget the prepared minibatches, and measure the rewards again."""
        self._block = iter(())
        self.scale.allow_for(lacking)

    def checkpoint_tensors(self) -> Mapping[str, Tensor]:
        """Return the mark of the critics' units."""
        return {VALUE_CURVE: torch.tensor(True)} if self.scale.compresses_penalties else {}

    def resume(self, tensors: Mapping[str, Tensor]) -> None:
        """Keep the critics' units that the run began with."""
        self.scale.compresses_penalties = VALUE_CURVE in tensors
