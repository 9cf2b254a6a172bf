"""The learner's interface to gossip: offer parameters, mix the neighbours' parameters, and read statistics.

    peer = GossipPeer(rank, plan, schema.hash, schema.num_elements, transport=..., incarnation=...)
    peer.start(); state = peer.fetch_state(10.0); peer.join()
    while training:
        ...one update...
        mixing = peer.exchange(vector, version=updates, steps=steps)    # in place; None = nothing to mix
        peer.answer_state_requests(make_state)
    peer.close()

`neighbourhood`, `in_peers` and `out_peers` manage the edges, `rules` decides when and how to mix, `history` whether a
message may be mixed, `relay` stands in for a late learner, `bootstrap` fetches a neighbour's state, and `copies`
moves parameters to and from a GPU. All network I/O is in the transport.
"""

from __future__ import annotations

import contextlib
import math
import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Any, Final

import torch
from torch import Tensor

from gala import names
from gala.formats.mode import Mode
from gala.placement import pods
from gala.plan import NO_ADDRESS, RunPlan
from gala.spec.gossip import choose_default_limit
from gala_worker.gossip.bootstrap import StateFetcher
from gala_worker.gossip.buffers import Buffers, ParameterSnapshot, ReceivedMessage
from gala_worker.gossip.copies import Copies, GpuCopies
from gala_worker.gossip.history import History
from gala_worker.gossip.mixing import Distance, sum_squares
from gala_worker.gossip.neighbourhood import Neighbourhood
from gala_worker.gossip.out_peers import OutEdge
from gala_worker.gossip.pacing import ByteBudget
from gala_worker.gossip.relay import Held, Relay
from gala_worker.gossip.rules import AverageRule, MessageWeight, MixingRule, PushSumRule, TakenMessages
from gala_worker.transport.base import Transport
from gala_worker.transport.membership import Identity
from gala_worker.transport.messages import Leaving, Precision, Progress, Reason, StateRequest
from gala_worker.transport.stats import GossipStats, Mixing
from gala_worker.transport.timeouts import POLL_SECONDS

MAX_STATE_CANDIDATES: Final = 16
"""The maximum number of ranks that a starting learner asks for their state."""
FIRST_RANKS: Final = 4
"""The candidates reserved for the lowest ranks. A run grows by adding higher ranks, so these are the oldest."""
MEASURE_EVERY: Final = 10
"""Mixings per measurement of the disagreement, which costs several times as much as mixing."""
SLOW_LINK_OFFERS: Final = 2
"""If a message on the run's slowest link takes longer than this many offers, none is queued: most would be replaced."""
CLOSE_SECONDS: Final = 1.0
"""The timeout for a graceful close."""


