"""Creation of one environment with its wrappers, and the wrapper that guards the learner against it."""

from __future__ import annotations

import copy
import dataclasses
import functools
import logging
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final

import gymnasium
import numpy as np
from gymnasium.envs.registration import EnvSpec
from gymnasium.vector import VectorEnv, VectorWrapper

from gala.errors import SimulatorError, describe_exception
from gala.spec import Environment
from gala_worker.environments.attributes import find_owner
from gala_worker.environments.creation.conformance import ObservationChecker, conform_last, report_text_entries
from gala_worker.environments.creation.games import GameSpace, find_game, is_game
from gala_worker.environments.creation.lookup import FIELD, PORT_FROM_GYM, accepts_keyword, find_wrapper
from gala_worker.environments.creation.redraw import Redraw
from gala_worker.environments.infos import NUMBERS_KEY, PEAKS_KEY, InfoTally
from gala_worker.environments.spaces.masks import MASK_KEY, MaskChecker
from gala_worker.system.user_code.seeding import seed_global_rngs

log = logging.getLogger(__name__)

_NEW_API: Final = (
    "write `def reset(self, *, seed=None, options=None)` that returns `observation, {}`, and return "
    "`observation, reward, terminated, truncated, {}` from step()"
)


class _FoundGame(Exception):
    """Carries one of PettingZoo's environments past `gymnasium.make`, which would refuse it."""


def create_environment(environment_id: str, spec: EnvSpec, kwargs: dict[str, Any]) -> Any:
    """Create the environment of a registry entry with its time limit, or PettingZoo's parallel environment without."""
    creator = spec.entry_point
    if not callable(creator) or (isinstance(creator, type) and issubclass(creator, gymnasium.Env)):
        return _make(environment_id, spec, kwargs)

    @functools.wraps(creator, updated=())  # without `metadata`, which Gymnasium would check as its own
    def create(**options: Any) -> Any:
        made = creator(**options)
        if (game := find_game(made, environment_id)) is not None:
            raise _FoundGame(game)
        if isinstance(made, VectorEnv):
            with suppress_close_errors(environment_id):
                made.close()
            raise SimulatorError(
                f"{FIELD}: {environment_id} returns a vector environment but has no parameter num_envs; add it, and "
                "create as many simulators as it says"
            )
        return made

    try:
        env = _make(environment_id, dataclasses.replace(spec, entry_point=create), kwargs)
    except _FoundGame as found:
        return found.args[0]
    if env.unwrapped.spec is not None:
        env.unwrapped.spec.entry_point = creator
    return env


def _make(environment_id: str, spec: EnvSpec, kwargs: dict[str, Any]) -> gymnasium.Env[Any, Any]:
    try:
        # `SafeEnvWrapper` replaces Gymnasium's checker, which asserts where a conversion will do.
        return gymnasium.make(spec, **{"disable_env_checker": True, **copy.deepcopy(kwargs)})
    except TypeError as error:
        if "Gym is incompatible" in str(error) or "actual class: <class 'gym." in str(error):
            raise SimulatorError(f"{FIELD}: {environment_id} is written for Gym; {PORT_FROM_GYM}") from error
        if isinstance(error.__cause__, TypeError):  # Gymnasium raises it anew, without the location in user code
            raise error.__cause__ from None
        raise


def apply_wrappers(env: Any, environment: Environment) -> Any:
    """Apply `environment.wrappers` in order: the vector wrappers to a vector environment, or else all the others."""
    for index, wrapper, kwargs in list_wrappers(environment, vector=isinstance(env, VectorEnv)):
        field = f"spec.environment.wrappers[{index}]"
        name = getattr(wrapper, "__name__", "the wrapper")
        options = copy.deepcopy(kwargs)
        if str(getattr(wrapper, "__module__", "")).startswith("gymnasium."):  # they insist on tuples, which YAML lacks
            options = {key: tuple(value) if isinstance(value, list) else value for key, value in options.items()}
        try:
            wrapped = wrapper(env, **options)
            if not (isinstance(wrapped, gymnasium.Env | VectorEnv) or is_game(wrapped)):
                raise TypeError(f"it returned {type(wrapped).__name__} instead of the wrapped environment")
        except Exception as error:  # a custom wrapper can raise anything
            with suppress_close_errors(environment.id):
                env.close()
            raise SimulatorError(
                f"{field}: {name} cannot be applied to {environment.id} with kwargs {kwargs}: "
                f"{describe_exception(error)}"
            ) from error
        env = wrapped
    return env


def list_wrappers(environment: Environment, *, vector: bool) -> list[tuple[int, Callable[..., Any], dict[str, Any]]]:
    """Return the index, class and kwargs of the vector wrappers, or of all other wrappers."""
    found = [
        (index, find_wrapper(f"spec.environment.wrappers[{index}].id", each.id), dict(each.kwargs))
        for index, each in enumerate(environment.wrappers or ())
    ]
    return [each for each in found if (isinstance(each[1], type) and issubclass(each[1], VectorWrapper)) == vector]


