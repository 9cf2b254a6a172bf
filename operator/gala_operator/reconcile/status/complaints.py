"""The learners' complaints and notices, whatever their kinds, in the status, its conditions and Events.

Only some learners are polled at a time, so the status remembers each rank's complaints until it answers again. They
outlast its process, and then explain a rollback.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from gala.crd.status_schema import Complaint, RunStatus
from gala.formats import notices
from gala.formats.complaints import CHECKPOINT_FAILED, MAX_COMPLAINTS, SIMULATOR_NOT_READY
from gala.formats.notices import GENERAL, MAX_MESSAGE_LENGTH, Notice
from gala.processes.restarts import GIL_ADVICE
from gala.spec.pod.worker import PodTemplate
from gala_operator.actions import KubernetesEvent
from gala_operator.observed import ObservedPod
from gala_operator.reconcile.base.conditions import Conditions
from gala_operator.reconcile.base.context import ReconcileContext
from gala_operator.reconcile.base.failure_policy import MAX_MESSAGE
from gala_operator.reconcile.base.pod_diagnosis import SIDECAR_FAILED
from gala_operator.reconcile.learners.learners import FAILED, LearnerAssessment
from gala_operator.reconcile.status.sidecars import collect_sidecar_complaints

RECOVERED: Final = "LearnersRecovered"
"""Reason of LearnersHealthy=True, and of its Event."""
_UNSAVED_EXIT_CODES: Final = (1, 137)
"""Those of a stopped learner that could not write its checkpoint, or was killed before it had."""


def collect_complaints(ctx: ReconcileContext, learners: Sequence[LearnerAssessment]) -> list[Complaint]:
    """Return the complaints of an active run."""
    reports = {
        each.rank: () if each.progress is None else each.progress.complaints
        for each in learners
        if each.state == FAILED
        or (each.progress is not None and (each.progress.state != "starting" or each.progress.complaints))
    }
    found = [*collect_sidecar_complaints(ctx), *_merge(ctx, reports, replaces=True)]
    return sorted(found, key=lambda each: each.kind != CHECKPOINT_FAILED)[:MAX_COMPLAINTS]


def collect_stop_complaints(ctx: ReconcileContext) -> list[Complaint]:
    """Return the complaints of a run that is being suspended. Its learners are not polled, but have exit codes."""
    reports = {
        rank: [Notice(CHECKPOINT_FAILED, _describe_unsaved_exit(ctx, pod))]
        for rank in ctx.plan.stateful_ranks
        if (pod := ctx.pod_of(rank)) is not None and pod.deleting and pod.exit_code in _UNSAVED_EXIT_CODES
    }
    return _merge(ctx, reports, replaces=False)


def _describe_unsaved_exit(ctx: ReconcileContext, pod: ObservedPod) -> str:
    cause = f"stopped without a checkpoint (exit code {pod.exit_code})"
    if pod.exit_code == 1:
        return cause
    if pod.termination_reason == "OOMKilled":
        return f"{cause}: it ran out of memory"
    grace = (ctx.spec.worker.pod_template or PodTemplate()).spec.termination_grace_period_seconds
    return f"was killed before it had stopped (exit code {pod.exit_code}; the grace period is {grace} s); {GIL_ADVICE}"


def _merge(ctx: ReconcileContext, reports: Mapping[int, Sequence[Notice]], *, replaces: bool) -> list[Complaint]:
    """Add the ranks' reports to the recorded complaints, or with `replaces` put them in place of those ranks'."""
    kept = set(ctx.plan.ranks).difference(reports if replaces else ())
    ranks = {each.kind: kept.intersection(each.ranks) for each in ctx.recorded.complaints or ()}
    messages = {each.kind: each.message for each in ctx.recorded.complaints or ()}
    for rank in sorted(reports, reverse=True):
        for kind, message in reports[rank]:
            ranks.setdefault(kind, set()).add(rank)
            if replaces or kind not in messages:
                messages[kind] = f"{ctx.learner_name(rank)}: {message}"[:MAX_MESSAGE_LENGTH]
    ranks.pop(SIDECAR_FAILED, None)  # the pods show it, so it need not be remembered
    kinds = sorted(filter(ranks.get, ranks), key=lambda kind: (kind != CHECKPOINT_FAILED, kind))
    return [Complaint(kind=kind, message=messages[kind], ranks=sorted(ranks[kind])) for kind in kinds[:MAX_COMPLAINTS]]


def with_complaints(ctx: ReconcileContext, status: RunStatus, complaints: list[Complaint]) -> RunStatus:
    """Return a new status with the complaints, and with the conditions for them and for its notices."""
    table, message = Conditions(status, generation=ctx.run.generation, now=ctx.now), status.message
    if complaints:
        table.set("LearnersHealthy", False, complaints[0].kind, " ".join(each.describe() for each in complaints))
        if (
            status.ready_learners or complaints[0].kind in (SIMULATOR_NOT_READY, SIDECAR_FAILED)
        ) and not status.has_ended:
            message = f"{message.removesuffix('.')}. {complaints[0].describe()}"[:MAX_MESSAGE]
    elif status.condition("LearnersHealthy").type:
        table.set("LearnersHealthy", True, RECOVERED, "No learner complains any more.")
    if found := _read_notices(status):
        more = f" ({len(found) - 1} more in status.notices)" if len(found) > 1 else ""
        table.set("NoticesReported", True, _name_reason(found[-1]), found[-1].message + more)
    return status | RunStatus(message=message, complaints=complaints or None, conditions=table.to_list())


def derive_complaint_events(before: RunStatus, after: RunStatus) -> Iterator[KubernetesEvent]:
    """Yield an Event for each new kind of complaint, state of a sidecar and notice, and for the end of complaints."""
    known = {each.kind: each.message for each in before.complaints or ()}
    for complaint in after.complaints or ():
        if complaint.kind not in known or (
            complaint.kind == SIDECAR_FAILED and complaint.message != known[SIDECAR_FAILED]
        ):
            yield KubernetesEvent(type="Warning", reason=complaint.kind, message=complaint.describe())
    if known and not after.complaints:
        yield KubernetesEvent(type="Normal", reason=RECOVERED, message=after.condition("LearnersHealthy").message)
    shown = _read_notices(before)
    for notice in _read_notices(after):
        if notice not in shown:
            yield KubernetesEvent(type="Warning", reason=_name_reason(notice), message=notice.message)


def _read_notices(status: RunStatus) -> tuple[Notice, ...]:
    return notices.read_notices(status.pick((notices.MESSAGES, notices.KINDS)))


def _name_reason(notice: Notice) -> str:
    return "Notice" if notice.kind == GENERAL else notice.kind
