"""Requests for the /status of the run's learners."""

from __future__ import annotations

from collections.abc import Collection
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any, Final

from gala.formats import worker_status
from gala.plan import RunPlan
from gala.support import http_client

MAX_REQUESTS: Final = 32
TIMEOUT_SECONDS: Final = 5.0


def read_statuses(plan: RunPlan, ranks: Collection[int]) -> dict[int, dict[str, Any]]:
    """Return the /status of each of `ranks` that answers as a learner of this run. It blocks, and is untrusted."""

    def ask(rank: int) -> dict[str, Any]:
        with suppress(ConnectionRefusedError):
            return http_client.fetch_status(plan.learner(rank).address.http, TIMEOUT_SECONDS) or {}
        return {}

    with ThreadPoolExecutor(MAX_REQUESTS, "status") as pool:
        answers = zip(ranks, pool.map(ask, ranks), strict=True)
    return {rank: status for rank, status in answers if status.get(worker_status.UID) == plan.run_uid}
