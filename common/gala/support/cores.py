"""The number of cores available to this process: the smaller of the affinity mask and the cgroup's CPU quota.

`os.cpu_count()` reports the machine, not the container. A learner that starts a thread for each core of a 64-core node
inside a 2-core container is throttled most of the time.

The local launcher divides the cores among its workers. A worker without GALA_THREADS uses all of them.
"""

import math
import os
from pathlib import Path

from gala.support.cgroups import CGROUPS, PROC, list_folders, read


def available_cores(proc: Path = PROC, cgroups: Path = CGROUPS) -> int:
    """Return the number of usable cores, at least 1. A quota of 1.5 cores counts as 2."""
    quotas = (_quota_v2(folder) or _quota_v1(folder) for folder in list_folders("cpu", proc, cgroups))
    return max(1, min([os.process_cpu_count() or 1, *(math.ceil(quota) for quota in quotas if quota)]))


def threads_per_learner(num_learners: int, cores: int) -> int:
    """Return each learner's share of the cores, at least 1, for GALA_THREADS."""
    return max(1, cores // num_learners)


def _quota_v2(folder: Path) -> float | None:
    match read(folder / "cpu.max").split():
        case [quota, cpu_period] if quota != "max":
            return float(quota) / float(cpu_period)
    return None


def _quota_v1(folder: Path) -> float | None:
    quota, cpu_period = read(folder / "cpu.cfs_quota_us").strip(), read(folder / "cpu.cfs_period_us").strip()
    return float(quota) / float(cpu_period) if quota and cpu_period and float(quota) > 0 else None
