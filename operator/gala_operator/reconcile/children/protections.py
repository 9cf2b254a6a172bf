"""A run's protections: chosen when it starts, and kept for its whole life, because all of its pods must agree on them.

The functions return the run with its protections in `status.protections`, from where the manifests read them.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from gala import names
from gala.algorithms import ALGORITHMS
from gala.crd.status_schema import HTTPS, MUTUAL_TLS, OPERATOR_ONLY, TOKEN_REQUIRED, RunStatus
from gala.spec import RunSpec
from gala_operator.observed import Observed, RunObject
from gala_operator.reconcile.base import context
from gala_operator.reconcile.base.context import ReconcileContext
from gala_operator.reconcile.children import children
from gala_operator.settings import OperatorSettings


def recall(run: RunObject, observed: Observed) -> RunObject:
    """Take the protections from the ConfigMap or a pod if the status has lost them, or is not written yet."""
    if run.recorded.protections:
        return run
    child = children.find_plan_child(run, observed)
    records = [] if child is None else [child.annotations.get(names.ANNOTATION_PROTECTIONS, "")]
    records += [pod.protections for pod in context.select_run_pods(run, observed)]
    return next((_record(run, record.split(",")) for record in records if record), run)


def choose(run: RunObject, spec: RunSpec, observed: Observed, settings: OperatorSettings) -> RunObject:
    """Choose the protections of a new run. One that an earlier operator has started stays without any."""
    if run.recorded.protections or children.has_started(run, observed):
        return run
    tls = spec.gossip.tls
    wants_tls = tls.secret_name is not None or (settings.mutual_tls if tls.enabled is None else tls.enabled)
    chosen = {
        MUTUAL_TLS: wants_tls and ALGORITHMS[spec.algorithm].supports_tls,
        OPERATOR_ONLY: True,
        TOKEN_REQUIRED: True,
        HTTPS: wants_tls,
    }
    return _record(run, [protection for protection, applies in chosen.items() if applies])


def is_secret_due(ctx: ReconcileContext) -> bool:
    """Return whether the run's Secret has to be created. It precedes the other children, so these show that it was."""
    return not ctx.pods and children.find_plan_child(ctx.run, ctx.observed) is None


def _record(run: RunObject, protections: Sequence[str]) -> RunObject:
    return replace(run, status={**run.status, **RunStatus(protections=list(protections)).to_json()})
