"""Atari 2600 simulators on ale-py's native vector environment, or on `python_emulator` for options that it lacks.

This module handles the following pitfalls of that environment, and each has a test:

* It clips rewards by default and reports no episode return, which would lose the true score. Clipping is always off.
* Its `episodic_life` resets the emulator at every lost life. The convention since DQN is to end the episode only for
  the learner and continue playing, so lost lives are detected here from the life counter and nothing is reset.
* After a lost life some games (Breakout) wait for FIRE, and a policy that never presses it stalls for 108,000 frames.
  The preset `paper` presses it for the agent; see `AtariSimulators._on_life_lost`.
* The step after a real end ignores its action, so it is marked invalid.
* Its default thread count depends on the machine and ignores the container's quota, so the count is always passed.
* Its `close` leaves the threads running. They end with the native object, so the reference to it is dropped.
* It writes its autoreset mode into the `metadata` that all vector environments inherit, so it gets its own.
* The native code rejects seeds of 2**31 and above, so seeds wrap around.

Observations are uint8 `[B, 4, 84, 84]`: four greyscale frames, newest last. Colour frames take three channels each,
and RAM is a float32 vector `[B, 128]`. Each step returns new arrays.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

import gymnasium
import numpy as np
import numpy.typing as npt
from gymnasium.vector import AutoresetMode

from gala.errors import SimulatorError
from gala.spec import Environment
from gala_worker.environments.atari import atari_ids
from gala_worker.environments.atari.emulator_pool import EmulatorPool
from gala_worker.environments.atari.python_emulator import PythonEmulator
from gala_worker.environments.base import Episode, EpisodeLog, Flags, Observations, Transition, WithoutAttributes
from gala_worker.system.notices import notify

with suppress(ModuleNotFoundError):  # other models load under a Python for which it has no wheel
    import ale_py
    from ale_py.vector_env import AtariVectorEnv

    AtariVectorEnv.metadata = {}  # it would write into the one that all vector environments inherit

PRESETS: Final[dict[str, dict[str, Any]]] = {
    # Mnih et al. 2015 and the GALA paper. The emulator draws 0 to noop_max - 1 no-ops, hence 31 for "up to 30".
    "paper": {"noop_max": 31, "repeat_action_probability": 0.0, "full_action_space": False},
    # Machado et al. 2018: the randomness comes from sticky actions in place of no-ops, and all 18 actions are offered.
    "modern": {"noop_max": 0, "repeat_action_probability": 0.25, "full_action_space": True},
}

_RESERVED: Final = {
    "game": "it follows from spec.environment.id",
    "num_envs": "remove it and set spec.environment.simulators",
    "batch_size": "all simulators of a learner step together",
    "num_threads": "a learner's threads follow from the cores it may use",
    "autoreset_mode": "the learner relies on NEXT_STEP",
    "reward_clipping": "scores would be lost; remove it and set spec.hyperparameters.rewardClipping",
    "episodic_life": "it resets the emulator at every lost life; remove it and set spec.environment.preset",
    "life_loss_info": "remove it; the preset paper ends an episode at a lost life, and modern does not",
}
"""Options of the native environment that users cannot set, with the reason or the alternative."""

_BOUNDS: Final[dict[str, tuple[float, float]]] = {
    "img_height": (1, 1024),
    "img_width": (1, 1024),
    "stack_num": (1, 64),
    "frameskip": (1, 1000),
    "noop_max": (0, 10_000),
    "max_num_frames_per_episode": (1, 2**31 - 1),
    "repeat_action_probability": (0.0, 1.0),
}
"""Bounds that the emulator does not check. It hangs if one of the first three options is zero."""

_PYTHON_ONLY: Final = frozenset({"obs_type", "mode", "difficulty"})
_SEEDS: Final = 2**31


class AtariSimulators(WithoutAttributes):
    """B emulators of one Atari ROM. Implements `Simulators`."""

    def __init__(self, environment: Environment, num: int, *, threads: int, for_evaluation: bool = False) -> None:
        rom, options = atari_ids.parse_id(environment.id).rom, resolve_options(environment)
        for field in environment.info_fields:
            notify(f"spec.environment.{field}: ignored, because {environment.id} gives no info", source=__name__)
        self._env: AtariVectorEnv | EmulatorPool | None
        try:
            self._env = make_emulators(
                rom, options, num, threads=threads, pooled=for_evaluation, in_python=needs_python(options)
            )
        except (TypeError, ValueError, RuntimeError, OSError, gymnasium.error.Error) as error:
            reason = str(error).splitlines()[0][:200]
            raise SimulatorError(
                f"spec.environment.kwargs: {environment.id} does not accept {environment.kwargs}: {reason}"
            ) from error
        if options.get("continuous") and len(self._env.ale.get_action_set()) < len(ale_py.Action.__members__):
            # ale-py would take an action's number for its index: it plays another one, or hangs.
            raise SimulatorError(f"spec.environment.kwargs.continuous: {environment.id} lacks some actions; remove it")
        self.num_simulators = num
        self.observation_space: gymnasium.Space[Any]
        self.observation_space, self._observe = _adapt_observations(self._env.single_observation_space.shape or ())
        self.action_space: gymnasium.Space[Any] = self._env.single_action_space
        self.environment_action_space = self.action_space
        box = self.action_space if isinstance(self.action_space, gymnasium.spaces.Box) else None
        self._bounds = None if box is None else (box.low, box.high)
        frames, skip = (
            options.get(name, _native_default(name)) for name in ("max_num_frames_per_episode", "frameskip")
        )
        self.max_episode_steps: int | None = math.ceil(frames / (skip[0] if isinstance(skip, tuple) else skip))
        self._watches_lives = environment.preset == "paper"
        self._life_loss_ends = self._watches_lives and not for_evaluation
        self._fire = self._fire_action() if self._watches_lives and options.get("use_fire_reset", True) else None
        self._log = EpisodeLog(num)
        self._none: Flags = np.zeros(num, np.bool_)
        self._all: Flags = np.ones(num, np.bool_)
        self._lives: npt.NDArray[np.int32] = np.zeros(num, np.int32)
        self._forced = self._none
        self._pressing_fire = self._none
        self._starting = self._none

    def reset(self, seed: int) -> Observations:
        """Start B new episodes and return `[B, 4, 84, 84]`. Seeding reloads the ROM, about 0.1 s per emulator."""
        env = self._require_env()
        seeds = (seed + np.arange(self.num_simulators)) % _SEEDS
        observations, info = env.reset(seed=seeds)
        self._lives = info["lives"]
        self._forced = self._pressing_fire = self._starting = self._none
        self._log.restart()
        return self._observe(observations)

    def step(self, actions: npt.NDArray[Any]) -> Transition:
        """Advance every emulator by four frames. See `Simulators.step`; the transition's arrays are not reused."""
        return self._finish_step(*(self._env or self._require_env()).step(self._replace_actions(actions)))

    def send(self, actions: npt.NDArray[Any]) -> None:
        """Start a `step` on the emulators' own threads. They must be native, and not for an evaluation."""
        assert isinstance(self._env, AtariVectorEnv)
        self._env.send(self._replace_actions(actions))

    def receive(self) -> Transition:
        """Wait for the end of that step."""
        assert isinstance(self._env, AtariVectorEnv)
        return self._finish_step(*self._env.recv())

    def _replace_actions(self, actions: npt.NDArray[Any]) -> npt.NDArray[Any]:
        if self._pressing_fire is not self._none:
            return np.where(self._pressing_fire, self._fire or 0, actions)
        return actions if self._bounds is None else np.clip(actions, *self._bounds)

    def _finish_step(
        self, observations: Any, rewards: Any, terminated: Flags, truncated: Flags, info: Any
    ) -> Transition:
        self._log.record(rewards)
        valid = self._all if self._forced is self._none else ~self._forced
        transition = Transition(
            self._observe(observations),
            rewards.astype(np.float32),
            terminated,
            truncated,
            valid,
            starts=self._starting,
        )
        self._forced = self._pressing_fire = self._starting = self._none
        ended = terminated | truncated
        lives = info["lives"]
        if self._watches_lives:
            lost = lives < self._lives
            if lost.any():
                self._on_life_lost(lost, ended, transition)
        if ended.any():
            self._on_episode_end(ended, transition)
            lives[ended] = 0  # a new episode that starts with fewer lives than the old one had left has lost none
        self._lives = lives
        return transition

    def dismiss(self, which: Flags) -> None:
        """Stop emulating the simulators in the mask, if they were created for evaluation."""
        if isinstance(self._env, EmulatorPool):
            self._env.deactivate(which)

    def truncate(self, which: Flags, transition: Transition) -> None:
        """End the episodes in the mask [B] as if `transition`, the last step, had reached their time limit.

        Only for simulators that were created for evaluation.
        """
        assert isinstance(self._env, EmulatorPool)
        self._env.restart(which)
        self._log.finish(which)
        transition.truncated = transition.truncated | which
        self._forced, self._starting = self._forced | which, self._starting | which
        self._lives[which] = 0

    def pop_episodes(self) -> list[Episode]:
        """Return the full episodes that ended since the last call."""
        return self._log.pop()

    def close(self) -> None:
        """End the emulator threads."""
        if self._env is not None:
            self._env.close()
            self._env = None  # the threads outlive close() and end with the native object

    def _on_life_lost(self, lost: Flags, ended: Flags, transition: Transition) -> None:
        """End the learner's episode where a life was lost, and press FIRE at the next step (ignored after a real end).

        The baselines' wrappers press FIRE after every lost life and hide that from the agent. Here it is a step that
        the policy did not choose, so it is marked invalid, and the learner's new episode starts after it. In an
        evaluation it is an ordinary valid step.
        """
        if self._life_loss_ends:
            transition.terminated = transition.terminated | lost
        if self._fire is None:
            transition.starts = transition.starts | (lost & ~ended)
            return
        self._pressing_fire = self._starting = lost
        if self._life_loss_ends:
            self._forced = lost

    def _on_episode_end(self, ended: Flags, transition: Transition) -> None:
        """Handle a termination or a time limit: the next step is a dummy that only resets."""
        self._log.finish(ended)
        transition.truncated = transition.truncated & ~transition.terminated
        self._forced = self._forced | ended
        self._starting = self._starting | ended

    def _fire_action(self) -> int | None:
        """Return the index of FIRE in the game's action set, or None if it has none."""
        actions = list(self._require_env().ale.get_action_set())
        return actions.index(ale_py.Action.FIRE) if self._bounds is None and ale_py.Action.FIRE in actions else None

    def _require_env(self) -> AtariVectorEnv | EmulatorPool:
        if self._env is None:
            raise RuntimeError("these simulators are closed")
        return self._env


