"""The rendezvous of synchronous ranks: quorum, refusals and malformed input."""

from __future__ import annotations

import asyncio
import json
import random
import shutil
import socket
import ssl
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any

import pytest

from gala.hosts import credentials
from gala.hosts.protocol import CERTIFICATE_NAME
from gala.plan import Address, RunPlan, plan
from gala.spec import parse
from gala_worker.baselines.allreduce import rendezvous
from gala_worker.baselines.allreduce.rendezvous import RendezvousClient, RendezvousHello, RendezvousServer
from gala_worker.system.network.certificate import RunCertificate
from gala_worker.system.network.loop_thread import LoopThread
from waiting import eventually

SCHEMA = "a-schema"


def make_plan(port: int, learners: int, epoch: int = 0) -> RunPlan:
    document: dict[str, Any] = {
        "apiVersion": "gala.dev/v1alpha1",
        "kind": "GalaRun",
        "metadata": {"name": "rendezvous"},
        "spec": {"algorithm": "A2C", "environment": {"id": "CartPole-v1"}, "learners": learners},
    }
    return plan(
        parse(document),
        epoch=epoch,
        uid="a-run",
        address=lambda rank: Address(gossip=f"127.0.0.1:{port}", http="127.0.0.1:1"),
    )


def hello(rank: int, **changes: Any) -> RendezvousHello:
    content: dict[str, Any] = {
        "run_uid": "a-run",
        "schema": SCHEMA,
        "rank": rank,
        "epoch": 0,
        "incarnation": 1,
        "updates": 0,
        "global_steps": 10 * rank,
        "device": "cpu",
    }
    return RendezvousHello(**content | changes)


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as opened:
        yield opened


@pytest.fixture
def loop(stack: ExitStack) -> LoopThread:
    thread = LoopThread()
    stack.callback(thread.stop)
    return thread


@pytest.fixture
def start_server(stack: ExitStack, loop: LoopThread, free_port: int) -> Callable[[int], RendezvousServer]:
    def start(learners: int) -> RendezvousServer:
        made = RendezvousServer(loop, make_plan(free_port, learners), 0)
        made.start(SCHEMA)
        stack.callback(made.close)
        return made

    return start


@pytest.fixture
def start_client(stack: ExitStack, loop: LoopThread, free_port: int) -> Callable[[RendezvousHello], RendezvousClient]:
    def start(greeting: RendezvousHello) -> RendezvousClient:
        made = RendezvousClient(loop, f"127.0.0.1:{free_port}", greeting)
        stack.callback(made.cancel)
        return made

    return start


def test_all_ranks_get_the_member_list_once_all_have_connected(
    start_server: Callable[[int], RendezvousServer], start_client: Callable[[RendezvousHello], RendezvousClient]
) -> None:
    rank0 = start_server(3)
    first = start_client(hello(2))
    assert rank0.wait_for_quorum(hello(0), 0.3) is None
    assert first.result(0.0) is None
    second = start_client(hello(1))
    quorum = rank0.wait_for_quorum(hello(0), 20)
    assert quorum is not None
    local = quorum.announce(1234)
    for participant in (first, second):
        welcome = participant.result(20)
        assert welcome is not None
        assert welcome.members == local.members == (hello(0), hello(1), hello(2))
        assert (welcome.generation, welcome.store_port) == (1, 1234)
        assert (welcome.store_host, welcome.own_host) == ("127.0.0.1", "127.0.0.1")
    assert local.own_host == quorum.host == "127.0.0.1"


@pytest.mark.parametrize("stranger", ["no TLS", "no certificate", "another run's certificate"])
def test_only_the_holders_of_the_runs_certificate_take_part_also_after_its_renewal(
    stack: ExitStack, loop: LoopThread, free_port: int, tmp_path: Path, stranger: str
) -> None:
    ours, other = (RunCertificate(tmp_path / name, CERTIFICATE_NAME) for name in ("ours", "other"))
    credentials.provide(ours.folder)
    rank0 = RendezvousServer(loop, make_plan(free_port, 2), 0, ours)
    rank0.start(SCHEMA)
    stack.callback(rank0.close)
    ours.folder.rename(other.folder)
    credentials.provide(ours.folder)
    shutil.copy(ours.folder / "ca.crt", other.folder)  # the stranger accepts the server

    connection = stack.enter_context(socket.create_connection(("127.0.0.1", free_port), 20))
    if stranger != "no TLS":
        context = other.build_context(is_server=False, is_mutual=stranger != "no certificate")
        connection = stack.enter_context(context.wrap_socket(connection, server_hostname=CERTIFICATE_NAME))
    with suppress(ConnectionError, ssl.SSLError):
        connection.sendall(json.dumps(asdict(hello(1))).encode() + b"\n")
        assert connection.recv(1) != b"\n", "the heartbeat of a participant"
    assert rank0.wait_for_quorum(hello(0), 0) is None

    member = RendezvousClient(loop, f"127.0.0.1:{free_port}", hello(1), ours)
    stack.callback(member.cancel)
    rank0.wait_for_quorum(hello(0), 20).announce(1234)
    assert member.result(20).store_port == 1234


