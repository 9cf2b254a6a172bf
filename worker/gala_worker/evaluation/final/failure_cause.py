"""The verdict on the cause of a run's simulator failures, if no learner has had proof (`rollout.suspicion`).

A suspicion, or a rise of the failures per step, leads to an experiment with the final model. The latter alone shows
nothing, since a server may get worse. An episode that has failed is played twice more from its seed. The model's
actions may be the cause if they fail at the same step again while random actions get past it, or if the failure does
not recur. Neither is proof, since actions may only shift the simulator's random numbers. So the model and random
actions then play in random order, and must differ in how often they fail at the same step of an episode.
"""

from __future__ import annotations

import bisect
import contextlib
import itertools
import math
import random
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

import torch
from torch import Tensor

from gala.formats.simulator_restarts import RestartTally
from gala.spec import RunSpec
from gala.support.safe_json import count
from gala_worker.evaluation.episodes import MAX_PARALLEL_EPISODES
from gala_worker.evaluation.process import EvaluationProcess, can_fork
from gala_worker.evaluation.results.outcomes import EvaluationFailed
from gala_worker.evaluation.results.progress import ProgressCallback
from gala_worker.evaluation.results.result import EvaluationResult

SUSPECTED, CLEARED = math.log(5), math.log(0.4)
"""The sum of the learners' `RestartTally.log_odds` that leads to the experiment, and the mean that clears a policy."""
ONCE_SUSPECTED: Final = math.log(10)
"""The same sum at any earlier time. It falls again once the policy has stopped trying the harmless actions."""
BEGINNINGS: Final = tuple(2.0**-power for power in range(1, 13))
"""The parts of the training whose failures per step are compared with the rest."""
MIN_RISE, MIN_RISE_ERRORS = 1.25, 2.5
PROOFS: Final = 6
"""Episodes that must show it. If a tenth of all steps fail at random, chance repeats them all once in a million."""
MAX_FAILURES: Final = 40
MAX_EPISODES_WITHOUT_FAILURE: Final = 40
ODDS: Final = (1 / 20, 10_000)
"""The odds for "the model fails twice as often" against "as often" that end the comparison with no, and with yes."""
MAX_COMPARED_EPISODES: Final = 2_000
MAX_UNMATCHED_FAILURES: Final = 10
"""Failures at steps that few episodes of the other player reach. If most are such, the comparison can show nothing."""


class Evidence:
    """The simulators' failures according to the learners' `train` records, oldest first."""

    def __init__(self, learners: Sequence[Sequence[Mapping[str, Any]]]) -> None:
        self._histories = [[(0, 0, 0.0), *map(_read_point, records)] for records in learners]
        ends = [each[-1] for each in self._histories]
        self._steps, self._failures = sum(end[0] for end in ends), sum(end[1] for end in ends)
        odds = [log_odds for _, failures, log_odds in ends if failures]
        self.is_suspicious = (
            sum(odds) >= SUSPECTED or self._find_peak() >= ONCE_SUSPECTED or any(map(self._has_risen, BEGINNINGS))
        )
        is_cleared = not self.is_suspicious and sum(odds) < CLEARED * len(odds)
        self.chance_rate = self._failures / max(1, self._steps) if is_cleared else None
        """The failures per step, if they are shown to have nothing to do with the actions."""

    def _find_peak(self) -> float:
        """Return the highest sum of the learners' log odds, each after the same part of its steps."""
        changes = sorted(
            (after[0] / max(1, each[-1][0]), after[2] - before[2])
            for each in self._histories
            for before, after in itertools.pairwise(each)
        )
        return max(itertools.accumulate(change for _, change in changes), default=0.0)

    def _has_risen(self, part: float) -> bool:
        early = [each[bisect.bisect_left(each, (part * each[-1][0],), hi=len(each) - 1)] for each in self._histories]
        share, failures = sum(each[0] for each in early) / max(1, self._steps), sum(each[1] for each in early)
        if not 0 < share < 1 or (self._failures - failures) * share <= MIN_RISE * failures * (1 - share):
            return False
        return share * self._failures - failures >= MIN_RISE_ERRORS * math.sqrt(self._failures * share * (1 - share))


