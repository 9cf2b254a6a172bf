"""A ring of peers in this process, over real gRPC on the loopback interface."""

from __future__ import annotations

import contextlib
import threading
import time

import torch

from doubles.fleet import small_plan
from gala_worker.gossip.peer import GossipPeer
from gala_worker.system.network.loop_thread import LoopThread
from gala_worker.transport.grpc.transport import GrpcTransport
from ports import hold_port

TIMEOUT = 4.0
"""The peer timeout, in real time. With 1 s, healthy peers seemed silent on a busy machine."""
WAIT_SECONDS = 60.0
"""The timeout for a test's condition, generous enough for a busy machine."""
GOSSIP = {"peerTimeoutSeconds": TIMEOUT}


class RemoteTransport(GrpcTransport):
    """A transport that treats every address as remote, so that parameters are sent in chunks."""

    def is_this_machine(self, address: str) -> bool:
        return False


class Ring:
    """The peers of one run in this process, each with a port reserved for the duration of the test."""

    def __init__(
        self,
        thread: LoopThread,
        learners: int,
        *,
        num_elements: int = 8,
        gossip=None,
        topology=None,
        one_machine=True,
        **transport,
    ):
        self.thread, self.num_elements, self.transport = thread, num_elements, transport
        self.make_transport = GrpcTransport if one_machine else RemoteTransport
        self.gossip = {**GOSSIP, **(gossip or {})}
        self.sockets = contextlib.ExitStack()
        self.ports = [hold_port(self.sockets) for _ in range(learners)]
        self.plan = small_plan(learners=learners, gossip=self.gossip, topology=topology, address=self.address)
        self.peers: dict[int, GossipPeer] = {}
        self.runners: dict[int, Runner] = {}

    def address(self, rank: int) -> str:
        return f"127.0.0.1:{self.ports[rank]}"

    def start(self, rank: int) -> GossipPeer:
        peer = GossipPeer(
            rank,
            self.plan,
            "schema",
            self.num_elements,
            transport=self.make_transport(self.thread, **self.transport),
            incarnation=time.monotonic_ns() // 1000,
        )
        self.peers[rank] = peer
        peer.start()
        return peer

    def connect(self, ranks=None) -> None:
        for rank in self.plan.ranks if ranks is None else ranks:
            self.start(rank).join()
        if ranks is None:
            self.wait(self.is_connected)

    def run(self) -> None:
        for rank, peer in self.peers.items():
            self.runners[rank] = Runner(peer, self.num_elements)

    def is_connected(self) -> bool:
        return all(
            (stats.in_peers, stats.out_peers) == (planned.in_peers, planned.out_peers)
            for planned in self.plan.learners
            if planned.rank in self.peers
            for stats in [self.peers[planned.rank].stats()]
        )

    def zero_copy_modes(self) -> set[bool]:
        """Return the set of flags, over all open in-edges, that say whether the edge uses shared memory."""
        sessions = [edge.session for peer in self.peers.values() for edge in peer._neighbours.in_peers.edges.values()]
        return {session._mapper is not None for session in sessions if session is not None}

    def wait(self, predicate, seconds: float = WAIT_SECONDS) -> None:
        peer = next(iter(self.peers.values()))
        assert peer.wait(lambda stats: predicate(), seconds), self.describe()

    def describe(self):
        return {rank: (peer.stats(), peer.events()) for rank, peer in self.peers.items()}

    def assert_all_mix(self, ranks) -> None:
        before = {rank: self.peers[rank].stats().mixes for rank in ranks}
        self.wait(lambda: all(self.peers[rank].stats().mixes >= before[rank] + 5 for rank in ranks))

    def close(self) -> None:
        for runner in self.runners.values():
            runner.stop()
        for peer in self.peers.values():
            peer.close()
        self.sockets.close()


class Runner:
    """A learner thread that makes an update every few milliseconds."""

    def __init__(self, peer: GossipPeer, num_elements: int) -> None:
        self.updates = 0
        self.longest_pause = 0.0
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, args=(peer, torch.zeros(num_elements)))
        self._thread.start()

    def _run(self, peer: GossipPeer, vector: torch.Tensor) -> None:
        while not self._stopped.wait(0.01):
            began = time.monotonic()
            self.updates += 1
            peer.offer(vector, version=self.updates, steps=self.updates)
            peer.mix(vector)
            peer.answer_state_requests(lambda: b"s" * 3_000_000)
            self.longest_pause = max(self.longest_pause, time.monotonic() - began)

    def stop(self) -> None:
        self._stopped.set()
        self._thread.join()
