"""The interface between a `ReplayLearner` and the rule by which it learns from its experience."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Protocol, SupportsFloat

from torch import Tensor

from gala_worker.algorithms.replay.experience import Experience


class UpdateRule(Protocol):
    """Owns the losses, the optimiser and whatever else belongs to one algorithm. It draws its own steps."""

    default_ratio: float
    """`gradientStepsPerStep` if the spec has none."""
    reads_terminal: bool
    """Whether it needs the last observations of terminated episodes; see `Steps.has_next`."""

    @property
    def optimizer_state(self) -> Mapping[str, Tensor]:
        """See `Algorithm`. Its entry `adam.STEPS` counts the gradient steps that are in the parameters."""

    def count_first_steps(self, total_steps: int) -> int:
        """Return the run's steps before the first gradient step of a new policy without recorded steps."""

    def step(self, experience: Experience, learning_rate: float, rate_factor: float) -> Sequence[SupportsFloat]:
        """Make one gradient step, or queue it on a GPU, and return the norms of its gradients.

        `rate_factor` on its rates makes up for mixing.
        """

    def pause(self, experience: Experience) -> None:
        """Note that a series of gradient steps has ended, for an exchange or for the simulators."""

    def record(self) -> dict[str, SupportsFloat]:
        """Return the last step's fields for metrics.jsonl. They may be on a GPU, and must be copies."""

    def note_parameters(self) -> None:
        """Note that the parameters were trained elsewhere: they are resumed, pretrained, or a neighbour's."""

    def note_refill(self, lacking: int) -> None:
        """Note that the buffer has been loaded or cleared, and is `lacking` steps that the parameters learned from."""

    def checkpoint_tensors(self) -> Mapping[str, Tensor]:
        """Return the tensors that a checkpoint stores besides the parameters and `optimizer_state`."""

    def resume(self, tensors: Mapping[str, Tensor]) -> None:
        """Restore those. A neighbour's may arrive during the training."""
