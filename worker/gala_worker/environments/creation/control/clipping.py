"""The test for a controller whose actions are in other units than the action space, so that clipping ruins them.

An action is far outside if it lies beyond a bound by more than half the range. A controller that saturates comes back
within the bounds when its error is small; one in other units stays outside.
"""

from __future__ import annotations

import itertools
from collections import Counter
from typing import Any, Final

import numpy as np
from gymnasium import spaces

from gala.errors import SimulatorError
from gala_worker.environments.attributes import iter_layers
from gala_worker.environments.creation.control.controller import FIELD, RunningController
from gala_worker.system.notices import notify

FAR: Final = 0.5
MOSTLY: Final = 0.5
"""If this share of the distinct actions is far, they get a notice, and are refused if they would fit inside a wrapper.
A controller that mostly idles at one value may be in other units too."""
ALWAYS: Final = 0.95
"""This share of all steps is refused in any case."""


class ClippingTest:
    """Collects a controller's actions before they are clipped. Each number of an action is judged by itself."""

    def __init__(self, controller: RunningController) -> None:
        self._controller = controller
        self._actions: Counter[tuple[float, ...]] = Counter()
        self._low = self._high = np.empty(0)
        self._far_steps: Any = 0
        self._far_distinct: Any = 0

    def note_call(self) -> None:
        """Record the controller's latest action."""
        if parts := [(numbers, box.low, box.high) for numbers, box in self._controller.unclipped]:
            action, low, high = (np.concatenate(each, None, dtype=np.float64) for each in zip(*parts, strict=True))
            self._low, self._high, margin = low, high, np.where(high > low, FAR * (high - low), np.inf)
            is_far, key = (action < low - margin) | (action > high + margin), tuple(action.tolist())
            self._far_steps += is_far
            self._far_distinct += is_far & (key not in self._actions)
            self._actions[key] += 1

    @property
    def is_suspect(self) -> bool:
        """Whether more steps are needed to tell other units from a start at full power."""
        return bool(np.max(self._far_distinct) >= MOSTLY * max(len(self._actions), 1))

    def judge(self) -> None:
        """Notify of actions that are mostly clipped. Raises: SimulatorError if they are in other units."""
        if not self.is_suspect:
            return
        index, steps = int(np.argmax(self._far_distinct)), self._actions.total()
        values, share = np.array(list(self._actions))[:, index], self._far_steps[index] / steps
        cause = "it uses other units than the action space, so convert its result"
        if wrapper := self._find_wrapper(values, index):
            cause = (
                f"it uses the simulator's units, but acts outside the wrapper {wrapper}, so remove the wrapper, which "
                "the policy does not need, or convert the result"
            )
        place = f" at index {index}" * (len(self._low) > 1)
        message = (
            f"{FIELD}.id: {share:.0%} of {steps:,} actions of {self._controller.declared.id} lie far outside the "
            f"action space: they range from {values.min():.4g} to {values.max():.4g}{place}, and are clipped to "
            f"{self._low[index]:g} to {self._high[index]:g}. Probably {cause}; if it is meant to saturate, let it clip "
            "its actions itself"
        )
        if wrapper or share >= ALWAYS:
            raise SimulatorError(message)
        notify(message)

    def _find_wrapper(self, values: Any, index: int) -> str:
        """Return the name of a wrapper inside which the bounds hold nearly all of these values, if there is one."""
        for outer, inner in itertools.pairwise(iter_layers(self._controller.env)):
            box: Any = getattr(inner, "action_space", None)
            is_alike = isinstance(box, spaces.Box) and box.low.size == self._low.size and box.is_bounded()
            if is_alike and np.mean((box.low.flat[index] <= values) & (values <= box.high.flat[index])) >= ALWAYS:
                return type(outer).__name__
        return ""
