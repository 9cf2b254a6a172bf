"""`gala submit | status | logs | fetch | tensorboard` and `gala.submit` on a real cluster."""

import json
import re
import subprocess
import sys
import urllib.error
import urllib.request

import pytest
import yaml

from gala import GalaError, submit
from live_cluster import PROJECT, wait_for


def read_curve(url: str, rank: int) -> list[list[float]]:
    """Return the points of one of a learner's curves, as TensorBoard's page requests them."""
    query = url.replace("?", f"data/plugin/scalars/scalars?run=learner-{rank}/tensorboard&tag=speed/steps_per_second&")
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(query, timeout=60) as response:
            return list(json.load(response))
    except urllib.error.HTTPError as error:  # it has no such curve yet
        error.close()
        return []


def check_live_curves(namespace, *arguments: str) -> None:
    command = [sys.executable, "-P", "-m", "gala", "tensorboard", *arguments, "--port", "0"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=namespace.cluster.environment) as server:
        try:
            url = next(found[0] for line in server.stdout if (found := re.search(r"http://\S+", line)))
            first = wait_for("a curve", lambda: read_curve(url, 1))
            wait_for("a longer curve", lambda: len(read_curve(url, 1)) > len(first))
        finally:
            server.terminate()


@pytest.fixture
def gala(namespace, tmp_path):
    """A function that runs the command line as a user would, and returns the completed process."""

    def run(*arguments: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [sys.executable, "-P", "-m", "gala", *arguments],
            capture_output=True,
            text=True,
            timeout=280,
            cwd=tmp_path,
            env=namespace.cluster.environment | {"PYTHONPATH": str(PROJECT / "tests/support/environments")},
        )

    return run


@pytest.mark.timeout(1000, func_only=True)
def test_a_run_is_submitted_followed_and_fetched(namespace, make_operator, slow_pole, gala, tmp_path):
    make_operator().start()  # the commands have no token
    document = slow_pole(
        "cartpole",
        totalSteps=100,
        worker={"learnersPerPod": 2, "resources": {"requests": {"cpu": "100m", "memory": "300Mi"}}},
        checkpoint={"volume": {"size": "1Gi"}},
        evaluation={"everySteps": 300, "episodes": 1},
    )
    (tmp_path / "run.yaml").write_text(yaml.safe_dump(document))
    here = ("-n", namespace.name)
    run = tmp_path / "runs/cartpole"

    # The run cannot end before its steps are lowered below.
    cluster = {"namespace": namespace.name, "kubeconfig": namespace.cluster.kubeconfig}
    handle = submit(tmp_path / "run.yaml", total_steps=10**10, output=run.parent, **cluster)
    namespace.wait_state("cartpole", "Running")
    check_live_curves(namespace, "cartpole", *here)
    wait_for("a best model", lambda: (handle.fetch().path / "best/model.safetensors").exists())
    (run / "notes.txt").write_text("mine")
    live = gala("fetch", "cartpole", *here)
    assert "from 2 of 2 learners" in live.stdout, live.stdout + live.stderr
    assert all(any(run.glob(f"learner-{rank}/tensorboard/events.*")) for rank in (0, 1))
    assert (run / "report.html").stat().st_size > 10_000
    best = gala("evaluate", "cartpole", "--best", "--episodes", "1")
    assert best.returncode == 0, best.stderr
    wait_for("a bottleneck", lambda: "bottleneck" in gala("status", "cartpole", *here).stdout)
    assert handle.status().steps > 0
    assert {line[:4] for line in handle.logs().splitlines()} >= {"[0] ", "[1] "}
    second = [line for line in handle.logs(1).splitlines() if not line.startswith("[pod 0] ")]
    assert second
    assert {f"[1] {line}" for line in second} <= set(handle.logs().splitlines())

    followed = gala("submit", "run.yaml", *here, "--follow", "--timeout", "4m", "--output", "ci", "--summary-json", "s")
    assert followed.returncode == 0, followed.stdout + followed.stderr
    summary = json.loads((tmp_path / "s").read_text())
    assert summary["score"] == handle.wait().score == namespace.status("cartpole")["finalModel"]["meanReturn"]
    assert (tmp_path / summary["output"] / "final/model.safetensors").exists()
    assert namespace.status("cartpole")["state"] == "Succeeded"
    assert "succeeded" in followed.stdout.lower()

    again = gala("submit", "run.yaml", *here)
    assert again.returncode == 2
    assert "Succeeded" in again.stderr

    assert "cartpole  Succeeded" in gala("status", *here).stdout
    assert "RingFormed" in gala("status", "cartpole", *here).stdout
    assert gala("logs", "cartpole", "results", *here).stdout

    fetched = gala("fetch", "cartpole", *here)
    assert fetched.returncode == 0, fetched.stdout + fetched.stderr
    assert (run / "notes.txt").read_text() == "mine"
    record = json.loads((run / "run.json").read_text())
    assert record["uid"] == namespace.get("galaruns", "cartpole")["metadata"]["uid"]
    assert (run / "learner-1/metrics.jsonl").stat().st_size > 0
    assert (run / "report.html").stat().st_size > 10_000
    evaluated = gala("evaluate", "cartpole", "--episodes", "1")
    assert evaluated.returncode == 0, evaluated.stderr

    handle.delete()
    namespace.wait_gone("cartpole")
    wait_for("the run is deleted after its children", lambda: namespace.get("galaruns", "cartpole") is None)
    with pytest.raises(GalaError, match="there is no run cartpole"):
        handle.status()
