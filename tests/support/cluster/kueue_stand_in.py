"""A stand-in for Kueue's pod integration on a bare API server, with first-in-first-out queues that count pods.

It does what Kueue at ff69552e (August 2026) did in tests/api_server/test_queues.py:

- A webhook gives a pod with a queue's label the admission gate and a finalizer.
- A pod group gets one Workload once all its members exist. The Workload goes with its last pod, unless it has
  another owner.
- A member keeps its finalizer and its place, even when deleted, until the group is closed and all have exited.
- The pods of a deactivated or evicted Workload get the condition TerminationTarget and are deleted.
"""

import base64
import contextlib
import json
import ssl
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from bare_api_server import CRDS, wait_until

PREFIX = "kueue.x-k8s.io/"
QUEUE, GROUP, MANAGED, GATE = (PREFIX + key for key in ("queue-name", "pod-group-name", "managed", "admission"))
API = "/apis/kueue.x-k8s.io/v1beta2"
WEBHOOKS = "/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations"
STRATEGIC = "application/strategic-merge-patch+json"


def has_exited(pod):
    return pod["status"].get("phase") in ("Succeeded", "Failed")


def is_gated(pod):
    return bool(pod["spec"].get("schedulingGates"))


@contextlib.contextmanager
def repeating(step):
    """Call `step` in a thread five times a second. Its exception is raised at the end of the block."""
    stop, errors = threading.Event(), []

    def repeat():
        try:
            while not stop.wait(0.2):
                step()
        except Exception as error:
            errors.append(error)

    thread = threading.Thread(target=repeat)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()
        if errors:
            raise errors[0]


class _Webhook(BaseHTTPRequestHandler):
    def do_POST(self):
        review = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        patch = [
            {"op": "add", "path": "/spec/schedulingGates", "value": [{"name": GATE}]},
            {"op": "add", "path": "/metadata/finalizers", "value": [MANAGED]},
        ]
        response = {"uid": review.pop("request")["uid"], "allowed": True, "patchType": "JSONPatch"}
        review["response"] = response | {"patch": base64.b64encode(json.dumps(patch).encode()).decode()}
        body = json.dumps(review).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *arguments):
        """Keep the test's output clean."""


