"""Every field of a GalaRun that a message, a docstring or a page names exists."""

from __future__ import annotations

import ast
import re
from pathlib import Path
from typing import Any

import pytest
import yaml

from gala import crd
from gala.experiment.definition import ExperimentSpec
from gala.support.safe_json import mapping

ROOT = Path(__file__).parents[2]
SOURCES = [ROOT / folder for folder in ("common/gala", "operator/gala_operator", "worker/gala_worker")]
[VERSION] = crd.definition()["spec"]["versions"]
SPEC = VERSION["schema"]["openAPIV3Schema"]["properties"]["spec"]
SECTIONS = {name for name, schema in SPEC["properties"].items() if "properties" in schema.get("items", schema)}
EXPERIMENT_FIELDS = {field.alias or name for name, field in ExperimentSpec.model_fields.items()}
CHART_VALUES = yaml.safe_load((ROOT / "charts/gala-operator/values.yaml").read_text())
DOTTED = re.compile(r"(?<![\w./{}-])[a-z]\w*(?:(?:\[\w*\])?\.[a-z]\w*)+(?![\w(/-])")
FILE = re.compile(r"\.(py|md|jsonl?|ya?ml|pkl|svg|log|txt|env|safetensors|proto|sh|html)$")
OTHER_NAMES = {
    "checkpoint.dumps",  # Python
    "code.cache_key",
    "code.pack_document",
    "policy.actions",
    "evaluation.greedy.meanReturn",  # in a model's card
    "evaluation.greedy",  # the dashboard's metrics
    "evaluation.sampled",
    "gossip.relativeDisagreement",  # in a train record
    "gossip.stalenessUpdates",
    "spec.nodeName",  # of a Pod
    "spec.serviceAccountName",
}
"""Names that only look like fields."""


def exists(schema: dict[str, Any], parts: list[str]) -> bool:
    schema = schema.get("items", schema)
    if not parts:
        return True
    if "properties" not in schema:
        return schema.get("type", "object") == "object"
    return parts[0] in schema["properties"] and exists(schema["properties"][parts[0]], parts[1:])


def is_something_else(name: str) -> bool:
    """Return whether a name is that of a file, a module or a value of the chart."""
    parts = name.split(".")
    is_module = any(source.joinpath(*parts).with_suffix(".py").is_file() for source in SOURCES)
    is_value = parts[-1] in mapping(CHART_VALUES, *parts[:-1])
    return is_module or is_value or name in OTHER_NAMES or bool(FILE.search(name))


def find_unknown(text: str) -> list[str]:
    """Return the unknown fields among the names that begin with `spec` or with a section of it."""
    unknown = []
    for name in DOTTED.findall(text):
        first, *parts = re.sub(r"\[\w*\]", "", name).replace("spec.base.", "spec.").split(".")
        if first in SECTIONS:
            parts.insert(0, first)
        elif first != "spec" or parts[0] in EXPERIMENT_FIELDS:
            continue
        if not exists(SPEC, parts) and not is_something_else(name):
            unknown.append(name)
    return unknown


def read_prose(file: Path) -> str:
    """Return the strings of a Python file, or all of another."""
    if file.suffix != ".py":
        return file.read_text()
    constants = (node.value for node in ast.walk(ast.parse(file.read_bytes())) if isinstance(node, ast.Constant))
    return "\n".join(value for value in constants if isinstance(value, str))


def test_the_search_tells_wrong_fields_from_right_ones():
    wrong = [
        "worker.runtimeClassName",
        "spec.learner",
        "spec.worker.env[0].nam",
        "spec.base.gossip.mixin",
        "spec.seed.a",
    ]
    right = ["worker.podTemplate.spec.runtimeClassName", "spec.environment.kwargs.any", "worker.image.tag", "worker.py"]
    assert find_unknown(" ".join(f"set `{name}`." for name in (*wrong, *right))) == wrong


@pytest.mark.slow
@pytest.mark.parametrize(
    "pattern",
    [
        *(f"{source.relative_to(ROOT)}/**/*.py" for source in SOURCES),
        "README.md",
        "CONTRIBUTING.md",
        "docs/**/*.md",
        "charts/*/README.md",
        "charts/*/templates/NOTES.txt",
        "examples/**/*.yaml",
        "examples/*.py",
    ],
)
def test_every_named_field_exists(pattern: str):
    files = list(ROOT.glob(pattern))
    assert files
    assert not {str(file.relative_to(ROOT)): found for file in files if (found := find_unknown(read_prose(file)))}
