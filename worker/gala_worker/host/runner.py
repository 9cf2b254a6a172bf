"""A host's main loop: it reports to the leader, and has the pod's supervisor carry out the orders."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
import sys
import time
import uuid
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final

import aiohttp

from gala import names
from gala.code import activation, bundle
from gala.code.bundle import PackedBundle
from gala.formats import notices
from gala.hosts import protocol
from gala.hosts.protocol import REPORT_SECONDS, LearnerReport
from gala.plan import LearnerPlan, RunPlan
from gala.processes import closing
from gala.processes.gpus import assign_gpu
from gala.processes.guarded import GuardedProcess
from gala.processes.ports import ALL_INTERFACES, PortReservation
from gala.processes.signals import Interrupts
from gala.processes.supervisor import EXIT_COMPLETE, build_worker_environment
from gala.support import atomic
from gala.support.cores import available_cores, threads_per_learner
from gala_worker.host.client import GoneError, LeaderClient
from gala_worker.host.folder import LearnerFolder
from gala_worker.pod.probes import probe_forever
from gala_worker.pod.process import PipedProcess, PodLog
from gala_worker.pod.supervisor import PodLearner, PodSupervisor

log = logging.getLogger(__name__)

TICK_SECONDS: Final = 0.1
STATUS_SECONDS: Final = 1.0
UPLOAD_SECONDS: Final = 3.0
WORKER_COMMAND: Final = (sys.executable, "-P", "-m", "gala_worker")


@dataclass(kw_only=True)
class HostSupervisor(PodSupervisor):
    """Leaves restarts to the leader, as a pod with one learner leaves them to the operator."""

    exits: dict[int, tuple[int, str]] = field(default_factory=dict)
    """By rank: the exit code and the end of the log."""

    def start(self, plan: LearnerPlan) -> None:
        """Start a learner. Raises: OSError."""
        self.learners[plan.rank] = PodLearner(plan=plan)
        self._start(self.learners[plan.rank], time.monotonic())

    def _on_exit(self, learner: PodLearner, process: GuardedProcess, code: int, now: float) -> None:
        del self.learners[learner.plan.rank]
        learner.process = None
        if mark := self._find_failed_close(learner, process):
            closing.publish(mark)
            code = EXIT_COMPLETE
        self.exits[learner.plan.rank] = (1 if learner.hang else code, process.log_tail() + learner.hang)


class HostRunner:
    """One host, until the leader dismisses it or a signal makes it leave."""

    def __init__(self, client: LeaderClient, folder: Path, name: str, address: str, port: int) -> None:
        """`folder` is its private run folder. Its learners listen from `port` on, or on free ports for 0."""
        self._client, self._folder, self._port = client, folder, port
        self._report = protocol.Report(session="", id=uuid.uuid4().hex, name=name, address=address, ports=[])
        self._orders, self._ports = protocol.Orders(), PortReservation(ALL_INTERFACES)
        self._supervisor = HostSupervisor(spawn=self._spawn, report=log.warning, first_rank=0, run_dir=folder)
        self._interrupts = Interrupts()
        self.signals = self._interrupts.received
        self._tasks: dict[int, asyncio.Task[None]] = {}
        """By rank: its `_run_learner`."""
        self._current: dict[int, tuple[int, BinaryIO]] = {}
        """By rank: the incarnation and the log of its latest process."""
        self._plan: RunPlan
        self._code_variables: dict[str, str] = {}
        self._start_directory = Path.cwd()

    async def run(self) -> str:
        """Return the run's last state, or "" after leaving. Raises: GalaError, OSError."""
        with self._interrupts, contextlib.closing(self._ports):
            loops = (self._follow_leader(), self._supervise(), self._poll_statuses(), probe_forever(self._supervisor))
            tasks = [asyncio.create_task(loop) for loop in loops]
            try:
                done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                done.pop().result()
            finally:
                self._supervisor.kill()  # nobody would take their files
                for task in (tasks := [*tasks, *self._tasks.values()]):
                    task.cancel()
                await asyncio.gather(*tasks, return_exceptions=True)
        return self._orders.end

    async def _follow_leader(self) -> None:
        report = self._report
        while not self._orders.end:
            if not report.session:
                await self._set_up()
            report.is_leaving = bool(self.signals)
            report.has_left = report.is_leaving and not self._tasks
            body = report.model_dump_json()
            for each in report.learners.values():
                each.status = None
            try:
                if (answer := await self._client.ask("POST", "/host", body)) is not None:
                    self._apply(protocol.Orders.model_validate_json(answer))
            except GoneError:
                log.info("the leader has been resumed; restarting the learners")
                report.session, report.epoch, self._orders = "", -1, protocol.Orders()
            if report.has_left or self._orders.end:
                return
            await asyncio.sleep(REPORT_SECONDS)

    async def _set_up(self) -> None:
        """Fetch the files of the leader's session, activate its code and reserve the ports."""
        while self._tasks or (answer := await self._client.ask("GET", "/setup")) is None:
            await asyncio.sleep(REPORT_SECONDS)
        setup = protocol.HostSetup.model_validate_json(answer)
        self._report.ports = [self._ports.address(it, self._port and self._port + it) for it in range(setup.capacity)]
        for name, content in setup.files.items():
            atomic.make_folder((self._folder / name).parent)
            atomic.replace(self._folder / name, content, durable=False, private=True)
        self._code_variables = await asyncio.to_thread(self._activate_code, setup)
        os.chdir(self._code_variables.get(activation.ENV_DIRECTORY) or self._start_directory)
        self._report.session = setup.session
        log.info("joined the run with %d cores; Ctrl-C leaves it", available_cores())

    def _activate_code(self, setup: protocol.HostSetup) -> dict[str, str]:
        if setup.code is None:
            return {}
        packed = None
        if setup.code.bundle is not None:
            data = setup.files[bundle.locate(setup.code.bundle.sha256)]
            folders = filter(None, (self._start_directory, setup.code_folder))
            packed = PackedBundle(
                data=data, folder=next((each for each in folders if bundle.is_copy(data, each)), None)
            )
        return activation.set_up(setup.code, packed, activation.find_cache(), echo=log.info)

    def _apply(self, orders: protocol.Orders) -> None:
        report, self._orders = self._report, orders
        if orders.plan:
            self._plan = RunPlan.from_json(orders.plan)
            atomic.replace(self._folder / names.PLAN_FILE, orders.plan.encode(), durable=False)
            report.epoch = self._plan.epoch
        report.first_rank = min(orders.ranks, default=report.first_rank)
        report.learners = {key: each for key, each in report.learners.items() if key in orders.learners}
        # The processes of former ranks still hold the ports.
        is_free = not (self.signals or self._tasks.keys() - set(orders.ranks))
        for incarnation, order in orders.learners.items():
            if is_free and incarnation not in report.learners and order.rank not in self._tasks:
                self._tasks[order.rank] = asyncio.create_task(self._run_learner(order.rank, incarnation))

    def _should_stop(self, incarnation: int) -> bool:
        order = self._orders.learners.get(incarnation)
        return order is None or order.should_stop or bool(self.signals)

    async def _run_learner(self, rank: int, incarnation: int) -> None:
        """Fetch a rank's folder, run one process, and report its exit once the leader has all of its files."""
        path = self._folder / names.learner_directory(rank)
        folder, exits = LearnerFolder(self._client, path, rank, incarnation), self._supervisor.exits
        parts, returns = partial(LearnerFolder, self._client, path, rank, protocol.ONLY_PARTS), self._orders.returns
        folder.take_checkpoints([rank, *self._orders.ranks])
        try:
            while not (self._should_stop(incarnation) or await folder.download()):
                await asyncio.sleep(REPORT_SECONDS)
        except GoneError:
            return
        report = self._report.learners[incarnation] = LearnerReport()
        if self._should_stop(incarnation) or rank not in self._plan.ranks:
            report.exit_code = -signal.SIGTERM
            return
        with (path / names.LOG_FILE).open("ab") as output:
            self._current[rank] = incarnation, output
            self._supervisor.start(self._plan.learner(rank))
            log.info("started learner %d", rank)
            try:
                while not (await self._wait_for_exit(rank, UPLOAD_SECONDS) & await folder.upload()):
                    if (latest := self._orders.returns) != returns and await parts().download():
                        returns = latest
                    await asyncio.sleep(REPORT_SECONDS)
            except GoneError:  # the leader was resumed, or has replaced this host, which may get another rank or none
                await self._wait_for_exit(rank, float("inf"))
                await parts().share_parts()
        report.exit_code, report.log = exits.pop(rank)
        cause = report.log.strip().rpartition("\n")[2]
        log.info("learner %d has %s", rank, f"failed: {cause}" if report.exit_code in (1, 2) else "ended")

    async def _wait_for_exit(self, rank: int, seconds: float) -> bool:
        until = time.monotonic() + seconds
        while rank not in self._supervisor.exits and time.monotonic() < until:
            await asyncio.sleep(TICK_SECONDS)
        return rank in self._supervisor.exits

    def _spawn(self, learner: LearnerPlan) -> PipedProcess:
        (incarnation, output), ranks, spec = self._current[learner.rank], self._orders.ranks, self._plan.spec
        environment = {
            **self._code_variables,
            **protocol.build_environment(self._folder, spec, ranks),
            **build_worker_environment(learner.rank, threads_per_learner(len(ranks), available_cores()), incarnation),
            **assign_gpu(
                spec, learner.rank, os.environ, self._orders.first_place + learner.rank - min(ranks, default=0)
            ),
            notices.VARIABLE: self._orders.notices,
            names.ENV_PLAN_FILE: str(self._folder / names.PLAN_FILE),
            names.ENV_OUTPUT_DIR: str(self._folder),
        }
        return PipedProcess(WORKER_COMMAND, environment, PodLog(output), "")

    async def _supervise(self) -> None:
        """Stop and reap processes, even while a request hangs. Return if leaving need not wait for the leader."""
        while not self._interrupts.is_repeated:
            if self.signals and (not self._report.session or self._client.silent_seconds > protocol.LOST_SECONDS):
                return
            for rank in [rank for rank in self._supervisor.learners if self._should_stop(self._current[rank][0])]:
                self._supervisor.stop_learner(rank, time.monotonic())
            self._supervisor.poll(time.monotonic())
            for rank in [rank for rank, task in self._tasks.items() if task.done()]:
                self._tasks.pop(rank).result()
            await asyncio.sleep(TICK_SECONDS)

    async def _poll_statuses(self) -> None:
        async def poll(learner: LearnerPlan) -> None:
            report = self._report.learners.get(self._current[learner.rank][0], LearnerReport())
            with contextlib.suppress(aiohttp.ClientError, OSError, ValueError):
                async with session.get(f"http://{learner.address.http}/status", raise_for_status=True) as response:
                    report.status = await response.json()

        async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=2 * STATUS_SECONDS)) as session:
            while True:
                polls = [poll(learner.plan) for learner in self._supervisor.learners.values()]
                await asyncio.gather(asyncio.sleep(STATUS_SECONDS), *polls)