def check_spaces(environment_id: str, env: Any, *names: str) -> None:
    """Raise SimulatorError unless the environment's attributes `names` are Gymnasium spaces."""
    for name in names:
        space = getattr(env, name, None)
        if type(space).__module__.startswith("gym."):
            raise SimulatorError(f"{FIELD}: the {name} of {environment_id} is one of Gym; {PORT_FROM_GYM}")
        if not isinstance(space, gymnasium.Space):
            raise SimulatorError(
                f"{FIELD}: the {name} of {environment_id} must be a Gymnasium space, got {space!r:.80}; set "
                f"self.{name} in __init__, for example to gymnasium.spaces.Discrete(2)"
            )


@contextmanager
def suppress_close_errors(environment_id: str) -> Iterator[None]:
    """Log errors as warnings, so that a failure to close an environment does not fail a finished run."""
    try:
        yield
    except (Exception, SystemExit) as error:  # a custom environment can raise anything
        log.warning("%s cannot be closed: %s", environment_id, describe_exception(error))


class SafeEnvWrapper(gymnasium.Wrapper[Any, Any, Any, Any]):
    """A wrapper that protects the learner from a misbehaving environment.

    * Observations are converted to their space (`conformance`). One that does not fit, a reward that is no number and
      the old Gym API raise SimulatorError, since a restart cannot fix them. A terminal observation may be anything.
    * Infos are reduced to the action mask and, at an episode's end, its numbers: vector environments fail on
      dictionaries that do not match each other.
    * A seeded reset also seeds the process-wide RNGs.
    * Errors in `close` become warnings.
    * sys.exit() becomes an error, because it would end the learner as if it had finished.
    """

    def __init__(
        self,
        env: gymnasium.Env[Any, Any],
        environment_id: str,
        *,
        tally: InfoTally | None = None,
        masks: bool = True,
        warns: bool = True,
        restart: tuple[Redraw, Callable[[], gymnasium.Env[Any, Any]]] | None = None,
    ) -> None:
        """Wrap the environment.

        Args:
            tally: of one simulator; by default it reads only `is_success`.
            masks: pass action masks on.
            warns: true for only one of several equal simulators.
            restart: the watcher of the environment's creation, and a function that creates another, for an OSError in
                the first reset.
        """
        super().__init__(env)
        self._id = environment_id
        check_spaces(environment_id, env, "observation_space", "action_space")
        self._checker = ObservationChecker(environment_id, env.observation_space, warns=warns)
        self.observation_space = self._checker.space
        if warns:
            report_text_entries(environment_id, self._checker)
        self._tally, self._restart = tally or InfoTally(1), restart
        self._masks = MaskChecker(environment_id, env.action_space)
        self._reads_masks = masks and self._masks.size > 0
        self._get_mask = self._find_mask_method()
        self._has_given_mask, self._is_game = False, isinstance(env.observation_space, GameSpace)
        self._previous: Any = None

    def reset(self, **options: Any) -> tuple[Any, dict[str, Any]]:
        if (seed := options.get("seed")) is not None:
            seed_global_rngs(seed)
        self._tally.restart()
        if self._restart is None:
            return self._reset(options)
        (redraw, create), self._restart = self._restart, None

        def replace_and_reset() -> tuple[Any, dict[str, Any]]:
            self.close()
            self.env = create()
            self._get_mask = self._find_mask_method()
            result = self._reset(options)
            if seed is not None:
                seed_global_rngs(seed)
            return result

        return redraw.attempt(functools.partial(self._reset, options), replace_and_reset, OSError)

    def _reset(self, options: dict[str, Any]) -> tuple[Any, dict[str, Any]]:
        if (seed := options.get("seed")) is not None:
            _seed_spaces(self.env.unwrapped, seed)
        try:
            result: Any = self.env.reset(**options)
        except (SystemExit, TypeError, ValueError) as error:
            self._translate(error, "reset")
            raise
        if not isinstance(result, tuple | list) or len(result) != 2 or not isinstance(result[1], Mapping | None):
            raise self._old_api_error(f"reset() returned {type(result).__name__} instead of (observation, info)")
        self._previous = self._checker.conform(result[0])
        return self._previous, self._read_mask(result[1])

    def step(self, action: Any) -> tuple[Any, Any, bool, bool, dict[str, Any]]:
        try:
            result: Any = self.env.step(action)
        except (SystemExit, TypeError, ValueError) as error:
            self._translate(error, "step")
            raise
        try:
            observation, reward, terminated, truncated, info = result
        except TypeError, ValueError:
            found = f"{len(result)} values" if isinstance(result, tuple | list) else type(result).__name__
            raise self._old_api_error(f"step() returned {found} instead of 5 values") from None
        if not isinstance(reward, float):
            reward = self._to_number("reward", reward)
        if type(terminated) is not bool or type(truncated) is not bool:
            terminated = bool(self._to_number("terminated flag", False if terminated is None else terminated))
            truncated = bool(self._to_number("truncated flag", False if truncated is None else truncated))
        if self._tally.accumulates:
            self._tally.add([info])
        peaks = info.get(PEAKS_KEY) if self._is_game else self._tally.peaks
        numbers: dict[str, Any] = {} if peaks is None else {PEAKS_KEY: peaks}
        if not (terminated or truncated):
            self._previous = self._checker.conform(observation)
            return self._previous, reward, False, False, self._read_mask(info) | numbers
        of_game = info.get(NUMBERS_KEY) if isinstance(info, Mapping) else None
        pairs = of_game() if callable(of_game) else self._tally.finish([info], [0])[0]
        numbers |= {NUMBERS_KEY: pairs} if pairs else {}
        if self._has_given_mask:
            numbers[MASK_KEY] = np.ones(self._masks.size, np.bool_)  # the next action is ignored
        return (
            conform_last(self._checker, observation, self._previous, terminated),
            reward,
            terminated,
            truncated,
            numbers,
        )

    def close(self) -> None:
        with suppress_close_errors(self._id):
            self.env.close()

    def has_wrapper_attr(self, name: str) -> bool:
        """Like Gymnasium's, but also through wrappers of other kinds. So are the next two methods."""
        return find_owner(self.env, name) is not None

    def get_wrapper_attr(self, name: str) -> Any:
        return getattr(self if name == "has_wrapper_attr" else find_owner(self.env, name), name)

    def set_wrapper_attr(self, name: str, value: Any, *, force: bool = True) -> bool:
        setattr(find_owner(self.env, name), name, value)
        return True

    def _find_mask_method(self) -> Any:
        has_method = self._reads_masks and self.env.has_wrapper_attr("action_masks")
        method = self.env.get_wrapper_attr("action_masks") if has_method else None
        return method if callable(method) else None

    def _read_mask(self, info: Any) -> dict[str, Any]:
        if not self._reads_masks:
            return {}
        try:
            mask = self._get_mask() if self._get_mask is not None else None
        except NotImplementedError:
            if self._masks.sizes or self._has_given_mask:
                raise
            mask = self._get_mask = None  # a base class's stub
        if mask is None and isinstance(info, dict | Mapping):
            mask = info.get(MASK_KEY)
        if mask is None:
            return {}
        self._has_given_mask = True
        return {MASK_KEY: self._masks.convert_one(mask)}

    def _to_number(self, name: str, value: Any) -> float:
        if isinstance(value, int | np.number | np.bool_):
            return float(value)
        try:
            return float(np.asarray(value).item())
        except TypeError, ValueError, RuntimeError:
            is_array = isinstance(value, np.ndarray)
            found = f"of shape {list(value.shape)}" if is_array else f"{value!r:.80}"
            raise SimulatorError(f"{self._id} returned a {name} {found}; return a single value from step()") from None

    def _translate(self, error: BaseException, method: str) -> None:
        """Raise a better error for sys.exit(), and for a Gymnasium wrapper that cannot unpack the method's result."""
        if isinstance(error, SystemExit):
            raise RuntimeError(f"{self._id} called sys.exit({error.code!r})") from error
        *_, (frame, _) = traceback.walk_tb(error.__traceback__)
        is_in_wrapper = str(frame.f_globals.get("__name__")).startswith(("gymnasium.core", "gymnasium.wrappers"))
        if is_in_wrapper and frame.f_code.co_name == method and "unpack" in str(error):
            raise self._old_api_error(f"the result of {method}() has the wrong length ({error})") from error

    def _old_api_error(self, problem: str) -> SimulatorError:
        return SimulatorError(f"{self._id} follows the old Gym API, not Gymnasium's: {problem}; {_NEW_API}")


