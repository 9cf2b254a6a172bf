"""Installs and starts a cluster with the scripts of tests/cluster/node. Needs no pytest."""

import contextlib
import os
import platform
import secrets
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import conda_forge
from live_cluster import NODE, Cluster


def api_port(lane: int) -> int:
    """Return a free loopback port for a node's API server, below the kernel's ephemeral range.

    Each lane, 0 to 9, has a separate range of 1,000 ports, because the server binds the port only minutes later.
    """
    while True:
        port = 17_000 + 1_000 * (lane % 10) + secrets.randbelow(1_000)
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            return port


def find_missing_requirement() -> str:
    """Return the first requirement of a node that this machine does not meet; empty if it meets all."""
    release = Path("/etc/os-release")
    if os.geteuid() != 0:
        return "root"
    if not release.exists() or "VERSION_CODENAME=bookworm" not in release.read_text():
        return "Debian bookworm"
    if not Path("/sys/fs/cgroup/memory/cgroup.procs").exists():
        return "cgroup v1 (or hybrid)"
    namespaces = subprocess.run(["unshare", "--mount", "--net", "--pid", "--fork", "true"], capture_output=True)
    if namespaces.returncode != 0 or not os.access("/sys/fs/cgroup/memory", os.W_OK):
        return "namespaces and cgroups: a machine, or a privileged container"
    if platform.machine() != "x86_64":
        return "an x86-64 machine"
    programs = read_settings(dict(os.environ), "GALA_K8S_BIN", "GALA_TOOLS")
    if not conda_forge.find_conda() and not all(Path(path).is_dir() for path in programs):
        return "micromamba, mamba or conda on PATH"
    return ""


def read_settings(environment: dict[str, str], *names: str) -> list[str]:
    """Return the values that node/env.sh gives these variables."""
    script = f'. {NODE}/env.sh; for name; do echo "${{!name}}"; done'
    return _run(environment, "bash", "-c", script, "env", *names).splitlines()


def measure_nodes(cluster: Cluster) -> dict[str, float]:
    """Return the CPU seconds of each of the cluster's running nodes, with its pods, by the name of its cgroup."""
    state = Path(cluster.environment["GALA_STATE"])
    seconds = {}
    for folder in (state, *state.parent.glob(f"{state.name}-worker-*")):
        [cgroup] = read_settings(cluster.environment | {"GALA_STATE": str(folder)}, "GALA_CGROUP")
        with contextlib.suppress(FileNotFoundError):  # the node was killed
            seconds[cgroup] = int(Path("/sys/fs/cgroup/cpuacct", cgroup, "cpuacct.usage").read_text()) / 1e9
    return seconds


@contextlib.contextmanager
def run_cluster(*, reuse: bool = False, **settings: str) -> Iterator[Cluster]:
    """Install what is missing, and run a cluster of one node with this checkout's images until the block ends.

    `settings` are variables of node/env.sh. With `reuse`, a node that is already up is used, and stays up.
    """
    environment = os.environ | {"GALA_PYTHON": sys.executable, "PYTHONSAFEPATH": "1"} | settings
    state, tools, kubeconfig = read_settings(environment, "GALA_STATE", "GALA_TOOLS", "GALA_KUBECONFIG")
    environment |= {"GALA_STATE": state, "PATH": f"{tools}:{os.environ['PATH']}"}
    environment |= {f"HELM_{kind}_HOME": f"{state}/helm" for kind in ("CACHE", "CONFIG", "DATA")}
    was_up = reuse and Path(state, "run/node-ready").exists()
    _install(environment, with_stock=not was_up)
    with contextlib.nullcontext() if was_up else _stop_on_exit(environment):
        _run(environment, str(NODE / "up.sh"))
        images = _run(environment, str(NODE / "images/gala.sh"), "--load").split()
        yield Cluster(Path(kubeconfig), environment, True, *images)


def _run(environment: dict[str, str], *command: str) -> str:
    """Run a script and return its standard output. Its log goes to standard error."""
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, env=environment, check=True).stdout


def _install(environment: dict[str, str], *, with_stock: bool) -> None:
    """Install the node's programs. `with_stock` meanwhile builds the images and unpacks them for nodes yet to start."""
    _run(environment, str(NODE / "install.sh"), "--packages")
    with ThreadPoolExecutor() as pool:
        programs = pool.submit(_run, environment, str(NODE / "install.sh"))
        if with_stock:
            _run(environment, str(NODE / "images/gala.sh"), "--stock")
        programs.result()


@contextlib.contextmanager
def _stop_on_exit(environment: dict[str, str]) -> Iterator[None]:
    """Stop all nodes when the block ends or this process dies: a guard process runs down.sh when its input closes."""
    command = ["bash", "-c", 'cat && exec "$0"', str(NODE / "down.sh")]
    with subprocess.Popen(command, stdin=subprocess.PIPE, env=environment, start_new_session=True) as guard:
        assert guard.stdin is not None
        try:
            yield
        finally:
            guard.stdin.close()
            status = guard.wait(300)
    assert status == 0, f"down.sh exited with {status}"
