"""Eight learners in two pods with a GPU each survive a crash, a lost pod and scaling, and learn CartPole."""

import json
import re
from pathlib import Path

import pytest
from urllib3.exceptions import HTTPError

from gala import names
from gala.formats import pod_status
from shared_pod_run import SOLVED, UNPACED, RingWatch, build_run

PROJECT = Path(__file__).parents[2]
PER_POD = 4
START_SECONDS = 600
"""Timeout for several learners to import torch at once, on a machine that other nodes share."""


def pod_of(rank):
    return f"pole-{rank - rank % PER_POD}"


def create_run(namespace, tmp_path):
    """Create the run, with its wrapper in a ConfigMap and the certificate of docs/security.md."""
    [commands] = re.findall(r"^```bash\n(.*?)^```", (PROJECT / "docs/security.md").read_text(), re.M | re.S)
    commands = commands.replace("namespace=default", f"namespace={namespace.name}")
    namespace.cluster.run("bash", "-euc", f"cd {tmp_path}\n{commands}")
    namespace.kubectl("create", "configmap", "code", f"--from-file={PROJECT}/tests/support/environments/paced.py")
    mounts = {
        "volumes": [{"name": "wrapper", "configMap": {"name": "code"}}],
        "volumeMounts": [{"name": "wrapper", "mountPath": "/opt/wrapper"}],
    }
    run = build_run(
        8,
        PER_POD,
        env=[{"name": "PYTHONPATH", "value": "/opt/wrapper"}],
        resources={"requests": {"cpu": "300m", "memory": "500Mi"}},
        podTemplate={"spec": mounts},
    )
    run["spec"]["gossip"] = {"tls": {"secretName": "gala-tls"}}
    run["spec"]["evaluation"]["minReturn"] = SOLVED
    namespace.apply(run)


@pytest.mark.usefixtures("operator")
@pytest.mark.timeout(1500, func_only=True)
def test_learners_share_pods_and_gpus_and_only_the_affected_ones_restart(namespace, until, tmp_path):
    def read_status(rank):
        port = names.PORT_HTTP + names.PORTS_PER_LEARNER * (rank % PER_POD)
        try:
            code, data = namespace.cluster.ask(f"{namespace.path('pods')}/{pod_of(rank)}:{port}/proxy/status", 10)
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
    create_run(namespace, tmp_path)
    ring.expect_ring(8, started=range(8))
    wait_ready([0] * 8)
    assert count_gpus() == {"pole-0": "1", "pole-4": "1"}
    log = namespace.kubectl("logs", "pole-4")
    shared = re.findall(r"^\[learner (\d)\] .* rank (\d) sends its parameters through shared memory$", log, re.M)
    assert set(shared) >= {("5", "4"), ("6", "5"), ("7", "6")}
    assert all(int(sender) >= 4 for _, sender in shared)
    assert "in chunks" not in log, "no attempt at sharing has failed"

    # A killed learner is restarted in its pod.
    pods = namespace.incarnations("pole")
    [pid] = re.findall(r"started learner 5 as process (\d+)", log)
    namespace.kubectl("exec", "pole-4", "--", "sh", "-c", f"kill -9 {pid}")
    ring.expect_ring(8, started=[5])
    wait_ready([0, 0, 0, 0, 0, 1, 0, 0])
    assert "exit code 137" in namespace.status("pole")["learnerStatuses"][5]["lastFailure"]["message"]
    assert namespace.incarnations("pole") == pods

    # A deleted pod costs only its own learners, and its successor knows their failures.
    namespace.kubectl("delete", "pod", "pole-4", "--wait=false")
    until("learner 0 has lost its neighbour", lambda: 7 not in read_status(0).get("inPeers", [7]))
    ring.expect_progress(range(4))
    successor = namespace.wait_replaced("pole-4", pods["pole-4"][0])
    assert {"name": pod_status.ENV_FAILURES, "value": "5=1"} in successor["spec"]["containers"][0]["env"]
    ring.expect_ring(8, started=range(4, 8))
    wait_ready([0, 0, 0, 0, 0, 1, 0, 0])

    # Scaling restarts no learner and no pod.
    pods = namespace.incarnations("pole")
    namespace.kubectl("scale", "galarun/pole", "--replicas=6")
    ring.expect_ring(6)
    wait_ready([0, 0, 0, 0, 0, 1])
    until("learners 6 and 7 have exited", lambda: namespace.kubectl("logs", "pole-4").count("has left the ring") == 2)
    namespace.kubectl("scale", "galarun/pole", "--replicas=10")
    ring.expect_ring(10, started=range(6, 10))
    failures = [0, 0, 0, 0, 0, 1, 0, 0, 0, 0]
    wait_ready(failures)
    assert count_gpus() == {"pole-0": "1", "pole-4": "1", "pole-8": "1"}
    assert namespace.incarnations("pole").items() >= pods.items()
    namespace.wait(
        "galaruns",
        "pole",
        lambda run: all(each.get("timeShares", {}).get("simulators") for each in run["status"]["learnerStatuses"]),
        what="every learner's time shares are shown",
    )

    # The run ends once it has learned, so it needs no margin of steps.
    namespace.patch("pole", totalSteps=UNPACED)
    namespace.wait("galaruns", "pole", lambda run: run["status"].get("meanReturn", 0) >= SOLVED, 900, "it has learned")
    namespace.patch("pole", totalSteps=namespace.status("pole")["steps"])
    status = namespace.wait_state("pole", "Succeeded", "Failed")
    assert status["state"] == "Succeeded", status["message"]
    assert status["finalModel"]["meanReturn"] >= SOLVED
    assert status["finalModel"]["averaged"] == list(range(10))
    assert [each["failures"] for each in status["learnerStatuses"]] == failures
    until(
        "the learners' pods have given their GPUs back",
        lambda: all(
            pod["status"]["phase"] == "Succeeded" for name, pod in namespace.pods("pole").items() if name[-1].isdigit()
        ),
    )
