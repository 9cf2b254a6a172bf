"""The leader's listening socket, blocks of ranks and packed code, which are prepared before admission."""

from __future__ import annotations

import contextlib
import ipaddress
import json
import os
import socket
import uuid
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from gala import names
from gala.code import bundle, packing
from gala.errors import GalaError, UsageError
from gala.hosts import credentials, protocol, slurm
from gala.local.hosts.table import Blocks
from gala.placement import pods
from gala.processes.ports import format_address
from gala.run_folder.rundir import RunDirectory
from gala.spec import RunSpec
from gala.spec.code import Bundle, Code
from gala.support import atomic
from gala.support.safe_json import count


@dataclass(frozen=True, kw_only=True, slots=True)
class Listen:
    """The request to let other hosts join."""

    host: str = ""
    """The name or IP at which they reach this machine. Empty to take the one that they use."""
    port: int = 0
    """The port for them, after which those of the learners follow. 0 for free ones."""
    group: slurm.Group | None = None


class ListeningSocket:
    """A listening socket, which nobody answers yet."""

    def __init__(self, listen: Listen, directory: RunDirectory, spec: RunSpec, file: Path | None) -> None:
        """Bind the port and pack the local modules. `file` is the document. Raises: UsageError, SpecError."""
        self.listen, self._directory, self._code, group = listen, directory, spec.code, listen.group
        self.blocks = Blocks(pods.pod_capacity(spec)) if group is None else Blocks(spec.learners, len(group.names))
        self._modules = None
        if spec.code is None:
            with contextlib.suppress(*([GalaError] if group else [])):  # Slurm's tasks share their working directory
                self._modules = packing.pack_run(spec, file)
        # Hosts that have outlived the last leader still ask at its port.
        former = count(directory.read_leader(), "port") or protocol.DEFAULT_PORT
        self.socket = _bind([listen.port] if listen.port else [former, 0])
        self.port: int = self.socket.getsockname()[1]

    def publish(self) -> str:
        """Write the run's `HOSTS_DIRECTORY`, and return the token. Raises: OSError, UsageError."""
        token = credentials.provide(self._directory.leader_file.parent)
        leader = {"format": 1, "host": socket.gethostname(), "port": self.port, "job": os.environ.get("SLURM_JOB_ID")}
        atomic.replace(self._directory.leader_file, json.dumps(leader).encode())
        return token

    def build_setup(self, files: Mapping[str, bytes], code_folder: str | None) -> protocol.HostSetup:
        """Return what hosts get. `files` are those that the launcher has written, with the bundle of `spec.code`."""
        path, code, folder = self._directory.path, self._code, Path(code_folder) if code_folder else None
        own = [names.CONVENTIONS_FILE, *(f"{names.HOSTS_DIRECTORY}/{name}" for name in credentials.TLS_FILES)]
        files = {**files, **{name: (path / name).read_bytes() for name in own if (path / name).exists()}}
        if (modules := self._modules) is not None:
            files[bundle.locate(modules.sha256)] = modules.data
            code, folder = Code(bundle=Bundle(sha256=modules.sha256)), modules.folder
        capacity = len(self.blocks.first)
        return protocol.HostSetup(
            session=uuid.uuid4().hex, capacity=capacity, files=files, code=code, code_folder=folder
        )

    def list_addresses(self) -> list[str]:
        """Return the `host:port` at which other hosts may reach this one, the most likely first."""
        import psutil

        ips = [it.address for each in psutil.net_if_addrs().values() for it in each if it.family == socket.AF_INET]
        hosts = [self.listen.host] if self.listen.host else [socket.gethostname(), *filter(is_routable, ips)]
        return [format_address(host, self.port) for host in hosts]


def is_routable(host: str) -> bool:
    """Return whether `host` can mean this machine to all. Debian resolves a machine's own name to 127.0.1.1."""
    try:
        address = ipaddress.ip_address(socket.getaddrinfo(host, None)[0][4][0])
    except OSError, ValueError:
        return False
    return not (address.is_loopback or address.is_unspecified)


def _bind(ports: list[int]) -> socket.socket:
    """Listen on all interfaces, at the first of the ports that is free."""
    is_dual = socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if is_dual else socket.AF_INET
    try:
        return socket.create_server(("", ports[0]), family=family, dualstack_ipv6=is_dual)
    except OSError as error:
        if ports[1:]:
            return _bind(ports[1:])
        reason = os.strerror(error.errno or 0)
        raise UsageError(f"--address: cannot listen on port {ports[0]}: {reason}; choose another port") from error
