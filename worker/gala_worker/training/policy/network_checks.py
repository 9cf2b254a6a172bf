"""Two checks of a learner's network on recent observations.

1. A batch as learning runs it gives the action probabilities that acting gave. Otherwise PPO's ratios, the importance
   weights of IMPALA and every policy gradient are wrong, so the run is refused.
2. The stored model, loaded into a newly built policy, gives the live network's outputs. Otherwise a notice says so.

Both sides of a comparison run between two updates, in float32 and from the same parameters and buffers, so neither
gossip nor running statistics nor the run's precision come into it.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

import torch
from torch import Tensor

from gala.errors import SimulatorError, describe_exception
from gala.processes.restarts import REFUSAL
from gala_worker.algorithms.base import UpdateResult
from gala_worker.evaluation.checks.differences import compare_outputs
from gala_worker.model import PolicyNetwork
from gala_worker.model.flat import FlatState
from gala_worker.rollout import Consumer
from gala_worker.training.checks.base import Check, Training
from gala_worker.training.policy.fresh_policy import FreshPolicy, compute_stored_outputs

log = logging.getLogger(__name__)

MAX_ROWS: Final = 32
"""Observations that are kept of one step."""
MIN_ROWS: Final = 16
"""Observations to compare on. With fewer simulators, those of earlier checks are added."""
INTERVAL_SECONDS: Final = 60.0
"""The longest interval of the first check, which also runs whenever the number of updates has doubled. The second
runs once after this time, so that a long run is told early, and at the end."""
MIN_REMAINING: Final = 3.0
"""A run is long if the steps that it has left are this many times those that it has just made."""


class NetworkChecks(Check):
    """Runs the checks when they are due."""

    def __init__(self, policy: PolicyNetwork, flat: FlatState, consumer: Consumer, fresh: FreshPolicy | None) -> None:
        """Prepare the checks. Without `fresh` the stored model is not checked: one learner of a run does that."""
        self._policy, self._flat, self._consumer = policy, flat, consumer
        self._fresh, self._first_progress = fresh, math.inf
        self._batches: deque[Tensor] = deque(maxlen=max(2, math.ceil(MIN_ROWS / len(consumer.observations))))
        self._updates, self._due_updates = 0, 1
        self._due_time = self._stored_due_time = time.monotonic() + INTERVAL_SECONDS
        self._loading: threading.Thread | None = None
        self._refusal: SimulatorError | None = None

    def on_update(self, training: Training, update: UpdateResult | None) -> None:
        """Count an update, or an actor's rollout, and run the checks that are due."""
        progress = training.counters.global_steps / training.plan.total_steps
        self._updates += 1
        self._first_progress = min(self._first_progress, progress)
        now = time.monotonic()
        if self._updates >= self._due_updates or now >= self._due_time:
            self._due_updates, self._due_time = 2 * self._updates, now + INTERVAL_SECONDS
            is_long = 1.0 - progress >= MIN_REMAINING * (progress - self._first_progress)
            self._check(with_stored_model=now >= self._stored_due_time and is_long)
        if self._refusal is not None:
            raise self._refusal

    def on_end(self, training: Training, give_up: Callable[[], bool]) -> None:
        """Check the stored model, and wait for that unless `give_up` returns true. Raises: SimulatorError."""
        self._wait(give_up)
        self._check(with_stored_model=True, may_refuse=False)
        self._wait(give_up)
        if self._refusal is not None:
            raise self._refusal

    def _wait(self, give_up: Callable[[], bool]) -> None:
        while self._loading is not None and self._loading.is_alive() and not give_up():
            self._loading.join(0.1)

    def _check(self, *, with_stored_model: bool, may_refuse: bool = True) -> None:
        self._batches.append(self._consumer.observations[:MAX_ROWS].clone())
        observations, device = torch.cat([*self._batches]), self._policy.device
        self._flat.reattach()
        before = self._flat.vector.clone()

        def run(batch: Tensor, *, learning: bool) -> Tensor:
            try:
                with torch.set_grad_enabled(learning):
                    return self._policy.forward(batch.clone()).parameters.detach().cpu()
            finally:
                self._flat.vector.copy_(before)  # a forward pass may update running statistics

        try:
            with torch.random.fork_rng(devices=[device] if device.type == "cuda" else []):
                acting = torch.cat([run(batch, learning=False) for batch in self._batches])
                learning = run(observations, learning=True)
        except Exception as error:  # a user's network may take only the batch sizes that training has
            log.info("the checks of the network are skipped: %s", describe_exception(error))
            return
        if may_refuse and (difference := compare_outputs(self._policy.actions, acting, learning)).is_significant:
            raise SimulatorError(
                f"spec.policy.network: the network gives other action probabilities when learning than when acting "
                f"({difference}, with equal parameters), so its gradients are wrong; remove its random noise, its "
                f"statistics of the batch, or the state that it keeps between calls{REFUSAL}"
            )
        if with_stored_model and (fresh := self._fresh) is not None:
            self._stored_due_time = math.inf
            question = partial(compute_stored_outputs, self._flat.tensors(), observations.cpu())
            check = partial(self._check_stored_model, fresh, question, acting)
            if fresh.blueprint.custom_networks:
                self._loading = threading.Thread(target=check, name="model check", daemon=True)
                self._loading.start()
            else:
                check()  # it seeds this process's RNG for a moment

    def _check_stored_model(
        self, fresh: FreshPolicy, question: Callable[[PolicyNetwork], Tensor], live: Tensor
    ) -> None:
        stored = fresh.ask(question)
        fresh.close()  # a forward pass may have left state in the copy
        if stored is not None and (difference := compare_outputs(self._policy.actions, live, stored)).is_significant:
            self._refusal = SimulatorError(
                f"spec.policy.network: the stored model, loaded afresh, acts differently from the network that was "
                f"trained ({difference}), so it would be useless. Likely causes: state or unseeded random "
                "numbers in plain attributes or global variables, which register_buffer would store; a buffer that is "
                f"replaced instead of updated in place; or layers that change with eval(){REFUSAL}"
            )
