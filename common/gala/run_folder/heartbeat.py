"""Shows a run's launcher to other machines, which may not see its lock: flock can be local to a node, as on GPFS.

    runs/<name>/.launcher-<host>   touched every `BEAT_SECONDS`; holds the id of its Slurm job, if any

A launcher creates its file before it looks for others, so of two that start together at least one sees the other.
"""

from __future__ import annotations

import contextlib
import os
import socket
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final
from urllib.parse import quote, unquote

from gala import names
from gala.support import slurm_commands

BEAT_SECONDS: Final = 2.0
LIVE_SECONDS: Final = 60.0
"""A launcher whose file is older counts as killed."""
MIN_WATCH_SECONDS: Final = 2.5 * BEAT_SECONDS
"""Even an older file is watched for this long before its run is taken, since the machines' clocks may differ."""


def find_file(folder: Path) -> Path:
    """Return the file of this machine's launcher."""
    return folder / f"{names.HEARTBEAT_PREFIX}{quote(socket.gethostname(), safe='')}"


def start(file: Path) -> threading.Event:
    """Create the file, and touch it until the returned event is set or the file is removed. Raises: OSError."""
    file.write_text(os.environ.get("SLURM_JOB_ID", ""), encoding="utf-8")
    stopped = threading.Event()

    def beat() -> None:
        while not stopped.wait(BEAT_SECONDS):
            try:
                os.utime(file)
            except FileNotFoundError:
                return
            except OSError:  # the file server may recover
                continue

    threading.Thread(target=beat, name="heartbeat", daemon=True).start()
    return stopped


def list_others(own: Path) -> list[Path]:
    """Return the files of other machines' launchers beside `own`, also of killed ones."""
    return [file for file in own.parent.glob(f"{names.HEARTBEAT_PREFIX}*") if file != own]


def is_recent(file: Path) -> bool:
    """Return whether the launcher is live, or was until `LIVE_SECONDS` ago."""
    return abs(time.time() - _read(file)[0]) < LIVE_SECONDS


def is_beating(file: Path, report: Callable[[str], None] = lambda line: None) -> bool:
    """Return whether the launcher is live. It waits for its next beat, and for `LIVE_SECONDS` if it was just killed."""
    (last, job), notice_time = _read(file), time.monotonic() + 3 * BEAT_SECONDS
    watch_end = time.monotonic() + MIN_WATCH_SECONDS
    while is_recent(file) or (last and time.monotonic() < watch_end):
        if _read(file)[0] not in (last, 0):
            return True
        if time.monotonic() > notice_time:
            notice_time = float("inf")
            report(f"waiting up to {LIVE_SECONDS:g} s to see whether the launcher {describe(file)} has ended")
        time.sleep(BEAT_SECONDS / 10)  # a shared file system sends no notifications
    return bool(job) and slurm_commands.is_paused(job)


def describe(file: Path) -> str:
    """Return where the launcher is, such as `on node3 in Slurm job 17`."""
    job = _read(file)[1]
    return f"on {unquote(file.name.removeprefix(names.HEARTBEAT_PREFIX))}{f' in Slurm job {job}' if job else ''}"


def _read(file: Path) -> tuple[float, str]:
    """Return the Unix time of the last beat, and the job; 0 if the file is gone."""
    with contextlib.suppress(OSError), file.open(encoding="utf-8", errors="replace") as opened:
        return os.fstat(opened.fileno()).st_mtime, opened.read(20)  # NFS revalidates a file when it is opened
    return 0, ""
