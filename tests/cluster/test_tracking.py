"""A run with a callback from `gala.submit` reports live to an MLflow server in the node, across a killed learner."""

import hashlib
import subprocess
import sys
from pathlib import Path

import pytest

import gala
from live_cluster import NODE, TIMEOUT_SECONDS, wait_for
from node_storage import NODE_IP, run_in_node
from ports import free_ports
from tracker_servers import NO_TELEMETRY, MlflowApi, build_mlflow_command

RUN = "tracked"


@pytest.fixture
def mlflow(cluster, namespace, tmp_path):
    """A server that is still starting, and the Secret `tracker` with its address."""
    if not cluster.node:
        pytest.skip("needs access to the node")
    (port,) = free_ports(1)
    secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "tracker"}}
    namespace.apply({**secret, "stringData": NO_TELEMETRY | {"MLFLOW_TRACKING_URI": f"http://{NODE_IP}:{port}"}})
    node = Path(cluster.environment["GALA_STATE"], "run/init.pid").read_text().strip()
    relay = [sys.executable, str(NODE / "lib/relay.py"), node, f"{port}={NODE_IP}:{port}"]
    # The server starts a worker. In a process namespace of their own, both end with the first.
    command = ("unshare", "--pid", "--kill-child", *build_mlflow_command(tmp_path, NODE_IP, port))
    with run_in_node(cluster, tmp_path / "mlflow.log", *command), subprocess.Popen(relay) as relaying:
        try:
            yield MlflowApi(f"http://127.0.0.1:{port}")
        finally:
            relaying.kill()


def test_mlflow_shows_live_curves_across_a_killed_learner(
    mlflow, namespace, operator, slow_pole, tmp_path, monkeypatch
):
    class Starts:
        """Counts the starts in the history of its state."""

        count = 0

        def on_start(self, learner):
            self.count += 1
            learner.log(f"starts-{learner.rank}", self.count)

        def state_dict(self):
            return self.count

        def load_state_dict(self, state):
            self.count = state

    def read_curve(key):
        return [point for tracked in mlflow.list_runs("gala") for point in mlflow.read_curve(tracked, key)]

    def wait_for_point(key, is_wanted):
        return wait_for(f"MLflow has a point of {key}", lambda: next(filter(is_wanted, read_curve(key)), None), seconds)

    monkeypatch.chdir(tmp_path)
    seconds = 2 * TIMEOUT_SECONDS
    document = slow_pole(RUN, tracking={"mlflow": {}, "secretName": "tracker"})
    kubeconfig = namespace.cluster.kubeconfig
    run = gala.submit(document, callbacks=[Starts], namespace=namespace.name, kubeconfig=kubeconfig, progress=False)
    wait_for("MLflow is ready", mlflow.is_ready, seconds)
    starts = [wait_for_point(f"measures/starts-{rank}", lambda point: True)[1] for rank in (0, 1)]

    uid = namespace.get("pods", f"{RUN}-0")["metadata"]["uid"]
    namespace.kill_container(f"{RUN}-0")
    namespace.wait_replaced(f"{RUN}-0", uid)
    joined = namespace.start_event(f"{RUN}-0")
    assert joined["event"] == "joined"
    wait_for_point("measures/starts-0", lambda point: point[0] > joined["globalSteps"] and point[1] == starts[1] + 1)
    wait_for_point("learners/1/return", lambda point: point[0] > joined["globalSteps"])
    assert [tracked["status"] for tracked in mlflow.list_runs("gala")] == ["RUNNING"]

    run.finish()
    status = namespace.wait_succeeded(RUN)
    assert "runPolicy.finishAtSteps" in status["message"]
    (tracked,) = mlflow.list_runs("gala")
    assert (tracked["status"], tracked["params"]["learners"]) == ("FINISHED", "2")
    assert tracked["metrics"]["final/return_greedy"] == status["finalModel"]["meanReturn"]
    model = mlflow.read_artifact(tracked, "final/model.safetensors")
    assert hashlib.sha256(model).hexdigest() == status["finalModel"]["sha256"]
    assert read_curve("measures/starts-0")[0][0] < joined["globalSteps"]
