"""A run that was restored from a backup: it has a new uid and no status, and its objects have no owner.

It keeps the uid in their labels as its `identity`, so its pods, files and trackers need no change. That uid and the
rest of what only the status knew are written first. The objects are adopted next, and only then is the run reconciled.

Claims are adopted only together with the plan. Any other claim without an owner is one that the user has released: a
learner uses it, and it outlives the run. It is annotated, so that a later restore leaves it alone too.
"""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from typing import Any, Final

from gala import names
from gala.crd.status_schema import FinalModel, PinnedStorage, RunStatus
from gala.errors import Problem, SpecError
from gala.support.safe_json import items, json_object
from gala_operator import manifests
from gala_operator.actions import Actions, KubernetesEvent
from gala_operator.kinds import CLAIM, POD
from gala_operator.manifests.children import hash_for_claims
from gala_operator.observed import ANNOTATION_RELEASED, Observed, ObservedChild, RunObject
from gala_operator.reconcile import results, storage
from gala_operator.reconcile.base import context
from gala_operator.reconcile.base.conditions import Conditions
from gala_operator.reconcile.children import children, volumes
from gala_operator.reconcile.ended.results_serving import ALREADY_ENDED, read_end_message
from gala_operator.reconcile.status import invalid_spec, status
from gala_operator.settings import OperatorSettings

_SUFFIXES: Final = {"ConfigMap": "-plan", POD: r"-(\d+(-files)?|results)"}
"""The suffixes of the names of a run's objects other than claims."""
_ENDED: Final = "It had ended before it was restored, and does not train again."


def decide_adoption(run: RunObject, observed: Observed, now: datetime) -> Actions | None:
    """Return the next step of a restore; None if there is none."""
    claims = children.select_claims(run, observed)
    # The results claim has no training on it, so it does not make a new run the earlier one.
    own = [claim for claim in claims if claim.name != names.results_name(run.name)]
    own += [each for each in observed.children if each.kind != CLAIM and _has_own_name(run, each.kind, each.name)]
    own = [each for each in own if (each.is_orphan or each.owner_uid == run.uid) and each.run_uid and not each.deleting]
    own.sort(key=lambda child: (child.kind != "ConfigMap", child.is_orphan, child.kind != CLAIM, child.name))
    plan = next((child for child in own if child.kind == "ConfigMap" and child.is_orphan), None)
    pods = [pod for pod in observed.pods if pod.is_orphan and not pod.deleting and _has_own_name(run, POD, pod.name)]
    identity = run.identity
    if not (run.recorded.original_uid or context.select_run_pods(run, observed)):
        identity = own[0].run_uid if own else (pods and pods[0].run_uid) or run.uid
    claims = [each for each in claims if plan and each.run_uid == identity != run.uid]
    orphans = [(CLAIM, each.name) for each in claims if each.is_orphan and ANNOTATION_RELEASED not in each.annotations]
    orphans += [(POD, pod.name) for pod in pods if pod.run_uid == identity]
    orphans += [(child.kind, child.name) for child in own if child.is_orphan and child.kind != CLAIM]
    if (not orphans and identity == run.identity) or (run.recorded.has_ended and identity == run.uid):
        return None
    try:
        after = run.recorded if identity == run.uid else _recall(run, own, plan, now) | RunStatus(original_uid=identity)
    except SpecError as error:
        return invalid_spec.reject_invalid(run, observed, now, error)
    if after.to_json() == run.recorded.to_json():
        if any(claim.owner_uid not in (None, run.uid) for claim in claims):
            return Actions(status=run.status)  # the cache has yet to show that it is an orphan too, or is deleted
        return Actions(adopt=tuple(orphans), status=run.status, requeue_at=now)
    adopted = [name for kind, name in orphans if kind == CLAIM]
    message = f"The run adopts the objects of the earlier run {identity} (claims: {len(adopted)}, pods: {len(pods)})."
    if released := sorted(children.select_released_claims(run, observed).keys() - adopted):
        message += f" Released claims outlive it: {', '.join(released[:8])}."
    if after.has_ended:
        message += f" {after.message}" + f" {_ENDED}" * (_ENDED not in after.message)
    elif not (adopted or released or pods or after.storage):
        message += " Unless it has a claim of yours, its training starts over."
    if not after.state:
        table = Conditions(after, generation=run.generation, now=now)
        table.set("PodsReady", False, "Waiting", message)  # without it, kstatus would take the run for ready
        after |= status.restate(run, "Pending", message) | RunStatus(conditions=table.to_list())
    event = KubernetesEvent(type="Warning" if after.state == "Failed" else "Normal", reason="Restored", message=message)
    return Actions(status=after.to_json(), events=(event,), requeue_at=now)


def list_unmarked_claims(run: RunObject, observed: Observed) -> tuple[str, ...]:
    """Return `Actions.mark_released`. While the plan has another owner, a restore may still be under way."""
    plans = (each for each in observed.children if (each.kind, each.name) == ("ConfigMap", names.plan_name(run.name)))
    if run.deleting or any(plan.owner_uid != run.uid for plan in plans):
        return ()
    released = children.select_released_claims(run, observed)
    return tuple(name for name, claim in released.items() if ANNOTATION_RELEASED not in claim.annotations)


def _has_own_name(run: RunObject, kind: str, name: str) -> bool:
    return name.startswith(run.name) and bool(re.fullmatch(_SUFFIXES.get(kind, ""), name.removeprefix(run.name)))


def _recall(run: RunObject, own: Sequence[ObservedChild], plan: ObservedChild | None, now: datetime) -> RunStatus:
    """Return the status with what an orphaned plan records.

    Raises: SpecError if the spec is invalid or another run's. Its author would delete the run, and the claims with it.
    """
    if run.recorded.has_ended:
        with contextlib.suppress(SpecError):
            return _judge_again(run, run.recorded, plan, now) if plan else run.recorded
        return run.recorded
    document = run.parse()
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
    return _judge_again(run, final, plan, now) if final.has_ended else after


def _judge_again(run: RunObject, final: RunStatus, plan: ObservedChild, now: datetime) -> RunStatus:
    """Return the status of a run that had ended: it trains no more, and its present spec decides its outcome."""
    run = replace(run, status=(final | RunStatus(original_uid=plan.run_uid)).to_json())
    observed = Observed(children=(replace(plan, owner_uid=run.uid),))
    document = storage.resolve_storage(run, run.parse(), observed, OperatorSettings())
    document = volumes.resolve_volume(run, document, observed)
    table = Conditions(final, generation=run.generation, now=now)
    table.set("Accepted", True, "Valid", "The spec is valid.")
    note = ""
    present = manifests.hash_plan(children.compute_plan(run, document, observed))
    if plan.annotations.get(names.ANNOTATION_PLAN_HASH, present) != present:
        note = f"{_ENDED} Its changed spec is not run; a run of another name can start from its model with "
        note += "policy.pretrained."
        table.set("Accepted", True, ALREADY_ENDED, note)
    state, message = final.state, read_end_message(run)
    if (model := final.final_model) is not None:
        # The status of 0.6.0 has this score only in its message.
        if model.checked_mean_return is None and (found := re.search(r"cut off it is (-?\d[\d.e+-]*),", message)):
            model |= FinalModel(checked_mean_return=float(found[1]))
        outcome = results.judge_model(model, document.spec.evaluation)
        if not (outcome.succeeded and state == "Succeeded"):
            state, message = "Succeeded" if outcome.succeeded else "Failed", outcome.message
            status.set_outcome(table, outcome)
    return final | status.restate(run, state, f"{message} {note}".strip()) | RunStatus(conditions=table.to_list())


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
