"""The schedules of the hyperparameters that change during a run."""

from __future__ import annotations

from gala.spec import Hyperparameters


def scheduled_learning_rate(hyperparameters: Hyperparameters, progress: float) -> float:
    """Return the learning rate at `progress`, the fraction of the run's total steps in [0, 1]."""
    return scheduled_value(hyperparameters.learning_rate, hyperparameters.learning_rate_schedule, progress)


def scheduled_entropy_coefficient(hyperparameters: Hyperparameters, progress: float) -> float:
    """Return the entropy coefficient at `progress` in [0, 1]."""
    return scheduled_value(hyperparameters.entropy_coefficient, hyperparameters.entropy_coefficient_schedule, progress)


def scheduled_value(start: float, schedule: str | None, progress: float) -> float:
    """Return the value at `progress` in [0, 1] of a schedule that begins at `start`."""
    left = max(0.0, 1.0 - progress)
    return start * (left if schedule == "linear" else min(1.0, 2 * left) if schedule == "settling" else 1.0)
