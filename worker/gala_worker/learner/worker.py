"""A worker from start to exit: it sets up a `Learner`, runs it, and hands over its files.

In a cluster each learner has its own disk. A worker there also keeps its folder in `spec.storage` (`storage.session`),
serves its result over HTTP until it is released (`results.hold`), and reports to `spec.tracking`. Under `gala run`,
the launcher does these jobs.
"""

from __future__ import annotations

import faulthandler
import json
import logging
import os
import signal
import time
import traceback
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack, closing, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

import torch

from gala import names
from gala.errors import RunError, describe_exception
from gala.formats import metric_records
from gala.formats.complaints import CHECKPOINT_FAILED
from gala.placement import pods
from gala.plan import RunPlan
from gala.processes import closing as marks
from gala.processes import trackers
from gala.run_folder.rundir import read_last_train_record
from gala.spec.pod.worker import PodTemplate
from gala.support.safe_json import number
from gala_worker.environments.check import check_in_subprocess
from gala_worker.environments.creation.connections import expect_other_connections
from gala_worker.environments.creation.readiness import allow_waiting, is_outage
from gala_worker.environments.creation.registry import count_within_pod
from gala_worker.environments.factory import is_native_atari
from gala_worker.learner.long_calls import LongCalls
from gala_worker.learner.loop import Learner
from gala_worker.observability.metrics import MetricsWriter
from gala_worker.plan_file import PlanFile
from gala_worker.results.hold import Hold
from gala_worker.rollout import RolloutInterrupted
from gala_worker.storage.learner import LearnerStorage
from gala_worker.storage.session import flush_storage, use_storage
from gala_worker.system import files
from gala_worker.system.config import WorkerConfig
from gala_worker.system.hardware.device import choose_device, configure_torch
from gala_worker.system.identity.record import CodeRecord
from gala_worker.system.lifecycle import stop_signals
from gala_worker.system.lifecycle.slow_imports import exit_now
from gala_worker.system.lifecycle.stop_flag import StopFlag
from gala_worker.system.lifecycle.succession import FolderClaim, exit_on_replacement
from gala_worker.system.network.loop_thread import LoopThread
from gala_worker.system.notices import Channel, notify
from gala_worker.system.user_code import debugging, packages
from gala_worker.training.agent import Agent
from gala_worker.training.custom import CustomAgent
from gala_worker.training.simulator_watch import SimulatorWatch, choose_limits
from gala_worker.transport.grpc.tls import MutualTls

_log = logging.getLogger(__name__)

GRACE_FRACTION = 0.9
"""The share of the pod's grace period after which a stopped worker stops waiting for the storage."""
CLOSE_SECONDS = 60.0
"""A finished learner exits if its simulators take longer to close. Native code ignores their own time limit."""


