"""Progress records in the format of `metrics.jsonl`, for benchmark programs that are not learners."""

from __future__ import annotations

import json
import time
from pathlib import Path
from typing import Final

PERIOD_SECONDS: Final = 1.0


class Recorder:
    """Writes a program's step count once a second."""

    def __init__(self, file: Path) -> None:
        """Open `file` for appending, creating it if necessary."""
        self._file = file.open("a", buffering=1)
        self._next = 0.0

    def record(self, steps: int, **more: float | None) -> None:
        """Record the total step count, unless the last record is under `PERIOD_SECONDS` old. Call it often."""
        now = time.monotonic()
        if now >= self._next:
            self._next = now + PERIOD_SECONDS
            record = {"kind": "train", "time": time.time(), "steps": steps, "globalSteps": steps, **more}
            self._file.write(json.dumps(record) + "\n")
