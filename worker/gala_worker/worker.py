"""The worker's main loop, to be read from top to bottom.

    restore a state -> call `Algorithm.step` until the run is complete -> write a checkpoint and the final model

For GALA, one `Algorithm.step` is one rollout, one update and one exchange of parameters with the peers. In a cluster,
where each learner has its own disk, a finished worker then holds: it serves its result over HTTP until it is released.
With `spec.storage`, a worker in a cluster also keeps its folder there (`storage.learner`).

All of this runs on the learner thread. The network and HTTP run on an asyncio thread (`system.loop_thread`), and
periodic evaluations on a third thread with a child process (`evaluation.background`). `CheckpointManager` decides what
is saved, and when.
"""

from __future__ import annotations

import gc
import logging
import math
import threading
import time
import traceback
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from gala import names
from gala.errors import CheckpointError, GalaError
from gala.formats import worker_status
from gala.placement import pods
from gala.plan import RunPlan
from gala.spec.pod.worker import PodTemplate
from gala.storage import StorageError
from gala.support.safe_json import count
from gala_worker.algorithms.base import Setup
from gala_worker.checkpointing import checkpoint
from gala_worker.checkpointing.state import ACTION_GENERATOR, Counters, capture, restore
from gala_worker.config import WorkerConfig
from gala_worker.environments.check import check_in_subprocess
from gala_worker.observability.downloads import Downloads
from gala_worker.observability.health import HUNG_SECONDS, LearnerHeartbeat, exit_on_hang
from gala_worker.observability.metrics import MetricsWriter
from gala_worker.observability.notices import Notices, collect_warnings
from gala_worker.observability.server import StatusServer
from gala_worker.observability.telemetry import Telemetry, describe_network
from gala_worker.plan_file import PlanFile, describe_conventions
from gala_worker.results.hosted import HostedResults
from gala_worker.rollout import RolloutInterrupted
from gala_worker.storage.learner import LearnerStorage
from gala_worker.storage.log_copy import copy_output
from gala_worker.system import files
from gala_worker.system.device import choose_device, configure_torch
from gala_worker.system.loop_thread import LoopThread
from gala_worker.training.agent import Agent
from gala_worker.training.checkpoint_manager import DISK_FULL_SECONDS, CheckpointManager
from gala_worker.training.custom import CustomAgent
from gala_worker.training.endless_episodes import EndlessEpisodes
from gala_worker.training.skipped_updates import SkippedUpdates
from gala_worker.transport.grpc.tls import MutualTls

log = logging.getLogger(__name__)

TICK_SECONDS = 1.0
"""Interval at which the plan file is polled and /status is refreshed."""
RECORD_SECONDS = 5.0
"""Interval between `train` records in metrics.jsonl."""
JOIN_SECONDS = 10.0
"""Timeout for fetching a peer's state at start-up. The fetch fails at once if no peer is listening."""
HOLD_POLL_SECONDS = 0.2
"""Interval at which a holding worker polls its stop flag: a signal handler can do no more than set a variable."""
OUTAGE_POLL_SECONDS = 1.0
"""Interval at which a learner that has no state asks its peers and the storage again."""
CRASH_FLUSH_SECONDS = 15.0
"""The longest that a failed worker waits for its files to be stored; its restart waits as long."""
GRACE_FRACTION = 0.9
"""The share of the pod's grace period after which a stopped worker stops waiting for the storage."""
MEASURE_EVERY_UPDATES = 20
"""Interval at which the update norm is measured; measuring costs a pass over the parameters."""


