"""The rules of `spec.gossip.mixing`: when a learner mixes, which messages it uses, and which edges get its offers.

`AverageRule` averages once every counted in-peer has sent a message. `PushSumRule` mixes whatever has arrived, by
weight. `GossipPeer` holds the lock for all calls except the in-place tensor methods, whose names end in an underscore.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from gala_worker.gossip.buffers import ParameterSnapshot, ReceivedMessage
from gala_worker.gossip.history import History, Standing
from gala_worker.gossip.in_peers import InEdge
from gala_worker.gossip.mixing import average_, keep_remainder_, mix_
from gala_worker.gossip.neighbourhood import Neighbourhood
from gala_worker.gossip.out_peers import OutEdge
from gala_worker.gossip.push_sum import PushSumOutbox, max_weight, push_sum_mix_

TakenMessages = Sequence[tuple[InEdge, ReceivedMessage]]


class MessageWeight(NamedTuple):
    """The contribution of one message to a mixing."""

    weight: float | None = None
    """Its weight in the new parameters."""
    own_version: int | None = None
    """The version of the earlier local offer that it was compared with; None for the current parameters."""


LATE_WEIGHT = 1 / 2
"""The factor on a late message's weight. Correcting a difference that is one exchange old overshoots, because the
neighbour has corrected it too. Two learners would oscillate forever at a factor of 1, and a long ring above 2/3."""
MAX_WAITED_EXCHANGES = 16
"""Without the relay, a frequent exchange weighs a message by the square root of the exchanges since the last one, up to
this many. The square root gives a slow learner of three the share of the model that whole rollouts give it."""
LATE_BOOSTS = (2, 4)
"""The factors on a late learner's change if its data may differ: at first, and while it stays late. Only one message
carries that change, and the ring keeps about half of it."""
MAX_LAG_PERIODS = 8
"""The most periods that a learner rewinds to match a lagging in-peer. An in-peer that is further behind has just joined
and will catch up by itself."""
FIRST_PERIOD = 1000
"""The period at which learners that start a run together begin counting. A later joiner counts from 0 until it learns
the current round, which puts it too far behind for any peer to rewind to it."""


class MixingRule(ABC):
    """The base of both rules: tracks rounds, staleness, and the in-peers to wait for."""

    def __init__(self, neighbours: Neighbourhood) -> None:
        self._state = neighbours.peer_state
        self._in_peers = neighbours.in_peers
        self._out_peers = neighbours.out_peers
        self._round = 0
        """The round of the last offer. It is independent of the version, so learners that start together agree."""
        self._offered = 0
        """The highest round offered so far."""
        self._is_new_round = True
        self._mixed_version: int | None = None
        self._mixed_rounds: dict[int, int] = {}
        """Synchronous mode: by in-peer, the round of its last mixing, or the message's round if that was later."""
        self._first = 0
        """The earliest version from which staleness is counted."""

    @property
    def _bound(self) -> int | None:
        return self._state.plan.spec.gossip.max_staleness

    @property
    def _is_synchronous(self) -> bool:
        """Whether the learner waits for every exchange."""
        return self._bound is not None and self._bound < self._state.plan.spec.gossip.every_updates

    def may_queue(self, *, is_useful: bool) -> bool:
        """Return whether an offer may wait behind one that its out-peer has not taken.

        It is then mixed one update later, and so are the following ones. `plain-average` does not correct for that, and
        would undo a third of the ring's progress instead of a fifth. With a bound, a peer may be waiting for the offer.
        """
        return (is_useful and self._state.plan.spec.gossip.mixing != "plain-average") or self._bound is not None

    @property
    def _is_one_peer(self) -> bool:
        """Whether the topology is time-varying, so that each in-peer pushes only in some rounds."""
        return self._state.plan.spec.topology.type == "OnePeerExponential"

    def _due(self) -> list[InEdge]:
        """Return the in-peers that this round waits for in synchronous mode.

        These are the counted in-peers that push in this round, except those already mixed in this period. Such a
        message came early because its predecessor was lost or sent to another rank. Waiting for one more would leave
        this learner a round behind forever, and its out-peers waiting for it.
        """
        members, edges = self._state.membership, self.counted_in_peers()
        if self._is_one_peer:
            rank = members.in_peer_of_round(self._round)
            edges = [edge for edge in edges if edge.rank == rank]
        rounds = ((edge, self._mixed_rounds.get(edge.rank)) for edge in edges)
        return [edge for edge, last in rounds if last is None or not 0 <= self._round - last < members.period]

    def _has_all_due(self) -> bool:
        return all(edge.inbox.is_fresh for edge in self._due())

    def _select_for_round(self, edges: Sequence[InEdge]) -> list[InEdge]:
        """Return the edges to mix now in synchronous mode, and resynchronise the round.

        An edge is selected if it is due, or its message is from this round or an earlier one. Other early messages
        wait for their round, since mixing two at once would leave a later round without one.

        The due messages show whether this learner is in step. If they are more than a period ahead, it has joined a
        running ring and skips forward. If they are behind, it ran ahead while it had no in-peer to wait for, so it
        rewinds without offering twice for the same round.
        """
        due, now, period = self._due(), self._round, self._state.membership.period
        taken = [edge for edge in edges if edge in due or (edge.inbox.round is not None and edge.inbox.round <= now)]
        rounds = [edge.inbox.round for edge in due if edge.inbox.round is not None]
        slowest = min(rounds, default=now)
        if slowest > now + period or now - MAX_LAG_PERIODS * period <= slowest < now:
            self._round = slowest
        for edge in taken:
            if edge.inbox.round is not None:
                self._mixed_rounds[edge.rank] = max(self._round, edge.inbox.round)
        return taken

    def begin(self, version: int) -> int:
        """Start the offer of `version` and return its round. The first version may be any number."""
        every = self._state.plan.spec.gossip.every_updates
        if self._mixed_version is None:
            self._mixed_version = self._first = version - every
        if not self._state.has_started:
            self._round = FIRST_PERIOD * self._state.membership.period
        self._round += 1
        self._is_new_round, self._offered = self._round > self._offered, max(self._round, self._offered)
        self._state.has_started = True
        return self._round

    def counted_in_peers(self) -> list[InEdge]:
        """Return the connected in-peers that have an unmixed message or sent a valid one within the timeout."""
        oldest = self._state.now() - self._state.membership.timeout
        return [
            edge
            for edge in self._in_peers.edges.values()
            if edge.session is not None and (edge.inbox.is_fresh or edge.valid_at > oldest)
        ]

    def mark_timed_out(self) -> None:
        """Stop waiting for the peers that caused a timeout, until they respond again."""
        # In-peers need no flag: `counted_in_peers` already excludes one that was silent for the whole timeout.
        for edges in self._out_peers.routes:
            for edge in edges:
                edge.outbox.timed_out = edge.outbox.is_waiting

    def may_offer(self) -> bool:
        """Return whether the learner can offer without displacing a message that must be delivered."""
        # In synchronous mode a queued message must not be replaced or skipped. The wait comes before the offer, not
        # before the mixing, where two learners that had both taken nothing would deadlock.
        outboxes = (edge.outbox for edges in self._out_peers.routes for edge in edges)
        return not self._is_synchronous or not any(outbox.is_waiting and not outbox.timed_out for outbox in outboxes)

    def select(self, taken: TakenMessages, history: History | None) -> tuple[TakenMessages, bool]:
        """Return the messages to use, and whether they replace the vector.

        Those near its `history` are mixed, unless one is far ahead: the one furthest ahead then replaces it.
        """
        near: list[tuple[InEdge, ReceivedMessage]] = []
        ahead = near.copy()
        for edge, message in taken:
            if history is None or not message.history:
                near.append((edge, message))
            elif self._state.mode.relay and not history.weigh(message.history):
                continue  # this learner's own parameters, which relays have passed around the ring
            elif (standing := history.compare(message.history, edge.rank)) is not Standing.BEHIND:
                (near if standing is Standing.NEAR else ahead).append((edge, message))
        if ahead or len(near) < len(taken):
            self.skip([message for edge, message in taken if ahead or (edge, message) not in near])
        return ([max(ahead, key=lambda found: sum(found[1].history.values()))], True) if ahead else (near, False)

    def apply_(
        self, vector: Tensor, messages: Sequence[ReceivedMessage], history: History | None, *, replaces: bool
    ) -> Sequence[MessageWeight]:
        """Mix the selected messages into the vector [N] and its history, and return each one's weight."""
        if history is None:
            return self.blend_(vector, messages)
        if replaces:
            vector.detach().copy_(messages[0].buffer)
            history.replace(messages[0].history)
            return [MessageWeight(1.0)]
        shares, before = self.blend_(vector, messages, history), history.total
        for message in messages:  # an earlier release sends no history, and is taken to be up to date
            history.merge(message.history or self._state.progress())
        history.mixed_steps += history.total - before
        history.mix_retention(before, zip([share.weight or 0.0 for share in shares], messages, strict=True))
        return shares

    def on_mixed(self) -> None:
        """Record that the taken messages have been mixed."""
        self._mixed_version = self._state.version

    @abstractmethod
    def has_receiver(self, edges: Sequence[OutEdge]) -> bool:
        """Return whether any edge would carry this offer. If not, the parameters need not be copied."""

    def new_snapshot(self) -> ParameterSnapshot:
        """Return a snapshot for the caller to fill and `enqueue`."""
        return self._state.buffers.pool.acquire()

    @abstractmethod
    def enqueue(self, snapshot: ParameterSnapshot, edges: Sequence[OutEdge]) -> list[OutEdge]:
        """Queue the snapshot on the eligible edges and return them."""

    def keep_rounding_error_(self, vector: Tensor, dtype: torch.dtype, copies: int) -> None:  # noqa: B027 push-sum only
        """Add to the vector [N] the error of rounding `copies` enqueued messages to `dtype`."""

    @abstractmethod
    def may_mix(self) -> bool:
        """Return whether the staleness bound lets the learner continue without waiting for a message."""

    @abstractmethod
    def take(self) -> TakenMessages:
        """Remove and return the messages to mix now."""

    def settle_(self, vector: Tensor, history: History | None = None) -> None:  # noqa: B027 push-sum only
        """Add reclaimed messages to the vector [N], unless they are far from its `history`."""

    def skip(self, messages: Sequence[ReceivedMessage]) -> None:  # noqa: B027 push-sum only
        """Account for taken messages that are not mixed."""

    def forget_offers(self) -> None:  # noqa: B027 averaging only
        """Stop comparing messages with earlier offers, and average them plainly until there are new ones."""

    @abstractmethod
    def blend_(
        self, vector: Tensor, messages: Sequence[ReceivedMessage], history: History | None = None
    ) -> Sequence[MessageWeight]:
        """Mix the messages into the vector [N] and return each one's weight."""


