"""The labels of a GalaRun that all its objects get, so that policies and cost reports can find them."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

_NOT_SHARED: Final = re.compile(
    r"app|name|component|release|chart|heritage"
    r"|(.*[.-])?(kubernetes\.io|k8s\.io|gala\.dev|argoproj\.io|fluxcd\.io|helm\.sh|k14s\.io|cattle\.io)/.*"
)
"""Keys by which Services usually select their pods, and those by which a tool would take an object for its own."""


def select_shared_labels(labels: Mapping[str, Any]) -> dict[str, str]:
    """Return those of a run's `metadata.labels` that its objects get."""
    return {key: value for key, value in labels.items() if isinstance(value, str) and not _NOT_SHARED.fullmatch(key)}
