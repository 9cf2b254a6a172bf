"""Gossip over real gRPC on the loopback interface, including the loss of a learner."""

from __future__ import annotations

import contextlib
import os
import random
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from concurrent import futures
from pathlib import Path

import grpc
import numpy as np
import pytest
import torch

from doubles.fleet import small_plan
from gala import topology
from gala.errors import GossipError
from gala_worker.gossip.peer import GossipPeer
from gala_worker.system.network import address
from gala_worker.transport.grpc.transport import GrpcTransport
from grpc_ring import WAIT_SECONDS, Ring, Runner


def run_in_threads(made: Ring, learner: Callable[[int], None]) -> None:
    """Run `learner(rank)` in one thread per rank and wait for all of them."""
    threads = [threading.Thread(target=learner, args=(rank,)) for rank in made.peers]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


@pytest.mark.slow
@pytest.mark.parametrize("mixing", ["average", "push-sum"])
@pytest.mark.parametrize(("shape", "size"), [("Ring", 4), ("OnePeerExponential", 6)])
@pytest.mark.parametrize("one_machine", [True, False])
def test_synchronous_rounds_over_the_network_equal_the_product_of_the_mixing_matrices(
    ring, one_machine, shape, size, mixing
):
    """Each learner runs at a random pace, and the staleness bound keeps them in step."""
    gossip = {"maxStaleness": 0, "peerTimeoutSeconds": 30, "mixing": mixing}
    made = ring(size, num_elements=100_000, gossip=gossip, topology={"type": shape}, one_machine=one_machine)
    made.connect()
    assert made.zero_copy_modes() == {one_machine}
    generator = torch.Generator().manual_seed(0)
    vectors = {rank: torch.randn(100_000, generator=generator) for rank in made.peers}
    expected = torch.stack(list(vectors.values())).double().numpy()
    for version in range(1, 31):
        expected = np.array(topology.mixing_matrix(made.plan.spec.topology, size, version)) @ expected
    mixed: dict[int, list[int]] = {rank: [] for rank in made.peers}

    def learner(rank: int) -> None:
        pace = random.Random(rank)
        for version in range(1, 31):
            threading.Event().wait(0.002 * pace.random())  # its update
            made.peers[rank].offer(vectors[rank], version=version, steps=version)
            mixing = made.peers[rank].mix(vectors[rank])
            mixed[rank].append(0 if mixing is None else len(mixing.peers))

    run_in_threads(made, learner)
    assert all(counts == [1] * 30 for counts in mixed.values())
    np.testing.assert_allclose(torch.stack(list(vectors.values())).double().numpy(), expected, atol=1e-5)


@pytest.mark.slow
def test_a_waiting_learner_returns_when_give_up_is_true(ring):
    made = ring(2, gossip={"maxStaleness": 0, "peerTimeoutSeconds": 300})
    made.connect()
    vector, stopping = torch.zeros(made.num_elements), threading.Event()
    made.peers[0].offer(vector, version=1, steps=1)  # the other one never does
    waits = threading.Thread(target=made.peers[0].mix, args=(vector, stopping.is_set))
    waits.start()
    made.wait(lambda: made.peers[0].is_waiting)
    stopping.set()
    waits.join(WAIT_SECONDS)
    assert not waits.is_alive()


@pytest.mark.slow
@pytest.mark.parametrize("mixing", ["average", "push-sum"])
@pytest.mark.parametrize("size", [3, 4, 6])
def test_synchronous_one_peer_rounds_continue_without_a_lost_learner(ring, size, mixing):
    """A round whose in-peer is lost does not block, whatever the rerouted senders deliver."""
    gossip = {"maxStaleness": 0, "peerTimeoutSeconds": 5, "mixing": mixing}
    made = ring(size, gossip=gossip, topology={"type": "OnePeerExponential"})
    made.connect()
    lost, rounds = size - 1, 40
    made.peers.pop(lost).close(graceful=False)
    made.wait(lambda: all(lost not in peer.stats().out_peers for peer in made.peers.values()))
    made.wait(lambda: all(lost not in peer.stats().in_peers for peer in made.peers.values()))

    def learner(rank: int) -> None:
        vector = torch.zeros(made.num_elements)
        for version in range(1, rounds + 1):
            made.peers[rank].offer(vector, version=version, steps=version)
            made.peers[rank].mix(vector)

    run_in_threads(made, learner)
    for peer in made.peers.values():
        stats = peer.stats()
        assert stats.mixes >= rounds // 3, stats
        assert stats.waited_seconds < 10, stats


