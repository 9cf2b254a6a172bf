"""The services that report on one learner: its metrics, notices, heartbeat and HTTP server."""

from __future__ import annotations

import math
import os
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from typing import Any, Final

from gala import names
from gala.errors import SimulatorError
from gala.formats import host_records, worker_status
from gala.formats.complaints import METRICS_NOT_SAVED
from gala.formats.notices import Notice, select_notices
from gala.formats.run_events import CODE_EVENT
from gala.formats.simulator_restarts import RestartTally
from gala.plan import RunPlan
from gala.processes.restarts import REFUSAL
from gala.run_folder.rundir import read_last_train_record
from gala_worker.environments.creation import connections
from gala_worker.observability import servers
from gala_worker.observability.health import HUNG_SECONDS, LearnerHeartbeat, StallWatch, exit_on_hang
from gala_worker.observability.metrics import MetricsWriter
from gala_worker.observability.mishaps import Mishaps
from gala_worker.observability.server import StatusServer
from gala_worker.observability.telemetry import Telemetry
from gala_worker.system.config import WorkerConfig
from gala_worker.system.network.loop_thread import LoopThread
from gala_worker.system.user_code import debugging, packages

MAX_SERVERS: Final = 1024


class Monitor:
    """One learner's metrics writer, telemetry, heartbeat and HTTP server. Use it inside `running`."""

    def __init__(
        self,
        config: WorkerConfig,
        plan: RunPlan,
        *,
        is_waiting: Callable[[], bool],
        storage_status: Callable[[], dict[str, Any]] | None,
    ) -> None:
        """Open the metrics file. `is_waiting` and `storage_status` are called on the asyncio thread, for /status."""
        self._is_waiting, self._storage_status = is_waiting, storage_status
        self.wall_before = 0.0
        """The training time before this process."""
        self.training_since: float | None = None
        """The `time.monotonic` at which this process began to train."""
        identity: dict[str, Any] = {"run": plan.run_name, "rank": config.rank, "incarnation": config.incarnation}
        self.telemetry = Telemetry(
            **identity,
            uid=plan.run_uid,
            total_steps=plan.total_steps,
            num_acting=plan.num_acting,
            num_simulators=plan.spec.environment.simulators if plan.spec.trainer is None else 1,
        )
        last = read_last_train_record(config.learner_dir / names.METRICS_FILE)
        self.telemetry.tally, self.telemetry.mishaps = RestartTally.read(last), Mishaps(plan.spec, last)
        self.new_code = ""
        """The hash of the user's code, until it is recorded."""
        self._servers, self._may_share = set[str](), plan.spec.may_share_servers
        self._host: dict[str, Any] = {}
        """See `host_records.KEY`; empty unless the run is on several machines."""
        # Waiting for peers because of the staleness bound is not a hang.
        hung_seconds = HUNG_SECONDS + plan.spec.gossip.peer_timeout_seconds
        self.heartbeat = LearnerHeartbeat(math.inf if debugging.is_active() else hung_seconds)
        complain = partial(self.telemetry.set_complaint, METRICS_NOT_SAVED)
        self.stalls = StallWatch()
        self.metrics = MetricsWriter(config.learner_dir, **identity, wall_seconds=self.wall_seconds, complain=complain)
        self.server = StatusServer(
            plan.learner(config.rank).address.http,
            status=self.status,
            exposition=self.metrics.latest.exposition,
            heartbeat=self.heartbeat,
            learner_dir=config.learner_dir,
            access=config.access,
        )

    @contextmanager
    def running(self, loop: LoopThread) -> Iterator[None]:
        """Run the watchdog and the HTTP server inside the context, and close the metrics after it."""
        with exit_on_hang(self.heartbeat), closing(self.metrics):
            loop.run(self.server.start())
            try:
                yield
            finally:
                loop.run(self.server.stop(), timeout_seconds=5.0)

    def record_notice(self, notice: Notice) -> None:
        """Add a notice to metrics.jsonl and to /status, which keeps the newest: a launcher has seen the others."""
        self.metrics.notice(notice)
        self.telemetry.notices = tuple(reversed(select_notices((notice, *reversed(self.telemetry.notices)))))

    def check_simulators(self, log_odds: float = 0.0) -> None:
        """Record their code, servers, packages and `RestartTally.log_odds`. Raises: SimulatorError."""
        if self.new_code:
            self.metrics.event(CODE_EVENT, code=self.new_code)
            self.new_code = ""
        if ranks := os.environ.get(names.ENV_HOST_RANKS):
            host = {"name": socket.gethostname(), "firstRank": int(ranks.partition(",")[0])}
            if (latest := host | {host_records.PACKAGES: packages.list_versions()}) != self._host:
                self._host = latest
                self.metrics.event(host_records.KEY, **latest)
        for server, is_shared in connections.list_servers().items():
            if server not in self._servers and len(self._servers) < MAX_SERVERS:
                self._servers.add(server)
                self.metrics.event(servers.EVENT, address=server)
            if is_shared and not self._may_share:
                raise SimulatorError(f"spec.environment: {servers.describe_shared(server)}{REFUSAL}")
        if log_odds:
            self.telemetry.tally = self.telemetry.tally._replace(log_odds=log_odds)

    def status(self) -> dict[str, Any]:
        """Return the body of /status. Runs on the asyncio thread."""
        status = self.telemetry.status()
        if status[worker_status.STATE] == "training" and self._is_waiting():
            status[worker_status.STATE] = "waiting"
        status[worker_status.STALLED_SECONDS] = self.stalls.stalled_seconds()
        if self._host:
            status[host_records.KEY] = self._host
        if self._storage_status:
            status[worker_status.STORAGE] = self._storage_status()
        return status

    def wall_seconds(self) -> float:
        """Return the training time since the run's first start, across restarts and without downtime."""
        if self.training_since is None:
            return self.wall_before
        return self.wall_before + time.monotonic() - self.training_since
