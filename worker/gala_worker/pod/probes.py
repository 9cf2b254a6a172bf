"""Probes of the learners' /healthz and /readyz. /status is never requested: that would prolong a learner's hold."""

from __future__ import annotations

import asyncio
import contextlib
import time
from typing import Final

import aiohttp

from gala.processes.ports import LOOPBACK
from gala.support import http_client
from gala_worker.pod.supervisor import PodLearner, PodSupervisor
from gala_worker.system.network import address as addresses

TIMEOUT_SECONDS: Final = 5.0
"""A learner on a busy node may take seconds to respond."""
PERIOD_SECONDS: Final = 2.0
MAX_ANSWER_BYTES: Final = 200


async def probe_forever(supervisor: PodSupervisor, period_seconds: float = PERIOD_SECONDS) -> None:
    """Probe every running learner periodically, until cancelled."""
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=TIMEOUT_SECONDS)) as session:
        while True:
            running = [learner for learner in supervisor.learners.values() if learner.process is not None]
            await asyncio.gather(*(_probe(session, supervisor, learner) for learner in running))
            await asyncio.sleep(period_seconds)


async def _probe(session: aiohttp.ClientSession, supervisor: PodSupervisor, learner: PodLearner) -> None:
    process, address = learner.process, learner.plan.address.http
    host, port = addresses.split(address)
    if addresses.listening_hosts(host) != (host,):  # it listens everywhere, and a DNS outage must not restart it
        address = f"{LOOPBACK}:{port}"
    health_error, readiness_error = await asyncio.gather(
        _find_error(session, f"http://{address}/healthz"), _find_error(session, f"http://{address}/readyz")
    )
    if process is not None and learner.process is process:
        supervisor.record_probes(
            learner, health_error=health_error, is_ready=readiness_error is None, now=time.monotonic()
        )


async def _find_error(session: aiohttp.ClientSession, url: str) -> str | None:
    """Return None if the URL answers with 200, else the reason."""
    try:
        with contextlib.suppress(http_client.TooLargeError):  # only the status matters
            await http_client.get(session, url, lambda chunk: None, max_bytes=MAX_ANSWER_BYTES)
    except http_client.StatusError as error:
        return error.text[:MAX_ANSWER_BYTES]
    except aiohttp.ClientError, OSError:  # OSError includes TimeoutError
        return "no answer"
    return None
