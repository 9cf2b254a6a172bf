"""The notices that a slow link, or the limit in bytes, keeps the learners' steps from each other."""

from __future__ import annotations

from typing import Final, NamedTuple

from gala.formats.notices import Kind
from gala.plan import RunPlan
from gala.spec.gossip import choose_default_limit
from gala_worker.gossip.history import NEAR_ROUNDS
from gala_worker.system.notices import notify
from gala_worker.training.checks.base import Check, Training
from gala_worker.transport.stats import GossipStats

MEASURED_SECONDS: Final = 2.0
MIN_UPDATES: Final = 2
"""The updates that give a learner's pace, and that both ends of a slow link make during one message."""
MIN_MESSAGE_SECONDS: Final = 2.0
"""Faster messages get no notice, however short the updates are. A busy machine alone can delay them for a second."""
FEW_OFFERS: Final = 8
"""The offers per update below which a rolling window needs more steps: benchmarks/results/faults.md."""
MIN_UPDATE_SECONDS: Final = 1.0
"""With shorter updates, the CPU time of more messages would take much of their gain."""


class _Start(NamedTuple):
    time: float
    updates: int
    progress: dict[int, int]


class TrafficCheck(Check):
    """Compares the pace of the messages with that of the updates."""

    def __init__(self, rank: int) -> None:
        self._rank = rank
        self._start: _Start | None = None

    def on_tick(self, training: Training, now: float) -> None:
        plan, counters = training.plan, training.counters
        start = self._start = self._start or _Start(now, counters.updates, dict(counters.progress))
        updates = (counters.updates - start.updates) / plan.spec.gossip.every_updates
        if now - start.time < MEASURED_SECONDS or updates < MIN_UPDATES:
            return
        stats, update_seconds = training.algorithm.stats(), (now - start.time) / updates
        if stats.withheld_offers and stats.out_peers:
            self._check_limit(plan, stats, updates, update_seconds)
        for peer, seconds in stats.transit_seconds.items():
            # A learner whose slow simulators hold the interpreter's lock also sends slowly.
            own, other = (counters.progress.get(rank, 0) - start.progress.get(rank, 0) for rank in (self._rank, peer))
            if seconds >= max(MIN_MESSAGE_SECONDS, MIN_UPDATES * update_seconds * max(1, own / max(1, other))):
                notify(
                    f"the link from learner {peer} to learner {self._rank} is slow: a message of "
                    f"{stats.message_bytes:,} bytes takes {seconds:.1f} s, or {seconds / update_seconds:,.0f} "
                    "exchanges, so the learners mix late and the ring needs more steps; "
                    f"{counters.discarded / max(1, counters.steps):.0%} of learner {self._rank}'s steps were discarded "
                    "so far. Use a faster link, a smaller network, or spec.gossip.precision: bfloat16 if observations "
                    "are not normalised",
                    Kind.SLOW_LINK,
                )

    def _check_limit(self, plan: RunPlan, stats: GossipStats, updates: float, update_seconds: float) -> None:
        limit = plan.spec.gossip.max_bytes_per_second
        size = stats.message_bytes * (1 if plan.spec.topology.type == "OnePeerExponential" else len(stats.out_peers))
        offers, wanted = stats.offers / updates, (stats.offers + stats.withheld_offers) / updates
        remedy = f"{float(f'{size * wanted / update_seconds:.2g}'):.0f} would allow all"
        if limit is not None and size / limit >= max(MIN_MESSAGE_SECONDS, NEAR_ROUNDS * update_seconds):
            notify(
                f"spec.gossip.maxBytesPerSecond: the learners hardly mix, and their steps may be discarded: a message "
                f"has {stats.message_bytes:,} bytes, so {limit:,} bytes a second allow one exchange in "
                f"{size / limit:,.0f} s; remove the limit or raise it: {remedy}",
                Kind.LIMIT_STARVES_RING,
            )
        elif limit is None and offers < min(FEW_OFFERS, wanted / 2) and update_seconds >= MIN_UPDATE_SECONDS:
            notify(
                f"spec.gossip.maxBytesPerSecond: with messages of {stats.message_bytes:,} bytes, the default of "
                f"{choose_default_limit(plan.spec.algorithm):,} allows {offers:.0f} of {wanted:.0f} exchanges per "
                f"update, so the ring may need more steps; raise it if traffic between the machines is free: {remedy}",
                Kind.LIMIT_COSTS_STEPS,
            )
