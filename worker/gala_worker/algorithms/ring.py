"""A learner's place in the ring, as its updates use it: they count their steps, and exchange the parameters."""

from __future__ import annotations

import logging
import math
import time
from contextlib import nullcontext
from functools import partial
from typing import Any, Final

from gala_worker.algorithms.base import WAIT_SECONDS, Setup
from gala_worker.algorithms.catch_up import CatchUp
from gala_worker.algorithms.progress import Progress
from gala_worker.checkpointing.state import Counters
from gala_worker.gossip.pacing import ExchangePacer, choose_share
from gala_worker.gossip.peer import GossipPeer
from gala_worker.system import time_shares
from gala_worker.transport.stats import GossipStats, Mixing

log = logging.getLogger(__name__)

START_BARRIER_SECONDS: Final = 120.0
"""The longest that a synchronous learner waits for the others at the start of a run; they may start much later."""
CAUGHT_UP_MIXES: Final = 5
"""A learner that falls far behind again within this many mixes of fetching a neighbour's state takes only its
parameters. Repeated transfers of a large state would take a slow link from the messages."""
DUE_UPDATES: Final = 10
"""A learner that exchanges only after whole updates offers at least this often, whatever CPU time that takes."""
MIN_CONTRIBUTORS: Final = math.sqrt(2)
"""The least `Ring.num_contributors` in a run of several learners, however slow. With whole rollouts, outer momentum
multiplies two learners' displacements by this factor, and the window must not learn less than they do."""
CONTRIBUTORS_DECAY: Final = 0.8
"""The share of the number of contributors that an update leaves. Another learner's steps arrive unevenly."""


