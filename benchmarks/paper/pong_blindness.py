"""Finds out whether a network on Pong is blind: the ReLUs of its first layer are all zero in nearly every frame."""

from __future__ import annotations

import functools
import itertools
from typing import TYPE_CHECKING, Final

import numpy as np

from gala.report.read import Run, get_number

if TYPE_CHECKING:
    import numpy.typing as npt
    from torch import nn

    from gala_worker.callbacks import Context

MEASURE: Final = "seenFrames"
MAX_BLIND_SHARE: Final = 0.02
"""Even a blind network sees the stacks that begin with zeros, and a few scores."""
CHECK_STEPS: Final = 20_000
PATIENCE_STEPS: Final = 200_000
"""A run is stopped once it has been blind for this many steps."""


@functools.cache
def play_randomly() -> npt.NDArray[np.uint8]:
    """Return every fifth stack of frames of a random game, [200, 4, 84, 84]."""
    from ale_py.vector_env import AtariVectorEnv

    game = AtariVectorEnv("pong", num_envs=1, num_threads=1, repeat_action_probability=0.0)
    game.reset(seed=0)
    stacks = [game.step(action)[0].copy() for action in np.random.default_rng(0).integers(6, size=(1000, 1))]
    return np.concatenate(stacks[4::5])


def measure_seen_share(policy: nn.Module) -> float:
    """Return the share of a random game's frames in which any ReLU of the first convolution is positive."""
    import torch  # the study's own process needs no torch

    first = next(module for module in policy.modules() if isinstance(module, torch.nn.Conv2d))
    with torch.no_grad():
        return float((first(torch.from_numpy(play_randomly()) / 255) > 0).flatten(1).any(1).float().mean())


class SeenFrames:
    """Logs `measure_seen_share` on rank 0."""

    def __init__(self) -> None:
        self._due = 0

    def on_update(self, learner: Context) -> None:
        """Measure every `CHECK_STEPS` steps of the run."""
        if learner.rank == 0 and learner.steps >= self._due:
            self._due = learner.steps + CHECK_STEPS
            learner.log(MEASURE, measure_seen_share(learner.snapshot().policy))


def find_blind_steps(run: Run) -> int | None:
    """Return the steps since which a run has been blind; None if that is not `PATIENCE_STEPS` ago, or it is not."""
    newest_first = (record for learner in run.learners if learner.rank == 0 for record in reversed(learner.train))
    blind = itertools.takewhile(lambda record: get_number(record, "measures", MEASURE) < MAX_BLIND_SHARE, newest_first)
    steps = [round(get_number(record, "globalSteps")) for record in blind]
    return steps[-1] if steps and steps[0] - steps[-1] >= PATIENCE_STEPS else None
