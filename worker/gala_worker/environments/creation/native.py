"""A vector environment that the user wrote, such as a registered `vector_entry_point` or a robotics scene.

`NativeEnv` evens out the forms that libraries give theirs. If it resets its simulators itself, one instance holds all
of them (`batched`). Otherwise each simulator is a separate instance of size 1 (`UnbatchedEnv`), which also serves for
wrappers and time limits that apply to single environments.
"""

from __future__ import annotations

import copy
import sys
from collections.abc import Mapping
from contextlib import nullcontext
from typing import TYPE_CHECKING, Any, Final

import gymnasium
import numpy as np
from gymnasium import spaces
from gymnasium.envs.registration import EnvSpec
from gymnasium.vector import AutoresetMode, VectorEnv
from gymnasium.vector.utils import batch_space, concatenate, create_empty_array

from gala.errors import SimulatorError
from gala.spec import Environment
from gala_worker.environments.attributes import iter_layers, read_attribute
from gala_worker.environments.base import Flags
from gala_worker.environments.creation.lookup import FIELD, accepts_keyword, load_creator
from gala_worker.environments.creation.playground import PlaygroundEnv, is_playground
from gala_worker.environments.creation.single import apply_wrappers, check_spaces, suppress_close_errors
from gala_worker.environments.spaces.masks import MASK_KEY
from gala_worker.environments.spaces.tensors import find_device, is_tensor, map_leaves, to_host
from gala_worker.system.hardware.transfer import upload
from gala_worker.system.notices import notify

if TYPE_CHECKING:
    import torch

FINAL_KEYS: Final = ("final_obs", "final_observation", "terminal_observation")
"""The info keys of an episode's last observation after a same-step reset: in Gymnasium and Isaac Lab, in ManiSkill, and
in SuperSuit."""


def create_native(environment: Environment, spec: EnvSpec, kwargs: dict[str, Any], num: int) -> NativeEnv:
    """Call the vector entry point for `num` simulators, and apply the vector wrappers.

    SuperSuit's vector environments may have another size, since they hold whole games.
    """
    options = copy.deepcopy(spec.kwargs | kwargs)
    limit = options.pop("max_episode_steps", spec.max_episode_steps)
    if limit is not None and get_external_time_limit(spec, kwargs) is None and limit != -1:
        options["max_episode_steps"] = limit
    env = load_creator(spec.vector_entry_point)(num_envs=num, **options)
    if is_playground(env):
        env = PlaygroundEnv(env, num)
    try:
        is_supersuit = _comes_from("supersuit", env)
        if is_supersuit or not isinstance(env, VectorEnv):
            env = _ForeignVectorEnv(env, is_supersuit=is_supersuit)
        check_spaces(environment.id, env, "single_observation_space", "single_action_space")
        if (found := getattr(env, "num_envs", None)) != num and not is_supersuit:
            raise SimulatorError(
                f"{FIELD}: {environment.id} was created with num_envs={num}, but its num_envs is {found}; create as "
                "many simulators as that argument says, and set self.num_envs to it"
            )
    except SimulatorError:
        with suppress_close_errors(environment.id):
            env.close()
        raise
    return NativeEnv(apply_wrappers(env, environment), environment.id)


def _comes_from(package: str, env: Any) -> bool:
    """Return whether the environment or one of its wrappers is of a class of that package, or of a subclass."""
    return any(kind.__module__.startswith(f"{package}.") for layer in iter_layers(env) for kind in type(layer).__mro__)


def get_external_time_limit(spec: EnvSpec, kwargs: dict[str, Any]) -> int | None:
    """Return the time limit, if there is one and the vector entry point has no parameter for it."""
    limit: int | None = kwargs.get("max_episode_steps", spec.max_episode_steps)
    return (
        None
        if limit in (None, -1) or accepts_keyword(load_creator(spec.vector_entry_point), "max_episode_steps")
        else limit
    )


class _Forwarding(VectorEnv[Any, Any, Any]):
    """A wrapper of a vector environment that need not inherit from Gymnasium's."""

    vector: Any

    def reset(self, *, seed: Any = None, options: dict[str, Any] | None = None) -> Any:
        return self.vector.reset(seed=seed) if accepts_keyword(self.vector.reset, "seed") else self.vector.reset()

    def step(self, actions: Any) -> Any:
        return self.vector.step(actions)

    def render(self) -> Any:
        return self.vector.render()

    def close_extras(self, **options: Any) -> None:
        self.closed = True  # otherwise Gymnasium tries again during garbage collection, if closing fails
        try:
            self.vector.close()
        finally:
            if isinstance(self.vector, VectorEnv):
                self.vector.closed = True