class GossipPeer:
    """One learner's gossip endpoint. Thread-safe, but only the learner thread may offer and mix."""

    def __init__(
        self,
        rank: int,
        plan: RunPlan,
        schema_hash: str,
        num_elements: int,
        *,
        transport: Transport,
        incarnation: int,
        num_parameters: int | None = None,
        gpu: torch.device | None = None,
        on_superseded: Callable[[int], object] = lambda peer: None,
    ) -> None:
        """Set up the peer without listening or connecting.

        Args:
            num_elements: N, the length of the flat vector.
            num_parameters: P, the number of leading elements that are trainable; default N. Disagreement is measured
                over these only, because the rest (observation statistics) has another scale and would dominate it.
            gpu: the vector's device, unless that is the CPU.
            on_superseded: called on the transport thread with the rank of an out-peer that knows a newer process of
                this rank.
        """
        self._transport = transport
        self._identity = Identity(rank, incarnation, schema_hash, num_elements)
        self._condition = threading.Condition()
        precision = Precision[plan.spec.gossip.precision.upper()]

        is_local_run = transport.is_this_machine(plan.learner(rank).address.gossip)
        is_local_run &= os.environ.get(names.ENV_SHARED_MEMORY) != "0"
        local_ranks = pods.local_ranks(plan.spec, rank)
        buffers = Buffers(
            num_elements,
            precision,
            pinned=gpu is not None,
            shared=is_local_run or len(local_ranks) > 1,
            local_ranks=None if is_local_run else local_ranks,
        )
        self._copies = Copies() if gpu is None else GpuCopies(gpu, transport.call_aside)
        self._neighbours = Neighbourhood(
            plan,
            self._identity,
            transport=transport,
            condition=self._condition,
            buffers=buffers,
        )
        self._state = self._neighbours.peer_state
        self._state.on_superseded = on_superseded
        self._num_parameters = num_elements if num_parameters is None else num_parameters
        self._rule: MixingRule = (
            PushSumRule(self._neighbours)
            if self._state.push_sum
            else AverageRule(self._neighbours, self._num_parameters)
        )
        self.relay = Relay(self._neighbours, self._forward)
        self._budget = ByteBudget(transport.now)
        is_free = is_local_run or names.ENV_HOST_RANKS in os.environ  # the default is for clouds, which bill traffic
        self._default_bytes_per_second = math.inf if is_free else choose_default_limit(plan.spec.algorithm)
        self._distance = Distance(0.0, 0.0)
        self._mixes = self._skips = self._offers = self._withheld_offers = 0
        self._seconds = self._waited_seconds = 0.0
        self._offered_at = -math.inf
        self._last: Mixing | None = None
        self._started = False
        self.is_waiting = False
        """Whether the learner is blocked by its staleness bound. Any thread may read it."""
        self.history: History | None = None
        """The history of the vector, to which the learner adds its updates. With None, every message is mixed."""
        self.plan = plan
        """The learner's newest plan. The transport adopts it a little later."""

    @property
    def mode(self) -> Mode:
        """The learner's mode. Until it is set, that of the first plan with default traits."""
        return self._state.mode

    @mode.setter
    def mode(self, mode: Mode) -> None:
        self._state.mode = mode

    # ---------------------------------------------------------------- start and end

    def start(self, *, resumes: bool = False) -> None:
        """Start listening, so that in-peers can push to this learner.

        Args:
            resumes: whether this learner is restoring a checkpoint. If so, early state requests are told to retry.

        Raises: GossipError if the address cannot be bound.
        """
        state, members = self._state, self._state.membership
        state.resumes = resumes
        address = state.plan.learner(state.rank).address.gossip
        self._transport.serve(address, self._neighbours, members.heartbeat / 2)
        self._started = True

    def fetch_state(
        self,
        timeout_seconds: float,
        give_up: Callable[[], bool] = lambda: False,
        *,
        is_behind: bool = False,
        max_bytes: int | None = None,
        source: int | None = None,
    ) -> bytes | None:
        """Return a live learner's state, or None if no learner supplies one in time.

        In-peers are asked first and the run's lowest ranks last.

        Args:
            timeout_seconds: the time for retrying learners that are busy or slow. A learner without a checkpoint also
                retries those that are restoring one and, after the run's first plan, those that are unreachable or do
                not know the plan yet, because their state is better than a fresh initialisation.
            give_up: polled several times a second.
            is_behind: treat this learner's checkpoint as too old to count.
            max_bytes: the largest state to accept. The default has room for the parameters, the optimiser state, and
                the extra state of a recurrent or normalising policy.
            source: the only rank to ask, and to retry only while it is busy.
        """
        plan, rank = self._state.plan, self._state.rank
        learner = plan.learner(rank)
        order = dict.fromkeys(
            (*learner.in_peers, *learner.out_peers, *sorted(plan.ranks, key=lambda peer: abs(peer - rank)))
        )
        pending = {each.rank for each in plan.learners if each.address == NO_ADDRESS}
        others = [peer for peer in order if peer != rank and peer not in pending]
        near, first = others[: MAX_STATE_CANDIDATES - FIRST_RANKS], sorted(others)[:FIRST_RANKS]
        candidates = list(dict.fromkeys((*near, *first))) if source is None else {source} & set(others)
        request = StateRequest(plan.run_uid, rank, self._identity.schema_hash, self._identity.incarnation)
        max_bytes = max_bytes or 16 * 4 * self._identity.num_elements + (64 << 20)
        addresses = [plan.learner(peer).address.gossip for peer in candidates]
        retry_on = {Reason.TOO_BUSY}
        if source is None and (is_behind or not self._state.resumes):
            retry_on |= {Reason.RESUMING, Reason.NOT_MY_PEER} if plan.epoch > 0 else {Reason.RESUMING}
        fetcher = StateFetcher(self._transport, request, max_bytes, retry_on=retry_on)
        state = fetcher.fetch(addresses, timeout_seconds, give_up)
        self._state.has_started |= state is not None
        return state

    def join(self, *, version: int = 0, history: History | None = None) -> None:
        """Open the edges to the out-peers.

        Args:
            version: the update count of the restored or fetched state. If positive, state requests are served.
            history: that of the vector. With it, the relay starts, and works while the `mode` has one.
        """
        with self._condition:
            self._state.version = version
        self._transport.call_soon(self._neighbours.join)
        if history is not None:
            self.history, self.relay.steps = history, history.total
            self.relay.start()

    def set_plan(self, plan: RunPlan) -> None:
        """Reconfigure the topology for a newer plan. Ignores older plans and plans of other runs. Thread-safe."""
        self.plan = plan
        self._transport.call_soon(lambda: self._neighbours.set_plan(plan))

    def close(self, graceful: bool = True, *, is_finished: bool | None = None) -> None:
        """Close all streams, after sending leave messages if `graceful`. Idempotent.

        Returns quickly, except that a state transfer in progress gets a few seconds to complete. The
        messages say whether the run `is_finished`; by default, whether the known steps have reached its total.
        """
        if not self._started:
            return
        self._started = False
        self.relay.close()
        finished = self.global_steps() >= self.plan.total_steps if is_finished is None else is_finished
        why = (Leaving.FINISHED if finished else Leaving.STOPPED) if graceful else None
        self._transport.call_soon(lambda: self._neighbours.leave(why))
        self._transport.close(CLOSE_SECONDS if graceful else 0.0)

    # ---------------------------------------------------------------- every update

    def exchange(
        self,
        vector: Tensor,
        *,
        version: int,
        steps: int,
        is_due: bool = True,
        is_affordable: bool = True,
        give_up: Callable[[], bool] = lambda: False,
    ) -> Mixing | None:
        """Call `offer` and `mix`. A late learner first continues from the last message that its relay has forwarded.

        A rolling window exchanges every few optimiser steps. It mixes first, which passes news on a round sooner.

        Args:
            version: raised above the last one if necessary.
            is_due: offer unless `gossip.maxBytesPerSecond` is set and forbids it.
            is_affordable: the CPU time allows an offer that is not due.
        """
        is_frequent, mixing = self.mode.is_interleaved, None
        with self.relay.paused() as held:
            version = max(version, self._state.version + 1)
            rejoined = None if held is None else self._rejoin(vector, held)
            if is_frequent:
                mixing = self.mix(vector)
            is_due |= rejoined is not None  # the next forwarded message will lack this learner's steps
            if (is_due or is_affordable) and self._may_send(is_due=is_due):
                now, before = self._transport.now(), self._offered_at
                self._offered_at, keeps_up = now, self._state.delay.estimate(now) <= SLOW_LINK_OFFERS * (now - before)
                queues = (keeps_up and not is_frequent) or rejoined is not None
                self.offer(vector, version=version, steps=steps, give_up=give_up, queues=queues)
                self._offers += 1
            else:
                self._withheld_offers += is_due or is_affordable
                if is_frequent:
                    self._forget_offers()
                else:
                    self._state.version = version
            if not (is_frequent or rejoined):
                mixing = self.mix(vector, give_up)
            self.relay.steps = 0 if self.history is None else self.history.total
        return rejoined if rejoined and (rejoined.is_replacement or not mixing) else mixing

    def _forget_offers(self) -> None:
        with self._condition:
            self._rule.forget_offers()

    def _may_send(self, *, is_due: bool) -> bool:
        """Return whether the limit in bytes allows a message. The default one never holds back one that is due."""
        gossip = self._state.plan.spec.gossip
        is_paid = self._budget.allows(gossip.max_bytes_per_second or self._default_bytes_per_second)
        return is_paid or (is_due and gossip.max_bytes_per_second is None) or gossip.max_staleness is not None

    def offer(
        self,
        vector: Tensor,
        *,
        version: int,
        steps: int,
        give_up: Callable[[], bool] = lambda: False,
        queues: bool = True,
    ) -> None:
        """Queue the parameters for this round's out-peers, with one copy.

        Does not block, except in synchronous mode: there it first waits up to `peerTimeoutSeconds` for the previous
        offer to leave the queue.

        Args:
            vector: [N] float32; may be modified once this returns. With push-sum and bfloat16 messages, their
                rounding error is added to it.
            version: this learner's update count, or a finer count; must increase with each call.
            steps: the number of steps that this learner has taken.
            give_up: polled several times a second while waiting.
            queues: if False, leave out the out-peers that have not taken the last offer. A queued message costs a copy
                and wakes threads in both processes, which is wasted if the next offer follows soon.
        """
        began = time.perf_counter()
        state = self._state
        self._wait(self._rule.may_offer, give_up)
        with self._condition:
            state.known_progress[state.rank] = max(steps, state.known_progress.get(state.rank, 0))
            round, edges = self._begin_round(version, queues=self._rule.may_queue(is_useful=queues))
            snapshot = self._rule.new_snapshot() if self._rule.has_receiver(edges) else None
        if snapshot is not None:
            self._copies.fill(snapshot, vector)
            snapshot.version, snapshot.round, snapshot.taken_at = version, round, self._transport.now()
            snapshot.history = {} if self.history is None else dict(self.history.steps)
            snapshot.retention = 0.0 if self.history is None else self.history.retention
            with self._condition:
                carriers = self._rule.enqueue(snapshot, edges)
            self._budget.charge(len(carriers) * self._state.membership.message_bytes)
            self._copies.when_filled(lambda: self._announce(carriers))
            self._rule.keep_rounding_error_(vector, snapshot.buffer.dtype, len(carriers))
        self._seconds += time.perf_counter() - began

    def _forward(self, snapshot: ParameterSnapshot) -> None:
        """Offer the relay's copy of a message to the out-peers that have taken the last one. On the relay's thread."""
        if not self._may_send(is_due=True):
            return
        with self._condition:
            snapshot.version, snapshot.taken_at = self._state.version + 1, self._transport.now()
            snapshot.round, edges = self._begin_round(snapshot.version, queues=False)
            for edge in edges:
                edge.outbox.put(snapshot)
        self._budget.charge(len(edges) * self._state.membership.message_bytes)
        self._announce(edges)

    def _begin_round(self, version: int, *, queues: bool) -> tuple[int, Sequence[OutEdge]]:
        """Return the round of an offer, and its edges. The caller holds the lock."""
        round, routes = self._rule.begin(version), self._neighbours.out_peers.routes
        self._state.version = version
        edges = routes[round % len(routes)]
        return round, [edge for edge in edges if queues or (edge.session is not None and edge.session.is_idle())]

    def _announce(self, carriers: Sequence[OutEdge]) -> None:
        """Let the streams of these edges send the message that they have been given. Thread-safe."""
        now = self._transport.now()
        for edge in carriers:
            if (session := edge.session) is not None:
                session.on_offer(now)

    def mix(self, vector: Tensor, give_up: Callable[[], bool] = lambda: False) -> Mixing | None:
        """Mix the in-peers' messages into the vector in place. Return the mixing's record, or None if none was mixed.

        `rules` has the arithmetic. Push-sum may change the vector even if the result is None.

        If the staleness bound requires it, this waits up to `peerTimeoutSeconds` for messages. An in-peer that times
        out is not waited for again until its next message.

        Args:
            vector: [N] float32.
            give_up: polled several times a second while waiting. If it returns True, the available messages are mixed.
        """
        began = time.perf_counter()
        try:
            self._poll_mailboxes()
            self._wait(self._rule.may_mix, give_up)
            self._rule.settle_(vector, self.history)
            with self._condition:
                taken = self._rule.take()
            mixing = self._use(vector, taken) if taken else None
            self._skips += mixing is None
            return mixing
        finally:
            self._seconds += time.perf_counter() - began

    def _wait(self, predicate: Callable[[], bool], give_up: Callable[[], bool]) -> None:
        with self._condition:
            if predicate():
                return
        began = time.perf_counter()
        self.is_waiting = True
        until = self._transport.now() + self._state.membership.timeout
        with self._awaiting_messages():
            while not give_up():
                remaining = until - self._transport.now()
                if remaining <= 0:
                    with self._condition:
                        self._rule.mark_timed_out()
                    break
                if self._transport.wait(self._condition, predicate, min(remaining, POLL_SECONDS)):
                    break
        self.is_waiting = False
        self._waited_seconds += time.perf_counter() - began

    def answer_state_requests(self, make_state: Callable[[], bytes]) -> None:
        """Send `make_state()` to the learners that have requested it. Nearly free if there are no requests."""
        neighbours = self._neighbours
        if not neighbours.state_requests:
            return
        began = time.perf_counter()
        with self._condition:
            answers = list(neighbours.state_requests.values())
            neighbours.state_requests.clear()
        state = make_state()
        for answer in answers:
            self._transport.call_soon(lambda answer=answer: answer(state))  # type: ignore[misc]
        self._seconds += time.perf_counter() - began

    # ---------------------------------------------------------------- progress and statistics

    def now(self) -> float:
        """Return the time of the transport's clock, in seconds."""
        return self._transport.now()

    def progress(self) -> dict[int, int]:
        """Return the known step counts, by rank."""
        return self._state.progress()

    @property
    def finished_at(self) -> int:
        """See `PeerState.finished_at`."""
        return self._state.finished_at

    def global_steps(self) -> int:
        """Return the known total of all learners' steps."""
        with self._condition:
            return sum(self._state.known_progress.values())

    def merge_progress(self, progress: Progress) -> None:
        """Merge step counts from a checkpoint or a neighbour's state."""
        self._state.merge_progress(progress)

    def stats(self) -> GossipStats:
        """Return a consistent snapshot of the statistics."""
        with self._condition:
            last, in_edges = self._last, self._neighbours.in_peers.edges
            transit = {rank: edge.session.transit.seconds for rank, edge in in_edges.items() if edge.session}
            return GossipStats(
                mixes=self._mixes,
                skips=self._skips,
                seconds=self._seconds,
                waited_seconds=self._waited_seconds,
                staleness_updates=last.staleness_updates if last else 0,
                staleness_seconds=last.staleness_seconds if last else 0.0,
                disagreement=self._distance.disagreement,
                relative_disagreement=self._distance.relative,
                in_peers=tuple(sorted(transit)),
                out_peers=self._neighbours.out_peers.ranks,
                edges=self._neighbours.edge_stats(),
                refusals=self._state.event_log.counts,
                weight=self._state.account.weight,
                unreachable_peers=self._neighbours.find_unreachable(),
                transit_seconds=transit,
                message_bytes=self._state.membership.message_bytes,
                offers=self._offers,
                withheld_offers=self._withheld_offers,
            )

    def events(self) -> list[dict[str, Any]]:
        """Return the events since the last call, oldest first: peer-gone, peer-back, ring and refused."""
        return self._state.event_log.drain()

    def wait(self, predicate: Callable[[GossipStats], bool], seconds: float) -> bool:
        """Block until the statistics satisfy the predicate. Return False on timeout."""
        with self._awaiting_messages():
            return self._transport.wait(self._condition, lambda: predicate(self.stats()), seconds)

    # ---------------------------------------------------------------- mailboxes

    def _poll_mailboxes(self) -> None:
        now = self._transport.now()
        for session in self._neighbours.in_peers.live():
            session.poll_mailbox(now)

    @contextlib.contextmanager
    def _awaiting_messages(self) -> Iterator[None]:
        """Make in-peers signal messages on their streams for the duration, and collect what they already posted."""
        in_peers = self._neighbours.in_peers
        in_peers.add_waiters(+1)
        try:
            self._poll_mailboxes()  # after setting the flag, or a message posted in between would be missed
            yield
        finally:
            in_peers.add_waiters(-1)

    # ---------------------------------------------------------------- mixing; the lock is not held

    def _use(self, vector: Tensor, taken: TakenMessages) -> Mixing | None:
        """Let the rule mix the messages that it selects, and release them all."""
        if self.history is not None:
            self.history.delay_seconds = self._state.delay.estimate(self._transport.now())
        (used, replaces), mixing = self._rule.select(taken, self.history), None
        if used:
            edges, messages = [edge for edge, _ in used], [self._load(message) for _, message in used]
            if self._mixes % MEASURE_EVERY == 0:
                self._measure_distance(vector, [message.buffer for message in messages])
            shares = self._rule.apply_(vector, messages, self.history, replaces=replaces)
            mixing = self._record([edge.rank for edge in edges], messages, shares, replaces=replaces)
        with self._condition:
            for edge, message in taken:
                edge.inbox.release(message)
            self._rule.on_mixed()
            if replaces:
                self._rule.forget_offers()
        return mixing

    def _rejoin(self, vector: Tensor, held: Held) -> Mixing:
        """Continue from the relay's last message."""
        assert self.history is not None
        assert isinstance(self._rule, AverageRule)
        snapshot = self._load(held.snapshot)
        self._measure_distance(vector, [snapshot.buffer])
        self.history.delay_seconds = self._state.delay.estimate(self._transport.now())
        share, replaces = self._rule.rejoin_(vector, snapshot, held.peer, self.history, was_late=self.relay.was_late)
        self._forget_offers()
        return self._record([held.peer], [held.message], [share], replaces=replaces)

    def _load[Source: (ParameterSnapshot, ReceivedMessage)](self, source: Source) -> Source:
        buffer = self._copies.load(source)
        return source if buffer is source.buffer else replace(source, buffer=buffer)

    def _measure_distance(self, vector: Tensor, others: Sequence[Tensor]) -> None:
        squares = sum_squares(vector[: self._num_parameters], [other[: self._num_parameters] for other in others])
        self._copies.read(squares, lambda read: setattr(self, "_distance", Distance.from_squares(read)))

    def _record(
        self,
        peers: Sequence[int],
        messages: Sequence[ReceivedMessage],
        shares: Sequence[MessageWeight],
        *,
        replaces: bool,
    ) -> Mixing:
        now, version = self._transport.now(), self._state.version
        mixing = Mixing(
            peers=tuple(peers),
            versions=tuple(message.version for message in messages),
            incarnations=tuple(message.incarnation for message in messages),
            weights=tuple(None if self._state.push_sum else share.weight for share in shares),
            own_versions=tuple(share.own_version for share in shares),
            staleness_updates=max(0, *(version - message.updates_then for message in messages)),
            staleness_seconds=max(message.age_seconds + now - message.began_at for message in messages),
            disagreement=self._distance.disagreement,
            relative_disagreement=self._distance.relative,
            is_replacement=replaces,
        )
        with self._condition:
            self._mixes, self._last = self._mixes + 1, mixing
        return mixing
