"""Learners that share pods and GPUs, and gossip over TLS, survive a crash, a lost pod and scaling, and learn."""

import json
import re

import pytest
from urllib3.exceptions import HTTPError

from gala import names
from gala.formats import pod_status
from live_cluster import PROJECT
from shared_pod_run import RingWatch

PER_POD = 2
START_SECONDS = 400
"""Timeout for several learners to import torch at once, on a machine that other nodes share."""


def pod_of(rank):
    return f"pole-{rank - rank % PER_POD}"


def proxy_of(namespace, rank):
    """Return the API server's path to a learner's HTTP server."""
    port = names.PORT_HTTP + names.PORTS_PER_LEARNER * (rank % PER_POD)
    return f"{namespace.path('pods')}/{pod_of(rank)}:{port}/proxy"


def create_certificate(namespace, folder):
    """Make the Secret gala-tls with the commands of docs/admin/security.md, and renew it with them."""
    [commands] = re.findall(r"^```bash\n(.*?)^```", (PROJECT / "docs/admin/security.md").read_text(), re.M | re.S)
    commands = commands.replace("namespace=default", f"namespace={namespace.name}")
    for _ in ("made", "renewed"):
        namespace.cluster.run("bash", "-euc", f"cd {folder}\n{commands}")


@pytest.mark.usefixtures("operator")
@pytest.mark.timeout(1100, func_only=True)
def test_learners_share_pods_and_gpus_and_only_the_affected_ones_restart(
    namespace, levers, wait_learned, until, tmp_path
):
    def read_status(rank):
        try:
            code, data = namespace.cluster.ask(f"{proxy_of(namespace, rank)}/status", 10)
        except HTTPError:
            return {}
        return json.loads(data) if code == 200 else {}

    def wait_ready(failures):
        """Wait until the run's status shows that many learners, all ready, with these failure counts."""
        expected = [(pod_of(rank), True, number) for rank, number in enumerate(failures)]
        namespace.wait(
            "galaruns",
            "pole",
            lambda run: (
                [(each["pod"], each["ready"], each["failures"]) for each in run["status"]["learnerStatuses"]]
                == expected
            ),
            what=f"all are ready, with the failures {failures}",
        )

    def count_gpus():
        limits = {
            name: pod["spec"]["containers"][0]["resources"]["limits"] for name, pod in namespace.pods("pole").items()
        }
        return {name: each["nvidia.com/gpu"] for name, each in limits.items()}

    ring = RingWatch(read_status, lambda what, condition: until(what, condition, START_SECONDS))
    create_certificate(namespace, tmp_path)
    worker = {"gpus": 1, "learnersPerPod": PER_POD, "resources": {"requests": {"cpu": "200m", "memory": "500Mi"}}}
    # Slow steps leave the CPU to the many starts, which last long enough for the ring to learn.
    tls = {"secretName": "gala-tls"}
    namespace.apply(levers("pole", step_seconds=0.04, learners=4, worker=worker, gossip={"tls": tls}))
    ring.expect_ring(4, started=range(4))
    wait_ready([0] * 4)
    assert count_gpus() == {"pole-0": "1", "pole-2": "1"}
    log = namespace.kubectl("logs", "pole-0")
    shared = re.findall(r"^\[learner (\d)\] .* rank (\d) sends its parameters through shared memory$", log, re.M)
    assert ("1", "0") in shared
    assert all(int(sender) < PER_POD for _, sender in shared)
    assert "in chunks" not in log, "no attempt at sharing has failed"
    if namespace.cluster.node:
        address = f"{namespace.get('pods', 'pole-0')['status']['podIP']}:7070"
        handshake = namespace.cluster.enter("openssl", "s_client", "-connect", address, check=False)
        assert re.search(r"subject=CN ?= ?gala-learners", handshake), "the learner presents the certificate"

    # A killed learner is restarted in its pod.
    pods = namespace.incarnations("pole")
    [pid] = re.findall(r"started learner 1 as process (\d+)", log)
    namespace.kubectl("exec", "pole-0", "--", "sh", "-c", f"kill -9 {pid}")
    ring.expect_ring(4, started=[1])
    wait_ready([0, 1, 0, 0])
    assert "exit code 137" in namespace.status("pole")["learnerStatuses"][1]["lastFailure"]["message"]
    assert namespace.incarnations("pole") == pods

    # A deleted pod costs only its own learners, and its successor knows their failures.
    namespace.kubectl("delete", "pod", "pole-0", "--wait=false")
    until("learner 2 has lost its neighbour", lambda: 1 not in read_status(2).get("inPeers", [1]))
    ring.expect_progress([2, 3])
    successor = namespace.wait_replaced("pole-0", pods["pole-0"][0])
    assert {"name": pod_status.ENV_FAILURES, "value": "1=1"} in successor["spec"]["containers"][0]["env"]
    ring.expect_ring(4, started=[0, 1])
    wait_ready([0, 1, 0, 0])

    # Scaling restarts no learner and no pod.
    pods = namespace.incarnations("pole")
    namespace.kubectl("scale", "galarun/pole", "--replicas=3")
    ring.expect_ring(3)
    wait_ready([0, 1, 0])
    until("learner 3 has exited", lambda: namespace.kubectl("logs", "pole-2").count("has left the ring") == 1)
    namespace.kubectl("scale", "galarun/pole", "--replicas=5")
    ring.expect_ring(5, started=[3, 4])
    failures = [0, 1, 0, 0, 0]
    wait_ready(failures)
    assert count_gpus() == {"pole-0": "1", "pole-2": "1", "pole-4": "1"}
    assert namespace.incarnations("pole").items() >= pods.items()
    namespace.wait(
        "galaruns",
        "pole",
        lambda run: all(each.get("timeShares", {}).get("simulators") for each in run["status"]["learnerStatuses"]),
        what="every learner's time shares are shown",
    )

    def count_mixes(rank):
        _, metrics = namespace.cluster.ask(f"{proxy_of(namespace, rank)}/metrics")
        found = re.search(r"^gala_gossip_mixes_total\{.*\} (\S+)$", metrics.decode(), re.M)
        return float(found[1]) if found else 0.0

    until("every learner mixes", lambda: all(map(count_mixes, range(5))))
    wait_learned("pole")
    [status] = namespace.finish("pole")
    assert status["finalModel"]["meanReturn"] == 16
    assert status["finalModel"]["averaged"] == list(range(5))
    assert [each["failures"] for each in status["learnerStatuses"]] == failures
    until(
        "the learners' pods have given their GPUs back",
        lambda: all(
            pod["status"]["phase"] == "Succeeded" for name, pod in namespace.pods("pole").items() if name[-1].isdigit()
        ),
    )