class _ForeignVectorEnv(_Forwarding):
    """Isaac Lab's scenes, which are a `gymnasium.Env` with batches, and SuperSuit's, which lack the single spaces."""

    def __init__(self, env: Any, *, is_supersuit: bool) -> None:
        self.vector = env
        self.num_envs, self.render_mode = read_attribute(env, "num_envs"), read_attribute(env, "render_mode")
        self.metadata = dict(read_attribute(env, "metadata") or {})
        prefix = "" if is_supersuit else "single_"
        self.single_observation_space = read_attribute(env, f"{prefix}observation_space")
        self.single_action_space = read_attribute(env, f"{prefix}action_space")
        if is_supersuit or read_attribute(env, "is_vector_env"):
            self.metadata.setdefault("autoreset_mode", AutoresetMode.SAME_STEP)

    def __getattr__(self, name: str) -> Any:
        """Make the batched spaces, which only vector wrappers need, on demand: for images they are large."""
        if name not in ("observation_space", "action_space"):
            raise AttributeError(name)
        return batch_space(getattr(self, f"single_{name}"), self.num_envs)


class NativeEnv(_Forwarding):
    """The user's vector environment. It gets tensors if its observations are tensors, and its results are checked."""

    def __init__(self, env: VectorEnv[Any, Any, Any], environment_id: str) -> None:
        self.vector, self._id = env, environment_id
        self.num_envs, self.render_mode, self.metadata = env.num_envs, env.render_mode, env.metadata
        self.single_observation_space, self.single_action_space = env.single_observation_space, env.single_action_space
        self.tensor_device: torch.device | None = None
        """The device of the observations; None if they are not tensors, and before the first `reset`."""

    def find_autoreset_mode(self) -> AutoresetMode | None:
        """Return the mode that the environment declares, if any. gymnax's resets at once without saying so."""
        implied = AutoresetMode.SAME_STEP if _comes_from("gymnax", self.vector) else None
        try:
            return AutoresetMode(self.metadata.get("autoreset_mode", implied))
        except ValueError:
            return None

    def is_scene(self) -> bool:
        """Return whether it is a Gymnasium vector environment that returns tensors. It is reset to find out."""
        if any(isinstance(layer, _ForeignVectorEnv) for layer in iter_layers(self)) or "torch" not in sys.modules:
            return False
        self.reset()
        return self.tensor_device is not None

    def reset(self, *, seed: Any = None, options: dict[str, Any] | None = None) -> tuple[Any, Any]:
        with _leave_inference_mode():
            result = super().reset(seed=seed)
        if not isinstance(result, tuple) or len(result) != 2:
            raise SimulatorError(
                f"{FIELD}: reset() of {self._id} returned {type(result).__name__}, as in the old Gym API; "
                "return `observations, {}`"
            )
        self.tensor_device = find_device(result[0])
        return result[0], result[1]

    def step(self, actions: Any) -> tuple[Any, Any, Any, Any, Any]:
        """Step the environment, and return its rewards and flags as new arrays [B], since it may reuse its own."""
        result = self.call_step(actions)
        return result[0], *self.read_results(to_host(tuple(result[1:4]))), result[4]

    def call_step(self, actions: Any) -> Any:
        """Step the environment, and return its five results as they are."""
        try:
            if (device := self.tensor_device) is None:
                result = self.vector.step(actions)
            else:
                with _leave_inference_mode():
                    moved = map_leaves(
                        lambda part: part.to(device) if is_tensor(part) else upload(part, device), actions
                    )
                    result = self.vector.step(moved)
        except SystemExit as error:
            raise RuntimeError(f"{self._id} called sys.exit({error.code!r})") from error
        if len(result) != 5:
            raise SimulatorError(
                f"{self._id} follows the old Gym API, not Gymnasium's: step() returned {len(result)} values; return "
                "`observations, rewards, terminated, truncated, {}`"
            )
        return result

    def read_results(self, values: Any) -> tuple[Any, Flags, Flags]:
        """Return a step's rewards, terminations and truncations, which are on the host, as new arrays [B]."""
        arrays = []
        for name, value, dtype in zip(("rewards", "terminated", "truncated"), values, "d??", strict=True):
            array = np.asarray(value).astype(dtype)
            if array.size != self.num_envs:
                raise SimulatorError(
                    f"{self._id} returned {name} of shape {list(array.shape)}, but its num_envs calls for shape "
                    f"[{self.num_envs}]; return one value per simulator"
                )
            arrays.append(array.reshape(-1))
        return arrays[0], arrays[1], arrays[2]


def _leave_inference_mode() -> Any:
    """Return a context for the environment's code. Its tensors could not be changed later if made in that mode."""
    module = sys.modules.get("torch")
    return module.inference_mode(False) if module and module.is_inference_mode_enabled() else nullcontext()


