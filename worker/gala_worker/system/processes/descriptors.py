"""Passing a file descriptor over a connection. Unlike `multiprocessing.reduction`, the sender waits for no receipt."""

import socket
from multiprocessing.connection import Connection
from typing import Any


def open_socket(connection: Connection[Any, Any]) -> socket.socket:
    """Return a copy of the connection's socket."""
    end = socket.fromfd(connection.fileno(), socket.AF_UNIX, socket.SOCK_STREAM)
    end.setblocking(True)  # a user's `socket.setdefaulttimeout` would apply to it
    return end


def send(connection: Connection[Any, Any], descriptor: int) -> None:
    """Give the other end a copy of the descriptor. Raises: OSError."""
    with open_socket(connection) as end:
        socket.send_fds(end, [b"\1"], [descriptor])


def receive(connection: Connection[Any, Any]) -> int:
    """Return the descriptor of a `send`. Raises: OSError, EOFError."""
    with open_socket(connection) as end:
        if not (received := socket.recv_fds(end, 1, 1)[1]):
            raise EOFError
    return received[0]
