"""The policy and simulators that the built-in algorithms train.

`worker` creates an `Agent` at its start. `learner` asks it for the algorithm, and calls `begin` for the stepper.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any, Final

import numpy as np
import torch
from gymnasium.vector.utils import batch_space
from torch import Tensor

from gala import names
from gala.algorithms import ALGORITHMS
from gala.errors import SimulatorError
from gala.formats.conventions import UNWRAPPED, widen
from gala.plan import LearnerPlan, RunPlan, training_index, training_seed
from gala.spec import RunSpec
from gala.spec.checks.unused import Findings
from gala.spec.mode import ModeFacts
from gala_worker.algorithms.base import Algorithm, PolicySetup, Setup
from gala_worker.algorithms.ppo import auxiliary
from gala_worker.algorithms.ppo.batch_watch import BatchWatch
from gala_worker.algorithms.replay.goals.checks import suggest_hindsight
from gala_worker.backends.choice import choose_backend, count_emulator_groups
from gala_worker.checkpointing.state import Counters
from gala_worker.environments import Simulators, is_atari, make_simulators
from gala_worker.environments.atari.groups import EmulatorGroups
from gala_worker.environments.atari.simulators import needs_python, resolve_options
from gala_worker.environments.creation.normalisers import report_normalisers
from gala_worker.environments.creation.registry import list_indices, list_offered
from gala_worker.environments.factory import is_native_atari
from gala_worker.environments.pool.simulators import PooledSimulators
from gala_worker.environments.spaces.masks import sample_legal_actions
from gala_worker.environments.spaces.packing import MaskedSpace
from gala_worker.environments.vector import VectorSimulators
from gala_worker.evaluation.scheduling.isolation import has_independent_instances
from gala_worker.model import PolicyNetwork
from gala_worker.model.actor import read_tensors
from gala_worker.model.flat import FlatState
from gala_worker.model.networks.network import SmallCnn
from gala_worker.model.policy import SquashedActor
from gala_worker.model.scaling import has_wide_range
from gala_worker.rollout import Collector, Consumer, Hooks, Stepper
from gala_worker.system.hardware.device import choose_threads, settle_device
from gala_worker.system.identity import reads
from gala_worker.system.identity.record import CodeRecord
from gala_worker.system.user_code import debugging
from gala_worker.system.user_code.seeding import seed_global_rngs
from gala_worker.training.algorithm_factory import make_algorithm
from gala_worker.training.checks.base import Check
from gala_worker.training.checks.batch_check import BatchFillCheck
from gala_worker.training.checks.endless_episodes import EndlessEpisodes
from gala_worker.training.checks.memory_check import MemoryCheck
from gala_worker.training.policy.fresh_policy import Blueprint, FreshPolicy
from gala_worker.training.policy.frozen_tensors import classify_frozen_tensors
from gala_worker.training.policy.network_checks import NetworkChecks
from gala_worker.training.simulator_watch import SimulatorWatch, choose_limits

RANDOM_STEPS: Final = 256
"""Random steps per simulator from which the image statistics are measured."""
MAX_PIXELS_FOR_ONE_THREAD: Final = 100
"""Up to this size, a second thread gains `SmallCnn` nothing; see benchmarks/results/speed.md."""


def _shows_transitions(spec: RunSpec) -> bool:
    """Return whether a user's code may get `Transitions`, which have the last observations of episodes."""
    has_hooks = bool(spec.callbacks) or spec.hyperparameters.auxiliary_coefficient is not None
    return has_hooks and ALGORITHMS[spec.algorithm].update == "PPO"


