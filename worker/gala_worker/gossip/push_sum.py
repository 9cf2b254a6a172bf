"""Push-sum: each learner has a weight, each message transfers part of it, and no weight is lost or duplicated.

A learner stores the de-biased parameters z = x / w and its weight w. The sums of w z and of w over all learners and all
messages in transit are conserved, even if messages are delayed or lost:

    sending to k neighbours    w <- w / (k + 1), and each message carries z and w / (k + 1)
    mixing                     z <- (w z + sum of w_j z_j) / (w + sum of w_j),  w <- w + sum of w_j

A sender therefore keeps each message until it knows whether the receiver's learner took it. `PushSumOutbox` does this
for one edge. `WeightAccount` holds the learner's weight and the messages that it has reclaimed.

Sources: Kempe, Dobra, Gehrke, "Gossip-Based Computation of Aggregate Information" (2003), section 2; Assran et al.,
"Stochastic Gradient Push" (2019), algorithm 1. The handling of lost messages is specific to GALA; see
worker/gala_worker/gossip/README.md.

Shapes: z and every message are [N].
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Sequence
from typing import Final

import torch
from torch import Tensor

from gala.errors import MessageError
from gala_worker.gossip.buffers import Outbox, ParameterSnapshot
from gala_worker.gossip.mixing import blocks

MIN_WEIGHT: Final = 2.0**-30
"""The smallest valid message weight. A learner sends nothing if its share would be smaller."""
MAX_WEIGHT_PER_MEMBER: Final = 16.0
"""The largest valid weight, per member. A run of n learners starts with a total weight of n."""
MAX_RECEIPTS: Final = 4
"""The limit on receipts: messages reclaimed after a timeout, and kept in case the receiver took them after all."""


def max_weight(members: int) -> float:
    """Return the largest valid weight of a message or learner in a run of this size."""
    return MAX_WEIGHT_PER_MEMBER * members


def is_acceptable(weight: float, members: int) -> bool:
    """Return whether a correct learner could have sent this weight."""
    return math.isfinite(weight) and MIN_WEIGHT <= weight <= max_weight(members)


@torch.no_grad()
def push_sum_mix_(z: Tensor, weight: float, messages: Sequence[Tensor], weights: Sequence[float]) -> float:
    """Compute z <- (w z + sum of w_j z_j) / (w + sum of w_j) in place. As in `mix_`, equal inputs leave z unchanged.

    Args:
        z: float32 [N], on any device.
        weight: w, positive.
        messages: at least one, float32 or bfloat16 [N], on z's device.
        weights: w_j. A negative weight undoes an earlier addition. Every partial sum with w must be positive.

    Returns: the new w.
    """
    totals = list(itertools.accumulate(weights, initial=weight))[1:]
    for part, others in blocks(z, messages):
        for other, share, total in zip(others, weights, totals, strict=True):
            torch.lerp(part, other, share / total, out=part)
    return totals[-1]


class WeightAccount:
    """One learner's push-sum weight and pending corrections.

    `weight` belongs to the learner thread; `PeerState.lock` guards the rest.
    """

    def __init__(self) -> None:
        self.weight = 1.0
        """Starts at 1 in every new process."""
        self.receipts = 0
        self.reclaimed = 0
        """The number of messages reclaimed so far."""
        self._credits: list[ParameterSnapshot] = []
        self._debts: list[ParameterSnapshot] = []

    def share(self, receivers: int) -> float | None:
        """Return the weight to send to each of `receivers` neighbours, or None if it would be too small."""
        share = self.weight / (receivers + 1)
        return share if share >= MIN_WEIGHT else None

    def reclaim(self, snapshot: ParameterSnapshot) -> None:
        """Queue an untaken message to be added back to the vector."""
        self.reclaimed += 1
        self._credits.append(snapshot)

    def add_debt(self, snapshot: ParameterSnapshot) -> None:
        """Queue the subtraction of a reclaimed message that was also taken."""
        self._debts.append(snapshot)

    def collect(self) -> list[tuple[ParameterSnapshot, float]]:
        """Remove and return the (message, signed weight) pairs to apply. A debt waits until the weight is twice it."""
        due = [(snapshot, snapshot.weight) for snapshot in self._credits]
        self._credits.clear()
        weight = self.weight + math.fsum(weight for _, weight in due)
        for snapshot in list(self._debts):
            if weight >= 2 * snapshot.weight:
                weight -= snapshot.weight
                self._debts.remove(snapshot)
                due.append((snapshot, -snapshot.weight))
        return due

    def add_(
        self,
        z: Tensor,
        due: Sequence[tuple[ParameterSnapshot, float]],
        is_recent: Callable[[ParameterSnapshot], bool] = lambda snapshot: True,
    ) -> None:
        """Add the collected messages to the vector. Call without the lock.

        A message that is not finite or not recent contributes only its weight.
        """
        for snapshot, weight in due:
            if is_recent(snapshot) and snapshot.is_finite():
                self.weight = push_sum_mix_(z, self.weight, [snapshot.values], [weight])
            else:
                self.weight += weight


class PushSumOutbox(Outbox):
    """An `Outbox` that keeps each sent message until it is known which side owns its weight.

    The receiver owns it after an acknowledgement. The sender reclaims it after a refusal, a leave message or a restart
    of the receiver. If the stream breaks, the next welcome decides; without one, the sender reclaims the message after
    a timeout and keeps a receipt.
    """

    def __init__(self, account: WeightAccount) -> None:
        super().__init__()
        self._account = account
        self._given: ParameterSnapshot | None = None
        self._receipt: ParameterSnapshot | None = None
        self._receiver: int | None = None
        """The incarnation of the receiver that `_given` or `_receipt` was sent to."""
        self._newest = 0
        """The newest version ever started on this edge."""
        self._broken_at: float | None = None

    @property
    def is_settled(self) -> bool:
        """Whether every started message has been acknowledged."""
        return not self._unacknowledged

    def is_free(self, *, may_wait: bool) -> bool:
        """Return whether a message can be queued. `may_wait` allows queueing behind an unacknowledged one."""
        return self._waiting is None and (may_wait or not self._unacknowledged)

    def begin(self) -> ParameterSnapshot | None:
        """Start the queued message, and keep it until its outcome is known."""
        snapshot = super().begin()
        if snapshot is not None:
            self._given, self._newest = snapshot, snapshot.version
        return snapshot

    def acknowledge(self, version: int) -> None:
        """Release the messages up to `version`, which the receiver's learner has taken."""
        super().acknowledge(version)
        if self._given is not None and version >= self._given.version:
            self._given = None

    def refuse(self, version: int) -> None:
        """Reclaim a refused message."""
        if self._given is not None and version >= self._given.version:
            self._account.reclaim(self._given)
            self._given = None
        super().acknowledge(version)

    def reset(self, now: float) -> None:
        """Reclaim the queued message after the stream has closed. An in-flight message's outcome stays unknown."""
        if self._unacknowledged:  # otherwise it broke earlier, and this was a failed reconnection
            self._broken_at = now
        self._reclaim_waiting()
        super().reset(now)

    def settle(self, accepted: int, receiver: int) -> None:
        """Resolve the open message on a new stream, given the last version that the receiver's learner took.

        If `receiver` is a new incarnation, whatever its predecessor took is lost, so the message is reclaimed.

        Raises: MessageError if the receiver claims a version that was never sent.
        """
        if accepted > self._newest:
            raise MessageError(f"the receiver reports message {accepted} as taken, but it was not sent")
        known = receiver == self._receiver
        given, receipt = self._given, self._receipt
        self._given = None
        if given is not None and not (known and accepted >= given.version):
            self._account.reclaim(given)
        if receipt is not None and known and accepted >= receipt.version:
            self._receipt = None
            self._account.receipts -= 1
            self._account.add_debt(receipt)
        self._drop_receipt()
        self._receiver = receiver

    def withdraw(self) -> None:
        """Reclaim all unacknowledged messages, because the receiver has left and will never take them."""
        self._reclaim_waiting()
        if self._given is not None:
            self._account.reclaim(self._given)
            self._given = None
        self._drop_receipt()

    def give_up(self, before: float) -> None:
        """Reclaim the in-flight message if the stream broke before the time `before`."""
        if self._given is None or self._broken_at is None or self._broken_at >= before or self._unacknowledged:
            return
        self._drop_receipt()
        if self._account.receipts < MAX_RECEIPTS:
            self._account.receipts += 1
            self._receipt = self._given
        self._account.reclaim(self._given)
        self._given = None

    def _reclaim_waiting(self) -> None:
        if self._waiting is not None:
            self._account.reclaim(self._waiting)
            self._waiting = None

    def _drop_receipt(self) -> None:
        if self._receipt is not None:
            self._account.receipts -= 1
            self._receipt = None
