"""A cluster with worker nodes that can fail, the chart and an S3 server. Needs no pytest.

With tests/support and tests/support/cluster on `sys.path`:

    with run_worker_cluster(3) as site:
        namespace = site.cluster.create_namespace("trial")
        bucket = site.s3.create_bucket(namespace)
        namespace.apply(run)  # with bucket.storage as spec.storage
        namespace.wait_state("pole", "Running")
        site.find_worker(namespace.get("pods", "pole-0")).kill()
"""

import contextlib
import os
import signal
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import conda_forge
from live_cluster import MERGE_PATCH, NODE, PROJECT, Cluster, Namespace, Object
from local_cluster import api_port, read_settings, run_cluster
from node_storage import NodeS3Server

SCRIPT_SECONDS = 600.0


class WorkerNode:
    """A node without a control plane. Its faults may be combined, and undoing one that is not there does nothing."""

    def __init__(self, cluster: Cluster, number: int) -> None:
        self._cluster = cluster
        self._variable = f"GALA_WORKER={number}"
        environment = cluster.environment | {"GALA_WORKER": str(number)}
        self.name, state, freezer = read_settings(environment, "GALA_NODE", "GALA_STATE", "GALA_FREEZER")
        self._state, self._cgroup = Path(state), Path(freezer).parent

    def start(self) -> None:
        """Add the node to the cluster, or boot it again after `kill`, and wait until it is Ready."""
        is_new = not (self._state / "containerd").exists()
        self.heal()
        self._run("up.sh")
        if is_new:  # the stock may have changed since the cluster started
            self._run("load-image.sh", "--buildah", self._cluster.operator_image, self._cluster.worker_image)

    def kill(self) -> None:
        """Cut the power: its processes end, no peer is told, and its disk and its Node object stay."""
        self._run("fault.sh", "kill")

    def cut(self) -> None:
        """Drop all packets between the node and the rest of the cluster, including the API and S3 servers."""
        self._run("fault.sh", "cut")

    def heal(self) -> None:
        self._run("fault.sh", "heal")

    def freeze(self) -> None:
        """Suspend all processes of the node, including the kubelet."""
        self._run("fault.sh", "freeze")

    def thaw(self) -> None:
        self._run("fault.sh", "thaw")

    def stop_kubelet(self) -> None:
        """Stop the kubelet. The pods keep running, with their network."""
        self._run("svc.sh", "stop", "kubelet")

    def start_kubelet(self) -> None:
        """Start the kubelet, which registers the Node again if it was deleted."""
        self._run("svc.sh", "start", "kubelet")

    def delete_node_object(self) -> None:
        """Delete the Node. Kubernetes removes its pods' objects 40 to 60 s later, whatever the timers."""
        self._cluster.kubectl("delete", "node", self.name)

    def is_ready(self) -> bool:
        """Whether the API server has the Node, and shows it as Ready."""
        node = self._cluster.read(f"/api/v1/nodes/{self.name}")
        return bool(node) and any((c["type"], c["status"]) == ("Ready", "True") for c in node["status"]["conditions"])

    def bind(self, namespace: Namespace, name: str) -> None:
        """Wait for a pod, and put it and its new claims on this node. The scheduler must be stopped."""
        pod = namespace.wait("pods", name, lambda found: found)
        chosen = {"metadata": {"annotations": {"volume.kubernetes.io/selected-node": self.name}}}
        for volume in pod["spec"]["volumes"]:
            if claim := volume.get("persistentVolumeClaim", {}).get("claimName"):
                self._cluster.send("PATCH", f"{namespace.path('persistentvolumeclaims')}/{claim}", chosen, MERGE_PATCH)
                namespace.wait("persistentvolumeclaims", claim, lambda found: found["status"]["phase"] == "Bound")
        binding = {"apiVersion": "v1", "kind": "Binding", "metadata": {"name": name}, "target": {"name": self.name}}
        self._cluster.send("POST", f"{namespace.path('pods')}/{name}/binding", binding)

    def list_processes(self, pod: Object) -> list[int]:
        """Return the host's pids of the pod's live processes, without its sandbox. Needs no kubelet."""
        pids = []
        for file in self._cgroup.glob(f"kubepods/**/pod{pod['metadata']['uid']}/*/cgroup.procs"):
            with contextlib.suppress(OSError):  # the container has just ended
                pids += [int(pid) for pid in file.read_text().split() if _read_name(pid) not in ("pause", "")]
        return pids

    def freeze_pod(self, pod: Object) -> None:
        """Suspend the pod's processes. The kubelet kills them when their liveness probe has failed often enough."""
        self.signal_pod(pod, signal.SIGSTOP)

    def thaw_pod(self, pod: Object) -> None:
        self.signal_pod(pod, signal.SIGCONT)

    def signal_pod(self, pod: Object, number: int) -> None:
        """Send a signal to all processes of the pod."""
        for pid in self.list_processes(pod):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)

    def read_log(self, pod: Object) -> str:
        """Return the pod's log from the node's disk, with containerd's prefix on each line. Needs no kubelet."""
        files = sorted(self._state.glob(f"log/pods/*_{pod['metadata']['uid']}/*/*.log"))
        return "".join(file.read_text(errors="replace") for file in files)

    def _run(self, script: str, *arguments: str) -> None:
        self._cluster.run("env", self._variable, str(NODE / script), *arguments, seconds=SCRIPT_SECONDS)


