"""`spec.topology` and `spec.gossip`: the settings of the parameter exchange between learners."""

from __future__ import annotations

from typing import Annotated, ClassVar, Final, Literal

from pydantic import Field

from gala import names
from gala.algorithms import ALGORITHMS
from gala.spec.base import IMMUTABLE, Integer, Number, ObjectName, Rule, Section, Switch

DEFAULT_BYTES_PER_SECOND: Final = 500_000
"""worker/gala_worker/gossip/README.md has the measurements behind it."""
REPLAY_BYTES_PER_SECOND: Final = 2_000_000
"""GALA-SAC's default. Its messages also hold four critics, and this allows all of them up to 50 steps a second."""


def choose_default_limit(algorithm: str) -> int:
    """Return the default of `gossip.maxBytesPerSecond` in a cluster."""
    return REPLAY_BYTES_PER_SECOND if ALGORITHMS[algorithm].soft_policy else DEFAULT_BYTES_PER_SECOND


class Topology(Section):
    """The graph along which learners send parameters."""

    type: Literal["Ring", "Exponential", "OnePeerExponential", "Complete"] = Field(
        default="Ring",
        description="Ring: to the next ranks. Exponential: to the ranks at distances 1, 2, 4, ... OnePeerExponential:"
        " to one of those in turn. Complete: to all other ranks.",
        json_schema_extra=IMMUTABLE,
    )
    peers: Annotated[Integer, Field(ge=1, le=names.MAX_LEARNERS - 1)] | None = Field(
        default=None,
        description="Number of out-peers of each learner. Unset = the type's default: 1 for Ring and"
        " OnePeerExponential, all possible ones for Exponential and Complete.",
    )


class Tls(Section):
    """Mutual TLS between learners."""

    enabled: Switch | None = Field(
        default=None,
        description="Whether learners use mutual TLS; false leaves encryption to a service mesh. Unset = true, unless"
        " the algorithm has no TLS or the operator's chart switches it off.",
    )
    secret_name: ObjectName | None = Field(
        default=None,
        description="Secret with ca.crt, tls.crt and tls.key, in the run's namespace. Learners then always use"
        " mutual TLS. Unset = the operator makes a certificate for the run.",
    )

    rules: ClassVar[tuple[Rule, ...]] = (
        Rule(
            path="enabled",
            holds=lambda tls: tls.enabled is not False or tls.secret_name is None,
            cel="!has(self.enabled) || self.enabled || !has(self.secretName)",
            message="must not be false if secretName is set",
            remedy="remove one of the two",
        ),
    )


class Gossip(Section):
    """Settings of the parameter exchange between learners."""

    every_updates: Annotated[Integer, Field(ge=1, le=10_000)] = Field(
        default=1, description="Number of a learner's updates between two exchanges (send and mix)."
    )
    max_staleness: Annotated[Integer, Field(ge=0, le=1_000_000)] | None = Field(
        default=None,
        description="Updates that a learner may make without mixing. Beyond that, it waits at its next exchange for"
        " its live in-peers. 0 = synchronous gossip, unset = never wait.",
    )
    precision: Literal["float32", "bfloat16"] = Field(
        default="float32",
        description="Number format on the wire, the same for all learners; bfloat16 halves the traffic. With normalised"
        " observations float32 is always used: 8 significant bits are too few for their statistics.",
        json_schema_extra=IMMUTABLE,
    )
    mixing: Literal["average", "plain-average", "push-sum"] = Field(
        default="average",
        description="average: the mean of local and received parameters; a late message contributes its difference"
        " from the learner's parameters at the time it was sent. plain-average: the mean, without that correction."
        " push-sum: every message carries a weight, which preserves the mean over all learners despite late or lost"
        " messages and uneven speeds.",
        json_schema_extra=IMMUTABLE,
    )
    relay: Switch | None = Field(
        default=None,
        description="Whether a slow or waiting learner forwards the ring's messages, and so does not hold the others"
        " back. true also says that all learners' data are alike, so that its own may have little weight. Unset = on,"
        " except with a custom trainer or GALA-SAC.",
    )
    max_bytes_per_second: Annotated[Integer, Field(ge=1, le=10**12)] | None = Field(
        default=None,
        description="Limit on the bytes that a learner sends, on average; it leaves out messages to keep it. No effect"
        f" with maxStaleness. Unset = {DEFAULT_BYTES_PER_SECOND} in a cluster, but never fewer than one exchange per"
        f" update, or four with a rolling window; with GALA-SAC {REPLAY_BYTES_PER_SECOND}, and one in 64 gradient"
        " steps.",
    )
    peer_timeout_seconds: Annotated[Number, Field(ge=1, le=3600)] = Field(
        default=30.0,
        description="Seconds without a message after which a neighbour is considered dead and the ring bypasses it.",
    )
    tls: Tls = Field(
        default=Tls(),
        description="Encryption between learners in a cluster; `gala run` ignores it.",
        json_schema_extra=IMMUTABLE,
    )

    rules: ClassVar[tuple[Rule, ...]] = (
        Rule(
            path="maxStaleness",
            holds=lambda gossip: gossip.max_staleness is None or gossip.max_staleness >= gossip.every_updates - 1,
            cel="!has(self.maxStaleness) || self.maxStaleness >= self.everyUpdates - 1",
            message="must be at least everyUpdates - 1",
            remedy="raise it or lower everyUpdates: a learner makes everyUpdates - 1 updates between two exchanges",
        ),
    )
