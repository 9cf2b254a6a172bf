"""The labels of a GalaRun that all its objects get, so that policies and cost reports can find them."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

_NOT_SHARED: Final = re.compile(
    r"app|name|component|release|chart|heritage"
    r"|(?!app\.kubernetes\.io/(part-of|version)$)"
    r"(.*[.-])?(kubernetes\.io|k8s\.io|gala\.dev|argoproj\.io|fluxcd\.io|helm\.sh|k14s\.io|cattle\.io)/.*"
)
"""Keys by which Services usually select their pods, and those by which a tool would take an object for its own."""


def select_shared_labels(labels: Mapping[str, Any]) -> dict[str, str]:
    """Return those of a run's `metadata.labels` that its objects get."""
    return {key: value for key, value in labels.items() if isinstance(value, str) and not _NOT_SHARED.fullmatch(key)}


def build_recommended_labels(run_name: str, component: str) -> dict[str, str]:
    """Return those of Kubernetes' recommended labels that GALA sets itself."""
    values = {"name": "gala", "instance": run_name, "component": component, "managed-by": "gala-operator"}
    return {f"app.kubernetes.io/{key}": value for key, value in values.items()}
