"""A real kube-apiserver with its etcd on the loopback interface: no node, no root, and by default no controllers.

Validation, defaults, CEL, admission (Pod Security, quotas), RBAC and watches are real. Nothing runs pods: a test plays
the scheduler and the kubelet with `ApiNamespace.start_pod`, `finish_pod` and `remove_pod`. Garbage collection, quota
accounting and the like happen only inside `BareApiServer.run_controllers`. The fixtures are in tests/conftest.py.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import secrets
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import urllib3
import yaml
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

import conda_forge
from ports import free_ports

PROJECT = Path(__file__).parents[3]
CRD_FILE = PROJECT / "crds/galarun.yaml"
CRDS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
RESTRICTED = {"pod-security.kubernetes.io/enforce": "restricted", "pod-security.kubernetes.io/warn": "restricted"}
"""Namespace labels that reject pods outside the restricted Pod Security Standard, and warn about such templates."""
START_SECONDS = 180.0
WAIT_SECONDS = 60.0
GROUP_VERSIONS = {
    "galaruns": "gala.dev/v1alpha1",
    "networkpolicies": "networking.k8s.io/v1",
    "poddisruptionbudgets": "policy/v1",
    "leases": "coordination.k8s.io/v1",
    "cronjobs": "batch/v1",
    "jobs": "batch/v1",
    "deployments": "apps/v1",
    "roles": "rbac.authorization.k8s.io/v1",
    "rolebindings": "rbac.authorization.k8s.io/v1",
}
"""API version of each plural outside the core group."""

Object = dict[str, Any]

STORAGE_CLASSES = "/apis/storage.k8s.io/v1/storageclasses"
DEFAULT_CLASS = {
    "metadata": {"name": "standard", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
    "provisioner": "test.gala.dev/none",
    "volumeBindingMode": "WaitForFirstConsumer",
}


def collection_path(plural: str, namespace: str) -> str:
    prefix = f"/apis/{GROUP_VERSIONS[plural]}" if plural in GROUP_VERSIONS else "/api/v1"
    return f"{prefix}/namespaces/{namespace}/{plural}"


def plural_of(document: Object) -> str:
    return re.sub("ys$", "ies", f"{document['kind'].lower()}s")


def is_missing_object(body: Any, path: str) -> bool:
    """Whether the body of a 404 says that the object at `path` is missing, and not that its resource is not served."""
    return isinstance(body, dict) and body.get("details", {}).get("name") == path.rpartition("/")[2]


def wait_until[T](what: str, condition: Callable[[], T | None], seconds: float = WAIT_SECONDS) -> T:
    """Poll `condition` and return its first true value."""
    deadline = time.monotonic() + seconds
    while not (value := condition()):
        assert time.monotonic() < deadline, f"not within {seconds:g} s: {what}"
        time.sleep(0.1)
    return value


@contextlib.contextmanager
def run_process(command: list[str], log: Path, environment: dict[str, str]) -> Iterator[subprocess.Popen[bytes]]:
    """Run a program until the block ends, or until this process dies, even by SIGKILL."""
    with log.open("ab") as file:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=file, stderr=file, env=environment)
    # The guard reads a pipe whose other end only this process holds.
    script = ["sh", "-c", 'read -r _; kill -KILL "$0"', str(process.pid)]
    with process, subprocess.Popen(script, stdin=subprocess.PIPE, start_new_session=True) as guard:
        try:
            yield process
        finally:
            guard.kill()
            process.kill()


@dataclass(frozen=True)
class ApiResponse:
    status: int
    body: Any
    """The decoded JSON, or the text of any other content."""
    warnings: tuple[str, ...]
    """Texts of the Warning headers, which kubectl prints."""

    @property
    def ok(self) -> bool:
        return self.status < 300

    @property
    def message(self) -> str:
        """The server's reason for a rejection; empty on success."""
        return "" if self.ok else self.body["message"] if isinstance(self.body, dict) else self.body

    @property
    def causes(self) -> list[Object]:
        """The `field`, `reason` and `message` of each validation error."""
        return [] if self.ok else self.body.get("details", {}).get("causes", [])

    def checked(self) -> Any:
        """Return the body of a successful response; fail on any other, 404 included."""
        assert self.ok, f"{self.status}: {self.message}"
        return self.body


