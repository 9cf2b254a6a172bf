"""`gala experiment --cluster` on a real cluster that has room for two runs at a time."""

import json
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from gala import names

SECONDS = 300
"""Timeout for two concurrent runs, from submission until they are fetched: twice their time on the slowest machine,
with the other tests running. The five runs take three such rounds."""

EXPERIMENT = {
    "apiVersion": "gala.dev/v1alpha1",
    "kind": "GalaExperiment",
    "metadata": {"name": "poles"},
    "spec": {
        "description": "CartPole, small.",
        "figures": ["curves", "scores"],
        "base": {
            "environment": {"id": "CartPole-v1", "simulators": 2},
            "learners": 1,
            "totalSteps": 3_000,
            "evaluation": {"everySteps": None, "episodes": 2},
            # Two such pods leave no room for a third on the node's 2 cores, nor for anything much larger than a
            # results pod.
            "worker": {"gpus": 0, "resources": {"requests": {"cpu": "900m", "memory": "300Mi"}}},
        },
        "matrix": {"algorithm": ["GALA-A2C", "A2C"], "seed": [1, 2, 3]},
        "exclude": [{"when": {"algorithm": "A2C", "seed": 3}}],
    },
}


@pytest.mark.timeout(3 * SECONDS, func_only=True)
@pytest.mark.usefixtures("operator")
def test_an_experiment_fills_the_cluster_survives_an_interrupt_and_is_fetched_whole(namespace, until, tmp_path):
    if not namespace.cluster.node:
        pytest.skip("needs a cluster whose size is known")
    (tmp_path / "poles.yaml").write_text(yaml.safe_dump(EXPERIMENT))
    log, folder = tmp_path / "first.txt", tmp_path / "runs/poles"

    def start_command(log: Path) -> subprocess.Popen[bytes]:
        command = [sys.executable, "-P", "-m", "gala", "experiment", "poles.yaml", "--cluster", "-n", namespace.name]
        with log.open("wb") as file:
            return subprocess.Popen(command, stdout=file, stderr=file, cwd=tmp_path, env=namespace.cluster.environment)

    def fetched() -> int:
        return len(list(folder.glob(f"*/{names.FINAL_DIRECTORY}/{names.MODEL_FILE}")))

    def is_unschedulable(run) -> bool:
        return any(condition["reason"] == "Unschedulable" for condition in run.get("status", {}).get("conditions", []))

    first = start_command(log)
    try:
        until("a run is unschedulable", lambda: any(map(is_unschedulable, namespace.items("galaruns"))), 120)
        until("the command reports that it waits", lambda: re.search(r"\bwait(s|ing)\b", log.read_text()), 120)
        submitted = namespace.items("galaruns", f"{names.LABEL_EXPERIMENT}=poles")
        assert {run["metadata"]["labels"]["experiment.gala.dev/algorithm"] for run in submitted} == {"gala-a2c", "a2c"}
        assert len(submitted) < 5, "nothing more is submitted to a full cluster"
        before = log.read_text()
        first.send_signal(signal.SIGINT)
        assert first.wait(60) == 130, log.read_text()
    finally:
        first.kill()
        first.wait()
    assert "cluster" in log.read_text().removeprefix(before), "it says that the runs continue there"
    left = {run["metadata"]["name"] for run in namespace.items("galaruns")}
    assert 0 < len(left) < 5, "the submitted runs continue, and the second command has to submit the rest"

    log = tmp_path / "second.txt"
    second = start_command(log)
    try:
        for runs in (2, 4):
            until(f"{runs} runs are fetched", lambda runs=runs: fetched() >= runs or second.poll() is not None, SECONDS)
        until("the second command ends", lambda: second.poll() is not None, SECONDS)
        assert second.returncode == 0, log.read_text()
    finally:
        second.kill()
        second.wait()
    until("fetched runs are deleted from the cluster", lambda: not namespace.items("galaruns"))

    entries = json.loads((folder / "experiment.json").read_text())["runs"]
    assert [entry["state"] for entry in entries] == ["finished"] * 5
    assert all(entry["steps"] >= 3_000 for entry in entries)
    for entry in entries:
        assert (folder / entry["name"] / names.FINAL_DIRECTORY / names.MODEL_FILE).is_file()
    assert "5 of 5 runs" in (folder / "report.html").read_text()
