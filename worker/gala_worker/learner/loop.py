"""A learner's main loop, to be read from top to bottom.

    restore a state -> call `Algorithm.step` until the run is complete -> write a checkpoint and the final model

For GALA, one `Algorithm.step` is one rollout, one update and one exchange of parameters with the peers.

All of this runs on the learner thread. The network and HTTP run on an asyncio thread (`LoopThread`), and
periodic evaluations on a third thread with a child process (`evaluation.background`). `CheckpointManager` decides what
is saved, and when.
"""

from __future__ import annotations

import logging
import math
import os
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

import torch
from torch import Tensor

from gala.errors import CheckpointError, SimulatorError, SupersededError
from gala.formats import notices, worker_status
from gala.formats.notices import Kind
from gala.placement import pods
from gala.plan import RunPlan
from gala.processes.restarts import EARLY, EARLY_RESTARTS, REFUSAL
from gala.spec.checks.advice import describe_defaults_on_images, list_training_advice
from gala.spec.checks.unused import describe_unused_fields
from gala_worker.algorithms.base import Setup
from gala_worker.callbacks import LearnerParts
from gala_worker.checkpointing import checkpoint
from gala_worker.checkpointing.state import ACTION_GENERATOR, Counters, capture, restore, restore_training_state
from gala_worker.evaluation.background import describe_occupied
from gala_worker.learner.long_calls import LongCalls
from gala_worker.learner.startup import copy_frozen_tensors, fetch_other_states, load_frozen_tensors
from gala_worker.observability.correction_record import begin_record
from gala_worker.observability.monitor import Monitor
from gala_worker.observability.telemetry import describe_network
from gala_worker.plan_file import PlanFile
from gala_worker.rollout import Hooks, RolloutInterrupted, Stepper
from gala_worker.storage.learner import LearnerStorage
from gala_worker.system.config import WorkerConfig
from gala_worker.system.hardware.device import call_with_denormals
from gala_worker.system.lifecycle import stop_signals
from gala_worker.system.lifecycle.stop_flag import StopFlag
from gala_worker.system.lifecycle.succession import exit_superseded
from gala_worker.system.network.loop_thread import LoopThread
from gala_worker.system.notices import Channel, notify
from gala_worker.training.agent import Agent
from gala_worker.training.callbacks import Callbacks
from gala_worker.training.checkpoint_manager import DISK_FULL_SECONDS, CheckpointManager
from gala_worker.training.checks.avoided_success import AvoidedSuccess
from gala_worker.training.checks.base import Check, Training
from gala_worker.training.checks.skipped_updates import SkippedUpdates
from gala_worker.training.checks.traffic import TrafficCheck
from gala_worker.training.custom import CustomAgent
from gala_worker.training.policy.fresh_policy import TIMEOUT_SECONDS
from gala_worker.transport.grpc.tls import MutualTls

log = logging.getLogger(__name__)

TICK_SECONDS = 1.0
"""Interval at which the plan file is polled and /status is refreshed."""
RECORD_SECONDS = 5.0
"""Longest interval between `train` records in metrics.jsonl, unless updates are slower."""
SIGNAL_SECONDS = 0.1
"""The time by which a signal to all processes may reach the simulators before the learner."""
MEASURE_EVERY_UPDATES = 20
"""Interval at which the update norm is measured; measuring costs a pass over the parameters."""


