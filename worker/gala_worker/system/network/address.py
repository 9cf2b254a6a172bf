"""Conversion of the plan's addresses to the addresses that a worker listens on."""

from __future__ import annotations

import ipaddress
import socket
from typing import Final

ANY_IPV4: Final = "0.0.0.0"
ANY_IPV6: Final = "::"


def split(address: str) -> tuple[str, int]:
    """Split `host:port` into host and port. The brackets around an IPv6 address are removed."""
    host, _, port = address.rpartition(":")
    return host.strip("[]"), int(port)


def listening_hosts(host: str) -> tuple[str, ...]:
    """Return the hosts to bind to: `host` if it is a loopback address, else all interfaces.

    A DNS name may not resolve yet when a learner starts, and behind a NAT its IP is on no interface.
    """
    if is_loopback(host):
        return (host,)
    return (ANY_IPV4, ANY_IPV6) if has_ipv6() else (ANY_IPV4,)


def listening_address(address: str) -> str:
    """Return the address to listen on for a plan's `host:port`: all interfaces unless it is loopback."""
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
    try:
        with socket.socket(socket.AF_INET6, socket.SOCK_STREAM) as probe:
            probe.bind((ANY_IPV6, 0))
    except OSError:
        return False
    return True
