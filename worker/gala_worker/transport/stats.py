"""Statistics of mixing and of network traffic."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal


@dataclass(frozen=True, slots=True)
class Mixing:
    """The record of one mixing. Each tuple has one entry per message."""

    peers: tuple[int, ...]
    versions: tuple[int, ...]
    """The neighbours' update counts."""
    incarnations: tuple[int, ...]
    """The incarnation of each sender; versions can repeat across restarts."""
    weights: tuple[float | None, ...]
    """Each message's weight in the new parameters; None with push-sum."""
    own_versions: tuple[int | None, ...]
    """For a late message, the earlier local version that it was compared with; otherwise None."""
    staleness_updates: int
    """Local updates between a message's arrival and its mixing; the maximum over the messages."""
    staleness_seconds: float
    """Seconds from a neighbour's offer to the mixing, excluding network time; the maximum over the messages."""
    disagreement: float
    """||x - m|| before mixing. Measured at the first mixing and at every tenth after it; from a GPU it comes later."""
    relative_disagreement: float
    """||x - m|| / ||x||."""
    is_replacement: bool = False
    """Whether the only message was far ahead and has replaced the parameters."""


@dataclass(frozen=True, slots=True)
class EdgeStats:
    """A snapshot of one directed edge's counters."""

    peer: int
    direction: Literal["in", "out"]
    state: str
    """out: connecting, open, closed. in: live, gone."""
    messages: int
    """Complete messages since this process started."""
    bytes: int
    """Payload bytes."""
    replaced: int
    """Messages superseded by a newer one before they were sent (out) or mixed (in)."""
    refused: int


@dataclass(slots=True)
class EdgeCounters:
    """The counters of one directed edge, summed over all its streams."""

    messages: int = 0
    bytes: int = 0
    refused: int = 0

    def stats(self, peer: int, direction: Literal["in", "out"], state: str, replaced: int = 0) -> EdgeStats:
        """Return a snapshot. The caller holds the lock."""
        return EdgeStats(peer, direction, state, self.messages, self.bytes, replaced, self.refused)


@dataclass(frozen=True, slots=True)
class GossipStats:
    """A rank's communication statistics since its process started. Other algorithms fill in the fields that apply."""

    mixes: int = 0
    skips: int = 0
    """`mix` calls that found no fresh message from every live in-peer."""
    seconds: float = 0.0
    """Total time in gossip calls on the learner thread, including waiting."""
    waited_seconds: float = 0.0
    """The part of `seconds` spent waiting for peers."""
    staleness_updates: int = 0
    staleness_seconds: float = 0.0
    disagreement: float = 0.0
    relative_disagreement: float = 0.0
    """This field and the three above describe the most recent mixing."""
    staleness_max_updates: int = 0
    """The maximum staleness if `staleness_updates` is a mean; otherwise 0."""
    in_peers: tuple[int, ...] = ()
    """The live in-peers."""
    out_peers: tuple[int, ...] = ()
    """The ranks that this learner currently pushes to."""
    edges: tuple[EdgeStats, ...] = ()
    refusals: dict[str, int] = field(default_factory=dict)
    """Refusal counts by reason."""
    weight: float = 1.0
    """This learner's push-sum weight, excluding messages in transit."""
    isolated_seconds: float = 0.0
    """The time for which a gossip learner has had no in-peer, once that exceeds the peer timeout."""
    unreachable_peers: tuple[int, ...] | None = None
    """See `WorkerStatus.unreachable_peers`."""
    transit_seconds: dict[int, float] = field(default_factory=dict)
    """By live in-peer: the time that a message spends in the network; 0 if unknown."""
    message_bytes: int = 0
    offers: int = 0
    withheld_offers: int = 0
    """The further offers that the limit in bytes has prevented."""
