"""The protocol between a host and the leader: HTTPS requests by the host, each with the token and its version.

    GET  /setup                              `HostSetup`, once for each session of the leader
    POST /host                               a `Report`, answered with `Orders`; 410 if the session is over
    GET, PUT /learners/<rank>/<incarnation>  the learner's folder (`transfer`); 410 if that process is not ordered
    GET, PUT /learners/<rank>/0              only its replay buffer, for any host; a PUT only adds parts

The GET of a folder may have a JSON list of the replay buffer's parts that the host has, which are then not sent.

The answer is 401 without the token, and 426 to another version. Both sides repeat their whole state, so any request
may be lost. No clocks are compared.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final

from pydantic import BaseModel, ConfigDict

from gala import names
from gala.plan import Address
from gala.spec import RunSpec
from gala.spec.code import Code
from gala.support.installation import installed_version

PROTOCOL: Final = 1
VERSION_HEADER: Final = "Gala-Version"
DEFAULT_PORT: Final = 7069
REPORT_SECONDS: Final = 0.5
"""The pause between two reports of a host."""
LOST_SECONDS: Final = 20.0
"""A host that has not reported for this long is lost, and another may take its ranks."""
ONLY_PARTS: Final = 0
"""Takes the place of an incarnation in the route of a learner's folder."""
CERTIFICATE_NAME: Final = "gala-learners"


class _Message(BaseModel):
    model_config = ConfigDict(ser_json_bytes="base64", val_json_bytes="base64")


class HostSetup(_Message):
    """All that a host needs before it can start learners."""

    session: str
    capacity: int
    """The most learners that the host may get."""
    files: dict[str, bytes]
    """Contents for its run folder, by relative path. They are in place before any plan is."""
    code: Code | None
    code_folder: Path | None
    """The leader's folder of the code. A host that has the same files there uses it, with its unpacked data."""


class LearnerReport(_Message):
    """A process that a host has started."""

    status: dict[str, Any] | None = None
    """Its /status, if it has answered since the last report."""
    exit_code: int | None = None
    """Set once its last files have reached the leader."""
    log: str = ""
    """The end of its log, with the exit code."""


class Report(_Message):
    """A host's state."""

    session: str
    id: str
    """Random, since several hosts may have one name."""
    name: str
    address: str
    """The name or IP at which the others reach it. Empty for the source of its requests."""
    ports: list[Address]
    epoch: int = -1
    """That of the plan that it has."""
    first_rank: int | None = None
    """That of its last ranks, which it prefers because it has their checkpoints."""
    learners: dict[int, LearnerReport] = {}
    """By incarnation."""
    is_leaving: bool = False
    has_left: bool = False


class Order(_Message):
    """A process that a host must start once."""

    rank: int
    should_stop: bool


class Orders(_Message):
    """The state that a host must bring about. It stops the processes that are not listed."""

    plan: str | None = None
    """plan.json, unless the host has it."""
    ranks: list[int] = []
    """The host's consecutive ranks, planned or not; empty for a spare."""
    first_place: int = 0
    """The number of its first learner among those of all hosts on its machine, which share the GPUs."""
    learners: dict[int, Order] = {}
    """By incarnation."""
    returns: int = 0
    """Grows when a host brings parts of a replay buffer back, which the present host of their rank then fetches."""
    notices: str = ""
    end: str = ""
    """The run's state in run.json, once the leader exits."""


def describe_version() -> str:
    """Return the value of `VERSION_HEADER`."""
    return f"{installed_version()} (protocol {PROTOCOL})"


def build_environment(run_dir: Path, spec: RunSpec, ranks: list[int]) -> dict[str, str]:
    """Return the variables for all processes of the host that has `ranks`."""
    return {
        names.ENV_TLS_DIR: str(run_dir / names.HOSTS_DIRECTORY),
        names.ENV_TLS_NAME: CERTIFICATE_NAME,
        names.ENV_HOST_RANKS: ",".join(map(str, ranks)),
        names.ENV_POD_SIMULATORS: str(len(ranks) * spec.environment.simulators),
    }
