"""`gala fetch`: download a run into a local run directory, on which `gala report` and `gala evaluate` work.

    the run                      its source
    has storage, or is a URI     the storage; the pods if this machine cannot read it
    has not ended                its learners (`live`)
    has ended                    the pod that serves its results, or their copy in Secrets

Only an unfinished run in a storage comes with checkpoints: each learner's newest.
"""

from __future__ import annotations

import dataclasses
import shlex
import shutil
import time
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from humanize import naturalsize

from gala import names, storage
from gala.crd.status_schema import COPIED, RESTORING, RESULT_GONE, SERVED
from gala.display.remarks import list_remarks
from gala.errors import ClusterError, GalaError, NotFoundError, UsageError
from gala.formats import conventions, model_card
from gala.plan import plan
from gala.remote.archive import MAX_BYTES, extract_archive
from gala.remote.availability import NO_MODEL, ModelAvailability, check_availability
from gala.remote.client import RemoteCluster
from gala.remote.files import copies, live, stored
from gala.remote.files.destination import Destination, open_destination
from gala.remote.files.pod_http import READ_TIMEOUT_SECONDS as READ_TIMEOUT_SECONDS
from gala.remote.files.pod_http import connect_to_pod
from gala.remote.view import RunView
from gala.report.read import read_latest
from gala.run_folder import summaries
from gala.run_folder.rundir import RunDirectory, RunRecord, State
from gala.support.safe_json import count, json_file, mapping, number, text

MAX_ATTEMPTS: Final = 3
RESTORE_SECONDS: Final = 120.0
"""Time allowed for a pod to start serving a model that is on a volume."""
POLL_SECONDS: Final = 1.0

Echo = Callable[[str], None]


def fetch_run(cluster: RemoteCluster, name: str, *, output: Path, force: bool, echo: Echo) -> Path:
    """Download what a run in a cluster has so far to `output`/`name`, write its report, and return the folder.

    Args:
        force: replace a different run of this name in `output`.

    Raises:
        UsageError: the run has nothing to fetch, its storage refuses this user, or its folder is in use.
        GalaError: the download failed, or does not match the run's status.
    """
    return fetch_known_run(cluster, RunView.from_document(cluster.get(name)), output=output, force=force, echo=echo)


def fetch_known_run(cluster: RemoteCluster, run: RunView, *, output: Path, force: bool, echo: Echo) -> Path:
    """Like `fetch_run`, for a run that has been read. If it is in a storage, it may have been deleted since."""
    stored.check_not_source(run.storage_uri, output / run.name)
    uid = stored.find_local_uid(run.storage_uri, run.identity, output / run.name)
    with open_destination(output / run.name, uid, force=force) as destination:
        if run.ended:
            _download_ended(cluster, run, destination, echo)
        else:
            _download_active(cluster, run, destination, echo)
        if run.final_model:
            _verify_model(destination.content, run)
        else:
            _copy_best_model(destination.content, uid=None if run.storage_uri else run.identity)
        destination.commit(_build_record(run), echo)
    return _report(destination.directory, echo)


def fetch_uri(uri: str, *, output: Path, force: bool, echo: Echo) -> Path:
    """Like `fetch_run`, for the URI of a run or of its model. No cluster is needed."""
    uri, name = stored.split_run_uri(uri)
    stored.check_not_source(uri, output / name)
    # Read the record first: if it says that the run has finished, the listing that follows has all of its files.
    record = dataclasses.replace(stored.read_record(uri), worker_pids=[])  # they are processes of another machine
    uid = stored.find_local_uid(uri, record.uid, output / name)
    with open_destination(output / name, uid, force=force) as destination:
        _download_stored(uri, destination, echo, is_finished=record.state == "finished")
        if not RunDirectory(destination.content).card_file.exists():
            _copy_best_model(destination.content, uid=None)
        destination.commit(record, echo)
    return _report(destination.directory, echo)


def fetch_deleted_run(run: RunView, *, output: Path, force: bool, echo: Echo) -> Path:
    """Like `fetch_run`, for a run with storage that is no longer in the cluster."""
    stored.check_identity(run)
    return fetch_uri(run.storage_uri, output=output, force=force, echo=echo)


def suggest_next_steps(path: Path) -> list[str]:
    """Return commands that work on a fetched run, each followed by a line that explains it."""
    directory, shown = RunDirectory(path), shlex.quote(summaries.format_path(path))
    if directory.card_file.exists():
        spec = mapping(json_file(directory.card_file), "spec")
        return summaries.suggest_evaluation(
            directory, text(spec, "environment", "id"), has_trainer=bool(spec.get("trainer"))
        )
    if directory.saved_steps():
        return [f"  gala evaluate {shown}", "      score the newest checkpoints"]
    if (path / names.BEST_DIRECTORY / names.MODEL_FILE).exists():  # without checkpoints, only --best works
        return [f"  gala evaluate {shown} --best", "      score the best model so far"]
    return []


