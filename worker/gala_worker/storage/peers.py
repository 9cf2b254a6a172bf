"""Requests for the /status of the run's learners."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from typing import Any, Final

import aiohttp

from gala.formats import worker_status
from gala.plan import RunPlan
from gala.support import http_client
from gala.support.safe_json import json_object

MAX_STATUS_BYTES: Final = 1 << 20
MAX_REQUESTS: Final = 32
TIMEOUT_SECONDS: Final = 5.0


def read_statuses(plan: RunPlan, ranks: Collection[int]) -> dict[int, dict[str, Any]]:
    """Return the /status of each of `ranks` that answers as a learner of this run. It blocks, and is untrusted."""

    async def ask(session: aiohttp.ClientSession, rank: int) -> dict[str, Any]:
        url, content = f"http://{plan.learner(rank).address.http}/status", bytearray()
        try:
            await http_client.get(session, url, content.extend, max_bytes=MAX_STATUS_BYTES)
        except (aiohttp.ClientError, OSError, http_client.ResponseError):
            return {}
        return json_object(bytes(content)) or {}

    async def ask_all() -> list[dict[str, Any]]:
        timeout = aiohttp.ClientTimeout(sock_connect=TIMEOUT_SECONDS, sock_read=TIMEOUT_SECONDS)
        async with aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=MAX_REQUESTS), timeout=timeout
        ) as session:
            return await asyncio.gather(*(ask(session, rank) for rank in ranks))

    answers = zip(ranks, asyncio.run(ask_all()), strict=True)
    return {rank: status for rank, status in answers if status.get(worker_status.UID) == plan.run_uid}
