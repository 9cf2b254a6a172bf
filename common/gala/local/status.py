"""Worker status: polls /status in the background and combines it with the supervisor's state for the display."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final

from gala.algorithms import ALGORITHMS
from gala.display.table import ACTIVE_STATES, EXCLUDED_STATES, FAULTY_STATES, LearnerRow, RunSnapshot, describe_topology
from gala.formats.complaints import CONTINUES, SIMULATOR_NOT_READY
from gala.formats.ring_split import describe_split
from gala.formats.worker_status import STATE, WorkerStatus, run_mean_return
from gala.plan import LearnerPlan
from gala.processes.supervisor import SupervisedLearner
from gala.spec import GalaRun
from gala.support.http_client import fetch_status

TIMEOUT_SECONDS: Final = 2.0
SILENT_SECONDS: Final = 5.0
"""A worker whose latest status is older than this is shown as silent."""
DOWN_STATES: Final = ("starting", "backing off", "given up", "stopped")
"""The states of a learner that holds no progress in memory."""


@dataclass(frozen=True)
class PolledStatus:
    """A learner's latest status and its arrival time."""

    status: dict[str, Any]
    time: float
    """A `time.monotonic` value."""

    @cached_property
    def parsed(self) -> WorkerStatus:
        return WorkerStatus.read(self.status)


class StatusPoller:
    """Keeps every learner's latest status.

    Use it from one thread. Requests run in a thread pool, so a hanging worker never delays the launcher.
    """

    def __init__(self) -> None:
        self._pool = ThreadPoolExecutor(max_workers=8, thread_name_prefix="status")
        self._pending: dict[int, Future[dict[str, Any] | None]] = {}
        self.statuses: dict[int, PolledStatus] = {}
        self.unanswered_seconds: dict[int, float] = {}
        """By rank: the timeouts of its last failed requests. Unlike a status's age, it omits the launcher's pauses."""

    def poll(self, learners: Iterable[LearnerPlan]) -> None:
        """Collect completed responses, then send a request to every learner that has none pending."""
        for rank in [rank for rank, pending in self._pending.items() if pending.done()]:
            try:
                status = self._pending.pop(rank).result()
            except ConnectionRefusedError:
                # A worker closes its port when it has ended, and may then take seconds to exit.
                if (last := self.statuses.get(rank)) and last.parsed.state in ACTIVE_STATES:
                    self.statuses[rank] = PolledStatus({**last.status, STATE: "stopping"}, last.time)
                continue
            if status is None:
                self.unanswered_seconds[rank] = self.unanswered_seconds.get(rank, 0.0) + TIMEOUT_SECONDS
            else:
                self.statuses[rank], self.unanswered_seconds[rank] = PolledStatus(status, time.monotonic()), 0.0
        for learner in learners:
            if learner.rank not in self._pending:
                with contextlib.suppress(RuntimeError):  # the thread limit may be reached only temporarily
                    self._pending[learner.rank] = self._pool.submit(fetch_status, learner.address.http, TIMEOUT_SECONDS)

    def close(self) -> None:
        """Cancel queued requests. Those in flight end by their timeout."""
        self._pool.shutdown(wait=False, cancel_futures=True)


