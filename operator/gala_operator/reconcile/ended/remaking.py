"""Making the final model again after the end, when the claim that holds it is bound to a lost node.

The results pod mounts a learner's claim instead, the *source*. Small pods serve the other learners' claims under the
learners' DNS names, so it collects and averages the models as it did the first time. Nothing is deleted: the lost claim
stays the model's place in the status until the new model exists.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from typing import Final

from gala import names
from gala.crd.status_schema import FinalModel, LostPod
from gala.placement import pods
from gala.spec import RunSpec
from gala_operator.observed import Observed, RunObject
from gala_operator.reconcile.base import context, lost_nodes
from gala_operator.reconcile.base.lost_nodes import NodeLosses
from gala_operator.reconcile.learners import lost_claims

MADE_AGAIN: Final = "ResultMadeAgain"
"""Reason of the Event that says that the new model exists."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Remake:
    """The choice of the claim on which the final model is made again."""

    source: str | None = None
    """None while the model's own claim is in use."""
    survivors: tuple[int, ...] = ()
    """First ranks of the pods whose claims hold averaged models and are not known to be lost."""
    due: datetime | None = None
    """Time at which the next claim is tried, if the results pod is still not scheduled."""


def choose_source(run: RunObject, spec: RunSpec, observed: Observed, losses: NodeLosses, now: datetime) -> Remake:
    """Try the model's own claim, then each survivor's in turn, and after a long wait start again."""
    model, source = run.recorded.final_model or FinalModel(), run.recorded.results.remake_claim
    own, patience = lost_claims.find_claim(run, observed, model.claim_name), lost_nodes.read_patience(run)
    if own is None or patience is None:
        return Remake()
    by_name = {pod.name: pod for pod in context.select_run_pods(run, observed)}
    dead_nodes = {record.node for record in losses.records.values() if record.node is not None}
    survivors: dict[str, int] = {}
    for first in sorted({pods.first_rank(spec, rank) for rank in model.averaged or () if rank < spec.learners}):
        name = names.learner_name(run.name, first)
        learner, claim = by_name.get(name), lost_claims.find_claim(run, observed, name)
        is_usable = learner is None or (learner.has_exited and learner.claim == name and learner.node not in dead_nodes)
        if claim is not None and claim is not own and is_usable and not losses.is_lost(name):
            survivors[name] = first
    pod, answer, due = by_name.get(names.results_name(run.name)), observed.results, None
    order = list(survivors)
    following = next(iter(order[order.index(source) + 1 :] if source in order else order), None)
    if source is not None and source not in order:
        source = following
    elif pod is None or pod.deleting:
        pass
    elif pod.claim == own.name and pod.node is not None and pod.name not in losses.problems:
        source = None  # its node is back
    elif pod.claim != (source or own.name):
        pass
    elif source is not None and answer is not None and (answer.pod_uid, answer.state) == (pod.uid, "failed"):
        source = following or source
    elif lost_claims.is_bound_elsewhere(pod) and source is not None:
        due = pod.created + (patience if following else max(patience, lost_claims.DOUBT_DELAY))
    elif lost_claims.is_bound_elsewhere(pod) and following is not None:
        record = losses.records.get(own.name) or losses.records.get(pod.name) or LostPod.empty()
        due = lost_claims.find_due_time(pod, own, record, patience)
    if due is not None and due <= now:
        source, due = following, None
    return Remake(source=source, survivors=tuple(survivors.values()), due=due)
