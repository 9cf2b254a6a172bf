"""The kubelet's complaints about pods whose containers it does not create, and the news of claims without a volume.

For a missing volume, Secret, runtime class or address it retries for ever, and says why only in the pod's Events. These
are listed on demand, because a watch would deliver those of the whole namespace.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from typing import Final

from gala.support.safe_json import text
from gala_operator.kube.client import ApiError, KubeClient
from gala_operator.kube.parse import MAX_MESSAGE, Key, Raw
from gala_operator.observed import Observed, ObservedChild, ObservedPod

log = logging.getLogger(__name__)

INTERVAL: Final = timedelta(seconds=10)
"""Time from a pod's scheduling to the first request about it, and between two requests for one run."""
MIN_GAP: Final = timedelta(seconds=0.5)
"""Least time between the requests for any runs. The API server reads a namespace's Events from etcd for each."""


@dataclass(slots=True)
class _Reading:
    time: datetime
    """Time of the last request, or of the pod's scheduling."""
    warning: str | None = None


@dataclass(slots=True)
class _RunReadings:
    due: datetime
    pods: dict[str, _Reading] = field(default_factory=dict)
    """By uid."""


class PodEvents:
    """Reads the Events of each run's preparing pods in turn, and remembers their warnings."""

    def __init__(self, cluster: KubeClient) -> None:
        self._cluster = cluster
        self._runs: dict[Key, _RunReadings] = {}
        self._last_request: datetime | None = None

    def add_warnings(self, key: Key, observed: Observed) -> Observed:
        """Return `observed` with the `warning` of its pods, and the `event` of its claims."""
        if (run := self._runs.get(key)) is None:
            return observed
        pods = (
            replace(pod, warning=run.pods[pod.uid].warning) if pod.uid in run.pods else pod for pod in observed.pods
        )
        children = (
            replace(it, event=run.pods[it.uid].warning) if it.uid in run.pods else it for it in observed.children
        )
        return replace(observed, pods=tuple(pods), children=tuple(children))

    def forget(self, key: Key) -> None:
        """Drop what is known about a run."""
        self._runs.pop(key, None)

    async def refresh(
        self, key: Key, pods: Collection[ObservedPod], now: datetime, children: Iterable[ObservedChild] = ()
    ) -> datetime | None:
        """Read one object's Events if that is due. Return the time for the run's next reconcile, if it needs one."""
        named = {pod.name: pod for pod in pods}
        claims = {it.uid: pod.created for it in children if (pod := named.get(it.name)) and it.delays(pod)}
        preparing = {pod.uid: pod.scheduled or pod.created for pod in pods if pod.is_preparing} | claims
        if not preparing:
            self.forget(key)
            return None
        run = self._runs.setdefault(key, _RunReadings(due=now))
        run.pods = {uid: run.pods.get(uid) or _Reading(min(since, now)) for uid, since in preparing.items()}
        uid, reading = min(run.pods.items(), key=lambda item: item[1].time)
        if now < (due := max(run.due, reading.time + INTERVAL)):
            return due
        if self._last_request is not None and abs(now - self._last_request) < MIN_GAP:
            return now + INTERVAL
        self._last_request, reading.time, run.due = now, now, now + INTERVAL
        try:
            warning = find_warning(await self._cluster.list_events(key[0], uid), is_claim=uid in claims)
        except ApiError as error:  # it only explains, and a role from an earlier chart lacks the right
            log.info("cannot read the Events of a pod that is slow to start: %s", error)
            return run.due
        is_changed, reading.warning = warning != reading.warning, warning
        return now if is_changed else run.due


def find_warning(events: Iterable[Raw], *, is_claim: bool = False) -> str | None:
    """Return the reason and message of a pod's latest Event, if that is a warning; of a claim's in any case.

    The scheduler's are over by now, and a kill or a back-off only follows from an earlier Event.
    """

    def order(event: Raw) -> tuple[int, str]:
        version = text(event, "metadata", "resourceVersion")  # a repetition updates it; times have only whole seconds
        return len(version), version

    ignored = ("FailedScheduling", "Scheduled", "Killing", "BackOff")
    of_node = (event for event in events if event.get("reason") not in ignored)
    last = max(of_node, key=order, default={})
    counts = last.get("type") == "Warning" or (is_claim and last)
    return f"{text(last, 'reason')}: {text(last, 'message')}"[:MAX_MESSAGE] if counts else None
