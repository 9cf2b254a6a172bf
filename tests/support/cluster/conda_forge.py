"""Kubernetes, etcd, kubectl, helm, SeaweedFS, actionlint and argocd from conda-forge, installed once into a cache.

All are Go programs that need nothing else from their conda environment, so only the executables are kept. Concurrent
callers wait for one installation. Needs only the standard library, because tests/cluster/node/install.sh runs it too:

    python conda_forge.py KUBERNETES_VERSION
"""

from __future__ import annotations

import fcntl
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

OLDEST_KUBERNETES = "1.29.4"
NEWEST_KUBERNETES = "1.34.3"
HELM_3 = "3.19.0"
HELM_4 = "4.2.0"
ETCD = "3.4.16"
SEAWEEDFS = "4.18"
ACTIONLINT = "1.7.12"
ARGOCD = "3.4.3"
INSTALL_SECONDS = 1200.0
GO_VARIABLES = {"GOMAXPROCS": "1", "GOGC": "200"}
"""Save CPU time: with one thread, a Go program wakes and spins no others. It also collects garbage less often."""


class NoCondaError(Exception):
    """A program is not in the cache, and no tool that could install it is on PATH."""


def cache_folder() -> Path:
    default = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "galacluster"
    return Path(os.environ.get("GALA_CACHE") or default)


def find_conda() -> str | None:
    """Return the path of micromamba, mamba or conda, in that order of preference."""
    return next(filter(None, map(shutil.which, ("micromamba", "mamba", "conda"))), None)


def install_kubernetes(version: str) -> Path:
    """Return the folder with the control plane's programs, the kubelet and kube-proxy."""
    programs = ("kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubelet", "kube-proxy")
    return _install(f"kubernetes-{version}", programs, f"kubernetes-server={version}")


def install_clients() -> Path:
    """Return the folder with the newest kubectl and helm 4."""
    packages = (f"kubernetes-client={NEWEST_KUBERNETES}", f"kubernetes-helm={HELM_4}")
    return _install(f"kubectl-{NEWEST_KUBERNETES}-helm-{HELM_4}", ("kubectl", "helm"), *packages)


def install_helm(version: str) -> Path:
    """Return the path of that helm."""
    if version == HELM_4:
        return install_clients() / "helm"
    return _install(f"helm-{version}", ("helm",), f"kubernetes-helm={version}") / "helm"


def install_etcd() -> Path:
    """Return the path of etcd."""
    return _install(f"etcd-{ETCD}", ("etcd",), f"etcd={ETCD}") / "etcd"


def install_seaweedfs() -> Path:
    """Return the path of weed, the S3 server of the tests."""
    return _install(f"seaweedfs-{SEAWEEDFS}", ("weed",), f"seaweedfs={SEAWEEDFS}") / "weed"


def install_actionlint() -> Path:
    """Return the path of actionlint."""
    return _install(f"actionlint-{ACTIONLINT}", ("actionlint",), f"actionlint={ACTIONLINT}") / "actionlint"


def install_argocd() -> Path:
    """Return the path of argocd."""
    return _install(f"argocd-{ARGOCD}", ("argocd",), f"argocd-cli={ARGOCD}") / "argocd"


def _install(name: str, programs: tuple[str, ...], *packages: str) -> Path:
    """Return the cache folder `name`, which appears only once it holds all the programs."""
    target = cache_folder() / name
    if target.is_dir():
        return target
    conda = find_conda()
    if conda is None:
        raise NoCondaError(f"installing {name} from conda-forge needs micromamba, mamba or conda on PATH")
    target.parent.mkdir(parents=True, exist_ok=True)
    with (target.parent / ".conda-lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if target.is_dir():
            return target
        with tempfile.TemporaryDirectory(prefix=".work.", dir=target.parent) as scratch:
            prefix, kept = Path(scratch, "env"), Path(scratch, "bin")
            # A package cache of its own keeps the channel's index between installations, and the user's untouched.
            downloads = target.parent / "conda-packages"
            environment = os.environ | {"CONDA_PKGS_DIRS": str(downloads), "MAMBA_ROOT_PREFIX": f"{scratch}/root"}
            command = [conda, "create", "-q", "-y", "-p", str(prefix), "--override-channels", "-c", "conda-forge"]
            done = subprocess.run(
                [*command, *packages], env=environment, capture_output=True, text=True, timeout=INSTALL_SECONDS
            )
            if done.returncode != 0:
                raise RuntimeError(f"{conda} could not install {' '.join(packages)}:\n{done.stdout}{done.stderr}")
            kept.mkdir()
            for program in programs:
                shutil.copy(prefix / "bin" / program, kept)
            kept.rename(target)
            for download in downloads.glob("*-*"):
                shutil.rmtree(download) if download.is_dir() else download.unlink()
    return target


if __name__ == "__main__":
    try:
        install_kubernetes(sys.argv[1])
        install_clients()
    except (NoCondaError, RuntimeError) as error:
        sys.exit(f"error: {error}")
