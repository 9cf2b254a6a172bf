"""Clients for tests on a full cluster: the cluster, one namespace of it, and an operator process inside the node."""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import Any

from kubernetes import config
from urllib3.exceptions import HTTPError

from bare_api_server import CRD_FILE, CRDS, RESTRICTED, collection_path, is_missing_object, plural_of
from gala import names

PROJECT = Path(__file__).parents[3]
NODE = PROJECT / "tests/cluster/node"
CRD = "galaruns.gala.dev"
MERGE_PATCH = "application/merge-patch+json"
Object = dict[str, Any]

CHILDREN = (
    "pods",
    "services",
    "configmaps",
    "secrets",
    "networkpolicies",
    "poddisruptionbudgets",
    "persistentvolumeclaims",
)

TIMEOUT_SECONDS = 200.0
"""Timeout for slow operations, of which pod deletion is the slowest. If a pod's containers are not removed when they
exit (they exited before the deletion, or an event came late), the kubelet's garbage collection removes them once a
minute. The kubelet reports status every ten seconds, and a pod deleted while its containers start is stopped only at
the next sync, within 8 seconds (syncFrequency in node/lib/node.sh)."""


def wait_for[T](what: str, condition: Callable[[], T | None], seconds: float = TIMEOUT_SECONDS) -> T:
    """Poll `condition` and return its first true value; on timeout, fail with its last value.

    A condition that costs much CPU time, such as a command or a fetch, is polled less often.
    """
    deadline = time.monotonic() + seconds
    while True:
        used = measure_cpu_seconds()
        value = condition()
        if value:
            return value
        assert time.monotonic() < deadline, f"not within {seconds:g} s: {what}; at the end: {value!r}"
        time.sleep(min(10.0, max(0.5, 5 * (measure_cpu_seconds() - used))))


def measure_cpu_seconds() -> float:
    """Return the CPU time of this process and its finished children."""
    return sum(os.times()[:4])


def is_ready(pod: Object) -> bool:
    """Whether the pod is Ready and not being deleted."""
    conditions = {c["type"]: c["status"] for c in pod["status"].get("conditions", [])}
    return conditions.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]


def restricted_pod(name: str, image: str, *command: str) -> Object:
    """Return a pod whose security context is as strict as the operator's and the learners'."""
    container = {
        "name": "probe",
        "image": image,
        "imagePullPolicy": "IfNotPresent",
        "command": list(command),
        "securityContext": {
            "allowPrivilegeEscalation": False,
            "readOnlyRootFilesystem": True,
            "capabilities": {"drop": ["ALL"]},
        },
        "volumeMounts": [{"name": "tmp", "mountPath": "/tmp"}],
    }
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": name},
        "spec": {
            "restartPolicy": "Never",
            "terminationGracePeriodSeconds": 1,
            "automountServiceAccountToken": False,
            "securityContext": {"runAsNonRoot": True, "seccompProfile": {"type": "RuntimeDefault"}},
            "volumes": [{"name": "tmp", "emptyDir": {}}],
            "containers": [container],
        },
    }


