"""Training progress for the status, taken from the learners' polls and throttled by `status_seconds`."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, Final

from gala.crd.status_schema import MAX_CAUSE, MAX_SIMULATOR_FAILURE, LearnerStatus, RunStatus
from gala.formats import notices, worker_status
from gala.support.safe_json import count
from gala_operator import times
from gala_operator.observed import LearnerProgress
from gala_operator.reconcile.base.context import ReconcileContext
from gala_operator.reconcile.learners.learners import FAILED, WORKING, LearnerAssessment
from gala_operator.reconcile.learners.stalls import find_stall
from gala_operator.reconcile.status.claim_sizes import advise_on_size

TRAFFIC: Final = "sentBytesPerSecond"
RUN_FIELDS: Final = ("steps", "stepsPerSecond", TRAFFIC, "meanReturn", "successRate", "disagreement")
USAGE_FIELDS: Final = ("timeShares", "gpuUtilization")
LEARNER_FIELDS: Final = (
    "steps",
    "pendingSteps",
    "discardedSteps",
    "stepsPerSecond",
    TRAFFIC,
    "meanReturn",
    "staleness",
    "disagreement",
    "simulatorRestarts",
    "lastSimulatorFailure",
    *USAGE_FIELDS,
)
STARTING: Final = "starting"
"""State of a learner that has not loaded its checkpoint yet. It reports no steps, so the previous count is kept."""


@dataclass(frozen=True, kw_only=True, slots=True)
class ProgressFields:
    """The progress figures to write to the status."""

    run: Mapping[str, Any]
    """`RUN_FIELDS` and progressTime, as far as they are known."""
    learners: Mapping[int, Mapping[str, Any]]
    """`LEARNER_FIELDS` and state by rank."""
    due: datetime | None
    """Time at which withheld changes may be written."""


def collect_progress(
    ctx: ReconcileContext, learners: Sequence[LearnerAssessment], *, at_once: bool, steps: int | None = None
) -> ProgressFields:
    """Return the last status's figures while they are recent, else the current ones.

    `at_once` bypasses the throttle, for a status that is written anyway. For `steps` see `Continuity.steps`.
    """
    status, now = ctx.recorded, ctx.now
    before = {rank: ctx.entry(rank).pick(("state", *LEARNER_FIELDS)) for rank in ctx.entries}
    present = {learner.rank: {"state": learner.state, **_collect_learner_fields(ctx, learner)} for learner in learners}
    run_before = status.pick(RUN_FIELDS)
    run = (_collect_run_fields(ctx, learners, present) or run_before) | _drop_none(steps=steps)
    changed = run != run_before or any(fields != before.get(rank) for rank, fields in present.items())
    taken = status.progress_time
    if taken is not None and taken > now:
        taken = None  # written with a wrong clock
    due = None if taken is None else taken + timedelta(seconds=ctx.settings.status_seconds)
    if changed and (at_once or due is None or due <= now):
        return ProgressFields(
            run=run | ({"progressTime": times.format_time(now)} if run else {}), learners=present, due=None
        )
    kept = {}
    for rank, fields in present.items():
        last = before.get(rank, {})
        # Changes between training and waiting are throttled; any other change of state is written at once.
        is_changed = not {last.get("state"), fields["state"]} <= WORKING
        kept[rank] = {**last, "state": fields["state"]} if is_changed else last
    time = {} if taken is None else {"progressTime": times.format_time(taken)}
    return ProgressFields(run=run_before | time, learners=kept, due=due if changed else None)


def _collect_learner_fields(ctx: ReconcileContext, learner: LearnerAssessment) -> dict[str, Any]:
    progress = ctx.observed.progress.get(learner.rank)
    entry = ctx.entry(learner.rank)
    is_stalled = find_stall(ctx, learner) is not None
    idle = dict.fromkeys(("stepsPerSecond", *entry.pick([TRAFFIC])), 0.0)
    if progress is None:
        return entry.pick(LEARNER_FIELDS) | (idle if is_stalled else {})
    if progress.state == STARTING:
        return {**entry.pick(LEARNER_FIELDS), "steps": entry.steps or 0, **idle}
    active = learner.progress is not None and learner.ready and learner.state in WORKING and not is_stalled
    traffic = progress.sent_bytes_per_second
    return _drop_none(
        steps=max(0, progress.steps),
        pendingSteps=progress.pending_steps if active and progress.pending_steps else None,
        discardedSteps=progress.discarded_steps or None,
        simulatorRestarts=progress.simulator_restarts or None,
        lastSimulatorFailure=progress.last_simulator_failure[:MAX_SIMULATOR_FAILURE] or None,
        sentBytesPerSecond=_round_significant(traffic if active or traffic is None else 0.0),
        stepsPerSecond=_round(progress.steps_per_second, 1) if active else 0.0,
        meanReturn=_round(progress.mean_return, 2),
        staleness=None if progress.staleness is None else max(0, progress.staleness),
        disagreement=_round_significant(progress.disagreement),
        **_collect_usage_fields(ctx, progress, entry),
    )


def _collect_usage_fields(ctx: ReconcileContext, progress: LearnerProgress, entry: LearnerStatus) -> dict[str, Any]:
    """Return `USAGE_FIELDS` in whole percent. They change only with the steps, so that they never cause a write."""
    # Rank 0 of A3C makes no steps of its own.
    if progress.steps == entry.steps and progress.global_steps <= (ctx.recorded.steps or 0):
        return entry.pick(USAGE_FIELDS)
    measured = {} if progress.time_shares is None else progress.time_shares.to_json()
    shares = {name: _round(share, 2) for name, share in measured.items()}
    return {"timeShares": shares or None, "gpuUtilization": _round(progress.gpu_utilization, 2)}


def _collect_run_fields(
    ctx: ReconcileContext, learners: Sequence[LearnerAssessment], by_rank: Mapping[int, Mapping[str, Any]]
) -> dict[str, Any]:
    answers: list[LearnerProgress] = [
        ctx.observed.progress[learner.rank] for learner in learners if learner.rank in ctx.observed.progress
    ]
    if not answers:
        return {}
    counted = [answer.global_steps for answer in answers if answer.state != STARTING]
    distances = _values_of_active_learners("disagreement", learners, by_rank)
    rates = [answer.success_rate for answer in answers if answer.success_rate is not None]
    traffic = [fields[TRAFFIC] for fields in by_rank.values() if TRAFFIC in fields]
    return _drop_none(
        sentBytesPerSecond=_round_significant(sum(traffic)) if traffic else None,
        steps=max(0, *counted) if counted else ctx.recorded.steps or 0,
        stepsPerSecond=_round(sum(fields.get("stepsPerSecond", 0.0) for fields in by_rank.values()), 1),
        meanReturn=_round(_compute_run_return(ctx, learners, by_rank), 2),
        successRate=_round(sum(rates) / len(rates), 3) if rates else None,
        disagreement=max(distances) if distances else None,
    )


def _compute_run_return(
    ctx: ReconcileContext, learners: Sequence[LearnerAssessment], by_rank: Mapping[int, Mapping[str, Any]]
) -> float | None:
    """Return the mean of the run's last 100 episodes; while no response lists episodes, that of the learners' means."""
    remaining = [learner.rank for learner in learners if learner.state != FAILED]
    answers = (ctx.observed.progress[rank] for rank in remaining if rank in ctx.observed.progress)
    if (latest := worker_status.run_mean_return(answer.recent_returns for answer in answers)) is not None:
        return latest
    means = _values_of_active_learners("meanReturn", learners, by_rank)
    return sum(means) / len(means) if means else None


def collect_remarks(ctx: ReconcileContext, learners: Sequence[LearnerAssessment]) -> RunStatus:
    """Return the status's `network`, `mode`, `lostSteps` and `notices`. It remembers them: learners come and go."""
    answers = [answer for _, answer in sorted(ctx.observed.progress.items())]
    network = ctx.recorded.network or next((answer.network[:MAX_CAUSE] for answer in answers if answer.network), None)
    mode = next((answer.mode for answer in answers if answer.mode), ctx.recorded.mode)
    results = (ctx.observed.results, *(answer.results for answer in answers))
    of_cards = (count(each.card, worker_status.LOST_STEPS) or 0 for each in results if each and each.card)
    total = notices.describe_lost_steps(lost := max([_count_lost_steps(ctx, learners), *of_cards]))
    known = notices.read_notices({notices.MESSAGES: ctx.recorded.notices, notices.KINDS: ctx.recorded.notice_kinds})
    found = notices.write_notices(
        (
            *(notice for notice in known if notice.kind != notices.Kind.STEPS_LOST or notice in total),
            *advise_on_size(ctx),
            *(notice for answer in answers for notice in answer.notices),
            *total,
            *(notice for each in results if each and each.card for notice in notices.read_notices(each.card)),
        )
    )
    return RunStatus(
        network=network,
        mode=mode,
        lost_steps=lost or None,
        notices=found[notices.MESSAGES] or None,
        notice_kinds=found.get(notices.KINDS),
    )


