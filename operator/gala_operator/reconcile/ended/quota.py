"""Contention for a namespace's quota or queue: the runs that wait, and the ended runs' pods that block them.

While a run waits, the ended runs give up the pods that serve their models; see `results_serving`.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from datetime import datetime, timedelta
from typing import Any, Final

from gala.crd.status_schema import SERVED, CopyFailure, FinalModel, QueueStatus, ResultArchive, ResultsStatus, RunStatus
from gala_operator import times
from gala_operator.observed import ObservedPod, RunObject
from gala_operator.reconcile.base import conditions
from gala_operator.reconcile.status.status import MAX_MESSAGE

TOO_LARGE: Final = "TooLarge"
"""Reason of a `CopyFailure` that is not retried."""
UNREADABLE: Final = "Unreadable"
"""Reason of a `CopyFailure` that usually passes, as when the kubelet has yet to mount the operator's token."""
NO_ROOM: Final = "NoRoom"
"""Reason of a `CopyFailure` that lasts until other runs are deleted."""
UNREADABLE_RETRY: Final = timedelta(seconds=5)
REFUSED_RETRY: Final = timedelta(minutes=1)
_POD_QUOTA: Final = re.compile(
    r"exceeded quota: \S+ requested: (\S*,)?(count/|requests\.|limits\.)?(pods|cpu|memory|ephemeral-storage)="
)
"""Matches a refusal for a resource that a results pod uses. `requested` lists only the exceeded resources."""


def is_waiting(status: RunStatus) -> bool:
    """Return whether a run that has not ended lacks quota that a results pod uses, or has released its pods for it."""
    cause = conditions.get_refusal(status) or (status.gang and status.gang.cause) or ""
    return not status.has_ended and bool(_POD_QUOTA.search(cause))


def is_blocked(status: RunStatus) -> bool:
    """Return whether a run `is_waiting`, or waits in a queue."""
    return is_waiting(status) or (not status.has_ended and QueueStatus.read(status.queue).waiting_time is not None)


def is_wanted(run: RunObject, pods: Iterable[ObservedPod], neighbours: Iterable[RunObject]) -> bool:
    """Return whether another run waits for what the ended run's results pod uses, or would use if it came back."""
    results = [pod for pod in pods if pod.rank is None and pod.run_uid == run.identity and not pod.deleting]
    was_given_up = not results and run.recorded.results.copy_failure is not None
    waits = is_blocked if was_given_up or any(pod.is_queue_managed for pod in results) else is_waiting
    return any(waits(other.recorded) for other in neighbours)


def count_parts(status: RunStatus) -> int:
    """Return the number of objects that hold a run's results."""
    archive = status.final_model and status.final_model.archive
    return len(archive.secrets or archive.config_maps or ()) if archive else 0


def next_copy_time(failure: CopyFailure | None, now: datetime) -> datetime | None:
    """Return the time of the next attempt to copy the results; None if there is none."""
    if failure is None:
        return now
    delay = UNREADABLE_RETRY if failure.reason == UNREADABLE else REFUSED_RETRY
    return None if failure.reason == TOO_LARGE else times.not_after(failure.time, now) + delay


def with_copy(status: Mapping[str, Any], outcome: ResultArchive | CopyFailure) -> dict[str, Any]:
    """Return the JSON of a status with the outcome of a copy."""
    before = RunStatus.read(status)
    if isinstance(outcome, CopyFailure):
        return (before | RunStatus(results=before.results | ResultsStatus(copy_failure=outcome))).to_json()
    model = (before.final_model or FinalModel()) | FinalModel(archive=outcome)
    return (before | RunStatus(final_model=model, results=before.results | ResultsStatus(copy_failure=None))).to_json()


def with_holders(status: Mapping[str, Any], neighbours: Iterable[RunObject]) -> Mapping[str, Any]:
    """Return the JSON of a status whose message, if the run waits, names a pod that an ended run cannot give up."""
    if not any(map(status.get, ("refusal", "gang", "queue"))) or not is_blocked(RunStatus.read(status)):
        return status
    holders = [
        (run.name, (model.location or "").removeprefix("pod/"), failure.message)
        for run in neighbours
        if (failure := run.recorded.results.copy_failure) and (model := run.recorded.final_model)
        if run.recorded.condition("ModelAvailable").reason == SERVED and not run.deleting
    ]
    if not holders:
        return status
    name, pod, cause = min(holders)
    others = f", like those of {len(holders) - 1} more" if len(holders) > 1 else ""
    note = (
        f"Pod {pod} of the ended run {name} counts against the quota{others}: fetch that run and delete it with "
        f"its checkpoints, or give runs spec.storage. Its results cannot be copied to Secrets: {cause}"
    )[: MAX_MESSAGE // 2]
    return {**status, "message": f"{status['message'][: MAX_MESSAGE - len(note) - 2].removesuffix('.')}. {note}"}
