"""The checks of a policy during its training."""

from __future__ import annotations

from contextvars import ContextVar
from typing import Any, Final

from control.scenarios import Env, play
from gala_worker.inference.corrected import CorrectedPredictor

CHECKS: Final = (0.1, 0.25, 0.5, 0.75)
"""The shares of a training's steps after which the policy is checked."""
present = ContextVar[tuple[Env, dict[str, Any]]]("present")
"""The simulator for the checks, and their results. The learner runs in this process."""


class Checks:
    """GALA's callback. Unlike `spec.evaluation`, it checks at fixed steps, and plays no sampled episodes."""

    def __init__(self, episodes: int) -> None:
        self._episodes, (self.env, self.result) = episodes, present.get()

    def on_update(self, learner: Any) -> None:
        self.result.update(*learner.get_attr("tally"))
        checks = self.result["checks"]
        if self._episodes and len(checks) < len(CHECKS) and learner.progress >= CHECKS[len(checks)]:
            model = learner.snapshot()
            if controller := getattr(model, "corrected", None):
                model = CorrectedPredictor(model, controller, self.env)
            checks.append((learner.steps, play(self.env, model.predict, self._episodes)))
