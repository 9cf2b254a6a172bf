"""The examples of examples/ci, in a user's own repository and against the fake API server."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

import conda_forge
from user_project import write_document, write_files

EXAMPLES = Path(__file__).parents[2] / "examples" / "ci"
WORKFLOW = EXAMPLES / "github-actions.yaml"


def run_script(script, folder, variables):
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    environment = os.environ | {"PATH": path} | variables
    return subprocess.run(["bash", "-ec", script], cwd=folder, env=environment, capture_output=True, text=True)


def test_actionlint_accepts_the_workflow(conda, tmp_path):
    actionlint = conda(conda_forge.install_actionlint)
    done = subprocess.run([actionlint, WORKFLOW], capture_output=True, text=True)
    assert (done.returncode, done.stdout) == (0, "")
    (tmp_path / "typo.yaml").write_text(WORKFLOW.read_text().replace("steps.keep", "steps.kept"))
    assert subprocess.run([actionlint, tmp_path / "typo.yaml"], capture_output=True).returncode == 1


@pytest.mark.processes
def test_the_workflow_ships_the_repositorys_code_and_reports_the_run(cluster, tmp_path):
    repository = write_files(tmp_path / "repository", {"maze.py": ""})
    write_document(repository)
    [job] = yaml.safe_load(WORKFLOW.read_text())["jobs"].values()
    scripts = {step["name"]: step["run"] for step in job["steps"] if "run" in step}
    variables = {name: re.sub(r"\$\{\{.*?\}\}", "7", value) for name, value in job["env"].items()}
    variables |= {name: str(tmp_path / name) for name in ("GITHUB_ENV", "GITHUB_STEP_SUMMARY")}

    unset = run_script(scripts["Install the command line"], repository, {"GALA_SOURCE": ""})
    assert (unset.returncode != 0, "set the repository variable" in unset.stderr) == (True, True)

    secret = {"CONFIG": Path(os.environ["KUBECONFIG"]).read_text(), "RUNNER_TEMP": str(repository.parent / "temp")}
    Path(secret["RUNNER_TEMP"]).mkdir()
    assert run_script(scripts["Log in to the cluster"], repository, variables | secret).returncode == 0
    variables |= dict([Path(variables["GITHUB_ENV"]).read_text().strip().split("=")])

    failed = cluster.condition("Failed", "True", "DeadlineExceeded")
    cluster.scripts["nightly-7-7"] = [cluster.status("Failed", conditions=[failed])]
    done = run_script(scripts["Train"], repository, variables)
    assert done.returncode == 1, done.stderr
    [secret] = cluster.secrets
    assert cluster.runs["default", "nightly-7-7"]["spec"]["code"]["bundle"]["secretName"] == secret
    assert json.loads((repository / "summary.json").read_text())["state"] == "Failed"
    assert "nightly-7-7" in Path(variables["GITHUB_STEP_SUMMARY"]).read_text()