def _count_lost_steps(ctx: ReconcileContext, learners: Sequence[LearnerAssessment]) -> int:
    """Return the sum of the learners' counts. It falls, as when steps arrive late, only if all have answered."""
    learners = [each for each in learners if each.rank not in ctx.plan.given_up]  # their heirs count for them
    answers = [answer for each in learners if (answer := ctx.observed.progress.get(each.rank))]
    epoch = max((answer.epoch for answer in answers), default=0)  # it decides who counts those of ranks that have left
    counts = [answer.lost_steps for answer in answers if answer.state != STARTING and answer.epoch == epoch]
    is_whole = counts and len(counts) == len(learners)
    return sum(counts) if is_whole else max(sum(counts), ctx.recorded.lost_steps or 0)


def _values_of_active_learners(
    field: str, learners: Sequence[LearnerAssessment], by_rank: Mapping[int, Mapping[str, Any]]
) -> list[float]:
    """Return a field's values without those of permanently failed learners, unless no other learner has one."""
    known = {rank: fields[field] for rank, fields in by_rank.items() if field in fields}
    left = [known[learner.rank] for learner in learners if learner.state != FAILED and learner.rank in known]
    return left or list(known.values())


def _drop_none(**fields: Any) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if value is not None}


def _round(value: float | None, digits: int) -> float | None:
    return round(float(value), digits) if value is not None and math.isfinite(value) else None


def _round_significant(value: float | None) -> float | None:
    """Round to three significant digits, since more would cause status writes for noise."""
    return float(f"{value:.3g}") if value is not None and math.isfinite(value) else None
