"""Loading of a run's parameters into a `Player` or another `Evaluator`.

The parameters are the final model, the average of the newest checkpoints, or the best intermediate model. Used by
`evaluate`, `export` and users' programs (docs/reference/environments.md).
"""

from __future__ import annotations

import logging
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

from gala import names
from gala.code import activation
from gala.errors import CheckpointError, RunError, UsageError, translate_read_errors
from gala.pickled import code_file
from gala.plan import SEEDS_PER_LEARNER, RunPlan
from gala.run_folder.rundir import read_last_train_record
from gala.support import safe_json
from gala_worker import plan_file
from gala_worker.checkpointing import best_model, checkpoint, model_file
from gala_worker.evaluation.episodes import MAX_EPISODE_STEPS
from gala_worker.evaluation.evaluators import Evaluator, Player
from gala_worker.evaluation.models.model_choice import average_models, choose_models
from gala_worker.evaluation.models.standing import Delivered, add_judgement, decide, describe_edit
from gala_worker.gossip import history
from gala_worker.observability import correction_record

log = logging.getLogger(__name__)

MAX_CHECKPOINTS_BEHIND: Final = 2
"""A checkpoint that trails the newest one by more checkpoint intervals than this is stale: its learner has failed or
was down. It is left out of the average."""
MIN_ENDLESS_STEPS: Final = 2_000
"""Longer than the episodes of most environments, which a very short training may not have finished."""


def open_plan(run_dir: Path) -> RunPlan:
    """Read the plan of the run in `run_dir`, with its conventions and the order of keys that it has trained with.

    Raises:
        UsageError: the file is missing or is not text.
        SpecError: it is not a valid plan.
    """
    try:
        text = (run_dir / names.PLAN_FILE).read_text(encoding="utf-8")
    except OSError as error:
        raise UsageError(f"{run_dir} is not a run's folder: no {names.PLAN_FILE} in it ({error.strerror})") from error
    except UnicodeDecodeError as error:
        raise UsageError(f"{run_dir / names.PLAN_FILE}: cannot be read: it is not UTF-8 text") from error
    plan = RunPlan.from_json(text)
    code_file.select(run_dir, plan.spec.model_dump(mode="json"))
    activation.select(run_dir, plan.spec)
    return plan_file.migrate(plan, run_dir)


def read_any_model(run_dir: Path) -> tuple[Path, model_file.StoredModel | None]:
    """Return a run's final or else its best model, for its description; without one, the folder and None."""
    files = (run_dir / folder / names.MODEL_FILE for folder in (names.FINAL_DIRECTORY, names.BEST_DIRECTORY))
    with translate_read_errors(run_dir):
        file = next(filter(Path.is_file, files), None)
    return (run_dir, None) if file is None else (file, model_file.read_model(file))


def enter_code_folder() -> None:
    """Work in the folder of the code that `open_plan` has activated, if any, as the learners did.

    An environment may open its data files by relative paths.
    """
    if folder := os.environ.get(activation.ENV_DIRECTORY):
        os.chdir(folder)


def evaluation_seed(plan: RunPlan) -> int:
    """Return the seed of the final evaluation, from the half of rank 0's seed range that training does not use."""
    return plan.learners[0].seed + SEEDS_PER_LEARNER // 2


def find_endless_steps(run_dir: Path, plan: RunPlan) -> int | None:
    """Return the step limit of an evaluation episode if no episode has ended in the run's training; else None.

    The limit is the number of steps that one simulator was trained for, within fixed bounds.
    """
    acting = [each.rank for each in plan.learners if each.role not in (names.ROLE_SERVER, names.ROLE_LEARNER)]
    records = [read_last_train_record(run_dir / names.learner_directory(rank) / names.METRICS_FILE) for rank in acting]
    if {safe_json.count(record, "episodes") for record in records if record} != {0}:
        return None
    steps = max(safe_json.count(record, "steps") or 0 for record in records) // plan.spec.environment.simulators
    return min(max(steps, MIN_ENDLESS_STEPS), MAX_EPISODE_STEPS)


class ModelSource(NamedTuple):
    """The origin of the parameters that were loaded into an evaluator."""

    words: str
    """A description for the user, such as "final model"."""
    steps: int
    """The global steps that the parameters were trained for."""
    record: Mapping[str, Any] = {}
    """That of a correction; see `correction_record`."""
    standing: Delivered | None = None
    """Whether that correction acts."""


def _load(evaluator: Evaluator, model: model_file.StoredModel, name: str) -> None:
    """Raises: CheckpointError if the environment has other action bounds, to which the outputs would be scaled."""
    model_file.check_correction(name, model, here := evaluator.schema.description)
    model_file.check_action_bounds(name, model.description or here, here)
    evaluator.load(model.tensors)


def _guard(evaluator: Evaluator, run_dir: Path, plan: RunPlan, source: ModelSource, *, trained: bool) -> ModelSource:
    """Give a correction its guard, and return `source` with the whole record."""
    if (controller := plan.spec.environment.corrected) is None:
        return source
    record = correction_record.complete_record(source.record, run_dir)
    if not isinstance(evaluator, Player):
        return source._replace(record=record)
    standing = decide(record, describe_edit(record, controller), evaluator.policy, "--trained", trained=trained)
    words = source.words + " (the controller itself)" * standing.guard.blocks_all
    return ModelSource(words, source.steps, record, standing)


