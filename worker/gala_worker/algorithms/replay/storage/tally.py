"""The number of steps that a learner has made, in a file that is overwritten in place after each of them.

That needs no new space, so it works on a full disk, and the operating system keeps it through a kill. It is lost with
the machine, so the file names the machine's start.
"""

from __future__ import annotations

import os
import weakref
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from gala import names
from gala.formats.worker_status import REPEATED_STEPS, STEPS
from gala.run_folder.rundir import read_last_records, read_last_train_record
from gala.support import cgroups
from gala.support.safe_json import count

FILE: Final = ".steps-made"
_BOOT: Final = Path("/proc/sys/kernel/random/boot_id")


def _identify_boot() -> str:
    return cgroups.read(_BOOT).strip() or "unknown"


class Made(NamedTuple):
    """The steps of a learner's earlier processes."""

    steps: int
    repeated: int
    """`Counters.repeated` in their last `train` record."""
    is_exact: bool
    """Otherwise the last one may have made more."""


def count_made(learner_dir: Path) -> Made:
    """Read the file and the last `train` record, and take the later count."""
    steps, boot, metrics = 0, "", learner_dir / names.METRICS_FILE
    with suppress(OSError, ValueError):
        text, boot = (learner_dir / FILE).read_text().split()
        steps = int(text)
    last, events = read_last_train_record(metrics), (each.get("event") for each in read_last_records(metrics))
    has_stopped = next((it for it in events if it in ("started", "stopped", "finished")), "started") != "started"
    repeated = count(last, REPEATED_STEPS) or 0
    recorded = (count(last, STEPS) or 0) + repeated
    is_exact = (steps >= recorded and boot == _identify_boot()) or (steps <= recorded and has_stopped)
    return Made(max(steps, recorded), repeated, is_exact)


class Tally:
    """Writes one learner's file, and removes it if a write fails."""

    def __init__(self, learner_dir: Path) -> None:
        self._path, self._boot = learner_dir / FILE, _identify_boot()
        self._descriptor: int | None = None

    def write(self, steps: int) -> None:
        """Replace the count."""
        try:
            if self._descriptor is None:
                self._path.parent.mkdir(parents=True, exist_ok=True)
                self._descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o666)
                weakref.finalize(self, os.close, self._descriptor)
            os.pwrite(self._descriptor, f"{steps:20} {self._boot:40}".encode(), 0)
        except OSError:
            with suppress(OSError):
                self._path.unlink()
