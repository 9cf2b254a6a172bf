"""Posting of Kubernetes Events about GalaRuns, which `kubectl describe galarun` shows.

`decide` chooses the Events. A repeated one increments the count of the existing Event. They are posted in the
background, so that they never delay a reconcile.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import itertools
import logging
import time
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any, Final

from gala import names
from gala_operator import times
from gala_operator.actions import KubernetesEvent
from gala_operator.kinds import FIELD_MANAGER
from gala_operator.kube.client import ApiError, KubeClient
from gala_operator.observed import RunObject

log = logging.getLogger(__name__)

MAX_REMEMBERED: Final = 4096
MAX_WAITING: Final = 2048
"""Maximum number of queued Events. Further ones are dropped."""
MAX_MESSAGE: Final = 1024
"""The API's limit, in characters."""


class EventRecorder:
    """`post` queues an Event and `work` sends the queue. Failures are only logged."""

    def __init__(self, cluster: KubeClient, *, identity: str, clock: Callable[[], float] = time.time) -> None:
        """`identity` names this replica; `clock` returns seconds since the epoch."""
        self._cluster = cluster
        self._identity = identity
        self._clock = clock
        self._queue = asyncio.Queue[dict[str, Any]](MAX_WAITING)
        serials = itertools.count(time.time_ns())
        self._find_series = functools.lru_cache(MAX_REMEMBERED)(lambda uid, event: (next(serials), itertools.count(1)))
        """Returns the number in the name of a run's Event, and the counter of its repetitions."""

    def post(self, run: RunObject, event: KubernetesEvent) -> None:
        """Queue an Event."""
        try:
            self._queue.put_nowait(self._build_manifest(run, event))
        except asyncio.QueueFull:
            log.warning("dropping an Event because %d are queued: %s: %s", MAX_WAITING, event.reason, event.message)

    async def work(self) -> None:
        """Send queued Events until cancelled, one at a time so that they do not crowd out other requests."""
        while True:
            await self._send(await self._queue.get())

    async def flush(self, seconds: float) -> None:
        """Send the remaining Events after `work` has stopped, for at most `seconds`."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while not self._queue.empty():
                    await self._send(self._queue.get_nowait())

    async def _send(self, manifest: dict[str, Any]) -> None:
        place = manifest["metadata"]["namespace"], manifest["metadata"]["name"]
        patch = {key: manifest[key] for key in ("count", "lastTimestamp")}
        try:
            if manifest["count"] == 1 or await self._cluster.patch_event(*place, patch) is None:
                await self._cluster.create(manifest)
        except ApiError as error:
            log.warning("cannot post the event %s: %s", manifest["reason"], error)

    def _build_manifest(self, run: RunObject, event: KubernetesEvent) -> dict[str, Any]:
        serial, repetitions = self._find_series(run.uid, event)
        now = times.format_time(datetime.fromtimestamp(self._clock(), UTC))
        return {
            "apiVersion": "v1",
            "kind": "Event",
            "metadata": {"name": f"{run.name}.{serial:x}", "namespace": run.namespace},
            "involvedObject": {
                "apiVersion": names.API_VERSION,
                "kind": names.KIND,
                "namespace": run.namespace,
                "name": run.name,
                "uid": run.uid,
            },
            "type": event.type,
            "reason": event.reason,
            "message": event.message if len(event.message) <= MAX_MESSAGE else event.message[: MAX_MESSAGE - 3] + "...",
            "firstTimestamp": now,
            "lastTimestamp": now,
            "count": next(repetitions),
            "source": {"component": FIELD_MANAGER, "host": self._identity},
            "reportingComponent": f"{names.GROUP}/{FIELD_MANAGER}",
            "reportingInstance": self._identity,
        }
