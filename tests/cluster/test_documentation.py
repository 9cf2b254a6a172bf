"""Runs the commands of README.md's cluster section and every `bash` block of docs/admin/operator.md, in order.

On the tests' node they start from an empty cluster, without the CRD, in the namespace `default`. The only deviation
concerns images: README's `docker` lines are left out, and a wrapper around `helm` adds the values that select this
checkout's images, as node/deploy.sh does.
"""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from local_cluster import api_port

PROJECT = Path(__file__).parents[2]
HELM = """#!/bin/sh
case "$1" in
install|upgrade) exec {helm} "$@" {values} ;;
*) exec {helm} "$@" ;;
esac
"""


def blocks(document: str, language: str = "bash") -> list[str]:
    """Return the document's code blocks whose language matches the pattern `language`."""
    found = re.findall(r"^```(\w*)\n(.*?)^```", (PROJECT / document).read_text(), re.MULTILINE | re.DOTALL)
    return [block for name, block in found if re.fullmatch(language, name)]


def run_block(block: str, environment: dict[str, str], folder: Path) -> str:
    """Run commands as at a prompt, but fail at the first one that fails. Return their output."""
    command = ["bash", "-euo", "pipefail", "-c", block]
    done = subprocess.run(command, env=environment, cwd=folder, capture_output=True, text=True, timeout=720)
    assert done.returncode == 0, f"{block}\nexited with {done.returncode}: {done.stdout}{done.stderr}"
    return done.stdout


def make_checkout(folder: Path) -> Path:
    """Create a folder with the files of a checkout that the commands use."""
    folder.mkdir()
    for name in ("charts", "examples"):
        (folder / name).symlink_to(PROJECT / name)
    (folder / ".venv").symlink_to(sys.prefix)
    return folder


@pytest.fixture
def environment(cluster, namespace, tmp_path, request):
    """The environment of a reader's shell."""
    if cluster.node:
        request.getfixturevalue("bare")
        take = ""
    else:
        take = " --take-ownership --force-conflicts"  # of the CRD that the other tests installed
    tools = tmp_path / "bin"
    tools.mkdir()
    helm = shutil.which("helm", path=cluster.environment["PATH"])
    values = f"--set {','.join(cluster.image_values)}{take}"
    (tools / "helm").write_text(HELM.format(helm=helm, values=values))
    (tools / "helm").chmod(0o755)
    kubeconfig = tmp_path / "kubeconfig"
    kubeconfig.write_text(cluster.kubeconfig.read_text())
    kubeconfig.chmod(0o600)
    environment = cluster.environment | {
        "KUBECONFIG": str(kubeconfig),
        "PATH": f"{tools}:{Path(sys.executable).parent}:{cluster.environment['PATH']}",
    }
    run_block(f"kubectl config set-context --current --namespace={namespace.name}", environment, tmp_path)
    yield environment
    cluster.run(helm, "uninstall", "gala", "-n", "gala-system", "--ignore-not-found", "--wait", check=False)
    cluster.kubectl("delete", "namespace", "gala-system", "--ignore-not-found", "--wait=false")


@pytest.mark.timeout(1500, func_only=True)
@pytest.mark.parametrize("namespace", ["default"], indirect=True)
def test_the_readme_and_the_handbook_lead_from_installation_to_a_fetched_model(environment, namespace, tmp_path):
    folder = make_checkout(tmp_path / "readme")
    (block,) = (block for block in blocks("README.md", ".*") if "helm install" in block)
    run_block(re.sub(r"(?m)^docker .*\n", "", block), environment, folder)
    status = namespace.status("cartpole")
    assert status["state"] == "Succeeded"
    assert status["finalModel"]["meanReturn"] >= 400
    if "gala fetch" not in block:
        (fetch,) = re.findall(r"`(\S*gala fetch cartpole[^`]*)`", (PROJECT / "README.md").read_text())
        run_block(fetch, environment, folder)
    assert list(folder.glob("*/cartpole/final/model.safetensors"))

    # The handbook applies the same example. The finished run survives the uninstallation and need not train again.
    run_block("helm uninstall gala --namespace gala-system --wait", environment, folder)
    folder = make_checkout(tmp_path / "handbook")
    outputs = {block: run_block(block, environment, folder) for block in blocks("docs/admin/operator.md")}

    assert any(re.search(r"Phase: +Succeeded", output) for block, output in outputs.items() if "helm test" in block)
    (output,) = (output for block, output in outputs.items() if "finalModel" in block)
    model = json.loads(output[output.index("{") :])
    assert model["meanReturn"] >= 400
    assert model["averaged"] == [0, 1, 2]
    assert model["globalSteps"] >= 100_000
    assert (folder / "runs/cartpole/final/model.safetensors").exists()
    namespace.wait_gone("cartpole")


@pytest.mark.timeout(850, func_only=True)
def test_the_documented_make_commands_start_a_node_train_a_ring_and_clean_up(cluster, tmp_path):
    if not cluster.node:
        pytest.skip("starts a second node")
    (block,) = {block for page in ("README.md", "tests/README.md") for block in blocks(page) if "cluster-up" in block}
    state = tmp_path / "state"
    environment = {name: value for name, value in os.environ.items() if name != "KUBECONFIG"}
    environment |= {"GALA_STATE": str(state), "GALA_API_PORT": str(api_port(0)), "VENV": sys.prefix}
    try:
        output = run_block(block, environment, PROJECT)
    finally:
        subprocess.run(["make", "cluster-down"], env=environment, cwd=PROJECT, check=True, capture_output=True)
    assert "cartpole" in output
    assert not state.exists()
