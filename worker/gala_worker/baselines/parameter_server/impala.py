"""IMPALA: actors stream rollouts to a learner, which corrects for their staleness with V-trace (arXiv 1802.01561).

    actor:   load the newest parameters -> collect one rollout -> push it -> ...              section 3
    learner: gather rollouts -> one V-trace update -> publish the parameters -> ...           section 4

Actors never wait for an update; they only wait for the learner to consume their rollouts when they are ahead. Rollouts
are therefore a few updates stale, which is measured for each. The learner, rank 0, has no simulators and is the only
stateful rank: while it is down the actors wait, and when it restarts from its checkpoint they load those parameters.
"""

from __future__ import annotations

import time
from collections.abc import Mapping

import torch
from torch import Tensor

from gala.errors import MessageError
from gala_worker.algorithms.base import WAIT_SECONDS, PolicySetup, Setup
from gala_worker.algorithms.updates.result import Update
from gala_worker.baselines.hub.contributions import Contribution
from gala_worker.baselines.parameter_server.base import ParameterServer, ParameterServerWorker
from gala_worker.baselines.parameter_server.impala_rollouts import MAX_REWARD, Arrays, RolloutBatch, RolloutLayout
from gala_worker.baselines.parameter_server.impala_update import Impala
from gala_worker.checkpointing.state import Counters
from gala_worker.model.networks.memory import Gru
from gala_worker.system import time_shares


def _make_layout(setup: Setup, acting: PolicySetup) -> RolloutLayout:
    spec, state = setup.plan.spec, acting.policy.initial_state(1)
    return RolloutLayout(
        spec.hyperparameters.rollout_length,
        acting.num_rows,
        acting.observation_space,
        acting.policy.actions,
        state_size=None if state is None else state.shape[1],
        is_gru=isinstance(acting.policy.memory, Gru),
    )


class ImpalaLearner(ParameterServer):
    """Rank 0: holds the parameters and learns from the actors' rollouts."""

    def __init__(self, setup: Setup, acting: PolicySetup) -> None:
        self._layout = _make_layout(setup, acting)
        self._num_rows = acting.num_rows
        super().__init__(setup, contribution_bytes=self._layout.num_bytes, inspect=self._layout.inspect)
        self._learner = Impala(acting.policy, setup.flat, setup.plan.spec.hyperparameters, acting.backend)
        self._gathered: list[tuple[Contribution, Arrays]] = []
        """The decoded contributions for the next batch."""

    @property
    def optimizer_state(self) -> Mapping[str, Tensor]:
        return self._learner.optimizer.state

    def step(self, counters: Counters, *, measure: bool) -> Update | None:
        if not self._gather(counters):
            return None
        time_shares.switch(time_shares.LEARNING)
        batch = self._layout.join([arrays for _, arrays in self._gathered], self.setup.device)
        contributions = [contribution for contribution, _ in self._gathered]
        self._gathered = []
        update = self._learner.update(batch, self.fraction_done(counters), measure_update=measure)
        time_shares.switch(time_shares.OTHER)
        if update.is_skipped:
            counters.updates += 1
            for contribution in contributions:
                self.reject(contribution, f"the gradient norm of its batch is {update.step.gradient_norm}")
        else:
            self.record_update(contributions, counters)
            self.publish(counters)
        return update

    def _gather(self, counters: Counters) -> bool:
        """Take contributions until they fill a batch. Return False on timeout."""
        spec = self.plan.spec
        deadline = time.monotonic() + WAIT_SECONDS
        while len(self._gathered) * self._num_rows < spec.hyperparameters.batch_rollouts:
            contribution = self.take_contribution(max(0.0, deadline - time.monotonic()))
            if contribution is None:
                return False
            self._admit(contribution, counters)
        return True

    def _admit(self, contribution: Contribution, counters: Counters) -> None:
        """Add a contribution to the batch, after the checks that need the learner thread's state."""
        try:
            if contribution.version > counters.updates:
                raise MessageError(f"unknown parameter version {contribution.version}")
            arrays = self._layout.decode(contribution.payload, num_steps=contribution.steps)
        except MessageError as error:
            self.reject(contribution, str(error))
            return
        self._gathered.append((contribution, arrays))


class ImpalaActor(ParameterServerWorker):
    """Every rank but 0: acts with the learner's newest parameters and computes no gradients."""

    observes = False
    """The observation statistics arrive with the learner's parameters."""
    max_reward = MAX_REWARD

    def __init__(self, setup: Setup, acting: PolicySetup) -> None:
        self._layout = _make_layout(setup, acting)
        super().__init__(setup, acting, contribution_bytes=self._layout.num_bytes)

    def sync_parameters(self, counters: Counters) -> bool:
        # Do not act while the learner is disconnected: after a restart it could not use those rollouts.
        wait = WAIT_SECONDS if self._version is None or not self._hub.connected else 0.0
        return (self.load_parameters(counters, wait) or wait == 0.0) and not self.is_over

    def act(self, counters: Counters) -> None:
        with torch.no_grad():
            rollout = self._collector.collect()
        time_shares.switch(time_shares.GOSSIP)
        self._hub.request()  # fetch newer parameters while the rollout is encoded and sent
        counters.updates += 1
        counters.steps += rollout.num_steps
        self.push(self._layout.encode(RolloutBatch.from_rollout(rollout)), rollout.num_steps)