class BareApiServer:
    """A running API server and an administrator's client for it. `request` is thread-safe."""

    def __init__(self, version: str, folder: Path, port: int, token: str) -> None:
        self.version = version
        self.folder = folder
        self.url = f"https://127.0.0.1:{port}"
        self.token = token
        self.certificate = folder / "certs/apiserver.crt"
        self.kubeconfig = self.write_kubeconfig(folder / "kubeconfig")
        self.environment = os.environ | {
            **conda_forge.GO_VARIABLES,
            "KUBECONFIG": str(self.kubeconfig),
            "KUBECACHEDIR": str(folder / "kubectl"),
            "PATH": f"{conda_forge.install_clients()}:{os.environ['PATH']}",
            **{f"HELM_{kind}_HOME": str(folder / "helm") for kind in ("CACHE", "CONFIG", "DATA")},
        }
        """For child processes: this server's kubeconfig, and kubectl and helm 4 on PATH."""
        # Inside a pod, clients would prefer that pod's cluster to the kubeconfig.
        self.environment.pop("KUBERNETES_SERVICE_HOST", None)
        self.pool = urllib3.HTTPSConnectionPool(
            "127.0.0.1", port, ca_certs=str(self.certificate), maxsize=8, retries=False, timeout=WAIT_SECONDS
        )

    def write_kubeconfig(self, path: Path, *, namespace: str = "default", token: str | None = None) -> Path:
        """Write a kubeconfig for the administrator, or for the owner of `token`."""
        cluster = {"server": self.url, "certificate-authority": str(self.certificate)}
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "bare", "cluster": cluster}],
            "users": [{"name": "bare", "user": {"token": token or self.token}}],
            "contexts": [{"name": "bare", "context": {"cluster": "bare", "user": "bare", "namespace": namespace}}],
            "current-context": "bare",
        }
        path.touch(0o600)
        path.write_text(yaml.safe_dump(config))
        return path

    def request(
        self, method: str, path: str, body: Any = None, *, content_type: str | None = None, **query: str
    ) -> ApiResponse:
        """Send one request. A PATCH is a JSON merge patch unless `content_type` says otherwise."""
        content_type = content_type or ("application/merge-patch+json" if method == "PATCH" else "application/json")
        response = self.pool.urlopen(
            method,
            f"{path}?{urlencode(query)}" if query else path,
            body=None if body is None else json.dumps(body).encode(),
            headers={"Authorization": f"Bearer {self.token}", "Content-Type": content_type},
        )
        is_json = response.headers.get("Content-Type", "").startswith("application/json")
        warnings = (
            re.sub(r"\\(.)", r"\1", text.split(" ", 2)[2][1:-1]) for text in response.headers.getlist("Warning")
        )
        return ApiResponse(response.status, response.json() if is_json else response.data.decode(), tuple(warnings))

    def run(self, *command: str | Path, stdin: str = "", check: bool = True) -> subprocess.CompletedProcess[str]:
        """Run kubectl, helm, gala or any other client against this server, from the project's root."""
        done = subprocess.run(
            command, input=stdin, capture_output=True, text=True, env=self.environment, cwd=PROJECT, timeout=180
        )
        assert not check or done.returncode == 0, f"{command} exited with {done.returncode}: {done.stdout}{done.stderr}"
        return done

    def kubectl(self, *arguments: str | Path, stdin: str = "", check: bool = True) -> subprocess.CompletedProcess[str]:
        return self.run("kubectl", *arguments, stdin=stdin, check=check)

    def apply_crd(self) -> ApiResponse:
        """Apply crds/galarun.yaml and wait until GalaRuns are served."""
        crd = yaml.safe_load(CRD_FILE.read_text())
        response = self.request(
            "PATCH", f"{CRDS}/{crd['metadata']['name']}", crd, content_type="application/apply-patch+yaml",
            fieldManager="tests", force="true", fieldValidation="Strict",
        )  # fmt: skip
        response.checked()
        self.wait_for_galaruns()
        return response

    def wait_for_galaruns(self) -> None:
        paths = ("/apis/gala.dev/v1alpha1", "/apis/gala.dev/v1alpha1/galaruns")
        wait_until("GalaRuns are served", lambda: all(self.request("GET", path).ok for path in paths))

    def create_namespace(self, prefix: str = "test") -> ApiNamespace:
        """Create a uniquely named namespace that enforces the restricted Pod Security Standard."""
        metadata = {"name": f"{prefix}-{secrets.token_hex(4)}", "labels": RESTRICTED}
        self.request("POST", "/api/v1/namespaces", {"metadata": metadata}).checked()
        namespace = ApiNamespace(self, metadata["name"])
        # Pods are admitted only with this account, which a controller creates on a full cluster.
        account = namespace.create({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "default"}})
        assert account.ok or account.status == 409, account.message
        return namespace

    @contextlib.contextmanager
    def run_controllers(self, *names: str, flags: Sequence[str] = ()) -> Iterator[None]:
        """Run these controllers of kube-controller-manager, such as garbagecollector, resourcequota or disruption."""
        program = conda_forge.install_kubernetes(self.version) / "kube-controller-manager"
        flags = [f"--kubeconfig={self.kubeconfig}", f"--controllers={','.join(names)}", *flags]
        command = [str(program), *flags, "--leader-elect=false", "--secure-port=0"]
        with run_process(command, self.folder / "controller-manager.log", self.environment):
            yield

    @contextlib.contextmanager
    def run_scheduler(self, name: str) -> Iterator[None]:
        """Run kube-scheduler for the pods with this `schedulerName`."""
        config = {
            "apiVersion": "kubescheduler.config.k8s.io/v1",
            "kind": "KubeSchedulerConfiguration",
            "clientConnection": {"kubeconfig": str(self.kubeconfig)},
            "leaderElection": {"leaderElect": False},
            "profiles": [{"schedulerName": name}],
        }
        (self.folder / "scheduler.yaml").write_text(yaml.safe_dump(config))
        program = conda_forge.install_kubernetes(self.version) / "kube-scheduler"
        command = [str(program), f"--config={self.folder / 'scheduler.yaml'}", "--secure-port=0"]
        with run_process(command, self.folder / "scheduler.log", self.environment):
            yield


