"""A controller's play before the training, with the tests of `clipping` and `leaks`."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any, Final

from gala_worker.environments.base import Simulators, Transition
from gala_worker.environments.creation.control.clipping import ClippingTest
from gala_worker.environments.creation.control.controller import RunningController
from gala_worker.environments.creation.control.leaks import LeakTest

EPISODES: Final = 3
SECONDS: Final = 1.0
LONG_EPISODES: Final = 20
LONG_SECONDS: Final = 20.0
"""It ends at whichever limit comes first. The long ones hold while the actions are suspect."""
MAX_STEPS: Final = 30_000


class Trial:
    """Give `RunningController` the methods `listen` and `on_reset`, let the controller `play`, and call `judge`."""

    def __init__(self) -> None:
        self._controller: RunningController | None = None

    def on_reset(self, controller: RunningController) -> None:
        """Note that a controller begins an episode. Only the first simulator's is tested."""
        if self._controller is None:
            self._controller, self._clipping, self._leaks = controller, ClippingTest(controller), LeakTest(controller)
        if controller is self._controller:
            self._leaks.note_reset()

    def listen(self, controller: RunningController, observation: Any, action: Any) -> Any:
        """Note a call of the first simulator's controller, and return the action to take."""
        if controller is not self._controller:
            return action
        self._clipping.note_call()
        return self._leaks.note_call(observation, action)

    def play(self, simulators: Simulators, step: Callable[[], Transition], seed: int) -> None:
        """Play in simulators that have been reset with `seed`."""
        start, episodes = 0.0, 0
        for _ in range(MAX_STEPS):
            transition = step()
            start = start or time.monotonic()  # the first step also creates the controller
            self._leaks.note_step(transition)
            episodes += len(simulators.pop_episodes())
            most, seconds = (LONG_EPISODES, LONG_SECONDS) if self._clipping.is_suspect else (EPISODES, SECONDS)
            if episodes >= most or time.monotonic() > start + seconds:
                break
        self._leaks.repeat(lambda: simulators.reset(seed), step)

    def judge(self) -> None:
        """Raises: SimulatorError if the actions so far are in other units, or depend on earlier episodes."""
        if self._controller is not None:
            self._leaks.judge()
            self._clipping.judge()
