"""The check that a model's sampled score agrees with the last training episodes.

Both measure the same policy on the same task, so a difference points to a fault in the stored model or in the
evaluation. Training episodes are older than the model, however, and both samples may be small. The check therefore
fails only if the difference is larger than the training's spread and its recent trend, and is no matter of chance.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import numpy as np

from gala import names
from gala.algorithms import ALGORITHMS
from gala.formats.notices import Kind, Notice
from gala.plan import RunPlan
from gala.run_folder.rundir import read_last_train_record
from gala.scores import format_score
from gala_worker.evaluation.results.result import EvaluationResult
from gala_worker.observability.episode_summaries import LastEpisodes

MAX_P_VALUE: Final = 1e-4
MIN_RELATIVE_GAP: Final = 0.1
"""The smallest difference that counts, as a fraction of the larger mean. It decides if the returns have no spread."""
TREND_FACTOR: Final = 3.0
"""The multiple of the training's last change by which the final model may continue it."""
MIN_EPISODES_PER_SIMULATOR: Final = 2
"""Before that, the episodes that have ended are mostly the short ones."""
MIN_EPISODES_FOR_A_TREND: Final = 5
MIN_UPDATES_FOR_A_TREND: Final = 20
"""A training with fewer episodes per simulator, or fewer updates, may have improved by any amount at its end."""
MAX_UPDATES_PER_EPISODE: Final = 10
"""Longer episodes average over many policies, whose scores can swing widely from one update to the next. The final
model may then be better than all of them, and as bad as any but the worst `OUTLIER_SHARE`."""
OUTLIER_SHARE: Final = 0.02
MIN_COMPARED_EPISODES: Final = 5
MIN_MODE_GAP: Final = 0.25
MIN_MODE_ERRORS: Final = 1.5
"""The lead of the sampled score that gets a notice, as a fraction of the larger score and in standard errors."""


def check_final_score(
    run_dir: Path, plan: RunPlan, averaged: Sequence[int], result: EvaluationResult | None
) -> list[Notice]:
    """Return a notice if the final model's sampled `result` disagrees with the training. `averaged` are its ranks."""
    spec = plan.spec
    if result is None or result.cut_episodes or spec.evaluation_environment.kwargs != spec.environment.kwargs:
        return []
    if ALGORITHMS[spec.algorithm].learns_model and spec.environment.corrected:  # each round draws another noise level
        return []
    ranks = [rank for rank in plan.ranks if rank in averaged or rank not in plan.stateful_ranks]
    records = [read_last_train_record(run_dir / names.learner_directory(rank) / names.METRICS_FILE) for rank in ranks]
    learners = [found for found in map(LastEpisodes.from_record, records) if found is not None]
    if not disagrees(learners, result, spec.hyperparameters.rollout_length):
        return []
    training = _pool(each.returns for each in learners)
    causes = [
        "the network keeps state outside its stored tensors, or acts differently in evaluation mode",
        "the environment keeps state, such as statistics or a curriculum, or depends on its seed or on "
        "simulator_index (choose tasks by dense_simulator_index)",
        *(["a callback changes the task"] if spec.callbacks else []),
        *(["the learners had drifted apart before they were averaged"] if len(averaged) > 1 else []),
        "or the last updates changed the policy",
    ]
    message = (
        f"the final model's sampled score is {result.mean_return:.4g} ± {result.std_return:.2g} over "
        f"{len(result.returns):,} episodes, but the last {len(training):,} training episodes scored "
        f"{training.mean():.4g} ± {training.std():.2g}; likely causes: {'; '.join(causes)}"
    )
    return [Notice(Kind.SCORE_DIFFERS, message)]


def check_modes(greedy: EvaluationResult | None, sampled: EvaluationResult | None) -> list[Notice]:
    """Return a notice if sampled actions score far above greedy ones, which all defaults play."""
    if greedy is None or sampled is None or min(len(greedy.returns), len(sampled.returns)) < MIN_COMPARED_EPISODES:
        return []
    common = {*sampled.episode_ids}  # the greedy pass may have more
    if len(greedy.returns) > len(sampled.returns):
        returns = (each for each, key in zip(greedy.returns, greedy.episode_ids, strict=False) if key in common)
        greedy = replace(greedy, returns=tuple(returns) or greedy.returns)
    gap, size = sampled.mean_return - greedy.mean_return, max(abs(sampled.mean_return), abs(greedy.mean_return))
    error = math.sqrt(sum(each.std_return**2 / len(each.returns) for each in (greedy, sampled)))
    if not gap > max(MIN_MODE_GAP * size, MIN_MODE_ERRORS * error):
        return []
    message = (
        f"the final model scores {format_score(sampled.mean_return)} with sampled actions, but only "
        f"{format_score(greedy.mean_return)} with greedy ones, which the run's score and the defaults use; play it "
        "with predict(observation, deterministic=False) or gala evaluate --sampled"
    )
    return [Notice(Kind.SAMPLED_IS_BETTER, message)]


def disagrees(learners: Sequence[LastEpisodes], result: EvaluationResult, rollout_length: int) -> bool:
    """Return whether the evaluation's `result` cannot come from the policy that played the learners' episodes."""
    played = min((each.per_simulator for each in learners), default=0.0)
    if played < MIN_EPISODES_PER_SIMULATOR or not math.isfinite(result.mean_return):
        return False
    sign = 1.0 if result.mean_return > _pool(each.returns for each in learners).mean() else -1.0
    earlier = [sign * each.earlier_return for each in learners if each.earlier_return is not None]
    steps = max(each.mean_steps for each in learners)
    are_long = max(steps, result.mean_episode_steps or 0.0) > MAX_UPDATES_PER_EPISODE * rollout_length
    is_short = played < MIN_EPISODES_FOR_A_TREND or played * steps < MIN_UPDATES_FOR_A_TREND * rollout_length
    if sign > 0 and (are_long or is_short or not earlier):
        return False
    # With the sign, the evaluation is above the training.
    final, training = sign * np.array(result.returns), sign * _pool(each.returns for each in learners)
    newest = sign * _pool(each.returns[-math.ceil(len(each.returns) / 4) :] for each in learners)
    score, level = float(final.mean()), float(training.mean())
    trend = max(0.0, float(newest.mean()) - level, level - float(np.mean(earlier or [level])))
    spread = max(float(training.std()), MIN_RELATIVE_GAP * max(abs(score), abs(level)))
    if are_long:
        spread = max(spread, float(np.quantile(training, 1 - OUTLIER_SHARE)) - level)
    if score - level <= spread + TREND_FACTOR * trend:
        return False
    middle = (score + level) / 2
    return _test_exactly(final > middle, training > middle) < MAX_P_VALUE


def _pool(parts: Iterable[Sequence[float]]) -> Any:
    return np.concatenate([np.asarray(part, np.float64) for part in parts])


def _test_exactly(first: Any, second: Any) -> float:
    """Return the p-value of Fisher's one-sided exact test that the flags `first` are true more often than `second`.

    It assumes no distribution of the returns, which often have two values, or rare large ones.
    """
    from scipy import stats  # it takes a second, and is rarely needed

    return float(stats.fisher_exact([[each.sum(), (~each).sum()] for each in (first, second)], "greater").pvalue)
