"""The verdict of one probe."""

import asyncio

import aiohttp
import pytest

from canned_server import redirect_away, serve
from gala_worker.pod.probes import MAX_ANSWER_BYTES, _find_error


def probe(address):
    async def run():
        async with aiohttp.ClientSession() as session:
            return await _find_error(session, f"http://{address}/healthz")

    return asyncio.run(run())


@pytest.mark.parametrize(
    ("body", "status", "error"),
    [
        pytest.param(b"ok\n", 200, None, id="healthy"),
        pytest.param(b"x" * 1000, 200, None, id="healthy at length"),
        pytest.param(b"no\nupdate\n", 503, "no update", id="unhealthy"),
        pytest.param(b"x" * 1000, 503, "x" * MAX_ANSWER_BYTES, id="unhealthy at length"),
    ],
)
def test_the_status_decides_and_the_body_is_the_reason(body, status, error):
    with serve(body, status) as server:
        assert probe(server.address) == error


def test_a_redirect_is_a_failure():
    with redirect_away() as address:
        assert probe(address) is not None
