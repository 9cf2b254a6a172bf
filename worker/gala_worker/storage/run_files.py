"""The files at the top of a stored run: those that describe it, its code, and its best model.

In a cluster no launcher writes them. The learners keep them current, so that `gala run` can continue the run and
`gala evaluate` can read it at any time. The results pod stores their last version.
"""

from __future__ import annotations

import json
import math
import time
from collections.abc import Collection
from dataclasses import replace
from pathlib import Path
from typing import Final

from gala import names
from gala.errors import CheckpointError, SpecError
from gala.formats import conventions, frozen_files
from gala.plan import RunPlan
from gala.run_folder.rundir import RunRecord
from gala.spec import GalaRun, parse
from gala.spec.checks.former_defaults import find_former_defaults, keep_batch_of, set_former_defaults
from gala.spec.parsing import loader
from gala.storage import Lease, RunFiles, Store
from gala.storage.format.claims import read_json
from gala.support.safe_json import count, json_file, number
from gala_worker.checkpointing import best_model, model_file

BEST_RECORD: Final = f"{names.BEST_DIRECTORY}/{names.MODEL_RECORD_FILE}"
"""Relative to a learner's folder, or to the run's."""


def make_document(plan: RunPlan) -> GalaRun:
    """Return the GalaRun that has the plan's name and spec."""
    return parse(names.wrap_spec(plan.run_name, plan.spec.model_dump(mode="json", by_alias=True)))


def store_description(lease: Lease, plan: RunPlan, run_dir: Path) -> None:
    """Store the run's code, spec, conventions, record and plan, unless this plan or a later one is stored.

    Raises: StorageError, SupersededError.
    """
    store = lease.store

    def has_plan() -> bool:
        stored = read_json(store, names.PLAN_FILE)
        return stored.get("runUid") == plan.run_uid and (count(stored, "epoch") or 0) >= plan.epoch

    def has_record() -> bool:
        stored = read_json(store, names.RUN_FILE)
        return (stored.get("uid"), stored.get("state")) == (plan.run_uid, "running")

    def store_text(path: str, content: str) -> None:
        lease.replace(path, content.encode(), unless=lambda: store.read(path) == content.encode())

    if has_plan():
        return
    before = read_json(store, names.RUN_FILE)
    record = RunRecord(
        uid=plan.run_uid,
        state="running",
        start_time=number(before, "startTime") or time.time(),
        wall_seconds=number(before, "wallSeconds") or 0.0,
    )
    store_code(store, run_dir)
    # All learners come here at their start, and a key takes one write a second, so none repeats another's.
    store_text(names.SPEC_FILE, loader.dump(make_document(plan).document()))
    store_text(names.CONVENTIONS_FILE, conventions.to_json(plan.spec.environment.conventions))
    lease.replace(names.RUN_FILE, record.to_json().encode(), unless=has_record)
    lease.replace(names.PLAN_FILE, plan.to_json().encode(), unless=has_plan)  # last: it marks the others as stored


def migrate(lease: Lease, plan: RunPlan, unset: Collection[str]) -> RunPlan:
    """Return the plan with the conventions and the defaults that the stored run began with. Raises: StorageError."""
    started = min(lease.claim.conventions, plan.spec.environment.conventions)
    return keep_stored_defaults(lease.store, plan, unset).with_conventions(started)


def keep_stored_defaults(store: Store, plan: RunPlan, unset: Collection[str]) -> RunPlan:
    """Return the plan with the stored run's batch, and its former defaults for the hyperparameters in `unset`.

    Raises: StorageError.
    """
    if not (unset or plan.spec.derives_rollout) or not (stored := read_json(store, names.PLAN_FILE)):
        return plan
    try:
        started = RunPlan.from_json(json.dumps(stored)).spec
    except SpecError:  # it is about to be replaced
        return plan
    kept = set(find_former_defaults(started)).intersection(unset)
    spec = keep_batch_of(set_former_defaults(plan.spec, kept), started)
    return plan if spec.model_dump() == plan.spec.model_dump() else replace(plan, spec=spec)


def store_code(store: Store, run_dir: Path) -> None:
    """Store the code bundles of `run_dir` that the storage lacks. Raises: StorageError."""
    for bundle in run_dir.glob(f"{names.CODE_DIRECTORY}/[0-9a-f]*.tar.gz"):
        if store.size(path := bundle.relative_to(run_dir).as_posix()) is None:
            store.upload(path, bundle)


def fetch_frozen_weights(stored: RunFiles, run_dir: Path) -> None:
    """Download those of the `stored` files that are frozen weights, if `run_dir` lacks them. Raises: StorageError."""
    for path in filter(frozen_files.is_frozen, stored.files):
        if not (run_dir / path).exists():
            stored.download(path, run_dir / path)


def store_best(lease: Lease, folder: Path, plan: RunPlan) -> None:
    """Store the best model of a learner's or a run's `folder` as the run's, if it beats the one that is stored.

    Of two learners that do so at once, the worse may win. The better one corrects that with its next call.

    Raises: StorageError, SupersededError.
    """
    score = best_model.read_score(json_file(folder / BEST_RECORD), plan.run_uid)
    if score == -math.inf:
        return
    stored = read_json(lease.store, BEST_RECORD)
    stored_score = best_model.read_score(stored, stored.get("uid", ""))  # whatever is stored belongs to this run
    if score > stored_score or (score == stored_score and stored.get("uid") != plan.run_uid):
        file, is_whole = folder / best_model.MODEL, best_model.is_published_whole(plan)
        lease.replace(best_model.MODEL, model_file.read_whole(file, plan.spec) if is_whole else file.read_bytes())
        lease.replace(BEST_RECORD, (folder / BEST_RECORD).read_bytes())


def adopt_best(folder: Path, plan: RunPlan, uids: Collection[str]) -> None:
    """Give the best model in `folder` the plan's uid, if it has one of the run's earlier `uids`.

    A run gets a new uid when another launcher continues it, and a model with another uid would be ignored.

    Raises: OSError.
    """
    try:
        model = model_file.read_model(folder / best_model.MODEL)
    except CheckpointError:  # missing or unusable
        return
    if model.record.get("uid") != plan.run_uid and best_model.read_score(model.record, *uids) > -math.inf:
        adopted = replace(model, record=model.record | {"uid": plan.run_uid})
        model_file.save_with_record(folder / names.BEST_DIRECTORY, adopted, plan.spec)
