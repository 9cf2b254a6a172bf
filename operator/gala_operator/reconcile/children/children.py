"""A run's children other than pods: the current plan, the manifests to apply, and name conflicts."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace

from gala import early_end, names
from gala.early_end import EarlyEnd
from gala.formats import conventions, pod_status
from gala.plan import RunPlan, plan
from gala.spec import GalaRun
from gala.spec.checks.former_defaults import keep_batch, with_former_defaults
from gala.support.safe_json import items, text
from gala_operator import manifests
from gala_operator.actions import Manifest
from gala_operator.kinds import CLAIM
from gala_operator.manifests.children import ANNOTATION_SIMULATORS
from gala_operator.observed import Observed, ObservedChild, RunObject
from gala_operator.reconcile.base import context


@dataclass(frozen=True, kw_only=True, slots=True)
class ChildrenDiff:
    """The difference between the desired and the observed children."""

    apply: tuple[Manifest, ...]
    conflict: str | None
    """Message about a name conflict that blocks the creation of all pods."""
    claims: Mapping[str, str]
    """Conflict messages by claim name. Each blocks only the pod of the same name."""


def keep_started_batch(run: RunObject, document: GalaRun, observed: Observed) -> GalaRun:
    """Return the document with the simulators and the kind of batch that its ConfigMap records, or else its status."""
    child, environment = find_plan_child(run, observed), document.spec.environment
    if child is None and run.recorded.epoch is None:
        return document
    recorded = _parse_count(child.annotations.get(ANNOTATION_SIMULATORS)) if child else run.recorded.simulators
    began = (recorded, environment.total_simulators) if recorded else (environment.batch_simulators, None)
    return document.model_copy(update={"spec": keep_batch(document.spec, *began, is_shared=bool(recorded))})


def compute_plan(run: RunObject, document: GalaRun, observed: Observed) -> RunPlan:
    """Return the plan with the run's conventions and defaults, and the ConfigMap's epoch or the next if it differs.

    With a stale cache a reconcile computes the same epoch again, so it applies the same manifest.
    """
    spec = document.spec.with_conventions(find_conventions(run, observed)).model_copy(update={"common_metadata": None})
    document = document.model_copy(update={"spec": spec})
    child = find_plan_child(run, observed)
    ends_at = end.steps if (end := find_early_end(run, document, observed)) else None
    # A new epoch before the first steps would make learners that start wait for a state that nobody has.
    entries = run.recorded.learners_by_rank() if context.has_trained(run, observed) else {}
    failed = [rank for rank, entry in entries.items() if entry.state == pod_status.FAILED]
    if child is not None:
        if names.ANNOTATION_DEFAULTS not in child.annotations:
            document = with_former_defaults(document)
        epoch = _parse_count(child.annotations.get(names.ANNOTATION_PLAN_EPOCH))
        planned = plan(document, epoch=epoch, uid=run.identity, ends_at=ends_at, given_up=failed)
        if child.annotations.get(names.ANNOTATION_PLAN_HASH) == manifests.hash_plan(planned):
            return planned
        return replace(planned, epoch=epoch + 1)
    # The ConfigMap is new or was deleted. Workers ignore an epoch older than theirs.
    known = [run.recorded.epoch or 0, *(pod.plan_epoch for pod in context.select_run_pods(run, observed))]
    changed = run.recorded.epoch is not None and run.recorded.observed_generation != run.generation
    return plan(document, epoch=max(known) + changed, uid=run.identity, ends_at=ends_at, given_up=failed)


def find_conventions(run: RunObject, observed: Observed) -> int:
    """Return the conventions that the run started with, or the current ones for a new run.

    The status, the ConfigMap and the learners' pods all record them, because any two may be lost or not yet cached. A
    run that has started without such a record is from an operator that knew only the original conventions.
    """
    child, pods = find_plan_child(run, observed), context.select_run_pods(run, observed)
    annotation = None if child is None else child.annotations.get(names.ANNOTATION_CONVENTIONS)
    recorded = max(run.recorded.conventions or 0, _parse_count(annotation), *(pod.conventions for pod in pods))
    return recorded or (conventions.ORIGINAL if has_started(run, observed) else conventions.CURRENT)


def has_started(run: RunObject, observed: Observed) -> bool:
    """Return whether the run has ever had a plan, according to its status, its ConfigMap or its pods."""
    has_children = find_plan_child(run, observed) is not None or bool(context.select_run_pods(run, observed))
    return has_children or run.recorded.epoch is not None


def find_early_end(run: RunObject, document: GalaRun, observed: Observed) -> EarlyEnd | None:
    """Return the end before `totalSteps` that the spec sets or the learners' signals call for, or None.

    The status keeps a signalled end, since the learner that reported it may go away. It is stored with the limit that
    was reached: only the learners know whether a higher one has been. It is ignored while the learners are behind it,
    because they lost their checkpoints and started over.
    """
    spec, status = document.spec, run.recorded
    # The last progress of a rank that left the plan is never overwritten, so ignore it.
    answers = [learner for learner in observed.progress.values() if learner.rank < spec.learners]
    end: EarlyEnd | None
    end = EarlyEnd(status.ends_at_steps or 0, status.ends_at_return, status.ends_at_patience, status.ends_at_callback)
    if not (end.steps and end.holds(spec)):
        signals = [learner.end_signals for learner in answers]
        end = early_end.find_signalled_end(spec, signals)
    made = max((learner.global_steps for learner in answers), default=0)
    is_ahead = end is not None and 0 < made < end.steps
    return early_end.choose_first(early_end.find_planned_end(spec), None if is_ahead else end)


def find_plan_child(run: RunObject, observed: Observed) -> ObservedChild | None:
    """Return the run's plan ConfigMap, if it exists."""
    return next(
        (
            child
            for child in observed.children
            if child.kind == "ConfigMap" and child.name == names.plan_name(run.name) and child.owner_uid == run.uid
        ),
        None,
    )


