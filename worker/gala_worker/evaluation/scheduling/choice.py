"""The choice of an evaluation's process, simulators and tasks, which only `choose_evaluation` makes.

    environment                                         played by
    batched (a scene)                                   the whole scene, of the size that it has in training
    takes `dense_simulator_index` (tasks)               one simulator for each index of the training
    known to share no state, or a vector entry point    a vector of simulators in one process
    any other, or one with a controller                 one simulator

A scene may assign terrain and objects by index, so a score on a part of it would miss tasks. Single simulators are in
worker processes if the run has some, and play side by side only if they are known or declared to be apart.
"""

from __future__ import annotations

import sys
from typing import NamedTuple

from gala.algorithms import ALGORITHMS
from gala.plan import EVALUATION_INDICES
from gala.spec import Environment, RunSpec
from gala.spec.environment import MAX_DEFAULT_PROCESSES
from gala_worker.environments.creation.registry import has_vector_entry, list_offered, takes_dense_index
from gala_worker.environments.factory import is_native_atari
from gala_worker.evaluation.episodes import count_simulators
from gala_worker.evaluation.scheduling.isolation import has_independent_instances, is_gymnasium_task
from gala_worker.system.user_code import debugging


class Traits(NamedTuple):
    """The facts about the environment and the caller on which the choice depends."""

    is_independent: bool = False
    """Whether instances are known to share no state within a process."""
    is_gymnasium_task: bool = False
    is_batched: bool = False
    """Whether one instance holds all simulators. Until one has been made, whether it has a vector entry point."""
    takes_task: bool = False
    """Whether the constructor takes `dense_simulator_index`."""
    takes_index: bool = False
    """Whether it takes `simulator_index`, of which an evaluation has only `EVALUATION_INDICES`."""
    is_debugged: bool = False
    is_periodic: bool = False
    """Whether the evaluation runs beside the training."""
    may_fork: bool = True
    """Whether the simulators may be in worker processes."""

    @classmethod
    def guess(cls, spec: RunSpec) -> Traits:
        """Return the traits as far as they are known without running the user's code."""
        environment = spec.evaluation_environment
        known = has_independent_instances(environment), is_gymnasium_task(environment)
        return cls(*known, is_debugged=debugging.is_active(), may_fork=sys.platform != "win32")

    @classmethod
    def inspect(cls, spec: RunSpec) -> Traits:
        """Return the traits. This imports the user's module, and seeds the global RNGs for that."""
        environment, traits = spec.evaluation_environment, cls.guess(spec)
        if is_native_atari(environment):
            return traits
        return traits._replace(
            is_batched=not traits.is_independent and has_vector_entry(environment, spec.seed),
            takes_task=takes_dense_index(environment),
            takes_index="simulator_index" in list_offered(environment),
        )


def takes_simulator_seed(environment: Environment) -> bool:
    """Return whether the constructor gets a `simulator_seed` from GALA. This imports the user's module."""
    return not is_native_atari(environment) and "simulator_seed" in list_offered(environment)


class Choice(NamedTuple):
    """The result of `choose_evaluation`."""

    needs_child: bool
    """Whether a learner evaluates in a child process, instead of on a thread. `Traits.guess` suffices for it."""
    tasks: range
    """The values of `dense_simulator_index` to play; for scenes, the first of each. Empty if it takes none."""
    vector_size: int
    """The simulators that step together in the evaluation's process, unless they are a scene or have tasks."""
    processes: int
    """The worker processes, which have one simulator each. With 0, the simulators are in the evaluation's process."""


def choose_evaluation(spec: RunSpec, episodes: int, traits: Traits) -> Choice:
    """Decide how `episodes` episodes are played."""
    environment, parallel, wanted = spec.evaluation_environment, spec.evaluation.parallel, count_simulators(episodes)
    size, servers = environment.simulators, spec.evaluation.servers if traits.is_periodic else None

    end, acting = spec.learners * size, ALGORITHMS[spec.algorithm].count_acting_ranks(spec.learners)
    tasks = range(end, end + servers) if servers else range(end - acting * size, end)
    tasks = tasks[:: size if traits.is_batched else 1] if traits.takes_task else range(0)

    # Training shows that a vector entry point can have `size` simulators.
    is_vector = traits.is_independent or (traits.is_batched and (size >= wanted or parallel))

    # Tasks run at once in the training, but other kwargs may send them all to one server.
    has_same_kwargs = environment.kwargs == spec.environment.kwargs
    is_apart = bool(servers or has_same_kwargs) if tasks else traits.is_gymnasium_task
    useful = min(len(tasks) or wanted, servers or sys.maxsize)
    most = useful if (is_apart if parallel is None else parallel) else 1
    allowed = spec.environment.num_processes or (min(size, MAX_DEFAULT_PROCESSES) if parallel else 0)
    are_single = traits.may_fork and not (traits.is_independent or traits.is_batched)
    processes = min(allowed, most, EVALUATION_INDICES if traits.takes_index else most) if are_single else 0

    return Choice(
        # On a thread, the breakpoints of a custom network would compete with the learner's for the terminal.
        needs_child=spec.trainer is not None or traits.is_debugged or not traits.is_independent,
        tasks=tasks,
        vector_size=wanted if is_vector and parallel is not False and environment.controller is None else 1,
        processes=processes,
    )
