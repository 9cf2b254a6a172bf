"""A run's object storage: the operator's default, its record in the status, and the condition StorageAvailable.

The default is resolved once and pinned in `status.storage`, so a later change of the chart never moves a run.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from gala import names
from gala.crd.status_schema import STORAGE_UNAVAILABLE, PinnedStorage, RunStatus
from gala.formats.worker_status import StorageStatus
from gala.spec import GalaRun, Storage
from gala.support.safe_json import mapping
from gala_operator.observed import Observed, RunObject
from gala_operator.reconcile.base.conditions import Conditions
from gala_operator.reconcile.base.context import ReconcileContext
from gala_operator.reconcile.children import children
from gala_operator.reconcile.learners.learners import LearnerAssessment
from gala_operator.settings import OperatorSettings

AVAILABLE: Final = "Available"
"""Reason of StorageAvailable=True."""


def resolve_storage(run: RunObject, document: GalaRun, observed: Observed, settings: OperatorSettings) -> GalaRun:
    """Return the document with `spec.storage` set to the pinned storage, or for a new run to the default."""
    if document.spec.storage is not None:
        return document
    pinned = run.recorded.storage or PinnedStorage()
    uri, secret = pinned.uri, pinned.secret_name
    if not uri and settings.default_storage_uri and not children.has_started(run, observed):
        uri, secret = f"{settings.default_storage_uri.rstrip('/')}/{run.namespace}", settings.default_storage_secret
    if not uri:
        return document
    # The settings are validated when they are read, and only the operator writes the status.
    storage = Storage.model_construct(uri=uri, secret_name=secret or None)
    return document.model_copy(update={"spec": document.spec.model_copy(update={"storage": storage})})


def is_unpinned(ctx: ReconcileContext) -> bool:
    """Return whether the run gets the default storage, and the status does not say so yet."""
    is_recorded = mapping(ctx.run.document, "spec", "storage") or locate_run(ctx.run)
    return ctx.spec.storage is not None and not is_recorded


def locate_run(run: RunObject) -> str:
    """Return the URI of the run's folder according to its status; empty without storage."""
    uri = run.recorded.storage and run.recorded.storage.uri
    return f"{uri.rstrip('/')}/{run.name}/" if uri else ""


def set_storage_available(
    table: Conditions, ctx: ReconcileContext, learners: Sequence[LearnerAssessment], *, is_stored: bool
) -> None:
    """Set StorageAvailable from the workers' last responses; leave it unchanged while none reports on its storage.

    `is_stored` says that the final model is stored, which is newer than any of those responses.
    """
    if ctx.spec.storage is None:
        return
    reports = _collect_reports(ctx, learners)
    failing = next(((name, health) for name, health in reports if not health.healthy), None)
    if failing is not None and not is_stored:
        name, health = failing
        cause = health.message.rstrip(". ") or "no cause given"
        table.set(
            "StorageAvailable", False, STORAGE_UNAVAILABLE, f"{name} cannot use the storage and retries: {cause}."
        )
    elif reports or is_stored:
        table.set("StorageAvailable", True, AVAILABLE, f"{ctx.spec.storage.uri} is available.")


def describe_outage(status: RunStatus) -> str:
    """Return the message of StorageAvailable=False; empty without an outage."""
    condition = status.condition("StorageAvailable")
    return condition.message if condition.is_false else ""


def _collect_reports(ctx: ReconcileContext, learners: Sequence[LearnerAssessment]) -> list[tuple[str, StorageStatus]]:
    """Return the name and report of each worker that is still running."""
    reports: list[tuple[str, StorageStatus | None]] = []
    for learner in learners:
        if (progress := learner.progress) is not None and learner.pod is not None and learner.pod.phase == "Running":
            hosted = None if progress.results is None else progress.results.storage
            reports += [(learner.name, progress.storage), (learner.name, hosted)]
    pod, answer = ctx.pods.get(names.results_name(ctx.run.name)), ctx.observed.results
    if pod is not None and pod.phase == "Running" and answer is not None and answer.pod_uid == pod.uid:
        reports.append((pod.name, answer.storage))
    return [(name, health) for name, health in reports if health is not None]
