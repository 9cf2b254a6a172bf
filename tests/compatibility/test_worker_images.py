"""The previous release's workers follow today's plans, and older ones refuse them."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from gala.plan import explain_refusal, plan
from gala.spec import parse

pytestmark = [pytest.mark.slow, pytest.mark.fresh_interpreters]

READER = """
import sys
from gala.errors import SpecError
from gala.plan import RunPlan
try:
    print(RunPlan.from_json(sys.stdin.read()).run_name)
except SpecError as error:
    print(error)
"""


def read_with(release, folder):
    """Return the name that a release reads in a default run's plan, or its error."""
    archive = subprocess.check_output(["git", "archive", release, "common"], cwd=Path(__file__).parents[2])
    subprocess.run(["tar", "-x", "-C", folder], input=archive, check=True)
    document = {"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": "pole"}}
    text = plan(parse(document | {"spec": {"environment": {"id": "CartPole-v1"}}})).to_json()
    variables = os.environ | {"PYTHONPATH": str(folder / "common")}
    return subprocess.check_output([sys.executable, "-c", READER], input=text, env=variables, text=True).strip()


def test_the_previous_release_reads_the_plan(tmp_path):
    assert read_with("04fa3e3d", tmp_path) == "pole"


@pytest.mark.parametrize("release", ["0b7c6418", "f04ae67"])
def test_an_older_release_refuses_it_in_words_that_the_operator_explains(tmp_path, release):
    assert "the worker image is older than 0.8.0" in explain_refusal(read_with(release, tmp_path))
