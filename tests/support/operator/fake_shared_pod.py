"""The HTTP servers of a pod with several learners, on a loopback address of their own."""

from __future__ import annotations

import contextlib
import json
import secrets
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from gala import names
from gala.formats.pod_status import LearnerState


class FakeSharedPod:
    """A supervisor and its learners. Tests change `supervisor`, `states` and `answers` while it serves."""

    def __init__(self, run: str, uid: str, ranks: range) -> None:
        self.ip = ".".join(["127", *(str(1 + secrets.randbelow(250)) for _ in range(3))])
        self.supervisor: dict[str, Any] = {"run": run, "uid": uid, "epoch": 0}
        self.states = {rank: LearnerState(rank=rank, state="running", ready=True) for rank in ranks}
        self.answers: dict[int, dict[str, Any]] = {
            rank: {"run": run, "uid": uid, "rank": rank, "state": "training", "inPeers": [0]} for rank in ranks
        }
        self.posts: list[tuple[int, str]] = []
        """The port and path of each POST."""
        self._ranks = {names.PORT_HTTP + names.PORTS_PER_LEARNER * slot: rank for slot, rank in enumerate(ranks)}

    @contextlib.contextmanager
    def serving(self) -> Iterator[FakeSharedPod]:
        with contextlib.ExitStack() as stack:
            for port in (names.PORT_SUPERVISOR, *self._ranks):
                server = stack.enter_context(ThreadingHTTPServer((self.ip, port), self._build_handler(port)))
                threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
                stack.callback(server.shutdown)
            yield self

    def _answer(self, port: int) -> dict[str, Any]:
        if port == names.PORT_SUPERVISOR:
            return {"learners": [each.to_json() for each in self.states.values()], **self.supervisor}
        return self.answers[self._ranks[port]]

    def _build_handler(self, port: int) -> type[BaseHTTPRequestHandler]:
        pod = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                self.send_response(200)
                self.end_headers()
                self.wfile.write(json.dumps(pod._answer(port)).encode())

            def do_POST(self) -> None:
                pod.posts.append((port, self.path))
                self.send_response(204)
                self.end_headers()

            def log_message(self, *arguments: Any) -> None:
                """Keep the test's output clean."""

        return Handler
