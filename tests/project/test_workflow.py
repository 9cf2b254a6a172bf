"""The GitHub workflow: actionlint accepts it, and its release builds and publishes what belongs together.

The steps run with the real pip and helm. The commands that would publish only record their arguments.
"""

import os
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
import yaml

import conda_forge

ROOT = Path(__file__).parents[2]
WORKFLOW = ROOT / ".github/workflows/ci.yaml"
JOBS = yaml.safe_load(WORKFLOW.read_text())["jobs"]
SCRIPTS = {step["name"]: step["run"] for step in JOBS["release"]["steps"] if "run" in step}
VERSION = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
READ_VERSION = "Read the version and its changes"
RECORDER = '#!/bin/sh\necho "${0##*/} $*" >> "$RUNNER_TEMP/calls"\n'


class Runner:
    """Runs steps of the release in a checkout, with the variables that GitHub sets for a tag."""

    def __init__(self, folder):
        self.checkout, self.temporary, self.tools = (folder / name for name in ("checkout", "temp", "bin"))
        for each in (self.checkout, self.temporary, self.tools):
            each.mkdir()
        for file in ("pyproject.toml", "CHANGELOG.md", "README.md", "LICENSE"):
            shutil.copy(ROOT / file, self.checkout)
        for program in ("docker", "gh", "helm"):
            (self.tools / program).write_text(RECORDER)
            (self.tools / program).chmod(0o755)
        self.exported = folder / "variables"
        self.exported.touch()

    def run(self, step, tag=f"v{VERSION}", helm=None):
        """Run a step, with the recording helm unless `helm` is the path of a real one."""
        path = [*([helm.parent] if helm else []), self.tools, Path(sys.executable).parent, os.environ["PATH"]]
        variables = dict(line.split("=", 1) for line in self.exported.read_text().splitlines())
        variables |= {"PATH": ":".join(map(str, path)), "RUNNER_TEMP": self.temporary, "GITHUB_ENV": self.exported}
        variables |= {"GITHUB_REF_NAME": tag, "GITHUB_REPOSITORY": "Some-Lab/GALA", "GITHUB_SHA": "abc"}
        variables |= {"GITHUB_SERVER_URL": "https://github.example", "PIP_NO_CACHE_DIR": "1"}
        command = ["bash", "-eo", "pipefail", "-c", SCRIPTS[step]]
        return subprocess.run(command, cwd=self.checkout, env=os.environ | variables, capture_output=True, text=True)


@pytest.fixture
def runner(tmp_path):
    return Runner(tmp_path)


def test_actionlint_accepts_the_workflow(conda):
    done = subprocess.run([conda(conda_forge.install_actionlint), WORKFLOW], capture_output=True, text=True)
    assert (done.returncode, done.stdout) == (0, "")


def test_only_a_tested_tag_gets_the_right_to_publish():
    assert (JOBS["release"]["if"], JOBS["release"]["needs"]) == ("github.ref_type == 'tag'", "test")
    assert yaml.safe_load(WORKFLOW.read_text())["permissions"] == {"contents": "read"}
    assert [name for name, job in JOBS.items() if "permissions" in job] == ["release"]


def test_the_tests_are_make_targets():
    scripts = "\n".join(step.get("run", "") for step in JOBS["test"]["steps"])
    targets = set(" ".join(re.findall(r"^make (.*)", scripts, re.MULTILINE)).split())
    assert {"check", "test-local"} <= targets <= set(re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.M))


def test_a_tag_of_another_version_is_refused(runner):
    done = runner.run(READ_VERSION, tag="v9.9.9")
    assert (done.returncode, f"must be v{VERSION}" in done.stdout) == (1, True)


def test_a_version_without_a_changelog_is_refused(runner):
    (runner.checkout / "CHANGELOG.md").write_text("# Changelog\n\n## 0.0.1\n\n- The first.\n")
    done = runner.run(READ_VERSION)
    assert (done.returncode, f"## {VERSION}" in done.stdout) == (1, True)


def test_the_published_chart_names_the_published_images(runner, helm):
    for folder in ("common", "operator", "worker", "examples", "charts"):
        shutil.copytree(ROOT / folder, runner.checkout / folder, ignore=shutil.ignore_patterns("__pycache__"))
    building = (READ_VERSION, "Build the wheel", "Package the chart")
    for step in (*building, "Publish the images", "Publish the chart", "Publish the release"):
        done = runner.run(step, helm=helm if step in building else None)
        assert done.returncode == 0, done.stdout + done.stderr
    _, *builds, push, release = (runner.temporary / "calls").read_text().splitlines()

    registry, chart = "ghcr.io/some-lab/gala", f"dist/gala-operator-{VERSION}.tgz"
    images = {target: f"{registry}/gala-{target}:{VERSION}" for target in ("operator", "worker")}
    for build, (target, image) in zip(builds, images.items(), strict=True):
        assert f"--target {target} --tag {image} --provenance=mode=max --sbom=true --push" in build
    rendered = subprocess.check_output([helm, "template", "gala", runner.checkout / chart], text=True)
    assert set(re.findall(r"ghcr\.io[^\"\s]*", rendered)) == set(images.values())
    assert "registry.invalid" not in rendered
    assert push == f"helm push {chart} oci://{registry}/charts"

    assert {f"v{VERSION}", chart, f"dist/gala_rl-{VERSION}-py3-none-any.whl"} <= set(release.split())
    section = (ROOT / "CHANGELOG.md").read_text().partition(f"\n## {VERSION}\n")[2].partition("\n## ")[0]
    assert section
    assert (runner.temporary / "notes.md").read_text() == section + "\n"