def test_a_participant_behind_a_sidecar_proxy_uses_its_own_address(
    start_server: Callable[[int], RendezvousServer], loop: LoopThread, stack: ExitStack, free_port: int
) -> None:
    """Istio's sidecar passes connections on from 127.0.0.6, an address at which no other pod can reach a rank."""

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError), closing(writer):
            while data := await reader.read(4096):
                writer.write(data)

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        upstream = await asyncio.open_connection("127.0.0.1", free_port, local_addr=("127.0.0.6", 0))
        await asyncio.gather(copy(reader, upstream[1]), copy(upstream[0], writer))
        relayed.append(True)

    relayed: list[bool] = []
    rank0 = start_server(3)
    proxy = loop.run(asyncio.start_server(relay, "127.0.0.1", 0))
    stack.callback(loop.call_soon, proxy.close)
    address = f"127.0.0.1:{proxy.sockets[0].getsockname()[1]}"
    clients = [RendezvousClient(loop, address, hello(rank)) for rank in (1, 2)]
    quorum = rank0.wait_for_quorum(hello(0), 20)
    assert quorum is not None
    assert [each.writer.get_extra_info("peername")[0] for each in quorum._participants.values()] == ["127.0.0.6"] * 2
    quorum.announce(1234)
    assert [client.result(20).own_host for client in clients] == ["127.0.0.1"] * 2
    eventually(lambda: len(relayed) == 2)


def test_participants_may_start_before_the_server(
    start_server: Callable[[int], RendezvousServer], start_client: Callable[[RendezvousHello], RendezvousClient]
) -> None:
    early = start_client(hello(1))
    assert early.result(0.5) is None
    quorum = start_server(2).wait_for_quorum(hello(0), 20)
    assert quorum is not None
    quorum.announce(1)
    assert early.result(20) is not None


def test_a_disconnected_participant_is_not_counted(
    start_server: Callable[[int], RendezvousServer], start_client: Callable[[RendezvousHello], RendezvousClient]
) -> None:
    rank0 = start_server(3)
    gone = start_client(hello(1))
    start_client(hello(2))
    eventually(lambda: set(rank0._participants) == {1, 2})
    gone.cancel()
    eventually(lambda: set(rank0._participants) == {2})
    assert rank0.wait_for_quorum(hello(0), 0.2) is None


def test_only_participants_of_the_plans_epoch_count(
    start_server: Callable[[int], RendezvousServer],
    start_client: Callable[[RendezvousHello], RendezvousClient],
    free_port: int,
) -> None:
    rank0 = start_server(2)
    start_client(hello(1, epoch=1))
    eventually(lambda: 1 in rank0._participants)
    assert rank0.wait_for_quorum(hello(0), 0.2) is None
    rank0.set_plan(make_plan(free_port, 2, epoch=1))
    assert rank0.wait_for_quorum(hello(0, epoch=1), 20) is not None


def test_a_newer_process_takes_the_place_of_an_older_one(
    start_server: Callable[[int], RendezvousServer], start_client: Callable[[RendezvousHello], RendezvousClient]
) -> None:
    rank0 = start_server(2)
    start_client(hello(1, incarnation=5))
    eventually(lambda: 1 in rank0._participants)
    start_client(hello(1, incarnation=6))
    eventually(lambda: 1 in rank0._participants and rank0._participants[1].hello.incarnation == 6)
    start_client(hello(1, incarnation=4))
    quorum = rank0.wait_for_quorum(hello(0), 20)
    assert quorum is not None
    assert quorum.announce(1).members[1].incarnation == 6


@pytest.mark.parametrize("change", [{"run_uid": "another"}, {"schema": "another"}])
def test_other_runs_and_other_networks_are_refused(
    start_server: Callable[[int], RendezvousServer],
    start_client: Callable[[RendezvousHello], RendezvousClient],
    change: dict[str, str],
    caplog: pytest.LogCaptureFixture,
) -> None:
    rank0 = start_server(2)
    start_client(hello(1, **change))
    eventually(lambda: "refuses this rank: " in caplog.text)
    assert rank0.wait_for_quorum(hello(0), 0.2) is None