@dataclass
class Cluster:
    """A cluster to test against. `node` is true for the one of node/, which tests can enter and break."""

    kubeconfig: Path
    environment: dict[str, str]
    node: bool
    operator_image: str = ""
    worker_image: str = ""
    api: Any = field(init=False)

    def __post_init__(self) -> None:
        self.environment = {**self.environment, "KUBECONFIG": str(self.kubeconfig)}
        self.api = config.new_client_from_config(str(self.kubeconfig))

    @property
    def image_values(self) -> list[str]:
        """The chart's values that select the cluster's images, as `helm --set` takes them."""
        values = []
        for prefix, image in (("", self.operator_image), ("worker.", self.worker_image)):
            repository, tag = image.rsplit(":", 1)
            values += [f"{prefix}image.repository={repository}", f"{prefix}image.tag={tag}"]
        return values

    def run(self, *command: str, stdin: str = "", check: bool = True, seconds: float = 120.0) -> str:
        """Run a command and return its standard output. With `check`, fail with all its output if it fails."""
        done = self._run(command, stdin, seconds)
        assert not check or done.returncode == 0, f"{command} exited with {done.returncode}: {done.stdout}{done.stderr}"
        return done.stdout

    def run_rejected(self, *command: str, stdin: str = "") -> str:
        """Run a command that must fail, and return its standard error."""
        done = self._run(command, stdin, 120.0)
        assert done.returncode != 0, f"{command} succeeded: {done.stdout}"
        return done.stderr

    def _run(self, command: tuple[str, ...], stdin: str, seconds: float) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            command, input=stdin, capture_output=True, text=True, timeout=seconds, env=self.environment, cwd=PROJECT
        )

    def kubectl(self, *arguments: str, **options: Any) -> str:
        return self.run("kubectl", *arguments, **options)

    def helm(self, *arguments: str, **options: Any) -> str:
        return self.run("helm", *arguments, **options)

    def enter(self, *command: str, **options: Any) -> str:
        """Run a command inside the node, where pod and service addresses can be reached."""
        return self.run(str(NODE / "enter.sh"), *command, **options)

    def service(self, action: str, *names: str) -> str:
        """`stop`, `start` or `restart` apiserver, kubelet, scheduler, controller-manager, etcd, proxy or dns."""
        return self.run(str(NODE / "svc.sh"), action, *names)

    def ask(self, path: str, seconds: float = 30.0) -> tuple[int, bytes]:
        """GET a path of the API server, far more cheaply than kubectl, and return the status and the content.

        Makes up to four attempts of `seconds` each.
        """
        parameters = self.api.param_serialize(method="GET", resource_path=path, auth_settings=["BearerToken"])
        answer = self.api.call_api(*parameters, _request_timeout=seconds)
        return answer.status, answer.read()

    def send(self, method: str, path: str, body: Object | None = None, content_type: str = "application/json") -> None:
        """Make a request that must succeed. Unknown fields are errors, as with kubectl."""
        parameters = self.api.param_serialize(
            method=method,
            resource_path=f"{path}{'&' if '?' in path else '?'}fieldValidation=Strict&fieldManager=tests",
            header_params={"Content-Type": content_type},
            body=body,
            auth_settings=["BearerToken"],
        )
        answer = self.api.call_api(*parameters, _request_timeout=120.0)
        data = answer.read()
        assert answer.status < 300, f"{method} {path}: {answer.status} {data[:2000]!r}"

    def read(self, path: str) -> Object | None:
        """Return the object or list at a path; None if that object does not exist. An unserved path fails."""
        status, data = self.ask(path)
        if status == 404 and data.startswith(b"{") and is_missing_object(json.loads(data), path):
            return None
        assert status == 200, f"GET {path}: {status} {data[:500]!r}"
        content: Object = json.loads(data)
        return content

    def create_namespace(self, name: str) -> Namespace:
        """Create a namespace that enforces the restricted Pod Security Standard."""
        document = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": RESTRICTED}}
        self.send("POST", "/api/v1/namespaces", document)
        namespace = Namespace(self, name)
        wait_for("the default service account", lambda: namespace.get("serviceaccounts", "default"))
        return namespace

    def define_galaruns(self) -> None:
        """Apply the project's CRD and wait until the API server serves it.

        `kubectl wait` cannot do this: it fails while a new CRD's conditions are still null (kubernetes/kubernetes issue
        66439).
        """
        self.kubectl("apply", "--server-side", "--force-conflicts", "-f", str(CRD_FILE))

        def established() -> bool:
            conditions = self.read(f"{CRDS}/{CRD}").get("status", {}).get("conditions") or []
            named = any(c["type"] == "Established" and c["status"] == "True" for c in conditions)
            return named and self.ask("/apis/gala.dev/v1alpha1")[0] == 200

        wait_for(f"{CRD} established", established)