def load_newest(evaluator: Evaluator, run_dir: Path, plan: RunPlan, *, trained: bool = False) -> ModelSource:
    """Load the final model into `evaluator` or, if checkpoints are newer, the average of the newest checkpoints.

    Checkpoints are newer while a run is unfinished or has been extended. They are chosen and averaged as for the final
    model, with a warning in the log if learners have trained apart. A correction's final model holds until the
    next verdict, unless the `trained` one is asked for.

    Raises:
        RunError: the run has neither a final model nor a usable checkpoint.
        UsageError: the final model's folder is not readable.
        CheckpointError: the final model is unusable.
    """
    final = run_dir / names.FINAL_DIRECTORY / names.MODEL_FILE
    with translate_read_errors(final):
        finished = final.exists()
    model = model_file.load_model(final, evaluator.schema) if finished else None
    directories = {rank: run_dir / names.learner_directory(rank) / names.CHECKPOINTS_DIRECTORY for rank in plan.ranks}
    schema, newest = evaluator.schema, {}
    for rank, directory in directories.items():
        if (found := checkpoint.load_latest(directory, schema.hash, evaluator.read_tensors)) is not None:
            newest[rank] = found
    steps = max((found.global_steps for found in newest.values()), default=0)
    of_model = steps if model is None else safe_json.count(model.record.get("globalSteps")) or steps
    # A straggler that was stopped after the run had completed may have a later checkpoint; the final model wins.
    is_held = plan.spec.environment.corrected is not None and not trained
    if model is not None and (is_held or of_model >= min(steps, plan.total_steps)):
        _load(evaluator, model, str(final))
        source = ModelSource("final model", of_model, add_judgement(model.record, final))
        return _guard(evaluator, run_dir, plan, source, trained=trained)
    due = plan.spec.checkpoint
    if not newest:
        if path := next((path for each in directories.values() for path in checkpoint.list_checkpoints(each)), None):
            try:
                checkpoint.load(path, evaluator.schema.hash, evaluator.read_tensors)
            except CheckpointError as error:
                raise RunError(f"{run_dir} has no final model and no usable checkpoint: {error}") from error
        or_seconds = "" if due.every_seconds is None else f" or {due.every_seconds:,} s"
        raise RunError(
            f"{run_dir} has nothing to evaluate yet: no final model and no checkpoint; the learners write one every "
            f"{due.every_steps:,} steps{or_seconds}, and when they are stopped"
        )
    models = {
        rank: model_file.extract_model(found, schema, schema.names, _read_record(found, plan))
        for rank, found in newest.items()
    }
    max_lag = MAX_CHECKPOINTS_BEHIND * due.every_steps
    related = choose_models(plan.spec, models, models.keys(), lambda most: most - max_lag, evaluation_seed(plan))
    for notice in related.list_notices("this model"):
        log.warning("warning: %s", notice.message)
    evaluator.load(average_models(models, related.kept))
    steps = max(newest[rank].global_steps for rank in related.kept)
    words = f"average of {len(related.kept)} of {len(plan.stateful_ranks)} learners' checkpoints at {steps:,} steps"
    return _guard(evaluator, run_dir, plan, ModelSource(words, steps, {"uid": plan.run_uid}), trained=trained)


def _read_record(found: checkpoint.LearnerCheckpoint, plan: RunPlan) -> dict[str, Any]:
    """Return the record of a checkpoint's model. Up to 0.6.0, the steps that its learner knew of are its history."""
    if record := safe_json.mapping(found.counters, model_file.CHECKPOINT_RECORD):
        return dict(record)
    steps, updates = (safe_json.count(found.counters, key) or 0 for key in ("steps", "updates"))
    near = history.NEAR_ROUNDS * plan.spec.learners * plan.spec.gossip.every_updates * steps // max(1, updates)
    returns = [each for each in map(safe_json.number, safe_json.array(found.counters, "returns")) if each is not None]
    return found.counters | {
        "globalSteps": found.global_steps,
        "history": found.counters.get("progress"),
        "toleratedSteps": max(near, int(history.MAX_LAG_FRACTION * found.global_steps)),
        "meanReturn": sum(returns) / len(returns) if returns else None,
    }


def load_best(evaluator: Evaluator, run_dir: Path, plan: RunPlan, *, trained: bool = False) -> ModelSource:
    """Load the model with the best score in the run's periodic evaluations into `evaluator`.

    Raises:
        UsageError: no periodic evaluation has finished.
    """
    best = best_model.find(run_dir, plan, evaluator.schema, evaluator.read_tensors)
    if best is None:
        every = plan.spec.evaluation.every_steps
        due = "they are disabled" if every is None else f"one is due every {every:,} steps"
        raise UsageError(
            f"{run_dir} has no best model: no periodic evaluation has finished; {due} (spec.evaluation.everySteps)"
        )
    _load(evaluator, best, "the best model")
    steps = safe_json.count(best.record.get("globalSteps")) or 0
    source = ModelSource(f"best intermediate model, at {steps:,} steps", steps, best.record)
    return _guard(evaluator, run_dir, plan, source, trained=trained)