class Learner:
    """Trains one rank's agent."""

    def __init__(
        self,
        config: WorkerConfig,
        plan_file: PlanFile,
        agent: Agent | CustomAgent,
        *,
        stop: StopFlag,
        loop: LoopThread,
        tls: MutualTls | None,
        storage: LearnerStorage | None,
        channel: Channel,
        start_directory: Path,
        calls: LongCalls | None = None,
    ) -> None:
        """Build the rank's algorithm, its monitor and its checkpoint manager. Opens no connection.

        Args:
            start_directory: the working directory before an environment could change it.
        """
        self._plan_file, self._agent, self._stop = plan_file, agent, stop
        self._storage, self._channel, self._calls = storage, channel, calls or LongCalls(stop)
        self._calls.save = self._save_in_step
        precision = plan_file.plan.spec.gossip.precision
        if agent.needs_float32 and precision != "float32":
            log.info("sending messages as float32: observation statistics lose too much precision in %s", precision)
        plan = self._plan = self._adapt_plan(plan_file.plan)
        self._me = plan.learner(config.rank)
        self._is_in_cluster = config.is_in_cluster
        self.is_removed = False
        """Whether the plan no longer has this rank."""
        self._counters = Counters(epoch=plan.epoch)
        self._stepper: Stepper | None = None
        """None on ranks that do not act, and until training starts."""
        self._generator = torch.Generator()
        """The action RNG; replaced by the stepper's on ranks that act."""
        self._checks: list[Check] = []
        """Empty until training starts."""
        self._next_record, self._next_report = 0.0, math.inf
        """The times of the next `train` record, and of the next report from within an update."""
        self._algorithm = agent.make_algorithm(
            Setup(
                plan=plan,
                me=self._me,
                incarnation=config.incarnation,
                flat=agent.flat,
                device=agent.flat.vector.device,
                loop=loop,
                learner_dir=config.learner_dir,
                stopping=stop.is_set,
                make_state=self._serialize_state,
                take_state=self._take_state,
                on_superseded=partial(exit_superseded, config.rank),
                traits=agent.traits,
                tls=tls,
                build_tensors=agent.build_tensors if isinstance(agent, Agent) else lambda seed, spec: {},
                on_work=self._between_steps,
            )
        )
        monitor = self.monitor = Monitor(
            config,
            plan,
            is_waiting=lambda: self._algorithm.is_waiting,
            storage_status=storage.status if storage else None,
        )
        monitor.telemetry.network = describe_network(agent.flat.schema)
        self._callbacks = Callbacks(plan.spec)
        if storage:
            storage.keep_trying(monitor.metrics.paused)
        self._checkpoints: CheckpointManager | None = None
        """None on ranks whose parameters belong to another rank."""
        if config.rank in plan.stateful_ranks:
            self._checkpoints = CheckpointManager(
                plan,
                config.rank,
                config.learner_dir,
                flat=agent.flat,
                algorithm=self._algorithm,
                metrics=monitor.metrics,
                telemetry=monitor.telemetry,
                directory=start_directory,
                on_saved=storage.on_saved if storage else lambda: None,
                further_tensors=self._callbacks.checkpoint_tensors,
            )

    def run(self) -> bool:
        """Train until the run is complete, this rank is removed from the plan, or a stop is requested.

        Returns: False if it was stopped before training began; there is then nothing to save.
        """
        with ExitStack() as training:
            generator_state = None
            with suppress(RolloutInterrupted):
                generator_state = self._open_and_restore(training)
            if self._stop.is_set():
                return False
            try:
                self._start_training(training, generator_state)
            except RolloutInterrupted:  # during the simulators' first reset
                return False
            with suppress(RolloutInterrupted), self._marking_early_errors(), self._ending_with_simulators():
                self._train()
            self._algorithm.refresh_progress()  # the run may have reached its total steps during a stopped rollout
            self._finish()
        return True

    @property
    def is_complete(self) -> bool:
        """Whether the run has reached its total steps."""
        return self._algorithm.is_run_complete(self._counters)

    @contextmanager
    def _marking_early_errors(self) -> Iterator[None]:
        """Tell the launcher that an error came in the first updates. Each failed start may have completed one."""
        try:
            yield
        except SimulatorError as error:
            if self._counters.updates > 1 + EARLY_RESTARTS or REFUSAL in str(error):
                raise
            raise SimulatorError(f"{error}{EARLY}") from error

    @contextmanager
    def _ending_with_simulators(self) -> Iterator[None]:
        """Treat an error after a stop signal as that stop. Slurm and systemd signal the simulators' processes too."""
        try:
            yield
        except RolloutInterrupted, SupersededError:
            raise
        except Exception:
            time.sleep(SIGNAL_SECONDS)
            if not self._stop.is_set():
                raise
            log.info("an error followed the stop signal", exc_info=True)

    def _open_and_restore(self, training: ExitStack) -> Tensor | None:
        """Accept connections from other ranks, and restore the most advanced state; without any, initialise.

        Returns: the state of the action RNG, if this rank resumes from its own checkpoint.
        Raises:
            UsageError: starting would discard existing checkpoints, or the pretrained model is unusable.
            RolloutInterrupted: a stop was requested during calibration, or while waiting for the storage.
        """
        algorithm, checkpoints, flat = self._algorithm, self._checkpoints, self._agent.flat
        local = checkpoints.load_latest() if checkpoints else None
        algorithm.open(resumes=local is not None)
        training.callback(algorithm.close)
        storage = self._storage if checkpoints else None
        of_peer, stored = fetch_other_states(algorithm, local, storage, self.monitor.heartbeat, self._between_steps)
        if checkpoints and local is None and of_peer is not None:
            checkpoints.check_no_progress_is_lost(has_peer_state=True)
        found, event = None, "seeded"
        if start := restore((local, of_peer, stored), self._me.rank, flat, algorithm.optimizer_state):
            found, self._counters = start
            algorithm.resume(found.tensors)
            self._callbacks.resume(found.tensors)
            self._counters.epoch = self._plan.epoch
            self.monitor.wall_before = self._counters.wall_seconds
            event = "joined" if found is of_peer else "resumed"
        elif checkpoints is None:
            load_frozen_tensors(algorithm.setup, self._storage)
        else:
            event = checkpoints.initialize_parameters()
            copy_frozen_tensors(algorithm.setup)
            if event == "seeded":
                self._calls.call(self._agent.calibrate, self._between_steps)
        steps, local_steps = self._counters.global_steps - self._counters.missed, self._counters.steps
        origin: worker_status.Origin = "checkpoint" if found is local else "peer" if found is of_peer else "storage"
        self.monitor.telemetry.start = worker_status.Start("none" if found is None else origin, steps)
        uid, device = self._plan.run_uid, str(flat.vector.device)
        self.monitor.metrics.event(event, uid=uid, globalSteps=steps, steps=local_steps, device=device)
        log.info("%s at %s global steps, %s by this learner", event, f"{steps:,}", f"{local_steps:,}")
        self._channel.connect(self.monitor.record_notice)  # only now do records get the right training time
        if checkpoints is None or local is None or found is not local:
            return None
        checkpoints.report_fallback(local)
        return local.tensors.get(ACTION_GENERATOR)

    def _start_training(self, training: ExitStack, generator_state: Tensor | None) -> None:
        """Start the simulators and join the other ranks."""
        # A rank without checkpoints cannot tell a restart from a first start by its counters.
        seed_offset = self._counters.updates if self._checkpoints else self._algorithm.setup.incarnation
        self._start_callbacks()  # before the first reset, so that they can prepare the simulators
        description = self._agent.flat.schema.description
        hooks = Hooks(
            on_observations=begin_record(self._plan, description, self.monitor.metrics, self._counters),
            between_steps=self._between_steps,
            while_waiting=self._while_waiting,
            call_step=lambda step, actions: self._calls.call(call_with_denormals, step, actions),
            after_rollout=self._after_rollout,
            training_rewards=self._callbacks.compute_rewards if self._callbacks.changes_rewards else None,
        )
        self._stepper = self._calls.call(self._agent.begin, self._algorithm, seed_offset=seed_offset, hooks=hooks)
        if self._stepper is not None:
            self._generator = self._stepper.generator
            if generator_state is not None:
                self._stepper.restore_rng_state(generator_state)
        evaluation, occupied = self._plan.spec.evaluation, describe_occupied(self._plan.spec)
        if occupied and (evaluation.stop_at_return is not None or evaluation.patience is not None):
            raise SimulatorError(f"spec.evaluation: stopAtReturn and patience need scores, but {occupied}{REFUSAL}")
        if self._checkpoints:
            training.callback(self._checkpoints.close)
            training.enter_context(self._checkpoints.saving_on_error(self._counters, self._generator))
        training.callback(setattr, self._calls, "save", lambda: None)  # a learner that has failed is not saved again
        self.monitor.training_since = time.monotonic()
        self._algorithm.begin(self._stepper, self._counters)
        self.monitor.telemetry.publish(self._counters, self._algorithm.stats())
        self._checks = list(self._make_checks())
        self._announce_setup()
        self.monitor.telemetry.state = "training"
        self.monitor.metrics.event(
            "started", epoch=self._plan.epoch, role=self._me.role, precision=self._agent.precision
        )

    def _make_checks(self) -> Iterator[Check]:
        environment = self._plan.spec.environment
        yield SkippedUpdates(environment.id, self._me, self.monitor.metrics, must_learn=self._algorithm.must_learn)
        yield AvoidedSuccess(environment)
        if isinstance(self._agent, Agent) and self._algorithm.consumer is not None:
            yield from self._agent.make_checks(self._algorithm, self._algorithm.consumer, self._counters)
        yield TrafficCheck(self._me.rank)

    @property
    def _training(self) -> Training:
        return Training(self._plan, self._counters, self._algorithm)

    def _start_callbacks(self) -> None:
        agent, algorithm, telemetry = self._agent, self._algorithm, self.monitor.telemetry
        simulators = agent.simulators if isinstance(agent, Agent) and algorithm.acts else None
        self._callbacks.start(
            LearnerParts(algorithm=algorithm, counters=self._counters, telemetry=telemetry, simulators=simulators)
        )

    def _after_rollout(self) -> None:
        if self._plan.spec.callbacks:
            self._take_episodes()
            self._callbacks.after_rollout()

    def _take_episodes(self) -> None:
        """Pass on the episodes that have ended since the last call."""
        episodes = (self._stepper.simulators if self._stepper else self._algorithm).pop_episodes()
        self.monitor.telemetry.on_update(None, episodes, self._counters)
        for check in self._checks:
            check.on_episodes(episodes)
        self._callbacks.add_episodes(episodes)

    def _announce_mode(self) -> None:
        """Log the mode if it has changed, and publish what the run's file asks for in vain."""
        mode, _, warnings = self._algorithm.decision
        if isinstance(self._agent, Agent):
            mode = replace(mode, device=self._agent.backend.describe())
        if mode != self.monitor.telemetry.mode:
            log.info("mode: %s", mode)
            self.monitor.telemetry.mode = mode
            self.monitor.telemetry.window.by_simulator.is_balanced = mode.stepping == "independent"
            for warning in warnings:
                notify(warning)

    def _announce_setup(self) -> None:
        """Log the network, and publish the notices on the treatment of the environment."""
        if (network := self.monitor.telemetry.network) is not None:
            log.info("network: %s", worker_status.network({worker_status.NETWORK: network}))
            self.monitor.metrics.event("network", **network)
        self._announce_mode()
        spec, agent = self._plan.spec, self._agent
        for warning in describe_unused_fields(spec, agent.findings if isinstance(agent, Agent) else None):
            notify(warning)
        if isinstance(agent, Agent):
            notify(describe_defaults_on_images(spec) if agent.sees_images else "")
            notify(agent.describe_unused_loss())
            if self._is_in_cluster and spec.evaluation.gpu is None and agent.simulates_on_gpu:
                notify(
                    f"{spec.environment.id} computes on the GPU, so the final evaluation gets one too; "
                    "spec.evaluation.gpu overrides this",
                    Kind.ENVIRONMENT_ON_GPU,
                )
            holds_gpu = self._is_in_cluster and pods.uses_gpu(spec, self._me.rank)
            if holds_gpu and self._stepper and not (agent.uses_gpu or spec.evaluation.gpu):
                notify(
                    "the pods need no GPU, because this small network is faster on the CPU; set spec.worker.gpus to 0 "
                    "to free theirs, unless the simulators use it without torch or JAX",
                    Kind.GPU_NOT_NEEDED,
                )
        of_launcher = os.environ.get(notices.VARIABLE, "").splitlines()
        for notice in list_training_advice(spec) if self._is_in_cluster else of_launcher:
            notify(notice)

    def _between_steps(self) -> None:
        """Record a sign of life. With slow simulators, a rollout can outlast the hang and stop timeouts."""
        self.monitor.heartbeat.beat()
        self.monitor.stalls.on_step()
        self._while_waiting()

    def _while_waiting(self) -> None:
        """Check the stop flag, and save and report the progress of an update that takes long."""
        if self._stop.is_set():
            raise RolloutInterrupted
        if self._checkpoints and self._next_report < math.inf:
            self._counters.wall_seconds = self.monitor.wall_seconds()
            self._checkpoints.within_update(self._counters, self._generator)
        if (now := time.monotonic()) >= self._next_report:
            self._algorithm.refresh_progress()
            self._take_episodes()
            self._tick(now, may_record=False)  # a record has the results of an update and of its callbacks

    def _train(self) -> None:
        """Step the algorithm until the run is complete, this rank is removed from the plan, or a stop is requested."""
        counters, algorithm = self._counters, self._algorithm
        next_tick, has_callbacks = 0.0, bool(self._plan.spec.callbacks)
        if self._checkpoints:
            self._checkpoints.set_plan(self._plan, counters)
        self.monitor.stalls.start(counters.updates)
        self._next_report = time.monotonic() + TICK_SECONDS
        while not (self._stop.is_set() or self.is_removed or self.is_complete):
            self._callbacks.hold_steps(counters.global_steps)
            update = algorithm.step(counters, measure=counters.updates % MEASURE_EVERY_UPDATES == 0)
            training = self._training
            for check in self._checks:
                check.on_update(training, update)
            if not (has_callbacks and self._stepper):  # otherwise later episodes wait for the next `on_rollout`
                self._take_episodes()
            self.monitor.telemetry.on_update(update, (), counters)
            self._callbacks.after_update(is_made=update is not None)
            algorithm.answer_state_requests()
            counters.wall_seconds = self.monitor.wall_seconds()
            if self._checkpoints:
                self._checkpoints.on_update(counters, self._generator)
            self.monitor.heartbeat.beat()
            self.monitor.stalls.on_iteration(counters.updates)
            if (now := time.monotonic()) >= next_tick or self.monitor.telemetry.has_advanced(counters):
                next_tick = now + TICK_SECONDS
                if self._storage:
                    self._storage.check()
                self._poll_plan()
                self._tick(now)
        self.monitor.stalls.stop()

    def _save_in_step(self) -> None:
        """Write a checkpoint on another thread, while the learner thread is held in a simulator's step."""
        if self._checkpoints and self.monitor.telemetry.state == "training":
            self._checkpoints.save(self._counters, self._generator)

    def abandon_step(self) -> None:
        """Save and leave the other ranks, likewise on another thread. The step must never be resumed."""
        self._calls.save()
        if self.monitor.telemetry.state == "training":
            self.monitor.metrics.event("stopped", globalSteps=self._counters.global_steps)
        self._algorithm.close()

    def _finish(self) -> None:
        """Write a checkpoint and, if the run is complete, the final model."""
        is_complete = self.is_complete
        if is_complete:
            with self.monitor.heartbeat.paused("checking the model", seconds=2.0 * TIMEOUT_SECONDS + 60.0):
                try:
                    for check in self._checks:
                        check.on_end(self._training, give_up=self._stop.is_set)
                except SimulatorError:  # a refusal must not cost the training
                    if self._checkpoints:
                        self._checkpoints.save(self._counters, self._generator)
                    raise
        self.monitor.telemetry.state = "finished" if is_complete else "stopping"
        with self.monitor.heartbeat.paused("saving", seconds=60.0 + DISK_FULL_SECONDS):
            if self._checkpoints and is_complete:
                self._checkpoints.finish(self._counters, self._generator, give_up=self._stop.is_set)
            elif self._checkpoints:
                self._checkpoints.save(self._counters, self._generator)
            stop_signals.call_user_handlers()
            with suppress(RolloutInterrupted):  # `on_end` may wait for a simulator that hangs
                self._callbacks.end()
            self._tick(math.inf)
            self.monitor.metrics.event(
                "finished" if is_complete else "stopped", globalSteps=self._counters.global_steps
            )
        self._algorithm.on_saved()

    def _tick(self, now: float, *, may_record: bool = True) -> None:
        """Log the algorithm's events, refresh /status, and write a `train` record if one is due."""
        # Later than the next tick between short updates, so that those have no reports from within.
        self._next_report = now + 1.5 * TICK_SECONDS
        pending_steps = self._algorithm.consumer.pending_steps if self._algorithm.consumer else 0
        self._announce_mode()
        for event in self._algorithm.events():
            self.monitor.metrics.event(**event)
        suspicion = self._stepper.suspicion if self._stepper else None
        self.monitor.check_simulators(suspicion.log_odds if suspicion else 0.0)
        for check in self._checks:
            check.on_tick(self._training, time.monotonic())
        stats = self._algorithm.stats()
        self.monitor.telemetry.publish(self._counters, stats, pending_steps)
        self.monitor.metrics.latest.isolated_seconds = stats.isolated_seconds
        # A restarted actor learns its step count only with its first update; until then it would record zero.
        is_due = now >= self._next_record or self.monitor.telemetry.has_advanced(self._counters)
        if is_due and may_record and self._counters.updates:
            self._next_record = now + RECORD_SECONDS
            self.monitor.metrics.train(self.monitor.telemetry.record(self._counters, stats, self._agent.flat.trainable))

    def _poll_plan(self) -> None:
        """Apply a new plan epoch, which may change the topology and the total steps."""
        plan = self._plan_file.poll()
        if plan is None:
            return
        if self._storage:
            self._storage.set_plan(plan)
        plan = self._plan = self._adapt_plan(plan)
        self.monitor.telemetry.total_steps, self.monitor.telemetry.num_acting = plan.total_steps, plan.num_acting
        if self._checkpoints:
            self._checkpoints.set_plan(plan, self._counters)
        self.is_removed = self._me.rank not in plan.ranks
        if not self.is_removed:
            self._counters.epoch = plan.epoch
            self._algorithm.set_plan(plan)
        details = {"learners": len(plan.ranks), "left": self.is_removed, "totalSteps": plan.total_steps}
        self.monitor.metrics.event("ring", epoch=plan.epoch, **details)

    def _adapt_plan(self, plan: RunPlan) -> RunPlan:
        """Return the plan with float32 messages, if the agent needs them."""
        return plan.with_gossip_precision("float32") if self._agent.needs_float32 else plan

    def _serialize_state(self) -> bytes:
        tensors = {**self._algorithm.checkpoint_tensors(), **self._callbacks.checkpoint_tensors()}
        return checkpoint.dumps(capture(self._agent.flat, tensors, self._counters))

    def _take_state(self, content: bytes) -> None:
        """Restore a neighbour's state around the parameters that it has already sent."""
        flat, counters = self._agent.flat, self._counters
        try:
            state = checkpoint.loads(content, flat.schema.hash)
            restore_training_state(state, flat, self._algorithm.optimizer_state, counters)
        except CheckpointError as error:
            log.warning("ignoring a peer's state: %s", error)
            return
        flat.load_frozen(state.tensors[checkpoint.VECTOR])  # those that the neighbour's parameters were trained with
        self._algorithm.resume(state.tensors)
        if self._callbacks.resume(state.tensors):
            self._start_callbacks()  # the simulators must follow the new state
        self.monitor.wall_before += max(0.0, counters.wall_seconds - self.monitor.wall_seconds())
