"""The minibatches of a learner: drawn from its buffer and from recorded steps, and scaled as they are drawn."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Final

import numpy as np
import numpy.typing as npt

from gala.formats.notices import Kind
from gala.spec import Hyperparameters
from gala.spec.learning import DEFAULT_MINIBATCH_STEPS
from gala_worker.algorithms.replay import reward_sizes
from gala_worker.algorithms.replay.buffer import ReplayBuffer, Steps
from gala_worker.algorithms.replay.hindsight import Hindsight
from gala_worker.algorithms.replay.minibatch import Minibatch
from gala_worker.algorithms.replay.outliers import OUTLIER_RATIO, describe_outliers, find_divergence
from gala_worker.environments.spaces.tensors import upload
from gala_worker.model.policy import SoftActorCritic
from gala_worker.system.notices import notify

BLOCK_MINIBATCHES: Final = 8
"""Minibatches that are drawn and prepared together, within `MAX_BLOCK_BYTES`."""
MAX_BLOCK_BYTES: Final = 4 << 20
SCALE_RATE: Final = 0.05
"""The share by which the ring's reward scale approaches this learner's in a block."""
SCALE_GROWTH: Final = 1.02
"""The growth of the buffer after which its rewards are measured again, or fewer steps if it is full."""
MAX_OUTLIERS: Final = 2
OUTLIER_FACTOR: Final = 1000.0
"""Up to `MAX_OUTLIERS` rewards, such as a diverging simulation's, are clipped to this many times the next largest."""
DIVERGED_FACTOR: Final = 1e6
"""Beyond this many times, they count as that next largest. Unlike the first success in a task with small costs, they
teach nothing, and at `OUTLIER_FACTOR` they would drown all others."""
LONE_FACTOR: Final = 10.0
"""A lone loss of over `OUTLIER_RATIO` times all other rewards counts as this many times them, until there is another.
The critics would otherwise fit it, and the actor would avoid its surroundings for good."""
REPORT_BLOCKS: Final = 16
"""The blocks from the first outlier to its notice. Meanwhile a divergence runs its course, and a penalty recurs."""


