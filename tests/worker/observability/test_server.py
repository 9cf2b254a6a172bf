"""The worker's HTTP endpoints and hang detection, on a real socket and event loop."""

from __future__ import annotations

import asyncio
import socket
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import aiohttp
import pytest

from gala.errors import RunError
from gala_worker.observability import server as server_module
from gala_worker.observability.downloads import Downloads
from gala_worker.observability.health import LearnerHeartbeat
from gala_worker.observability.server import StatusServer
from gala_worker.system.network import address
from http_worker import Clock, Worker, serve


def test_status_is_json_with_null_for_what_is_not_a_number() -> None:
    async def scenario(worker: Worker, session: aiohttp.ClientSession) -> None:
        async with session.get("/status") as response:
            assert response.status == 200
            assert response.content_type == "application/json"
            assert await response.json() == {"state": "starting", "meanReturn": None, "updates": 3}

    serve(scenario)


def test_metrics_are_prometheus_text() -> None:
    async def scenario(worker: Worker, session: aiohttp.ClientSession) -> None:
        async with session.get("/metrics") as response:
            assert response.headers["Content-Type"].startswith("text/plain; version=0.0.4")
            assert await response.text() == "gala_updates_total 3\n"

    serve(scenario)


@pytest.mark.parametrize(
    ("state", "expected"),
    [("starting", 503), ("training", 200), ("waiting", 200), ("stopping", 503), ("finished", 503)],
)
def test_a_worker_is_ready_while_it_trains(state: str, expected: int) -> None:
    async def scenario(worker: Worker, session: aiohttp.ClientSession) -> None:
        worker.status["state"] = state
        async with session.get("/readyz") as response:
            assert response.status == expected

    serve(scenario)


def test_a_learner_that_hangs_is_unhealthy_and_recovers_with_the_next_update() -> None:
    async def scenario(worker: Worker, session: aiohttp.ClientSession) -> None:
        async def status() -> int:
            async with session.get("/healthz") as response:
                text = await response.text()
                assert response.status == 200 or "no progress for 61 s while training" in text
                return response.status

        worker.heartbeat.beat()
        worker.clock.now += 59
        assert await status() == 200
        worker.clock.now += 2
        assert await status() == 503
        worker.heartbeat.beat()
        assert await status() == 200

    serve(scenario)


def test_a_learner_that_never_starts_is_unhealthy() -> None:
    clock = Clock()
    heartbeat = LearnerHeartbeat(60.0, clock)
    clock.now += 61
    assert heartbeat.health_error() == "no progress for 61 s while starting"


def test_a_pause_extends_the_deadline_by_its_announced_time_only() -> None:
    clock = Clock()
    heartbeat = LearnerHeartbeat(60.0, clock)
    with heartbeat.paused("waiting for in-peers", seconds=100.0):
        clock.now += 159
        assert heartbeat.health_error() is None
        clock.now += 2
        assert heartbeat.health_error() is not None
    assert heartbeat.health_error() is None
    clock.now += 61
    assert heartbeat.health_error() is not None


HANGING = """
import time
from gala_worker.observability.health import LearnerHeartbeat, exit_on_hang

def step_into_the_maze():
    time.sleep(600)

with exit_on_hang(LearnerHeartbeat(0.05), poll_seconds=0.05):
    step_into_the_maze()
"""


def test_a_hung_process_exits_and_prints_its_stack() -> None:
    ended = subprocess.run([sys.executable, "-c", HANGING], capture_output=True, text=True, check=False)
    assert ended.returncode == 1
    assert "step_into_the_maze" in ended.stderr
    assert "while starting" in ended.stderr.splitlines()[-1]


def test_a_hung_process_exits_even_if_stderr_is_full() -> None:
    with Path("/dev/full").open("w") as full:
        assert subprocess.run([sys.executable, "-c", HANGING], stderr=full, check=False).returncode == 1