@pytest.mark.slow
@pytest.mark.parametrize("mixing", ["average", "push-sum"])
@pytest.mark.parametrize("ahead", [-7, -1, 1, 7])
def test_synchronous_one_peer_rounds_continue_with_an_offset_update_count(ring, ahead, mixing):
    """This happens after a restart from a checkpoint or from a neighbour's state."""
    gossip = {"maxStaleness": 0, "peerTimeoutSeconds": 5, "mixing": mixing}
    made = ring(4, gossip=gossip, topology={"type": "OnePeerExponential"})
    made.connect()

    def learner(rank: int) -> None:
        vector = torch.zeros(made.num_elements)
        begin = 10 + (ahead if rank == 2 else 0)
        for version in range(begin, begin + 60):
            made.peers[rank].offer(vector, version=version, steps=version)
            made.peers[rank].mix(vector)

    run_in_threads(made, learner)
    for peer in made.peers.values():
        stats = peer.stats()
        assert stats.mixes >= 25, stats  # in every period: two messages may come in one round of it
        # One timeout is expected at the end, when the offset learner and the others finish some rounds apart.
        assert stats.waited_seconds < 12, stats


@pytest.mark.parametrize("one_machine", [True, False])
def test_push_sum_over_the_network_keeps_the_weighted_mean(ring, one_machine):
    """Three threads as fast as they can, one of them slower."""
    gossip = {"mixing": "push-sum", "peerTimeoutSeconds": 30}
    made = ring(3, num_elements=300_000, gossip=gossip, one_machine=one_machine)
    made.connect()
    vectors = {rank: torch.full((300_000,), float(rank)) for rank in made.peers}
    done = threading.Barrier(3)

    def learner(rank: int) -> None:
        version, deadline = 0, time.monotonic() + 4 * WAIT_SECONDS  # six rounds of three threads
        # Continue until all have mixed; a learner that stopped earlier would starve its out-peer.
        while min(peer.stats().mixes for peer in made.peers.values()) < 6 and time.monotonic() < deadline:
            version += 1
            made.peers[rank].offer(vectors[rank], version=version, steps=version)
            made.peers[rank].mix(vectors[rank])
            threading.Event().wait(0.004 if rank == 1 else 0.001)
        done.wait()
        deadline = time.monotonic() + 4 * WAIT_SECONDS
        while sum(peer.stats().weight for peer in made.peers.values()) < 3 - 1e-9 and time.monotonic() < deadline:
            made.peers[rank].mix(vectors[rank])  # collect the messages still in transit
            threading.Event().wait(0.01)

    run_in_threads(made, learner)
    weights = {rank: peer.stats().weight for rank, peer in made.peers.items()}
    assert sum(weights.values()) == pytest.approx(3.0)
    mean = sum(weights[rank] * vectors[rank].double() for rank in weights) / 3
    # Every mixing may round by half a unit in float32's last place, and a busy machine makes for many of them.
    rounding = 2.0**-22 * sum(peer.stats().mixes for peer in made.peers.values())
    assert rounding < 1e-2  # averaging drifts by a tenth and more
    torch.testing.assert_close(mean, torch.ones(300_000, dtype=torch.float64), rtol=0, atol=1e-5 + rounding)
    assert all(peer.stats().mixes > 5 for peer in made.peers.values())


@pytest.mark.slow
def test_a_disconnected_learner_is_bypassed_and_rejoins_with_a_neighbour_s_state(ring):
    made = ring(4)
    made.connect()
    made.run()
    made.assert_all_mix(range(4))
    made.runners.pop(2).stop()
    made.peers.pop(2).close(graceful=False)
    made.wait(lambda: made.peers[1].stats().out_peers == (3,) and made.peers[3].stats().in_peers == (1,))
    made.assert_all_mix([0, 1, 3])
    restarted = made.start(2)
    assert restarted.fetch_state(WAIT_SECONDS) == b"s" * 3_000_000
    restarted.join()
    made.runners[2] = Runner(restarted, 8)
    made.wait(made.is_connected)
    made.assert_all_mix(range(4))


