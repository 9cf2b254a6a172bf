"""Creation of Gymnasium vector environments from `spec.environment`, with clear errors for faults in custom code.

The vector environment uses NEXT_STEP autoreset, unless it is a batched one that resets in the same step. Its
observations fit its space. Its infos hold only the action mask `[B, M]` and, at an episode's last step, its
`infos.Numbers`; see also `batched.FINAL_KEY` and `games.GAMES_KEY`.
"""

from __future__ import annotations

import logging
import multiprocessing
import os
import signal
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import cache, partial
from multiprocessing import util
from typing import Any, Final

import gymnasium
from gymnasium.envs.registration import EnvSpec
from gymnasium.vector import AutoresetMode, VectorEnv

from gala import names
from gala.errors import SimulatorError, describe_exception
from gala.formats.conventions import unwraps
from gala.names import ENV_POD_SIMULATORS
from gala.placement import pods
from gala.plan import evaluation_index, training_index
from gala.spec import Environment, RunSpec
from gala_worker.environments.atari import atari_ids
from gala_worker.environments.creation import native
from gala_worker.environments.creation.batched import SafeVectorEnv
from gala_worker.environments.creation.control.wrappers import add_controller, guard_batched
from gala_worker.environments.creation.games import AgentRows, GameEnv, GameSpace, is_game
from gala_worker.environments.creation.lookup import find_spec, list_parameters, load_creator
from gala_worker.environments.creation.normalisers import bypass_normalisers
from gala_worker.environments.creation.redraw import Redraw
from gala_worker.environments.creation.serial import SerialVectorEnv
from gala_worker.environments.creation.single import (
    SafeEnvWrapper,
    apply_wrappers,
    check_spaces,
    complete_reset_signatures,
    create_environment,
    list_wrappers,
    suppress_close_errors,
)
from gala_worker.environments.infos import InfoTally
from gala_worker.system.notices import notify
from gala_worker.system.user_code import debugging, fork_safety
from gala_worker.system.user_code.seeding import seed_global_rngs

log = logging.getLogger(__name__)

CLOSE_SECONDS: Final = 5.0
"""Timeout for a simulator process to respond when it is closed in the middle of a step."""
TOTAL_CLOSE_SECONDS: Final = 20.0
"""Timeout for closing all simulators of a vector environment."""
MODE_KEY: Final = "vectorization_mode"
DENSE_INDEX: Final = "dense_simulator_index"
LOCAL_INDEX: Final = "local_simulator_index"
MAX_SOCKET_FOLDER: Final = 70
"""A socket's path has at most 103 bytes on macOS and 107 on Linux, and multiprocessing appends 32."""


@contextmanager
def limit_close_time() -> Iterator[None]:
    """Raise TimeoutError after `TOTAL_CLOSE_SECONDS`, and then once a second: on the main thread, and not on Windows.

    An environment whose server has stopped responding would otherwise keep a finished learner from exiting. Closing is
    not moved to another thread, because a window can be closed only by the thread that opened it.
    """
    if threading.current_thread() is not threading.main_thread() or not hasattr(signal, "SIGALRM"):
        yield
        return

    def interrupt(*_: Any) -> None:
        if not debugging.is_active():
            raise TimeoutError("close() timed out")

    handler = signal.signal(signal.SIGALRM, interrupt)
    timer = signal.setitimer(signal.ITIMER_REAL, TOTAL_CLOSE_SECONDS, 1.0)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, *timer)
        signal.signal(signal.SIGALRM, handler)


def make_vector_env(
    environment: Environment,
    num: int,
    *,
    seed: int | None = None,
    masks: bool = True,
    first_index: int = 0,
    batch_size: int | None = None,
) -> VectorEnv[Any, Any, Any]:
    """Create a vector environment of `num` simulators in this process, even if they are `async`.

    Args:
        seed: the process-wide RNGs are seeded with `seed + i` before simulator i is created.
        masks: pass action masks on.
        first_index: the `simulator_index` of the first instance.
        batch_size: replaces `num` if one instance holds all simulators.

    Raises:
        SimulatorError: for every failure, including those in a user's module.
    """
    if seed is not None:
        seed_global_rngs(seed)  # the user's module may draw numbers when it is imported
    spec = find_spec(environment.id)
    mode = _choose_mode(environment, spec)
    is_native = mode == "vector_entry_point" or spec.entry_point is None
    if atari_ids.is_atari(environment.id):
        notify(
            f"{environment.id} has wrappers, so it is created as by gymnasium.make: without preset or preprocessing",
            source=log.name,
        )
    if not is_native and (found := list_wrappers(environment, vector=True)):
        raise SimulatorError(
            f"spec.environment.wrappers[{found[0][0]}]: {found[0][1].__name__} wraps vector environments, but "
            f"{environment.id} is created as single environments; use the wrapper of that name in gymnasium.wrappers"
        )
    recipe = _Recipe(environment, spec, is_native, seed, masks, first_index)
    reason = ""
    if mode == "vector_entry_point":
        with _translate_creation_errors(environment):
            if isinstance(batched := recipe.make_batched(batch_size or num), SafeVectorEnv):
                return batched
        if num > 1:
            reason = f"{batched}, so it runs as {num} vector environments of one simulator each"
            notify(f"{environment.id} {reason}, which is slower", source=log.name)
    with _translate_creation_errors(environment, reason and f"; it {reason}"):
        env = _make_sync(recipe, num)
    return AgentRows(env) if isinstance(env.single_observation_space, GameSpace) else env


