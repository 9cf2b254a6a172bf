"""The reconcile decision: a pure function from a run's observed state to `Actions`.

The controller calls `decide` on every change that concerns a run and at every requested requeue time. All state that
must outlive a reconcile is in the cluster, in the run's status and children. A reconcile may therefore be repeated, run
late or see a stale cache, and the operator may restart at any point:

- Names are fixed, so an object that is not yet in the cache is not created twice (409 counts as success).
- A pod is deleted by uid, and only if it has terminated, its rank has left the plan, the run stops, its node or
  claim is lost, it finds no node but those that it avoids, it waits in a queue for what the run no longer needs, or
  the run cannot get the other pods that it needs.
- A failure is written to the status before its pod is deleted, so it counts exactly once.
- The default storage is written to the status before any child is created.
- A terminal state is written to the status before any cleanup, and never changes.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from functools import partial

from gala import names
from gala.algorithms import REASONS_FOR_SAC, SECOND_CHOICE
from gala.crd.status_schema import RunStatus
from gala.errors import SpecError
from gala.placement import pods
from gala.spec import find_cluster_problems, find_local_references
from gala.support.safe_json import text
from gala_operator import manifests
from gala_operator.actions import Actions, AnnotatePod, DeletePod, Manifest, plan_deletions
from gala_operator.manifests import defaults
from gala_operator.manifests.children import build_plan_config_map
from gala_operator.manifests.pod_groups import PodGroup, build_pod_group, build_remainder_group
from gala_operator.observed import Observed, RunObject
from gala_operator.reconcile import restore, results, storage
from gala_operator.reconcile.base import context, lost_nodes, pod_diagnosis
from gala_operator.reconcile.base.context import ReconcileContext
from gala_operator.reconcile.children import children, protections, volumes
from gala_operator.reconcile.ended import cleanup, results_serving
from gala_operator.reconcile.learners import (
    copies,
    eviction,
    failed_nodes,
    gang,
    learners,
    lost_claims,
    queueing,
    ring,
    shared_pods,
    unbound_claims,
)
from gala_operator.reconcile.learners.learners import FAILED, LearnerAssessment
from gala_operator.reconcile.results import FinishState, RunOutcome
from gala_operator.reconcile.status import events, invalid_spec, status
from gala_operator.settings import OperatorSettings


def decide(run: RunObject, observed: Observed, now: datetime, settings: OperatorSettings) -> Actions:
    """Return the actions that bring a run closer to its spec.

    Args:
        run: the GalaRun as last seen.
        observed: its pods, other children and polled progress.
        now: the current time, timezone-aware.
        settings: the operator's settings.
    """
    run, observed = defaults.with_metadata(run, settings), restore.disown_foreign_pods(run, observed)
    if not run.deleting and (adoption := restore.decide_adoption(run, observed, now)) is not None:
        return adoption
    actions = _decide_by_state(protections.recall(run, observed), observed, now, settings)
    actions = replace(actions, mark_released=restore.list_unmarked_claims(run, observed))
    if (group := build_remainder_group(run, actions.create, settings)) is None:
        return actions
    create = tuple(map(group.add_to, actions.create))
    return replace(actions, create=create, pod_groups=(*actions.pod_groups, group.manifest))


def _decide_by_state(run: RunObject, observed: Observed, now: datetime, settings: OperatorSettings) -> Actions:
    if run.deleting:
        return cleanup.decide_deleted(run, observed, now)
    if run.recorded.has_ended:
        actions = cleanup.decide_cleanup(run, observed, now, settings)
        closings = queueing.plan_closings(context.select_learner_pods(run, observed))
        record = restore.record_final_status(run, observed, actions.status)
        return replace(actions, annotate=(*actions.annotate, *closings), final_status=record)
    try:
        document = children.keep_started_batch(run, run.parse(), observed)
        document = storage.resolve_storage(run, document, observed, settings)
        run = volumes.record_default(run, observed)
        # These checks may be stricter than those that admitted a run which is already training.
        has_started = run.recorded.epoch is not None or bool(context.select_run_pods(run, observed))
        problems = [] if has_started else find_cluster_problems(document)
        # A later `kubectl apply` may drop the bundle.
        if problems := [*problems, *find_local_references(document)]:
            raise SpecError(problems)
        document = volumes.resolve_volume(run, document, observed)
        run = protections.choose(run, document.spec, observed, settings)
        ctx = ReconcileContext(
            run=run,
            document=document,
            plan=children.compute_plan(run, document, observed),
            observed=observed,
            now=now,
            settings=settings,
            pods={pod.name: pod for pod in context.select_run_pods(run, observed)},
            entries=run.recorded.learners_by_rank(),
            has_trained=context.has_trained(run, observed),
            early_end=children.find_early_end(run, document, observed),
        )
        ctx = replace(ctx, refused_suspension=copies.refuse_suspension(ctx))
        if _has_reason_for_sac(ctx):
            return _start_over_with_sac(ctx)
        suspends = document.spec.run_policy.suspend and not ctx.refused_suspension
        if refusal := invalid_spec.reject_immutable_change(run, document, observed, now, suspends=suspends):
            return refusal
        if suspends:
            return _decide_suspended(replace(ctx, losses=lost_nodes.assess_losses(run, observed, now)))
        ctx = _postpone_scale_down(ctx)
        holds_only_copy = partial(copies.holds_only_copy, ctx)
        losses = lost_nodes.assess_losses(run, observed, now, holds_only_copy=holds_only_copy, is_polled=True)
        ctx = replace(ctx, losses=unbound_claims.assess_claims(ctx, lost_claims.assess_claims(ctx, losses)))
        wanted = manifests.build_children(ctx.document, run, ctx.plan, settings, num_failed=ctx.num_failed)
    except SpecError as error:
        return invalid_spec.reject_invalid(run, observed, now, error)
    if storage.is_unpinned(ctx):
        # If the status write were lost after children had been made, the run would seem to have started without it.
        return Actions(status=status.build_pinning_status(ctx).to_json(), requeue_at=now)
    return _decide_active(ctx, children.diff_children(wanted, run, observed))


def _postpone_scale_down(ctx: ReconcileContext) -> ReconcileContext:
    """Keep a learner with the only copy in the plan, since it would leave by itself otherwise."""
    if not (kept := copies.count_kept_learners(ctx)):
        return ctx
    document = ctx.document.model_copy(update={"spec": ctx.spec.model_copy(update={"learners": kept})})
    plan = children.compute_plan(ctx.run, document, ctx.observed)
    return replace(ctx, document=document, plan=plan, postponed_learners=ctx.spec.learners)


def _has_reason_for_sac(ctx: ReconcileContext) -> bool:
    """Return whether a learner of a new run has refused an algorithm that the document does not name."""
    said = [pod.termination_message or "" for pod in ctx.pods.values()]
    said += [report.message for report in map(ctx.supervised, ctx.plan.ranks) if report]
    has_refused = any(refusal in each for refusal in REASONS_FOR_SAC for each in said)
    return has_refused and not (ctx.has_trained or text(ctx.run.document, "spec", "algorithm"))


def _start_over_with_sac(ctx: ReconcileContext) -> Actions:
    """Record the algorithm, and then replace the plan and the pods. At a new epoch, learners would wait for a state."""
    if ctx.spec.algorithm != SECOND_CHOICE:
        return Actions(status=(ctx.recorded | RunStatus(algorithm=SECOND_CHOICE)).to_json(), requeue_at=ctx.now)
    plan = build_plan_config_map(ctx.document, ctx.run, replace(ctx.plan, epoch=ctx.recorded.epoch or 0))
    return Actions(apply=(plan,), delete=plan_deletions(ctx.pods.values()), status=ctx.run.status)


def _decide_suspended(ctx: ReconcileContext) -> Actions:
    after = status.build_suspended_status(ctx)
    due = (pod_diagnosis.next_diagnosis_time(ctx.pods.values(), ctx.now), *ctx.losses.due)
    return Actions(
        delete=ctx.losses.add_deletions(plan_deletions(ctx.pods.values())),
        status=after.to_json(),
        events=events.derive_events(ctx.recorded, after),
        requeue_at=_find_next(ctx, due),
    )


def _decide_active(ctx: ReconcileContext, diff: children.ChildrenDiff) -> Actions:
    """Return the actions for a valid run that is neither suspended nor ended: assess it, write its status, and plan."""
    assess_learner = shared_pods.assess_learner if ctx.is_shared else learners.assess_learner
    ranks = [failed_nodes.with_failed_nodes(ctx, assess_learner(ctx, rank, diff)) for rank in range(ctx.spec.learners)]
    finish = results.assess_finish(ctx, ranks)
    if finish is not None:
        ranks = [learners.disable_replacement(learner) for learner in ranks]
    outcome = _find_outcome(ctx, ranks, finish)
    release = gang.assess_gang(ctx, ranks) if finish is None and outcome is None else gang.GangDecision()
    ranks = release.hold_back(ranks)

    ring_condition = ring.assess_ring(ctx, ranks)
    after, numbers_due = status.build_active_status(ctx, ranks, ring_condition, finish, outcome, diff.conflict)
    after |= RunStatus(gang=release.status, queue=queueing.assess_waiting_time(ctx))
    run_events = events.derive_events(ctx.recorded, after, ranks)
    if outcome is not None:
        return replace(_plan_end(ctx, after), events=run_events)

    planned = _plan_training(ctx, ranks, release) if finish is None else _plan_finishing(ctx, finish, diff)
    due = [planned.requeue_at, numbers_due, queueing.compute_deadline(ctx), *ctx.losses.due]
    due.append(pod_diagnosis.next_diagnosis_time(ctx.pods.values(), ctx.now))
    due += [pod.created + context.ADMISSION_DELAY for pod in ctx.pods.values() if pod.gates]
    due += [pod.created + results.START_TIMEOUT for pod in ctx.pods.values() if pod.rank is None and pod.waiting_reason]
    if diff.conflict is not None or diff.claims:
        due.append(ctx.now + timedelta(seconds=5))
    return replace(
        planned,
        create_secret=protections.is_secret_due(ctx),
        apply=tuple(filter(release.allows, _select_children(ctx, diff, planned.create))),
        delete=ctx.losses.add_deletions(planned.delete),
        delete_claims=tuple(dict.fromkeys((*ctx.losses.delete_claims, *release.delete_claims))),
        annotate=(
            *_plan_epoch_annotations(ctx),
            *eviction.plan_marks(ctx, ranks, after.results.host),
            *queueing.close_failed_groups(ranks),
        ),
        status=after.to_json(),
        events=run_events,
        requeue_at=_find_next(ctx, due),
        poll=any(pod.phase == "Running" and not pod.deleting for pod in ctx.pods.values()),
    )


def _plan_training(ctx: ReconcileContext, ranks: list[LearnerAssessment], release: gang.GangDecision) -> Actions:
    """Create, replace and stop the learners."""
    group = build_pod_group(ctx.run, ctx.plan, ctx.pods.values(), ctx.settings)
    queued = queueing.plan_groups(ctx, ranks)
    create = tuple(queued.add_to(pod if group is None else group.add_to(pod)) for pod in _plan_creations(ctx, ranks))
    stranded, stranded_at = ring.find_stranded(ctx, ranks)
    delete, requests = shared_pods.plan_stops(ctx, stranded)
    return Actions(
        pod_groups=(group.manifest,) if group is not None and _is_group_due(ctx, group, create) else (),
        create=create,
        delete=(*_plan_deletions(ctx, ranks), *delete, *release.delete, *plan_deletions(queued.outdated)),
        requests=(*requests, *shared_pods.plan_commands(ranks)),
        requeue_at=_find_next(ctx, [stranded_at, release.requeue_at, *(learner.requeue_at for learner in ranks)]),
        retries_refusal=release.requeue_at is not None,
    )


def _plan_finishing(ctx: ReconcileContext, finish: FinishState, diff: children.ChildrenDiff) -> Actions:
    """Have the final model made."""
    return Actions(
        create=() if names.results_name(ctx.run.name) in diff.claims else finish.create,
        delete=finish.delete,
        requests=finish.requests,
        requeue_at=finish.requeue_at,
    )


def _plan_end(ctx: ReconcileContext, after: RunStatus) -> Actions:
    """Write the terminal state, and nothing else: the cleanup follows in the next reconcile."""
    ended = replace(ctx.run, status=after.to_json())
    served = results_serving.assess_serving(ended, ctx.observed, ctx.now, ctx.settings)
    after = results_serving.with_availability(after, served, generation=ctx.run.generation, now=ctx.now)
    return Actions(status=after.to_json(), requeue_at=ctx.now + timedelta(seconds=1))


def _select_children(
    ctx: ReconcileContext, diff: children.ChildrenDiff, create: Sequence[Manifest]
) -> tuple[Manifest, ...]:
    """Return the children to apply. The results claim waits for its pod, or it would use quota that a learner needs."""
    results_name = names.results_name(ctx.run.name)
    needs_claim = any(manifest["metadata"]["name"] == results_name for manifest in create)
    if (waiting := ctx.pods.get(results_name)) is not None and waiting.claim == results_name:  # the user deleted it
        needs_claim |= not waiting.deleting
    return tuple(each for each in diff.apply if needs_claim or each["metadata"]["name"] != results_name)


def _find_next(ctx: ReconcileContext, due: Iterable[datetime | None]) -> datetime | None:
    return min((at for at in due if at is not None and at > ctx.now), default=None)


def _find_outcome(
    ctx: ReconcileContext, ranks: list[LearnerAssessment], finish: FinishState | None
) -> RunOutcome | None:
    if finish is not None and finish.outcome is not None:
        return finish.outcome
    deadline = queueing.compute_deadline(ctx)
    # A model that waits for the storage would be lost with the run's end.
    if deadline is not None and deadline <= ctx.now and not (finish is not None and finish.is_storing):
        seconds = ctx.spec.run_policy.active_deadline_seconds
        message = f"The run was active for longer than runPolicy.activeDeadlineSeconds, {seconds} s."
        return RunOutcome(succeeded=False, reason="DeadlineExceeded", message=message)
    lost = ring.find_failed_essential(ctx, ranks)
    if finish is None and lost is not None and lost.problem is not None:
        message = f"{lost.problem.message}; the others cannot continue without it"
        return RunOutcome(succeeded=False, reason=ring.ESSENTIAL_FAILED, message=message)
    left = sum(learner.state != FAILED for learner in ranks)
    shortage = ctx.plan.describe_shortage(left)
    if finish is None and shortage:
        last = status.select_problem(ranks)
        why = f"; {last.message}" if last is not None else ""
        message = f"{left} of {len(ranks)} learners are left, {shortage}{why}"
        return RunOutcome(succeeded=False, reason="TooFewLearners", message=message)
    return None


def _plan_creations(ctx: ReconcileContext, ranks: Sequence[LearnerAssessment]) -> tuple[Manifest, ...]:
    """Return the missing learner pods. A shared pod is created as soon as one of its learners is due."""
    groups = ([ranks[rank] for rank in pods.ranks_in_pod(ctx.spec, first)] for first in pods.first_ranks(ctx.spec))
    return tuple(_build_pod(ctx, members) for members in groups if any(learner.create for learner in members))


def _build_pod(ctx: ReconcileContext, members: Sequence[LearnerAssessment]) -> Manifest:
    pod = manifests.build_learner_pod(
        ctx.document,
        ctx.run,
        ctx.plan,
        members[0].rank,
        attempt=min(learner.history.failures for learner in members),
        created=ctx.losses.start_time(ctx.pod_name(members[0].rank), ctx.now),
        settings=ctx.settings,
        failures=shared_pods.encode_failures(ctx, members),
        has_trained=ctx.has_trained,
    )
    return failed_nodes.avoid_failed_nodes(pod, members)


def _is_group_due(ctx: ReconcileContext, group: PodGroup, create: Sequence[Manifest]) -> bool:
    """Return whether to apply the PodGroup, which is not observed: a member needs it, or its size may have changed."""
    is_needed = any(pod["metadata"]["name"] in group.members for pod in create) or any(
        pod.name in group.members and pod.scheduling_problem is not None for pod in ctx.pods.values()
    )
    return is_needed or ctx.recorded.observed_generation != ctx.run.generation or ctx.recorded.refusal is not None


def _plan_deletions(ctx: ReconcileContext, ranks: Sequence[LearnerAssessment]) -> tuple[DeletePod, ...]:
    """Return deletions of the pods that have terminated and are to be replaced, or have left the plan."""
    planned = {ctx.pod_name(learner.rank) for learner in ranks}
    surplus = [pod for pod in ctx.pods.values() if pod.name not in planned]
    return plan_deletions((*(learner.pod for learner in ranks if learner.delete), *surplus))


def _plan_epoch_annotations(ctx: ReconcileContext) -> tuple[AnnotatePod, ...]:
    """Annotate pods that have an older plan epoch, which makes their kubelets refresh the mounted plan at once."""
    epoch = ctx.plan.epoch
    return tuple(
        AnnotatePod(name=pod.name, uid=pod.uid, annotations={names.ANNOTATION_PLAN_EPOCH: str(epoch)})
        for pod in map(ctx.pod_of, pods.first_ranks(ctx.spec))
        if pod is not None and not pod.deleting and pod.phase in ("Pending", "Running") and pod.plan_epoch < epoch
    )
