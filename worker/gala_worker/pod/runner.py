"""The supervisor's main loop: it follows plan.json, drives the `PodSupervisor`, and ends the pod.

Everything but the copying of logs runs on the main thread's event loop.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import os
import signal
import sys
import time
from dataclasses import dataclass, replace
from typing import Final

from gala import names
from gala.errors import GalaError
from gala.formats import pod_status
from gala.placement import pods
from gala.plan import LearnerPlan, RunPlan, read_plan_text
from gala.processes.gpus import assign_gpu
from gala.processes.guard import adopt_orphans
from gala.processes.supervisor import build_worker_environment
from gala.spec.pod.worker import PodTemplate
from gala.support.cores import threads_per_learner
from gala_worker.pod.probes import probe_forever
from gala_worker.pod.process import PipedProcess, PodLog, reap_orphans
from gala_worker.pod.server import SupervisorServer
from gala_worker.pod.supervisor import PodSupervisor
from gala_worker.system.config import WorkerConfig

log = logging.getLogger(__name__)

TICK_SECONDS: Final = 0.2
"""Interval at which the plan file and the processes are checked."""
WORKER_COMMAND: Final = (sys.executable, "-m", "gala_worker")


@dataclass(frozen=True, slots=True)
class PodExit:
    """The end of a pod."""

    code: int
    summary: str
    """The cause, in one line."""
    learners: tuple[pod_status.LearnerState, ...]


class PodRunner:
    """One pod, from start-up to exit."""

    def __init__(self, config: WorkerConfig, output: PodLog, *, command: tuple[str, ...] = WORKER_COMMAND) -> None:
        """Read the plan. In `config`, the rank is the pod's first, and the threads are those of the whole pod.

        Raises:
            UsageError: the plan or the inherited failures cannot be read.
            SpecError: the plan is invalid.
        """
        self._config, self._output, self._command = config, output, command
        self._plan_text = read_plan_text(config.plan_file)
        self._plan = RunPlan.from_json(self._plan_text)
        self._plan_error = ""
        failures, misconfigured = pod_status.read_failures(os.environ)
        self._supervisor = PodSupervisor(
            spawn=self._spawn,
            report=log.info,
            first_rank=config.rank,
            run_dir=config.output_dir,
            inherited_failures=failures,
            inherited_misconfigured=set(misconfigured),
            has_trained=pod_status.ENV_HAS_TRAINED in os.environ,
        )
        grace = (self._plan.spec.worker.pod_template or PodTemplate()).spec.termination_grace_period_seconds
        self._supervisor.timeouts = replace(self._supervisor.timeouts, stop=grace)
        self._incarnations = itertools.count(config.incarnation)
        self._signal: int | None = None

    async def run(self, port: int) -> PodExit:
        """Serve on `port` and supervise the learners until none has anything left to do, or a signal has stopped all.

        Raises:
            RunError: the port cannot be bound.
        """
        for number in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(number, self._on_signal, number)
        adopt_orphans()
        host = self._plan.learners[0].address.http.rpartition(":")[0]  # a DNS name means all interfaces
        server = SupervisorServer(f"{host}:{port}", self._supervisor, lambda: self._plan, self._config.access)
        await server.start()
        try:
            async with asyncio.TaskGroup() as tasks:
                probes = tasks.create_task(probe_forever(self._supervisor), name="probes")
                self._supervisor.apply_plan(self._plan, time.monotonic())
                while (end := self._tick(time.monotonic())) is None:
                    await asyncio.sleep(TICK_SECONDS)
                probes.cancel()
            return end
        finally:
            await server.stop()

    def _tick(self, now: float) -> PodExit | None:
        supervisor = self._supervisor
        self._poll_plan(now)  # first, or a learner that exits because it has left the plan would seem finished
        supervisor.poll(now)
        reap_orphans(supervisor.pids)
        learners = tuple(supervisor.describe())
        if self._signal is not None:
            summary = f"stopped by {signal.Signals(self._signal).name}"
            return None if supervisor.is_active else PodExit(128 + self._signal, summary, learners)
        if (code := supervisor.exit_code) is None:
            return None
        cause = next((each.message for each in learners if each.message), "every learner failed in an earlier pod")
        return PodExit(code, cause if code else names.CLEAN_EXIT_MESSAGE, learners)

    def _on_signal(self, number: int) -> None:
        if self._signal is None:
            self._signal = number
            log.info("received %s; stopping the learners", signal.Signals(number).name)
            self._supervisor.stop(time.monotonic())

    def _poll_plan(self, now: float) -> None:
        """Apply a changed plan of this run. Its epoch may be the same: the backoff limit changes without a new one."""
        try:
            text = read_plan_text(self._config.plan_file)
            if text == self._plan_text:
                return
            self._plan_text = text
            plan = RunPlan.from_json(text)
        except GalaError as error:
            if str(error) != self._plan_error:
                log.warning("keeping the plan of epoch %d: %s", self._plan.epoch, error)
            self._plan_error = str(error)
            return
        self._plan_error = ""
        if plan.run_uid == self._plan.run_uid and plan.epoch >= self._plan.epoch:
            self._plan = plan
            self._supervisor.apply_plan(plan, now)

    def _spawn(self, learner: LearnerPlan) -> PipedProcess:
        """Start a learner."""
        # A share of the full pod, because running learners keep their threads when more are added.
        threads = threads_per_learner(pods.pod_capacity(self._plan.spec), self._config.threads)
        # Counted and not timed, so that the pod's successor has higher ones even if this pod lives on beside it.
        environment = build_worker_environment(learner.rank, threads, next(self._incarnations))
        environment |= assign_gpu(self._plan.spec, learner.rank, os.environ)
        process = PipedProcess(self._command, environment, self._output, pod_status.log_prefix(learner.rank))
        log.info("started learner %d as process %d (threads: %s)", learner.rank, process.pid, threads)
        return process
