"""The evidence, from the training itself, that a policy's actions make its simulators fail.

Sampled actions make the training a randomised experiment. If failures have nothing to do with the actions, then those
before a failure look like any others that the policy could have drawn. So each failure compares a feature x of the real
actions with that of M - 1 redrawn ones, and multiplies the feature's odds by

    exp(b x) / mean over all M of exp(b x)

whose expectation is then 1. The mean odds over all features and slopes b ever reach K with a probability of at most
1 / K (Ville's inequality), however the episodes grow and whatever the server does.
"""

from __future__ import annotations

import math
from collections import deque
from typing import Any, Final, NamedTuple

import numpy as np
import torch
from torch import Tensor

from gala.errors import SimulatorError
from gala.formats.simulator_restarts import ACTIONS_AT_FAULT, REMEDY
from gala.processes.restarts import REFUSAL
from gala_worker.environments.base import Flags
from gala_worker.model.distributions import ActionDistribution

PROOF: Final = math.log(10_000)
DRAWS: Final = 64
"""M."""
SPANS: Final = (1, 4, 16, 64)
"""A feature is a sum over this many last steps."""
SLOPES: Final = (-3.0, -1.0, -0.3, 0.3, 1.0, 3.0)
"""b, for features with a standard deviation of 1."""
LEVELS: Final = (-0.5, 0.0, 0.5)
"""A continuous action has a feature for exceeding each. Once a policy keeps to a harmful range, its failures count
against the action's size, but not against these."""
MAX_ENTRIES: Final = 16
"""The entries of an action and of an observation, and the values of a discrete action, that have features."""


class Attempts(NamedTuple):
    """S steps of B simulators."""

    parameters: Tensor
    """[S, B, A'], of the distributions from which the `actions` [S, B, ...] were drawn."""
    actions: Tensor
    vectors: Tensor
    """[S, B, D], the observations; D is 0 for images."""
    tried: Flags
    """[S, B], the steps whose action a simulator got. Those that have been evidence are cleared."""


class Suspicion:
    """Collects the evidence of one learner's failures."""

    def __init__(self, distribution: ActionDistribution) -> None:
        self.log_odds = 0.0
        """The logarithm of the odds for "the actions cause failures" against "they do not"."""
        self._distribution, self._generator = distribution, torch.Generator().manual_seed(0)
        self._history: deque[Attempts] = deque()
        self._sums = self._centre = torch.zeros(())
        self._has_varied = torch.zeros((), dtype=torch.bool)

    def add(self, steps: Attempts, failed: Flags) -> None:
        """Take a segment, in which the steps `failed` [S, B] have broken their simulators.

        Raises: SimulatorError once the actions are shown to be the cause.
        """
        history = self._history
        if not history:
            self._centre = steps.vectors.nan_to_num().mean((0, 1))
        history.append(steps)
        for t, column in np.argwhere(failed):
            places: list[tuple[Any, Any]] = [
                (each, np.flatnonzero(each.tried[: t + 1 if each is steps else None, column])) for each in history
            ]
            parts = (torch.cat([each[field][rows, column] for each, rows in places]) for field in range(3))
            self._weigh(*(part[-SPANS[-1] :].flip(0) for part in parts))
            for each, rows in places:
                each.tried[rows, column] = False
        while sum(len(each.tried) for each in history) - len(history[0].tried) >= SPANS[-1]:
            history.popleft()
        if self.log_odds >= PROOF:
            raise SimulatorError(f"{ACTIONS_AT_FAULT}; {REMEDY}, and resume the run{REFUSAL} otherwise")

    def _weigh(self, parameters: Tensor, actions: Tensor, vectors: Tensor) -> None:
        """Add the K steps before a failure, the newest first."""
        others = self._distribution.sample(parameters.float().repeat(DRAWS - 1, 1), self._generator)
        drawn = torch.cat((actions, others)).reshape(DRAWS, len(actions), -1)[..., :MAX_ENTRIES]
        if drawn.is_floating_point():
            features = torch.cat((drawn, drawn.abs(), *((drawn > each).float() for each in LEVELS)), 2)
        else:
            features = (drawn[..., None] == torch.arange(MAX_ENTRIES)).flatten(2).float()
        features = features - features.mean(0)
        # An action may be harmful only on one side of an observation's usual value.
        sides = torch.nn.functional.pad((vectors - self._centre).sign().nan_to_num(), (1, 0), value=1.0)
        x = torch.stack([torch.einsum("mkf,kd->mdf", features[:, :span], sides[:span]) for span in SPANS], 2)
        varies = (deviation := x.std(0)) > 1e-5
        terms = torch.where(varies, x / deviation, 0.0)[..., None] * torch.tensor(SLOPES)
        self._sums = self._sums + terms[0] - terms.logsumexp(0) + math.log(DRAWS)
        self._has_varied = self._has_varied | varies
        groups = (self._sums[part][self._has_varied[part]].flatten() for part in (slice(1), slice(1, None)))
        if means := [each.logsumexp(0) - math.log(len(each)) for each in groups if len(each)]:
            self.log_odds = float(torch.stack(means).logsumexp(0)) - math.log(len(means))
