"""The guide's local pages run in order, and their claims about the results hold. tests/cluster has its cluster page."""

import json
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
import yaml
from jupyter_client.manager import start_new_kernel

import guide
from gala import spec
from gala.cli.init import find_templates
from gala.run_folder.rundir import read_last_train_record
from run_documents import lasting

USE_FORK_SERVER = f"""
import sys
sys.path.append({str(guide.PROJECT / "tests/support")!r})
import fork_server
_forks = fork_server.ForkServer().installed()
_forks.__enter__()
"""


def test_the_images_have_the_tag_that_the_chart_asks_for():
    chart = (guide.PROJECT / "charts/gala-operator/Chart.yaml").read_text()
    tags = set(re.findall(r"/gala-\w+:(\S+)", guide.PAGES["cluster"]))
    assert tags == set(re.findall(r'appVersion: "?([\w.]+)', chart))


def test_the_fragments_of_files_are_valid_and_the_first_is_the_template():
    blocks = [yaml.safe_load(block) for page in guide.PAGES for _, block in guide.list_blocks(page, "yaml")]
    assert blocks[0] == yaml.safe_load(find_templates()["cartpole"].read_text())
    assert len(blocks) > 5
    for block in blocks:
        spec.parse(lasting("fragment", **block["spec"]))


@pytest.fixture
def follow(tmp_path, monkeypatch, request):
    """A function that runs a page in the reader's shell and notebook, and returns what each block has printed.

    With the parameter `short`, the runs are shortened and their processes are forks of the tests' server.
    """
    is_short = getattr(request, "param", None) == "short"
    edit = guide.shorten if is_short else str
    monkeypatch.chdir(folder := guide.write_folder(tmp_path, edit))
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    monkeypatch.delenv("PYTHONSAFEPATH", raising=False)  # a script imports its neighbours
    for variable in ("IPYTHONDIR", "JUPYTER_RUNTIME_DIR", "JUPYTER_DATA_DIR"):
        monkeypatch.setenv(variable, str(tmp_path / "jupyter"))
    monkeypatch.setenv("MINARI_DATASETS_PATH", str(tmp_path / "minari"))
    manager, client = start_new_kernel(cwd=folder, startup_timeout=120)

    def execute(*command):
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        assert done.returncode == 0, f"{command}\n{done.stdout}{done.stderr}"
        return done.stdout

    def run(language, block):
        if language == "bash":
            if is_short and re.fullmatch(r"(gala [\w ./=-]+\n)+", block):  # a shell would not use the fork server
                return "".join(execute(sys.executable, "-P", "-m", *shlex.split(line)) for line in block.splitlines())
            return execute("bash", "-ec", block)
        messages = []
        reply = client.execute_interactive(block, output_hook=messages.append, timeout=600)["content"]
        assert reply["status"] == "ok", (block, reply)
        return "".join(each["content"].get("text", "") for each in messages if each["content"].get("name") == "stdout")

    if is_short:
        run("python", USE_FORK_SERVER)
    yield lambda page: [run(language, edit(block)) for language, block in guide.list_blocks(page, "python", "bash")]
    client.stop_channels()
    manager.shutdown_kernel(now=True)


def read_result(output):
    return output.splitlines()[-1]


@pytest.mark.processes
@pytest.mark.timeout(900)
@pytest.mark.parametrize("follow", ["short"], indirect=True)
def test_every_block_of_the_local_pages_works_with_short_runs(follow):
    printed = {page: "".join(follow(page)) for page in guide.PAGES if page != "cluster"}
    assert "my own exception" in printed["debug"]
    assert re.search("SIGABRT|signal 6", printed["simulators"])
    assert len(list(Path("runs/rates").glob("rates-*/final/card.json"))) == 4
    assert Path("chase.onnx").is_file()


@pytest.mark.processes
@pytest.mark.learning
@pytest.mark.fresh_interpreters
@pytest.mark.timeout(1800)
def test_a_reader_follows_the_local_pages(follow):
    trained, played, template, compared = follow("start")
    alone, ring = map(float, read_result(compared).split())
    assert alone < -350 < ring
    assert min(float(read_result(trained).split()[0]), float(read_result(played))) > 100  # random actions score 22
    assert json.loads(Path("runs/cartpole/final/card.json").read_text())["evaluation"]["greedy"]["meanReturn"] > 100
    assert not re.search(r"notice: spec\.(algorithm|totalSteps)", trained + template)
    follow("stable-baselines3")

    chased, aimed = map(read_result, follow("environment"))
    assert float(chased) >= 0.7
    assert re.search(r"'bow': np.int64\(1\), 'angle': array\(\[-", aimed), aimed
    loss, _, score = follow("network")
    assert (float(read_result(loss)) < 0.5, float(read_result(score)) > 0.4) == (True, True)

    assert "my own exception" in follow("debug")[-1]
    report = Path("runs/chase/report.html").read_text().replace("&#x27;", "'")
    table = guide.PAGES["debug"].partition("## Tuning")[0]
    assert [name in report for name in re.findall(r"^\| ([A-Z].*?) \|", table, re.MULTILINE)] == [True] * 4
    record = read_last_train_record(Path("runs/chase/learner-0/metrics.jsonl"))
    assert (record["meanReturn"] < 0, record["successRate"] < 0.8) == (True, True)
    assert (record["approxKl"] < 0.005, record["clipFraction"] < 0.03) == (True, True)
    assert json.loads(Path("runs/faster/final/card.json").read_text())["evaluation"]["sampled"]["meanReturn"] > 0.5

    (crashed,) = follow("simulators")
    assert "SIGABRT" in crashed or "signal 6" in crashed
    compared, in_a_storm, played = follow("control")
    assert (read_result(compared), 0.65 < float(read_result(played)) < 0.79) == ("better", True), (compared, played)
    assert re.search(r"level at most 0.95: .* controller worst .*, broken in [1-9]", in_a_storm), in_a_storm
    swept, listed = follow("sweep")
    assert re.findall(r"^  (\d) +hyperparameters.learningRate .* ± .* 4 +\w", swept, re.MULTILINE) == ["1", "2"], swept
    scores = sorted(float(line.split()[1]) for line in listed.splitlines())
    assert (len(scores), scores[3] + 0.3 < scores[4]) == (8, True), listed  # the sweep has a winner
    played, _, _, exported = follow("model")
    assert (played.startswith("arrived after"), exported) == (True, "0\n")