def test_noise_does_not_disturb_a_rendezvous(
    start_server: Callable[[int], RendezvousServer],
    start_client: Callable[[RendezvousHello], RendezvousClient],
    free_port: int,
    stack: ExitStack,
) -> None:
    rank0 = start_server(2)
    noise = random.Random(1)
    half = json.dumps({"rank": 1, "epoch": "x"}).encode()
    for content in (noise.randbytes(1 << 16), b"\n", half + b"\n", half, b"[" * 100_000 + b"\n", b"", b"x" * (3 << 20)):
        connection = stack.enter_context(socket.create_connection(("127.0.0.1", free_port), timeout=5))
        connection.setblocking(False)
        try:
            connection.send(content)
        except OSError:
            continue
    participant = start_client(hello(1))
    quorum = rank0.wait_for_quorum(hello(0), 20)
    assert quorum is not None
    quorum.announce(1)
    assert participant.result(20) is not None


@pytest.mark.parametrize("pace", [rendezvous.MAX_PACE_MS + 1, 10**400])
def test_a_participant_with_an_excessive_rollout_time_is_not_counted(
    start_server: Callable[[int], RendezvousServer],
    start_client: Callable[[RendezvousHello], RendezvousClient],
    pace: int,
    caplog: pytest.LogCaptureFixture,
) -> None:
    rank0 = start_server(2)
    start_client(hello(1, pace_ms=pace))
    eventually(lambda: "pace_ms: Input should be less than" in caplog.text)
    assert rank0.wait_for_quorum(hello(0), 0.2) is None
    start_client(hello(1, pace_ms=rendezvous.MAX_PACE_MS))
    assert rank0.wait_for_quorum(hello(0), 20) is not None


WELCOME = {"generation": 1, "members": [], "store_port": 1, "store_host": "127.0.0.1", "own_host": "127.0.0.1"}
UNREADABLE = ({"generation": float("inf")}, {"store_port": float("inf")}, {"store_port": 70_000}, {"store_port": -1})


@pytest.mark.parametrize(
    "answer",
    [
        b"[" * 100_000,
        b"\xff",
        b"{}",
        b'{"welcome": {}}',
        *(json.dumps({"welcome": WELCOME | changed}).encode() for changed in UNREADABLE),
    ],
)
def test_a_client_reconnects_after_a_malformed_reply(
    start_client: Callable[[RendezvousHello], RendezvousClient], free_port: int, stack: ExitStack, answer: bytes
) -> None:
    listener = stack.enter_context(socket.create_server(("127.0.0.1", free_port)))
    listener.settimeout(20)
    participant = start_client(hello(1))
    for _ in range(2):
        connection = stack.enter_context(listener.accept()[0])
        connection.sendall(answer + b"\n")
    assert participant.result(0.0) is None


def test_a_silent_connection_is_closed(
    start_server: Callable[[int], RendezvousServer], free_port: int, stack: ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rendezvous, "IDLE_TIMEOUT_SECONDS", 0.3)
    start_server(2)
    connection = stack.enter_context(socket.create_connection(("127.0.0.1", free_port), timeout=20))
    assert connection.recv(1) == b"", "closed by the server"


@pytest.mark.parametrize("steps", range(-3, 6))
def test_a_connection_that_arrives_while_the_server_closes_is_closed(
    start_server: Callable[[int], RendezvousServer], loop: LoopThread, free_port: int, stack: ExitStack, steps: int
) -> None:
    # Several loop iterations pass between the kernel's accept and the handler's first step. With negative `steps`,
    # the client connects after that many iterations of closing.
    rank0 = start_server(2)

    async def run_loop_steps(number: int) -> None:
        for _ in range(number):
            await asyncio.sleep(0)

    async def connect() -> socket.socket:
        server, rank0._server = rank0._server, None
        assert server is not None
        closing = asyncio.create_task(rank0._close(server)) if steps < 0 else None
        await run_loop_steps(-steps)
        connection = stack.enter_context(socket.create_connection(("127.0.0.1", free_port), timeout=20))
        await run_loop_steps(steps)
        await (closing or rank0._close(server))
        return connection

    connection = loop.run(connect())
    loop.stop()
    with suppress(ConnectionResetError):
        assert connection.recv(1) == b"", "the connection must be closed without data"


def test_a_participant_without_heartbeats_is_not_counted(
    start_server: Callable[[int], RendezvousServer], free_port: int, stack: ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rendezvous, "IDLE_TIMEOUT_SECONDS", 1.0)
    rank0 = start_server(2)
    connection = stack.enter_context(socket.create_connection(("127.0.0.1", free_port), timeout=20))
    connection.send(json.dumps({**_fields(hello(1))}).encode() + b"\n")
    eventually(lambda: 1 in rank0._participants)
    eventually(lambda: 1 not in rank0._participants)


def _fields(greeting: RendezvousHello) -> dict[str, Any]:
    return {name: getattr(greeting, name) for name in RendezvousHello.__slots__}
