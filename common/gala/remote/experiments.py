"""The cluster backend of `gala experiment`: submits as many runs as fit and fetches each one that succeeds.

This is the counterpart of `gala.experiment.machine`. The runs continue when the command exits; running the command
again finds them by their names and labels.
"""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import Callable, Iterable
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

from gala import names, spec, storage
from gala.code.bundle import PackedBundle
from gala.errors import GalaError, LoginError, SpecError, UnreachableError, UsageError, summarise_error
from gala.experiment.backend import RunProgress
from gala.experiment.folder import ExperimentFolder, describe_result_changes
from gala.experiment.matrix import PlannedRun
from gala.remote import code, fetch, submit
from gala.remote.client import RemoteCluster
from gala.remote.view import RunView, build_snapshot
from gala.run_folder.rundir import RunDirectory
from gala.spec.parsing import loader
from gala.support.safe_json import json_file, mapping, text

CAPACITY_REASONS: Final = {
    "Unschedulable": "the cluster",
    "SchedulingGated": "its queue",
    "PodsReleased": "the cluster",
}
"""Maps each reason for which a pod waits for capacity to the place that is full."""
OVER_QUOTA: Final = "exceeded quota"
"""Part of Kubernetes's message for an exhausted ResourceQuota. It can also affect a ready run, at its end."""
MAX_STARTING: Final = 4
"""Limit on runs that are submitted but not yet running, and so on the excess before a full cluster is noticed."""
BEING_DELETED: Final = "its earlier run is being deleted"


class ClusterBackend:
    """Submits, polls and fetches an experiment's runs."""

    goes_on = True
    side_by_side = 0

    def __init__(
        self,
        cluster: RemoteCluster,
        folder: ExperimentFolder,
        *,
        jobs: int | None = None,
        keep: bool = False,
        echo: Callable[[str], None] = lambda line: None,
    ) -> None:
        """Create the backend.

        Args:
            jobs: limit on concurrent runs; None for as many as fit.
            keep: leave runs in the cluster after fetching them.
        """
        self._cluster = cluster
        self._folder = folder
        self._jobs = jobs
        self._keep = keep
        self._echo = echo
        self._starting: set[str] = set()
        """Runs that were submitted and have not been seen running yet."""
        self._blocked: set[str] = set()
        self._bundles: dict[str, PackedBundle | None] = {}
        """The packed code by `code.cache_key`."""

    def pack_code(self, runs: Iterable[PlannedRun], file: Path | None) -> None:
        """Pack the runs' code now, so that edits during the experiment do not reach its later runs.

        Args:
            file: the experiment's document, from whose folder the code is taken; None for the working directory.

        Raises: GalaError.
        """
        for run in runs:
            if (key := code.cache_key(run.document)) not in self._bundles:
                bundle = self._bundles[key] = code.pack_document(run.document, file)
                for line in [] if bundle is None else bundle.describe():
                    self._echo(line)

    def sight(self, run: PlannedRun) -> RunProgress:
        """Return a run's status from its folder if it was fetched, else from the cluster. Fetch it if it succeeded.

        A run that is being deleted counts as absent; `start` waits for the deletion.
        """
        on_disk = self._folder.read_status(run)
        if on_disk.state == "finished" or on_disk.changes:
            return on_disk
        found = self._cluster.find(run.name)
        existing = RunView.from_document(found or {})
        if found is None or existing.deleting:
            self._forget(run.name)
            return on_disk
        try:
            changes = self._describe_changes(found, run)
        except UsageError:
            self._forget(run.name)
            raise
        shown = build_snapshot(existing, datetime.now(UTC))
        steps, seconds = shown.global_steps, shown.wall_seconds
        if changes:
            self._forget(run.name)
            return RunProgress(state="waiting", changes=changes)
        if not existing.ended and not existing.refusal:
            self._track_capacity(run.name, existing)
            return RunProgress(state="running", steps=steps, wall_seconds=seconds, remarks=tuple(existing.remarks))
        self._forget(run.name)
        reason = existing.failure if existing.ended else existing.refusal or ""
        failed = RunProgress(state="failed", steps=steps, wall_seconds=seconds, reason=reason)
        return self._fetch_and_delete(run, existing.uid, failed) if existing.state == "Succeeded" else failed

    def start(self, run: PlannedRun, *, afresh: bool) -> str:
        """Submit a run. If it failed in the cluster, it is deleted and restarted once the deletion completes.

        Hours may pass between a run's first poll and its turn; a run that another user submitted meanwhile is kept.
        """
        if not afresh and self._folder.read_status(run).state != "waiting":
            where = self._folder.run_directory(run.name).path
            raise UsageError(f"{where} holds a run that was started on this machine: finish it here, or remove it")
        found = self._cluster.find(run.name)
        if found is not None:
            existing = RunView.from_document(found)
            if existing.deleting:
                return BEING_DELETED
            changes = self._describe_changes(found, run)
            if changes and not afresh:
                raise UsageError(f"it has been submitted with another definition in the meantime: {changes}")
            if existing.state == "Succeeded" and not afresh:
                return ""  # fetching its results failed; the next poll retries
            if afresh and not mapping(existing.spec, "storage"):
                _check_fresh_start(run, existing.storage_uri)
            if afresh or existing.state == "Failed":
                self._cluster.delete(run.name, existing.uid)
                return BEING_DELETED
        if afresh:
            _check_fresh_start(run, _find_default_storage(self._folder.run_directory(run.name)))
        self.pack_code([run], None)  # only if the caller has not
        submit.submit_run(self._cluster, run.document, force=False, bundle=self._bundles[code.cache_key(run.document)])
        if afresh:  # otherwise the old results would be mistaken for the new run's
            shutil.rmtree(self._folder.run_directory(run.name).path, ignore_errors=True)
        self._starting.add(run.name)
        return ""

    def has_room(self, going: int) -> bool:
        """Return whether another run may start: fewer than `jobs` are active and none is waiting for capacity."""
        if self._jobs is not None and going >= self._jobs:
            return False
        return not self._blocked and len(self._starting) < MAX_STARTING

    def stop(self) -> None:
        """Do nothing: runs in a cluster continue without this process."""

    def kill(self) -> None:
        """Do nothing: no process runs on this machine."""

    def _fetch_and_delete(self, run: PlannedRun, uid: str, on_failure: RunProgress) -> RunProgress:
        try:
            path = fetch.fetch_run(
                self._cluster, run.name, output=self._folder.path, force=False, echo=lambda line: None
            )
            # The results pod has only the plan, so write the document here. The two were checked to agree.
            RunDirectory(path).write_run(run.run)
        except UnreachableError, LoginError:  # not this run's fault
            raise
        except GalaError as error:
            return replace(on_failure, reason=f"it has succeeded, but cannot be fetched: {summarise_error(error)}")
        if not self._keep:
            self._delete_fetched(run.name, uid)
        return self._folder.read_status(run)

    def _delete_fetched(self, name: str, uid: str) -> None:
        try:
            self._cluster.delete(name, uid)
        except GalaError as error:
            self._echo(f"{name} was fetched, but could not be deleted from the cluster: {summarise_error(error)}")

    def _describe_changes(self, found: dict[str, object], run: PlannedRun) -> str:
        """Describe how the run in the cluster differs from the planned one; empty if it does not.

        Raises: UsageError if the run does not belong to this experiment.
        """
        expected = run.document["metadata"]["labels"][names.LABEL_EXPERIMENT]
        if text(found, "metadata", "labels", names.LABEL_EXPERIMENT) != expected:
            raise UsageError(
                f"namespace {self._cluster.namespace} has a run {run.name} that does not belong to this experiment; "
                "give the experiment another name"
            )
        try:
            existing = spec.parse(_without_shipped_code(found, run))
        except SpecError as error:
            return f"was made by another version of GALA ({error.problems[0]})"
        return describe_result_changes(existing, run)

    def _track_capacity(self, name: str, existing: RunView) -> None:
        if existing.state == "Running":
            self._starting.discard(name)
        if where := self._find_capacity_limit(existing):
            if name not in self._blocked:
                self._echo(f"{name} waits for room in {where}; no more runs are submitted until it has some")
            self._blocked.add(name)
        else:
            self._blocked.discard(name)

    def _find_capacity_limit(self, existing: RunView) -> str:
        """Return the place that has no room for the run's pods, or ""."""
        if OVER_QUOTA in text(existing.status, "refusal", "message"):
            return f"the quota of namespace {self._cluster.namespace}"
        results = text(existing.status, "results", "waitingReason")
        return CAPACITY_REASONS.get(existing.not_ready_reason) or CAPACITY_REASONS.get(results, "")

    def _forget(self, name: str) -> None:
        self._starting.discard(name)
        self._blocked.discard(name)


