"""Run the emulator, the network or both in a bare loop, without the worker around them.

    python benchmarks/speed/bare_loops.py {emulator,network,both} [--precision bfloat16] [--game Pong] [--records FILE]

Does the work of one learner with 16 simulators until it is interrupted. "both" alternates the two at every step, as a
learner does, and so includes their competition for the processor's caches. `throughput` and `background` use these
loops.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
from collections.abc import Callable
from pathlib import Path

import gymnasium
import numpy as np
import torch
from recorder import Recorder

from gala.errors import GalaError
from gala.spec import Environment, Hyperparameters, Policy
from gala_worker.backends.cpu.cache.rollout import ActivationCache
from gala_worker.backends.cpu.numpy_optimizers import NumpyRMSprop
from gala_worker.environments import make_simulators
from gala_worker.environments.base import Observations
from gala_worker.model import make_policy
from gala_worker.model.flat import FlatState
from gala_worker.system.hardware.device import configure_torch

SIMULATORS = 16
ROLLOUT = 5

WARM_UP_STEPS, RECORDED_STEPS = 300, 40
"""The steps to skip before frames are recorded for the bare network, and the steps to record."""


class BareEmulator:
    """Steps the emulators with random actions."""

    def __init__(self, game: str = "Pong") -> None:
        self._simulators = make_simulators(Environment(id=f"ALE/{game}-v5"), SIMULATORS)
        self._simulators.reset(1)
        actions = self._simulators.action_space
        assert isinstance(actions, gymnasium.spaces.Discrete)
        self._actions = itertools.cycle(np.random.default_rng(1).integers(0, actions.n, (1000, SIMULATORS)))

    def step(self) -> Observations:
        """Take one step and return its observations [B, 4, 84, 84]."""
        return self._simulators.step(next(self._actions)).observations

    def rollout(self) -> None:
        """Take as many steps as a learner takes between two updates."""
        for _ in range(ROLLOUT):
            self.step()


class FrameLoop:
    """Replays recorded frames in a loop.

    Real frames matter, since the network's cost depends on how many pixels change.
    """

    def __init__(self, emulator: BareEmulator) -> None:
        for _ in range(WARM_UP_STEPS):
            emulator.step()
        self._frames = itertools.cycle([emulator.step() for _ in range(RECORDED_STEPS)])

    def next_frames(self) -> Observations:
        """Return the observations of the next step."""
        return next(self._frames)


class BareNetwork:
    """The network's share of an update: forward passes to act and bootstrap, a backward pass, an optimiser step."""

    def __init__(self, precision: str) -> None:
        configure_torch(torch.device("cpu"))
        torch.set_num_threads(1)
        images = gymnasium.spaces.Box(0, 255, (4, 84, 84), np.uint8)
        policy = make_policy(images, gymnasium.spaces.Discrete(6), Policy(), seed=1)
        self._flat = FlatState(policy, policy.gossiped_buffers())
        hyper = Hyperparameters()
        self._optimizer = NumpyRMSprop(self._flat.trainable, decay=hyper.rms_prop_decay, epsilon=hyper.rms_prop_epsilon)
        self._cache = ActivationCache(policy, ROLLOUT, SIMULATORS, getattr(torch, precision))
        self._starts = torch.zeros(SIMULATORS, dtype=torch.bool)
        self._last = torch.zeros(SIMULATORS, 4, 84, 84, dtype=torch.uint8)

    def update(self, next_frames: Callable[[], Observations]) -> None:
        """Act for one rollout on the observations from `next_frames`, and learn from it."""
        self._cache.begin()
        for _ in range(ROLLOUT):
            self._cache.act(self._last, self._starts)
            self._last = torch.from_numpy(next_frames())
        self._cache.compute_values(self._last, self._starts)
        parameters, values = self._cache.replay()
        self._flat.differentiate(parameters.square().mean() + values.square().mean())
        self._optimizer.step(self._flat.gradient, learning_rate=1e-6, max_gradient_norm=0.5)


def bare_loop(name: str, precision: str, game: str) -> Callable[[], None]:
    """Return a function that does one update's work for the emulator, the network, or both."""
    emulator = BareEmulator(game)
    if name == "emulator":
        return emulator.rollout
    network = BareNetwork(precision)
    next_frames = emulator.step if name == "both" else FrameLoop(emulator).next_frames
    return lambda: network.update(next_frames)


def main() -> None:
    """Run the selected loop until it is interrupted."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("loop", choices=["emulator", "network", "both"])
    parser.add_argument("--precision", default="float32", choices=["float32", "bfloat16"])
    parser.add_argument("--game", default="Pong")
    parser.add_argument("--records", type=Path, default=Path("/dev/stdout"))
    options = parser.parse_args()
    try:
        update, recorder = bare_loop(options.loop, options.precision, options.game), Recorder(options.records)
    except GalaError as error:
        parser.error(str(error))
    with contextlib.suppress(KeyboardInterrupt):
        for number in itertools.count(1):
            update()
            recorder.record(number * ROLLOUT * SIMULATORS)


if __name__ == "__main__":
    main()