class Ring:
    """One learner's gossip, from the start of its training. Owned by the learner thread."""

    def __init__(self, setup: Setup, peer: GossipPeer, counters: Counters, max_state_bytes: int | None) -> None:
        """Join the other learners at the position in `counters`. Synchronous learners wait for each other here."""
        self._setup, self._peer, self._max_state_bytes = setup, peer, max_state_bytes
        self.progress = Progress(peer, setup.me.rank, counters)
        self.events: list[dict[str, Any]] = []
        """Those for metrics.jsonl that the owner has not taken yet."""
        self.exchanges_per_update = 1
        self.last_mixing: Mixing | None = None
        """The result of the last `exchange`."""
        self._pacer = ExchangePacer()
        self._has_mixed = False
        """Whether it has mixed since its last offer."""
        self._offered_at = counters.updates - DUE_UPDATES
        self._fetch: CatchUp | None = None
        self._next_fetch = 0
        """The number of mixes from which a neighbour's state may be fetched again."""
        self._steps = self._exchanges = self._mixed_before = 0
        """The steps and offers of the present update, and `History.mixed_steps` at its start."""
        self._absent = 0.0
        """The run's learners minus its contributors."""
        peer.join(version=counters.updates, history=self.progress.history)
        gossip = peer.plan.spec.gossip
        if gossip.max_staleness is not None and gossip.max_staleness < gossip.every_updates:
            self._wait_for_start(is_first=counters.updates == 0)

    @property
    def num_contributors(self) -> float:
        """The learners that have recently trained at the same time as this one, in units of its speed; at least 1."""
        learners = self._peer.plan.spec.learners
        return min(max(MIN_CONTRIBUTORS, learners - self._absent), learners)

    @property
    def slowness(self) -> float:
        """The mean speed of the learners whose steps this one has mixed in, in units of its own; from 1 to 2."""
        return max(1.0, 1 - self._absent / self._peer.plan.spec.learners)

    @property
    def retention(self) -> float:
        """The share of the ring's recent steps that would be in the parameters at the nominal rate factors."""
        return self.progress.history.retention if self._peer.plan.spec.learners > 1 else 1.0

    @property
    def is_complete(self) -> bool:
        """Whether the run has reached its total steps."""
        return self.progress.counters.global_steps >= self._peer.plan.total_steps

    def find_progress(self, update_steps: int) -> float:
        """Return the fraction of `totalSteps` that was done before all learners' last update of this size."""
        spec = self._peer.plan.spec
        return min(1.0, max(0, self.progress.counters.global_steps - spec.learners * update_steps) / spec.total_steps)

    def now(self) -> float:
        """Return the time of the gossip's clock, in seconds."""
        return self._peer.now()

    def add_steps(self, steps: int, update_steps: int | None = None, rate_factor: float = 1.0) -> None:
        """Count steps that the parameters learn from. The arguments are those of `History.add_update`."""
        self._steps += steps
        self.progress.add_steps(steps, self._peer.plan, update_steps, rate_factor)

    def end_update(self) -> None:
        """Count an update, whose steps have been added."""
        learners, mixed_steps = self._peer.plan.spec.learners, self.progress.history.mixed_steps
        contributors = min(1 + (mixed_steps - self._mixed_before) / max(1, self._steps), 2.0 * learners)
        self._absent += (1 - CONTRIBUTORS_DECAY) * (learners - contributors - self._absent)
        self.progress.counters.updates += 1
        is_frequent = self._peer.mode.is_interleaved
        if is_frequent or self.progress.counters.updates % DUE_UPDATES == 0:  # it wakes the transport's thread
            self._setup.loop.call_soon(self._pacer.read_transport_clock)
        self.exchanges_per_update = max(1, self._exchanges) if is_frequent else 1
        self._steps, self._exchanges, self._mixed_before = 0, 0, mixed_steps

    def exchange(self, *, is_due: bool = True) -> Mixing | None:
        """Offer the parameters, if that `is_due` or affordable, and mix in what has arrived. Return the mixing, if any.

        It does nothing between the updates that `gossip.everyUpdates` selects. After a whole update, the offer is
        always due with a staleness bound or the paper's `plain-average`.
        """
        counters, spec = self.progress.counters, self._peer.plan.spec
        self.last_mixing, is_frequent = None, self._peer.mode.is_interleaved
        if counters.updates % spec.gossip.every_updates or (spec.learners == 1 and is_frequent):
            return None
        is_affordable = is_due or self._pacer.is_due(choose_share(spec.learners, is_frequent=is_frequent))
        if not is_frequent:
            is_exact = spec.gossip.max_staleness is not None or spec.gossip.mixing == "plain-average"
            if is_due := is_affordable or is_exact or counters.updates >= self._offered_at + DUE_UPDATES:
                is_affordable, self._offered_at = True, counters.updates
        if self._has_mixed and not (is_affordable or self._fetch):
            return None  # more mixing would use up the time for offers, and cut the ring here
        time_shares.switch(time_shares.GOSSIP)
        self._exchanges += is_affordable
        with self._fetch.exchanging() if self._fetch else nullcontext(), self._pacer.charging():
            own_steps = self.progress.history.total
            mixing = self.last_mixing = self._peer.exchange(
                self._setup.flat.vector,
                version=counters.updates,
                steps=counters.steps,
                is_due=is_due,
                is_affordable=is_affordable,
                give_up=self._should_give_up,
            )
        self._has_mixed = mixing is not None and not is_affordable
        if self._fetch and self._fetch.finish():
            self._fetch = None
        if mixing is not None:
            self.progress.refresh()
            if mixing.is_replacement:
                self._catch_up(mixing.peers[0], own_steps)
        self.answer_state_requests()
        time_shares.switch(time_shares.OTHER)
        return mixing

    def answer_state_requests(self) -> None:
        """Send the learner's state to those that have asked, unless it still awaits one that fits its parameters."""
        if not (self._fetch and self._fetch.is_untrained):
            self._peer.answer_state_requests(self._setup.make_state)

    def close(self) -> None:
        """End a fetch that is under way."""
        if self._fetch:
            self._fetch.cancel()

    def _catch_up(self, source: int, own_steps: int) -> None:
        """Start to fetch the rest of the state of a peer whose parameters have replaced ones of `own_steps` steps."""
        peer, steps = self._peer, self.progress.history.total
        if self._fetch or (mixes := peer.stats().mixes) < self._next_fetch:
            return
        self._next_fetch = mixes + CAUGHT_UP_MIXES
        log.info("taking rank %d's state of %s steps in place of one of %s", source, f"{steps:,}", f"{own_steps:,}")
        self.events.append({"event": "caught-up", "peer": source, "fromSteps": own_steps, "toSteps": steps})
        seconds = peer.plan.spec.gossip.peer_timeout_seconds
        self._fetch = CatchUp(self._setup, self.progress.history, own_steps)
        self._fetch.start(partial(peer.fetch_state, seconds, max_bytes=self._max_state_bytes, source=source))

    def _should_give_up(self) -> bool:
        """Return whether to stop waiting for neighbours. Also answers state requests, since one may be blocked."""
        self.answer_state_requests()
        return self._setup.stopping()

    def _wait_for_start(self, *, is_first: bool) -> None:
        """Wait until all learners have started and the planned neighbours are connected.

        Otherwise the first learner would make its first updates alone and stay ahead by that many for good. The news
        that a learner has started spreads with the progress counts: a learner that knows of all makes an update, whose
        message passes the news on. A restarted learner waits only for the current ring, which bypasses absent learners.
        """
        peer, plan = self._peer, self._peer.plan
        me = plan.learner(self._setup.me.rank)
        until = time.monotonic() + (START_BARRIER_SECONDS if is_first else plan.spec.gossip.peer_timeout_seconds)

        def is_ready(stats: GossipStats) -> bool:
            if not is_first:
                return bool(stats.in_peers and stats.out_peers)
            has_all_begun = peer.progress().keys() >= set(plan.ranks)
            return has_all_begun and stats.in_peers == me.in_peers and stats.out_peers == me.out_peers

        while time.monotonic() < until and not self._should_give_up():
            if peer.wait(is_ready, WAIT_SECONDS):
                return
