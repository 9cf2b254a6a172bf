"""An experiment that shows whether a model's actions make its simulator fail.

Counts of failures cannot: they also rise when episodes grow or a server gets worse. So an episode that has failed is
played twice more from its seed. The model's actions are the cause if they fail at the same step again, while random
actions get past that step.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Mapping
from typing import Final

import torch
from torch import Tensor

from gala.spec import RunSpec
from gala_worker.evaluation.episodes import MAX_PARALLEL_EPISODES, EvaluationResult
from gala_worker.evaluation.outcomes import EvaluationFailed
from gala_worker.evaluation.process import EvaluationProcess, can_fork
from gala_worker.evaluation.progress import ProgressCallback

PROOFS: Final = 6
"""Episodes that must show it. If a tenth of all steps fail at random, chance repeats them all once in a million."""
MAX_FAILURES: Final = 40
MAX_EPISODES_WITHOUT_FAILURE: Final = 40


def do_actions_cause_failures(
    spec: RunSpec, tensors: Mapping[str, Tensor], first_seed: int, on_progress: ProgressCallback | None = None
) -> bool:
    """Return whether that was shown for the model with these tensors. The first failure that does not recur ends it."""
    uniform = {name: torch.zeros_like(it) if name.startswith("policy_head.") else it for name, it in tensors.items()}
    spec = spec.model_copy(update={"evaluation": spec.evaluation.model_copy(update={"episodes": 1})})
    proofs = failures = without_failure = 0
    with contextlib.suppress(EvaluationFailed), contextlib.closing(EvaluationProcess(spec, fork=can_fork())) as process:
        for seed in itertools.count(first_seed, MAX_PARALLEL_EPISODES):
            if proofs == PROOFS or failures == MAX_FAILURES or without_failure == MAX_EPISODES_WITHOUT_FAILURE:
                break
            failed = _find_failed_steps(process.evaluate(tensors, mode="greedy", seed=seed, on_progress=on_progress))
            failures, without_failure = (failures + 1, 0) if failed else (failures, without_failure + 1)
            if not failed:
                continue
            # Each of the two follows a failure, so a server that fails every so many steps treats them alike.
            again = process.evaluate(tensors, mode="greedy", seed=seed, on_progress=on_progress)
            control = process.evaluate(uniform, mode="sampled", seed=seed, on_progress=on_progress)
            if _find_failed_steps(again) != failed or control.left_out:
                break
            passed = failed.keys() - {failure.job for failure in control.failures}
            proofs += any(control.episode_steps[job] > failed[job] for job in passed)
    return proofs == PROOFS


def _find_failed_steps(result: EvaluationResult) -> dict[int, int]:
    """Return the steps that each job had made when its first attempt failed in a step. Later ones have other seeds."""
    first = {failure.job: failure.steps for failure in reversed(result.failures)}
    return {job: steps for job, steps in first.items() if steps is not None}
