"""Selection of the simulator implementation for an environment id."""

from __future__ import annotations

import math
from typing import Any, Final

from gala.errors import SimulatorError
from gala.spec import Environment
from gala_worker.environments import vector
from gala_worker.environments.atari import atari_ids
from gala_worker.environments.atari import simulators as atari
from gala_worker.environments.base import Simulators
from gala_worker.environments.creation.registry import find_evaluation_index
from gala_worker.environments.pool.process import Limits
from gala_worker.environments.pool.simulators import PooledSimulators

_UNSUPERVISED: Final = Limits(step_seconds=math.inf, start_seconds=math.inf, max_restarts=0, waits=False)


def is_native_atari(environment: Environment) -> bool:
    """Return whether GALA steps and preprocesses the Atari game itself. With wrappers it runs through Gymnasium."""
    return atari_ids.is_atari(environment.id) and not environment.wrappers


def make_simulators(
    environment: Environment,
    num: int,
    *,
    threads: int = 1,
    for_evaluation: bool = False,
    seed: int | None = None,
    first_index: int | None = None,
    raw: bool = False,
    batch_size: int | None = None,
    resets_at_once: bool = False,
    keeps_last: bool = False,
) -> Simulators:
    """Create `num` simulators of the environment. Call `reset` before the first step.

    Args:
        environment: a run's `spec.environment`.
        num: at least 1. A learner passes `environment.simulators`. It is B, except in games of several agents.
            Several `async` ones get a process each, which is not restarted.
        threads: emulator threads, at least 1. Always passed on, because ale-py's default counts the machine's cores
            and ignores a container's CPU quota.
        for_evaluation: play full episodes. The preset still applies, but a lost life does not end an episode. Each
            Atari emulator then has a separate thread, regardless of `threads`, so that it can be dismissed.
        seed: seeds the process-wide RNGs before the environments are created, for constructors that draw from them.
        first_index: the `simulator_index` of the first. By default that of this process's evaluations and checks.
        raw: `spec.policy.rawObservations`: return the observations unconverted, as rows of a `packing.RawSpace`.
        batch_size: replaces `num` if the environment turns out to hold all its simulators in one instance.
        resets_at_once: restart episodes within their last step. Batched NEXT_STEP environments and games do so only
            when all their episodes end together, and Atari games never.
        keeps_last: fill `Transition.last_observations`. Atari games do not, since their rows are never replaced.

    Raises:
        SimulatorError: the id or ROM is unknown, the environment rejects a keyword argument, or no policy supports its
            spaces. The message gives the field, the problem and a remedy.
    """
    if is_native_atari(environment):
        if environment.controller is not None:
            raise SimulatorError(
                f"spec.environment.controller: must be unset for {environment.id}, which GALA steps without Gymnasium; "
                "remove it, or list the game's wrappers in spec.environment.wrappers"
            )
        return atari.AtariSimulators(environment, num, threads=threads, for_evaluation=for_evaluation)
    if environment.is_async and num > 1:
        first_index = find_evaluation_index(environment) if first_index is None else first_index
        options: dict[str, Any] = {"raw": raw, "resets_at_once": resets_at_once, "keeps_last": keeps_last}
        return PooledSimulators(environment, _UNSUPERVISED, num=num, seed=seed or 0, first_index=first_index, **options)
    return vector.VectorSimulators(
        environment,
        num,
        seed=seed,
        first_index=first_index,
        raw=raw,
        batch_size=batch_size,
        resets_at_once=resets_at_once,
        keeps_last=keeps_last,
    )
