"""Code without an image: from a user's folder to the stock image's pods, and back through the storage."""

import base64
import json
import os
import re
import subprocess
import sys

import pytest

from gala import names
from gala.crd.status_schema import MUTUAL_TLS
from live_cluster import is_ready, restricted_pod, wait_for
from user_project import (
    MAZE_FILES,
    MAZE_PROJECT,
    MAZE_SCORE,
    MAZE_SPEC,
    commit_files,
    use_only_index,
    write_document,
    write_files,
    write_index,
)

INDEX_PORT = 8080
SLOW_RULES = "import time\n" + MAZE_PROJECT["src/maze_rl/rules.py"].replace(
    "    return", "    time.sleep(0.003)\n    return"
)
"""The learners that start first wait for the others without using a core."""


@pytest.fixture
def index(tmp_path):
    return write_index(tmp_path / "index")


@pytest.fixture
def worker(namespace, index):
    """A `spec.worker` whose pip uses the package index, served by a pod."""
    files = {str(file.relative_to(index)): file.read_bytes() for file in index.glob("*/*")}
    keys = {path: path.replace("/", ".") for path in files}
    data = {keys[path]: base64.b64encode(content).decode() for path, content in files.items()}
    serve = ("python", "-m", "http.server", "--directory", "/index", str(INDEX_PORT))
    pod = restricted_pod("index", namespace.cluster.operator_image, *serve)
    items = [{"key": key, "path": path} for path, key in keys.items()]
    pod["spec"]["volumes"].append({"name": "index", "configMap": {"name": "index", "items": items}})
    [container] = pod["spec"]["containers"]
    container["volumeMounts"].append({"name": "index", "mountPath": "/index"})
    container["readinessProbe"] = {"tcpSocket": {"port": INDEX_PORT}, "periodSeconds": 1}
    namespace.apply({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "index"}, "binaryData": data}, pod)
    address = namespace.wait("pods", "index", lambda pod: is_ready(pod) and pod["status"]["podIP"])
    variables = {"PIP_INDEX_URL": f"http://me:sesame@{address}:{INDEX_PORT}/", "PIP_TRUSTED_HOST": address}
    return {
        "gpus": 0,
        "env": [{"name": name, "value": value} for name, value in variables.items()],
        "resources": {"requests": {"cpu": "100m", "memory": "300Mi"}},
    }


@pytest.fixture
def gala(namespace, bucket, index, tmp_path):
    """A function that runs the command line in a folder, and returns the process once it has succeeded."""
    variables = use_only_index(index.as_uri(), namespace.cluster.environment) | bucket.environment

    def run(folder, *arguments):
        folder.mkdir(exist_ok=True)
        command = [sys.executable, "-P", "-m", "gala", *arguments]
        environment = variables | {"XDG_CACHE_HOME": str(tmp_path / "cache")}
        done = subprocess.run(command, capture_output=True, text=True, timeout=500, cwd=folder, env=environment)
        assert done.returncode == 0, done.stdout + done.stderr
        return done

    return run


@pytest.mark.timeout(800, func_only=True)
def test_a_repository_trains_encrypted_and_is_evaluated_after_the_run_is_deleted(
    namespace, deployed, bucket, worker, gala, tmp_path
):
    deployed()
    project = commit_files(tmp_path / "project", MAZE_PROJECT | {"src/maze_rl/rules.py": SLOW_RULES})
    fields = {
        "algorithm": "GALA-A2C",
        "environment": {"id": "maze_rl.env:Maze", "simulators": 8},
        "code": {"path": "."},
        "totalSteps": 10**9,
        # The code must reach a supervisor's children, and the gossip must cross pods.
        "learners": 3,
        "worker": worker | {"learnersPerPod": 2},
    }
    write_document(write_files(project, {".env": "TOKEN=1"}), **MAZE_SPEC | fields, storage=bucket.storage)

    said = gala(project, "submit", "galarun.yaml", "-n", namespace.name).stderr
    assert all(part in said for part in ("data/forks.txt", "maze-walls", "(looks like a secret): .env"))

    def has_ring(run):
        status = run.get("status", {})
        assert status.get("state") != "Failed", status["message"]
        reasons = {each["type"]: each["reason"] for each in status.get("conditions", ())}
        return run if (status.get("readyLearners"), reasons.get("RingFormed")) == (3, "Formed") else None

    run = namespace.wait("galaruns", "maze", has_ring, 400, "all learners receive from a neighbour")
    assert MUTUAL_TLS in run["status"]["protections"]
    pods = namespace.pods("maze").values()
    secret = names.secret_name("maze", run["metadata"]["uid"])
    assert len(pods) == 2
    for pod in pods:
        mounts = {mount["mountPath"]: mount["name"] for mount in pod["spec"]["containers"][0]["volumeMounts"]}
        [volume] = (each for each in pod["spec"]["volumes"] if each["name"] == mounts[names.TLS_MOUNT])
        assert volume["secret"]["secretName"] == secret

    namespace.patch("maze", runPolicy={"finishAtSteps": run["status"].get("steps", 0) + 2 * MAZE_SPEC["totalSteps"]})
    namespace.wait_succeeded("maze")
    run = namespace.get("galaruns", "maze")
    assert run["status"]["finalModel"]["meanReturn"] == MAZE_SCORE
    card = json.loads(bucket.fetch("maze", "final/*")["final/card.json"])
    assert card["spec"]["code"]["bundle"]["sha256"] == run["spec"]["code"]["bundle"]["sha256"]

    namespace.delete("galaruns", "maze")
    namespace.wait_gone("maze")
    wait_for("the code to be deleted", lambda: not namespace.items("secrets", "gala.dev/code-of=maze"))
    table = gala(tmp_path / "elsewhere", "evaluate", f"{bucket.uri}/maze").stdout
    assert float(re.search(r"mean\W+([\d.]+)", table)[1]) == MAZE_SCORE


@pytest.mark.usefixtures("operator")
@pytest.mark.parametrize("size", [400_000, 1_000_000], ids=["split", "stored"])
def test_printed_manifests_reach_a_pod_and_pips_failure_the_status(namespace, bucket, worker, gala, tmp_path, size):
    project = write_files(tmp_path / "project", MAZE_FILES | {"noise": os.urandom(size), "needs.txt": "old-maze"})
    code = {"path": ".", "requirementsFile": "needs.txt"}
    write_document(project, **MAZE_SPEC | {"code": code}, worker=worker, storage=bucket.storage)

    manifests = gala(project, "submit", "galarun.yaml", "--dry-run", "--upload-code").stdout
    *secrets, run = manifests.split("\n---\n")
    assert bool(secrets) == (size == 400_000)
    if secrets:  # the kubelet says only in an Event that they are missing
        namespace.kubectl("apply", "-f", "-", stdin=run)
        missing = namespace.wait_condition("maze", "PodsReady", "ContainerCreating", says='secret "maze-code-')
        assert all(part in missing["message"] for part in ("maze-", "FailedMount", "submit"))
    namespace.kubectl("apply", "-f", "-", stdin=manifests)

    status = namespace.wait_state("maze", "Failed")
    [ready] = (condition for condition in status["conditions"] if condition["type"] == "PodsReady")
    assert ready["reason"] == "Misconfigured"
    assert "old-maze 1.0 depends on torch==1.0" in status["message"]
    assert "sesame" not in json.dumps(status)
