"""The refusal of simulators that are connected to one server.

A simulator sees the other clients on its machine at its start (`connections`). Those on other machines are found at the
end of the run, from the learners' records.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any, Final

from gala.support.safe_json import text
from gala_worker.environments.creation.connections import THIS_MACHINE

EVENT: Final = "server"


def describe_shared(server: str) -> str:
    """Return the message."""
    return (
        f"a simulator shared {server} with another client; if that is a simulator in the same world, they spoil each "
        "other's episodes and scores; choose servers by dense_simulator_index, or in a sidecar by "
        "local_simulator_index, and set spec.evaluation.servers to the number of further servers, or to 0; if "
        "clients cannot affect each other there, set spec.supervision.sharedServers to true"
    )


def check_learners(learners: Iterable[Iterable[Mapping[str, Any]]]) -> str:
    """Return the message if the events of two learners name one server on another machine; else ""."""
    used = ({text(event, "address") for event in events if event.get("event") == EVENT} for events in learners)
    users = Counter(server for servers in used for server in servers if not server.startswith(THIS_MACHINE))
    return next((describe_shared(server) for server, number in users.items() if number > 1), "")