def has_vector_entry(environment: Environment, seed: int) -> bool:
    """Return whether one instance may hold several simulators. The user's module is imported as with this `seed`.

    Raises:
        SimulatorError: the id or the `vectorization_mode` is invalid.
    """
    if atari_ids.is_atari(environment.id):
        return False
    seed_global_rngs(seed)
    return _choose_mode(environment, find_spec(environment.id)) == "vector_entry_point"


def takes_dense_index(environment: Environment) -> bool:
    """Return whether the constructor has the parameter `DENSE_INDEX` or `LOCAL_INDEX`, and no kwargs set it."""
    return bool(list_indices(environment) & {DENSE_INDEX, LOCAL_INDEX})


def with_task(spec: RunSpec, dense: int) -> RunSpec:
    """Return the spec with the seed of the simulator with this dense index, and the indices that it takes."""
    reserved, size = dense - spec.learners * spec.environment.simulators, int(os.environ.get(ENV_POD_SIMULATORS, 0))
    indices = {DENSE_INDEX: dense, LOCAL_INDEX: size + reserved if size and reserved >= 0 else _to_local_index(dense)}
    offered = list_offered(spec.environment)
    environment = spec.environment.with_kwargs(**{key: indices[key] for key in offered & indices.keys()})
    # If the index chooses only a server, and the constructor seeds it, one seed would give all the same episodes.
    return spec.model_copy(update={"environment": environment, "seed": spec.seed + dense})


def with_simulator_seed(spec: RunSpec, seed: int | None) -> RunSpec:
    """Return the spec whose simulators get this `simulator_seed`, unless it is None."""
    if seed is None:
        return spec
    return spec.model_copy(update={"environment": spec.environment.with_kwargs(simulator_seed=seed)})


def count_within_pod(spec: RunSpec) -> None:
    """Let `LOCAL_INDEX` begin anew in each pod, for this process and its later children."""
    os.environ[ENV_POD_SIMULATORS] = str(pods.pod_capacity(spec) * spec.environment.simulators)


def _to_local_index(dense: int) -> int:
    return dense % int(os.environ.get(ENV_POD_SIMULATORS, sys.maxsize))


def list_indices(environment: Environment) -> set[str]:
    """Return the indices that are in `list_offered`."""
    return list_offered(environment) - {"simulator_seed"}


def list_offered(environment: Environment) -> set[str]:
    """Return the constructor's parameters that get their values from GALA, since no kwargs set them.

    Raises:
        SimulatorError: the id or the `vectorization_mode` is invalid.
    """
    spec = find_spec(environment.id)
    is_native = _choose_mode(environment, spec) == "vector_entry_point" or spec.entry_point is None
    asked = list_parameters(load_creator(spec.vector_entry_point if is_native else spec.entry_point))
    offered = {"simulator_index", DENSE_INDEX, LOCAL_INDEX, "simulator_seed"}
    return offered.intersection(asked) - {*spec.kwargs, *environment.kwargs}


def find_evaluation_index(environment: Environment) -> int:
    """Return the first `simulator_index` of this process's evaluations and checks."""
    rank = os.environ.get(names.ENV_RANK, "")  # a learner's child processes inherit it
    return evaluation_index(environment.simulators, int(rank) if rank.isdecimal() else None)


def make_env(environment: Environment) -> gymnasium.Env[Any, Any]:
    """Create one environment with its kwargs, wrappers and controller, and with its observations and infos unchanged.

    For a game of several agents, it is PettingZoo's parallel environment.

    Raises:
        SimulatorError: it cannot be created.
    """
    spec = find_spec(environment.id)
    with _translate_creation_errors(environment):
        kwargs = _get_constructor_kwargs(environment)
        env = _create_wrapped(environment, spec, kwargs, is_native=spec.entry_point is None, warns=True)
        with _closing_on_refusal(env, environment.id):
            return add_controller(env, environment)