def test_invalid_requests_are_refused_and_the_server_keeps_running() -> None:
    async def scenario(worker: Worker, session: aiohttp.ClientSession) -> None:
        async with session.get("/secrets") as response:
            assert response.status == 404
        async with session.post("/status", data=b"x" * 100_000) as response:
            assert response.status == 405
        async with session.get("/status?" + "x" * 20_000) as response:
            assert response.status == 400
        async with session.get("/status", headers={"X-Large": "x" * 20_000}) as response:
            assert response.status == 400
        async with session.get("/status") as response:
            assert response.status == 200

    serve(scenario)


def test_a_hold_expires_eventually_despite_polling(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    clock = Clock()
    monkeypatch.setattr(server_module, "time", SimpleNamespace(monotonic=clock))

    async def scenario(worker: Worker, session: aiohttp.ClientSession) -> None:
        clock.now += 1000  # it trains
        worker.server.hold(Downloads(tmp_path), lambda: None)
        for _ in range(29):
            clock.now += 59
            async with session.get("/status") as response:
                assert response.status == 200
            assert not worker.server.is_hold_expired(60)
        clock.now += 30 * 60 - 29 * 59
        async with session.get("/status") as response:
            assert response.status == 200
        assert worker.server.is_hold_expired(60)

    serve(scenario)


def test_the_port_that_the_launcher_holds_can_be_served() -> None:
    async def main(port: int) -> None:
        server = StatusServer(
            f"127.0.0.1:{port}", status=lambda: {"state": "training"}, exposition=bytes, heartbeat=LearnerHeartbeat()
        )
        await server.start()
        async with aiohttp.ClientSession() as session, session.get(f"http://127.0.0.1:{port}/readyz") as response:
            assert response.status == 200
        await server.stop()

    with socket.socket() as held:
        held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        held.bind(("127.0.0.1", 0))
        asyncio.run(main(held.getsockname()[1]))
        asyncio.run(main(held.getsockname()[1]))  # a restarted worker


def test_a_port_in_use_is_a_clear_error() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        where = f"127.0.0.1:{taken.getsockname()[1]}"
        server = StatusServer(where, status=dict, exposition=bytes, heartbeat=LearnerHeartbeat())
        with pytest.raises(RunError, match=f"^cannot listen on {where}: .*in use"):
            asyncio.run(server.start())


def test_listening_does_not_need_the_host_name_to_resolve() -> None:
    async def main() -> None:
        server = StatusServer(
            "pong-0.pong.default.svc:0",
            status=lambda: {"state": "training"},
            exposition=bytes,
            heartbeat=LearnerHeartbeat(),
        )
        await server.start()
        base = f"http://127.0.0.1:{server.port}"
        async with aiohttp.ClientSession() as session, session.get(f"{base}/readyz") as response:
            assert response.status == 200
        await server.stop()

    asyncio.run(main())


@pytest.mark.parametrize(
    ("host", "has_ipv6", "hosts"),
    [
        ("203.0.113.7", True, ("0.0.0.0", "::")),  # it may be that of a NAT
        ("::1", True, ("::1",)),
        ("localhost", True, ("localhost",)),
        ("pong-0.pong.default.svc", True, ("0.0.0.0", "::")),
        ("pong-0.pong.default.svc", False, ("0.0.0.0",)),
    ],
)
def test_a_name_stands_for_all_interfaces_that_there_are(
    monkeypatch: pytest.MonkeyPatch, host: str, has_ipv6: bool, hosts: tuple[str, ...]
) -> None:
    monkeypatch.setattr(address, "has_ipv6", lambda: has_ipv6)
    assert address.listening_hosts(host) == hosts


def test_an_address_of_this_machine_is_listened_on_alone_unless_gala_run_has_detected_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(address, "is_loopback", lambda host: False)  # a machine may have no other address
    assert address.listening_address("127.0.0.1:7") == "127.0.0.1:7"
    monkeypatch.setenv("GALA_HOST_RANKS", "0")
    assert address.ANY_IPV4 in address.listening_hosts("127.0.0.1")
