"""The example `reviews` with an evaluation that gives one model the same score in every release."""

from collections.abc import Iterator

import torch
from examples.reviews import Reviews


class SeededReviews(Reviews):
    """Scores three times as many texts, from fixed seeds."""

    def evaluate(self) -> Iterator[torch.Tensor]:
        """Yield each prompt's score for each seed, in percent."""
        for seed in range(3):
            torch.manual_seed(seed)
            yield from super().evaluate()
