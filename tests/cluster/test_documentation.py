"""One walk through the cluster's manual: README.md, and the `bash` blocks of the guide's page and of the handbook.

On the tests' node it starts from an empty cluster, without the CRD, in the namespace `default`. The README and the
guide install the operator with the same command, which runs once. Their images are not built: a wrapper around `helm`
adds the values that select this checkout's, as node/deploy.sh does.
"""

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

import guide
from live_cluster import Namespace, restricted_pod
from local_cluster import api_port

PROJECT = Path(__file__).parents[2]
HELM = """#!/bin/sh
case "$1" in
install|upgrade) exec {helm} "$@" {values} ;;
*) exec {helm} "$@" ;;
esac
"""
STRANGER = """
import ssl, sys, urllib.error, urllib.request
for scheme in ("http", "https"):
    try:
        urllib.request.urlopen(f"{scheme}://{sys.argv[1]}/live", context=ssl._create_unverified_context(), timeout=60)
    except urllib.error.HTTPError as error:
        print(error.code)
"""
"""Asks a learner for its files without a token, and prints the status of each refusal."""


def blocks(document: str, language: str = "bash") -> list[str]:
    """Return the document's code blocks whose language matches the pattern `language`."""
    found = re.findall(r"^```(\w*)\n(.*?)^```", (PROJECT / document).read_text(), re.MULTILINE | re.DOTALL)
    return [block for name, block in found if re.fullmatch(language, name)]


def run_block(block: str, environment: dict[str, str], folder: Path) -> str:
    """Run commands as at a prompt, but fail at the first one that fails. Return their output."""
    command = ["bash", "-euo", "pipefail", "-c", block]
    done = subprocess.run(command, env=environment, cwd=folder, capture_output=True, text=True, timeout=850)
    assert done.returncode == 0, f"{block}\nexited with {done.returncode}: {done.stdout}{done.stderr}"
    return done.stdout


def split_installation(block: str) -> tuple[list[str], str]:
    """Return the words of a block's `helm install`, as given in a checkout, and the commands after it."""
    command, _, rest = block[block.index("helm install") :].replace("\\\n", "").partition("\n")
    return command.replace("../gala-rl/", "").replace("$REGISTRY", "REGISTRY").split(), rest


def shrink(text: str) -> str:
    """Return a file whose run is short and has one pod: with two learners for the guide, and one for the example."""
    text = guide.shorten(text).replace("learners: 3", "learners: 1")
    return text.replace("learners: 8", "learners: 2").replace("learnersPerPod: 4", "learnersPerPod: 2")


def make_checkout(folder: Path, edit: Callable[[str], str]) -> Path:
    """Create a folder with the files of a checkout that the commands use."""
    folder.mkdir()
    (folder / "charts").symlink_to(PROJECT / "charts")
    example = shutil.copytree(PROJECT / "examples", folder / "examples") / "cluster/cartpole.yaml"
    example.write_text(edit(example.read_text()))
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
        "REGISTRY": "registry.example.com/you",
        "XDG_CACHE_HOME": str(tmp_path / "cache"),
    }
    environment.pop("PYTHONSAFEPATH", None)  # play.py imports its neighbour
    if cluster.node:  # an earlier walk may have just deleted them
        cluster.kubectl("delete", "namespace", "gala-system", "tutorial", "--ignore-not-found", "--timeout=200s")
    else:
        assert not cluster.kubectl("get", "namespace", "tutorial", "--ignore-not-found"), "the walk would delete it"
    run_block(f"kubectl config set-context --current --namespace={namespace.name}", environment, tmp_path)
    yield environment
    cluster.run(helm, "uninstall", "gala", "-n", "gala-system", "--ignore-not-found", "--wait", check=False)
    cluster.kubectl("delete", "namespace", "gala-system", "tutorial", "--ignore-not-found", "--wait=false")


def follow_guide(commands, environment, folder, cluster, is_whole):
    learners, output = 8 if is_whole else 2, ""
    for block in commands:
        try:
            output += run_block(block, environment, folder)
        except AssertionError as error:
            error.add_note(output + Namespace(cluster, "tutorial").report())
            raise
        if "gala submit" in block:
            pods = cluster.kubectl("get", "pods", "-n", "tutorial", "-l", "gala.dev/rank", "-o", "name")
            assert len(pods.split()) == (2 if is_whole else 1), output
            logs = cluster.kubectl("logs", "-n", "tutorial", "-l", "gala.dev/rank", "--tail=-1")
            assert f"[learner {learners - 1}]" in logs
            assert "without a certificate" not in logs
    run = folder / "runs/chase-8"
    assert len(list(run.glob("learner-*/metrics.jsonl"))) == learners, output
    assert (run / "report.html").is_file()
    if is_whole:
        assert json.loads((run / "final/card.json").read_text())["evaluation"]["greedy"]["meanReturn"] >= 0.5
        assert re.search(r"^arrived after \d+ steps$", output, re.MULTILINE)


