"""Print how often the comparison with a controller errs, and how often it finds a difference, on simulated returns.

PYTHONPATH=benchmarks python -m control.verdicts

Student's interval, on the same differences, stands in parentheses.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import numpy as np
from scipy import stats

from gala.formats import comparison
from gala_worker.evaluation.final.verdict import judge

TRIALS: Final = 1_000
EPISODES: Final = (6, 10, 30)


def draw_storms(rng: np.random.Generator, shape: tuple[int, int]) -> Any:
    """Return prices: 100 in one of ten episodes, and otherwise 1."""
    return np.where(rng.random(shape) < 0.1, 100, 1)


CASES: Final[dict[str, Callable[[np.random.Generator, tuple[int, int]], Any]]] = {
    "equal: N(0, 1)": lambda rng, shape: rng.normal(0, 1, shape),
    "equal: Cauchy": lambda rng, shape: rng.standard_cauchy(shape),
    "equal: N(0, 1) x storm": lambda rng, shape: rng.normal(0, 1, shape) * draw_storms(rng, shape),
    "equal: -1, 0 or 1": lambda rng, shape: rng.integers(-1, 2, shape),
    "worse: N(-1, 1)": lambda rng, shape: rng.normal(-1, 1, shape),
    "worse: N(-3, 1) x storm": lambda rng, shape: rng.normal(-3, 1, shape) * draw_storms(rng, shape),
    "worse: +1, but -100 in a storm": lambda rng, shape: np.where(draw_storms(rng, shape) > 1, -100, 1),
}


def measure(differences: Any) -> str:
    """Return the percentages of `worse` and of `better` among the rows of `differences`."""
    verdicts = [judge([(float(each), 0.0) for each in row])["verdict"] for row in differences]
    worse, better = (100 * verdicts.count(each) / len(verdicts) for each in (comparison.WORSE, comparison.BETTER))
    episodes, means = differences.shape[1], differences.mean(1)
    margins = stats.t.ppf(0.975, episodes - 1) * differences.std(1, ddof=1) / episodes**0.5
    return f"{worse:.1f} / {better:.1f} ({100 * np.mean(means < -margins):.1f} / {100 * np.mean(means > margins):.1f})"


def main() -> None:
    """Print the table in Markdown."""
    print("| the model, and the differences |", " | ".join(f"{each} episodes" for each in EPISODES), "|")
    print("|---" * (1 + len(EPISODES)) + "|")
    for name, draw in CASES.items():
        cells = (measure(draw(np.random.default_rng(0), (TRIALS, each))) for each in EPISODES)
        print(f"| {name} |", " | ".join(cells), "|", flush=True)


if __name__ == "__main__":
    main()