class Sampler:
    """Draws minibatches. Half of each is of `recorded` steps, if there are any (Ball et al. 2023, arXiv 2302.02948)."""

    def __init__(self, policy: SoftActorCritic, buffer: ReplayBuffer, hyper: Hyperparameters, seed: int) -> None:
        self._policy, self._buffer, self._discount = policy, buffer, hyper.discount
        self._size = hyper.minibatch_steps or DEFAULT_MINIBATCH_STEPS
        self._normalises = not hyper.reward_clipping if hyper.normalize_rewards is None else hyper.normalize_rewards
        self._range, self._blocks_to_report = hyper.reward_bounds, 0
        self._rng = np.random.default_rng(seed)
        self.recorded: Steps | None = None
        self.hindsight: Hindsight | None = None
        self._relabelled: list[npt.NDArray[np.float32]] = []
        """With hindsight, the rewards of the last block. The real ones may have no success to take a scale from."""
        self.compresses_penalties = True
        """False in a run that began without `value_curve`, whose critics are in units of the root mean square."""
        self._block: Iterator[Minibatch] = iter(())
        self._excess = 1.0
        self._own_scale, self._bound, self._next_measurement = 0.0, np.inf, 0.0
        self._measured, self._largest = 0, 0.0
        """`ReplayBuffer.added` at the last block, and the largest magnitude of a reward at the last measurement."""
        self._lacking, self._lacking_scale = 0, 0.0

    def draw(self) -> Minibatch:
        """Return the next minibatch. The buffer must have steps."""
        if (batch := next(self._block, None)) is None:
            self._block = self._draw_block()
            batch = next(self._block)
        return batch

    def discard(self) -> None:
        """Forget the minibatches that were prepared for parameters that have since been replaced."""
        self._block = iter(())
        if self.hindsight is not None:
            self.hindsight.forget_index()

    def allow_for(self, steps: int) -> None:
        """Note that the present reward scale is that of a buffer with this many steps, which this one may lack.

        A trained policy's rewards alone have another scale, and a quick change to it would spoil the critics.
        """
        self._lacking_scale, self._next_measurement = self._read_scale(), 0.0
        self._lacking = max(0, steps - len(self._buffer)) if self._lacking_scale else 0

    def _draw_block(self) -> Iterator[Minibatch]:
        policy, size, device, rng = self._policy, self._size, self._policy.device, self._rng
        count = int(
            np.clip(MAX_BLOCK_BYTES // (size * self._buffer.steps.observations[0].nbytes), 1, BLOCK_MINIBATCHES)
        )
        of_recorded = 0 if self.recorded is None else size // 2
        steps = self._buffer.sample(count * (size - of_recorded), rng)
        if self.hindsight is not None:
            steps = self.hindsight.relabel(steps, rng)
        if self.recorded is not None:
            recorded = self.recorded.select(rng.integers(self.recorded.size, size=count * of_recorded))
            if self.hindsight is not None:
                recorded = self.hindsight.relabel_recorded(recorded, self.recorded, rng)
            both = steps, recorded
            order = np.concatenate([np.arange(each.size) % count for each in both]).argsort(kind="stable")
            steps = Steps.join(both).select(order)
        self._relabelled = [] if self.hindsight is None else [steps.rewards]
        shape = steps.observations.shape[1:]
        rows = np.stack(
            [each.reshape(count, size, *shape) for each in (steps.observations, steps.next_observations)], 1
        )
        inputs = policy.prepare_inputs(upload(rows.reshape(-1, *shape), device))
        factor = self._update_scale()
        rewards = (self._limit(steps.rewards).clip(-self._bound, self._bound) * factor).astype(np.float32)
        discounts = np.where(steps.terminated, 0, self._discount).astype(np.float32)
        noise = rng.standard_normal((2 * steps.size, steps.actions.shape[1]), np.float32)
        parts = inputs.actor, inputs.critic, *(upload(it, device) for it in (steps.actions, rewards, discounts, noise))
        return map(partial(Minibatch, excess=self._excess), *(each.chunk(count) for each in parts))

    def _read_scale(self) -> float:
        """Return the ring's reward scale. One beyond `rewardRange` is from before that was set."""
        return min(float(self._policy.critics.reward_scale), max(map(abs, self._range)))

    def _update_scale(self) -> float:
        """Move the reward scale, which the ring averages, towards this learner's. Return the factor on rewards."""
        if not self._normalises:
            return 1.0
        buffer, scale = self._buffer, self._policy.critics.reward_scale
        new = buffer.read(max(self._measured, buffer.added - len(buffer)), buffer.added).rewards
        new, self._measured = np.concatenate([new, *self._relabelled]), buffer.added
        if buffer.added >= self._next_measurement or np.abs(self._limit(new)).max(initial=0.0) > 2 * self._largest:
            self._measure_rewards()
            self._next_measurement = buffer.added + (SCALE_GROWTH - 1) * len(buffer)
        if self._blocks_to_report == 1:
            self._report_outliers()
        elif self._blocks_to_report > 1:
            self._blocks_to_report -= 1
        shared = self._read_scale()
        if self._own_scale:  # a far smaller scale would give the critics huge targets while it rises
            shared = max(
                shared + SCALE_RATE * (self._own_scale - shared) if shared else self._own_scale, self._own_scale / 4
            )
            scale.fill_(shared)
        return 1 / shared if shared else 1.0

    def _measure_rewards(self) -> None:
        stored = [each.rewards for each in self._list_sources().values()]
        sources = [self._limit(each) for each in (*stored, *self._relabelled)]
        ordered = np.abs(np.concatenate([*sources, np.zeros(MAX_OUTLIERS + 1)]))
        ordered.partition(-MAX_OUTLIERS - 1)
        self._largest, usual = float(ordered.max()), float(ordered[-MAX_OUTLIERS - 1])
        self._bound = (usual if self._largest > DIVERGED_FACTOR * usual else OUTLIER_FACTOR * usual) or np.inf
        second, lowest = float(np.sort(ordered[-MAX_OUTLIERS:])[-2]), min(each.min() for each in sources)
        if self.compresses_penalties and -lowest > OUTLIER_RATIO * second > 0:
            self._bound = min(self._bound, LONE_FACTOR * second)
        sources = [each.clip(-self._bound, self._bound) for each in sources]
        squares = np.array([np.square(each).mean() for each in sources])
        self._excess = reward_sizes.measure_excess(sources) if self.compresses_penalties else 1.0
        if self._excess > 1 and self._is_excess_of_divergence(sources[: len(stored)]):
            self._excess = 1.0  # critics that resolve a divergence make the actor flee from it
        squares /= self._excess**2
        lacking = min(self._lacking, self._buffer.capacity - len(self._buffer))
        squares[0] += lacking / (lacking + len(self._buffer)) * (self._lacking_scale**2 - squares[0])
        self._own_scale = float(np.sqrt(squares.mean()))
        if self._blocks_to_report == 0 and self._describe_outliers():
            self._blocks_to_report = REPORT_BLOCKS

    def _is_excess_of_divergence(self, sources: list[npt.NDArray[np.float64]]) -> bool:
        """Return whether the sources' clipped rewards have no excess without a diverged episode."""
        masks = [find_divergence(each, self._limit(each.rewards)) for each in self._list_sources().values()]
        others = [rewards[~mask] for rewards, mask in zip(sources, masks, strict=True) if not mask.all()]
        return any(map(np.any, masks)) and (not others or reward_sizes.measure_excess(others) == 1)

    def _list_sources(self) -> dict[str, Steps]:
        recorded = {} if self.recorded is None else {"spec.experience": self.recorded}
        return {"the replay buffer": self._buffer.steps, **recorded}

    def _limit(self, rewards: npt.NDArray[np.float32]) -> npt.NDArray[np.float64]:
        """Return rewards within `rewardRange`. The buffer keeps the whole ones, so a resume may change the range."""
        return rewards.astype(np.float64).clip(*self._range)

    def _describe_outliers(self) -> str:
        for name, steps in self._list_sources().items():
            if found := describe_outliers(steps, self._limit(steps.rewards)):
                return f"in {name}, {found}"
        return ""

    def _report_outliers(self) -> None:
        found = self._describe_outliers()
        self._blocks_to_report = -1 if found else 0  # one notice is enough
        if not found:
            return
        if self._largest > self._bound:
            found += f"; they count as at most {self._bound:.3g} in size until they recur"
        notify(
            f"{found}. If they are real, nothing needs to change. If the simulation has diverged, resume with "
            "spec.hyperparameters.rewardRange: {min: ..., max: ...} around the real rewards",
            Kind.REWARD_OUTLIER,
        )