def interrupt(namespace):
    """The README's run refuses a stranger, and resumes after a suspension and after the loss of its only pod."""

    def wait_steps(least):
        namespace.wait("galaruns", "cartpole", lambda run: run["status"].get("steps", 0) > least, what="more steps")
        return namespace.status("cartpole")["steps"]

    def wait_resumed(pod, least):
        pod = namespace.wait_replaced("cartpole-0", pod["metadata"]["uid"])
        start = namespace.start_event("cartpole-0")
        assert (start["event"], start["globalSteps"] >= least) == ("resumed", True), start
        return pod, start["globalSteps"]

    namespace.wait_state("cartpole", "Running")
    pod = namespace.get("pods", "cartpole-0")
    command = ("python", "-c", STRANGER, f"{pod['status']['podIP']}:7071")
    namespace.apply(restricted_pod("stranger", namespace.cluster.operator_image, *command))
    namespace.wait("pods", "stranger", lambda found: found["status"]["phase"] in ("Succeeded", "Failed"))
    assert namespace.kubectl("logs", "stranger").split() == ["401", "401"]

    steps = wait_steps(0)
    namespace.patch("cartpole", runPolicy={"suspend": True})
    namespace.wait_state("cartpole", "Suspended")
    assert not namespace.pods("cartpole")
    namespace.patch("cartpole", runPolicy={"suspend": False})
    pod, saved = wait_resumed(pod, steps)

    namespace.kubectl("delete", "pods", "--selector=gala.dev/run=cartpole", "--grace-period=1", "--wait=false")
    wait_resumed(pod, saved)
    namespace.patch("cartpole", totalSteps=max(2000, saved))


def follow_readme(block, environment, folder, namespace, is_whole):
    submission, wait, rest = block.partition("kubectl wait")
    run_block(submission, environment, folder)
    if not is_whole:
        interrupt(namespace)
    run_block(wait + rest, environment, folder)
    assert namespace.status("cartpole")["state"] == "Succeeded"
    assert list(folder.glob("*/cartpole/final/model.safetensors"))


def follow_handbook(commands, environment, folder, is_whole):
    outputs = {block: run_block(block, environment, folder) for block in commands}
    assert any(re.search(r"Phase: +Succeeded", output) for block, output in outputs.items() if "helm test" in block)
    (output,) = (output for block, output in outputs.items() if "finalModel" in block)
    model = json.loads(output[output.index("{") :])
    assert model["meanReturn"] >= (400 if is_whole else 1)
    assert model["averaged"] == ([0, 1, 2] if is_whole else [0])
    assert model["globalSteps"] >= (100_000 if is_whole else 2000)
    assert (folder / "runs/cartpole/final/model.safetensors").exists()


@pytest.mark.timeout(1700, func_only=True)
@pytest.mark.parametrize("is_whole", [False, True], ids=["short", "whole"])
@pytest.mark.parametrize("namespace", ["default"], indirect=True)
def test_the_manual_leads_from_an_empty_cluster_to_fetched_models(environment, namespace, tmp_path, is_whole):
    edit = str if is_whole else shrink
    installation, *tutorial = (block for _, block in guide.list_blocks("cluster", "bash"))
    (readme,) = (block for block in blocks("README.md", ".*") if "helm install" in block)
    words, readme = split_installation(readme)
    assert split_installation(installation) == (words, "")

    folder = guide.write_folder(tmp_path, edit)
    run_block(installation, environment, folder)
    assert not [word for word in words if "security" in word]
    endless = str if is_whole else lambda text: shrink(text).replace("totalSteps: 2000", "totalSteps: 100000000")
    follow_readme(readme, environment, make_checkout(tmp_path / "readme", endless), namespace, is_whole)
    follow_guide(tutorial, environment, folder, namespace.cluster, is_whole)
    # The handbook applies the README's example. That run survives the guide's uninstallation and need not train again.
    # The short one is edited by this, and `kubectl wait` must still return.
    handbook = blocks("docs/admin/operator.md")
    follow_handbook(handbook, environment, make_checkout(tmp_path / "handbook", edit), is_whole)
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
