"""The reports on a learner's simulators: what it waits for, and their restarts."""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, Final

from gala import names
from gala.formats import worker_status
from gala.formats.complaints import SIMULATOR_NOT_READY, write_complaints
from gala.formats.notices import Kind
from gala.plan import RunPlan
from gala.spec import RunSpec, Supervision
from gala.spec.supervision import DEFAULT_START_SECONDS
from gala_worker.environments.pool.process import Limits
from gala_worker.environments.pool.simulators import Restart
from gala_worker.observability.health import HUNG_SECONDS, LearnerHeartbeat
from gala_worker.observability.metrics import RESTART_EVENT, read_records
from gala_worker.observability.monitor import Monitor
from gala_worker.observability.server import StatusServer
from gala_worker.rollout import RolloutInterrupted
from gala_worker.system.config import WorkerConfig
from gala_worker.system.lifecycle.stop_flag import StopFlag
from gala_worker.system.network.loop_thread import LoopThread
from gala_worker.system.notices import notify

log = logging.getLogger(__name__)

NOTICE_KINDS: Final = {"signal": Kind.SIMULATOR_CRASHED, "exit": Kind.SIMULATOR_CRASHED, "timeout": Kind.SIMULATOR_HUNG}
"""By the failure's kind. All others are exceptions."""
MAX_TRACEBACKS: Final = 16
"""The distinct tracebacks that a learner's process writes to its metrics."""


def choose_limits(spec: RunSpec) -> Limits:
    """Return the limits of the training's simulators."""
    given = spec.supervision or Supervision()
    return Limits(
        step_seconds=given.step_timeout_seconds or HUNG_SECONDS + spec.gossip.peer_timeout_seconds,
        start_seconds=given.start_timeout_seconds or DEFAULT_START_SECONDS,
        max_restarts=given.max_restarts,
        penalty=given.failure_penalty,
    )


class SimulatorWatch:
    """Passes the simulators' waits and restarts on to the log, the status and the metrics, on the learner thread."""

    def __init__(self, config: WorkerConfig, plan: RunPlan, stop: StopFlag) -> None:
        self._config, self._plan, self._stop = config, plan, stop
        self._monitor: Monitor | None = None
        self._early_server: ExitStack | None = None
        self._is_serving, self._awaited = False, ""
        self._restarts: deque[Restart] = deque()
        self._tracebacks: set[str] = set()

    @contextmanager
    def before_learner(self) -> Iterator[None]:
        """Answer /status and the probes during a wait in the context. A learner needs its simulators' spaces first."""
        with ExitStack() as self._early_server:
            yield
        self._early_server, self._awaited = None, ""

    def count_earlier_starts(self) -> int:
        """Return how often this learner has begun to train before, as far as its folder shows."""
        events = read_records(self._config.learner_dir / names.METRICS_FILE, "event")
        return sum(event.get("event") == "started" for event in events)

    def attach(self, monitor: Monitor) -> None:
        """Report to the learner's monitor from now on."""
        self._monitor = monitor
        monitor.metrics.latest.expect(RESTART_EVENT)
        while self._restarts:
            self.on_restart(self._restarts.popleft())

    def on_wait(self, awaited: str) -> None:
        """See `readiness.OnWait`. The wait has its own timeout, so the learner does not count as hung.

        Raises: RolloutInterrupted if a stop was requested.
        """
        if awaited != self._awaited:
            self._awaited = awaited
            log.info("%s", awaited or "the simulators are ready")
            if self._monitor is not None:
                self._monitor.telemetry.set_complaint(SIMULATOR_NOT_READY, awaited)
            elif self._early_server is not None and not self._is_serving:
                self._serve(self._early_server)
        if self._monitor is not None:
            self._monitor.heartbeat.beat()
        if self._stop.is_set():
            raise RolloutInterrupted

    def on_restart(self, restart: Restart) -> None:
        """Count a restart, and record its cause."""
        if (monitor := self._monitor) is None:
            self._restarts.append(restart)
            return
        failure, telemetry = restart.failure, monitor.telemetry
        sentence = f"{restart.name} {failure.cause}"
        telemetry.on_restart(sentence, restart.cut_episodes)
        lists = {"not repeated": restart.omitted, "repeated": restart.repeated}
        calls = "".join(f"; calls {label}: {', '.join(texts)}" for label, texts in lists.items() if texts)
        log.info("%s; restart %d%s", sentence, telemetry.simulator_restarts, calls)
        details: dict[str, Any] = {"simulators": list(restart.simulators), "failure": failure.kind, "text": sentence}
        details |= {"cutEpisodes": restart.cut_episodes, "repeated": restart.repeated, "notRepeated": restart.omitted}
        if failure.traceback and failure.traceback not in self._tracebacks and len(self._tracebacks) < MAX_TRACEBACKS:
            self._tracebacks.add(failure.traceback)
            details["traceback"] = failure.traceback
        monitor.metrics.event(RESTART_EVENT, **details)
        text = f"{sentence}; that process is restarted alone; see the learner's log"
        notify(text, NOTICE_KINDS.get(failure.kind, Kind.SIMULATOR_RAISED))
        if restart.has_undeclared_calls:
            notify(f"{restart.name} was restarted after a callback's calls{calls}", Kind.CALLS_AFTER_RESTART)

    def _serve(self, stack: ExitStack) -> None:
        config, self._is_serving = self._config, True
        server = StatusServer(
            self._plan.learner(config.rank).address.http,
            status=self._describe_start,
            exposition=bytes,
            heartbeat=LearnerHeartbeat(float("inf")),
            access=config.access,
        )
        loop = LoopThread()
        stack.callback(loop.stop)
        loop.run(server.start())
        stack.callback(lambda: loop.run(server.stop(), timeout_seconds=5.0))

    def _describe_start(self) -> dict[str, Any]:
        return {
            worker_status.RUN: self._plan.run_name,
            worker_status.UID: self._plan.run_uid,
            worker_status.RANK: self._config.rank,
            "incarnation": self._config.incarnation,
            worker_status.STATE: "starting",
            **write_complaints({SIMULATOR_NOT_READY: self._awaited} if self._awaited else {}),
        }
