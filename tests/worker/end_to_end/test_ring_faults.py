"""Four real learners in a gRPC ring under the launcher: a fault in one does not stop the others."""

from __future__ import annotations

import math
import os
import random
import shutil
import signal
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any

import pytest

from run_documents import PEER_TIMEOUT_SECONDS, lasting

if TYPE_CHECKING:
    from conftest import LiveRun

pytestmark = pytest.mark.processes

# One poll of /status, and what a busy machine adds: a pause that the ring causes would last the peer timeout or more.
SLACK_SECONDS = 2.0
# The minimum freeze; 0 means until the others have continued without the learner. See tests/README.md.
FREEZE_SECONDS = float(os.environ.get("GALA_FREEZE_SECONDS", "0"))
RANKS = range(4)


def document() -> dict[str, Any]:
    return lasting("ring", environment={"id": "levers:Levers-v0", "simulators": 4}, learners=4)


@pytest.fixture(scope="module")
def ring(live_run: Callable[..., LiveRun]) -> LiveRun:
    """Four learners that have learnt something and do not end by themselves."""
    run = live_run(document())
    run.until(lambda: all((run.status(r).get("meanReturn") or 0) > 15 for r in RANKS), "all four learn")
    return run


def has_edges(run: LiveRun, edges: dict[int, int]) -> bool:
    """Whether the learners' only out-peers and in-peers are those in `edges`."""
    statuses = {rank: run.status(rank) for rank in edges}
    return all(
        statuses[rank].get("outPeers") == [peer] and statuses[peer].get("inPeers") == [rank]
        for rank, peer in edges.items()
    )


WHOLE = {0: 1, 1: 2, 2: 3, 3: 0}


class PauseMonitor:
    """Polls learners and tracks the longest time in which one made no step. An update can take seconds."""

    def __init__(self, run: LiveRun, ranks: list[int]) -> None:
        self._run = run
        self._last = {rank: (time.monotonic(), run.status(rank)["steps"]) for rank in ranks}
        self.longest_pause = 0.0
        self.incarnations = {rank: run.status(rank)["incarnation"] for rank in ranks}

    def poll(self) -> None:
        for rank, (since, steps) in self._last.items():
            asked = time.monotonic()
            status = self._run.status(rank)
            if status.get("steps", steps) != steps:
                self._last[rank] = (time.monotonic(), status["steps"])
            else:  # measure up to the request: the response may be slow on a busy machine
                self.longest_pause = max(self.longest_pause, asked - since)
            assert status.get("incarnation", self.incarnations[rank]) == self.incarnations[rank], "it was restarted"

    def until(self, condition: Callable[[], object], what: str, seconds: float = 280.0) -> None:
        self._run.until(lambda: (self.poll(), condition())[1], what, seconds)


@pytest.mark.smoke
def test_a_killed_learner_rejoins_with_the_rings_state_and_blocks_no_peer(ring: LiveRun) -> None:
    ring.until(lambda: has_edges(ring, WHOLE), "the ring is whole")
    before = ring.status(2)
    steps_then = before["globalSteps"]
    monitor = PauseMonitor(ring, [0, 1, 3])
    os.kill(ring.pid(2), signal.SIGKILL)
    monitor.until(lambda: has_edges(ring, {0: 1, 1: 3, 3: 0}), "the ring closes without it")
    monitor.until(lambda: ring.status(2).get("incarnation", 0) > before["incarnation"], "it is back")
    monitor.until(lambda: has_edges(ring, WHOLE), "the ring is whole again")
    assert monitor.longest_pause < PEER_TIMEOUT_SECONDS + SLACK_SECONDS
    start = ring.events(2, "joined", "resumed", "seeded")[-1]
    assert start["event"] == "joined"
    assert start["globalSteps"] >= steps_then
    assert start["steps"] > 0, "it continues its step count"
    monitor.until(lambda: ring.status(2).get("episodes", 0) >= 8, "it has finished some episodes")
    assert ring.status(2)["meanReturn"] > 12  # 8 is what a policy at the start gets
    assert ring.status(2)["steps"] >= before["steps"]


def test_a_frozen_learner_is_left_out_and_taken_back_when_it_thaws(ring: LiveRun) -> None:
    ring.until(lambda: has_edges(ring, WHOLE), "the ring is whole")
    monitor = PauseMonitor(ring, [0, 2, 3])
    frozen = ring.pid(1)
    os.kill(frozen, signal.SIGSTOP)
    thaw = time.monotonic() + FREEZE_SECONDS
    try:
        monitor.until(lambda: has_edges(ring, {0: 2, 2: 3, 3: 0}), "the ring closes without it")
        steps = ring.status(0)["globalSteps"]
        monitor.until(lambda: ring.status(0).get("globalSteps", 0) > steps + 5000, "the others continue")
        monitor.until(lambda: time.monotonic() >= thaw, "it was frozen for as long as wanted", FREEZE_SECONDS + 90)
    finally:
        os.kill(frozen, signal.SIGCONT)
    monitor.until(lambda: has_edges(ring, WHOLE), "the ring is whole again")
    assert monitor.longest_pause < PEER_TIMEOUT_SECONDS + SLACK_SECONDS
    assert ring.pid(1) == frozen
    gone = [event["peer"] for event in ring.events(2, "peer-gone") if event["direction"] == "in"]
    assert 1 in gone


