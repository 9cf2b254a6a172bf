"""Measure the cost of one gossip edge between two processes, for several model sizes, against a bare TCP socket.

    python benchmarks/speed/gossip.py [--megabytes 3.5 35 350] [--seconds 5] [--precision float32] [--tls FOLDER]
        [--json]

For each size it reports the throughput with the sender offering as fast as it can, each process's CPU time per message,
the latency from an offer until the message is ready at the receiver (p50 and p99, one message at a time), and each
process's peak memory in multiples of the model's size. The rows are:

    lent        zero-copy messages in shared memory, as between processes on one machine
    sent        chunks over gRPC, as between machines
    encrypted   the same over mutual TLS, the default in a cluster
    bare TCP    the same bytes with sendall and recv_into

`encrypted` uses a certificate as the operator makes it, or yours for the namespace `default` (docs/admin/security.md).
A last line for each size gives its ratios to `sent`.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import json
import multiprocessing
import os
import resource
import socket
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import torch

from gala import names
from gala.support.certificates import make_certificate
from gala_worker.gossip.peer import GossipPeer
from gala_worker.system.hardware.device import configure_torch
from gala_worker.system.network.loop_thread import LoopThread
from gala_worker.transport.codec import as_bytes
from gala_worker.transport.grpc.tls import MutualTls
from gala_worker.transport.grpc.transport import GrpcTransport

sys.path.append(str(Path(__file__).parents[2] / "tests/support"))
from doubles.fleet import small_plan

TIMEOUT_SECONDS = 60.0


@dataclass
class Measurement:
    """One process's measurements."""

    messages: int
    seconds: float
    cpu_seconds: float
    latencies: list[float]
    megabytes_beside_model: float


@dataclass
class Result:
    """One row of the table."""

    what: str
    megabytes: float
    megabytes_per_second: float
    sender_cpu_ms: float
    receiver_cpu_ms: float
    p50_ms: float
    p99_ms: float
    sender_memory: float
    """The growth in peak memory, in multiples of the model's size; the model itself counts as 1."""
    receiver_memory: float


