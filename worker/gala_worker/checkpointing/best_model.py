"""The best intermediate model of a run, chosen by the greedy scores of its periodic evaluations.

    learner-<rank>/best/model.safetensors   the best that this learner has evaluated, written by `CheckpointManager`
    best/model.safetensors                  the best of these, written by `finalize`

Each has a model.json next to it, which the results pod reads to choose one. The best score is kept on disk only, so it
survives restarts. Files of an earlier run with the same name are ignored.
"""

from __future__ import annotations

import logging
import math
import shutil
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from torch import Tensor

from gala import names
from gala.errors import CheckpointError
from gala.plan import RunPlan
from gala.support.safe_json import number
from gala_worker.checkpointing.frozen_weights import FrozenWeights, Source
from gala_worker.checkpointing.model_file import StoredModel, load_model, save_with_record
from gala_worker.model.flat import FlatState, Schema

log = logging.getLogger(__name__)

MODEL: Final = f"{names.BEST_DIRECTORY}/{names.MODEL_FILE}"
"""Relative to a learner's folder, or to the run's."""


def read_score(record: Mapping[str, Any], *uids: object) -> float:
    """Return the mean return in a model's record; minus infinity if it has none or its uid is not among `uids`."""
    mean_return = number(record, "evaluation", "meanReturn")
    return -math.inf if mean_return is None or record.get("uid") not in uids else mean_return


def save_if_better(
    learner_dir: Path,
    flat: FlatState,
    vector: Tensor,
    plan: RunPlan,
    record: Mapping[str, Any],
    frozen: FrozenWeights | None = None,
) -> None:
    """Save the evaluated parameters `vector` if they beat this learner's best model.

    Raises:
        OSError: the model cannot be written.
    """
    try:
        before = read_score(load_model(learner_dir / MODEL, flat.schema).record, plan.run_uid)
    except CheckpointError:  # missing or unusable
        before = -math.inf
    if read_score(record, plan.run_uid) > before:
        model = StoredModel.create(flat.schema, flat.tensors(vector), record, frozen.store(vector) if frozen else None)
        save_with_record(learner_dir / names.BEST_DIRECTORY, model, plan.spec)


def find(run_dir: Path, plan: RunPlan, schema: Schema, built: Source = dict) -> StoredModel | None:
    """Return the run's best model so far, if any. Unusable files are skipped with a warning."""
    best, best_score = None, -math.inf
    for path in [*run_dir.glob(MODEL), *sorted(run_dir.glob(f"learner-*/{MODEL}"))]:
        try:
            model = load_model(path, schema, built)
        except CheckpointError as error:
            log.warning("%s", error)
            continue
        if (score := read_score(model.record, plan.run_uid)) > best_score:
            best, best_score = model, score
    return best


def is_published_whole(plan: RunPlan) -> bool:
    """Return whether the run's best model has its frozen weights. Programs from before encoders existed rely on it."""
    return not plan.spec.policy.encoders


def publish(
    run_dir: Path, plan: RunPlan, schema: Schema, complete: Callable[[Mapping[str, Any]], dict[str, Any]] = dict
) -> StoredModel | None:
    """Write the best model of a finished run to the run's best/ folder, and return it. `complete` adds to its record.

    Returns None if there is none or the write fails. A failure is only logged, so that the final model is still made.
    """
    best, directory = find(run_dir, plan, schema), run_dir / names.BEST_DIRECTORY
    try:
        if best is not None:
            best = replace(best, record=complete(best.record))
            omitted = None if is_published_whole(plan) else best.omitted
            save_with_record(directory, StoredModel.create(schema, best.tensors, best.record, omitted), plan.spec)
        elif directory.exists():  # left by an earlier run on the same volume
            shutil.rmtree(directory)
    except OSError as error:
        log.warning("cannot write the best model: %s", error)
        return None
    return best
