"""The parameter-server pattern that A3C and IMPALA share: rank 0 holds the parameters, the others send contributions.

`a3c` and `impala` define a contribution and how to learn from it. This module handles its transfer through the hub,
its staleness, and the end of the run.
"""

from __future__ import annotations

import logging
import time
from abc import abstractmethod
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, Final

from torch import nn

from gala.errors import SimulatorError
from gala.plan import RunPlan
from gala.processes.restarts import REFUSAL
from gala.support.rate_limited_log import RateLimitedLogger
from gala_worker.algorithms.base import WAIT_SECONDS, Algorithm, PolicySetup, Setup, make_collector
from gala_worker.algorithms.updates.result import Update
from gala_worker.baselines.hub.client import BytesLike, HubClient
from gala_worker.baselines.hub.contributions import Contribution
from gala_worker.baselines.hub.server import HubServer
from gala_worker.checkpointing.frozen_weights import ROUNDING, compute_fingerprint, make_waves
from gala_worker.checkpointing.state import Counters
from gala_worker.rollout import Stepper
from gala_worker.system import time_shares
from gala_worker.transport.membership import Identity
from gala_worker.transport.messages import Refusal
from gala_worker.transport.stats import GossipStats

log = logging.getLogger(__name__)

STALENESS_WINDOW: Final = 1000
"""The number of most recently used contributions that the staleness statistics cover."""


def make_identity(setup: Setup) -> Identity:
    """Return the identity that a rank presents to the hub."""
    schema = setup.flat.schema
    return Identity(setup.me.rank, setup.incarnation, schema.hash, schema.num_elements)


def _fingerprint_frozen(setup: Setup) -> tuple[float, ...]:
    """Return the fingerprint of the frozen parameters, if any. Buffers may change as a rank acts."""
    frozen = [each for each in setup.flat.list_frozen().values() if isinstance(each, nn.Parameter)]
    return tuple(compute_fingerprint(frozen, make_waves()).tolist()) if frozen else ()


class ParameterServer(Algorithm):
    """Rank 0: holds the parameters and has no simulators."""

    acts = False
    must_learn = True

    def __init__(
        self, setup: Setup, *, contribution_bytes: int, inspect: Callable[[memoryview], Refusal | None]
    ) -> None:
        super().__init__(setup)
        self._hub = HubServer(
            setup.plan,
            make_identity(setup),
            loop=setup.loop,
            tls=setup.tls,
            contribution_bytes=contribution_bytes,
            inspect=inspect,
            pinned=setup.device.type == "cuda",
        )
        self._complaints = RateLimitedLogger(log)
        self._staleness: deque[int] = deque(maxlen=STALENESS_WINDOW)
        """For each contribution, the updates between the parameter version that it was made with and its use."""
        self._delays: deque[float] = deque(maxlen=STALENESS_WINDOW)
        """For each contribution, the seconds between its arrival and its use."""
        self._updates = self._rejected = 0
        self._waited_seconds = 0.0
        self._counters: Counters | None = None
        """The worker's counters, set by `begin`."""
        self._is_saved = False
        self._frozen: tuple[float, ...] = ()

    @property
    def is_waiting(self) -> bool:
        """Whether no worker is connected."""
        return not self._hub.stats().in_peers

    def open(self, *, resumes: bool = False) -> None:
        self._hub.start()

    def begin(self, stepper: Stepper | None, counters: Counters) -> None:
        self._counters, self._frozen = counters, _fingerprint_frozen(self.setup)
        self.publish(counters)

    def on_saved(self) -> None:
        self._is_saved = True

    def take_contribution(self, seconds: float) -> Contribution | None:
        """Return the next contribution, or None if none arrives within `seconds`."""
        time_shares.switch(time_shares.GOSSIP)
        began = time.perf_counter()
        contribution = self._hub.take(seconds)
        self._waited_seconds += time.perf_counter() - began
        time_shares.switch(time_shares.OTHER)
        return contribution

    def reject(self, contribution: Contribution, reason: str) -> None:
        """Count a rejected contribution, and log the reason with a rate limit."""
        self._rejected += 1
        text = f"rejected a contribution from rank {contribution.rank}: {reason}"
        self._complaints.add("contribution", contribution.rank, text, time.monotonic())

    def record_update(self, contributions: Sequence[Contribution], counters: Counters) -> None:
        """Count one update made from `contributions`: credit their steps to their ranks, and record their staleness."""
        now = time.monotonic()
        progress = dict(counters.progress)
        for contribution in contributions:
            self._staleness.append(counters.updates - contribution.version)
            self._delays.append(now - contribution.received_at)
            progress[contribution.rank] = progress.get(contribution.rank, 0) + contribution.steps
        counters.progress = progress
        counters.updates += 1
        self._updates += 1

    def publish(self, counters: Counters, *, last: bool = False) -> None:
        """Publish the parameters to the workers.

        The final parameters are held back until `close`, after they are saved. Otherwise workers could exit from a run
        that then restarts from an older checkpoint.
        """
        finished = counters.global_steps >= self.plan.total_steps
        if finished == last:
            time_shares.switch(time_shares.GOSSIP)
            self._hub.publish(
                self.setup.flat.vector,
                version=counters.updates,
                progress=counters.progress,
                finished=finished,
                frozen=self._frozen,
            )
            time_shares.switch(time_shares.OTHER)

    def set_plan(self, plan: RunPlan) -> None:
        super().set_plan(plan)
        self._hub.set_plan(plan)

    def stats(self) -> GossipStats:
        """Return the hub's statistics, with the mean staleness of the last `STALENESS_WINDOW` contributions used."""
        used = len(self._staleness)
        return replace(
            self._hub.stats(),
            mixes=self._updates,
            skips=self._rejected,
            seconds=self._waited_seconds,
            waited_seconds=self._waited_seconds,
            staleness_updates=round(sum(self._staleness) / used) if used else 0,
            staleness_max_updates=max(self._staleness, default=0),
            staleness_seconds=sum(self._delays) / used if used else 0.0,
        )

    def events(self) -> list[dict[str, Any]]:
        return self._hub.events()

    def close(self) -> None:
        if self._counters is not None and self._is_saved:
            self.publish(self._counters, last=True)
        self._counters = None
        self._hub.close()