def select_claims(run: RunObject, observed: Observed) -> list[ObservedChild]:
    """Return the claims that the operator has made for a run of this name, except those that the spec names."""
    volumes = items(run.document, "spec", "worker", "podTemplate", "spec", "volumes")
    users = {text(volume, "persistentVolumeClaim", "claimName") for volume in volumes}
    users.add(text(run.document, "spec", "checkpoint", "volume", "claimName"))
    return [
        child
        for child in observed.children
        if child.kind == CLAIM and child.run_uid and not child.deleting and child.name not in users
        if re.fullmatch(rf"{re.escape(run.name)}-(\d+|results)", child.name)
    ]


def select_released_claims(run: RunObject, observed: Observed) -> dict[str, ObservedChild]:
    """Return those of `select_claims` that have no owner, by name. They outlive the run."""
    return {claim.name: claim for claim in select_claims(run, observed) if claim.is_orphan}


def diff_children(wanted: Iterable[Manifest], run: RunObject, observed: Observed) -> ChildrenDiff:
    """Compare children by the hash of the applied manifest, because servers and other controllers add fields."""
    existing = {(child.kind, child.name): child for child in observed.children}
    released = select_released_claims(run, observed)
    apply: list[Manifest] = []
    obstacles: list[str] = []
    claims: dict[str, str] = {}
    for manifest in wanted:
        kind, name = manifest["kind"], manifest["metadata"]["name"]
        if kind == CLAIM and name in released:
            continue  # it is used as it is
        child = existing.get((kind, name))
        conflict = None if child is None else _describe_conflict(child, run)
        if conflict is not None and kind == "PersistentVolumeClaim":
            claims[name] = conflict
        elif conflict is not None:
            obstacles.append(conflict)
        elif child is not None and kind == "PersistentVolumeClaim":
            continue  # its spec is immutable, and an adopted one may have another size or class
        elif child is None or child.annotations.get(names.ANNOTATION_MANIFEST_HASH) != _read_hash(manifest):
            apply.append(manifest)
    return ChildrenDiff(apply=tuple(apply), conflict=obstacles[0] if obstacles else None, claims=claims)


def _describe_conflict(child: ObservedChild, run: RunObject) -> str | None:
    if child.owner_uid is None:
        return f"{child.kind} {child.name} does not belong to this run; {advise_on_taken_name(child.kind)}"
    if child.owner_uid != run.uid:
        return f"{child.kind} {child.name} of an earlier run still exists"
    return f"{child.kind} {child.name} is being deleted" if child.deleting else None


def advise_on_taken_name(kind: str) -> str:
    """Return the remedy for an unrelated object that has the name of one of a run's."""
    loss = ", which erases any checkpoints on it" if kind in ("Pod", "PersistentVolumeClaim") else ""
    return f"use another name for the run, or delete that object{loss}"


def _read_hash(manifest: Manifest) -> str:
    return str(manifest["metadata"]["annotations"][names.ANNOTATION_MANIFEST_HASH])


def _parse_count(text: object) -> int:
    try:
        return max(0, int(str(text)))
    except ValueError:
        return 0
