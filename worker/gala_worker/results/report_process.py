"""The report, written by a process of its own, so that no crash, hang or need for memory can cost a run its result.

The kernel kills all processes of a container that exceeds its memory limit. The report's process therefore has a
lower limit, at which it gets a MemoryError. This module must not import torch.
"""

from __future__ import annotations

import os
import re
import resource
from pathlib import Path
from typing import Final

from gala import names
from gala.errors import RunError
from gala.processes.child import Child
from gala.support import cgroups

TIMEOUT_SECONDS: Final = 1800.0
MEMORY_SHARE: Final = 0.8
"""The share of the free memory that the report may use."""


def write_report(run_dir: Path) -> None:
    """Write the report into the run's folder.

    Raises: RunError with the cause; OSError if the process cannot be started.
    """
    free = cgroups.find_free_memory()
    limit = None if free is None else int(MEMORY_SHARE * free)
    # The buffers of each thread count against the limit.
    variables = os.environ | {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}
    try:
        Child.call(_write, run_dir, limit, timeout_seconds=TIMEOUT_SECONDS, variables=variables, is_quiet=True)
    except ChildProcessError as error:
        raise RunError(str(error)) from None


def _write(run_dir: Path, more_bytes: int | None) -> None:
    if more_bytes is not None and (used := re.search(r"VmData:\s+(\d+)", cgroups.read(cgroups.PROC / "self/status"))):
        limit, hard = int(used[1]) * 1024 + more_bytes, resource.getrlimit(resource.RLIMIT_DATA)[1]
        resource.setrlimit(resource.RLIMIT_DATA, (limit if hard == resource.RLIM_INFINITY else min(limit, hard), hard))
    from gala import report  # under the limit

    report.write([run_dir], run_dir / names.REPORT_FILE)