def _without_shipped_code(found: dict[str, Any], planned: PlannedRun) -> dict[str, Any]:
    """Return a cluster's run without what submitting has added to `spec.code`, which is no part of its definition."""
    shipped, wanted = mapping(found, "spec", "code"), planned.run.spec.code
    if "bundle" not in shipped or (wanted is not None and wanted.bundle is not None):
        return found
    written = {key: value for key, value in shipped.items() if key != "bundle"}
    return {**found, "spec": {**found["spec"], "code": written if written or wanted is not None else None}}


def _find_default_storage(directory: RunDirectory) -> str:
    """Return the URI of a fetched run if its storage was the operator's default, which only its plan has; else ""."""
    base = text(json_file(directory.plan_file), "spec", "storage", "uri")
    with contextlib.suppress(SpecError):
        if base and not mapping(loader.read(directory.spec_file), "spec", "storage"):
            return storage.run_uri(base, directory.path.name)
    return ""


def _check_fresh_start(run: PlannedRun, default_uri: str) -> None:
    """Refuse to start over if the new run would silently resume the earlier one from the operator's default storage.

    In an experiment's own `spec.storage`, each definition has a separate place.

    Raises: GalaError.
    """
    if (
        default_uri
        and run.run.spec.storage is None
        and storage.open_store(default_uri).size(names.RUN_FILE) is not None
    ):
        raise UsageError(
            f"--force cannot start it over, because {default_uri} holds the earlier run and is never removed; "
            "set spec.base.storage, give the experiment another --name, or remove that folder from the storage"
        )
