"""Conversion of the plan's addresses to the addresses that a worker listens on."""

from __future__ import annotations

import ipaddress
import os
import socket
from typing import Final

from gala import names

ANY_IPV4: Final = "0.0.0.0"
ANY_IPV6: Final = "::"


def split(address: str) -> tuple[str, int]:
    """Split `host:port` into host and port. The brackets around an IPv6 address are removed."""
    host, _, port = address.rpartition(":")
    return host.strip("[]"), int(port)


def listening_hosts(host: str) -> tuple[str, ...]:
    """Return the hosts to bind to: `host` if it is localhost or an IP address of this machine, else all interfaces.

    A DNS name may not resolve yet when a learner starts, and behind a NAT its IP is on no interface. The addresses of
    `gala run`'s hosts are detected, and not chosen to restrict anything, so they too stand for all interfaces.
    """
    if is_loopback(host) or (names.ENV_HOST_RANKS not in os.environ and _is_own_ip(host)):
        return (host,)
    return (ANY_IPV4, ANY_IPV6) if has_ipv6() else (ANY_IPV4,)


def listening_address(address: str) -> str:
    """Return the address to listen on for a plan's `host:port`; see `listening_hosts`."""
    host, port = split(address)
    hosts = listening_hosts(host)
    if hosts == (host,):
        return address
    # gRPC serves both address families on the IPv6 wildcard, but some nodes have no IPv6.
    return f"[{ANY_IPV6}]:{port}" if ANY_IPV6 in hosts else f"{ANY_IPV4}:{port}"


def is_loopback(host: str) -> bool:
    """Return whether `host` is a loopback address or localhost."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def has_ipv6() -> bool:
    """Return whether this machine can listen on IPv6, which some nodes disable."""
    return _is_own_ip(ANY_IPV6)


def _is_own_ip(host: str) -> bool:
    try:
        with socket.socket(socket.AF_INET6 if ipaddress.ip_address(host).version == 6 else socket.AF_INET) as probe:
            probe.bind((host, 0))
    except OSError, ValueError:
        return False
    return True