def _download_ended(cluster: RemoteCluster, run: RunView, destination: Destination, echo: Echo) -> None:
    if not run.storage_uri or (run.final_model and not run.is_model_stored):
        download_served(cluster, run, destination.content, echo)
        return
    try:
        stored.check_identity(run)
        _download_stored(run.storage_uri, destination, echo, is_finished=bool(run.final_model))
    except GalaError as error:
        if not run.final_model:
            raise UsageError(f"{_describe_no_model(cluster, run)}; nothing else can be fetched: {error}") from error
        source = ModelAvailability(reason=SERVED, pod=names.results_name(run.name))
        try:  # the results pod may still be there
            _receive_archive(cluster, run, source, destination.content)
        except GalaError:
            raise stored.explain_failure(run, error) from error
        echo(f"{error}; downloaded from the results pod instead")


def _download_active(cluster: RemoteCluster, run: RunView, destination: Destination, echo: Echo) -> None:
    """Download from the storage or else from the learners. During an outage, only the learners are up to date."""
    failure: GalaError | None = None
    if run.storage_uri and not run.storage_outage:
        try:
            stored.check_identity(run)
            _download_stored(run.storage_uri, destination, echo, is_finished=False)
        except GalaError as error:
            failure = error
        else:
            if any(destination.content.glob(f"learner-*/{names.METRICS_FILE}")):
                return
        destination.clear()
    outcome = live.download_live(cluster, run, destination.content)
    if not outcome.reached:
        reasons = [*outcome.describe_missing(), *([str(stored.explain_failure(run, failure))] if failure else [])]
        raise UsageError(
            f"{run.name} has not ended ({run.state}) and has nothing to fetch at the moment: {'; '.join(reasons)}; "
            f"watch it with: gala status {run.name} --follow{cluster.cli_flags}"
        )
    if failure:
        echo(f"{failure}; downloaded from the learners instead")
    learners = f"{len(outcome.reached)} of {len(outcome.reached) + len(outcome.missing)} learners"
    echo(f"received {_format_size(destination.content)} from {learners}")
    for line in outcome.describe_missing():
        echo(f"warning: {line}")
    _write_definition(RunDirectory(destination.content), run)


def _download_stored(uri: str, destination: Destination, echo: Echo, *, is_finished: bool) -> None:
    storage.download_run(uri, destination.content, checkpoints="none" if is_finished else "newest", report=echo)
    echo(f"received {_format_size(destination.content)} from {uri}")


def _write_definition(directory: RunDirectory, run: RunView) -> None:
    """Write the spec, the plan and the conventions, which the learners do not serve."""
    document = live.require_document(run)
    directory.write_run(document)
    epoch, ends_at = count(run.status, "epoch") or 0, count(run.status, "endsAtSteps")
    directory.write_plan(plan(document, epoch=epoch, uid=run.identity, ends_at=ends_at))
    if (version := count(run.status, "conventions") or conventions.ORIGINAL) != conventions.ORIGINAL:
        conventions.write(directory.path, version)


def _copy_best_model(content: Path, *, uid: str | None) -> None:
    """Copy the best of the learners' best models to best/. With `uid`, ignore those of earlier runs on a volume."""
    best, scores = content / names.BEST_DIRECTORY, {}
    for folder in (best, *sorted(content.glob(f"learner-*/{names.BEST_DIRECTORY}"))):
        record = json_file(folder / names.MODEL_RECORD_FILE)
        score = number(record, "evaluation", "meanReturn")
        if score is not None and uid in (None, record.get("uid")) and (folder / names.MODEL_FILE).is_file():
            scores[folder] = score
    if (chosen := max(scores, key=scores.__getitem__, default=best)) != best:
        shutil.copytree(chosen, best, dirs_exist_ok=True)


def download_served(cluster: RemoteCluster, run: RunView, content: Path, echo: Echo) -> None:
    """Download an ended run's results from the cluster into the folder `content`, whose parent must be writable.

    After a failure the results are located again, since they may have moved to another pod or into Secrets.

    Raises: GalaError, OSError.
    """
    source = _wait_for_source(cluster, run, echo)
    for attempt in range(MAX_ATTEMPTS):
        try:
            size = _receive_archive(cluster, run, source, content)
        except (ClusterError, NotFoundError) as error:
            if attempt == MAX_ATTEMPTS - 1:
                raise
            echo(f"{error}; retrying")
            source = _wait_for_source(cluster, _refresh(cluster, run), echo)
        else:
            echo(f"received {naturalsize(size)} from {source.pod or 'their copy in the cluster'}")
            return


