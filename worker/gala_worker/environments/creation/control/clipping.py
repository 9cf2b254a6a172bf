"""The test for a controller whose actions are in other units than the action space, so that clipping ruins them.

An action is far outside if it lies beyond a bound by more than half the range. Only the user knows whether a controller
that is often there means to saturate.
"""

from __future__ import annotations

import itertools
from collections import Counter
from typing import Any, Final

import numpy as np
from gymnasium import spaces
from gymnasium.wrappers import ClipAction

from gala.errors import SimulatorError
from gala_worker.environments.attributes import iter_layers
from gala_worker.environments.creation.control.controller import FIELD, RunningController
from gala_worker.system.notices import notify

FAR: Final = 0.5
OFTEN: Final = 0.25
"""It is refused if this share of its distinct actions is far. One that mostly idles may be in other units too."""
ALWAYS: Final = 0.95


class ClippingTest:
    """Collects a controller's actions before they are clipped. Each number of an action is judged by itself."""

    def __init__(self, controller: RunningController) -> None:
        self._controller = controller
        clips = (each for each in iter_layers(controller.env) if isinstance(each, ClipAction))
        self._hidden = next((each.env.action_space for each in clips if each.action_space == controller.space), None)
        self._actions: Counter[tuple[float, ...]] = Counter()
        self._low = self._high = np.empty(0)
        self._far_steps: Any = 0
        self._far_distinct: Any = 0

    def note_call(self) -> None:
        """Record the controller's latest action."""
        boxes: Any = ((numbers, self._hidden or box) for numbers, box in self._controller.unclipped)
        if parts := [(numbers, box.low, box.high) for numbers, box in boxes]:
            action, low, high = (np.concatenate(each, None, dtype=np.float64) for each in zip(*parts, strict=True))
            self._low, self._high, margin = low, high, np.where(high > low, FAR * (high - low), np.inf)
            is_far, key = (action < low - margin) | (action > high + margin), tuple(action.tolist())
            self._far_steps += is_far
            self._far_distinct += is_far & (key not in self._actions)
            self._actions[key] += 1

    @property
    def is_suspect(self) -> bool:
        """Whether more steps are needed to tell other units from a start at full power."""
        return bool(np.max(self._far_distinct) >= OFTEN * max(len(self._actions), 1))

    def judge(self) -> None:
        """Raises: SimulatorError if the actions are often far outside. Those that also fit a wrapper get a notice."""
        if not self._actions:
            return
        index, steps = int(np.argmax(self._far_distinct)), self._actions.total()
        values, share = np.array(list(self._actions))[:, index], self._far_steps[index] / steps
        finding = f"lie far outside the action space in {share:.0%} of {steps:,} steps"
        cause = "Probably it uses other units than the action space, so convert its result"
        if wrapper := self._find_wrapper(values, index):
            finding = finding if self.is_suspect else "fit the bounds inside a wrapper"
            cause = (
                f"If it uses the simulator's units, its score is false, since it acts outside the wrapper {wrapper}; "
                "remove the wrapper, which the policy does not need, or convert the result"
            )
        place = f" at index {index}" * (len(self._low) > 1)
        message = (
            f"{FIELD}.id: the actions of {self._controller.declared.id} {finding}: they range from {values.min():.4g} "
            f"to {values.max():.4g}{place}, and its bounds are {self._low[index]:g} to {self._high[index]:g}. {cause}; "
            "if it is meant to saturate, let it clip its actions itself"
        )
        if self.is_suspect:
            raise SimulatorError(message)
        if wrapper:
            notify(message)

    def _find_wrapper(self, values: Any, index: int) -> str:
        """Return the name of a wrapper inside which the bounds suit these values better, if there is one."""
        own, is_within = self._high[index] - self._low[index], _holds(self._low[index], self._high[index], values)
        for outer, inner in itertools.pairwise(iter_layers(self._controller.env)):
            box: Any = getattr(inner, "action_space", None)
            if isinstance(box, spaces.Box) and box.low.size == self._low.size and box.is_bounded():
                low, high = float(box.low.flat[index]), float(box.high.flat[index])
                if _holds(low, high, values) and (not is_within or high - low < own < np.inf):
                    return type(outer).__name__
        return ""


def _holds(low: float, high: float, values: Any) -> bool:
    return bool(np.mean((low <= values) & (values <= high)) >= ALWAYS)