def resolve_options(environment: Environment) -> dict[str, Any]:
    """Return the emulator's options: the preset's, overridden by the rules of the id, and then by the kwargs."""
    options = PRESETS[environment.preset] | atari_ids.parse_id(environment.id).rules | _check_kwargs(environment.kwargs)
    if (kind := options.get("obs_type")) in ("rgb", "grayscale"):
        del options["obs_type"]
        options["grayscale"] = kind == "grayscale"
    return {name: value for name, value in options.items() if value is not None or name not in _PYTHON_ONLY}


def needs_python(options: dict[str, Any]) -> bool:
    """Return whether the options include one that the native vector environment lacks."""
    return bool(options.keys() & _PYTHON_ONLY) or isinstance(options.get("frameskip"), tuple)


def make_emulators(
    rom: str, options: dict[str, Any], num: int, *, threads: int, pooled: bool, in_python: bool
) -> AtariVectorEnv | EmulatorPool:
    """Create `num` emulators. Those that are `pooled` or `in_python` can be deactivated individually."""
    if in_python:
        if lacking := sorted(options.keys() - inspect.signature(PythonEmulator).parameters.keys()):
            raise SimulatorError(
                f"spec.environment.kwargs.{lacking[0]}: cannot be combined with RAM observations, a mode, a difficulty "
                "or a random frame skip; remove it"
            )
        return EmulatorPool([PythonEmulator(rom, **options) for _ in range(num)])
    native = partial(AtariVectorEnv, rom, autoreset_mode=AutoresetMode.NEXT_STEP, reward_clipping=False, **options)
    if pooled:
        return EmulatorPool([native(num_envs=1, num_threads=1) for _ in range(num)])
    return native(num_envs=num, num_threads=threads)