def _receive_archive(cluster: RemoteCluster, run: RunView, source: ModelAvailability, content: Path) -> int:
    """Extract the pod's response to GET /archive, or its copy, and return its size in bytes."""
    archive = content.with_name("archive.tar")
    if source.reason in COPIED:
        copies.download_archive(cluster, _refresh(cluster, run), archive)  # `run` may predate the copy
    else:
        with archive.open("wb") as file, connect_to_pod(cluster, source.pod, source.port) as connection:
            connection.download("/archive", file, max_bytes=MAX_BYTES)
    shutil.rmtree(content, ignore_errors=True)  # what an earlier attempt has left
    content.mkdir()
    extract_archive(archive, content)
    return archive.stat().st_size


def _wait_for_source(cluster: RemoteCluster, run: RunView, echo: Echo) -> ModelAvailability:
    """Return the place of the run's results, waiting while a pod is being started from a volume.

    Raises: UsageError with the cause if there is none.
    """
    deadline = time.monotonic() + RESTORE_SECONDS
    availability = check_availability(cluster, run)
    if availability.reason == RESTORING:
        echo(f"waiting for the model to be served ({availability.cause})")
    while availability.reason == RESTORING and time.monotonic() < deadline:
        time.sleep(POLL_SECONDS)
        run = _refresh(cluster, run)
        availability = check_availability(cluster, run)
    if availability.reason in (SERVED, *COPIED):
        return availability
    target = f"{run.name}{cluster.cli_flags}"
    if availability.reason == NO_MODEL:
        raise UsageError(_describe_no_model(cluster, run))
    if availability.reason == RESTORING:
        raise UsageError(
            f"{run.name}: the model is on a volume but is not served yet ({availability.cause}); "
            f"try again later, or see: gala status {target}"
        )
    problem = f"{run.name}: {availability.describe(run, datetime.now(UTC), cluster.cli_flags)}"
    if availability.reason == RESULT_GONE and not run.deleting:
        problem += f"; to train it again, first delete the run and any checkpoints: kubectl delete galarun {target}"
    raise UsageError(problem)


def _describe_no_model(cluster: RemoteCluster, run: RunView) -> str:
    return f"{run.name} has no final model: {run.failure}; see gala logs {run.name}{cluster.cli_flags}"


def _refresh(cluster: RemoteCluster, run: RunView) -> RunView:
    latest = RunView.from_document(cluster.get(run.name))
    if latest.uid != run.uid:
        raise NotFoundError(f"{run.name} was deleted during the fetch; another run has taken its name")
    return latest


def _verify_model(content: Path, run: RunView) -> None:
    """Check that the downloaded model has the checksum recorded in the run's status and in its card."""
    expected = text(run.final_model, "sha256")
    model = content / names.FINAL_DIRECTORY / names.MODEL_FILE
    if not model.is_file():
        raise ClusterError(f"the download contains no {names.FINAL_DIRECTORY}/{names.MODEL_FILE}")
    if expected and (found := model_card.hash_model(model)) != expected:
        raise ClusterError(f"the downloaded model does not match status.finalModel.sha256: got {found}")
    if damage := model_card.describe_damage(model):
        raise ClusterError(f"the downloaded model of {run.name} {damage}")


def _build_record(run: RunView) -> RunRecord:
    """Build run.json as for a local run. It identifies the run to later fetches and to `gala evaluate`."""
    now = datetime.now(UTC)
    states: dict[str, State] = {"Suspended": "suspended", "Failed": "failed"}
    return RunRecord(
        uid=run.identity,
        state="finished" if run.final_model else states.get(run.state, "running"),
        start_time=(run.created or now).timestamp(),
        wall_seconds=run.wall_seconds(now),
    )


def _report(directory: RunDirectory, echo: Echo) -> Path:
    """Write the report, and say what the folder holds."""
    report = summaries.write_report(directory.path)
    record = directory.read_record()
    if record is not None and record.state == "finished":
        lines = [*list_remarks(json_file(directory.card_file)), *summaries.format_results(directory, report)]
    else:
        lines = _format_unfinished(directory, report)
    for line in lines:
        echo(line)
    return directory.path


def _format_unfinished(directory: RunDirectory, report: tuple[Path | None, str]) -> list[str]:
    run, best = read_latest(directory.path), directory.path / names.BEST_DIRECTORY
    record = json_file(best / names.MODEL_RECORD_FILE)
    score, steps = number(record, "evaluation", "meanReturn"), count(record, "globalSteps") or 0
    model = "none; no periodic evaluation has finished (spec.evaluation.everySteps)"
    if score is not None:
        model = f"score {score:g}, at {steps:,} steps: {summaries.format_path(best / names.MODEL_FILE)}"
    return [
        f"  {'progress':<15} {run.global_steps:,} of {run.total_steps:,} steps, {text(run.state, 'state')}",
        f"  {'best model':<15} {model}",
        f"  {'report':<15} {summaries.format_path(report[0]) if report[0] else report[1]}",
    ]


def _format_size(folder: Path) -> str:
    return naturalsize(sum(path.stat().st_size for path in folder.rglob("*") if path.is_file()))
