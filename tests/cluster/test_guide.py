"""Runs docs/guide/cluster.md, from a cluster without the CRD to a program that uses the fetched model.

The page's images are not built: a wrapper around `helm` adds the values that select this checkout's.
"""

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import guide
from live_cluster import Namespace

HELM = '#!/bin/sh\n[ "$1" = install ] && exec {helm} "$@" --set {values}\nexec {helm} "$@"\n'


@pytest.fixture
def environment(cluster, bare, tmp_path):
    """The environment of a reader's shell."""
    helm = shutil.which("helm", path=cluster.environment["PATH"])
    (tools := tmp_path / "bin").mkdir()
    (tools / "helm").write_text(HELM.format(helm=helm, values=",".join(cluster.image_values)))
    (tools / "helm").chmod(0o755)
    # Another test may have just deleted it.
    cluster.kubectl("delete", "namespace", "gala-system", "tutorial", "--ignore-not-found", "--timeout=100s")
    variables = cluster.environment | {
        "KUBECONFIG": str(cluster.kubeconfig),
        "PATH": f"{tools}:{Path(sys.executable).parent}:{cluster.environment['PATH']}",
        "REGISTRY": "registry.example.com/you",
        "XDG_CACHE_HOME": str(tmp_path / "cache"),
    }
    yield {
        name: value for name, value in variables.items() if name != "PYTHONSAFEPATH"
    }  # play.py imports its neighbour
    cluster.run(helm, "uninstall", "gala", "-n", "gala-system", "--ignore-not-found", "--wait", check=False)
    cluster.kubectl("delete", "namespace", "gala-system", "tutorial", "--ignore-not-found", "--timeout=100s")


@pytest.mark.timeout(900, func_only=True)
def test_the_guide_leads_from_an_empty_cluster_to_a_model_of_eight_learners(cluster, environment, tmp_path):
    folder, output = guide.write_folder(tmp_path), ""
    for _, block in guide.list_blocks("cluster", "bash"):
        command = ["bash", "-euo", "pipefail", "-c", block]
        done = subprocess.run(command, env=environment, cwd=folder, capture_output=True, text=True, timeout=850)
        output += f"{block}{done.stdout}{done.stderr}"
        assert done.returncode == 0, output + Namespace(cluster, "tutorial").report()
        if "gala submit" in block:
            pods = cluster.kubectl("get", "pods", "-n", "tutorial", "-l", "gala.dev/rank", "-o", "name")
            assert len(pods.split()) == 2, output
            logs = cluster.kubectl("logs", "-n", "tutorial", "-l", "gala.dev/rank", "--tail=-1")
            assert "[learner 7]" in logs
            assert "without a certificate" not in logs
    print(output)  # noqa: T201 -- shown with a failure

    run = folder / "runs/chase-8"
    assert len(list(run.glob("learner-*/metrics.jsonl"))) == 8
    assert json.loads((run / "final/card.json").read_text())["evaluation"]["greedy"]["meanReturn"] >= 0.5
    assert (run / "report.html").is_file()
    assert re.search(r"^arrived after \d+ steps$", output, re.MULTILINE)
