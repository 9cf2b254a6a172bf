"""An Atari emulator stepped from Python, for the options that ale-py's native vector environment lacks.

These are RAM observations, a game's `mode` and `difficulty`, and a random frame skip. The interface, the other options
and the preprocessing are those of a native vector environment of size 1, so `EmulatorPool` batches either kind.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import numpy as np
import numpy.typing as npt
from gymnasium import spaces

from gala.errors import SimulatorError

with suppress(ModuleNotFoundError):  # other models load under a Python for which it has no wheel
    import ale_py
    from ale_py import roms


class PythonEmulator:
    """One emulator with NEXT_STEP autoreset. All arrays have a batch axis of length 1."""

    def __init__(
        self,
        rom: str,
        *,
        obs_type: str | None = None,
        mode: int | None = None,
        difficulty: int | None = None,
        frameskip: int | tuple[int, int] = 4,
        max_num_frames_per_episode: int = 108_000,
        repeat_action_probability: float = 0.0,
        full_action_space: bool = False,
        img_height: int = 84,
        img_width: int = 84,
        grayscale: bool = True,
        stack_num: int | None = None,
        maxpool: bool = True,
        noop_max: int = 30,
        use_fire_reset: bool = True,
    ) -> None:
        """A `frameskip` of `(low, high)` is drawn from low to high - 1. RAM is stacked only with `stack_num`."""
        ale_py.ALEInterface.setLoggerMode(ale_py.LoggerMode.Error)
        self._ale = ale_py.ALEInterface()
        self._ale.setFloat("repeat_action_probability", repeat_action_probability)
        self._ale.setInt("max_num_frames_per_episode", max_num_frames_per_episode)
        self._rom, self._mode, self._difficulty = rom, mode, difficulty
        self._load()
        self._actions = self._ale.getLegalActionSet() if full_action_space else self._ale.getMinimalActionSet()
        self._skips = frameskip if isinstance(frameskip, tuple) else (frameskip, frameskip + 1)
        self._noop_max, self._fires = noop_max, use_fire_reset and ale_py.Action.FIRE in self._actions
        self._reads_ram = obs_type == "ram"
        self._pools = maxpool and not self._reads_ram
        height, width = self._ale.getScreenDims()
        self._rows, self._columns = _make_area_filter(height, img_height), _make_area_filter(width, img_width)
        self._read_screen = self._ale.getScreenGrayscale if grayscale else self._ale.getScreenRGB
        if self._reads_ram:
            shape: tuple[int, ...] = (stack_num or 1, self._ale.getRAMSize())
        else:
            shape = (stack_num or 4, img_height, img_width, *(() if grayscale else (3,)))
        self._stack = np.zeros(shape, np.uint8)
        self._rng = np.random.default_rng(0)
        self._action, self._has_ended = 0, False
        self.ale = self
        """Stands in for the native interface, of which only `get_action_set` is used."""
        self.single_observation_space = spaces.Box(0, 255, shape, np.uint8)
        self.single_action_space = spaces.Discrete(len(self._actions))

    def get_action_set(self) -> list[ale_py.Action]:
        """Return the console's action for each index of the action space."""
        return list(self._actions)

    def reset(self, *, seed: npt.NDArray[Any] | None = None) -> tuple[npt.NDArray[np.uint8], dict[str, Any]]:
        """Start an episode, with the seed [1] if one is given."""
        if seed is not None:
            self._rng = np.random.default_rng(int(seed[0]))
            self._ale.setInt("random_seed", int(seed[0]))
            self._load()  # the seed takes effect when the ROM is loaded
        self._start_episode()
        return self._stack[None].copy(), self._get_info()

    def send(self, actions: npt.NDArray[Any]) -> None:
        """Set the action [1] that `recv` executes."""
        self._action = int(actions[0])

    def recv(self) -> tuple[Any, Any, Any, Any, dict[str, Any]]:
        """Step, or start the next episode after an end. Return observation, reward, terminated, truncated and info."""
        ale, reward = self._ale, 0
        if self._has_ended:
            self._start_episode()
        else:
            before = None
            for remaining in range(int(self._rng.integers(*self._skips)), 0, -1):
                if remaining == 1 and self._pools:
                    before = self._read_screen()
                reward += ale.act(self._actions[self._action])
                if ale.game_over():
                    break
            self._push_frame(before)
        terminated, truncated = ale.game_over(with_truncation=False), ale.game_truncated()
        self._has_ended = terminated or truncated
        flags = np.array([terminated]), np.array([truncated])
        return self._stack[None].copy(), np.array([reward], np.int32), *flags, self._get_info()

    def close(self) -> None:
        """Do nothing: the emulator has no thread."""

    def _load(self) -> None:
        ale = self._ale
        ale.loadROM(str(roms.get_rom_path(self._rom)))
        for name, value, available, select in (
            ("mode", self._mode, ale.getAvailableModes(), ale.setMode),
            ("difficulty", self._difficulty, ale.getAvailableDifficulties(), ale.setDifficulty),
        ):
            if value is None:
                continue
            if type(value) is not int or value not in available:
                raise SimulatorError(
                    f"spec.environment.kwargs.{name}: must be one of {list(available)} in this game, got {value!r}"
                )
            select(value)

    def _start_episode(self) -> None:
        ale = self._ale
        ale.reset_game()
        if self._fires:
            ale.act(ale_py.Action.FIRE)
        for _ in range(int(self._rng.integers(self._noop_max)) if self._noop_max else 0):
            ale.act(ale_py.Action.NOOP)
            if ale.game_over():
                ale.reset_game()
        self._has_ended = False
        self._stack.fill(0)
        self._push_frame(None)

    def _push_frame(self, before: npt.NDArray[np.uint8] | None) -> None:
        """Append the current frame to the stack, as the maximum with the frame before, since sprites flicker."""
        self._stack[:-1] = self._stack[1:]
        if self._reads_ram:
            self._stack[-1] = self._ale.getRAM()
            return
        screen = self._read_screen() if before is None else np.maximum(self._read_screen(), before)
        resized = _apply_filter(_apply_filter(screen, *self._rows).swapaxes(0, 1), *self._columns)
        self._stack[-1] = np.rint(resized.swapaxes(0, 1))

    def _get_info(self) -> dict[str, Any]:
        return {"lives": np.array([self._ale.lives()], np.int32)}


def _make_area_filter(size: int, new_size: int) -> tuple[npt.NDArray[np.intp], npt.NDArray[np.float32]]:
    """Return the source indices and weights [new_size, K] that resize an axis by averaging areas."""
    scale = size / new_size
    starts = np.arange(new_size)[:, None] * scale
    indices = starts.astype(np.intp) + np.arange(int(np.ceil(scale)) + 1)
    overlaps = np.clip(np.minimum(indices + 1, starts + scale) - np.maximum(indices, starts), 0, None)
    return np.minimum(indices, size - 1), (overlaps / scale).astype(np.float32)


def _apply_filter(image: npt.NDArray[Any], indices: npt.NDArray[np.intp], weights: npt.NDArray[np.float32]) -> Any:
    """Resize the first axis. A matrix product would be simpler, but starts the threads of the BLAS library."""
    return np.einsum("nk...,nk->n...", image[indices].astype(np.float32), weights)