def _seed_spaces(env: gymnasium.Env[Any, Any], seed: int) -> None:
    """Seed the spaces, since some environments sample their states or an opponent's actions from them."""
    seeds = np.random.SeedSequence(seed, spawn_key=(1,)).generate_state(2).tolist()
    for name, derived in zip(("observation_space", "action_space"), seeds, strict=True):
        if isinstance(space := getattr(env, name, None), gymnasium.Space):
            space.seed(derived)


class _LenientReset:
    """A replacement for a `reset` method that lacks the parameter `seed` or `options`."""

    def __init__(self, env: gymnasium.Env[Any, Any], lacking: list[str]) -> None:
        self._env, self._reset, self._lacking = env, env.reset, lacking

    def __call__(self, *arguments: Any, **options: Any) -> Any:
        if "seed" in self._lacking and options.get("seed") is not None:
            gymnasium.Env.reset(self._env.unwrapped, seed=options["seed"])  # seeds np_random
        return self._reset(*arguments, **{key: value for key, value in options.items() if key not in self._lacking})


def complete_reset_signatures(env: Any) -> None:
    """Let every layer's `reset` be called with `seed` and `options`, as Gymnasium's wrappers always do."""
    while isinstance(env, gymnasium.Env):
        if lacking := [name for name in ("seed", "options") if not accepts_keyword(env.reset, name)]:
            env.reset = _LenientReset(env, lacking)  # type: ignore[method-assign]
        env = env.env if isinstance(env, gymnasium.Wrapper) else None