def test_a_learner_that_starts_from_the_seed_takes_the_rings_state_and_sets_nobody_back(ring: LiveRun) -> None:
    ring.until(lambda: has_edges(ring, WHOLE), "the ring is whole")
    # The new learner trains alone for a second or two, which must be a small part of the run.
    ring.until(lambda: ring.records(0, "train")[-1]["wallSeconds"] > 15, "the ring is far ahead of a new learner")
    others = [0, 1, 3]
    steps_then, pids = ring.status(0)["globalSteps"], [ring.pid(rank) for rank in others]
    starts = len(ring.events(2, "started"))
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        os.kill(ring.pid(2), signal.SIGKILL)
        shutil.rmtree(ring.directory / "learner-2" / "checkpoints", ignore_errors=True)
        ring.until(lambda: len(ring.events(2, "started")) > starts, "it has started without its neighbours")
        assert ring.events(2, "joined", "resumed", "seeded")[-1]["event"] == "seeded"
        caught_up, thawed_at = len(ring.events(2, "caught-up")), ring.records(3, "train")[-1]["steps"]
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)
    lowest = math.inf

    def has_trained_on() -> bool:
        nonlocal lowest
        lowest = min(lowest, ring.status(3).get("meanReturn", math.inf))
        return has_edges(ring, WHOLE) and len(ring.events(2, "caught-up")) > caught_up

    ring.until(has_trained_on, "it has caught up")
    event = ring.events(2, "caught-up")[caught_up]
    assert event["fromSteps"] < steps_then / 2 < event["toSteps"]
    ring.until(lambda: has_trained_on() and ring.status(3).get("steps", 0) > thawed_at + 10_000, "the ring trains on")
    assert lowest > 14  # 8 is what a policy at the start gets
    ring.until(lambda: (ring.status(2).get("meanReturn") or 0) > 15, "it plays like the others")


@contextmanager
def noisy_connections(address: tuple[str, int]) -> Iterator[None]:
    """Open connections that send noise, a header a byte at a time, or nothing."""
    noise = random.Random(1)
    with ExitStack() as stack:
        sockets = [stack.enter_context(socket.create_connection(address, timeout=5)) for _ in range(40)]
        for number, connection in enumerate(sockets):
            content = (noise.randbytes(1 << 16), b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + noise.randbytes(4096), b"P", b"")
            connection.setblocking(False)
            try:
                connection.send(content[number % 4])
            except OSError:
                continue  # the learner may already have closed the connection
        yield


def test_noise_on_the_gossip_port_does_not_disturb_the_ring(ring: LiveRun) -> None:
    ring.until(lambda: has_edges(ring, WHOLE), "the ring is whole")
    monitor = PauseMonitor(ring, list(RANKS))
    gone_before = len(ring.events(0, "peer-gone"))
    with noisy_connections(ring.address(0, "gossip")), noisy_connections(ring.address(0, "http")):
        mixes = ring.records(0, "train")[-1]["gossip"]["mixes"]
        monitor.until(lambda: ring.records(0, "train")[-1]["gossip"]["mixes"] > mixes + 20, "it keeps mixing")
    monitor.until(lambda: has_edges(ring, WHOLE), "the ring is whole")
    assert len(ring.events(0, "peer-gone")) == gone_before
    assert monitor.longest_pause < PEER_TIMEOUT_SECONDS + SLACK_SECONDS


@pytest.mark.smoke
def test_a_stopped_run_resumes_at_its_step(ring: LiveRun) -> None:
    """Last in this file: it ends the ring."""
    steps = {rank: ring.status(rank)["steps"] for rank in RANKS}
    starts = {rank: len(ring.events(rank, "started")) for rank in RANKS}
    assert ring.stop() == 130
    again = type(ring)(ring.file.parent, document())
    try:
        again.until(lambda: all(len(again.events(rank, "started")) > starts[rank] for rank in RANKS), "all are back")
        again.until(lambda: all(again.status(rank).get("updates") for rank in RANKS), "all train")
        for rank in RANKS:
            start = again.events(rank, "joined", "resumed", "seeded")[-1]
            # A peer that is ahead may not have heard of the learner's last updates, which are then discarded.
            assert start["steps"] >= steps[rank] * {"resumed": 1.0, "joined": 0.5}[start["event"]]
        assert again.stop() == 130
    finally:
        again.kill()
