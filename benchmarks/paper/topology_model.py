"""A NumPy simulation of gossip alone: learners' vectors, messages in flight and failures, without environments.

Several seeds are simulated at once as one graph with no edges between seeds: learner i of seed s is row s * n + i.
Time is measured in updates of an average learner and advances in ticks. In a tick, all due messages arrive, then every
learner whose update is due offers, and then the same learners mix. The rules are those of
worker/gala_worker/gossip/README.md, with three simplifications: a message is lost on arrival and breaks its stream
then; a dead neighbour is noticed at once; and a restarted learner copies the vector of a random live one.

Shapes: M = seeds * n learners, K = edges per learner, D = length of a vector. Vectors are [M, D], edges [M, K].
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Literal

import numpy as np
from numpy.typing import NDArray

from gala import topology
from gala_worker.transport import ring

Mixing = Literal["average", "push-sum"]
Floats = NDArray[np.float64]
Bools = NDArray[np.bool_]

EMPTY, IN_FLIGHT, READY, ACKNOWLEDGED, BROKEN = range(5)
"""Edge states: idle; message in flight; message arrived; message mixed and acknowledgement in flight; stream down."""
LATE_WEIGHT: Final = 0.5
"""A copy of the constant in `gala_worker.gossip.rules`, which imports torch."""
DIMENSIONS: Final = 4
"""D, the length of a learner's vector. Its components are independent; more of them give a smoother norm."""


@dataclass(frozen=True, slots=True)
class Topology:
    """A topology in the form that `gala.topology` expects."""

    type: str
    peers: int | None = None


@dataclass(frozen=True, slots=True)
class Conditions:
    """The distributions of asynchrony and faults. Times are in updates of an average learner."""

    name: str
    tick: float = 0.25
    pace_spread: float = 0.0
    """Variation of the mean time per update between learners: sigma of a lognormal with median 1."""
    jitter: float = 0.0
    """Variation between one learner's updates: sigma of a lognormal with median 1."""
    delay: float = 0.0
    """Mean latency of messages and acknowledgements, exponentially distributed."""
    loss: float = 0.0
    """Probability that a message is lost and its stream broken."""
    repair: float = 0.0
    """Mean time to reconnect a broken stream, exponentially distributed."""
    death: float = 0.0
    """Deaths per learner and update (a Poisson process)."""
    away: float = 0.0
    """Mean time from a death to the restart, exponentially distributed."""


SYNCHRONOUS: Final = Conditions("synchronous", tick=1.0)


@dataclass(frozen=True, slots=True)
class Trajectory:
    """The time series of one simulation, per seed."""

    times: Floats
    """[T], updates of an average learner; the first is 0."""
    radius: Floats
    """[T, seeds]: root mean square distance of the live learners from their mean, relative to the initial radius."""
    drift: Floats
    """[T, seeds]: distance of the live learners' mean from the initial mean, relative to the initial radius.
    It would be about 1 if all learners adopted one learner's vector."""
    kept: Floats
    """[T, seeds]: with push-sum, the drift of the weighted mean of learners and messages; else equal to `drift`."""
    weights: tuple[float, float]
    """Smallest and largest push-sum weight of a live learner at the end."""
    lost: int
    deaths: int

    def time_to(self, fraction: float) -> Floats:
        """Return the time [seeds] from which the radius stays at or below `fraction`; NaN if it never does."""
        above = self.radius > fraction
        last = np.where(above.any(axis=0), len(self.times) - 1 - np.argmax(above[::-1], axis=0), -1)
        times: Floats = np.append(self.times, np.nan)[last + 1]
        return times


