"""The rendezvous of a synchronous run: rank 0 listens on its gossip address until all other ranks have connected.

Each rendezvous produces one generation, a set of processes that form a group (`process_group`). When one of them dies,
freezes or leaves, the others return to the rendezvous, so they need no restart.

The protocol is JSON lines of at most `MAX_LINE` bytes over TCP. A participant sends a hello. The server replies with a
welcome that lists all members once all are present, or immediately with a refusal. Until then both sides send empty
lines as heartbeats, so an open connection means that the participant is still waiting. Both sides prove by mutual TLS
that they have the run's certificate, unless a service mesh takes that over.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import json
import logging
import ssl
import threading
import time
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from functools import partial
from typing import Annotated, Any, Final

from pydantic import Field, TypeAdapter, ValidationError

from gala.errors import GossipError, MessageError, RefusedError
from gala.plan import RunPlan
from gala.support.rate_limited_log import RateLimitedLogger
from gala_worker.system.network import address as addresses
from gala_worker.system.network.certificate import RunCertificate
from gala_worker.system.network.loop_thread import LoopThread

log = logging.getLogger(__name__)

MAX_LINE: Final = 1 << 20
"""In bytes. A welcome for 1,024 members has about 300,000."""
HEARTBEAT_SECONDS: Final = 1.0
IDLE_TIMEOUT_SECONDS: Final = 5.0
"""A connection without a heartbeat for this long is considered dead."""
RETRY_SECONDS: Final = 0.25
MAX_SPARE_CONNECTIONS: Final = 64
"""Connections allowed beyond one per rank, for unidentified clients and duplicate participants."""
MAX_PACE_MS: Final = 24 * 60 * 60 * 1000
"""Upper bound on a reported rollout time. Timeouts are proportional to it, so an unbounded value could overflow."""

Count = Annotated[int, Field(ge=0)]
Text = Annotated[str, Field(max_length=200)]


@dataclass(frozen=True, kw_only=True, slots=True)
class RendezvousHello:
    """A participant's identity and training progress. The field names are part of the protocol."""

    run_uid: Text
    schema: Text
    """The hash of the parameter vector's layout."""
    rank: Count
    epoch: Count
    """The epoch of the participant's plan."""
    incarnation: Count
    updates: Count
    global_steps: Count
    device: Text
    """`cpu`, or the UUID of its GPU."""
    pace_ms: Annotated[int, Field(ge=0, le=MAX_PACE_MS)] = 0
    """The duration of one rollout and its gradient in milliseconds; 0 before the first."""
    frozen: Text = ""
    """The checksum of its frozen tensors."""


@dataclass(frozen=True, kw_only=True, slots=True)
class RendezvousWelcome:
    """The description of a generation that each member receives. The field names are part of the protocol."""

    generation: int
    members: tuple[RendezvousHello, ...]
    """Sorted by rank."""
    store_port: Annotated[int, Field(gt=0, lt=1 << 16)]
    """The port of rank 0's key-value store, through which the members exchange their addresses."""
    store_host: str
    """The host at which this member reaches the store."""
    own_host: str
    """The host at which the other members reach this one."""

    @property
    def slowest(self) -> RendezvousHello:
        """The member with the longest rollouts."""
        return max(self.members, key=lambda member: member.pace_ms)


@dataclass(frozen=True, kw_only=True, slots=True)
class RendezvousReply:
    """The server's reply: a welcome, or the reason for a refusal."""

    welcome: RendezvousWelcome | None = None
    refused: str = ""


HELLO_ADAPTER: Final = TypeAdapter(RendezvousHello)
REPLY_ADAPTER: Final = TypeAdapter(RendezvousReply)


