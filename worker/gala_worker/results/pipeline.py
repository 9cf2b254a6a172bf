"""The main path of the results pod: download the learners' files, average and evaluate, store and serve the result."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import logging
import shutil
import threading
import time
from pathlib import Path
from typing import Any, ClassVar, Final

from gala import names
from gala.errors import GalaError, RunError
from gala.formats import comparison, conventions, limits, model_card, worker_status
from gala.formats.model_card import hash_model
from gala.formats.notices import Kind, Notice
from gala.formats.ring_split import name_learners
from gala.plan import RunPlan
from gala.processes import trackers
from gala.report.read import read_lines
from gala.run_folder.rundir import RunDirectory, RunRecord, State
from gala.support.safe_json import at, count, json_file, json_object, number
from gala_worker import plan_file
from gala_worker.checkpointing import model_file
from gala_worker.environments.creation.registry import count_within_pod
from gala_worker.finalize import finalize
from gala_worker.results.archive import Archive
from gala_worker.results.download import UNFINISHED, DownloadTimeouts, copy_result, download_all
from gala_worker.results.server import PipelineStatus, ResultsServer
from gala_worker.results.storing import ResultsStorage
from gala_worker.storage.run_files import make_document
from gala_worker.system import files
from gala_worker.system.config import ResultsConfig
from gala_worker.system.network.access import NOBODY, Access
from gala_worker.system.network.loop_thread import LoopThread

log = logging.getLogger(__name__)

EARLIER: Final = "earlier"
"""The folder for learners of an earlier run: `learner-3` becomes `learner-3.1`, the next one `learner-3.2`."""


class NoModelError(RunError):
    """The volume of a run that has ended does not have its final model."""

    exit_code: ClassVar[int] = model_card.EXIT_NO_MODEL


def serve_result(
    config: ResultsConfig,
    listen: str,
    timeouts: DownloadTimeouts,
    *,
    copy_from: str | None = None,
    released: threading.Event | None = None,
) -> bool:
    """Start the server and make the result. With `copy_from`, copy it from the learner at that address instead.

    Args:
        released: set when a stored result need no longer be served.

    Returns: True if the result is being served; False if /status reports a failure that a retry would repeat.

    Raises:
        UsageError: the plan is unreadable, the folder is not writable, or the storage refuses the run.
        RunError: no learner responds, or the disk is full or failing; a retry may help.
        NoModelError: the run has ended, and the folder lacks its model.
        SupersededError: a newer results pod has connected to the storage.
    """
    plan = plan_file.read(config.plan_file)
    run_dir = config.output_dir
    files.make_directory(run_dir)
    results = PipelineStatus(plan)
    loop = LoopThread("results-http")
    loop.run(ResultsServer(listen, results, released, config.access).start())
    if copy_from is not None:
        asyncio.run(copy_result(copy_from, run_dir, timeouts=timeouts, access=config.access))
        if finished_card(run_dir, plan, is_complete=True) is None:
            raise RunError(f"the archive from {copy_from} holds no final model of this run")
    elif config.has_ended and finished_card(run_dir, plan, is_complete=True) is None:
        raise NoModelError(f"{run_dir / names.FINAL_DIRECTORY} has no intact final model of this run")
    return make_result(
        run_dir,
        plan,
        results,
        timeouts,
        is_complete=copy_from is not None or config.has_ended,
        incarnation=config.incarnation,
        access=config.access,
    )


def make_result(
    run_dir: Path,
    plan: RunPlan,
    results: PipelineStatus,
    timeouts: DownloadTimeouts,
    *,
    is_complete: bool = False,
    incarnation: int | None = None,
    access: Access = NOBODY,
) -> bool:
    """Make the final model unless `run_dir` or the storage has it, store it, and publish it on `results`.

    Unless the run `is_complete`, a model that is there counts only if it was made from the learners' present ones.
    Returns and raises as `serve_result`.
    """
    with contextlib.ExitStack() as stack:
        stored = None
        if plan.spec.storage is not None:
            stored = stack.enter_context(contextlib.closing(ResultsStorage(plan, run_dir, results, incarnation)))
            stored.fetch_result()
        card = finished_card(run_dir, plan, is_complete=is_complete)
        if card is None or not is_complete:
            card = _make_model(run_dir, plan, results, timeouts, stored, access, card)
        if card is None:
            _report_to_trackers(run_dir, plan)
            return False
        if stored is not None:
            stored.store(card, timeouts.lost_ranks)
    if not is_complete:  # before the result is ready, after which the operator may delete this pod
        _report_to_trackers(run_dir, plan)
    model = run_dir / names.FINAL_DIRECTORY / names.MODEL_FILE
    results.mark_ready(card, hash_model(model), Archive(run_dir), None if stored is None else stored.model_uri)
    log.info("the result is %s: %s", "stored" if stored else "served", results.status()[worker_status.MESSAGE])
    return True


def _report_to_trackers(run_dir: Path, plan: RunPlan) -> None:
    """Send the run's result and state. A tracker that is down is left out after one attempt."""
    tracking = trackers.Trackers(
        plan.spec.tracking, [run_dir, "--in-cluster"], on_message=lambda line, is_problem: log.info("%s", line)
    )
    for name in tracking.close(trackers.RESULT_SECONDS):
        command = f"python -m gala_worker.tracking {name} RUN_DIR"
        log.warning("%s lacks a part of the run; after `gala fetch`, `%s` sends it", trackers.TITLES[name], command)


