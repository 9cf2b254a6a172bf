"""Handling of a spec that cannot be accepted: the status says why, and running pods are left alone."""

from __future__ import annotations

from datetime import datetime
from typing import Final

from gala import names
from gala.algorithms import ALGORITHMS
from gala.crd.status_schema import RunStatus
from gala.errors import SpecError
from gala.spec import GalaRun, cluster_immutable_fields
from gala_operator import manifests
from gala_operator.actions import Actions, KubernetesEvent
from gala_operator.observed import Observed, RunObject
from gala_operator.reconcile.base import conditions, context
from gala_operator.reconcile.base.conditions import Conditions
from gala_operator.reconcile.children import children
from gala_operator.reconcile.learners.learners import is_ready
from gala_operator.reconcile.status import status

INVALID: Final = "InvalidSpec"
FIELD_CHANGED: Final = "ImmutableFieldChanged"


def reject_invalid(run: RunObject, observed: Observed, now: datetime, error: SpecError) -> Actions:
    """Report every validation problem in the status."""
    problems = [str(problem) for problem in error.problems]
    more = f" (and {len(problems) - 1} more)" if len(problems) > 1 else ""
    return _reject(run, observed, now, INVALID, "\n".join(problems), f"The spec is invalid: {problems[0]}{more}")


def reject_immutable_change(
    run: RunObject, document: GalaRun, observed: Observed, now: datetime, *, suspends: bool = False
) -> Actions | None:
    """Report a forbidden change that the API server admitted; return None if there is none."""
    child = children.find_plan_child(run, observed)
    annotations = {} if child is None else child.annotations
    if annotations.get(names.ANNOTATION_IMMUTABLE_HASH) not in (None, manifests.hash_immutable_fields(document)):
        *first, last = cluster_immutable_fields()
        message = f"{', '.join(first)} and {last} are immutable; change them back, or create a new run."
        message += " It can start from this one's model with policy.pretrained."
    elif (
        annotations.get(names.ANNOTATION_COMMON_HASH) not in (None, manifests.hash_common_fields(document))
        and context.select_learner_pods(run, observed)
        and not suspends
    ):
        # A restarted worker would read different values from the others.
        is_shared = ALGORITHMS[document.spec.algorithm].shares_hyperparameters
        fields = "hyperparameters and precision, and the same code" if is_shared else "code"
        message = (
            f"all workers of {document.spec.algorithm} must have the same {fields}; undo the change, or set"
            " runPolicy.suspend, wait until the run is Suspended, make the change, and resume it."
        )
    else:
        return None
    return _reject(run, observed, now, FIELD_CHANGED, message, f"The change is refused: {message}")


def _reject(run: RunObject, observed: Observed, now: datetime, reason: str, full: str, short: str) -> Actions:
    before = run.recorded
    table = Conditions(before, generation=run.generation, now=now)
    table.set("Accepted", False, reason, full)
    # Existing learners keep running, so keep their count up to date.
    after, state, ready = before, before.state or "Pending", 0
    if asked := before.learners:
        ready = _count_ready(run, observed)
        after |= status.build_readiness(ready, asked)
        if state in ("Running", "Degraded"):
            state = "Running" if ready == asked else "Degraded"
        if ready == asked:
            table.set("PodsReady", True, "AllReady", f"{ready} of {asked} learners are ready.")
        elif not before.condition("Suspended").is_true:
            why = f"{ready} of {asked} learners are ready; lost pods are not replaced until the spec is accepted."
            table.set("PodsReady", False, reason, why)
    after |= status.restate(run, state, short) | RunStatus(conditions=table.to_list())
    was = before.condition("Accepted")
    is_changed = not was.is_false or was.message != full[: conditions.MAX_MESSAGE]
    event = KubernetesEvent(type="Warning", reason=reason, message=full)
    return Actions(status=after.to_json(), events=(event,) if is_changed else (), poll=ready > 0)


def _count_ready(run: RunObject, observed: Observed) -> int:
    """Count the ready learners. For those that share a ready pod, the last status says which are."""
    ready = {pod.name for pod in context.select_learner_pods(run, observed) if is_ready(pod)}
    shared = [entry for entry in run.recorded.learner_statuses if entry.pod]
    return sum(entry.pod in ready and entry.ready for entry in shared) if shared else len(ready)
