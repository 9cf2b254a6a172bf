"""The protocol between the operator and the supervisor of a pod with several learners (`python -m gala_worker.pod`).

    operator -> supervisor   `failures_environment`: the ranks' failures in the pod's predecessors
                             POST `command_path`: stop or start one learner, as it would delete or create its pod
    supervisor -> operator   GET /status, and the same learners in the container's termination message

The supervisor restarts learners that fail; decisions about the whole run are the operator's. Its /readyz is 200 while
at least one learner is ready. It exits when it is stopped by a signal (128 + the signal), or when every rank has
finished or failed: with 0 if one has finished, else with `EXIT_MISCONFIGURED` if all exited with that code, else with
`EXIT_FAILED`. Without a termination message, an exit concerns all of the pod's ranks. A pod whose ranks have left the
plan waits to be deleted.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any, Final

from pydantic.alias_generators import to_camel

from gala import names
from gala.errors import UsageError
from gala.support.safe_json import at, count, items, json_object, text

RUN: Final = "run"
UID: Final = "uid"
"""The run's uid."""
EPOCH: Final = "epoch"
"""Epoch of the plan that the supervisor follows."""
LEARNERS: Final = "learners"
"""A list with a `LearnerState.to_json` for each of the pod's ranks in that plan."""

STARTING: Final = "starting"
"""The process runs and has not been ready yet."""
RUNNING: Final = "running"
"""The process has been ready. This includes holding its result."""
BACKOFF: Final = "backoff"
"""The process has failed and will be restarted."""
FINISHED: Final = "finished"
"""The process has exited with 0, after its release."""
FAILED: Final = "failed"
"""It is misconfigured (`gala.processes.restarts`), or has more failures than `backoffLimit`. Raising the limit restarts
the latter."""
STOPPED: Final = "stopped"
"""The process has exited after `STOP`, or after a signal to the supervisor."""
STATES: Final = (STARTING, RUNNING, BACKOFF, FINISHED, FAILED, STOPPED)

STOP: Final = "stop"
"""Terminates a learner or cancels its restart, without counting a failure. A failed learner stays failed."""
START: Final = "start"
"""Starts a stopped learner; has no effect on any other."""

EXIT_MISCONFIGURED: Final = 2
EXIT_FAILED: Final = 1
MAX_MESSAGE: Final = 900
"""Characters of a learner's message. A configuration error has the field, the values and the remedy."""
MAX_LOG: Final = 2000
"""Characters of a failed learner's log. The kubelet keeps about as many of a failed container's."""
MAX_TERMINATION_BYTES: Final = 4096
"""The kubelet keeps no more of a termination message."""

ENV_FAILURES: Final = "GALA_FAILURES"
ENV_HAS_TRAINED: Final = "GALA_HAS_TRAINED"
"""Set on a pod that is created after a learner of the run has trained. Exit code 2 is then a failure like any other."""
_MISCONFIGURED: Final = "misconfigured"


@dataclass(frozen=True, kw_only=True, slots=True)
class LearnerState:
    """One rank, as its supervisor sees it."""

    rank: int
    state: str
    """One of `STATES`."""
    ready: bool = False
    """Whether the learner's /readyz answers 200."""
    restarts: int = 0
    """Its processes that have failed in this pod, the last one included. It never falls while the rank is planned."""
    failures: int = 0
    """Failures that count against `backoffLimit`, including those in the pod's predecessors. A failure after
    `names.HEALTHY_SECONDS` of running sets it to 1."""
    exit_code: int | None = None
    """Exit code of the last failure in this pod, 128 + the signal after a signal; None before the first."""
    message: str = ""
    """The cause of that failure, in one line."""
    log: str = ""
    """The end of the log of the process that failed."""

    def to_json(self) -> dict[str, Any]:
        """Return the entry of `LEARNERS`."""
        return {to_camel(name): value for name, value in asdict(self).items()}