def _make_training_simulators(
    spec: RunSpec, me: LearnerPlan, threads: int, watch: SimulatorWatch | None, device: torch.device
) -> Simulators:
    """Create a rank's simulators. Those of PPO and SAC reset within the step, so that every row is a real step."""
    environment, num = spec.training_environment, spec.environment.simulators
    seed, first_index, raw = training_seed(me, num), training_index(num, me.rank), spec.policy.needs_raw_rows
    options: dict[str, Any] = {"seed": seed, "first_index": first_index, "raw": raw}
    traits = ALGORITHMS[spec.algorithm]
    options["resets_at_once"] = traits.revisits_steps
    options["keeps_last"] = traits.replays or _shows_transitions(spec)
    if watch and not is_atari(environment.id) and (starts := watch.count_earlier_starts()):
        seed_global_rngs(seed)  # the user's module may draw numbers when it is imported
        if "simulator_seed" in list_offered(environment):  # its engine would play the same levels again
            options["seed"] = int(np.random.SeedSequence(seed, spawn_key=(starts,)).generate_state(1)[0] >> 2)
    if environment.num_processes and not is_native_atari(environment):
        options |= {"on_wait": watch.on_wait, "on_restart": watch.on_restart} if watch else {}
        return PooledSimulators(environment, choose_limits(spec), import_seed=seed, **options)
    if choose_limits(spec).penalty is not None and not debugging.is_active():
        raise SimulatorError(
            "spec.supervision.failurePenalty: needs single simulators in worker processes; set "
            "spec.environment.processes or, for a batch, remove it, and end a failed episode in step()"
        )
    is_native = is_native_atari(environment) and environment.controller is None
    if (
        is_native
        and not needs_python(resolve_options(environment))
        and (groups := count_emulator_groups(settle_device(device), num, threads))
    ):
        return EmulatorGroups(environment, num, threads=threads, groups=groups)
    return make_simulators(environment, num, threads=threads, **options)


def _is_tiny_cnn(policy: PolicyNetwork) -> bool:
    return isinstance(policy.trunk, SmallCnn) and policy.trunk.num_pixels <= MAX_PIXELS_FOR_ONE_THREAD


