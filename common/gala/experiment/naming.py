"""Deterministic names for an experiment's runs: the same levels always give the same name."""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Mapping, Sequence
from typing import Any, Final

from gala.formats.experiment_index import Level
from gala.names import MAX_RUN_NAME

_ABBREVIATIONS: Final = {"seed": "s", "learners": "l", "simulators": "b", "totalSimulators": "n"}
"""Prefixes for numeric levels, which would otherwise not show which factor they belong to."""
_DIGEST_LENGTH: Final = 8


def slug(level: Level, *, versions: bool = False) -> str:
    """Convert a level to lower-case letters, digits and inner dashes.

    ALE/Pong-v5 becomes `pong`, 7e-4 becomes `0-0007` and -1 becomes `m1`.

    Args:
        versions: keep an environment's version, as in `pong-v5`.
    """
    text = f"{level:g}" if isinstance(level, float) else str(level)
    if not isinstance(level, str):
        text = re.sub("^-", "m", text)
    text = re.sub(r"^(?:[\w.]+:)?(?:[\w.:-]+/)?([A-Za-z].*)(-v\d+)$", r"\1\2" if versions else r"\1", text)
    return re.sub(r"[^a-z0-9]+", "-", text.lower()).strip("-")


def run_name(folder: str, levels: Mapping[str, Level], *, versions: bool = False) -> str:
    """Return a run's name: a DNS label of at most 50 characters that starts with the experiment's name.

    A longer name is truncated and ends with a digest of all levels.
    """
    parts = [
        ("" if isinstance(level, str) else _ABBREVIATIONS.get(factor, "")) + slug(level, versions=versions)
        for factor, level in levels.items()
    ]
    name = "-".join([folder, *(part for part in parts if part)])
    return name if len(name) <= MAX_RUN_NAME else append_digest(name, levels)


def run_names(folder: str, combinations: Sequence[Mapping[str, Level]]) -> list[str]:
    """Return a unique name for each combination.

    If names collide, the first combination keeps the plain name, so that appending levels never renames existing runs.
    The others are distinguished by their environment's version, or else by a digest.
    """
    found: dict[str, None] = {}
    for levels in combinations:
        plain = run_name(folder, levels)
        free = (name for name in (plain, run_name(folder, levels, versions=True)) if name not in found)
        found[next(free, append_digest(plain, levels))] = None
    return list(found)


def append_digest(name: str, levels: Mapping[str, Level]) -> str:
    """Return `name`, truncated to fit, followed by a digest of the levels."""
    text = json.dumps(dict(levels), sort_keys=True)
    digest = hashlib.sha256(text.encode()).hexdigest()[:_DIGEST_LENGTH]
    return f"{name[: MAX_RUN_NAME - _DIGEST_LENGTH - 1].rstrip('-')}-{digest}"


def storage_uri(base: str, experiment: str, spec: Mapping[str, Any]) -> str:
    """Return `spec.storage.uri` for one run of an experiment: `<base>/<experiment>/<digest of the run's spec>`.

    A run keeps its name when its definition changes, and would otherwise resume what the old definition has stored.
    """
    defining = {key: value for key, value in spec.items() if key not in ("runPolicy", "storage")}
    digest = hashlib.sha256(json.dumps(defining, sort_keys=True).encode()).hexdigest()[:_DIGEST_LENGTH]
    return f"{base.rstrip('/')}/{experiment}/{digest}"
