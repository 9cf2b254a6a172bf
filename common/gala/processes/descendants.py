"""The descendants of a process, whatever their process group or session.

psutil is part of the `worker` extra, and is imported on first use.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import psutil


def list_tree(pid: int) -> list[psutil.Process]:
    """Return a process and then its descendants; nothing if it has ended."""
    import psutil

    try:
        root = psutil.Process(pid)
        return [root, *root.children(recursive=True)]
    except psutil.Error:
        return []


def list_marked(variable: str, value: str) -> list[psutil.Process]:
    """Return the processes that were started with this environment variable, and their descendants.

    Unlike `list_tree`, it finds those whose parent has ended.
    """
    import psutil

    found: list[psutil.Process] = []
    for pid in psutil.pids():
        with contextlib.suppress(psutil.Error, OSError):
            if psutil.Process(pid).environ().get(variable) == value:
                found += list_tree(pid)
    return found


def send_signal(processes: Iterable[psutil.Process], number: int | None = None) -> None:
    """Send a signal to those of the processes that still exist. By default, kill them."""
    import psutil

    for process in processes:
        with contextlib.suppress(psutil.Error):
            process.kill() if number is None else process.send_signal(number)