def _adapt_observations(shape: tuple[int, ...]) -> tuple[gymnasium.spaces.Box, Callable[[Observations], Observations]]:
    """Return the policy's space for an emulator's stack of RAM, grey frames or colour frames, and the conversion."""
    if len(shape) == 2:
        vector = gymnasium.spaces.Box(0, 255, (math.prod(shape),), np.float32)
        return vector, lambda batch: batch.reshape(len(batch), -1).astype(np.float32)
    if len(shape) == 4:
        folded = (3 * shape[0], *shape[1:3])
        space = gymnasium.spaces.Box(0, 255, folded, np.uint8)
        return space, lambda batch: np.moveaxis(batch, -1, 2).reshape(len(batch), *folded)
    return gymnasium.spaces.Box(0, 255, shape, np.uint8), lambda batch: batch


def _native_default(option: str) -> Any:
    """Return the native environment's default for an option."""
    return inspect.signature(AtariVectorEnv.__init__).parameters[option].default


def _check_kwargs(kwargs: dict[str, Any]) -> dict[str, Any]:
    """Return `spec.environment.kwargs` after checking that each option exists, may be set and is within bounds."""
    parameters = {*inspect.signature(AtariVectorEnv).parameters, *_PYTHON_ONLY}
    checked = dict(kwargs)
    for name, value in kwargs.items():
        field = f"spec.environment.kwargs.{name}"
        if name in _RESERVED:
            raise SimulatorError(f"{field}: cannot be set: {_RESERVED[name]}")
        if name not in parameters:
            possible = ", ".join(sorted(parameters - _RESERVED.keys()))
            raise SimulatorError(f"{field}: unknown option for Atari environments; use one of {possible}")
        if name == "obs_type" and value not in ("grayscale", "rgb", "ram"):
            raise SimulatorError(f"{field}: must be grayscale, rgb or ram, got {value!r}")
        if name == "frameskip" and isinstance(value, list | tuple):
            if [type(each) for each in value] != [int, int] or not 1 <= value[0] < value[1] <= _BOUNDS[name][1]:
                raise SimulatorError(f"{field}: a range must be [low, high] with 1 <= low < high <= 1000, got {value}")
            checked[name] = tuple(value)
        elif name in _BOUNDS:
            low, high = _BOUNDS[name]
            if isinstance(value, bool) or not isinstance(value, int | float) or not low <= value <= high:
                raise SimulatorError(f"{field}: must be a number from {low} to {high}, got {value!r}")
    return checked
