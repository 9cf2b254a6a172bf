"""Reservation of free ports for the duration of a run."""

from __future__ import annotations

import contextlib
import ipaddress
import os
import re
import socket
from typing import Final

from gala.errors import UsageError
from gala.plan import Address

LOOPBACK: Final = "127.0.0.1"
"""Local workers are reachable only from this machine."""
ALL_INTERFACES: Final = "0.0.0.0"


class PortReservation:
    """Addresses of ranks, each held by a bound socket until `close`.

    The sockets are bound with SO_REUSEPORT and never listen. The kernel then assigns the ports to no other process,
    while a worker that also binds with SO_REUSEPORT (as grpc and aiohttp can) receives every connection. A restarted
    worker finds its port free, and a rank that leaves and rejoins keeps its address.
    """

    def __init__(self, gossip_host: str = LOOPBACK) -> None:
        """The HTTP ports are always on the loopback interface."""
        self._gossip_host = gossip_host
        self._sockets: list[socket.socket] = []
        self._addresses: dict[int, Address] = {}

    def address(self, rank: int, gossip_port: int = 0) -> Address:
        """Return the rank's address, reserving two ports on the first call.

        Raises: OSError if the machine has no free port; UsageError if `gossip_port` is given and taken.
        """
        if rank not in self._addresses:
            if gossip_port:
                _check_free(gossip_port)
            gossip = self._reserve(self._gossip_host, gossip_port)
            self._addresses[rank] = Address(gossip=gossip, http=self._reserve(LOOPBACK, 0))
        return self._addresses[rank]

    def close(self) -> None:
        for held in self._sockets:
            held.close()
        self._sockets.clear()
        self._addresses.clear()

    def _reserve(self, host: str, port: int) -> str:
        held = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
        try:
            held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
            held.bind((host, port))
        except OSError:
            held.close()
            raise
        self._sockets.append(held)
        host, port = held.getsockname()
        return f"{host}:{port}"


def _check_free(port: int) -> None:
    """Bind without SO_REUSEPORT, with which two runs would share the port and each get some of its connections."""
    try:
        socket.create_server(("", port)).close()
    except (OSError, OverflowError) as error:
        reason = os.strerror(error.errno or 0) if isinstance(error, OSError) else "ports end at 65535"
        raise UsageError(f"--address: cannot listen on port {port}: {reason}; choose another port") from error


def format_address(host: str, port: int) -> str:
    """Return `host:port`, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def parse_address(text: str, subject: str) -> tuple[str, int]:
    """Return the parts of `[HOST][:PORT]`, with "" and 0 for those that it lacks. Raises: UsageError."""
    with contextlib.suppress(ValueError):
        return str(ipaddress.IPv6Address(text)), 0
    match = re.fullmatch(
        r"(?!\d+(?::|$))(\[[0-9a-fA-F:.]+\]|(?:[\w-]{1,63}(?:\.[\w-]{1,63})*\.?)?)(?::(\d{1,5}))?", text
    )
    if match is None or not 0 < int(match[2] or 1) < 1 << 16:
        raise UsageError(f"{subject}: must be HOST, HOST:PORT or :PORT, with a port from 1 to 65535, got {text!r:.80}")
    return match[1].strip("[]"), int(match[2] or 0)
