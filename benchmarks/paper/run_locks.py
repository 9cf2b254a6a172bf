"""How several copies of a study's program, each on its own core, divide the runs among them."""

from __future__ import annotations

import fcntl
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Protocol


class Named(Protocol):
    """A run that is to be made."""

    @property
    def name(self) -> str:
        """The name of the run's folder."""


def lock_due_runs[Run: Named](list_due: Callable[[], Iterable[Run]], output: Path) -> Iterator[Run]:
    """Yield the first due run that no other copy has locked in `output`, and lock it until the next is asked for."""
    output.mkdir(parents=True, exist_ok=True)
    while True:
        for run in list_due():
            with (output / f"{run.name}.lock").open("w") as lock:
                try:
                    fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                except BlockingIOError:
                    continue
                if any(due.name == run.name for due in list_due()):  # another copy may just have ended it
                    yield run
                    break
        else:
            return
