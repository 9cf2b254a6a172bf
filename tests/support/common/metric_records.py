"""Single records of metrics.jsonl, at seconds after `START`."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

START = 1000


def train(second: float, value: float | None, **more: Any) -> dict[str, Any]:
    return {"kind": "train", "time": START + second, "globalSteps": 10 * second, "recentReturn": value, **more}


def event(second: float, name: str, **details: Any) -> dict[str, Any]:
    return {"kind": "event", "time": START + second, "event": name, **details}


def write_learners(folder: Path, *learners: list[dict[str, Any]]) -> Path:
    """Write each learner's records into a run folder, and return it."""
    for rank, records in enumerate(learners):
        (folder / f"learner-{rank}").mkdir(parents=True)
        (folder / f"learner-{rank}/metrics.jsonl").write_text("".join(json.dumps(each) + "\n" for each in records))
    return folder