def test_neighbours_are_reached_directly_where_the_environment_names_a_proxy(ring, monkeypatch):
    monkeypatch.setenv("grpc_proxy", "http://127.0.0.1:9")  # nothing listens there
    monkeypatch.delenv("no_grpc_proxy", raising=False)
    monkeypatch.delenv("no_proxy", raising=False)
    ring(2).connect()


@pytest.mark.slow
def test_a_worker_uses_the_system_resolver():
    """Only the system resolver treats 127.1 as an address; gRPC's built-in resolver would query DNS for it."""
    program = """
import sys
from gala_worker.__main__ import main
main()  # exits early because no rank is set
import grpc
channel = grpc.insecure_channel(sys.argv[1], options=[("grpc.enable_http_proxy", 0)])
grpc.channel_ready_future(channel).result(20)
"""
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("GALA_", "GRPC_"))}
    server = grpc.server(futures.ThreadPoolExecutor(1))
    neighbour = f"127.1:{server.add_insecure_port('127.0.0.1:0')}"
    server.start()
    try:
        subprocess.run([sys.executable, "-P", "-c", program, neighbour], env=environment, check=True)
    finally:
        server.stop(None)


def test_a_graceful_close_is_quick_and_is_noticed_immediately(ring):
    made = ring(3, gossip={"peerTimeoutSeconds": 60, "maxStaleness": 0})
    made.connect()
    began = time.monotonic()
    made.peers.pop(1).close()
    assert time.monotonic() - began < 5.0
    made.wait(lambda: made.peers[0].stats().out_peers == (2,) and made.peers[2].stats().in_peers == (0,))


def test_fetch_state_returns_quickly_if_no_neighbour_is_listening(ring):
    made = ring(3)
    peer = made.start(0)
    began = time.monotonic()
    assert peer.fetch_state(60.0) is None
    assert time.monotonic() - began < 30.0


def test_a_port_in_use_is_a_clear_error(loop_thread):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        plan = small_plan(learners=2, address=lambda rank: f"127.0.0.1:{port}")
        peer = GossipPeer(0, plan, "schema", 8, transport=GrpcTransport(loop_thread), incarnation=1)
        with pytest.raises(GossipError, match=f"cannot listen on 127.0.0.1:{port}"):
            peer.start()


@pytest.mark.parametrize(
    ("planned", "listening"),
    [
        ("127.0.0.1:7", "127.0.0.1:7"),
        ("localhost:7", "localhost:7"),
        ("[::1]:7", "[::1]:7"),
        ("run-0.run.default.svc:7070", "[::]:7070"),
    ],
)
def test_a_name_in_the_plan_is_listened_for_on_all_interfaces(planned, listening):
    assert address.listening_address(planned) == listening


def test_a_node_without_ipv6_is_listened_on_all_the_same(monkeypatch):
    monkeypatch.setattr(address, "has_ipv6", lambda: False)
    assert address.listening_address("run-0.run.default.svc:7070") == "0.0.0.0:7070"


def read_user_timeouts():
    """Return the TCP_USER_TIMEOUT of this process's TCP sockets, by inode."""
    limits = {}
    for entry in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(OSError):  # closed meanwhile, or not TCP
            if entry.is_socket():  # for any other file, `fromfd` raises and leaks its duplicate of the descriptor
                with socket.fromfd(int(entry.name), socket.AF_INET, socket.SOCK_STREAM) as connection:
                    limits[entry.stat().st_ino] = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT)
    return limits


@pytest.mark.slow
def test_a_network_that_is_cut_is_waited_for_as_long_as_the_plan_says(ring):
    earlier = read_user_timeouts()  # clients of other tests may have left connections open
    made = ring(2)
    made.connect()
    limits = {limit for inode, limit in read_user_timeouts().items() if inode not in earlier}
    assert limits == {0}, "gRPC set TCP_USER_TIMEOUT, so the kernel would close the connection earlier"