def build_snapshot(
    run: GalaRun,
    learners: Sequence[SupervisedLearner],
    statuses: Mapping[int, PolledStatus],
    global_steps: int,
    ends_at: int | None,
    wall_seconds: float,
    note: str,
    now: float,
    saved_steps: Callable[[], int] = lambda: 0,
) -> RunSnapshot:
    """Return the run's current state for the display.

    Args:
        global_steps: the previous value, which is kept while no learner is training.
        ends_at: the plan's early end. It replaces the total steps, and learners that are past it complete the run.
        saved_steps: returns the steps of the newest checkpoint, which are shown while all learners are down.
    """
    rows = [
        build_row(learner, statuses.get(learner.plan.rank), now)
        for learner in sorted(learners, key=lambda it: it.plan.rank)
    ]
    spec, traits = run.spec, ALGORITHMS[run.spec.algorithm]
    # The count drops if all learners restart from a checkpoint. Actors know nothing of that until they reconnect.
    counting = [row for row in rows if traits.server_role is None or row.rank == 0]
    known = [statuses[row.rank].parsed.global_steps for row in counting if row.state in (*ACTIVE_STATES, "stalled")]
    if all(row.state in DOWN_STATES for row in rows):
        global_steps = saved_steps() or global_steps
    global_steps = max(known, default=global_steps)
    answers = [statuses[row.rank].parsed for row in rows if row.rank in statuses and row.state not in EXCLUDED_STATES]
    rates = [answer.success_rate for answer in answers if answer.success_rate is not None]
    addresses = {learner.plan.rank: learner.plan.address.gossip for learner in learners}
    running = {row.rank: statuses[row.rank].parsed for row in rows if row.state in (*ACTIVE_STATES, "stalled")}
    split = describe_split((it for rank, it in running.items() if it.rank == rank), addresses.__getitem__)
    return RunSnapshot(
        name=run.metadata.name,
        state="Degraded" if split else _find_state(rows),
        algorithm=spec.algorithm,
        environment=spec.environment.id,
        topology=describe_topology(spec.algorithm, spec.topology.type, spec.learners),
        learners=rows,
        global_steps=global_steps,
        total_steps=spec.total_steps if ends_at is None else max(ends_at, global_steps),
        wall_seconds=wall_seconds,
        note=note,
        run_return=run_mean_return(answer.recent_returns for answer in answers),
        success_rate=sum(rates) / len(rates) if rates else None,
        warnings=[split] if split else (),
    )


def _find_state(rows: Sequence[LearnerRow]) -> str:
    """Return the state of a run whose learners are meant to train. A learner that starts or leaves is no fault."""
    states = {row.state for row in rows}
    if "finished" in states:
        return "Finishing"
    if any(row.state in FAULTY_STATES or row.is_isolated or (row.state == "starting" and row.restarts) for row in rows):
        return "Degraded"
    return "Starting" if states <= {"starting"} else "Running"


def collect_warnings(statuses: Mapping[int, PolledStatus]) -> set[str]:
    """Return the workers' warnings about failed writes. They must be displayed, since a full disk also stops logs."""
    return {
        f"learner {rank}: {each.message}{'' if each.kind == SIMULATOR_NOT_READY else CONTINUES}"
        for rank, polled in statuses.items()
        for each in polled.parsed.complaints
    }


def has_joined(learner: SupervisedLearner, statuses: Mapping[int, PolledStatus]) -> bool:
    """Return whether a running worker is known to have joined the others."""
    return build_row(learner, statuses.get(learner.plan.rank), time.monotonic()).state != "starting"


def reported_total_steps(learner: SupervisedLearner, statuses: Mapping[int, PolledStatus]) -> int:
    """Return the total steps in a worker's latest status, or 0 if there is none."""
    polled = statuses.get(learner.plan.rank)
    return 0 if polled is None else polled.parsed.total_steps


def build_row(learner: SupervisedLearner, polled: PolledStatus | None, now: float) -> LearnerRow:
    """Return a learner's table row, combining its phase in the supervisor with the worker's status."""
    known: dict[str, Any] = {"rank": learner.plan.rank, "restarts": learner.restarts}
    if polled is None:
        return LearnerRow(state="starting" if learner.phase == "running" else learner.phase, **known)
    if learner.phase != "running":
        known["state"] = learner.phase
    elif polled.time < learner.started:
        known["state"] = "starting"
    elif now - polled.time > SILENT_SECONDS and polled.parsed.state in ("", *ACTIVE_STATES):
        known["state"] = "silent"  # a process that loads its state or exits may take longer
    if known.get("state", "silent") != "silent":
        known |= {"is_isolated": False, "out_peers": None}
    return LearnerRow.from_status(polled.parsed, **known)
