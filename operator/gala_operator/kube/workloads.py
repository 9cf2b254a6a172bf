"""Kueue's Workloads of the pods that wait for it: why they wait, and whether they are active.

They are read on demand, because most clusters lack the kind, and a watch would deliver those of every job.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Iterable
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Final

from gala.support.safe_json import items, mapping, text
from gala_operator.kube.client import ApiError, KubeClient
from gala_operator.kube.parse import Key, Raw
from gala_operator.observed import Observed, ObservedPod, Workload

log = logging.getLogger(__name__)

FIRST_DELAY: Final = timedelta(seconds=2)
"""Time that Kueue gets to make and assess a Workload."""
MAX_READS: Final = 8
"""Workloads of one run that are read per interval."""
MAX_CAUSE: Final = 600


@dataclass(slots=True)
class _WorkloadReading:
    due: datetime
    workload: Workload | None = None


class Workloads:
    """Reads the Workloads of each run's waiting and deactivated pods, and remembers them."""

    def __init__(self, cluster: KubeClient, interval: timedelta) -> None:
        self._cluster = cluster
        self._interval = interval
        self._runs: dict[Key, dict[tuple[str, bool], _WorkloadReading]] = {}

    def add_to(self, key: Key, observed: Observed) -> Observed:
        """Return `observed` with the `workload` of its pods."""
        if not (readings := self._runs.get(key)):
            return observed
        found = ((pod, readings.get(_identify(pod))) for pod in observed.pods)
        return replace(observed, pods=tuple(replace(pod, workload=at.workload) if at else pod for pod, at in found))

    def forget(self, key: Key) -> None:
        """Drop what is known about a run."""
        self._runs.pop(key, None)

    async def refresh(self, key: Key, pods: Iterable[ObservedPod], now: datetime) -> datetime | None:
        """Read the Workloads that are due. Return the time for the run's next reconcile; None if it needs none."""
        waiting = (pod for pod in pods if pod.queue_group and (pod.is_queued or pod.is_deactivated))
        known = self._runs.pop(key, {})
        wanted = map(_identify, sorted(waiting, key=lambda pod: pod.rank or 0))
        readings = {each: known.get(each) or _WorkloadReading(now + FIRST_DELAY) for each in wanted}
        if not readings:
            return None
        self._runs[key] = readings
        due = sorted((each for each in readings.items() if each[1].due <= now), key=lambda each: each[1].due)
        is_changed = False
        for turn, ((name, _), reading) in enumerate(due):
            if turn >= MAX_READS:
                reading.due = now + self._interval * (turn // MAX_READS)
                continue
            reading.due = now + self._interval * math.ceil(len(readings) / MAX_READS)
            workload = await self._read(key[0], name) or reading.workload
            is_changed, reading.workload = is_changed or workload != reading.workload, workload
        return now if is_changed else min(reading.due for reading in readings.values())

    async def _read(self, namespace: str, name: str) -> Workload | None:
        try:
            return parse_workload(await self._cluster.get_workload(namespace, name) or {})
        except ApiError as error:  # a role from an earlier chart lacks the right
            log.info("cannot read the Workload %s: %s", name, error)
            return None


def _identify(pod: ObservedPod) -> tuple[str, bool]:
    """Return the key of a pod's reading. One from before its deactivation must not count afterwards."""
    return pod.queue_group, pod.was_deactivated


def parse_workload(raw: Raw) -> Workload:
    """Parse a Workload. Its cause is the reason why it has no quota, or else an admission check that it waits for."""
    conditions = {text(each, "type"): each for each in items(raw, "status", "conditions")}
    checks = (each for each in items(raw, "status", "admissionChecks") if each.get("state") != "Ready")
    cause = next((f"admission check {text(each, 'name')}: {text(each, 'message')}" for each in checks), "")
    if (reserved := conditions.get("QuotaReserved", {})).get("status") != "True":
        cause = text(reserved, "message")
    return Workload(is_active=mapping(raw, "spec").get("active") is not False, cause=cause[:MAX_CAUSE])
