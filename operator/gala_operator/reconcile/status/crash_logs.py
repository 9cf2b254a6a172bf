"""`status.crashLogs`: the end of the log of each rank's last failure, which would otherwise go with its pod.

It is written together with the failure, and so before the pod is deleted.
"""

from __future__ import annotations

from gala import names
from gala.crd.status_schema import MAX_CRASH_LOGS, CrashLog, LastFailure, RunStatus
from gala.formats.pod_status import MAX_LOG
from gala_operator.reconcile.base.context import ReconcileContext


def collect_crash_logs(ctx: ReconcileContext, after: RunStatus) -> RunStatus:
    """Return the field `crashLogs`: the recorded ones and those of the failures in `after`, newest first."""
    kept = {entry.rank: entry for entry in ctx.recorded.crash_logs or ()}
    failures = [(entry.rank, entry.last_failure) for entry in after.learner_statuses]
    for rank, failure in (*failures, (None, after.results.last_failure)):
        if failure is None or (found := _read_crash(ctx, rank, failure)) is None:
            continue
        before = kept.get(rank)
        # A supervisor's termination message has less of the same log than its /status had.
        if before is None or before.time != found.time or len(before.log) < len(found.log):
            kept[rank] = found
    newest = sorted(kept.values(), key=lambda each: (-(each.time or ctx.now).timestamp(), each.rank or 0))
    return RunStatus(crash_logs=newest[:MAX_CRASH_LOGS] or None)


def _read_crash(ctx: ReconcileContext, rank: int | None, failure: LastFailure) -> CrashLog | None:
    """Return the log of a learner's or the results pod's failure; None if its pod is gone."""
    pod = ctx.pods.get(names.results_name(ctx.run.name)) if rank is None else ctx.pod_of(rank)
    if pod is None or pod.uid != failure.pod_uid or failure.time is None:
        return None
    if failure.process is None:
        log, code = "" if pod.last_learners else pod.termination_message or "", pod.exit_code
    elif rank is not None and (report := ctx.supervised(rank)) is not None and report.restarts == failure.process:
        log, code = report.log, report.exit_code
    else:
        return None
    time = failure.time.replace(microsecond=0)
    return CrashLog(rank=rank, time=time, reason=failure.reason, exit_code=code, log=log[-MAX_LOG:])