def main() -> None:
    """Run the benchmark and print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--megabytes", type=float, nargs="+", default=[3.5, 35.0, 350.0])
    parser.add_argument("--seconds", type=float, default=5.0, help="duration of each measurement")
    parser.add_argument("--precision", choices=["float32", "bfloat16"], default="float32")
    parser.add_argument("--tls", type=Path, metavar="FOLDER", help="folder with ca.crt, tls.crt and tls.key")
    parser.add_argument("--json", action="store_true")
    arguments = parser.parse_args()
    results = []
    with tempfile.TemporaryDirectory() as folder:
        for name, content in make_certificate(names.certificate_name("default")).items():
            Path(folder, name).write_bytes(content)
        sides: dict[str, Callable[..., None]] = {
            "lent": shared_side,
            "sent": sent_side,
            "encrypted": functools.partial(encrypted_side, arguments.tls or Path(folder)),
            "bare TCP": socket_side,
        }
        for megabytes in arguments.megabytes:
            for what, side in sides.items():
                results.append(run(what, side, int(megabytes * 1e6 / 4), arguments.seconds, arguments.precision))
    if arguments.json:
        print(json.dumps([asdict(result) for result in results], indent=2))
        return
    print(f"{'':9} {'MB':>6} {'MB/s':>7} {'CPU ms/message':>17} {'latency ms':>15} {'memory / model':>16}")
    print(f"{'':9} {'':>6} {'':>7} {'send':>8} {'receive':>8} {'p50':>7} {'p99':>7} {'send':>8} {'receive':>7}")
    for r in results:
        cells = (r.megabytes, r.megabytes_per_second, r.sender_cpu_ms, r.receiver_cpu_ms, r.p50_ms, r.p99_ms)
        line = "{:6.1f} {:7.0f} {:8.2f} {:8.2f} {:7.2f} {:7.2f}".format(*cells)
        print(f"{r.what:9} {line} {r.sender_memory:8.2f} {r.receiver_memory:7.2f}")
    for plain, tls in zip(*([r for r in results if r.what == what] for what in ("sent", "encrypted")), strict=True):
        rate = tls.megabytes_per_second / plain.megabytes_per_second
        cpu = f"{tls.sender_cpu_ms / plain.sender_cpu_ms:.2f} / {tls.receiver_cpu_ms / plain.receiver_cpu_ms:.2f}"
        print(f"encrypted over sent, {plain.megabytes:g} MB: {rate:.2f} times the MB/s, {cpu} times the CPU")


def run(what: str, side: Callable[..., None], num_elements: int, seconds: float, precision: str) -> Result:
    """Run the sender and the receiver in separate processes and combine their measurements."""
    context = multiprocessing.get_context("spawn")
    with contextlib.ExitStack() as stack:
        ports = [stack.enter_context(_reserved_port()) for _ in range(2)]
        ends, processes = [], []
        near, far = context.Pipe()
        for rank, pipe in enumerate((near, far)):
            end, child_end = context.Pipe()
            process = context.Process(
                target=side, args=(rank, ports, num_elements, seconds, precision, pipe, child_end), daemon=True
            )
            process.start()
            ends.append(end)
            processes.append(process)
        sides: list[Measurement] = []
        for end, process in zip(ends, processes, strict=True):
            while not end.poll(0.1):
                if not process.is_alive():
                    raise RuntimeError(f"{what}: a benchmark process exited with code {process.exitcode}")
            sides.append(end.recv())
        for process in processes:
            process.join(TIMEOUT_SECONDS)
    sender, receiver = sides
    size = num_elements * (4 if precision == "float32" else 2) / 1e6
    model = num_elements * 4 / 1e6
    latencies = sorted(receiver.latencies)
    return Result(
        what,
        model,
        receiver.messages * size / receiver.seconds,
        sender.cpu_seconds / max(1, receiver.messages) * 1e3,
        receiver.cpu_seconds / max(1, receiver.messages) * 1e3,
        latencies[len(latencies) // 2] * 1e3,
        latencies[min(len(latencies) - 1, int(len(latencies) * 0.99))] * 1e3,
        sender.megabytes_beside_model / model + 1,
        receiver.megabytes_beside_model / model + 1,
    )


class RemoteTransport(GrpcTransport):
    """A transport that treats every address as remote, which disables shared memory."""

    def is_this_machine(self, address: str) -> bool:
        """Return False."""
        return False


def shared_side(*arguments: Any) -> None:
    """Run one side with shared memory."""
    gossip_side(GrpcTransport, *arguments)


def sent_side(*arguments: Any) -> None:
    """Run one side with chunks over gRPC."""
    gossip_side(RemoteTransport, *arguments)


def encrypted_side(folder: Path, *arguments: Any) -> None:
    """Run one side with chunks over gRPC and mutual TLS."""
    tls = MutualTls(folder, names.certificate_name("default"))
    gossip_side(functools.partial(RemoteTransport, tls=tls), *arguments)


def gossip_side(
    transport: Callable[[LoopThread], GrpcTransport],
    rank: int,
    ports: list[int],
    num_elements: int,
    seconds: float,
    precision: str,
    pipe: Connection,
    result: Connection,
) -> None:
    """Run one side of a two-learner ring: rank 0 offers, rank 1 mixes."""
    configure_torch(torch.device("cpu"))
    torch.set_num_threads(1)
    thread = LoopThread()
    plan = small_plan(
        learners=2, gossip={"precision": precision}, address=lambda peer: f"127.0.0.1:{ports[peer]}", uid="benchmark"
    )
    peer = GossipPeer(rank, plan, "schema", num_elements, transport=transport(thread), incarnation=1)
    vector = torch.randn(num_elements)
    base = _peak_megabytes()
    peer.start()
    pipe.send("listening")
    pipe.recv()
    peer.join()
    if not peer.wait(lambda stats: bool(stats.in_peers and stats.out_peers), TIMEOUT_SECONDS):
        raise RuntimeError("the two peers did not connect")
    latencies: list[float] = []
    version = 0

    def has_received(count: int) -> bool:
        return peer.wait(lambda stats: sum(e.messages for e in stats.edges if e.direction == "in") > count, 10.0)

    # Latency: one message at a time; the receiver asks for each.
    rounds = max(5, min(300, int(seconds * 1e9 / (num_elements * 4) / 10)))
    for _ in range(rounds):
        if rank == 0:
            pipe.recv()
            version += 1
            pipe.send(time.monotonic())
            peer.offer(vector, version=version, steps=version)
        else:
            before = sum(e.messages for e in peer.stats().edges if e.direction == "in")
            pipe.send("next")
            offered = pipe.recv()
            has_received(before)
            latencies.append(time.monotonic() - offered)
            peer.mix(vector)
    # Throughput: the sender always has a message ready, and the receiver mixes each one.
    pipe.send("ready")
    pipe.recv()
    cpu, began, taken = time.process_time(), time.monotonic(), 0
    outbox, inbox = peer._neighbours.out_peers.edges[1 - rank].outbox, peer._neighbours.in_peers.edges[1 - rank].inbox
    while time.monotonic() - began < seconds:
        if rank == 0:
            version += 1
            peer.offer(vector, version=version, steps=version)
            peer._transport.wait(peer._condition, lambda: not outbox.is_waiting, 1.0)
        elif peer.wait(lambda stats: inbox.is_fresh, 1.0):
            taken += peer.mix(vector) is not None
    elapsed, cpu = time.monotonic() - began, time.process_time() - cpu
    result.send(Measurement(taken, elapsed, cpu, latencies, _peak_megabytes() - base))
    pipe.send("done")
    pipe.recv()
    peer.close(graceful=False)
    thread.stop()


def socket_side(
    rank: int, ports: list[int], num_elements: int, seconds: float, precision: str, pipe: Connection, result: Connection
) -> None:
    """Run one side of the baseline, which sends the same bytes over a bare TCP socket."""
    torch.set_num_threads(1)
    kind = torch.float32 if precision == "float32" else torch.bfloat16
    vector = torch.randn(num_elements).to(kind)
    view = as_bytes(vector)
    base = _peak_megabytes()
    if rank == 1:
        with socket.create_server(("127.0.0.1", ports[1]), reuse_port=True) as server:
            pipe.send("listening")
            connection, _ = server.accept()
    else:
        pipe.recv()
        connection = socket.create_connection(("127.0.0.1", ports[1]))
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def receive() -> bool:
        position = 0
        while position < len(view):
            count = connection.recv_into(view[position:])
            if count == 0:
                return False
            position += count
        return True

    latencies: list[float] = []
    rounds = max(5, min(300, int(seconds * 1e9 / (num_elements * 4) / 10)))
    for _ in range(rounds):
        if rank == 0:
            pipe.recv()
            pipe.send(time.monotonic())
            connection.sendall(view)
        else:
            pipe.send("next")
            offered = pipe.recv()
            receive()
            latencies.append(time.monotonic() - offered)
    cpu, began, messages = time.process_time(), time.monotonic(), 0
    if rank == 0:
        while time.monotonic() - began < seconds:
            connection.sendall(view)
        connection.close()
    else:
        while receive():
            messages += 1
    elapsed, cpu = time.monotonic() - began, time.process_time() - cpu
    result.send(Measurement(messages, elapsed, cpu, latencies, _peak_megabytes() - base))
    connection.close()


def _peak_megabytes() -> float:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 / 1e6


@contextlib.contextmanager
def _reserved_port() -> Iterator[int]:
    with socket.socket() as holder:
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        holder.bind(("127.0.0.1", 0))
        yield holder.getsockname()[1]


if __name__ == "__main__":
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    main()
