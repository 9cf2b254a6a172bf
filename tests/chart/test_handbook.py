"""The manual explains every reason, state and metric of the operator."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from gala.crd import status_schema
from gala.crd.status_schema import CONDITIONS, STATES

ROOT = Path(__file__).parents[2]
CODE = ROOT / "operator" / "gala_operator"
STATUS = (ROOT / "docs/reference/status.md").read_text()
EXPLAINED = set(re.findall(r"`(\w+)`", STATUS))
SCHEMA = Path(status_schema.__file__)
REASON = re.compile(r"(?!SIG)[A-Z][A-Za-z]+")  # excludes signal names


def constants(node: ast.AST) -> Iterator[str]:
    for inner in ast.walk(node):
        if isinstance(inner, ast.Constant) and isinstance(inner.value, str) and REASON.fullmatch(inner.value):
            yield inner.value


def reasons() -> set[str]:
    """Return every constant that the code uses as the reason of a condition, an outcome, a stuck pod or an event."""
    found: set[str] = set()
    for path in (*CODE.rglob("*.py"), SCHEMA):
        defines_reasons = path == SCHEMA or "reconcile" in path.relative_to(CODE).parts
        tree = ast.parse(path.read_text())
        for node in ast.walk(tree):
            if isinstance(node, ast.keyword) and node.arg == "reason":
                found |= set(constants(node.value))
            elif isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr == "set":
                found |= {reason for argument in node.args[2:3] for reason in constants(argument)}
            elif isinstance(node, ast.Assign):
                names = {
                    inner.id for target in node.targets for inner in ast.walk(target) if isinstance(inner, ast.Name)
                }
                if "reason" in names:
                    found |= set(constants(node.value))
            elif isinstance(node, ast.AnnAssign) and defines_reasons and node in tree.body:
                values = node.value.values if isinstance(node.value, ast.Dict) else [node.value]
                found |= {reason for value in values if value is not None for reason in constants(value)}
    return found


@pytest.mark.slow
def test_every_reason_is_explained() -> None:
    found = reasons()
    assert {
        "Unschedulable",
        "ErrImagePull",
        "CrashLoopBackOff",
        "InvalidSpec",
        "Forming",
        "ScoreTooLow",
        "LearnerDisrupted",
        "EssentialLearnerAway",
        "Disrupted",
        "GPUUnused",
        "OnVolumeOnly",
        "ResultServedAgain",
        "Misconfigured",
    } <= found, "the search works"
    assert found - EXPLAINED == set()


def test_every_condition_is_explained() -> None:
    assert set(CONDITIONS) <= set(re.findall(r"\w+", " ".join(re.findall(r"^### (.*)", STATUS, re.MULTILINE))))


def test_every_state_is_explained() -> None:
    rows = set(re.findall(r"^\| `(\w+)` \|", STATUS.split("## States", 1)[1].split("\n## ", 1)[0], re.MULTILINE))
    assert rows == set(STATES)


def test_every_metric_of_the_operator_is_explained() -> None:
    text, page = (CODE / "metrics.py").read_text(), (ROOT / "docs/admin/operator.md").read_text()
    for name in set(re.findall(r'"(galarun_\w+)"', text)):
        assert re.search(rf"`{name}(_total)?[`{{]", page), name


def test_the_files_that_the_commands_name_exist() -> None:
    page = (ROOT / "docs/admin/operator.md").read_text()
    paths = re.findall(r"(?:-f|helm (?:install|upgrade) gala) ((?:examples|charts)/\S+)", page)
    assert paths
    for path in paths:
        assert (ROOT / path).exists(), path
