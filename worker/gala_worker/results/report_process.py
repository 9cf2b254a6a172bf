"""The report, written by a process of its own, so that no crash, hang or need for memory can cost a run its result.

The kernel kills all processes of a container that exceeds its memory limit. The report's process therefore has a
lower limit, at which it gets a MemoryError. This module must not import torch.
"""

from __future__ import annotations

import os
import re
import resource
import subprocess
import sys
from pathlib import Path
from typing import Final

from gala import names
from gala.errors import RunError, describe_exception
from gala.support import cgroups

TIMEOUT_SECONDS: Final = 1800.0
MEMORY_SHARE: Final = 0.8
"""The share of the free memory that the report may use."""


def write_report(run_dir: Path) -> None:
    """Write the report into the run's folder.

    Raises: RunError with the cause; OSError if the process cannot be started.
    """
    free = cgroups.find_free_memory()
    limit = [] if free is None else [str(int(MEMORY_SHARE * free))]
    command = [sys.executable, "-P", "-m", __name__, str(run_dir), *limit]
    # The buffers of each thread count against the limit.
    environment = os.environ | {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}
    try:
        ended = subprocess.run(command, env=environment, capture_output=True, timeout=TIMEOUT_SECONDS, check=False)
    except subprocess.TimeoutExpired:
        raise RunError(f"it took longer than {TIMEOUT_SECONDS:g} s") from None
    if ended.returncode:
        last_line = ended.stderr.decode(errors="replace").strip().rpartition("\n")[2]
        raise RunError(f"its process ended with code {ended.returncode}: {last_line or 'no message'}")


def _main(run_dir: Path, more_bytes: int | None) -> None:
    if more_bytes is not None and (used := re.search(r"VmData:\s+(\d+)", cgroups.read(cgroups.PROC / "self/status"))):
        limit, hard = int(used[1]) * 1024 + more_bytes, resource.getrlimit(resource.RLIMIT_DATA)[1]
        resource.setrlimit(resource.RLIMIT_DATA, (limit if hard == resource.RLIM_INFINITY else min(limit, hard), hard))
    try:
        from gala import report  # under the limit

        report.write([run_dir], run_dir / names.REPORT_FILE)
    except Exception as error:
        sys.exit(describe_exception(error))


if __name__ == "__main__":
    _main(Path(sys.argv[1]), int(sys.argv[2]) if sys.argv[2:] else None)