class Worker:
    """One rank of a run, from start-up to shutdown."""

    def __init__(self, config: WorkerConfig, *, on_tick: Callable[[], object] = debugging.report_breakpoint) -> None:
        """Read the plan, create the output folder and choose the device. Opens no connection.

        Args:
            on_tick: called on the learner thread before each poll of the plan.
        Raises:
            UsageError: the plan or a certificate is unusable, or the output folder is not writable.
            RunError: the plan has no such rank, or the disk is full or failing.
            SimulatorError: in a cluster, the check of the environment fails.
            GalaError: the plan is invalid.
        """
        packages.mark_own_modules()
        self._config = config
        self._plan_file = PlanFile(config.plan_file, config.rank, output_dir=config.output_dir, before_poll=on_tick)
        self._tls = MutualTls(config.tls_dir, config.tls_name) if config.tls_dir else None
        self._stop = StopFlag()
        self._calls = LongCalls(self._stop)
        self._finish: Callable[[], None] = lambda: None
        """Ends a learner whose thread is stuck in a simulator, on another thread."""
        self.learner: Learner | None = None
        """None until `run` has built it."""
        files.make_directory(config.learner_dir)
        spec = self._plan_file.plan.spec
        if config.is_in_cluster:  # on one machine, the launcher has checked the environment
            count_within_pod(spec)
            prefers_sac = config.plan_file.with_name(names.PREFERS_SAC_FILE).exists()
            check_in_subprocess(spec, config.rank, prefers_sac=prefers_sac)
        gpus = spec.worker.gpus if pods.uses_gpu(spec, config.rank) else 0
        self._device = choose_device(config.rank, gpus, is_reserved=config.is_in_cluster)
        configure_torch(self._device)

    def stop(self) -> None:
        """Request a checkpoint and a graceful exit after the current step or update. Safe in a signal handler.

        Raises: RolloutInterrupted, into a simulator's call that takes too long; see `long_calls`.
        """
        template = self._plan_file.plan.spec.worker.pod_template or PodTemplate()
        self._stop.set(GRACE_FRACTION * template.spec.termination_grace_period_seconds)
        self._calls.interrupt_if_due()

    def run(self) -> bool:
        """Train until the run is complete, this rank is removed from the plan, or `stop` is called.

        Returns: True if this rank has no work left, False if it was stopped.
        Raises: RunError if it was stopped and could not write its last checkpoint.
        """
        config, stop = self._config, self._stop
        with ExitStack() as own_thread, ExitStack() as services:
            channel = services.enter_context(Channel())
            services.callback(self._record_early_notices, channel)
            if config.is_in_cluster:
                services.enter_context(self._watch_for_replacement())
            storage = None
            if config.is_in_cluster and self._plan_file.plan.spec.storage is not None:
                expect_other_connections()
                storage, self._plan_file.plan = services.enter_context(use_storage(config, self._plan_file.plan, stop))
            start_directory = Path.cwd()
            plan = self._plan_file.plan
            watch = SimulatorWatch(config, plan, stop)
            own_thread.enter_context(allow_waiting(choose_limits(plan.spec).start_seconds, watch.on_wait))
            services.enter_context(self._calls.watching(partial(self._end_process, services)))
            has_close_failed = self._clear_marks() and config.is_in_cluster
            sources = CodeRecord(plan.spec) if config.rank == 0 else None  # before the files are imported
            try:
                with watch.before_learner():
                    agent = self._calls.call(self._make_agent, watch)
            except RolloutInterrupted:
                return False
            # The agent is closed after the peers are notified, because simulators may be slow to close.
            with ExitStack() as simulators:
                simulators.callback(self._close, agent)
                expect_other_connections()
                loop = LoopThread()
                services.callback(loop.stop)
                learner = self.learner = Learner(
                    config,
                    self._plan_file,
                    agent,
                    stop=stop,
                    loop=loop,
                    tls=self._tls,
                    storage=storage,
                    channel=channel,
                    start_directory=start_directory,
                    calls=self._calls,
                )
                watch.attach(learner.monitor)
                services.enter_context(learner.monitor.running(loop))
                learner.monitor.new_code = sources.identify_all() if sources else ""
                tracking = self._start_trackers()
                services.callback(tracking.close, trackers.STOP_SECONDS)
                self._finish = partial(self._hand_over, learner, storage, tracking)
                notify(marks.NOTICE if has_close_failed else "")
                has_trained = learner.run()
                stop_signals.call_user_handlers()  # after the checkpoint, and while the simulators are open
                if not has_trained:
                    return False
                learner.monitor.metrics.close()  # all is saved before the simulators close, which may crash
                if learner.is_complete:
                    simulators.pop_all()
                    if not has_close_failed:
                        self._close_finished(agent, learner)
                elif storage is not None:
                    flush_storage(storage, learner.monitor.heartbeat, stop, is_last=False)
            self._hand_over(learner, storage, tracking)
        return _check_saved(learner)

    def is_early(self, error: BaseException) -> bool:
        """Return whether the simulators or the network have raised `error` before this rank's first update."""
        modules = (str(frame.f_globals.get("__name__")) for frame, _ in traceback.walk_tb(error.__traceback__))
        is_users = any(
            name.startswith(("gala_worker.environments.", "gala_worker.model.networks.")) for name in modules
        )
        has_updated = read_last_train_record(self._config.learner_dir / names.METRICS_FILE)
        return is_users and not (has_updated or is_outage(error))

    def _end_process(self, services: ExitStack) -> None:
        """Do the rest of `run` on another thread than the learner's, which is stuck in a simulator, and exit."""
        _log.warning("the simulators do not return from native code; exiting without closing them")
        try:
            with services:
                if self.learner is not None:
                    self.learner.abandon_step()
                    self._finish()
                    _check_saved(self.learner)
        except (Exception, RolloutInterrupted) as error:
            exit_now(1, last_line=str(error) if isinstance(error, RunError) else describe_exception(error))
        exit_now(128 + signal.SIGTERM, last_line=f"stopped inside a call of {self._plan_file.plan.spec.environment.id}")

    def _close(self, agent: Agent | CustomAgent) -> None:
        with suppress(RolloutInterrupted):
            self._calls.call(agent.close)

    def _close_finished(self, agent: Agent | CustomAgent, learner: Learner) -> None:
        """Close the simulators, with a mark that a death meanwhile is no failure; see `gala.processes.closing`."""
        config, mark = self._config, self._config.learner_dir / f"{marks.PREFIX}{os.getpid()}"
        record = {"kind": "event", "time": time.time(), "wallSeconds": learner.monitor.wall_seconds()}
        record |= {"rank": config.rank, "incarnation": config.incarnation, "format": metric_records.FORMAT}
        with ExitStack() as marked:
            marked.callback(self._clear_marks)
            with suppress(OSError):
                mark.write_text(json.dumps(record | {"event": "notice", "text": marks.NOTICE}) + "\n", encoding="utf-8")
                if stop_signals.is_owner():  # its timer needs no GIL
                    faulthandler.dump_traceback_later(CLOSE_SECONDS, exit=True, file=2)
                    marked.callback(faulthandler.cancel_dump_traceback_later)
            self._close(agent)

    def _clear_marks(self) -> bool:
        """Remove the marks of `_close_finished`, and return whether there was one."""
        found = list(self._config.learner_dir.glob(f"{marks.PREFIX}*"))
        for mark in found:
            with suppress(OSError):
                mark.unlink()
        return bool(found)

    def _record_early_notices(self, channel: Channel) -> None:
        """Write the notices of a learner that ends during its start to its metrics, where `gala run` looks for them."""
        config = self._config
        if channel.pending and not config.is_in_cluster:
            seconds = number(read_last_train_record(config.learner_dir / names.METRICS_FILE), "wallSeconds") or 0.0
            metrics = MetricsWriter(
                config.learner_dir,
                run=self._plan_file.plan.run_name,
                rank=config.rank,
                incarnation=config.incarnation,
                wall_seconds=lambda: seconds,
            )
            with closing(metrics):
                channel.connect(metrics.notice)

    def _watch_for_replacement(self) -> AbstractContextManager[None]:
        plan, config = self._plan_file.plan, self._config
        claim = FolderClaim(config.output_dir / names.writer_file(config.rank), plan.run_uid, config.incarnation)
        host = plan.learner(config.rank).address.gossip.rpartition(":")[0]
        return exit_on_replacement(config.rank, claim, host)

    def _make_agent(self, watch: SimulatorWatch) -> Agent | CustomAgent:
        plan, config = self._plan_file.plan, self._config
        me = plan.learner(config.rank)
        agent: Agent | CustomAgent
        if plan.spec.trainer is None:
            plan = self._plan_file.adopt_key_order(config.output_dir, config.learner_dir)
            if debugging.is_active():
                plan = _without_subprocesses(plan)
            agent = Agent(
                plan,
                me,
                device=self._device,
                threads=config.threads,
                may_unwrap=self._plan_file.may_unwrap(config.output_dir),
                may_widen=self._plan_file.may_widen(config.output_dir),
                watch=watch,
                run_dir=config.output_dir,
            )
            self._plan_file.adopt_conventions(agent.conventions, config.learner_dir)
        else:
            agent = CustomAgent(plan, me, device=self._device, threads=config.threads)
        torch.set_num_threads(agent.threads)
        return agent

    def _start_trackers(self) -> trackers.Trackers:
        """Start to report this learner's records, unless a launcher reports those of the whole run."""
        config, spec = self._config, self._plan_file.plan.spec
        options = f"--plan={config.plan_file}", f"--rank={config.rank}", f"--incarnation={config.incarnation}"

        def on_message(line: str, is_problem: bool) -> None:
            if is_problem:
                notify(line, topic=line.partition(":")[0])
            else:
                _log.info("%s", line)

        return trackers.Trackers(
            spec.tracking if config.is_in_cluster else None,
            [config.output_dir, "--in-cluster", *options],
            on_message=on_message,
        )

    def _hand_over(self, learner: Learner, storage: LearnerStorage | None, tracking: trackers.Trackers) -> None:
        """Store the learner's files and, in a cluster, hold a finished learner's result."""
        monitor, stop = learner.monitor, self._stop

        def flush() -> None:
            if storage is not None:
                flush_storage(storage, monitor.heartbeat, stop, is_last=learner.is_complete)

        monitor.metrics.close()  # so that the served and stored files are complete, unless the disk is slow
        tracking.end()
        if self._config.is_in_cluster and learner.is_complete and not (learner.is_removed or stop.is_set()):
            hold = Hold(self._config, self._plan_file.plan, monitor)
            flush()
            hold.wait(stop, storage.check if storage else lambda: None)
        flush()


def _check_saved(learner: Learner) -> bool:
    """Return whether the learner has no work left. Raises: RunError if it has, and its last checkpoint has failed."""
    is_done = learner.is_complete or learner.is_removed
    # A launcher does not poll a learner that stops, so only the exit code can tell it.
    if not is_done and (error := learner.monitor.telemetry.errors.get(CHECKPOINT_FAILED)):
        raise RunError(f"stopped without a checkpoint: {error}")
    return is_done


def _without_subprocesses(plan: RunPlan) -> RunPlan:
    """Return the plan with all simulators in the learner's process. The run's files keep the original."""
    asked = plan.spec.environment
    if asked.num_processes == asked.simulators > 1 and not is_native_atari(asked):
        debugging.warn_of_shared_process(asked.simulators)
    environment = asked.in_sync_mode().model_copy(update={"independent": False, "processes": None})
    return replace(plan, spec=plan.spec.model_copy(update={"environment": environment}))