def _read_name(pid: str) -> str:
    """Return the name of a process; empty if it has ended."""
    try:
        return Path("/proc", pid, "comm").read_text().strip()
    except OSError:
        return ""


@dataclass(frozen=True)
class WorkerCluster:
    """The first node is cordoned and cannot fail. It runs the control plane, DNS, the operator and `s3`."""

    cluster: Cluster
    workers: list[WorkerNode]
    s3: NodeS3Server

    def find_worker(self, pod: Object) -> WorkerNode:
        """Return the node of a scheduled pod."""
        [worker] = (each for each in self.workers if each.name == pod["spec"]["nodeName"])
        return worker

    @contextlib.contextmanager
    def without_scheduler(self) -> Iterator[None]:
        """Stop the scheduler for the block, in which `WorkerNode.bind` places pods."""
        self.cluster.service("stop", "scheduler")
        try:
            yield
        finally:
            self.cluster.service("start", "scheduler")


@contextlib.contextmanager
def run_worker_cluster(
    num_workers: int, *, short_timers: bool = False, name: str = "nodes", cpu_shares: int = 1024
) -> Iterator[WorkerCluster]:
    """Run a separate cluster until the block ends, with the chart's defaults in the namespace `gala-system`.

    `short_timers` is GALA_TIMERS=short of node/env.sh. Clusters that run at the same time need different names.
    `cpu_shares` is the CPU weight of each node; a process of the host has 1024.
    """
    settings = {
        "GALA_STATE": f"{read_settings(dict(os.environ), 'GALA_STATE')[0]}-{name}",
        "GALA_API_PORT": str(api_port(9)),
        "GALA_CPU_SHARES": str(cpu_shares),
        "GALA_TIMERS": "short" if short_timers else "default",
    }
    with (
        run_cluster(**settings) as cluster,
        tempfile.TemporaryDirectory(prefix="gala-s3-") as folder,
        contextlib.ExitStack() as stack,
    ):
        s3 = NodeS3Server(cluster, conda_forge.install_seaweedfs(), Path(folder))
        stack.callback(s3.stop)
        [first] = read_settings(cluster.environment, "GALA_NODE")
        chart = ("gala", str(PROJECT / "charts/gala-operator"), "--namespace", "gala-system", "--create-namespace")
        cluster.helm("install", *chart, "--set", ",".join(cluster.image_values), "--wait", seconds=SCRIPT_SECONDS)
        cluster.kubectl("cordon", first)
        workers = [WorkerNode(cluster, number + 1) for number in range(num_workers)]
        with ThreadPoolExecutor() as pool:
            starts = [pool.submit(worker.start) for worker in workers]
            s3.start()
            for start in starts:
                start.result()
        yield WorkerCluster(cluster, workers, s3)