def _read_point(record: Mapping[str, Any]) -> tuple[int, int, float]:
    tally = RestartTally.read(record)
    return count(record, "steps") or 0, tally.restarts, tally.log_odds


def do_actions_cause_failures(
    spec: RunSpec, tensors: Mapping[str, Tensor], first_seed: int, on_progress: ProgressCallback | None = None
) -> bool:
    """Return whether that was shown for the model with these tensors."""
    uniform = {name: torch.zeros_like(it) if name.startswith("policy_head.") else it for name, it in tensors.items()}
    spec = spec.model_copy(update={"evaluation": spec.evaluation.model_copy(update={"episodes": 1})})
    proofs = failures = without_failure = 0
    with contextlib.suppress(EvaluationFailed), contextlib.closing(EvaluationProcess(spec, fork=can_fork())) as process:

        def play(is_model: bool, seed: int) -> EvaluationResult:
            if is_model:
                return process.evaluate(tensors, mode="greedy", seed=seed, on_progress=on_progress).without_crashes()
            return process.evaluate(uniform, mode="sampled", seed=seed, on_progress=on_progress).without_crashes()

        for seed in itertools.count(first_seed, MAX_PARALLEL_EPISODES):
            if proofs == PROOFS or failures == MAX_FAILURES or without_failure == MAX_EPISODES_WITHOUT_FAILURE:
                break
            failed = _find_failed_steps(play(True, seed))
            failures, without_failure = (failures + 1, 0) if failed else (failures, without_failure + 1)
            if not failed:
                continue
            # Each of the two follows a failure, so a server that fails every so many steps treats them alike.
            again, control = play(True, seed), play(False, seed)
            if _find_failed_steps(again) != failed:
                return _does_model_fail_more(play, seed)
            passed = failed.keys() - {failure.job for failure in control.failures}
            proofs += any(control.episode_steps[job] > failed[job] for job in passed)
        return proofs == PROOFS and _does_model_fail_more(play, seed)
    return False


def _does_model_fail_more(play: Callable[[bool, int], EvaluationResult], first_seed: int) -> bool:
    """Make a sequential test on Cox's partial likelihood, in which longer episodes alone are no evidence.

    A coin chooses each episode's player, so the server's state favours neither.
    """
    coin = random.Random(first_seed)
    reached = Counter[tuple[bool, int]]()  # the episodes of a player that have tried a step
    failures: list[tuple[bool, int]] = []
    for episode in range(MAX_COMPARED_EPISODES):
        is_model = coin.random() < 0.5
        result = play(is_model, first_seed + (episode + 1) * MAX_PARALLEL_EPISODES)
        failed = _find_failed_steps(result)
        for job, steps in enumerate(result.episode_steps):
            reached.update((is_model, step) for step in range(failed[job] + 1 if job in failed else steps))
        failures += ((is_model, step) for step in failed.values())
        shares = [reached[True, step] / max(1, reached[True, step] + reached[False, step]) for _, step in failures]
        log_odds = math.log(2) * sum(own for own, _ in failures) - sum(map(math.log1p, shares))
        if log_odds > math.log(ODDS[1]):
            return True
        unmatched = sum(not 0.1 < share < 0.9 for share in shares)
        if log_odds < math.log(ODDS[0]) or unmatched >= max(MAX_UNMATCHED_FAILURES, len(failures) / 2):
            break
    return False


def _find_failed_steps(result: EvaluationResult) -> dict[int, int]:
    """Return the steps that each job had made when its first attempt failed in a step. Later ones have other seeds."""
    first = {failure.job: failure.steps for failure in reversed(result.failures)}
    return {job: steps for job, steps in first.items() if steps is not None}