class RendezvousServer:
    """Rank 0's side. The learner thread calls its public methods; connections are handled on the event loop."""

    def __init__(self, loop: LoopThread, plan: RunPlan, rank: int, certificate: RunCertificate | None = None) -> None:
        self._certificate = certificate
        self._loop = loop
        self._plan = plan
        self._rank = rank
        self._address = plan.learner(rank).address.gossip
        self._condition = threading.Condition()
        self._participants: dict[int, _Participant] = {}
        self._incarnations: dict[int, int] = {}
        """The newest process of each rank that has connected."""
        self._connections: set[asyncio.Task[None]] = set()
        self._server: asyncio.Server | None = None
        self._schema = ""
        self._peer_log = RateLimitedLogger(log)
        self.generation = 0

    def start(self, schema: str) -> None:
        """Start listening.

        Raises:
            GossipError: the address cannot be bound.
        """
        self._schema = schema
        host, port = addresses.split(self._address)
        try:
            self._server = self._loop.run(self._serve(addresses.listening_hosts(host), port))
        except OSError as error:
            raise GossipError(f"cannot listen on {self._address}: {error}") from error

    async def _serve(self, hosts: tuple[str, ...], port: int) -> asyncio.Server:
        tls: dict[str, Any] = {}
        if (certificate := self._certificate) is not None:
            build = partial(certificate.build_context, is_server=True, is_mutual=True)
            tls = {"ssl": build(), "ssl_handshake_timeout": IDLE_TIMEOUT_SECONDS}
            tls["ssl"].sni_callback = lambda connection, *_: setattr(connection, "context", build())  # after a renewal
        # The launcher reserves the port with SO_REUSEPORT too, so that no other program takes it during a restart.
        return await asyncio.start_server(self._receive, list(hosts), port, limit=MAX_LINE, reuse_port=True, **tls)

    def set_plan(self, plan: RunPlan) -> None:
        """Switch to a new plan. Only participants of its epoch count towards a quorum."""
        with self._condition:
            self._plan = plan

    def wait_for_quorum(self, local: RendezvousHello, seconds: float) -> Quorum | None:
        """Wait until all other ranks of the plan's epoch are connected. Return None if `seconds` pass first."""
        with self._condition:
            others = [rank for rank in self._plan.ranks if rank != self._rank]
            if not self._condition.wait_for(lambda: self._all_present(others), seconds):
                return None
            participants = {rank: self._participants.pop(rank) for rank in others}
        self.generation += 1
        return Quorum(self._loop, self.generation, local, participants)

    def _all_present(self, ranks: list[int]) -> bool:
        return all(
            rank in self._participants and self._participants[rank].hello.epoch == self._plan.epoch for rank in ranks
        )

    def close(self) -> None:
        """Stop listening and close all connections."""
        if self._server is not None:
            self._loop.run(self._close(self._server), timeout_seconds=5.0)
            self._server = None

    async def _close(self, server: asyncio.Server) -> None:
        # Connections that asyncio has accepted but not yet handed over leak when the server closes
        # (python/cpython#109564). So stop accepting first, then let the loop run the few steps of the handover.
        for listener in server.sockets:
            asyncio.get_running_loop().remove_reader(listener.fileno())
        for _ in range(3):
            await asyncio.sleep(0)
        server.close()
        for task in self._connections:
            task.cancel()
        await asyncio.gather(*self._connections, return_exceptions=True)

    def _receive(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # Not a coroutine, so that a callback to close the connection is registered as soon as it exists.
        if len(self._connections) >= len(self._plan.ranks) + MAX_SPARE_CONNECTIONS:
            writer.close()
            return

        def on_done(task: asyncio.Task[None]) -> None:
            self._connections.discard(task)
            writer.close()

        task = asyncio.get_running_loop().create_task(self._handle_connection(reader, writer))
        task.add_done_callback(on_done)  # a task that is cancelled before its first step has no `finally`
        self._connections.add(task)

    async def _handle_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        participant: _Participant | None = None
        try:
            async with asyncio.timeout(IDLE_TIMEOUT_SECONDS):
                participant = _Participant(_parse(HELLO_ADAPTER, await reader.readline()), writer)
            self._admit(participant)
            await _read_with_heartbeats(reader, writer)
        except RefusedError as error:
            with contextlib.suppress(OSError):
                writer.write(json.dumps({"refused": str(error)}).encode() + b"\n")
        except MessageError as error:
            message = f"malformed rendezvous hello at {self._address}: {error}"
            self._peer_log.add("malformed", None, message, time.monotonic())
        except OSError, TimeoutError, ValueError, asyncio.CancelledError:
            pass  # the client disconnected, went silent or sent an overlong line
        finally:
            if participant is not None:
                with self._condition:
                    if self._participants.get(participant.hello.rank) is participant:
                        del self._participants[participant.hello.rank]

    def _admit(self, participant: _Participant) -> None:
        hello = participant.hello
        with self._condition:
            if hello.run_uid != self._plan.run_uid:
                raise RefusedError("it belongs to a different run")
            if hello.schema != self._schema:
                raise RefusedError("its model has a different parameter layout")
            if self._incarnations.get(hello.rank, 0) > hello.incarnation:
                raise RefusedError("a newer incarnation of this rank has connected")
            self._incarnations[hello.rank] = hello.incarnation
            self._participants[hello.rank] = participant
            self._condition.notify_all()


class _Participant:
    def __init__(self, hello: RendezvousHello, writer: asyncio.StreamWriter) -> None:
        self.hello = hello
        self.writer = writer
        self.local_host = _endpoint_host(writer, "sockname")


class Quorum:
    """A complete set of participants that has not been announced yet."""

    def __init__(
        self, loop: LoopThread, generation: int, local: RendezvousHello, participants: Mapping[int, _Participant]
    ) -> None:
        self._loop = loop
        self._generation = generation
        self._local = local
        self._participants = participants

    @property
    def host(self) -> str | None:
        """The server address that all participants connected to; None if they used several."""
        hosts = {participant.local_host for participant in self._participants.values()}
        return hosts.pop() if len(hosts) == 1 else None

    def announce(self, store_port: int) -> RendezvousWelcome:
        """Send the welcome to all participants, and return rank 0's."""
        members = tuple(
            sorted((self._local, *(g.hello for g in self._participants.values())), key=lambda hello: hello.rank)
        )
        first = next(iter(self._participants.values()))
        local = RendezvousWelcome(
            generation=self._generation,
            members=members,
            store_port=store_port,
            store_host=first.local_host,
            own_host=first.local_host,
        )
        line = json.dumps({"welcome": asdict(local)}).encode() + b"\n"
        for participant in self._participants.values():  # each replaces both hosts with what its own socket says
            self._loop.call_soon(_write, participant.writer, line)
        return local

    def disconnect(self) -> None:
        """Close all participants' connections. They will reconnect."""
        for participant in self._participants.values():
            self._loop.call_soon(participant.writer.close)


def _endpoint_host(writer: asyncio.StreamWriter, end: str) -> str:
    """Return the IP address of one end of a connection. Raise OSError if the connection is already closed."""
    name = writer.get_extra_info(end)
    if name is None:
        raise ConnectionResetError("closed")
    return str(name[0])


def _write(writer: asyncio.StreamWriter, line: bytes) -> None:
    if not writer.is_closing():
        writer.write(line)


class RendezvousClient:
    """The side of the other ranks. It keeps reconnecting to rank 0 until it receives a welcome or is cancelled."""

    def __init__(
        self, loop: LoopThread, address: str, hello: RendezvousHello, certificate: RunCertificate | None = None
    ) -> None:
        self._certificate = certificate
        self._address = address
        self._hello = hello
        self._peer_log = RateLimitedLogger(log)
        self._future = loop.submit(self._connect_with_retries())

    def result(self, seconds: float) -> RendezvousWelcome | None:
        """Return the welcome, or None if it does not arrive within `seconds`."""
        try:
            return self._future.result(seconds)
        except concurrent.futures.TimeoutError:
            return None

    def cancel(self) -> None:
        """Disconnect and stop retrying."""
        self._future.cancel()

    async def _connect_with_retries(self) -> RendezvousWelcome:
        while True:
            try:
                return await self._request_welcome()
            except RefusedError as error:
                self._peer_log.add("refused", 0, f"rank 0 refuses this rank: {error}", time.monotonic())
            except (MessageError, ssl.SSLError) as error:
                self._peer_log.add("malformed", 0, f"rank 0 at {self._address}: {error}", time.monotonic())
            except (OSError, TimeoutError, ValueError) as error:
                log.debug("rank 0 at %s: %s", self._address, error)
            await asyncio.sleep(RETRY_SECONDS)

    async def _request_welcome(self) -> RendezvousWelcome:
        host, port = addresses.split(self._address)
        tls: dict[str, Any] = {}
        if (own := self._certificate) is not None:
            tls = {"ssl": own.build_context(is_server=False, is_mutual=True), "server_hostname": own.name}
        async with asyncio.timeout(IDLE_TIMEOUT_SECONDS):
            reader, writer = await asyncio.open_connection(host, port, limit=MAX_LINE, **tls)
        try:
            # Only this end knows both addresses: behind a sidecar proxy, the server sees the proxy as its peer.
            store_host, own_host = _endpoint_host(writer, "peername"), _endpoint_host(writer, "sockname")
            writer.write(json.dumps(asdict(self._hello)).encode() + b"\n")
            reply = _parse(REPLY_ADAPTER, await _read_with_heartbeats(reader, writer))
            if reply.welcome is None:
                raise RefusedError(reply.refused[:200])
            return replace(reply.welcome, store_host=store_host, own_host=own_host)
        finally:
            writer.close()


async def _read_with_heartbeats(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> bytes:
    """Return the next non-empty line, sending heartbeats meanwhile.

    Raises:
        OSError, TimeoutError: the other side disconnected or went silent.
    """

    async def send_heartbeats() -> None:
        while True:
            await asyncio.sleep(HEARTBEAT_SECONDS)
            writer.write(b"\n")

    heartbeats = asyncio.create_task(send_heartbeats())
    try:
        while True:
            async with asyncio.timeout(IDLE_TIMEOUT_SECONDS):
                line = await reader.readline()
            if not line:
                raise ConnectionResetError("closed")
            if line.strip():
                return line
    finally:
        heartbeats.cancel()


def _parse[T](kind: TypeAdapter[T], line: bytes) -> T:
    try:
        return kind.validate_json(line, strict=True)
    except ValidationError as error:
        problem = error.errors(include_url=False, include_input=False)[0]
        raise MessageError(f"{'.'.join(map(str, problem['loc']))}: {problem['msg']}") from error