class Worker:
    """One rank of a run, from start-up to shutdown."""

    def __init__(self, config: WorkerConfig) -> None:
        """Read the plan, create the output folder and choose the device. Opens no connection.

        Raises:
            UsageError: the plan or a certificate is unusable, or the output folder is not writable.
            RunError: the plan has no such rank, or the disk is full or failing.
            SimulatorError: in a cluster, the check of the environment fails.
            GalaError: the plan is invalid.
        """
        self._config = config
        self._plan_file = PlanFile(config.plan_file, config.rank, output_dir=config.output_dir)
        self._start_directory = Path.cwd()
        """The working directory before an environment could change it."""
        self._needs_float32 = False
        """Whether messages must be float32 regardless of `spec.gossip.precision`."""
        self._set_plan(self._plan_file.plan)
        self._me = self._plan.learner(config.rank)
        self._checkpoint_manager: CheckpointManager | None = None
        """None on ranks whose parameters belong to another rank."""
        self._tls = MutualTls(config.tls_dir, config.tls_name) if config.tls_dir else None
        files.make_directory(config.learner_dir)
        self._local_checkpoint: checkpoint.LearnerCheckpoint | None = None
        """This rank's checkpoint; kept only until the initial state is chosen."""
        self._storage: LearnerStorage | None = None
        """None without `spec.storage`, and under `gala run`, whose launcher stores the files."""
        self._flush_until = math.inf
        self._stopping = self._is_removed = False
        self._released = threading.Event()
        self._counters = Counters(epoch=self._plan.epoch)
        self._generator = torch.Generator()
        """The action RNG; replaced by the collector's on ranks that act."""
        self._generator_state: Tensor | None = None
        self._wall_before = 0.0
        self._training_since: float | None = None
        self._next_record = 0.0
        self._endless: EndlessEpisodes | None = None
        """None unless this rank has simulators without a time limit."""
        if config.hold_seconds:  # in a cluster; on one machine, the launcher has checked the environment
            check_in_subprocess(self._spec)
        gpus = self._spec.worker.gpus if pods.uses_gpu(self._spec, config.rank) else 0
        self._device = choose_device(config.rank, gpus)
        configure_torch(self._device)

    def stop(self) -> None:
        """Request a checkpoint and a graceful exit after the current step or update. Safe in a signal handler."""
        self._stopping = True
        template = self._spec.worker.pod_template or PodTemplate()
        grace_seconds = template.spec.termination_grace_period_seconds
        self._flush_until = min(self._flush_until, time.monotonic() + GRACE_FRACTION * grace_seconds)

    def run(self) -> bool:
        """Train until the run is complete, this rank is removed from the plan, or `stop` is called.

        Returns: True if this rank has no work left, False if it was stopped.
        """
        with ExitStack() as services:
            self._warnings = services.enter_context(collect_warnings())
            if self._config.hold_seconds and self._spec.storage is not None:
                services.enter_context(self._using_storage())
            with ExitStack() as training:
                self._build_algorithm(services, training)
                self._start_services(services)
                self._open_algorithm(training)
                with suppress(RolloutInterrupted):
                    self._restore_state()
                if self._stopping:  # training has not started, so there is nothing to save
                    return False
                self._start_training(training)
                with suppress(RolloutInterrupted):
                    self._train()
                self._finish()
            if self._is_complete and not self._is_removed:
                self._hold_result()
            self._flush_storage()
            return self._is_complete or self._is_removed

    @contextmanager
    def _using_storage(self) -> Iterator[None]:
        """Restore and mirror this learner's folder, with its log. After an error, store what has been saved."""
        config = self._config
        storage = self._storage = LearnerStorage(self._plan_file.plan, config.rank, config.output_dir)
        with copy_output(config.learner_dir / names.LOG_FILE) as log_file, closing(storage):
            plan = storage.connect(give_up=lambda: self._stopping)
            self._plan_file.plan = plan
            self._set_plan(plan)
            try:
                yield
            except (Exception, SystemExit) as error:
                log_file.append(f"{error}\n" if isinstance(error, GalaError) else traceback.format_exc())
                until = min(self._flush_until, time.monotonic() + CRASH_FLUSH_SECONDS)
                with suppress(GalaError):  # the first error is the one to report
                    storage.flush(give_up=lambda: time.monotonic() >= until)
                raise

    def _flush_storage(self) -> None:
        """Wait until this learner's files are stored; after `stop`, only within the pod's grace period."""
        if self._storage is None:
            return

        def give_up() -> bool:
            self._heartbeat.beat("storing")
            return time.monotonic() >= self._flush_until

        self._metrics.close()
        if not self._storage.flush(give_up, is_last=self._is_complete):
            log.error("the grace period is over, and this learner's last files are not stored")

    def _build_algorithm(self, services: ExitStack, training: ExitStack) -> None:
        """Build the agent, its flat parameter vector and this rank's algorithm."""
        make_agent = Agent if self._spec.trainer is None else CustomAgent
        self._agent = make_agent(self._plan, self._me, device=self._device, threads=self._config.threads)
        training.callback(self._agent.close)  # runs after the peers are notified: simulators may be slow to close
        self._flat = self._agent.flat
        if self._agent.needs_float32 and self._spec.gossip.precision != "float32":
            log.info(
                "sending messages as float32: observation statistics lose too much precision in %s",
                self._spec.gossip.precision,
            )
            self._needs_float32 = True
            self._set_plan(self._plan)
        torch.set_num_threads(self._agent.threads)
        self._loop = LoopThread()
        services.callback(self._loop.stop)
        self._algorithm = self._agent.make_algorithm(
            Setup(
                plan=self._plan,
                me=self._me,
                incarnation=self._config.incarnation,
                flat=self._flat,
                device=self._flat.vector.device,
                loop=self._loop,
                learner_dir=self._config.learner_dir,
                stopping=lambda: self._stopping,
                make_state=self._serialize_state,
                tls=self._tls,
            )
        )

    def _start_services(self, services: ExitStack) -> None:
        """Start the metrics writer, the watchdog, the HTTP server and the checkpoint manager."""
        config, plan = self._config, self._plan
        self._telemetry = Telemetry(
            run=plan.run_name,
            uid=plan.run_uid,
            rank=config.rank,
            incarnation=config.incarnation,
            total_steps=plan.total_steps,
            num_acting=plan.num_acting,
        )
        # Waiting for peers because of the staleness bound is not a hang.
        self._heartbeat = LearnerHeartbeat(HUNG_SECONDS + self._spec.gossip.peer_timeout_seconds)
        services.enter_context(exit_on_hang(self._heartbeat))
        self._metrics = MetricsWriter(
            config.learner_dir,
            run=plan.run_name,
            rank=config.rank,
            incarnation=config.incarnation,
            wall_seconds=self._wall_seconds,
        )
        services.callback(self._metrics.close)
        if self._storage:
            self._storage.keep_trying(self._metrics.paused)
        self._notices = Notices(self._metrics, self._telemetry)
        self._telemetry.network = describe_network(self._flat.schema)
        self._skipped = SkippedUpdates(
            self._spec.environment.id, self._me, self._metrics, must_learn=self._algorithm.must_learn
        )
        self._server = StatusServer(
            self._me.address.http,
            status=self._status,
            exposition=self._metrics.exposition,
            heartbeat=self._heartbeat,
            learner_dir=config.learner_dir,
        )
        self._loop.run(self._server.start())
        services.callback(lambda: self._loop.run(self._server.stop(), timeout_seconds=5.0))
        if config.rank in plan.stateful_ranks:
            self._checkpoint_manager = CheckpointManager(
                plan,
                config.rank,
                config.learner_dir,
                flat=self._flat,
                algorithm=self._algorithm,
                metrics=self._metrics,
                telemetry=self._telemetry,
                notices=self._notices,
                directory=self._start_directory,
                on_saved=self._storage.on_saved if self._storage else lambda: None,
            )

    def _open_algorithm(self, training: ExitStack) -> None:
        """Load this rank's checkpoint and start accepting connections from other ranks."""
        self._local_checkpoint = self._checkpoint_manager.load_latest() if self._checkpoint_manager else None
        self._algorithm.open(resumes=self._local_checkpoint is not None)
        training.callback(self._algorithm.close)

    def _restore_state(self) -> None:
        """Restore the more advanced of a peer's state and the local checkpoint; without either, initialise.

        A learner that was down has an old checkpoint, and mixing it in would set its peers back. When a whole run
        resumes, the first learners to start use their checkpoints, and later ones find their peers ahead. With
        a storage, the run's newest stored checkpoint stands in for a peer's state.

        Raises:
            UsageError: initialising would discard existing checkpoints, or the pretrained model is unusable.
            RolloutInterrupted: `stop` was called during calibration, or while waiting for the storage.
        """
        local, self._local_checkpoint = self._local_checkpoint, None
        # A learner that missed a whole plan epoch has a stale state. It must wait for peers that start later.
        is_behind = local is not None and (count(local.counters.get("epoch")) or 0) < self._plan.epoch - 1
        of_peer = self._fetch_peer_state(is_behind=is_behind)
        stored = None
        if of_peer is None and self._storage and self._checkpoint_manager:
            of_peer, stored = self._fetch_stored_state(self._storage, local)
        start = restore((local, of_peer, stored), self._config.rank, self._flat, self._algorithm.optimizer_state)
        event = "seeded"
        if start is not None:
            found, self._counters = start
            self._algorithm.resume(found.tensors)
            self._counters.epoch = self._plan.epoch
            self._wall_before = self._counters.wall_seconds
            if found is local:
                event, self._generator_state = "resumed", found.tensors.get(ACTION_GENERATOR)
            else:
                event = "resumed" if found is stored else "joined"
        elif self._checkpoint_manager and (event := self._checkpoint_manager.initialize_parameters()) == "seeded":
            self._agent.calibrate(self._between_steps)
        steps, local_steps = self._counters.global_steps, self._counters.steps
        uid, device = self._plan.run_uid, str(self._device)
        self._metrics.event(event, uid=uid, globalSteps=steps, steps=local_steps, device=device)
        log.info("%s at %s global steps, %s by this learner", event, f"{steps:,}", f"{local_steps:,}")
        if start is not None and start[0] is local and self._checkpoint_manager:
            self._checkpoint_manager.report_fallback(start[0])

    def _fetch_stored_state(
        self, storage: LearnerStorage, local: checkpoint.LearnerCheckpoint | None
    ) -> tuple[checkpoint.LearnerCheckpoint | None, checkpoint.LearnerCheckpoint | None]:
        """Return a peer's state and the stored checkpoint that is ahead of `local`; at most one of them is not None.

        During an outage, a learner without any state waits for a peer or the storage, lest the run start over.
        """
        while True:
            try:
                above_steps = -1 if local is None else local.global_steps
                with self._heartbeat.paused("reading the storage", seconds=HUNG_SECONDS):
                    return None, storage.fetch_checkpoint(self._flat.schema.hash, above_steps=above_steps)
            except StorageError:
                if local is not None or storage.will_get_state_later():
                    return None, None
            self._between_steps()
            time.sleep(OUTAGE_POLL_SECONDS)
            if (of_peer := self._fetch_peer_state(is_behind=False)) is not None:
                return of_peer, None

    def _fetch_peer_state(self, *, is_behind: bool) -> checkpoint.LearnerCheckpoint | None:
        """Return the state of a live peer; None if no peer sends a usable one."""
        content = self._algorithm.fetch_state(JOIN_SECONDS, is_behind=is_behind)
        if content is None:
            return None
        try:
            return checkpoint.loads(content, self._flat.schema.hash)
        except CheckpointError as error:
            log.warning("ignoring a peer's state: %s", error)
            return None

    def _start_training(self, training: ExitStack) -> None:
        """Start the simulators and join the other ranks."""
        # A rank without checkpoints cannot tell a restart from a first start by its counters.
        seed_offset = self._counters.updates if self._checkpoint_manager else self._config.incarnation
        self._collector = self._agent.begin(
            self._algorithm, self._counters, seed_offset=seed_offset, between_steps=self._between_steps
        )
        if self._collector is not None:
            self._generator = self._collector.generator
            if self._collector.max_episode_steps is None:
                self._endless = EndlessEpisodes(self._spec.environment, self._counters, self._notices)
            if self._generator_state is not None:
                self._collector.restore_rng_state(self._generator_state)
        if self._checkpoint_manager:
            training.callback(self._checkpoint_manager.close)
            training.enter_context(self._checkpoint_manager.saving_on_error(self._counters, self._generator))
        self._training_since = time.monotonic()
        self._algorithm.begin(self._collector, self._counters)
        self._telemetry.publish(self._counters, self._algorithm.stats())
        self._announce_setup()
        self._telemetry.state = "training"
        self._metrics.event("started", epoch=self._plan.epoch, role=self._me.role, precision=self._agent.precision)

    def _announce_setup(self) -> None:
        """Log the network, and publish the notices on the treatment of the environment."""
        if (network := self._telemetry.network) is not None:
            log.info("network: %s", worker_status.network({worker_status.NETWORK: network}))
            self._metrics.event("network", **network)
        self._notices.add(describe_conventions(self._plan))
        self._warnings.publish(self._notices)

    def _between_steps(self) -> None:
        """Beat and check the stop flag. With slow simulators, a rollout can outlast the hang and stop timeouts."""
        self._heartbeat.beat()
        if self._stopping:
            raise RolloutInterrupted

    def _train(self) -> None:
        """Step the algorithm until the run is complete, this rank is removed from the plan, or `stop` is called."""
        counters, algorithm = self._counters, self._algorithm
        next_tick = 0.0
        if self._checkpoint_manager:
            self._checkpoint_manager.set_plan(self._plan, counters)
        while not (self._stopping or self._is_removed or self._is_complete):
            update = algorithm.step(counters, measure=counters.updates % MEASURE_EVERY_UPDATES == 0)
            self._skipped.check_update(update, self._collector, counters)
            episodes = self._collector.pop_episodes() if self._collector else algorithm.pop_episodes()
            self._telemetry.on_update(update, episodes, counters)
            algorithm.answer_state_requests()
            counters.wall_seconds = self._wall_seconds()
            if self._checkpoint_manager:
                self._checkpoint_manager.on_update(counters, self._generator)
            self._heartbeat.beat()
            if (now := time.monotonic()) >= next_tick:
                next_tick = now + TICK_SECONDS
                if self._storage:
                    self._storage.check()
                self._poll_plan()
                self._tick(now)

    @property
    def _is_complete(self) -> bool:
        """Whether the run has reached its total steps."""
        return self._algorithm.is_run_complete(self._counters)

    def _finish(self) -> None:
        """Write a checkpoint and, if the run is complete, the final model."""
        is_complete = self._is_complete
        self._telemetry.state = "finished" if is_complete else "stopping"
        with self._heartbeat.paused("saving", seconds=60.0 + DISK_FULL_SECONDS):
            if self._checkpoint_manager and is_complete:
                self._checkpoint_manager.finish(self._counters, self._generator, give_up=lambda: self._stopping)
            elif self._checkpoint_manager:
                self._checkpoint_manager.save(self._counters, self._generator)
            if self._endless and is_complete:
                self._endless.check(self._counters, is_last=True)
            self._tick(math.inf)
            self._metrics.event("finished" if is_complete else "stopped", globalSteps=self._counters.global_steps)
        self._algorithm.on_saved()

    def _hold_result(self) -> None:
        """Serve the result until it is released, the worker is stopped, or the hold expires.

        The hold expires when /status has not been polled for `hold_seconds`. Polling extends it, up to a limit, because
        the results pod may wait days for room in the cluster. It never expires on a worker that has made the run's
        final model, which may be the only copy.
        """
        seconds = self._config.hold_seconds
        if seconds == 0 or self._stopping:
            return
        # The final evaluation starts once the result is served. The simulators are closed by now, but some release
        # their licence or device only when they are collected.
        gc.collect()
        self._metrics.close()  # flush, so that the served file is complete unless the disk is slow
        results = HostedResults(self._plan_file.plan, self._config.output_dir)
        self._server.hold(Downloads(self._config.learner_dir), self._released.set, results)
        log.info("finished; holding the result until it is released or /status is not polled for %s s", f"{seconds:,}")
        self._flush_storage()
        while not self._stopping and not self._released.is_set():
            if self._server.is_hold_expired(seconds) and not results.is_serving:
                break
            with self._heartbeat.paused("holding", seconds=HOLD_POLL_SECONDS):
                self._released.wait(HOLD_POLL_SECONDS)
        log.info("released" if self._released.is_set() else "the hold ended without a release")

    def _tick(self, now: float) -> None:
        """Log the algorithm's events, refresh /status, and write a `train` record if one is due."""
        for event in self._algorithm.events():
            self._metrics.event(**event)
        self._warnings.publish(self._notices)
        if self._endless:
            self._endless.check(self._counters)
        stats = self._algorithm.stats()
        self._telemetry.publish(self._counters, stats)
        # A restarted actor learns its step count only with its first update; until then it would record zero.
        if now >= self._next_record and self._counters.updates:
            self._next_record = now + RECORD_SECONDS
            self._metrics.train(self._telemetry.record(self._counters, stats, self._flat.trainable))

    def _poll_plan(self) -> None:
        """Apply a new plan epoch, which may change the topology and the total steps."""
        plan = self._plan_file.poll()
        if plan is None:
            return
        if self._storage:
            self._storage.set_plan(plan)
        plan = self._set_plan(plan)
        self._telemetry.total_steps, self._telemetry.num_acting = plan.total_steps, plan.num_acting
        if self._checkpoint_manager:
            self._checkpoint_manager.set_plan(plan, self._counters)
        self._is_removed = self._config.rank not in plan.ranks
        if not self._is_removed:
            self._counters.epoch = plan.epoch
            self._algorithm.set_plan(plan)
        details = {"learners": len(plan.ranks), "left": self._is_removed, "totalSteps": plan.total_steps}
        self._metrics.event("ring", epoch=plan.epoch, **details)

    def _set_plan(self, plan: RunPlan) -> RunPlan:
        """Store the plan, with float32 messages if the agent needs them, and return it."""
        self._plan = plan.with_gossip_precision("float32") if self._needs_float32 else plan
        self._spec = self._plan.spec
        return self._plan

    def _serialize_state(self) -> bytes:
        return checkpoint.dumps(capture(self._flat, self._algorithm.checkpoint_tensors(), self._counters))

    def _status(self) -> dict[str, Any]:
        """Return the body of /status. Runs on the asyncio thread."""
        status = self._telemetry.status()
        if status[worker_status.STATE] == "training" and self._algorithm.is_waiting:
            status[worker_status.STATE] = "waiting"
        if self._storage:
            status[worker_status.STORAGE] = self._storage.status()
        return status

    def _wall_seconds(self) -> float:
        """Return the training time since the run's first start, across restarts and without downtime."""
        if self._training_since is None:
            return self._wall_before
        return self._wall_before + time.monotonic() - self._training_since