class AverageRule(MixingRule):
    """Averaging: x <- x + sum of (m_j - o_j) / (1 + number of messages), once every counted in-peer has sent one.

    o_j is this learner's vector at the time that j sent m_j. `plain-average` uses x instead, so that every late message
    undoes part of what the learner has learned since. A rolling window's frequent exchanges use x too, and with the
    relay they mix whatever has arrived.
    """

    def __init__(self, neighbours: Neighbourhood, num_parameters: int) -> None:
        super().__init__(neighbours)
        self._num_parameters = num_parameters
        self._before: ParameterSnapshot | None = None
        self._newest: ParameterSnapshot | None = None
        """The last two offers. Keeping older ones would correct longer delays but cost more memory."""
        self._blends = 0
        """The mixings since the last offer, unless exchanges are frequent."""

    @property
    def _is_frequent(self) -> bool:
        return self._state.mode.is_interleaved

    def has_receiver(self, edges: Sequence[OutEdge]) -> bool:
        return self._is_new_round and bool(edges)

    def new_snapshot(self) -> ParameterSnapshot:
        if self._is_frequent:
            self.forget_offers()
        self._before, self._newest = self._newest, None  # first, so that the new snapshot reuses the memory
        return super().new_snapshot()

    def enqueue(self, snapshot: ParameterSnapshot, edges: Sequence[OutEdge]) -> list[OutEdge]:
        carriers = [edge for edge in edges if edge.session is not None]
        for edge in carriers:
            edge.outbox.put(snapshot)
        self._newest, self._blends = snapshot, 0
        return carriers

    def forget_offers(self) -> None:
        self._before = self._newest = None

    def may_mix(self) -> bool:
        return not self._is_overdue() or self._has_all()

    def _has_all(self) -> bool:
        if self._is_synchronous:
            return self._has_all_due()
        counted = self.counted_in_peers()
        needs_one = self._is_one_peer or (self._is_frequent and self._state.mode.relay)
        return not counted or (any if needs_one else all)(edge.inbox.is_fresh for edge in counted)

    def _is_overdue(self) -> bool:
        if self._bound is None or self._mixed_version is None:
            return False
        return self._state.version - self._mixed_version > self._bound

    def take(self) -> TakenMessages:
        if not self._has_all() and not self._is_overdue():
            return []
        edges = self.counted_in_peers()
        if not edges:
            self._mixed_version = self._state.version  # staleness accrues only while there is an in-peer
        if self._is_synchronous:
            edges = self._select_for_round(edges)
        taken = [(edge, edge.inbox.take()) for edge in edges]
        return [(edge, received) for edge, received in taken if received is not None]

    def blend_(
        self, vector: Tensor, messages: Sequence[ReceivedMessage], history: History | None = None
    ) -> Sequence[MessageWeight]:
        if self._is_frequent:
            fractions = self._weigh(messages, history)
            average_(vector, [message.buffer for message in messages], fractions)
            return [MessageWeight(fraction) for fraction in fractions]
        share, self._blends = 1 / (1 + len(messages)), self._blends + 1
        offers = [self._offer_at_send_time(message) for message in messages]
        if not any(offers):
            average_(vector, [message.buffer for message in messages])
            return [MessageWeight(share)] * len(messages)
        weights = [share if offer is None else share * LATE_WEIGHT for offer in offers]
        trained, rest = slice(self._num_parameters), slice(self._num_parameters, None)
        mix_(
            vector[trained],
            [message.buffer[trained] for message in messages],
            [None if offer is None else offer.values[trained] for offer in offers],
            weights,
        )
        # Statistics are averaged plainly: adding a difference could make a variance negative.
        average_(vector[rest], [message.buffer[rest] for message in messages])
        return [
            MessageWeight(weight, None if offer is None else offer.version)
            for weight, offer in zip(weights, offers, strict=True)
        ]

    def _weigh(self, messages: Sequence[ReceivedMessage], history: History | None) -> list[float]:
        """Return the messages' shares in a frequent exchange.

        With the relay, a message weighs by its new steps. Without it the learners' data may differ, so a slow in-peer's
        rare messages weigh more. With several in-peers, the messages weigh no more in all than one would: each is older
        than the learner's last optimiser steps, so the more they weigh, the more of those steps is averaged away.
        """
        mode, factor = self._state.mode, 1.0
        if mode.mixing == "by-steps" and not mode.relay and self._mixed_version is not None:
            factor = math.sqrt(min(max(1, self._state.version - self._mixed_version), MAX_WAITED_EXCHANGES))
        weights = [history.weigh(m.history) if mode.relay and history and m.history else 1.0 for m in messages]
        if len(self._state.plan.learner(self._state.rank).in_peers) > 1 and not self._is_one_peer:
            weights = [min(1.0, weight) / len(messages) for weight in weights]
        return [factor * weight / (1 + factor * sum(weights)) for weight in weights]

    def rejoin_(
        self, vector: Tensor, held: ParameterSnapshot, sender: int, history: History, *, was_late: bool
    ) -> tuple[MessageWeight, bool]:
        """Continue from the relay's last message, with the change that the learner has made since its last offer.

        Without that offer the two are averaged by their steps. So they are after several mixings, since the change is
        then mostly the ring's own. A message that is far ahead replaces the vector.

        Returns: the message's weight, and whether it has replaced the vector.
        """
        trained, rest = slice(self._num_parameters), slice(self._num_parameters, None)
        weight, offered, share = history.weigh(held.history), self._newest, 1.0
        if history.compare(held.history, sender) is Standing.AHEAD:
            vector.detach().copy_(held.buffer)
            history.replace(held.history)
            return MessageWeight(share), True
        before = history.total
        history.merge(held.history)
        if offered is None or self._blends > 1 or not offered.is_finite():
            average_(vector, [held.buffer], [share := weight / (1 + weight)])
            history.mix_retention(before, [(share, held)])
        else:
            boost = LATE_BOOSTS[was_late] if self._state.mode.boosts_late_steps else 1
            messages, earlier = [held.buffer[trained], offered.values[trained]], [offered.values[trained], None]
            mix_(vector[trained], messages, earlier, [share, 1 - boost])
            if boost == 1 or not self._is_frequent:
                vector[rest].detach().copy_(held.buffer[rest])
            else:  # the ring's statistics would otherwise lack this learner's observations
                average_(vector[rest], [held.buffer[rest]], [1 / boost])
            history.mix_retention(before, [(share, held), (-boost, offered)])
        return MessageWeight(share), False

    def _offer_at_send_time(self, message: ReceivedMessage) -> ParameterSnapshot | None:
        """Return this learner's offer that is nearest in time to the message's, or None if x should be used."""
        if self._state.mode.mixing != "average" or self._is_synchronous:  # synchronous messages all belong to one round
            return None
        offers, now = [offer for offer in (self._newest, self._before) if offer is not None], self._state.now()
        if offers and offers[0].version == self._state.version:  # x itself
            now = offers.pop(0).taken_at
        sent_at = message.began_at - message.age_seconds
        if offers and self._state.version > offers[-1].version + self._state.plan.spec.gossip.every_updates:
            sent_at -= message.network_seconds  # offers are being skipped, so the link may be slow
        nearest = min([None, *offers], key=lambda offer: abs(sent_at - (offer.taken_at if offer else now)))
        return nearest if nearest and nearest.is_finite() else None


