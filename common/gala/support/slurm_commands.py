"""Calls of Slurm's commands. They may be missing, as in a container."""

from __future__ import annotations

import functools
import os
import re
import subprocess
from typing import Final

TIMEOUT_SECONDS: Final = 60.0


def is_paused(job: str) -> bool:
    """Return whether Slurm has suspended or stopped a job, whose processes will then go on later."""
    return (_call("squeue", "--noheader", f"--jobs={job}", "--format=%T") or "").strip() in ("SUSPENDED", "STOPPED")


def find_batch_host(job: str) -> str:
    """Return the node that runs a job's script; empty if it is unknown. The id may select further jobs, of an array."""
    rows = (
        line.split() for line in (_call("squeue", "--noheader", f"--jobs={job}", "--format=%A %B") or "").splitlines()
    )
    return next((row[-1] for row in rows if row[:1] == [job]), "")


@functools.cache
def read_restarts(job: str) -> int | None:
    """Return the restart count of this process's job; None if Slurm does not say.

    A requeue raises it at once, so only the first answer counts, and none about a job that is ending.
    """
    fields = rf"^JobId={re.escape(job)} .* JobState=(?:RUNNING|CONFIGURING|SIGNALING) .* Restarts=(\d+) "
    found = re.search(fields, _call("scontrol", "--oneliner", "show", "job", job) or "", re.MULTILINE)
    return int(found[1]) if found else None


def requeue(job: str) -> bool:
    """Requeue the job of this process, unless it has been cancelled. Return False if Slurm refuses."""
    if job == os.environ.get("SLURM_ARRAY_JOB_ID"):  # the id of one element is also that of the whole array
        job += f"_{os.environ.get('SLURM_ARRAY_TASK_ID')}"
    return _call("scontrol", "requeue", "incomplete", job) is not None


def _call(*command: str) -> str | None:
    try:
        done = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, timeout=TIMEOUT_SECONDS, check=True
        )
    except OSError, ValueError, subprocess.SubprocessError:
        return None
    return done.stdout.decode(errors="replace")