def select_row(space: gymnasium.Space[Any], batch: Any, index: int) -> Any:
    """Return a copy of one simulator's observation. Parts that are not a batch are kept for the checker to report."""
    if isinstance(space, spaces.Dict) and isinstance(batch, Mapping):
        return {key: select_row(space[key], part, index) for key, part in batch.items() if key in space.spaces}
    if isinstance(space, spaces.Tuple) and isinstance(batch, tuple | list):
        return tuple(select_row(inner, part, index) for inner, part in zip(space.spaces, batch, strict=False))
    try:
        return copy.deepcopy(batch[index])
    except TypeError, IndexError, KeyError:
        return batch


def stack_rows(space: gymnasium.Space[Any], rows: list[Any]) -> Any:
    """Return the values of a space as one batch."""
    empty: Any = create_empty_array(space, len(rows))
    return concatenate(space, rows, empty)


def _select_info(info: Any, index: int) -> dict[str, Any]:
    """Return one simulator's part of a vector environment's info: a dictionary of batches, or a list."""
    if isinstance(info, list | tuple | np.ndarray):
        return dict(info[index] or {})
    selected = {}
    for key, batch in (info or {}).items():
        is_present = info.get(f"_{key}")
        if str(key).startswith("_") or (is_present is not None and not is_present[index]):
            continue
        if isinstance(batch, Mapping):
            selected[key] = _select_info(batch, index)
        elif (isinstance(batch, list | tuple) or np.ndim(batch) > 0) and index < len(batch):
            selected[key] = batch[index]
    return selected


def find_mask_method(env: Any) -> Any:
    """Return the method `action_masks` of the environment or of one of its wrappers, or None."""
    return method if callable(method := read_attribute(env, "action_masks")) else None


def warn_of_missing_final_observation(environment_id: str) -> None:
    """Log that time limits cannot be bootstrapped exactly."""
    notify(
        f"{environment_id} resets in the step that ends an episode but gives no info['final_obs'], so at a time limit "
        "the return is bootstrapped from the observation before the last; add it, or declare NEXT_STEP autoreset if "
        "that is true",
        source=__name__,
    )


class UnbatchedEnv(gymnasium.Env[Any, Any]):
    """A vector environment of one simulator, in any autoreset mode, as a single environment."""

    def __init__(self, vector: NativeEnv, environment_id: str, *, warns: bool = True) -> None:
        self.vector, self._id, self._warns = vector, environment_id, warns
        self._resets_at_once = vector.find_autoreset_mode() is AutoresetMode.SAME_STEP
        self._get_masks = find_mask_method(vector)
        self._next_start: tuple[Any, dict[str, Any]] | None = None
        """The result of the reset that the vector environment has made already."""
        self.observation_space, self.action_space = vector.single_observation_space, vector.single_action_space
        self.metadata = {key: value for key, value in vector.metadata.items() if key != "autoreset_mode"}
        self.render_mode = vector.render_mode

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> tuple[Any, dict[str, Any]]:
        super().reset(seed=seed)
        start, self._next_start = self._next_start, None
        if start is not None and seed is None:
            return start
        return self._unbatch(*self.vector.reset(seed=seed))

    def step(self, action: Any) -> tuple[Any, Any, bool, bool, dict[str, Any]]:
        actions = stack_rows(self.action_space, [action])
        observations, rewards, terminations, truncations, infos = self.vector.step(actions)
        reward, terminated, truncated = rewards[0], bool(terminations[0]), bool(truncations[0])
        observation, info = self._unbatch(observations, infos)
        if not (terminated or truncated):
            return observation, reward, False, False, info
        keys = [key for key in FINAL_KEYS if key in info]
        if keys:
            self._next_start = observation, info
            observation, info = info[keys[0]], info.get("final_info") or info
        elif self._resets_at_once:
            observation = None  # it may be the next episode's first
            if self._warns and not terminated:
                self._warns = False
                warn_of_missing_final_observation(self._id)
        return observation, reward, terminated, truncated, info

    def render(self) -> Any:
        frames = self.vector.render()
        return None if frames is None else to_host(frames)[0]

    def close(self) -> None:
        self.vector.close()

    def _unbatch(self, observations: Any, infos: Any) -> tuple[Any, dict[str, Any]]:
        info = _select_info(to_host(infos), 0)
        if self._get_masks is not None:
            info[MASK_KEY] = _select_mask(to_host(self._get_masks()))
        return select_row(self.observation_space, to_host(observations), 0), info


def _select_mask(masks: Any) -> Any:
    has_parts = masks is None or isinstance(masks, Mapping) or (isinstance(masks, tuple) and len(masks) > 1)
    return map_leaves(lambda part: part if part is None else part[0], masks) if has_parts else masks[0]