def _make_model(
    run_dir: Path,
    plan: RunPlan,
    results: PipelineStatus,
    timeouts: DownloadTimeouts,
    stored: ResultsStorage | None,
    access: Access,
    earlier: dict[str, Any] | None,
) -> dict[str, Any] | None:
    """Download, average and evaluate the learners' models. Return the card; None after a failure in `results`.

    The `earlier` card is returned if it was made from them, or if no model is left to show otherwise.
    """
    if earlier is None:
        discard_earlier_run(run_dir, plan)
        write_run(run_dir, plan)
    try:
        left_out = _collect(run_dir, plan, results, timeouts, stored, access)
    except RunError:
        if earlier is None:
            raise
        return earlier
    if earlier is not None:
        if model_card.is_made_from(earlier, run_dir, plan.stateful_ranks) and _has_same_comparison(earlier, plan):
            return earlier
        log.info(
            "the learners have trained, or the comparison has changed, since the final model was made; remaking it"
        )
        write_run(run_dir, plan)
    if stored is None:  # it is made again from the learners' best models
        shutil.rmtree(run_dir / names.BEST_DIRECTORY, ignore_errors=True)
    else:
        stored.fetch_checkpoints(left_out)
    write_conventions(run_dir, plan)
    results.mark_evaluating(_describe_skipped(left_out))
    count_within_pod(plan.spec)
    try:
        card = finalize(
            run_dir, progress=lambda line: log.info("%s", json.dumps(line)), known=_report_unfinished(plan, left_out)
        )
    except GalaError as error:  # a retry with the same files would fail again
        log.error("%s", error)
        write_record(run_dir, plan, "failed")
        results.mark_failed(str(error))
        return None
    write_record(run_dir, plan, "finished", card)
    return card


def _has_same_comparison(card: dict[str, Any], plan: RunPlan) -> bool:
    """Return whether the card's or the run's controller and limits were measured with the run's settings and code."""
    if plan.spec.environment.controller is None and not plan.spec.evaluation.limits:
        return comparison.KEY not in card and limits.KEY not in card
    present = model_file.without_secrets(plan.spec)
    paths = ["seed", "environment", "supervision", "code", "worker.image"]
    paths += (f"evaluation.{key}" for key in ("episodes", "kwargs", "parallel", "limits"))
    is_same = all(at(card, "spec", *path.split(".")) == at(present, *path.split(".")) for path in paths)
    return is_same and not at(card, comparison.KEY, comparison.ERROR)


def _collect(
    run_dir: Path,
    plan: RunPlan,
    results: PipelineStatus,
    timeouts: DownloadTimeouts,
    stored: ResultsStorage | None,
    access: Access,
) -> dict[int, str]:
    """Download the learners' files, and return the reason for each rank that is left out.

    No rank is left out during an outage: the storage may have its model, or it may be waiting for the storage too.
    """

    def download() -> dict[int, str]:
        return asyncio.run(download_all(plan, run_dir, timeouts=timeouts, progress=results.set_message, access=access))

    if stored is None:
        return download()
    was_available = stored.fetch_learners(wait=False)
    while True:
        try:
            left_out = download()
        except RunError:
            if was_available and stored.is_available():
                raise
        else:
            if not left_out or (was_available and stored.is_available()):
                return left_out
        was_available = stored.fetch_learners(wait=True)


def finished_card(run_dir: Path, plan: RunPlan, *, is_complete: bool = False) -> dict[str, Any] | None:
    """Return the card of this run's final model, if an earlier attempt left one on the volume.

    A model with fewer steps than the plan's total is ignored: the total may have been raised before the run was seen to
    end. With `is_complete`, the run has ended with this model and its steps are not checked.
    """
    final = run_dir / names.FINAL_DIRECTORY
    card = json_file(final / names.CARD_FILE)
    record = json_file(run_dir / names.RUN_FILE)
    is_ours = card.get("uid") == plan.run_uid == record.get("uid") and record.get("state") == "finished"
    has_all = is_complete or (count(card, "globalSteps") or 0) >= plan.total_steps
    model = final / names.MODEL_FILE
    if not (is_ours and has_all and model.is_file()):
        return None
    if damage := model_card.describe_damage(model, card):
        log.warning("%s %s", model, damage)
        return None
    return card


