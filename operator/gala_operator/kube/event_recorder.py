"""Posting of Kubernetes Events about GalaRuns, which `kubectl describe galarun` shows.

`decide` chooses the Events. A repeated one increments the count of the existing Event. They are posted in the
background, so that they never delay a reconcile.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Final

from gala import names
from gala_operator import times
from gala_operator.actions import KubernetesEvent
from gala_operator.kinds import FIELD_MANAGER
from gala_operator.kube.client import ApiError, KubeClient
from gala_operator.observed import RunObject

log = logging.getLogger(__name__)

REPEAT_SECONDS: Final = 1800.0
"""A repetition after this long creates a new Event; by default the server keeps one for an hour."""
MAX_REMEMBERED: Final = 4096
MAX_WAITING: Final = 2048
"""Maximum number of queued Events. Further ones are dropped."""
MAX_MESSAGE: Final = 1024
"""The API's limit, in characters."""


@dataclass(slots=True)
class _Posted:
    name: str
    count: int
    at: float


@dataclass(slots=True)
class _Queued:
    namespace: str
    run: str
    event: KubernetesEvent
    first: float
    last: float
    count: int = 1


Key = tuple[str, str, str]
"""The run's uid, the reason and the message."""


class EventRecorder:
    """`post` queues an Event and `work` sends the queue. Failures are only logged."""

    def __init__(
        self,
        cluster: KubeClient,
        *,
        identity: str,
        clock: Callable[[], float] = time.time,
    ) -> None:
        """`identity` names this replica; `clock` returns seconds since the epoch."""
        self._cluster = cluster
        self._identity = identity
        self._clock = clock
        self._posted: OrderedDict[Key, _Posted] = OrderedDict()
        self._queued: OrderedDict[Key, _Queued] = OrderedDict()
        self._has_queued = asyncio.Event()
        self._last = 0

    def post(self, run: RunObject, event: KubernetesEvent) -> None:
        """Queue an Event. The same reason and message for the same run within half an hour only increments a count."""
        now = self._clock()
        message = event.message if len(event.message) <= MAX_MESSAGE else event.message[: MAX_MESSAGE - 3] + "..."
        key = run.uid, event.reason, message
        queued = self._queued.get(key)
        if queued is not None:
            queued.count, queued.last = queued.count + 1, now
        elif len(self._queued) >= MAX_WAITING:
            log.warning("dropping an Event because %d are queued: %s: %s", MAX_WAITING, event.reason, message)
        else:
            self._queued[key] = _Queued(run.namespace, run.name, event, first=now, last=now)
            self._has_queued.set()

    async def work(self) -> None:
        """Send queued Events until cancelled, one at a time so that they do not crowd out other requests."""
        while True:
            await self._has_queued.wait()
            await self._send_all()

    async def flush(self, seconds: float) -> None:
        """Send the remaining Events after `work` has stopped, for at most `seconds`."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._send_all()

    async def _send_all(self) -> None:
        while self._queued:
            key, queued = self._queued.popitem(last=False)
            try:
                await self._send(key, queued)
            except ApiError as error:
                log.warning("cannot post the event %s: %s", queued.event.reason, error)
        self._has_queued.clear()

    async def _send(self, key: Key, queued: _Queued) -> None:
        posted = self._posted.get(key)
        if posted is not None and queued.last - posted.at < REPEAT_SECONDS:
            count = posted.count + queued.count
            patch = {"count": count, "lastTimestamp": _format_timestamp(queued.last)}
            if await self._cluster.patch_event(queued.namespace, posted.name, patch) is not None:
                posted.count, posted.at = count, queued.last
                return
        self._last = max(int(queued.first * 1e6), self._last + 1)  # unique even within a microsecond
        name = f"{queued.run}.{self._last:x}"
        await self._cluster.create(self._manifest(key, queued, name))
        self._posted[key] = _Posted(name, queued.count, queued.last)
        self._posted.move_to_end(key)
        while len(self._posted) > MAX_REMEMBERED:
            self._posted.popitem(last=False)

    def _manifest(self, key: Key, queued: _Queued, name: str) -> dict[str, Any]:
        uid, reason, message = key
        return {
            "apiVersion": "v1",
            "kind": "Event",
            "metadata": {"name": name, "namespace": queued.namespace},
            "involvedObject": {
                "apiVersion": names.API_VERSION,
                "kind": names.KIND,
                "namespace": queued.namespace,
                "name": queued.run,
                "uid": uid,
            },
            "type": queued.event.type,
            "reason": reason,
            "message": message,
            "firstTimestamp": _format_timestamp(queued.first),
            "lastTimestamp": _format_timestamp(queued.last),
            "count": queued.count,
            "source": {"component": FIELD_MANAGER, "host": self._identity},
            "reportingComponent": f"{names.GROUP}/{FIELD_MANAGER}",
            "reportingInstance": self._identity,
        }


def _format_timestamp(seconds: float) -> str:
    return times.format_time(datetime.fromtimestamp(seconds, UTC))
