"""MuJoCo Playground's environments, which are pure JAX functions, as a Gymnasium vector environment."""

from __future__ import annotations

import sys
from typing import Any

import numpy as np
from gymnasium import spaces
from gymnasium.vector import AutoresetMode, VectorEnv
from gymnasium.vector.utils import batch_space


def is_playground(env: Any) -> bool:
    """Return whether it is one of Playground's environments, wrapped or not."""
    module = sys.modules.get("mujoco_playground")
    return module is not None and isinstance(env, module.MjxEnv)


class PlaygroundEnv(VectorEnv[Any, Any, Any]):
    """`num_envs` simulators in Playground's wrappers for training. The infos hold the task's metrics.

    An environment that is in those wrappers already is used as it is, and gives no final observations.
    """

    def __init__(self, env: Any, num_envs: int) -> None:
        jax, wrapper = sys.modules["jax"], sys.modules["mujoco_playground"].wrapper
        if not isinstance(env, wrapper.BraxAutoResetWrapper):
            config = env.unwrapped._config  # it has no public accessor
            env = wrapper.wrap_for_brax_training(_FinalObservation(env), config.episode_length, config.action_repeat)
        self.num_envs, self.metadata = num_envs, {"autoreset_mode": AutoresetMode.SAME_STEP}
        self._reset = jax.jit(lambda key: env.reset(jax.random.split(key, num_envs)))
        self._step = jax.jit(env.step)
        self._random = jax.random
        self._state: Any = None
        self.single_observation_space = _describe(jax.eval_shape(self._reset, jax.random.PRNGKey(0)).obs)
        self.single_action_space = spaces.Box(-1.0, 1.0, (env.action_size,))
        self.observation_space = batch_space(self.single_observation_space, num_envs)
        self.action_space = batch_space(self.single_action_space, num_envs)

    def reset(self, *, seed: Any = None, options: dict[str, Any] | None = None) -> tuple[Any, dict[str, Any]]:
        super().reset(seed=seed)
        self._state = self._reset(self._random.PRNGKey(self.np_random.integers(2**31)))
        return self._state.obs, {}

    def step(self, actions: Any) -> tuple[Any, Any, Any, Any, dict[str, Any]]:
        state = self._state = self._step(self._state, actions)
        ended, truncated = np.asarray(state.done) != 0, np.asarray(state.info["truncation"]) != 0
        infos = {**state.metrics, "final_obs": state.info.get("final_obs")}
        return state.obs, state.reward, ended & ~truncated, truncated, infos


class _FinalObservation:
    """Copies each observation to `info["final_obs"]`, which Playground's automatic reset leaves as it is."""

    def __init__(self, env: Any) -> None:
        self.env = env

    def __getattr__(self, name: str) -> Any:
        return getattr(self.env, name)

    def reset(self, key: Any) -> Any:
        return self._copy(self.env.reset(key))

    def step(self, state: Any, action: Any) -> Any:
        return self._copy(self.env.step(state, action))

    @staticmethod
    def _copy(state: Any) -> Any:
        return state.replace(info={**state.info, "final_obs": state.obs})


def _describe(batch: Any) -> spaces.Space[Any]:
    """Return the space of one row of an array [B, ...], or of a dictionary of them."""
    if isinstance(batch, dict):
        return spaces.Dict({key: _describe(part) for key, part in batch.items()})
    return spaces.Box(-np.inf, np.inf, batch.shape[1:])