@dataclass(frozen=True)
class ApiNamespace:
    """One namespace of a bare API server."""

    server: BareApiServer
    name: str

    @property
    def kubeconfig(self) -> Path:
        """An administrator's kubeconfig whose current namespace is this one."""
        path = self.server.folder / f"kubeconfig-{self.name}"
        return path if path.exists() else self.server.write_kubeconfig(path, namespace=self.name)

    def path(self, plural: str, *name_and_subresource: str) -> str:
        return "/".join((collection_path(plural, self.name), *name_and_subresource))

    def kubectl(self, *arguments: str | Path, stdin: str = "", check: bool = True) -> subprocess.CompletedProcess[str]:
        return self.server.kubectl("-n", self.name, *arguments, stdin=stdin, check=check)

    def create(self, document: Object, *, dry_run: bool = False, validation: str = "Strict") -> ApiResponse:
        """POST the document. `validation` is the handling of unknown fields: Strict (as kubectl), Warn or Ignore."""
        query = {"fieldValidation": validation} | ({"dryRun": "All"} if dry_run else {})
        return self.server.request("POST", self.path(plural_of(document)), document, **query)

    def patch(self, plural: str, name: str, patch: Object, *, dry_run: bool = False) -> ApiResponse:
        """Send a JSON merge patch; `name` may end in a subresource, as in `pong-0/status`."""
        query = {"fieldValidation": "Strict"} | ({"dryRun": "All"} if dry_run else {})
        return self.server.request("PATCH", self.path(plural, name), patch, **query)

    def delete(self, plural: str, name: str, **query: str) -> ApiResponse:
        return self.server.request("DELETE", self.path(plural, name), **query)

    def get(self, plural: str, name: str) -> Object | None:
        """Return the object, or None if it does not exist. An unknown `plural` fails."""
        response = self.server.request("GET", self.path(plural, name))
        if response.status == 404 and is_missing_object(response.body, name):
            return None
        return response.checked()

    def items(self, plural: str, selector: str = "") -> list[Object]:
        return self.server.request("GET", self.path(plural), labelSelector=selector).checked()["items"]

    def wait[T](
        self, plural: str, name: str, condition: Callable[[Object], T | None] = dict, seconds: float = WAIT_SECONDS
    ) -> T:
        """Wait until the object exists and `condition` of it is true; return that value, by default the object."""
        try:
            return wait_until(
                f"{plural}/{name}", lambda: (found := self.get(plural, name)) and condition(found), seconds
            )
        except AssertionError as error:
            status = (self.get(plural, name) or {}).get("status")
            raise AssertionError(f"{error}; status: {json.dumps(status, indent=1)}") from None

    def start_pod(self, name: str, *, ip: str = "127.0.0.1", ready: bool = True) -> Object:
        """Wait for the pod, bind it to a node and report it as running at `ip`.

        A bound pod stays Terminating after deletion or eviction, until `finish_pod` or `remove_pod`.
        """
        pod = self.wait("pods", name)
        if "nodeName" not in pod["spec"]:
            binding = {"metadata": {"name": name}, "target": {"kind": "Node", "name": "node"}}
            self.server.request("POST", self.path("pods", name, "binding"), binding).checked()
        status = {"phase": "Running", "podIP": ip, "podIPs": [{"ip": ip}], "startTime": _timestamp()}
        return self._report_pod(pod, status, {"running": {"startedAt": _timestamp()}}, ready)

    def finish_pod(self, name: str, exit_code: int = 0, *, reason: str = "", message: str = "") -> Object:
        """Report that the pod's containers exited. Conditions such as DisruptionTarget are kept."""
        terminated = {"exitCode": exit_code, "message": message, "finishedAt": _timestamp()}
        terminated["reason"] = reason or ("Error" if exit_code else "Completed")
        status = {"phase": "Failed" if exit_code else "Succeeded"}
        return self._report_pod(self.wait("pods", name), status, {"terminated": terminated}, False)

    def remove_pod(self, name: str) -> None:
        """Delete the pod at once, as the kubelet does after the containers of a Terminating pod have exited."""
        self.delete("pods", name, gracePeriodSeconds="0").checked()

    def _report_pod(self, pod: Object, status: Object, state: Object, ready: bool) -> Object:
        conditions = [
            {"type": kind, "status": str(ready), "lastTransitionTime": _timestamp()}
            for kind in ("ContainersReady", "Ready")
        ]
        containers = [
            {"name": each["name"], "image": each["image"], "imageID": "", "restartCount": 0}
            | {"ready": ready, "started": "running" in state, "state": state}
            for each in pod["spec"]["containers"]
        ]
        patch = {"status": status | {"conditions": conditions, "containerStatuses": containers}}
        path = self.path("pods", pod["metadata"]["name"], "status")
        return self.server.request(
            "PATCH", path, patch, content_type="application/strategic-merge-patch+json"
        ).checked()

    @contextlib.contextmanager
    def run_operator(self, log: Path, **settings: str) -> Iterator[subprocess.Popen[bytes]]:
        """Run this checkout's operator for this namespace; enter the block once it is ready.

        `settings` are its environment variables without GALA_OPERATOR_, such as `POLL_SECONDS="5"`.
        """
        values = {"NAMESPACES": self.name, "NAMESPACE": self.name, "HTTP_PORT": str(*free_ports(1))}
        values |= {"POLL_SECONDS": "0.5", "STATUS_SECONDS": "0", "RESTART_SECONDS": "1", "LOG_FORMAT": "text"}
        values |= settings
        environment = self.server.environment | {f"GALA_OPERATOR_{name}": value for name, value in values.items()}
        with (
            run_process([sys.executable, "-P", "-m", "gala_operator"], log, environment) as process,
            urllib3.HTTPConnectionPool("127.0.0.1", int(values["HTTP_PORT"]), retries=False, timeout=10) as pool,
        ):
            _wait_until_ready(process, log, lambda: pool.request("GET", "/readyz").status == 200)
            yield process


