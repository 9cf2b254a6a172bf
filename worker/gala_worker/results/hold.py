"""The hold: a finished learner in a cluster serves its result over HTTP, because no other pod can read its disk."""

from __future__ import annotations

import gc
import logging
import threading
from collections.abc import Callable
from typing import Final

from gala.plan import RunPlan
from gala_worker.observability.downloads import Downloads
from gala_worker.observability.monitor import Monitor
from gala_worker.results.hosted import HostedResults
from gala_worker.system.config import WorkerConfig
from gala_worker.system.lifecycle.stop_flag import StopFlag

log = logging.getLogger(__name__)

HOLD_POLL_SECONDS: Final = 0.2
"""Interval at which a holding worker polls its stop flag."""


class Hold:
    """Serves a learner's result from its creation on."""

    def __init__(self, config: WorkerConfig, plan: RunPlan, monitor: Monitor) -> None:
        self._seconds, self._monitor = config.hold_seconds, monitor
        self._released = threading.Event()
        # The final evaluation starts once the result is served. The simulators are closed by now, but some release
        # their licence or device only when they are collected.
        gc.collect()
        self._results = HostedResults(plan, config.output_dir, config.access)
        monitor.server.hold(Downloads(config.learner_dir), self._released.set, self._results)
        seconds = f"{self._seconds:,}"
        log.info("finished; holding the result until it is released or /status is not polled for %s s", seconds)

    def wait(self, stop: StopFlag, check: Callable[[], None] = lambda: None) -> None:
        """Wait until the result is released, the worker is stopped, or the hold expires.

        The hold expires when /status has not been polled for `hold_seconds`. Polling extends it, up to a limit, because
        the results pod may wait days for room in the cluster. It never expires on a worker that has made the run's
        final model, which may be the only copy. `check` is polled, and may raise.
        """
        while not stop.is_set() and not self._released.is_set():
            check()
            if self._monitor.server.is_hold_expired(self._seconds) and not self._results.is_serving:
                break
            with self._monitor.heartbeat.paused("holding", seconds=HOLD_POLL_SECONDS):
                self._released.wait(HOLD_POLL_SECONDS)
        log.info("released" if self._released.is_set() else "the hold ended without a release")
