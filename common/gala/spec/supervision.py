"""`spec.supervision`."""

from __future__ import annotations

from typing import Annotated, Final

from pydantic import Field

from gala.spec.base import Integer, Number, Section, Switch

DEFAULT_START_SECONDS: Final = 1800
"""A simulator's pod may first need a new node, and an image of many gigabytes."""
_Seconds = Annotated[Number, Field(gt=0, le=1_000_000)]


class Supervision(Section):
    """The handling of simulators that start late, hang or crash."""

    step_timeout_seconds: _Seconds | None = Field(
        default=None,
        description="Longest time for a step of a simulator in a worker process, with the reset that follows it. The"
        " process is then restarted. Unset = 300 plus gossip.peerTimeoutSeconds.",
    )
    start_timeout_seconds: _Seconds | None = Field(
        default=None,
        description="Longest time for which a simulator that cannot connect to its server is tried again, and for the"
        f" creation and first reset of one in a worker process. Unset = {DEFAULT_START_SECONDS} in training, and 300"
        " in evaluations.",
    )
    shared_servers: Switch | None = Field(
        default=None,
        description="true = several simulators may be connected to one server, since they cannot affect each other"
        " there: each has a world of its own, or it serves licences or data. Unset = such a run is refused.",
    )
    max_restarts: Annotated[Integer, Field(ge=0, le=1_000_000)] = Field(
        default=10,
        description="Restarts of one worker process that its later episodes and steps have not made up for. The next"
        " failure ends the learner. 0 = no restarts.",
    )
    failure_penalty: Annotated[Number, Field(ge=0, le=1e9)] | None = Field(
        default=None,
        description="For engines that the agent can crash: a step in which a worker process fails ends its episode"
        " with minus this reward, in training and in evaluations. Batches and games refuse it. Unset = the episode is"
        " cut off, and the run stops if its actions turn out to cause failures.",
    )
