"""final/traces.json: the model's and the controller's steps in two episodes of their comparison.

    {"format": 1, "episodes": [{"role": "median" or "worst", "episode": i, "seed": s, "task": t, "players": PLAYERS}]}
    PLAYERS = {"model": TRACE, "controller": TRACE}
    TRACE = {"return": x, "steps": [n, ...], "observations": SERIES, "actions": SERIES, "info": SERIES}

`episode` is the index in the model's `returns`, and `task` is absent in a run without tasks. SERIES has, by name, a
number or null for each of the `steps`: the observation before action n, that action as the simulator got it, and the
`info` after it. A long episode is thinned evenly, and keeps its last step and those of the extremes of `info`.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from gala import names
from gala.support import atomic, safe_json

FORMAT: Final = 1
PATH: Final = f"{names.FINAL_DIRECTORY}/traces.json"
SHA256: Final = "tracesSha256"
"""The card's key for the file's hash. Without it, or with another, the file is that of an earlier model."""
MAX_POINTS: Final = 300
MAX_SERIES: Final = 16
"""The limit for each of observations, actions and info."""


def write_traces(run_dir: Path, episodes: Sequence[Mapping[str, Any]]) -> str:
    """Write the file, and return its hash."""
    content = json.dumps({"format": FORMAT, "episodes": episodes}, separators=(",", ":")).encode()
    atomic.replace(run_dir / PATH, content)
    return hashlib.sha256(content).hexdigest()


def read_traces(run_dir: Path, card: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Return the `episodes` that belong to this card; none if the file is missing, damaged or outdated."""
    with suppress(OSError):
        content = (run_dir / PATH).read_bytes()
        if hashlib.sha256(content).hexdigest() == card.get(SHA256):
            return safe_json.items(safe_json.json_object(content), "episodes")
    return []