class Kueue:
    """The controller for one namespace."""

    def __init__(self, namespace):
        self._namespace, self._request = namespace, namespace.server.request
        self._workloads = f"{API}/namespaces/{namespace.name}/workloads"
        self._places, self._order, self._admitted, self._sizes, self._evicted = {}, [], set(), {}, set()

    def set_queue(self, name, places):
        """Create a LocalQueue with room for this many pods, or change its room."""
        self._places = self._places | {name: places}

    def evict(self, name):
        """Pre-empt a Workload. It keeps its place."""
        self._evicted.add(name)

    def step(self):
        groups = {}
        for pod in self._namespace.items("pods", QUEUE):
            metadata = pod["metadata"]
            is_single = GROUP not in metadata["labels"]
            if is_single and (has_exited(pod) or "deletionTimestamp" in metadata):
                self._finalize(pod)
            else:
                groups.setdefault(f"pod-{metadata['uid']}" if is_single else metadata["labels"][GROUP], []).append(pod)
        workloads = {
            each["metadata"]["name"]: each for each in self._request("GET", self._workloads).checked()["items"]
        }
        for name in workloads.keys() - groups.keys():
            if not workloads[name]["metadata"].get("ownerReferences"):
                self._request("DELETE", f"{self._workloads}/{workloads.pop(name)['metadata']['name']}")
                self._admitted.discard(name)
        sizes = self._sizes = self._sizes | {name: self._count_places(pods) for name, pods in groups.items()}
        for name, pods in sorted(groups.items(), key=lambda item: item[1][0]["metadata"]["creationTimestamp"]):
            if name not in workloads and len(pods) >= sizes[name]:
                spec = {"queueName": pods[0]["metadata"]["labels"][QUEUE], "active": True}
                made = {"apiVersion": API.removeprefix("/apis/"), "kind": "Workload", "metadata": {"name": name}}
                workloads[name] = self._request("POST", self._workloads, made | {"spec": spec}).checked()
                self._order.append(name)
        self._order = [name for name in self._order if name in workloads]
        free = dict(self._places)
        for name in sorted(self._order, key=lambda each: each not in self._admitted):
            self._serve(workloads[name], groups.get(name, []), sizes[name], free)

    def _count_places(self, pods):
        annotations = pods[0]["metadata"].get("annotations", {})
        size = int(annotations.get(f"{PREFIX}pod-group-total-count", 1))
        if annotations.get(f"{PREFIX}pod-group-serving") == "true":
            return size
        if annotations.get(f"{PREFIX}retriable-in-group") == "false" and all(map(has_exited, pods)):
            for pod in pods:
                self._finalize(pod)
            return 0
        return size - sum(pod["status"].get("phase") == "Succeeded" for pod in pods)

    def _serve(self, workload, pods, size, free):
        name, queue, cause = workload["metadata"]["name"], workload["spec"]["queueName"], ""
        if not workload["spec"]["active"]:
            cause = "The workload is deactivated"
            self._admitted.discard(name)
            for pod in pods:
                if not (is_gated(pod) or has_exited(pod) or "deletionTimestamp" in pod["metadata"]):
                    self._stop(pod, "WorkloadEvictedDueToDeactivated", cause)
        elif name in self._evicted:
            cause = "Preempted to accommodate a workload"
            self._evicted.discard(name)
            self._admitted.discard(name)
            free[queue] = 0
            for pod in pods:
                self._stop(pod, "WorkloadEvictedDueToPreempted", cause)
        elif queue not in free:
            cause = f"LocalQueue {queue} doesn't exist"
        elif name not in self._admitted and size > free[queue]:
            cause = "couldn't assign flavors to pod set: insufficient unused quota for pods"
            free[queue] = 0  # nothing overtakes it
        else:
            self._admitted.add(name)
            free[queue] -= size
            for pod in filter(is_gated, pods):
                self._patch(pod, {"spec": {"schedulingGates": None}})
        status = {"conditions": [{"type": "QuotaReserved", "status": str(not cause), "message": cause}]}
        if workload.get("status") != status:
            self._request("PATCH", f"{self._workloads}/{name}", {"status": status})

    def _stop(self, pod, reason, message):
        condition = {"type": "TerminationTarget", "status": "True", "reason": reason, "message": message}
        self._patch(pod, {"status": {"conditions": [condition]}}, "status")
        self._namespace.delete("pods", pod["metadata"]["name"])

    def _finalize(self, pod):
        if pod["metadata"].get("finalizers"):
            self._patch(pod, {"metadata": {"finalizers": None}})

    def _patch(self, pod, patch, *subresource):
        patch["metadata"] = patch.get("metadata", {}) | {"uid": pod["metadata"]["uid"]}
        path = self._namespace.path("pods", pod["metadata"]["name"], *subresource)
        self._request("PATCH", path, patch, content_type=STRATEGIC)


@contextlib.contextmanager
def run_kueue(namespace):
    """Queue the pods of this namespace that have a queue's label. Yields a `Kueue`."""
    server, kueue = namespace.server, Kueue(namespace)
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    spec = {"group": "kueue.x-k8s.io", "names": {"kind": "Workload", "plural": "workloads"}, "scope": "Namespaced"}
    spec["versions"] = [{"name": "v1beta2", "served": True, "storage": True, "schema": schema}]
    server.request("POST", CRDS, {"metadata": {"name": "workloads.kueue.x-k8s.io"}, "spec": spec})
    wait_until("Workloads are served", lambda: server.request("GET", f"{API}/workloads").ok)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(server.certificate, server.certificate.with_suffix(".key"))
    with ThreadingHTTPServer(("127.0.0.1", 0), _Webhook) as http:
        http.socket = context.wrap_socket(http.socket, server_side=True)
        threading.Thread(target=http.serve_forever, daemon=True).start()
        webhook = {
            "name": "mpod.kb.io",
            "admissionReviewVersions": ["v1"],
            "sideEffects": "None",
            "clientConfig": {
                "url": f"https://127.0.0.1:{http.server_port}/",
                "caBundle": base64.b64encode(server.certificate.read_bytes()).decode(),
            },
            "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": namespace.name}},
            "objectSelector": {"matchExpressions": [{"key": QUEUE, "operator": "Exists"}]},
            "rules": [{"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"]}],
        }
        server.request("POST", WEBHOOKS, {"metadata": {"name": namespace.name}, "webhooks": [webhook]}).checked()
        try:
            with repeating(kueue.step):
                yield kueue
        finally:
            server.request("DELETE", f"{WEBHOOKS}/{namespace.name}")
            http.shutdown()
