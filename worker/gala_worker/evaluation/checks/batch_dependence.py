"""Acting as `predict` does on single observations, for a custom network whose outputs depend on the rest of its batch.

Other networks give the same actions in a batch, which is much faster, so an evaluation first finds out which it has.
"""

from __future__ import annotations

import math
from typing import Final

import torch
from torch import Tensor

from gala_worker.backends.cpu.cache.rollout import ActOutput
from gala_worker.evaluation.checks.differences import MAX_RELATIVE_ERROR, compare_outputs
from gala_worker.evaluation.results.outcomes import describe_error
from gala_worker.model import PolicyNetwork

ROWS_PER_STEP: Final = 4
MIN_ROWS: Final = 32
"""Observations are kept at every step until there are this many, and then whenever the steps have doubled."""


class BatchCheck:
    """Compares a policy's outputs for an evaluation's observations in one batch with those for each of them alone."""

    def __init__(self, policy: PolicyNetwork) -> None:
        self._policy = policy
        self._rows: list[Tensor] = []
        self._steps = 0
        self.acts_singly = False
        """Whether the network depends on its batch, so that an evaluation must use `act_singly`."""
        self.problem = ""
        """A sentence for the user, once `run` has found that single observations are a problem."""

    def observe(self, observations: Tensor) -> None:
        """Keep some of one step's observations [B, ...]."""
        self._steps += 1
        if not self.problem and (len(self._rows) < MIN_ROWS or self._steps.bit_count() == 1):
            self._rows += observations[:: math.ceil(len(observations) / ROWS_PER_STEP)].clone()

    @torch.no_grad()
    def run(self) -> None:
        """Check the observations since the last call. Call it between evaluations, since a network may keep state."""
        rows, self._rows, self._steps = self._rows, [], 0
        if len(rows) < 2:
            return
        policy, batch = self._policy, torch.stack(rows)

        def differ(one: Tensor, other: Tensor) -> bool:
            return compare_outputs(policy.actions, one, other).relative_error > MAX_RELATIVE_ERROR

        try:
            together = policy(batch).parameters
            if differ(together, policy(batch).parameters):  # noise or state, which the learners' checks report
                return
        except Exception:  # a user's network may take only the batch sizes that training has
            together = None
        try:
            alone = act_singly(policy, batch, None, torch.ones(len(batch), dtype=torch.bool)).parameters
        except Exception as error:  # user code
            self.problem = (
                "spec.policy.network: the network fails on a single observation, so predict() needs a batch too: "
                f"{describe_error(error)}"
            )
            return
        if together is not None and differ(together, alone):
            self.acts_singly = True
            self.problem = (
                "spec.policy.network: the network's output for an observation depends on the others in its batch, so "
                "it acts differently in predict() than in training; scores are those of single observations. Look "
                "for a max, mean, std or softmax that includes axis 0, and compute it for each observation"
            )


@torch.no_grad()
def act_singly(policy: PolicyNetwork, observations: Tensor, state: Tensor | None, starts: Tensor) -> ActOutput:
    """Run the policy on each of the observations [B, ...] alone. See `PolicyNetwork.forward` for the arguments."""
    rows = [slice(i, i + 1) for i in range(len(observations))]
    outputs = [policy(observations[row], None if state is None else state[row], starts[row]) for row in rows]
    next_state = None if outputs[0].state is None else torch.cat([each.state for each in outputs])
    return ActOutput(torch.cat([each.parameters for each in outputs]), next_state)
