"""Finalisation: `python -m gala_worker.finalize RUN_DIR` averages the learners' models and evaluates the average.

The launcher runs it after the last learner has exited with 0. It prints its progress as one JSON object a line, and
writes final/model.safetensors, best/ (see `best_model`) and a final/card.json without a score, in that order and before
any environment is made. It then evaluates in a child process and keeps the card up to date. If that fails, the
card's `evaluationError` gives the reason, and the launcher fails the run. The exit code here is still 0.
"""

from __future__ import annotations

import argparse
import json
import logging
import platform
import sys
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from importlib import metadata
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor

from gala import names, scores
from gala.errors import MAX_SHOWN_VALUE, CheckpointError, GalaError, RunError
from gala.formats import comparison, host_records, model_card, simulator_restarts, worker_status
from gala.formats.notices import (
    KINDS,
    MAX_KEPT_NOTICES,
    MAX_NOTICES,
    MESSAGES,
    Kind,
    Notice,
    describe_lost_steps,
    read_events,
    select_notices,
    write_notices,
)
from gala.formats.simulator_restarts import ACTIONS_AT_FAULT, CHANCE_RATE, REMEDY, RestartTally
from gala.plan import RunPlan
from gala.run_folder.rundir import read_last_train_record
from gala.support import safe_json
from gala.support.installation import installed_version
from gala_worker.checkpointing import best_model, checkpoint, model_file
from gala_worker.checkpointing.frozen_weights import ROUNDING
from gala_worker.checkpointing.model_file import StoredModel
from gala_worker.checkpointing.related_models import RelatedModels, count_trained_steps
from gala_worker.environments import hash_order
from gala_worker.evaluation.final.delivery import Delivery
from gala_worker.evaluation.final.failure_cause import Evidence, do_actions_cause_failures
from gala_worker.evaluation.final.scores import UNFINISHED, FinalScores
from gala_worker.evaluation.models.model_choice import average_models, choose_models
from gala_worker.evaluation.models.standing import describe_edit
from gala_worker.evaluation.results.progress import throttle
from gala_worker.evaluation.scheduling.isolation import has_independent_instances
from gala_worker.gossip import history
from gala_worker.model.flat import ModelDescription, Schema
from gala_worker.observability import correction_record, mishaps, servers
from gala_worker.observability.metrics import read_records
from gala_worker.observability.telemetry import describe_network
from gala_worker.players import evaluation_seed, open_plan
from gala_worker.system.lifecycle.slow_imports import exit_now
from gala_worker.system.user_code import user_program

MAX_LAG_FRACTION: Final = 0.05
"""A model that trails the most advanced one (or the total steps, if fewer) by more than this fraction is stale and is
left out of the average, as is one that lacks more of a long run than gossip would mix. This covers learners that ended
early, or restarted from an old state near the end."""
PROGRESS_SECONDS: Final = 5.0
"""Interval between the progress lines of an evaluation."""
PACKAGES: Final = ("torch", "gymnasium", "ale_py", "numpy")
CARD_FORMAT: Final = 12
"""See common/gala/formats/README.md."""

Progress = Callable[[dict[str, Any]], None]