def _timestamp() -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())


def _wait_until_ready(process: subprocess.Popen[bytes], log: Path, probe: Callable[[], bool]) -> None:
    def is_ready() -> bool:
        assert process.poll() is None, f"exited with {process.returncode}: {log.read_text()[-3000:]}"
        try:
            return probe()
        except urllib3.exceptions.HTTPError:
            return False

    wait_until(f"ready (see {log})", is_ready, START_SECONDS)


@contextlib.contextmanager
def run_api_server(version: str, folder: Path) -> Iterator[BareApiServer]:
    """Run an empty API server of that Kubernetes version, with its data and logs in `folder`.

    Raises:
        conda_forge.NoCondaError: the programs are not cached and cannot be installed.
    """
    etcd, kubernetes = conda_forge.install_etcd(), conda_forge.install_kubernetes(version)
    conda_forge.install_clients()
    key = ec.generate_private_key(ec.SECP256R1()).private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption()
    )
    (folder / "accounts.key").write_bytes(key)
    token = secrets.token_hex(16)
    (folder / "tokens").write_text(f"{token},admin,1,system:masters\n")
    port, client_port, peer_port = free_ports(3)
    server = BareApiServer(version, folder, port, token)
    etcd_url = f"http://127.0.0.1:{client_port}"
    etcd_command = [
        str(etcd), f"--data-dir={folder}/etcd", "--unsafe-no-fsync", f"--listen-client-urls={etcd_url}",
        f"--advertise-client-urls={etcd_url}", f"--listen-peer-urls=http://127.0.0.1:{peer_port}",
    ]  # fmt: skip
    server_command = [
        str(kubernetes / "kube-apiserver"), f"--etcd-servers={etcd_url}", "--bind-address=127.0.0.1",
        f"--secure-port={port}", "--advertise-address=127.0.0.1", "--endpoint-reconciler-type=none",
        f"--cert-dir={folder}/certs", f"--token-auth-file={folder}/tokens", "--authorization-mode=RBAC",
        f"--service-account-key-file={folder}/accounts.key",
        f"--service-account-signing-key-file={folder}/accounts.key",
        "--service-account-issuer=https://kubernetes.default.svc", "--service-cluster-ip-range=10.96.0.0/16",
        "--enable-admission-plugins=OwnerReferencesPermissionEnforcement",
        # With streaming lists, a watch without a resourceVersion needs progress notifications that etcd 3.4.16 lacks.
        "--feature-gates=WatchList=false",
        "--enable-priority-and-fairness=false",  # an idle server would do its accounting a hundred times a second
    ]  # fmt: skip
    log = folder / "apiserver.log"
    with (
        run_process(etcd_command, folder / "etcd.log", server.environment),
        run_process(server_command, log, server.environment) as process,
        server.pool,
    ):
        _wait_until_ready(process, log, lambda: server.certificate.exists() and server.request("GET", "/readyz").ok)
        server.request("POST", STORAGE_CLASSES, DEFAULT_CLASS).checked()
        yield server
