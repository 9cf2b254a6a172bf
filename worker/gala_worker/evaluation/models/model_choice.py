"""The choice of the learners' models that make a run's model: its final one, or that of its checkpoints."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import closing, suppress
from typing import Final

from torch import Tensor

from gala.spec import RunSpec
from gala_worker.checkpointing import model_file
from gala_worker.checkpointing.model_file import StoredModel
from gala_worker.checkpointing.related_models import RelatedModels, count_trained_steps

MIN_LATE_SHARE: Final = 0.5
"""The share of the run's steps from which a late learner's return is compared. Early returns are of few episodes."""


def choose_models(
    spec: RunSpec,
    models: Mapping[int, StoredModel],
    ranks: Collection[int],
    least_steps: Callable[[int], float],
    seed: int,
) -> RelatedModels:
    """Choose the best group of those models that are up to date.

    A model that is behind is outdated only if it has trained with the others. A late group that has not competes too.

    Args:
        models: by rank.
        ranks: those that count if the ring is whole; at least one.
        least_steps: returns the steps of an up-to-date model, given those of the most advanced one.
        seed: of the evaluations that decide for a custom trainer.
    """
    records = {rank: model.record for rank, model in models.items()}
    steps = {rank: count_trained_steps(record) for rank, record in records.items()}

    def select_current(group: Collection[int]) -> set[int]:
        least = least_steps(max((steps[rank] for rank in group), default=0))
        return {rank for rank in group if steps[rank] >= least}

    current = select_current(ranks)
    related = RelatedModels(records, current)
    if spec.trainer is None:
        late = [rank for rank in related.find_apart(current) if steps[rank] >= MIN_LATE_SHARE * max(steps.values())]
        current |= {rank for rank in late if rank in select_current({*late} - {*related.find_apart([rank])})}
        return RelatedModels(records, current)
    # Averaging is no danger to some trainers, such as convex ones, and leaving a learner out loses its data.
    if related.apart:
        related.kept = _choose_by_score(spec, models, [current, related.kept, {*current, *related.apart}], seed)
    return related


def average_models(models: Mapping[int, StoredModel], ranks: Iterable[int]) -> dict[str, Tensor]:
    """Return the mean of these ranks' tensors, weighted with push-sum."""
    kept = [models[rank] for rank in sorted(ranks)]
    return model_file.average([it.tensors for it in kept], [model_file.averaging_weight(it.record) for it in kept])


def _choose_by_score(
    spec: RunSpec, models: Mapping[int, StoredModel], choices: Sequence[Iterable[int]], seed: int
) -> list[int]:
    """Return the ranks whose average scores highest. The first choice wins a tie, or if an evaluation fails."""
    # Imported here because `gala.load` rarely needs a process.
    from gala_worker.evaluation.process import EvaluationProcess, can_fork
    from gala_worker.evaluation.results.outcomes import EvaluationFailed

    scores = {}
    with suppress(EvaluationFailed), closing(EvaluationProcess(spec, threads=1, fork=can_fork())) as process:
        for ranks in dict.fromkeys(map(frozenset, choices)):
            scores[ranks] = process.evaluate(average_models(models, ranks), mode="greedy", seed=seed).mean_return
        best = max(scores, key=scores.__getitem__)
        return sorted(best)
    return sorted(choices[0])
