"""The test for a controller whose state outlasts its episode, such as an integrator in a global variable.

A random controller is none, so both episodes begin with equal states of all random generators in the process.
"""

from __future__ import annotations

import copy
import gc
import random
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import numpy as np
from gymnasium import spaces

from gala.errors import SimulatorError
from gala_worker.environments.base import Transition
from gala_worker.environments.creation.control.controller import FIELD, RunningController
from gala_worker.system.user_code.seeding import seed_global_rngs

TOLERANCE: Final = 0.01
"""The share of its largest size by which an action may differ: a solver's warm start changes the last digits."""
MAX_STEPS: Final = 20


class LeakTest:
    """Records the start of a controller's first episode, and repeats it in a later one."""

    def __init__(self, controller: RunningController) -> None:
        self._controller = controller
        self._calls: list[tuple[Any, Any]] = []
        self._steps: list[bytes] = []
        self._repeated: list[Any] | None = None
        self._differs = False

    def note_reset(self) -> None:
        """Seed the generators, if the episode that begins is one of the two."""
        if self._controller.episodes == 1 or self._repeated == []:
            seed_global_rngs(0)
            gc.unfreeze()
            kinds = {random.Random, *np.random.BitGenerator.__subclasses__()}
            for each in [each for each in gc.get_objects() if type(each) in kinds]:
                if isinstance(each, random.Random):
                    each.seed(0)
                else:
                    each.state = type(each)(0).state

    def note_call(self, observation: Any, action: Any) -> Any:
        """Return the action to take: in the repetition the recorded one, so that the simulator repeats itself too."""
        if self._repeated is not None and len(self._repeated) < len(self._calls):
            self._repeated.append(action)
            return self._calls[len(self._repeated) - 1][1]
        if self._controller.episodes == 1 and len(self._calls) <= MAX_STEPS:
            self._calls.append(copy.deepcopy((observation, action)))
        return action

    def note_step(self, transition: Transition) -> None:
        """Record how the simulator has answered, if the controller reads it."""
        is_recorded = self._controller.episodes == 1 and len(self._steps) < MAX_STEPS
        if is_recorded and self._controller.declared.reads_simulator:
            self._steps.append(_digest(transition))

    def repeat(self, reset: Callable[[], object], step: Callable[[], Transition]) -> None:
        """Find out whether it now acts otherwise. `reset` begins the simulator's first episode again."""
        controller, self._repeated = self._controller, []
        with suppress(Exception):  # the run itself reports what the controller raises
            if controller.declared.reads_simulator:
                reset()
                if [_digest(step()) for _ in self._steps] != self._steps:
                    return  # the simulator has not repeated itself, so the controller may have read something else
            else:
                controller.reset()
                for observation, _ in self._calls:
                    controller(observation)
            before, after = (
                np.array([spaces.flatten(controller.space, action) for action in actions], np.float64)
                for actions in ([action for _, action in self._calls][: len(self._repeated)], self._repeated)
            )
            self._differs = bool((np.abs(after - before) > TOLERANCE * np.abs(before).max(0)).any())

    def judge(self) -> None:
        """Raises: SimulatorError if it has."""
        if self._differs:
            raise SimulatorError(
                f"{FIELD}: {self._controller.declared.id} gave other actions for the same observations in a new "
                "episode, so its score would be false. Keep a state in an instance of a class, not in a global "
                "variable, and clear all of it in reset(); take the time from the simulator, not from the clock; and "
                "draw random numbers from a generator of NumPy that exists when the episode begins"
            )


def _digest(transition: Transition) -> bytes:
    return transition.observations.tobytes() + transition.rewards.tobytes()