def parse_learners(answer: Mapping[str, Any]) -> tuple[LearnerState, ...]:
    """Return the learners in a supervisor's /status response, which is untrusted, without malformed entries."""
    learners: dict[int, LearnerState] = {}
    for entry in items(answer, LEARNERS)[: names.MAX_LEARNERS_PER_POD]:
        rank, state, code = count(entry, "rank"), text(entry, "state"), count(entry, "exitCode")
        if rank is not None and rank < names.MAX_LEARNERS and state in STATES:
            learners[rank] = LearnerState(
                rank=rank,
                state=state,
                ready=at(entry, "ready") is True,
                restarts=count(entry, "restarts") or 0,
                failures=count(entry, "failures") or 0,
                exit_code=code if code is not None and code < 256 else None,
                message=text(entry, "message")[:MAX_MESSAGE],
                log=text(entry, "log")[-MAX_LOG:],
            )
    return tuple(learners.values())


def format_termination(learners: Sequence[LearnerState], summary: str) -> str:
    """Return the termination message: the learners as one line of JSON, then `summary` as the line for people.

    A message that equals the summary is left out. The logs, and then the messages, are shortened until the whole fits.
    """
    last_line = " ".join(summary.splitlines()).encode(errors="replace")[:MAX_MESSAGE].decode(errors="ignore")
    length, log_length = MAX_MESSAGE, MAX_LOG
    while True:
        shortened = (
            replace(
                each,
                message="" if each.message == summary else each.message[:length],
                log=each.log[-log_length:] if log_length else "",
            )
            for each in learners
        )
        entries = [
            {
                key: value
                for key, value in each.to_json().items()
                if value or (value == 0 and key in ("rank", "exitCode"))
            }
            for each in shortened
        ]
        message = f"{json.dumps({LEARNERS: entries}, separators=(',', ':'))}\n{last_line}\n"
        if length == 0 or len(message.encode()) <= MAX_TERMINATION_BYTES:
            return message
        length, log_length = (length, log_length // 2) if log_length else (length // 2, 0)


def parse_termination(message: str | None) -> tuple[LearnerState, ...]:
    """Return the learners in a termination message; none if the supervisor did not write it."""
    document, _, summary = (message or "").partition("\n")
    return tuple(
        replace(each, message=summary.strip()[:MAX_MESSAGE])
        if each.exit_code is not None and not each.message
        else each
        for each in parse_learners(json_object(document) or {})
    )


def failures_environment(failures: Mapping[int, int], misconfigured: Collection[int] = ()) -> dict[str, str]:
    """Return the variable that passes failure counts by rank to a new pod, such as `4=2,5=misconfigured`, if any.

    The supervisor does not start a rank that is misconfigured or has more failures than `backoffLimit`.
    """
    values = {rank: str(number) for rank, number in failures.items() if number}
    values |= dict.fromkeys(misconfigured, _MISCONFIGURED)
    return {ENV_FAILURES: ",".join(f"{rank}={values[rank]}" for rank in sorted(values))} if values else {}


def read_failures(environment: Mapping[str, str]) -> tuple[dict[int, int], frozenset[int]]:
    """Return the arguments of the `failures_environment` that `environment` contains.

    Raises:
        UsageError: the variable is malformed.
    """
    value = environment.get(ENV_FAILURES, "")
    pairs = [entry.partition("=")[::2] for entry in value.split(",")] if value else []
    if not all(rank.isdecimal() and (number.isdecimal() or number == _MISCONFIGURED) for rank, number in pairs):
        raise UsageError(f"{ENV_FAILURES} must look like 4=2,5={_MISCONFIGURED}, got {value!r:.100}")
    failures = {int(rank): int(number) for rank, number in pairs if number != _MISCONFIGURED}
    return failures, frozenset(int(rank) for rank, number in pairs if number == _MISCONFIGURED)


def command_path(rank: int, command: str) -> str:
    """Return the path to POST `STOP` or `START` to. The answer is 204, or 404 if the pod has no such rank."""
    return f"/learners/{rank}/{command}"


def log_prefix(rank: int) -> str:
    """Return the beginning of each line of a learner in its pod's log. The supervisor's lines have no prefix."""
    return f"[learner {rank}] "