@dataclass
class Namespace:
    """One test's namespace."""

    cluster: Cluster
    name: str

    def kubectl(self, *arguments: str, **options: Any) -> str:
        return self.cluster.kubectl("-n", self.name, *arguments, **options)

    def apply(self, *documents: Object) -> None:
        """Create or update the objects with server-side apply."""
        for document in documents:
            path = f"{self.path(plural_of(document))}/{document['metadata']['name']}?force=true"
            self.cluster.send("PATCH", path, document, "application/apply-patch+yaml")

    def delete(self, kind: str, name: str, *options: str) -> None:
        """Delete the object and wait until it is gone."""
        timeout = f"--timeout={TIMEOUT_SECONDS:g}s"
        self.kubectl("delete", kind, name, timeout, *options, seconds=TIMEOUT_SECONDS + 20)

    def path(self, plural: str) -> str:
        return collection_path(plural, self.name)

    def get(self, plural: str, name: str) -> Object | None:
        return self.cluster.read(f"{self.path(plural)}/{name}")

    def items(self, plural: str, selector: str = "") -> list[Object]:
        return self.cluster.read(self.path(plural) + (f"?labelSelector={selector}" if selector else ""))["items"]

    def wait[T](
        self,
        plural: str,
        name: str,
        condition: Callable[[Object], T | None],
        seconds: float = TIMEOUT_SECONDS,
        what: str = "",
    ) -> T:
        """Wait until the object exists and `condition` of it is true; return that value. A timeout shows its status."""
        seen: list[Object | None] = [None]

        def ask() -> T | None:
            seen[0] = self.get(plural, name)
            return condition(seen[0]) if seen[0] else None

        try:
            return wait_for(what or f"{plural} {name}", ask, seconds)
        except AssertionError as error:
            raise AssertionError(f"{error}\n{json.dumps(seen[0] and seen[0].get('status'), indent=1)}") from None

    def wait_state(self, run: str, *states: str, seconds: float = 2 * TIMEOUT_SECONDS) -> Object:
        """Wait until the GalaRun is in one of the states, allowing time to replace pods; return its status."""
        return self.wait(
            "galaruns",
            run,
            lambda found: found["status"] if found.get("status", {}).get("state") in states else None,
            seconds,
            f"GalaRun {run} is {' or '.join(states)}",
        )

    def wait_condition(
        self, run: str, type_: str, reason: str, seconds: float = TIMEOUT_SECONDS, *, says: str = ""
    ) -> Object:
        """Wait until a condition of the GalaRun has that reason, and `says` in its message; return the condition."""
        return self.wait(
            "galaruns",
            run,
            lambda found: next(
                (
                    c
                    for c in found.get("status", {}).get("conditions", [])
                    if (c["type"], c["reason"]) == (type_, reason) and says in c["message"]
                ),
                None,
            ),
            seconds,
            f"condition {type_} of {run} has the reason {reason} and says {says!r}",
        )

    def patch(self, run: str, **spec: Any) -> None:
        """Merge fields into the GalaRun's spec."""
        self.cluster.send("PATCH", f"{self.path('galaruns')}/{run}", {"spec": spec}, MERGE_PATCH)

    def finish(self, *runs: str) -> list[Object]:
        """Lower the runs' totalSteps to the steps that they have made, and return their statuses once they succeed."""
        for run in runs:
            self.patch(run, totalSteps=max(1, self.status(run).get("steps", 0)))
        return [self.wait_succeeded(run) for run in runs]

    def wait_succeeded(self, run: str) -> Object:
        """Wait until the run has ended, assert that it has succeeded, and return its status."""
        status = self.wait_state(run, "Succeeded", "Failed")
        assert status["state"] == "Succeeded", f"{run}: {status['message']}"
        return status

    def status(self, run: str) -> Object:
        found = self.get("galaruns", run)
        assert found, f"there is no GalaRun {run}"
        return found.get("status", {})

    def pods(self, run: str) -> dict[str, Object]:
        return {pod["metadata"]["name"]: pod for pod in self.items("pods", f"gala.dev/run={run}")}

    def incarnations(self, run: str) -> dict[str, tuple[str, int]]:
        """Return the uid and restart count of each of the run's pods, which change only if a learner restarts."""
        return {
            name: (pod["metadata"]["uid"], sum(c["restartCount"] for c in pod["status"].get("containerStatuses", ())))
            for name, pod in self.pods(run).items()
        }

    def wait_replaced(self, pod: str, uid: str) -> Object:
        """Wait until the pod of that name has another uid and is ready; return it.

        Until then the run's status may still show the state before the pod was lost.
        """
        return self.wait(
            "pods",
            pod,
            lambda found: found if found["metadata"]["uid"] != uid and is_ready(found) else None,
            2 * TIMEOUT_SECONDS,
            f"another {pod} is ready",
        )

    def children(self, run: str) -> list[str]:
        """Return all objects with the run's label, such as `pods/pong-0`."""
        return [
            f"{plural}/{item['metadata']['name']}"
            for plural in CHILDREN
            for item in self.items(plural, f"gala.dev/run={run}")
        ]

    def wait_gone(self, run: str) -> None:
        """Wait until no object has the run's label."""
        left: list[list[str]] = [[]]

        def gone() -> bool:
            left[0] = self.children(run)
            return not left[0]

        try:
            wait_for(f"nothing of {run} is left", gone, 2 * TIMEOUT_SECONDS)
        except AssertionError as error:
            raise AssertionError(f"{error}: {left[0]}") from None

    def worker_status(self, pod: str, seconds: float = 10.0) -> Object:
        """Return a worker's /status through the API server's proxy; empty while the worker does not answer.

        `seconds` is passed to `Cluster.ask`.
        """
        try:
            status, data = self.cluster.ask(f"{self.path('pods')}/{pod}:7071/proxy/status", seconds)
        except HTTPError:
            return {}  # the address of a pod that has just been killed does not even refuse connections
        content: Object = json.loads(data) if status == 200 else {}
        return content

    def start_event(self, pod: str) -> Object:
        """Return the record in metrics.jsonl with which the pod's learner started: seeded, resumed or joined."""
        metadata = self.get("pods", pod)["metadata"]
        created = datetime.fromisoformat(metadata["creationTimestamp"]).timestamp()
        folder = (
            f"{names.OUTPUT_MOUNT}/{metadata['labels']['gala.dev/run']}/learner-{metadata['labels']['gala.dev/rank']}"
        )
        search = ("grep", "-E", '"(seeded|resumed|joined)"', f"{folder}/{names.METRICS_FILE}")

        def find() -> Object | None:
            records = map(json.loads, self.kubectl("exec", pod, "--", *search, check=False).splitlines())
            # A volume also holds the records of earlier pods.
            return next((record for record in records if record["time"] >= created), None)

        return wait_for(f"{pod} has recorded its start", find)

    def kill_container(self, pod: str) -> None:
        """Send SIGKILL to the pod's container on the node."""
        [container] = self.get("pods", pod)["status"]["containerStatuses"]
        identifier = container["containerID"].removeprefix("containerd://")
        self.cluster.enter("ctr", "task", "kill", "--signal", "SIGKILL", identifier)

    def report(self) -> str:
        """Return warnings, runs, events and logs for a failed test. The warnings say why a container did not start."""
        parts = []
        for arguments in (
            # Without the failed probes, which every pod has while it starts.
            ("get", "events", "--field-selector=type=Warning,reason!=Unhealthy", "--sort-by=.lastTimestamp"),
            ("get", "galaruns,pods", "-o", "wide"),
            ("get", "galaruns", "-o", "yaml"),
            ("get", "events", "--sort-by=.lastTimestamp"),
        ):
            parts.append(f"--- kubectl {' '.join(arguments)}\n{self.kubectl(*arguments, check=False)[-6000:]}")
        for pod in self.items("pods"):
            name = pod["metadata"]["name"]
            parts.append(f"--- log of {name}\n{self.kubectl('logs', name, '--tail=30', check=False)}")
        return "\n".join(parts)