class PushSumRule(MixingRule):
    """Push-sum: z <- (w z + sum of w_j z_j) / (w + sum of w_j) over the messages that have arrived. See `push_sum`."""

    def has_receiver(self, edges: Sequence[OutEdge]) -> bool:
        return self._is_new_round and bool(self._free_edges(edges))

    def enqueue(self, snapshot: ParameterSnapshot, edges: Sequence[OutEdge]) -> list[OutEdge]:
        carriers = self._free_edges(edges)
        share = self._state.account.share(len(carriers)) if carriers else None
        if share is None:
            return []
        self._state.account.weight = snapshot.weight = share
        for edge in carriers:
            edge.outbox.put(snapshot)
        return carriers

    def keep_rounding_error_(self, vector: Tensor, dtype: torch.dtype, copies: int) -> None:
        keep_remainder_(vector, dtype, copies)

    def _free_edges(self, edges: Sequence[OutEdge]) -> list[OutEdge]:
        # With a staleness bound, a message may queue behind one whose acknowledgement is in transit. Otherwise two
        # learners that both skipped their edge for that reason would deadlock.
        may_wait = self._bound is not None
        return [
            edge
            for edge in edges
            if edge.is_open and isinstance(edge.outbox, PushSumOutbox) and edge.outbox.is_free(may_wait=may_wait)
        ]

    def may_mix(self) -> bool:
        bound, since = self._bound, self._mixed_version
        if bound is None or since is None:
            return True
        if self._is_synchronous:
            return self._has_all_due()
        version, counted = self._state.version, self.counted_in_peers()
        if self._is_one_peer:
            late = bool(counted) and version - since > bound and not any(edge.inbox.is_fresh for edge in counted)
        else:
            awaited = (edge for edge in counted if not edge.inbox.is_fresh)
            late = any(version - max(edge.mixed_version, self._first) > bound for edge in awaited)
        return not late

    def take(self) -> TakenMessages:
        taken = []
        edges = [edge for edge in self._in_peers.edges.values() if edge.session is not None]
        for edge in self._select_for_round(edges) if self._is_synchronous else edges:
            received = edge.inbox.take()
            if received is not None:
                edge.accepted, edge.mixed_version = received.version, self._state.version
                taken.append((edge, received))
        if not self.counted_in_peers():
            self._mixed_version = self._state.version
        return taken

    def settle_(self, vector: Tensor, history: History | None = None) -> None:
        state = self._state

        def is_recent(snapshot: ParameterSnapshot) -> bool:
            return history is None or history.compare(snapshot.history, state.rank) is Standing.NEAR

        with state.lock:
            due = state.account.collect()
        state.account.add_(vector, due, is_recent)

    def skip(self, messages: Sequence[ReceivedMessage]) -> None:
        account, members = self._state.account, len(self._state.membership.ranks)
        account.weight = min(account.weight + sum(message.weight for message in messages), max_weight(members))

    def blend_(
        self, vector: Tensor, messages: Sequence[ReceivedMessage], history: History | None = None
    ) -> Sequence[MessageWeight]:
        account, members = self._state.account, len(self._state.membership.ranks)
        buffers, weights = [message.buffer for message in messages], [message.weight for message in messages]
        weight = push_sum_mix_(vector, account.weight, buffers, weights)
        account.weight = min(weight, max_weight(members))  # so that no peer can make this learner's messages invalid
        return [MessageWeight(each / weight) for each in weights]
