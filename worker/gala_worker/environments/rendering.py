"""A single simulator that renders frames, for `gala evaluate --video`."""

from __future__ import annotations

import os
import warnings
from contextlib import suppress
from itertools import chain
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from gala.errors import SimulatorError
from gala.spec import Environment
from gala_worker.environments.atari import atari_ids
from gala_worker.environments.atari import simulators as atari
from gala_worker.environments.attributes import iter_layers
from gala_worker.environments.base import Flags, Observations, Transition
from gala_worker.environments.factory import is_native_atari
from gala_worker.environments.spaces.tensors import to_host
from gala_worker.environments.vector import VectorSimulators

Frame = npt.NDArray[np.uint8]
"""[H, W, 3]"""
DEFAULT_FRAMES_PER_SECOND: Final = 30.0


class _RenderedAtari(atari.AtariSimulators):
    """An Atari simulator with a second, colour emulator that receives the same seed and actions.

    The policy's emulator produces only 84x84 greyscale frames. All randomness (no-ops, sticky actions) derives from the
    seed, so the two emulators never diverge.
    """

    def __init__(self, environment: Environment) -> None:
        super().__init__(environment, 1, threads=1, for_evaluation=True)
        rom, options = atari_ids.parse_id(environment.id).rom, atari.resolve_options(environment)
        in_python = atari.needs_python(options)
        options.pop("obs_type", None)
        options |= {"grayscale": False, "stack_num": 1, "img_height": 210, "img_width": 160}
        colour = atari.make_emulators(rom, options, 1, threads=1, pooled=False, in_python=in_python)
        skip = options.get("frameskip", 4)
        self.frames_per_second: float = 60.0 / ((sum(skip) - 1) / 2 if isinstance(skip, tuple) else skip)
        self._mirrored = _MirroredEmulators(self._env, colour)
        self._env = self._mirrored  # type: ignore[assignment]  # steps both and returns the first one's results

    def frame(self) -> Frame:
        return self._mirrored.last_frame


class _MirroredEmulators:
    """Two emulators that receive the same calls. The second provides the frames."""

    def __init__(self, first: Any, second: Any) -> None:
        self._first = first
        self._second = second
        self.ale = first.ale
        self.last_frame: Frame = np.zeros((210, 160, 3), np.uint8)

    def reset(self, **options: Any) -> Any:
        self._store_frame(self._second.reset(**options)[0])
        return self._first.reset(**options)

    def step(self, actions: npt.NDArray[Any]) -> Any:
        self._store_frame(self._second.step(actions)[0])
        return self._first.step(actions)

    def close(self) -> None:
        self._second.close()
        self._first.close()

    def _store_frame(self, observations: npt.NDArray[Any]) -> None:
        # [1, 1, 210, 160, 3]
        self.last_frame = np.array(observations, np.uint8).reshape(210, 160, 3)


class _RenderedVector(VectorSimulators):
    """A simulator whose frames come from the environment's `render`."""

    def __init__(self, environment: Environment, *, passes_mode: bool, raw: bool) -> None:
        """`passes_mode` gives the constructor a `render_mode`; otherwise the attribute is set afterwards."""
        # pygame, which draws many environments, would otherwise warn about a missing display that it does not need.
        os.environ.setdefault("SDL_VIDEODRIVER", "dummy")
        os.environ.setdefault("SDL_NO_SIGNAL_HANDLERS", "1")  # otherwise SDL catches SIGTERM and the process ignores it
        kwargs = environment.kwargs | ({"render_mode": "rgb_array"} if passes_mode else {})
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", ".*not in the possible render_modes")  # observations are the fallback
            super().__init__(environment.model_copy(update={"kwargs": kwargs}), 1, seed=0, raw=raw)
        env = self._require_env()
        if not passes_mode:
            vectors = list(iter_layers(env))
            for layer in chain(vectors, *map(iter_layers, getattr(vectors[-1], "envs", ()))):
                with suppress(AttributeError):  # a wrapper's is read-only
                    layer.render_mode = "rgb_array"
        self.frames_per_second = float(env.metadata.get("render_fps") or DEFAULT_FRAMES_PER_SECOND)

    def frame(self) -> Frame:
        frames = to_host(self._require_env().render())
        if isinstance(frames, np.ndarray) and frames.ndim == 3:  # one picture of a whole scene
            frames = frames[None]
        if frames is None or not len(frames) or np.ndim(frames[0]) != 3:
            raise SimulatorError("render() returned no image")
        return np.array(np.asarray(frames[0])[..., :3], np.uint8)


class _RenderedObservations(VectorSimulators):
    """A simulator whose frames are the policy's image observations, for environments that cannot render."""

    frames_per_second = DEFAULT_FRAMES_PER_SECOND

    def __init__(self, environment: Environment, raw: bool) -> None:
        super().__init__(environment, 1, seed=0, raw=raw)
        space = self.observation_space
        self._last_observations: Observations = np.zeros((1, *(space.shape or ())), space.dtype)

    def reset(self, seed: int) -> Observations:
        self._last_observations = super().reset(seed)
        return self._last_observations

    def step(self, actions: npt.NDArray[Any] | None, controlled: Flags | None = None) -> Transition:
        transition = super().step(actions, controlled)
        self._last_observations = transition.observations
        return transition

    def frame(self) -> Frame:
        if (image := self.adapter.extract_frame(self._last_observations[0])) is None:
            raise SimulatorError("its observations have no image")
        return image


def make_rendered_simulator(
    environment: Environment, *, raw: bool = False
) -> _RenderedAtari | _RenderedVector | _RenderedObservations:
    """Create a simulator that plays full episodes, and gives its `frame()`; at `frames_per_second` in real time.

    The sources of frames are tried in turn. Only one instance of the environment exists at a time.

    Raises:
        SimulatorError: the environment cannot be created, or provides no frames.
    """
    if is_native_atari(environment):
        return _RenderedAtari(environment)
    problem = ""
    for passes_mode in (True, False):
        rendered = None
        try:
            rendered = _RenderedVector(environment, passes_mode=passes_mode, raw=raw)
            rendered.reset(0)
            rendered.frame()
            return rendered
        except Exception as error:  # custom code, which may lack an optional dependency
            problem = (str(error) or problem or type(error).__name__) if rendered or not problem else problem
            if rendered is not None:
                rendered.close()
                break
    fallback = _RenderedObservations(environment, raw)  # raises again if the problem is not the rendering
    try:
        fallback.frame()
    except SimulatorError:
        fallback.close()
        raise SimulatorError(
            f"{environment.id} cannot be recorded: its render mode rgb_array does not work: {problem}; "
            "return a uint8 array [H, W, 3] from render()"
        ) from None
    return fallback
