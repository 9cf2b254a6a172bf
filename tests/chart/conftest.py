"""Fixtures that render the chart with the real helm."""

from __future__ import annotations

import copy
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import yaml

CHART = Path(__file__).parents[2] / "charts" / "gala-operator"
NAMESPACE = "gala-system"
REQUIRED = {"image": {"repository": "registry.example.com/gala-operator"}}
"""The values without which the chart refuses to render."""


@pytest.fixture(scope="session")
def template(helm: Path, tmp_path_factory: pytest.TempPathFactory) -> Callable[..., subprocess.CompletedProcess[str]]:
    """A function that runs `helm template` with values and returns the process, whether it succeeded or not."""

    def run(values: dict[str, Any], *arguments: str, release: str = "gala") -> subprocess.CompletedProcess[str]:
        command = [str(helm), "template", release, str(CHART), "--namespace", NAMESPACE]
        for each in (REQUIRED, values):
            file = tmp_path_factory.mktemp("values") / "values.yaml"
            file.write_text(yaml.safe_dump(each))
            command += ["--values", str(file)]
        return subprocess.run([*command, *arguments], capture_output=True, text=True, check=False)

    return run


@pytest.fixture(scope="session")
def render(template: Callable[..., subprocess.CompletedProcess[str]]) -> Callable[..., list[dict[str, Any]]]:
    """A function that returns the objects which the chart renders. Results are cached, and returned as copies."""
    known: dict[str, list[dict[str, Any]]] = {}

    def run(values: dict[str, Any] | None = None, *arguments: str, release: str = "gala") -> list[dict[str, Any]]:
        key = f"{release} {arguments} {values}"
        if key not in known:
            done = template(values or {}, *arguments, release=release)
            assert done.returncode == 0, done.stderr
            known[key] = [document for document in yaml.load_all(done.stdout, yaml.CSafeLoader) if document]
        return copy.deepcopy(known[key])

    return run
