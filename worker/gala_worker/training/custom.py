"""The counterpart of `Agent` for runs with a custom trainer (`spec.trainer`)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import torch

from gala.plan import SEEDS_PER_LEARNER, LearnerPlan, RunPlan
from gala.spec.mode import ModeFacts
from gala_worker.algorithms.base import Algorithm, Setup
from gala_worker.algorithms.custom import CustomLearner
from gala_worker.rollout import Hooks
from gala_worker.system.hardware.device import settle_device
from gala_worker.trainer import Task, make_trainer, seed_rngs

LARGE_MODEL_PARAMETERS: Final = 1_000_000
"""The model size from which several compute threads pay off; see `choose_threads`."""


class CustomAgent:
    """Wraps a custom trainer in the interface of `Agent`. Used on the learner thread."""

    needs_float32: Final = False
    traits: Final = ModeFacts()
    precision: Final = None
    """The trainer chooses its precision."""

    def __init__(self, plan: RunPlan, me: LearnerPlan, *, device: torch.device, threads: int) -> None:
        """Construct the trainer. Raises `SimulatorError` if that fails, and UsageError as `settle_device`."""
        self._me = me
        task = Task(rank=me.rank, device=settle_device(device), environment=plan.spec.environment)
        self._trainer, self.flat = make_trainer(plan.spec, task)
        is_convolutional = any(len(shape) > 2 for shape in self.flat.schema.shapes)
        is_large = is_convolutional or len(self.flat.trainable) >= LARGE_MODEL_PARAMETERS
        self.threads = threads if is_large and not self.flat.vector.is_cuda else 1

    def make_algorithm(self, setup: Setup) -> Algorithm:
        """Return the algorithm that alternates the trainer's updates with gossip."""
        return CustomLearner(setup, self._trainer)

    def calibrate(self, between_steps: Callable[[], None]) -> None:
        """Do nothing: calibration is up to the trainer."""

    def begin(self, algorithm: Algorithm, *, seed_offset: int, hooks: Hooks) -> None:
        """Seed the global RNGs differently for each rank and, through `seed_offset`, for each restart."""
        seed_rngs(self._me.seed + seed_offset % SEEDS_PER_LEARNER)

    def close(self) -> None:
        """Do nothing: a trainer's resources are released when the process exits."""