@contextmanager
def _translate_creation_errors(environment: Environment, note: str = "") -> Iterator[None]:
    try:
        yield
    except SimulatorError:
        raise
    except (Exception, SystemExit) as error:  # a custom constructor can raise anything
        raise SimulatorError(
            f"spec.environment: {environment.id} cannot be made with kwargs {environment.kwargs}: "
            f"{describe_exception(error)}{note}"
        ) from error


def _create_wrapped(
    environment: Environment, spec: EnvSpec, kwargs: dict[str, Any], *, is_native: bool, warns: bool
) -> gymnasium.Env[Any, Any]:
    env: gymnasium.Env[Any, Any]
    if is_native:
        env = native.UnbatchedEnv(native.create_native(environment, spec, kwargs, 1), environment.id, warns=warns)
        if (limit := native.get_external_time_limit(spec, kwargs)) is not None:
            env = gymnasium.wrappers.TimeLimit(env, limit)
    else:
        env = create_environment(environment.id, spec, kwargs)
    wrapped: gymnasium.Env[Any, Any] = apply_wrappers(env, environment)
    complete_reset_signatures(wrapped)
    return wrapped


def _choose_mode(environment: Environment, spec: EnvSpec) -> str:
    mode = environment.kwargs.get(MODE_KEY, "vector_entry_point" if spec.entry_point is None else "sync")
    if mode is None:  # as in gymnasium.make_vec
        mode = "sync" if spec.vector_entry_point is None else "vector_entry_point"
    field = f"spec.environment.kwargs.{MODE_KEY}"
    if mode not in ("sync", "async", "vector_entry_point"):
        raise SimulatorError(f"{field}: must be sync, async or vector_entry_point, got {mode!r}")
    if mode == "vector_entry_point" and spec.vector_entry_point is None:
        raise SimulatorError(f"{field}: {environment.id} has no vector entry point; use sync or async")
    return str(mode)


def _get_constructor_kwargs(environment: Environment) -> dict[str, Any]:
    return {key: value for key, value in environment.kwargs.items() if key != MODE_KEY}


@dataclass
class _Recipe:
    """The arguments for creating single environments."""

    environment: Environment
    spec: EnvSpec
    is_native: bool
    seed: int | None
    masks: bool
    first_index: int

    def make_batched(self, num: int) -> SafeVectorEnv | str:
        """Return the user's vector environment of `num` simulators, or else why each needs a separate one."""
        environment, spec = self.environment, self.spec
        kwargs = self._prepare(spec.vector_entry_point, 0)
        if found := list_wrappers(environment, vector=False):
            return f"has spec.environment.wrappers[{found[0][0]}], which is no VectorWrapper"
        if environment.corrected:
            return "has a controller that the policy corrects"
        if native.get_external_time_limit(spec, kwargs) is not None:
            return "has a time limit but no parameter max_episode_steps"
        create = partial(native.create_native, environment, spec, kwargs, num)
        env = Redraw(environment.id, self.seed).attempt(create, create)
        with ExitStack() as unused:
            unused.callback(_close, env, environment.id)
            bypass_normalisers(env, observations=unwraps(environment.conventions))
            mode = env.find_autoreset_mode()
            if mode is None and env.is_scene():  # ManiSkill's declares no mode
                mode = AutoresetMode.SAME_STEP
            if mode is None or mode is AutoresetMode.DISABLED:
                return "declares neither NEXT_STEP nor SAME_STEP autoreset in metadata['autoreset_mode']"
            batched = guard_batched(env, environment, mode, masks=self.masks)
            unused.pop_all()
        return batched

    def make(self, index: int) -> gymnasium.Env[Any, Any]:
        """Create simulator `index` with all its wrappers."""
        environment, spec, warns = self.environment, self.spec, index == 0
        kwargs = self._prepare(spec.vector_entry_point if self.is_native else spec.entry_point, index)

        def create() -> gymnasium.Env[Any, Any]:
            env = _create_wrapped(environment, spec, kwargs, is_native=self.is_native, warns=warns)
            with _closing_on_refusal(env, environment.id):
                if not is_game(env):  # a client without its server may lack its spaces, and is then tried again
                    check_spaces(environment.id, env, "observation_space", "action_space")
                    bypass_normalisers(env, observations=unwraps(environment.conventions))
                env = add_controller(env, environment)
                if not is_game(env):
                    return env
                env = GameEnv(env, environment, masks=self.masks, warns=warns)
            limit = get_time_limit(environment)
            return env if limit is None else gymnasium.wrappers.TimeLimit(env, limit)

        redraw = Redraw(environment.id, None if self.seed is None else self.seed + index)
        env = redraw.attempt(create, create)
        with _closing_on_refusal(env, environment.id):
            options: dict[str, Any] = {"tally": InfoTally(1, environment), "masks": self.masks, "warns": warns}
            if isinstance(getattr(env, "observation_space", None), GameSpace):  # it reads its agents' infos itself
                options = {"masks": False, "warns": False}
            return SafeEnvWrapper(env, environment.id, restart=(redraw, create), **options)

    def _prepare(self, entry_point: Any, index: int) -> dict[str, Any]:
        """Seed the global RNGs for instance `index`, and return the kwargs with those that its constructor asks for."""
        if self.seed is not None:
            seed_global_rngs(self.seed + index)
        dense = _to_dense_index(self.first_index + index, self.environment.simulators)
        offered = {
            "simulator_index": self.first_index + index,
            DENSE_INDEX: dense,
            LOCAL_INDEX: _to_local_index(dense),
            "simulator_seed": (self.seed or 0) + index,
        }
        asked = set(list_parameters(load_creator(entry_point))) - self.spec.kwargs.keys()
        return {key: offered[key] for key in offered.keys() & asked} | _get_constructor_kwargs(self.environment)