class ParameterServerWorker(Algorithm):
    """Every rank but 0: acts with the server's newest parameters and sends it contributions."""

    must_learn = True

    def __init__(self, setup: Setup, acting: PolicySetup, *, contribution_bytes: int) -> None:
        super().__init__(setup)
        self._spec = acting.spec
        self._hub = HubClient(
            setup.plan,
            make_identity(setup),
            loop=setup.loop,
            tls=setup.tls,
            contribution_bytes=contribution_bytes,
            pinned=setup.device.type == "cuda",
        )
        self._version: int | None = None
        """The version of the parameters in use; None until the first arrive."""
        self._unsent: tuple[Sequence[BytesLike], int] | None = None
        """A contribution that is waiting for flow-control credit, and its number of steps."""

    @property
    def is_waiting(self) -> bool:
        """Whether the server is disconnected or has not caught up."""
        return self._hub.is_waiting or not self._hub.connected

    def is_run_complete(self, counters: Counters) -> bool:
        """Return whether the server has announced the end, after saving. This rank's plan may be out of date."""
        return self.is_over

    @property
    def is_over(self) -> bool:
        """Whether the server has announced the end of the run, and its last parameters have been loaded."""
        return self._hub.finished and self._hub.ready is None

    def open(self, *, resumes: bool = False) -> None:
        self._hub.start()

    def begin(self, stepper: Stepper | None, counters: Counters) -> None:
        self._collector = make_collector(self, stepper, self._spec, counters)

    def step(self, counters: Counters, *, measure: bool) -> Update | None:
        time_shares.switch(time_shares.GOSSIP)
        if self._hub.finished:
            self._unsent = None  # the server would not use it, and the final parameters still have to be loaded
        update = None
        if self._unsent is not None:
            self.push(*self._unsent)
        elif self.sync_parameters(counters):
            update = self.act(counters)
        counters.progress = dict(self._hub.progress) or counters.progress
        time_shares.switch(time_shares.OTHER)
        return update

    @abstractmethod
    def sync_parameters(self, counters: Counters) -> bool:
        """Load the newest received parameters. Return False if there are none to act with, or the run has ended."""

    @abstractmethod
    def act(self, counters: Counters) -> Update | None:
        """Collect one rollout and push a contribution. Return the update if this rank computes the gradient."""

    def load_parameters(self, counters: Counters, seconds: float) -> bool:
        """Load the newest parameters if any arrive within `seconds`, and return whether they did."""
        parameters = self._hub.latest(seconds, give_up=self.setup.stopping)
        if parameters is None:
            return False
        if self._version is None:
            self._check_frozen(parameters.header.frozen)
            counters.adopt_steps(parameters.header.progress.get(self.setup.me.rank, 0))
        self.setup.flat.vector.copy_(parameters.vector)
        self._version = parameters.header.version
        counters.progress = dict(parameters.header.progress)
        return True

    def _check_frozen(self, theirs: tuple[float, ...]) -> None:
        """Raise SimulatorError unless this rank's frozen parameters are the server's, which it does not send."""
        ours = _fingerprint_frozen(self.setup)
        if all(abs(own - other) <= ROUNDING * ours[0] for own, other in zip(ours, theirs, strict=False)):
            return
        raise SimulatorError(
            f"spec.policy: learner {self.setup.me.rank} has other frozen weights than the run trains with; restore the "
            f"weights that its network or encoders loaded when the run began, or pin their revision{REFUSAL}"
        )

    def push(self, payload: Sequence[BytesLike], num_steps: int) -> None:
        """Send a contribution. Without flow-control credit it is kept, and `step` retries it before anything else."""
        assert self._version is not None
        is_sent = self._hub.push(
            payload, version=self._version, steps=num_steps, timeout=WAIT_SECONDS, give_up=self.setup.stopping
        )
        self._unsent = None if is_sent else (payload, num_steps)

    def set_plan(self, plan: RunPlan) -> None:
        super().set_plan(plan)
        self._hub.set_plan(plan)

    def stats(self) -> GossipStats:
        return self._hub.stats()

    def events(self) -> list[dict[str, Any]]:
        return self._hub.events()

    def close(self) -> None:
        self._hub.close()