def discard_earlier_run(run_dir: Path, plan: RunPlan) -> None:
    """Clear away the files that an earlier run of the same name left on this volume.

    Its models are deleted so that they are not averaged. Folders of ranks that only the earlier run had are moved to
    `EARLIER`: they must stay out of the archive, but may hold that run's only checkpoints. A folder's run is identified
    by the UID in its metrics or its model; a folder with neither stays in place.
    """
    kept = {run_dir, *(run_dir / names.learner_directory(rank) for rank in plan.ranks)}
    for folder in filter(Path.is_dir, (run_dir, *run_dir.glob("learner-*"))):
        final = folder / names.FINAL_DIRECTORY
        record = json_file(final / names.CARD_FILE) or json_file(final / names.MODEL_RECORD_FILE)
        if folder not in kept and (_last_uid(folder) or record.get("uid", plan.run_uid)) != plan.run_uid:
            _move_to_earlier(folder)
        elif record.get("uid") != plan.run_uid:
            for name in (names.CARD_FILE, names.MODEL_FILE, names.MODEL_RECORD_FILE):
                (final / name).unlink(missing_ok=True)


def _last_uid(learner_dir: Path) -> Any:
    """Return the run UID of the learner's last start, from its metrics; None if they contain none."""
    records = read_lines(learner_dir / names.METRICS_FILE)
    uids = [record["uid"] for record in records if record and "uid" in record]
    return uids[-1] if uids else None


def _move_to_earlier(folder: Path) -> None:
    aside = folder.parent / EARLIER
    aside.mkdir(exist_ok=True)
    free = (path for number in itertools.count(1) if not (path := aside / f"{folder.name}.{number}").exists())
    target = folder.rename(next(free))
    log.warning("%s belongs to an earlier run of this name: moved to %s", folder, target)


def write_run(run_dir: Path, plan: RunPlan) -> None:
    """Write the spec, the plan and run.json, as the local launcher does."""
    directory = RunDirectory(run_dir)
    directory.write_run(make_document(plan))
    directory.write_plan(plan)
    write_record(run_dir, plan, "running")


def write_conventions(run_dir: Path, plan: RunPlan) -> None:
    """Write the conventions of the learners' downloaded models, so that the run directory evaluates as they trained.

    They differ from the plan's if the learners took them from a pretrained model that this pod cannot read, or have
    bypassed a wrapper.
    """
    folders = [run_dir / names.learner_directory(rank) for rank in plan.stateful_ranks]
    found = {each: model_file.read_conventions(each / names.FINAL_DIRECTORY / names.MODEL_FILE) for each in folders}
    version = next(filter(None, found.values()), plan.spec.environment.conventions)
    if version == conventions.ORIGINAL:
        (run_dir / names.CONVENTIONS_FILE).unlink(missing_ok=True)
    else:
        conventions.write(run_dir, version)
    if plan.spec.policy.pretrained is not None or version > conventions.CURRENT:
        conventions.write(next(filter(found.get, folders), folders[0]), version, uid=plan.run_uid)


def write_record(run_dir: Path, plan: RunPlan, state: State, card: dict[str, Any] | None = None) -> None:
    """Write run.json, as the local launcher does."""
    record = RunRecord(
        uid=plan.run_uid,
        state=state,
        start_time=_start_time(run_dir),
        wall_seconds=float((card or {}).get("wallSeconds", 0.0)),
    )
    RunDirectory(run_dir).write_record(record)


def _start_time(run_dir: Path) -> float:
    """Return the time of the earliest metrics record; the current time if there is none."""
    times = [time.time()]
    for path in run_dir.glob(f"learner-*/{names.METRICS_FILE}"):
        with contextlib.suppress(OSError), path.open("rb") as file:
            first = json_object(file.readline(1 << 16)) or {}
            if (written := number(first, "time")) is not None:
                times.append(written)
    return min(times)


def _report_unfinished(plan: RunPlan, left_out: dict[int, str]) -> list[Notice]:
    """Return a notice if learners with parameters of their own were still training."""
    if not (late := [rank for rank in plan.stateful_ranks if left_out.get(rank) == UNFINISHED]):
        return []
    message = f"{name_learners(late)} had not finished when the final model was made, so it lacks their last steps"
    return [Notice(Kind.GENERAL, message)]


def _describe_skipped(reasons: dict[int, str]) -> str:
    return "".join(f"; without rank {rank} ({reason})" for rank, reason in sorted(reasons.items())[:8])