def _to_dense_index(index: int, simulators: int) -> int:
    """Return a `simulator_index` without the gaps between the ranks. Evaluations and checks count from 0."""
    first = training_index(simulators, 0)
    if index < first:
        return index
    rank, offset = divmod(index - first, training_index(simulators, 1) - first)
    return rank * simulators + offset if offset < simulators else offset - simulators


@contextmanager
def _closing_on_refusal(env: Any, environment_id: str) -> Iterator[None]:
    try:
        yield
    except SimulatorError:
        _close(env, environment_id)
        raise


def _close(env: Any, environment_id: str) -> None:
    with suppress_close_errors(environment_id):
        env.close()


def _make_sync(recipe: _Recipe, num: int) -> VectorEnv[Any, Any, Any]:
    """Create the simulators in this process. If one cannot be created, close the others, which may hold licences."""
    made: list[gymnasium.Env[Any, Any]] = []

    def make_next() -> gymnasium.Env[Any, Any]:
        made.append(recipe.make(len(made)))
        return made[-1]

    try:
        return SerialVectorEnv([make_next] * num, recipe.environment.simulators)
    except BaseException:
        for env in made:
            env.close()
        raise


def prepare_start_method() -> str:
    """Return the multiprocessing start method for simulators, and configure it.

    Forking is fastest and shares the memory of all imports. Where it is unsafe, the simulators are forked from a fork
    server: a new interpreter that has imported torch, but has neither used CUDA nor imported the user's module.
    """
    if fork_safety.is_fork_safe():
        return "fork"
    _forget_inherited_server(os.getpid())
    multiprocessing.set_forkserver_preload(["torch", "gala_worker.environments.pool.worker"])
    _choose_socket_folder()
    return "forkserver"


@cache
def _forget_inherited_server(pid: int) -> None:
    """Give each process its own fork server. A fork would fail to wait for that of its parent."""
    from multiprocessing import forkserver

    vars(vars(forkserver)["_forkserver"]).update(vars(forkserver.ForkServer()))


def _choose_socket_folder() -> None:
    """Create the folder for the fork server's socket outside a TMPDIR that is too long, as batch systems set it."""
    if (length := len(os.fsencode(given := tempfile.gettempdir()))) <= MAX_SOCKET_FOLDER:
        return
    if (short := next((each for each in ("/tmp", "/var/tmp", "/dev/shm") if os.access(each, os.W_OK)), None)) is None:
        raise SimulatorError(f"TMPDIR: must have at most {MAX_SOCKET_FOLDER} bytes, got {length}; set a shorter one")
    tempfile.tempdir = short
    try:
        util.get_temp_dir()  # it keeps its result
    finally:
        tempfile.tempdir = given


def get_time_limit(environment: Environment) -> int | None:
    """Return the episode time limit in steps, from the kwargs or else the registry; None if there is no limit."""
    limit: Any = environment.kwargs.get("max_episode_steps")
    limit = find_spec(environment.id).max_episode_steps if limit is None else limit
    limits = [] if limit in (None, -1) else [limit]
    for _, wrapper, kwargs in list_wrappers(environment, vector=False):
        if wrapper is gymnasium.wrappers.TimeLimit:
            limits.append(kwargs["max_episode_steps"])
    return min(limits, default=None)