class Gossip:
    """The state of all learners and edges, advanced tick by tick."""

    def __init__(
        self, shape: Topology, size: int, mixing: Mixing, conditions: Conditions, *, seed: int, seeds: int
    ) -> None:
        """Set up `seeds` runs of `size` learners each, with vectors drawn from N(0, 1)."""
        self.shape, self.size, self.seeds, self.conditions = shape, size, seeds, conditions
        self.push_sum = mixing == "push-sum"
        self.rng = np.random.default_rng(seed)
        rows = size * seeds
        self.now = 0.0
        self.z: Floats = self.rng.normal(size=(rows, DIMENSIONS))
        self.w = np.ones(rows)
        self.alive = np.ones(rows, dtype=bool)
        self.back_at = np.full(rows, np.inf)
        self.version = np.zeros(rows, dtype=np.int64)
        self.pace = self.rng.lognormal(0.0, conditions.pace_spread, rows)
        first = self.rng.random(rows) if conditions.pace_spread else np.ones(rows)
        self.next_update: Floats = self.pace * first
        self.period = topology.period(shape, size)
        distances = sorted({o for r in range(self.period) for o in topology.offsets(shape, size, r)})
        by_round = [[distances.index(o) for o in topology.offsets(shape, size, r)] for r in range(self.period)]
        self.in_round = np.zeros((self.period, len(distances)), dtype=bool)
        for number, columns in enumerate(by_round):
            self.in_round[number, columns] = True
        local = (np.arange(size)[:, None] + np.array(distances, dtype=np.int64)) % size
        self.nominal = (np.arange(seeds)[:, None, None] * size + local).reshape(rows, len(distances))
        self.target = self.nominal.copy()
        """[M, K]: the receiving row of each edge, or -1 if it has none."""
        edges = self.target.shape
        self.state = np.zeros(edges, dtype=np.int8)
        self.due = np.zeros(edges)
        self.weight = np.zeros(edges)
        self.payload = np.zeros((*edges, DIMENSIONS))
        self.waiting = np.zeros(edges, dtype=bool)
        self.waiting_payload = np.zeros((*edges, DIMENSIONS)) if not self.push_sum else np.zeros((0, 0, DIMENSIONS))
        self.sent, self.waiting_sent = np.zeros(edges), np.zeros(edges)
        """[M, K]: the times at which `payload` and `waiting_payload` were offered."""
        self.offered = np.full((2, rows), -np.inf)
        """[2, M]: the times of each learner's last two offers, newest first. `before` is the older offer's vector."""
        self.before, self.newest = self.z.copy(), self.z.copy()
        self.lost = self.deaths = 0
        self._start = self.means()
        self._start_radius = self._radius()

    # ---------------------------------------------------------------- measures, per seed

    def means(self) -> Floats:
        """Return the mean [seeds, D] of the live learners."""
        share = self.alive.reshape(self.seeds, self.size, 1)
        means: Floats = (self.z.reshape(self.seeds, self.size, DIMENSIONS) * share).sum(axis=1) / share.sum(axis=1)
        return means

    def weighted_means(self) -> Floats:
        """Return the weighted mean [seeds, D] of all learners and messages, which push-sum conserves."""
        in_transit = ((self.state == IN_FLIGHT) | (self.state == READY) | (self.state == BROKEN)) * self.weight
        total = self.w + in_transit.sum(axis=1)
        sums = self.w[:, None] * self.z + np.einsum("mk,mkd->md", in_transit, self.payload)
        grouped = sums.reshape(self.seeds, self.size, DIMENSIONS).sum(axis=1)
        kept: Floats = grouped / total.reshape(self.seeds, self.size).sum(axis=1)[:, None]
        return kept

    def _radius(self) -> Floats:
        share = self.alive.reshape(self.seeds, self.size)
        apart = self.z.reshape(self.seeds, self.size, DIMENSIONS) - self.means()[:, None]
        radius: Floats = np.sqrt(((apart**2).sum(axis=2) * share).sum(axis=1) / share.sum(axis=1))
        return radius

    def measure(self) -> tuple[Floats, Floats, Floats]:
        """Return radius, drift and the weighted mean's drift, [seeds] each, relative to the initial radius."""
        drift = np.linalg.norm(self.means() - self._start, axis=1)
        kept = np.linalg.norm(self.weighted_means() - self._start, axis=1) if self.push_sum else drift
        start = self._start_radius
        return self._radius() / start, drift / start, kept / start

    # ---------------------------------------------------------------- a tick

    def step(self) -> None:
        """Advance by one tick."""
        self.now += self.conditions.tick
        if self.conditions.death:
            self._apply_churn()
        self._arrive()
        active = self.alive & (self.next_update <= self.now + 1e-9)
        if not active.any():
            return
        self.version[active] += 1
        spread = self.rng.lognormal(0.0, self.conditions.jitter, int(active.sum())) if self.conditions.jitter else 1.0
        self.next_update[active] += self.pace[active] * spread
        self._offer(active)
        self._arrive()
        self._mix(active)

    def _delays(self, count: int) -> Floats | float:
        return self.rng.exponential(self.conditions.delay, count) if self.conditions.delay else 0.0

    def _offer(self, active: Bools) -> None:
        wanted = active[:, None] & self.in_round[self.version % self.period] & (self.target >= 0)
        if self.push_sum:
            free = wanted & (self.state == EMPTY)
            share = self.w / (free.sum(axis=1) + 1)
            self.w = np.where(active, share, self.w)
            self.weight[free] = np.broadcast_to(self.w[:, None], free.shape)[free]
            self.payload[free] = np.broadcast_to(self.z[:, None], self.payload.shape)[free]
            self._send(free)
        else:
            self.waiting |= wanted
            self.waiting_payload[wanted] = np.broadcast_to(self.z[:, None], self.payload.shape)[wanted]
            self.waiting_sent[wanted] = self.now
            self.before[active], self.newest[active] = self.newest[active], self.z[active]
            self.offered[1, active], self.offered[0, active] = self.offered[0, active], self.now
            self._send_waiting()

    def _send_waiting(self) -> None:
        begin = self.waiting & (self.state == EMPTY)
        if begin.any():
            self.payload[begin], self.sent[begin] = self.waiting_payload[begin], self.waiting_sent[begin]
            self.waiting[begin] = False
            self._send(begin)

    def _send(self, edges: Bools) -> None:
        self.state[edges] = IN_FLIGHT
        self.due[edges] = self.now + self._delays(int(edges.sum()))

    def _arrive(self) -> None:
        due = self.due <= self.now + 1e-9
        repaired = due & (self.state == BROKEN)
        if repaired.any():
            rows = np.flatnonzero(repaired.any(axis=1))
            self._reclaim(rows, repaired[rows])
            self.state[repaired] = EMPTY
        self.state[due & (self.state == ACKNOWLEDGED)] = EMPTY
        if not self.push_sum:
            self._send_waiting()
            due = self.due <= self.now + 1e-9
        arrived = due & (self.state == IN_FLIGHT)
        self.state[arrived] = READY
        if self.conditions.loss and arrived.any():
            lost = arrived.copy()
            lost[arrived] = self.rng.random(int(arrived.sum())) < self.conditions.loss
            self.lost += int(lost.sum())
            self.state[lost] = BROKEN
            self.due[lost] = self.now + self.rng.exponential(self.conditions.repair, int(lost.sum()))

    def _reclaim(self, rows: NDArray[np.int64], edges: Bools) -> None:
        """Return the unmixed messages on `edges` [len(rows), K] to their senders. Without push-sum they are lost."""
        if not self.push_sum:
            return
        weights = np.where(edges, self.weight[rows], 0.0)
        total = self.w[rows] + weights.sum(axis=1)
        sums = self.w[rows, None] * self.z[rows] + np.einsum("mk,mkd->md", weights, self.payload[rows])
        self.z[rows], self.w[rows] = sums / total[:, None], total
        self.weight[rows] -= weights

    def _mix(self, active: Bools) -> None:
        rows = len(active)
        real = self.target >= 0
        ready = (self.state == READY) & real
        arrived = np.bincount(self.target[ready], minlength=rows)
        mixers = active & (arrived > 0)
        if not self.push_sum and self.period == 1:
            counted = real & (self.state != BROKEN) & self.alive[:, None]
            mixers &= arrived >= np.bincount(self.target[counted], minlength=rows)
        taken = ready & mixers[np.where(real, self.target, 0)]
        if not taken.any():
            return
        into, payload = self.target[taken], self.payload[taken]
        if self.push_sum:
            total = (self.w + np.bincount(into, self.weight[taken], minlength=rows))[mixers]
            for number in range(DIMENSIONS):
                sums = np.bincount(into, self.weight[taken] * payload[:, number], minlength=rows)[mixers]
                self.z[mixers, number] = (self.w[mixers] * self.z[mixers, number] + sums) / total
            self.w[mixers] = total
        else:
            late = self.sent[taken] < self.offered[:, into].mean(axis=0)
            reference = np.where(late[:, None], self.before[into], self.z[into])
            weights = np.where(late, LATE_WEIGHT, 1.0) / (1 + np.bincount(into, minlength=rows)[into])
            np.add.at(self.z, into, weights[:, None] * (payload - reference))
        self.state[taken] = ACKNOWLEDGED
        self.due[taken] = self.now + self._delays(len(into))

    # ---------------------------------------------------------------- churn

    def _apply_churn(self) -> None:
        probability = -np.expm1(-self.conditions.death * self.conditions.tick)
        dying = self.alive & (self.rng.random(len(self.alive)) < probability)
        returning = np.flatnonzero(~self.alive & (self.back_at <= self.now))
        for row in np.flatnonzero(dying):
            self._kill(int(row))
        for row in returning:
            self._restart(int(row))

    def _members(self, row: int) -> slice:
        first = row // self.size * self.size
        return slice(first, first + self.size)

    def _kill(self, row: int) -> None:
        run = self._members(row)
        if self.alive[run].sum() <= 2:
            return
        self.deaths += 1
        self.alive[row], self.w[row] = False, 0.0
        self.back_at[row] = self.now + self.rng.exponential(self.conditions.away)
        self.state[row], self.weight[row], self.waiting[row] = EMPTY, 0.0, False
        self._repair_edges([int(r) for r in np.flatnonzero((self.target[run] == row).any(axis=1)) + run.start], run)
        self.target[row] = -1

    def _restart(self, row: int) -> None:
        run = self._members(row)
        others = np.flatnonzero(self.alive[run]) + run.start
        self.z[row] = self.z[self.rng.choice(others)]
        self.w[row], self.alive[row], self.offered[:, row] = 1.0, True, -np.inf
        self.next_update[row] = self.now + self.pace[row]
        diverted = (self.target[run] != self.nominal[run]).any(axis=1) & self.alive[run]
        self._repair_edges([int(r) for r in np.flatnonzero(diverted) + run.start], run)

    def _repair_edges(self, rows: list[int], run: slice) -> None:
        """Repair the topology: point each edge of `rows` at its nominal rank, or at the next live rank after it."""
        members = range(run.start, run.stop)
        gone = {int(row) for row in np.flatnonzero(~self.alive[run]) + run.start}
        for row in rows:
            if not self.alive[row]:
                continue
            if self.target.shape[1] >= self.size - 1:  # complete graph: every live learner is already a neighbour
                chosen = np.where(self.alive[self.nominal[row]], self.nominal[row], -1)
            else:
                successors = ring.choose_successors([int(peer) for peer in self.nominal[row]], members, row, gone)
                chosen = np.array([-1 if successor is None else successor for successor in successors])
            moved = chosen != self.target[row]
            if moved.any():
                lost = moved & (
                    (self.state[row] == IN_FLIGHT) | (self.state[row] == READY) | (self.state[row] == BROKEN)
                )
                self._reclaim(np.array([row]), lost[None])
                self.state[row, moved], self.waiting[row, moved] = EMPTY, False
                self.target[row] = chosen


def simulate(
    shape: Topology,
    size: int,
    mixing: Mixing,
    conditions: Conditions,
    *,
    updates: float,
    seed: int = 0,
    seeds: int = 1,
    enough: float = 0.0,
) -> Trajectory:
    """Simulate `seeds` runs for `updates` updates of an average learner.

    Args:
        enough: stop early once every run's radius has fallen to this share of the initial radius.
    """
    gossip = Gossip(shape, size, mixing, conditions, seed=seed, seeds=seeds)
    times, measures = [0.0], [gossip.measure()]
    while gossip.now < updates - 1e-9 and not (measures[-1][0] <= enough).all():
        gossip.step()
        times.append(gossip.now)
        measures.append(gossip.measure())
    radius, drift, kept = (np.stack(rows) for rows in zip(*measures, strict=True))
    live_weights = gossip.w[gossip.alive]
    return Trajectory(
        np.array(times),
        radius,
        drift,
        kept,
        (float(live_weights.min()), float(live_weights.max())),
        gossip.lost,
        gossip.deaths,
    )
