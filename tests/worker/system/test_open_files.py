"""A worker raises its limit on open files, and incoming connections may use only part of it."""

from __future__ import annotations

import contextlib
import os
import resource
import socket
import subprocess
import sys

import pytest

from gala_worker.system.processes import open_files
from grpc_ring import WAIT_SECONDS

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + b"\0\0\0\4\0\0\0\0\0"
"""The HTTP/2 preface, which keeps a connection open for a while without a stream."""


def is_accepted(connection: socket.socket) -> bool:
    """Return whether gRPC responds instead of closing the connection."""
    with contextlib.suppress(ConnectionError):
        connection.sendall(PREFACE)
        return connection.recv(1) != b""
    return False


def test_idle_connections_get_half_of_the_open_files_and_the_ring_keeps_mixing(
    ring, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(open_files, "get_limit", lambda: 12)
    made = ring(2)
    made.connect()
    made.run()
    with contextlib.ExitStack() as stack:
        address = ("127.0.0.1", made.ports[0])
        connections = [stack.enter_context(socket.create_connection(address, timeout=WAIT_SECONDS)) for _ in range(12)]
        assert sum(is_accepted(connection) for connection in connections) == 5  # the neighbour is the sixth
        made.assert_all_mix([0, 1])


def test_a_worker_raises_its_open_file_limit_to_the_hard_limit() -> None:
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    program = f"""
import resource
resource.setrlimit(resource.RLIMIT_NOFILE, (64, {hard}))
from gala_worker.__main__ import main
main()  # returns early, because GALA_RANK is not set
print(resource.getrlimit(resource.RLIMIT_NOFILE)[0])
"""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("GALA_")}
    command = [sys.executable, "-P", "-c", program]
    ended = subprocess.run(command, env=environment, capture_output=True, text=True, check=True)
    assert ended.stdout.split() == [str(hard)]
