"""A run that was restored from a backup: it has a new uid and no status, and its objects have no owner.

It keeps the uid in their labels as its `identity`, so its pods, files and trackers need no change. That uid and the
rest of what only the status knew are written first. The objects are adopted next, and only then is the run reconciled.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from typing import Any, Final

from gala import names
from gala.crd.status_schema import PinnedStorage, RunStatus
from gala.errors import Problem, SpecError
from gala.support.safe_json import items, json_object, text
from gala_operator import manifests
from gala_operator.actions import Actions, RunEvent
from gala_operator.kinds import CLAIM, POD
from gala_operator.manifests.children import hash_for_claims
from gala_operator.observed import Observed, ObservedChild, RunObject
from gala_operator.reconcile import storage
from gala_operator.reconcile.base import context
from gala_operator.reconcile.base.conditions import Conditions
from gala_operator.reconcile.children import children
from gala_operator.reconcile.status import invalid_spec, status
from gala_operator.settings import OperatorSettings

_SUFFIXES: Final = {"ConfigMap": "-plan", CLAIM: r"-(\d+|results)", POD: r"-(\d+(-files)?|results)"}
"""What follows the run's name in the names of its objects."""


def decide_adoption(run: RunObject, observed: Observed, now: datetime) -> Actions | None:
    """Return the next step of a restore; None if there is none."""
    volumes = items(run.document, "spec", "worker", "podTemplate", "spec", "volumes")
    users = {text(volume, "persistentVolumeClaim", "claimName") for volume in volumes}
    users.add(text(run.document, "spec", "checkpoint", "volume", "claimName"))  # these claims outlive the run
    own = [
        child
        for child in observed.children
        if (child.is_orphan or child.owner_uid == run.uid) and child.run_uid and not child.deleting
        if _has_own_name(run, child.kind, child.name) and not (child.kind == CLAIM and child.name in users)
    ]
    own.sort(key=lambda child: (child.kind != "ConfigMap", child.is_orphan, child.kind != CLAIM, child.name))
    pods = [pod for pod in observed.pods if pod.is_orphan and not pod.deleting and _has_own_name(run, POD, pod.name)]
    identity = run.identity
    if not (run.recorded.original_uid or context.select_run_pods(run, observed)):
        identity = own[0].run_uid if own else (pods and pods[0].run_uid) or run.uid
    orphans = [(POD, pod.name) for pod in pods if pod.run_uid == identity]
    orphans += [(child.kind, child.name) for child in own if child.is_orphan]
    # A user may take a claim from a run that has ended, to keep it when the run is deleted.
    if (not orphans and identity == run.identity) or (run.recorded.has_ended and identity == run.uid):
        return None
    try:
        after = run.recorded if identity == run.uid else _recall(run, own) | RunStatus(original_uid=identity)
    except SpecError as error:
        return invalid_spec.reject_invalid(run, observed, now, error)
    if after.to_json() == run.recorded.to_json():
        return Actions(adopt=tuple(orphans), status=run.status, requeue_at=now)
    claims = sum(child.kind == CLAIM for child in own)
    message = f"The run adopts the objects of the earlier run {identity} (claims: {claims}, pods: {len(pods)})."
    if not (claims or pods or after.storage or after.has_ended):
        message += " Unless it has a claim of yours, its training starts over."
    if not after.state:
        table = Conditions(after, generation=run.generation, now=now)
        table.set("PodsReady", False, "Waiting", message)  # without it, kstatus would take the run for ready
        after |= status.restate(run, "Pending", message) | RunStatus(conditions=table.to_list())
    event = RunEvent(type="Normal", reason="Restored", message=message)
    return Actions(status=after.to_json(), events=(event,), requeue_at=now)


def _has_own_name(run: RunObject, kind: str, name: str) -> bool:
    return name.startswith(run.name) and bool(re.fullmatch(_SUFFIXES.get(kind, ""), name.removeprefix(run.name)))


def _recall(run: RunObject, own: Sequence[ObservedChild]) -> RunStatus:
    """Return the status with what an orphaned plan records.

    Raises: SpecError if the spec is invalid or another run's. Its author would delete the run, and the claims with it.
    """
    if run.recorded.has_ended:
        return run.recorded
    document = run.parse()
    plan = next((child for child in own if child.kind == "ConfigMap" and child.is_orphan), None)
    if plan is None:
        for claim in (child for child in own if child.kind == CLAIM and child.is_orphan):
            _require_same_run(run, claim, hash_for_claims(document), f"with the spec that made the claim {claim.name}")
        return run.recorded
    pinned = PinnedStorage.read(plan.planned_storage)
    stored = PinnedStorage(uri=pinned.uri, secret_name=pinned.secret_name) if pinned.uri else None
    after = run.recorded | RunStatus(storage=stored, conventions=None, protections=None)  # the plan has these two
    document = storage.resolve_storage(replace(run, status=after.to_json()), document, Observed(), OperatorSettings())
    _require_same_run(
        run, plan, manifests.hash_immutable_fields(document), f"with the spec in the ConfigMap {plan.name}"
    )
    final = RunStatus.read(json_object(plan.annotations.get(names.ANNOTATION_FINAL_STATUS, "").encode()))
    if not final.has_ended:
        return after
    conditions = [each.model_copy(update={"observed_generation": run.generation}) for each in final.conditions]
    return final | RunStatus(conditions=conditions, observed_generation=run.generation)


def _require_same_run(run: RunObject, child: ObservedChild, own_hash: str, how: str) -> None:
    if child.annotations.get(names.ANNOTATION_IMMUTABLE_HASH) not in (None, own_hash):
        message = "is that of an earlier run with other immutable fields, whose objects may hold its checkpoints"
        remedy = f"use another name, or create the run {how}"
        raise SpecError([Problem(path="metadata.name", value=run.name, message=message, remedy=remedy)])


def disown_foreign_pods(run: RunObject, observed: Observed) -> Observed:
    """Return the state in which pods with a restored run's labels but another owner count as an earlier run's."""
    if not run.recorded.original_uid:
        return observed
    pods = (pod if pod.is_orphan or pod.owner_uid == run.uid else replace(pod, run_uid="") for pod in observed.pods)
    return replace(observed, pods=tuple(pods))


def record_final_status(run: RunObject, observed: Observed, ended: Mapping[str, Any]) -> str | None:
    """Return `Actions.final_status`. Most details of the learners are left out, since annotations hold only 256 KiB."""
    kept = {key: value for key, value in ended.items() if key not in ("crashLogs", "lostPods", "queue")}
    kept["learnerStatuses"] = [
        {key: entry[key] for key in ("rank", "state", "pod", "steps", "failures") if key in entry}
        for entry in items(ended, "learnerStatuses")
    ]
    record, plan = json.dumps(kept, sort_keys=True, separators=(",", ":")), children.find_plan_child(run, observed)
    return None if plan is None or plan.annotations.get(names.ANNOTATION_FINAL_STATUS) == record else record
