"""The logs of failed learners that the operator keeps in a run's status, for `gala logs --previous`."""

from __future__ import annotations

from gala.remote.view import RunView
from gala.run_folder.logs import Crash


def read_crashes(run: RunView) -> list[Crash]:
    """Return `status.crashLogs` by rank, with the results pod last."""
    crashes = [
        Crash(
            rank=entry.rank,
            time=entry.time,
            cause=entry.reason + ("" if entry.exit_code is None else f", exit code {entry.exit_code}"),
            lines=entry.log.splitlines(),
        )
        for entry in run.recorded.crash_logs or ()
    ]
    return sorted(crashes, key=lambda crash: (crash.rank is None, crash.rank or 0))
