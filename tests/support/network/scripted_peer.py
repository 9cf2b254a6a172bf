"""A scripted client for testing rank 0's handling of arbitrary frames."""

from __future__ import annotations

from doubles.fleet import Fleet


class ScriptedPeer:
    """A session that sends given frames to rank 0 and records the replies."""

    def __init__(self, fleet: Fleet) -> None:
        self.replies: list[object] = []
        self.finished = False
        self.closed = False
        self.to_send: list[object] = []
        self._network = fleet.network
        fleet.network.transport(99).connect("rank-0:1", self._attach)

    def _attach(self, link):
        self.link = link
        return self

    def next_frame(self, now):
        return self.to_send.pop(0) if self.to_send else None

    def receive(self, frame, now):
        self.replies.append(frame)

    def reject(self, problem):
        raise AssertionError(problem)

    def ended(self, now, why):
        self.closed = True

    def send(self, *frames) -> list[object]:
        self.to_send += frames
        self.link.wake()
        self._network.advance(0.1)
        return self.replies
