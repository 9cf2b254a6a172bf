"""The cgroups of this process, and the memory that they and the machine allow it."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

PROC: Final = Path("/proc")
CGROUPS: Final = Path("/sys/fs/cgroup")


def list_folders(controller: str, proc: Path, cgroups: Path) -> Iterator[Path]:
    """Yield the folders of this process's cgroup and its ancestors, in v2 or in v1's hierarchy of `controller`."""
    for line in read(proc / "self/cgroup").splitlines():
        _, _, rest = line.partition(":")
        controllers, _, group = rest.partition(":")
        if controllers and controller not in controllers.split(","):
            continue
        root = cgroups / controller if controllers else cgroups
        # In a container the path is often the host's and does not exist. The root is then the container's cgroup.
        here = root / group.lstrip("/")
        for folder in (here, *here.parents):
            yield folder
            if folder == root:
                break


def find_memory_limit(proc: Path = PROC, cgroups: Path = CGROUPS) -> int | None:
    """Return the bytes that this process can never exceed, swap included. None if unknown, as outside Linux."""
    sizes = {name: int(size) * 1024 for name, size in re.findall(r"(\w+): +(\d+) kB", read(proc / "meminfo"))}
    if "MemTotal" not in sizes:
        return None
    names = ("memory.max", "memory.limit_in_bytes")
    limits = (read(folder / name).strip() for folder in list_folders("memory", proc, cgroups) for name in names)
    return min([sizes["MemTotal"], *map(int, filter(str.isdecimal, limits))]) + sizes.get("SwapTotal", 0)


def find_free_memory(proc: Path = PROC, cgroups: Path = CGROUPS) -> int | None:
    """Return the bytes that this process can still use, without swap. The page cache counts as free."""
    free = [int(size) * 1024 for size in re.findall(r"MemAvailable: +(\d+) kB", read(proc / "meminfo"))]
    for folder in list_folders("memory", proc, cgroups):
        limit = (read(folder / "memory.max") or read(folder / "memory.limit_in_bytes")).strip()
        stat = read(folder / "memory.stat")
        kinds = "total_rss|total_shmem" if "total_rss" in stat else "anon|shmem"  # v1 has both `shmem` and its total
        used = re.findall(rf"^(?:{kinds}) (\d+)$", stat, re.MULTILINE)
        if limit.isdecimal():
            free.append(max(0, int(limit) - sum(map(int, used))))
    return min(free, default=None)


def read(path: Path) -> str:
    """Return a file's text; empty if it cannot be read."""
    try:
        return path.read_text(encoding="utf-8")
    except OSError:
        return ""