@dataclass
class Operator:
    """This checkout's operator as a process inside the node, which a test can stop and start."""

    namespace: Namespace
    log: Path
    settings: dict[str, str] = field(default_factory=dict)
    port: int = 0
    process: subprocess.Popen[bytes] | None = None

    def start(self, **settings: str) -> None:
        """Start it and wait until it is ready. Settings such as `STATUS_SECONDS="1"` are kept for later starts."""
        self.settings |= settings
        ask = "import socket; s = socket.socket(); s.bind(('', 0)); print(s.getsockname()[1])"
        self.port = int(self.namespace.cluster.enter(sys.executable, "-c", ask))
        cluster = self.namespace.cluster
        values = {
            "NAMESPACES": self.namespace.name,
            "NAMESPACE": self.namespace.name,
            "IDENTITY": self.log.stem,
            "WORKER_IMAGE": cluster.worker_image,
            "HTTP_PORT": str(self.port),
            "LOG_FORMAT": "text",
        } | self.settings
        environment = cluster.environment | {f"GALA_OPERATOR_{name}": value for name, value in values.items()}
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                [str(NODE / "enter.sh"), sys.executable, "-P", "-m", "gala_operator"],
                stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=environment, start_new_session=True,
            )  # fmt: skip
        wait_for("the operator is ready", self.ready)

    def get(self, path: str) -> str:
        """Return the body of /healthz, /readyz or /metrics; empty unless the status is 200."""
        url = f"http://127.0.0.1:{self.port}{path}"
        return self.namespace.cluster.enter("curl", "-sf", "-m", "5", url, check=False)

    def ready(self) -> bool:
        assert self.process is not None
        assert self.process.poll() is None, f"the operator exited: {self.tail()}"
        return bool(self.get("/readyz"))

    def stop(self, with_signal: int = signal.SIGTERM, seconds: float = 30.0) -> int:
        """Stop it and return its exit status. enter.sh forwards no signals, so the signal goes to its child."""
        assert self.process is not None
        pid = self.process.pid
        children = Path(f"/proc/{pid}/task/{pid}/children")
        if self.process.poll() is None:
            for child in children.read_text().split():
                os.kill(int(child), with_signal)
        return self.process.wait(seconds)

    def kill(self) -> None:
        self.stop(signal.SIGKILL)

    def tail(self, lines: int = 60) -> str:
        return "\n".join(self.log.read_text(errors="replace").splitlines()[-lines:])
