"""The logs of failed learners that the operator keeps in a run's status, for `gala logs --previous`."""

from __future__ import annotations

from gala.remote.view import RunView
from gala.run_folder.logs import Crash
from gala.support.safe_json import count, iso_time, items, text


def read_crashes(run: RunView) -> list[Crash]:
    """Return `status.crashLogs` by rank, with the results pod last."""
    crashes = [
        Crash(
            rank=count(entry, "rank"),
            time=iso_time(entry, "time"),
            cause=text(entry, "reason") + ("" if (code := count(entry, "exitCode")) is None else f", exit code {code}"),
            lines=text(entry, "log").splitlines(),
        )
        for entry in items(run.status, "crashLogs")
    ]
    return sorted(crashes, key=lambda crash: (crash.rank is None, crash.rank or 0))