class Agent:
    """A policy and its simulators. Owned by the learner thread."""

    def __init__(
        self,
        plan: RunPlan,
        me: LearnerPlan,
        *,
        device: torch.device,
        threads: int,
        may_unwrap: bool = False,
        may_widen: bool = False,
        watch: SimulatorWatch | None = None,
        run_dir: Path | None = None,
    ) -> None:
        """Create the simulators and a matching policy, initialised from the run's seed.

        Args:
            threads: the number of threads that this process may use.
            may_unwrap: take the conventions `UNWRAPPED` if the environment has a wrapper that they bypass.
            may_widen: likewise `WIDE`, for a wide range of actions; and refuse a doubtful one.
        Raises:
            SimulatorError: the simulators or the policy cannot be created.
            UsageError: they cannot fit into the memory, or a replay buffer onto the disk; or as `choose_backend`.
        """
        self._me, self._device = me, device
        environment = plan.spec.environment
        memory = MemoryCheck(plan, me.rank, device)
        sources = CodeRecord(plan.spec) if ALGORITHMS[plan.spec.algorithm].replays else None
        if sources or environment.corrected:
            reads.watch()
        self._allocated = self._measure_gpu_memory()
        self._simulators = _make_training_simulators(
            plan.spec.with_conventions(UNWRAPPED) if may_unwrap else plan.spec, me, threads, watch, device
        )
        normalisers = getattr(self._simulators, "normalisers", ())  # Atari has none
        bypassed = {each.signal for each in normalisers if not each.obstacle}
        self.conventions = UNWRAPPED if "observation" in bypassed else environment.conventions
        with ExitStack() as on_refusal:
            on_refusal.callback(self._simulators.close)
            report_normalisers(environment.id, normalisers)
            is_wide = may_widen and has_wide_range(self._simulators.action_space)
            on_refusal.pop_all()
        if is_wide and not ALGORITHMS[plan.spec.algorithm].soft_policy:  # GALA-SAC has always scaled every range
            self.conventions = widen(self.conventions)
        self._spec = plan.spec.with_conventions(self.conventions)
        if "reward" in bypassed:  # the user may have left the normalisation to the wrapper
            hyperparameters = self._spec.hyperparameters.model_copy(update={"normalize_rewards": True})
            self._spec = self._spec.model_copy(update={"hyperparameters": hyperparameters})
        self._simulators_have_gpu_memory = self._measure_gpu_memory() > self._allocated
        is_batched = getattr(self._simulators, "is_batched", False)
        spaces = self._simulators.observation_space, self._simulators.action_space
        fresh = self._fresh = FreshPolicy(Blueprint(self._spec, *spaces, plan.seed, Path.cwd()))
        first = plan.ranks[-plan.num_acting]
        self._checks_model = is_first = me.rank == first
        folder = run_dir / names.learner_directory(first) if run_dir else None
        try:
            if not self._spec.policy.encoders:
                memory.add_rollout(spaces[0], self._simulators.num_simulators)
            elif is_first:  # its check is certain, so both copies are built at once
                fresh.start()
            policy = fresh.blueprint.build(partial(classify_frozen_tensors, fresh, is_first=is_first, folder=folder))
            if not is_first:
                fresh.close()
            if policy.encoders is not None:
                memory.add_rollout(policy.encoders.space, self._simulators.num_simulators)
            if ALGORITHMS[plan.spec.algorithm].replays:
                memory.add_buffer(spaces[1], run_dir)
            self.backend = choose_backend(
                self._spec,
                policy,
                device,
                num_rows=self._simulators.num_simulators,
                # Single simulators answer through the host anyway, and a CPU's backend cannot act in groups.
                simulates_on_gpu=(is_batched and self.simulates_on_gpu) or isinstance(self._simulators, EmulatorGroups),
            )
            memory.add_network(policy, self.backend.device)
            policy.to(self.backend.device)
            self.flat = FlatState(policy, policy.gossiped_buffers())
        except BaseException:
            self.close()
            raise
        if policy.normalisation is not None:
            policy.normalisation.survey.is_sole_input = policy.reader is None and len(policy.feeds) == 1
        self.network = policy.summary
        self.needs_float32 = policy.needs_float32
        """Whether messages must be float32. bfloat16 has 8 significant bits, so the mean of observations near 5,000
        with a standard deviation of 1 would be noise."""
        self.sees_images = policy.trunk.sees_images
        self.traits = ModeFacts(
            sees_images=self.sees_images,
            is_native_atari=is_native_atari(environment),
            is_debugged=debugging.is_active(),
            stands_for_ring=debugging.stands_for_ring(),
            takes_index=not is_atari(environment.id) and bool(list_indices(environment)),
            rows=self._simulators.num_simulators,
        )
        is_scene = is_batched and not has_independent_instances(environment)
        self.findings = Findings(
            self.network.name, isinstance(policy, SquashedActor) or policy.log_std is not None, is_scene
        )
        is_large = (self.sees_images and not _is_tiny_cnn(policy)) or policy.encoders is not None
        self.threads = choose_threads(threads, images=is_large, device=self.backend.device)
        """The number of torch threads."""
        self.precision = str(self.backend.compute_type).removeprefix("torch.")
        self._acting = PolicySetup(
            policy=policy,
            observation_space=spaces[0] if policy.encoders is None else policy.encoders.space,
            backend=self.backend,
            num_rows=self._simulators.num_simulators,
            spec=self._spec,
            reserve_steps=partial(memory.add_recorded, spaces[1]),
            sources=sources,
        )

    @property
    def simulators(self) -> Simulators:
        """The training simulators. On a rank that does not act they are closed by `begin`."""
        return self._simulators

    @property
    def simulates_on_gpu(self) -> bool:
        """Whether the environment is known to compute on the GPU, with torch or JAX. Read it after `begin`."""
        if isinstance(self._simulators, PooledSimulators):
            return self._device.type == "cuda" and self._simulators.uses_gpu
        if self._device.type != "cuda" or not isinstance(self._simulators, VectorSimulators):
            return False
        jax = sys.modules.get("jax")
        has_tensors = self._simulators_have_gpu_memory or self._simulators.returns_gpu_tensors
        return has_tensors or (jax is not None and jax.default_backend() == "gpu")

    @property
    def uses_gpu(self) -> bool:
        """Whether the learner, its callbacks or its simulators are known to use the GPU. Read it after `begin`."""
        return self.flat.vector.is_cuda or self.simulates_on_gpu or self._measure_gpu_memory() > self._allocated

    def _measure_gpu_memory(self) -> int:
        return torch.cuda.memory_allocated(self._device) if self._device.type == "cuda" else 0

    def build_tensors(self, seed: int, spec: RunSpec) -> dict[str, Tensor]:
        """Build the policy again with another seed or spec, and return its tensors by name."""
        return read_tensors(self._fresh.blueprint._replace(seed=seed, spec=spec).build())

    def make_algorithm(self, setup: Setup) -> Algorithm:
        """Create this rank's part of the run's algorithm."""
        return make_algorithm(setup, self._acting)

    def calibrate(self, between_steps: Callable[[], None]) -> None:
        """Measure the image statistics of a newly initialised policy, if it normalises images or has float images.

        Args:
            between_steps: called before every simulator step. If it raises, the policy is unchanged.
        """
        if self._acting.policy.needs_calibration:
            self._acting.policy.measure_images(self._sample_observations(between_steps))

    def _sample_observations(self, between_steps: Callable[[], None]) -> Iterator[Tensor]:
        """Yield observations [B, ...] of random play, equal on all ranks and counted neither as steps nor as scores."""
        simulators, encoders = self._simulators, self._acting.policy.encoders
        actions = batch_space(simulators.action_space, simulators.num_simulators)
        actions.seed(self._spec.seed)
        space, rng = simulators.observation_space, np.random.default_rng(self._spec.seed)
        rows = simulators.reset(self._spec.seed)
        for _ in range(RANDOM_STEPS):
            between_steps()
            if isinstance(space, MaskedSpace):
                chosen = sample_legal_actions(space.split(rows)[1], simulators.action_space, rng)
            else:
                chosen = actions.sample()
            step = simulators.step(chosen)
            rows = step.observations
            # Terminal float images are zeros, which may be far outside the range of the others.
            measured = rows if self._spec.policy.normalize_images else rows[~step.terminated]
            if len(measured):
                yield torch.from_numpy(measured if encoders is None else encoders.encode(measured, self.backend.device))
        simulators.pop_episodes()

    def begin(self, algorithm: Algorithm, *, seed_offset: int, hooks: Hooks) -> Stepper | None:
        """Start new episodes and return their stepper, or None if this rank does not act.

        Args:
            seed_offset: differs after a restart, and selects other episodes within this rank's range of seeds.
        """
        if not algorithm.acts:
            self.close()  # the simulators were needed only for their spaces
            return None
        stepper = Stepper(
            self._simulators,
            self._acting.policy,
            self.backend,
            seed=training_seed(self._me, self._spec.environment.simulators, seed_offset),
            rollout_length=self._spec.hyperparameters.rollout_length,
            record=algorithm.records,
            observe=algorithm.observes,
            copies_last=self.traits.is_native_atari and _shows_transitions(self._spec),
            hooks=hooks,
        )
        if self._checks_model:
            suggest_hindsight(self._spec, self._simulators)
        return stepper

    def make_checks(self, algorithm: Algorithm, consumer: Consumer, counters: Counters) -> Iterator[Check]:
        """Yield the checks of the network and the simulators. Only the first rank that acts checks the stored model."""
        yield NetworkChecks(self._acting.policy, self.flat, consumer, self._fresh if self._checks_model else None)
        if isinstance(consumer, Collector) and isinstance(consumer.watch, BatchWatch):
            yield BatchFillCheck(consumer.watch)
        if self._simulators.max_episode_steps is None:
            yield EndlessEpisodes(self._spec.environment, counters)

    def describe_unused_loss(self) -> str:
        """Return a notice if the network has an auxiliary loss that the run does not use; else ""."""
        is_used = self._spec.hyperparameters.auxiliary_coefficient is not None
        if is_used or not auxiliary.has_auxiliary_loss(self._acting.policy):
            return ""
        return f"{auxiliary.FIELD}: is not set, so {auxiliary.METHOD} is not called; set it, with GALA-PPO or PPO"

    def close(self) -> None:
        """Close the simulators, which may hold processes, devices or licences. Idempotent."""
        self._fresh.close()
        self._simulators.close()