def finalize(run_dir: Path, *, progress: Progress = lambda line: None, known: Sequence[Notice] = ()) -> dict[str, Any]:
    """Write the run's final/ folder and return the model card. A failed evaluation leaves a card without a score.

    `known` are the caller's notices for the card.

    Raises:
        UsageError: `run_dir` is not a run's folder.
        RunError: no learner has left a usable model.
    """
    plan = open_plan(run_dir)
    threads = torch.get_num_threads()
    torch.set_num_threads(1)  # a fork does not inherit OpenMP's threads, and would wait for them
    sources = model_card.hash_learner_models(run_dir, plan.stateful_ranks)
    schema = _find_schema(run_dir, plan)
    found_models, related = select_models(run_dir, plan, schema, progress)
    models = {rank: found_models[rank] for rank in related.kept}
    progress({"event": "averaging", "ranks": sorted(models)})
    tensors = average_models(models, related.kept)
    card: dict[str, Any] = make_card(plan, models, schema.hash) | related.to_json() | {model_card.SOURCES: sources}
    # The run has reached its total even if a late learner's model is the best.
    reached = min(max(_steps(model) or 0 for model in found_models.values()), plan.total_steps)
    card["globalSteps"] = max(card["globalSteps"], reached)
    if network := describe_network(schema):
        card[worker_status.NETWORK] = network
    files = [run_dir / names.learner_directory(rank) / names.METRICS_FILE for rank in plan.ranks]
    of_training = [*related.list_notices(), *known]
    if lost := _count_lost_steps(plan, files):
        card[worker_status.LOST_STEPS] = lost
    repeated = sum(safe_json.count(read_last_train_record(file), worker_status.REPEATED_STEPS) or 0 for file in files)
    if "madeSteps" in card:
        card["madeSteps"] += repeated
    of_training += describe_lost_steps(lost) + _add_hosts(card, dict(zip(plan.ranks, files, strict=True)))
    of_training += (notice for file in files for notice in read_events(read_records(file, "event")))
    if training := mishaps.add_up([*map(read_last_train_record, files)]):
        card[comparison.TRAINING] = training
    is_suspicious = _add_restarts(card, files, plan)
    # A status has room for only the first of the card's notices, which must include those of the final evaluation.
    notices = select_notices(of_training, MAX_NOTICES // 2)
    _set_notices(card, [*notices, *of_training])

    record = {key: card[key] for key in ("run", "uid", "globalSteps", "finishedAt")}
    if controller := plan.spec.environment.corrected:
        record = correction_record.complete_record(record, run_dir, related.apart)
    delivery = Delivery(run_dir, plan.spec, card, tensors, schema, record)
    complete = partial(correction_record.complete_record, run_dir=run_dir) if controller else dict
    best = best_model.publish(run_dir, plan, schema, complete)
    delivery.write_card({worker_status.EVALUATION_ERROR: UNFINISHED})

    model = model_file.load_model(delivery.model_path, schema)  # the score is that of the file
    tensors = model.tensors

    def save(found: Sequence[Notice], unfinished: Mapping[str, Any]) -> None:
        _set_notices(card, [*notices, *found, *of_training])
        delivery.write_card(unfinished)

    line = {"event": "playing", "words": "final model: looking for the cause of the simulator's failures"}
    on_progress = throttle(PROGRESS_SECONDS, lambda update: progress(line))
    error = _check_frozen_weights(models, tensors)
    if not plan.spec.may_share_servers:
        error = error or servers.check_learners(read_records(file, "event") for file in files)
    if is_suspicious and do_actions_cause_failures(plan.spec, tensors, evaluation_seed(plan), on_progress):
        error = f"{ACTIONS_AT_FAULT}; {REMEDY}, and raise spec.totalSteps"
    if error:
        card[worker_status.EVALUATION_ERROR] = error
        save((), {})
    else:
        notices += FinalScores(card, run_dir, plan, progress, save, PROGRESS_SECONDS).add(model, best, threads)
    delivery.settle(describe_edit(record, controller) if controller else "")
    # After the evaluation has closed its simulator, which may hold the only licence.
    if _may_depend_on_hash_seed(plan, notices) and (found := hash_order.check_hash_order(plan.spec)):
        save(found, {})
    progress({"event": "done", "model": str(delivery.model_path), "card": str(delivery.card_path)})
    return card


def _count_lost_steps(plan: RunPlan, files: Sequence[Path]) -> int:
    """Return the sum of the learners' counts. That of a given-up one is in its heir's, once they have a newer plan."""
    records = dict(zip(plan.ranks, map(read_last_train_record, files), strict=True))
    epochs = {rank: safe_json.count(record, worker_status.EPOCH) or 0 for rank, record in records.items()}
    own = (rank for rank in records if rank not in plan.given_up or epochs[rank] == max(epochs.values()))
    return sum(safe_json.count(records[rank], worker_status.LOST_STEPS) or 0 for rank in own)


def _set_notices(card: dict[str, Any], notices: Sequence[Notice]) -> None:
    """Replace the card's notices. It always has their kinds, so that no run loses the key when a kind is retired."""
    written = write_notices(notices, MAX_KEPT_NOTICES)
    card |= {MESSAGES: written[MESSAGES], KINDS: written.get(KINDS, [Kind.GENERAL.value] * len(written[MESSAGES]))}


def _check_frozen_weights(models: Mapping[int, StoredModel], average: Mapping[str, Tensor]) -> str:
    """Return the error if weights that a learner has kept frozen are not those of the average; else ""."""
    if len({model.frozen and model.frozen.sha256 for model in models.values()}) == 1:
        return ""
    for model in models.values():
        for name in model.frozen.spans if model.frozen else ():
            if (model.tensors[name] - average[name]).norm() > ROUNDING * model.tensors[name].norm():
                return (
                    f"the learners had different frozen weights, such as {name}, so their average is wrong; repeat the "
                    "run, and keep the constructor's weights and spec.policy.pretrained unchanged until it has ended"
                )
    return ""


def _add_hosts(card: dict[str, Any], files: Mapping[int, Path]) -> list[Notice]:
    """Add the last hosts in the learners' metrics files to `card`, and return the notice if their packages differ."""
    last = {
        rank: it for rank in files for it in read_records(files[rank], "event") if it.get("event") == host_records.KEY
    }
    hosts: dict[int | None, list[int]] = {}
    for rank, host in last.items():
        hosts.setdefault(safe_json.count(host, "firstRank"), []).append(rank)
    for ranks in hosts.values():
        returns = (safe_json.number(read_last_train_record(files[rank]), worker_status.MEAN_RETURN) for rank in ranks)
        known = [each for each in returns if each is not None]
        entry = {key: last[ranks[-1]].get(key) for key in ("name", host_records.PACKAGES)} | {"ranks": ranks}
        entry[worker_status.MEAN_RETURN] = sum(known) / len(known) if known else None
        card.setdefault(host_records.CARD_KEY, []).append(entry)
    return host_records.compare_packages(last)


def _add_restarts(card: dict[str, Any], files: Sequence[Path], plan: RunPlan) -> bool:
    """Add the simulators' restarts in the learners' metrics files to `card`. Return whether to suspect the actions."""
    tally = RestartTally.total(RestartTally.read(read_last_train_record(file)) for file in files)
    card |= tally.to_json()
    if not tally.restarts or (plan.spec.supervision and plan.spec.supervision.failure_penalty is not None):
        return False
    evidence = Evidence([list(read_records(file, "train")) for file in files])
    if evidence.chance_rate and not plan.given_up:  # a learner may have ended with the proof
        card[simulator_restarts.KEY][CHANCE_RATE] = evidence.chance_rate
    return evidence.is_suspicious


def _may_depend_on_hash_seed(plan: RunPlan, notices: Sequence[Notice]) -> bool:
    """Return whether there is a reason for that test, which costs several new processes."""
    if plan.spec.trainer is not None or has_independent_instances(plan.spec.evaluation_environment):
        return False
    kinds = {notice.kind for notice in notices}
    return hash_order.is_seed_fixed() or (Kind.SCORE_DIFFERS in kinds and Kind.DEPENDS_ON_BATCH not in kinds)


@dataclass(frozen=True)
class _StoredSchema(Schema):
    """The schema of a model file. The file does not keep the order of its tensors, so its hash is taken as stored."""

    stored_hash: str = ""

    @property
    def hash(self) -> str:
        return self.stored_hash


def _find_schema(run_dir: Path, plan: RunPlan) -> Schema:
    """Return the schema that most of the learners' models have. It needs no environment, which may be unavailable."""
    votes: Counter[Schema] = Counter()
    for rank in plan.stateful_ranks:
        with suppress(CheckpointError):  # `select_models` reports it
            model = model_file.load_model(_model_path(run_dir, rank))
            keys = tuple(sorted(model.tensors))
            shapes = tuple(tuple(model.tensors[key].shape) for key in keys)
            schema = _StoredSchema(keys, shapes, model.description or ModelDescription(), model.schema_hash)
            if not schema.describe_mismatch(model.tensors):
                # A model that an earlier run of this name has left never outvotes one of this run.
                votes[schema] += names.MAX_LEARNERS if model.record.get("uid") == plan.run_uid else 1
    return max(votes, key=votes.__getitem__, default=Schema((), ()))


def _model_path(run_dir: Path, rank: int) -> Path:
    return run_dir / names.learner_directory(rank) / names.FINAL_DIRECTORY / names.MODEL_FILE


def select_models(
    run_dir: Path, plan: RunPlan, schema: Schema, progress: Progress
) -> tuple[dict[int, StoredModel], RelatedModels]:
    """Return each learner's last model, and the choice among them. Raises: RunError if no model is usable."""
    models: dict[int, StoredModel] = {}
    for rank in plan.stateful_ranks:
        path = _model_path(run_dir, rank)
        if not path.exists():
            progress({"event": "missing", "rank": rank, "reason": "it has left no final model"})
            continue
        try:
            models[rank] = _validate_record(model_file.load_model(path, schema), path)
        except CheckpointError as error:
            progress({"event": "refused", "rank": rank, "reason": str(error)})
    if not models:
        raise RunError(f"no learner of {run_dir} has left a usable model")
    # A learner that did not finish, or not since the run was extended, may have trained apart and be the best.
    stopped = {rank: _load_later_checkpoint(run_dir, rank, schema, models.get(rank)) for rank in plan.stateful_ranks}
    later = {rank: model for rank, model in stopped.items() if model and model.record.get("uid") == plan.run_uid}
    finished = models.keys() - later.keys()
    if finished:
        models |= later
    wall_seconds = max(_wall_seconds(model) or 0.0 for model in models.values())
    share = 1 - min(MAX_LAG_FRACTION, history.max_lag_fraction(plan, wall_seconds))
    # A learner that reached the total steps is never stale, however far others overshot.
    related = choose_models(
        plan.spec, models, finished or models, lambda most: min(most, plan.total_steps) * share, evaluation_seed(plan)
    )
    steps = {rank: count_trained_steps(model.record) for rank, model in models.items()}
    furthest = min(max(steps.values()), plan.total_steps)
    for rank in sorted(models.keys() - related.kept):
        reason = "it trained apart" if rank in related.apart else f"it ended at {steps[rank]:,} of {furthest:,} steps"
        progress({"event": "refused", "rank": rank, "reason": reason})
    return models, related


def _load_later_checkpoint(run_dir: Path, rank: int, schema: Schema, final: StoredModel | None) -> StoredModel | None:
    """Return the model in a rank's newest checkpoint, if that has a history and is ahead of its `final` model."""
    directory = run_dir / names.learner_directory(rank) / names.CHECKPOINTS_DIRECTORY
    steps = count_trained_steps(final.record) if final else 0
    if all(path.stem <= names.checkpoint_directory(steps) for path in checkpoint.list_checkpoints(directory)):
        return None
    if (found := checkpoint.load_latest(directory, schema.hash)) is None or found.global_steps <= steps:
        return None
    record = dict(safe_json.mapping(found.counters, model_file.CHECKPOINT_RECORD))
    order = [*map(str, safe_json.array(found.counters, model_file.CHECKPOINT_ORDER))]
    is_usable = "history" in record and sorted(order) == sorted(schema.names)
    return model_file.extract_model(found, schema, order, record) if is_usable else None


def make_card(plan: RunPlan, models: dict[int, StoredModel], schema_hash: str) -> dict[str, Any]:
    """Return the content of final/card.json: the model's origin and package versions, without scores yet."""
    title = scores.atari_title(plan.spec.environment.id)
    bundle = plan.spec.code.bundle if plan.spec.code else None
    return {
        "format": CARD_FORMAT,
        "run": plan.run_name,
        "uid": plan.run_uid,
        "spec": model_file.without_secrets(plan.spec),
        **({} if bundle is None else {"code": {"sha256": bundle.sha256}}),
        "seed": plan.seed,
        "learners": len(plan.learners),
        "averaged": sorted(models),
        "globalSteps": max(_steps(model) or 0 for model in models.values()),
        "wallSeconds": max(_wall_seconds(model) or 0.0 for model in models.values()),
        "versions": package_versions(),
        "finishedAt": datetime.now(UTC).isoformat(timespec="seconds"),
        "schema": schema_hash,
        "evaluation": {},
        "human": scores.REFERENCE_SCORES[title]._asdict() if title else None,
    }


def package_versions() -> dict[str, str]:
    """Return the versions of Python and of the packages that affect a result."""
    found = {"python": platform.python_version(), "gala": installed_version()}
    for package in PACKAGES:
        try:
            found[package] = metadata.version(package)
        except metadata.PackageNotFoundError:
            continue
    return found


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command and return its exit code."""
    parser = argparse.ArgumentParser(
        prog="python -m gala_worker.finalize",
        description="Average the learners' models of a finished run and evaluate the result.",
    )
    parser.add_argument("run_dir", metavar="RUN_DIR", type=Path, help="the run's folder")
    options = parser.parse_args(arguments)
    user_program.configure_logging(logging.WARNING, "%(message)s")
    try:
        finalize(options.run_dir, progress=_print)
    except GalaError as error:
        sys.stderr.write(f"{error}\n")
        return error.exit_code
    except OSError as error:
        sys.stderr.write(f"cannot write the final model: {error}\n")
        return 1
    return 0


def _print(line: dict[str, Any]) -> None:
    sys.stdout.write(json.dumps(line) + "\n")
    sys.stdout.flush()


def _validate_record(model: StoredModel, path: Path) -> StoredModel:
    """Return `model`, or raise `CheckpointError` if its steps or its training time are invalid."""
    for key, value in (("globalSteps", _steps(model)), ("wallSeconds", _wall_seconds(model))):
        if value is None or value < 0:
            shown = repr(model.record[key])[:MAX_SHOWN_VALUE]
            raise CheckpointError(f"{path} has an invalid {key}: {shown}; it must be a number of at least 0")
    return model


def _steps(model: StoredModel) -> int | None:
    return safe_json.count(model.record.get("globalSteps", 0))


def _wall_seconds(model: StoredModel) -> float | None:
    return safe_json.number(model.record.get("wallSeconds", 0.0))


if __name__ == "__main__":
    exit_now(main())
