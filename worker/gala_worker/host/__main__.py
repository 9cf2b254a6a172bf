"""Entry point of `python -m gala_worker.host LEADER...`, which `gala join` and the tasks of `srun gala run` become.

Exit codes: 0 if the leader has dismissed it, or 1 if the run failed; 2 if it is refused; 128 + signal after leaving.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import os
import socket
import sys
import tempfile
from pathlib import Path
from typing import Final

from gala import names
from gala.errors import GalaError, describe_io_error
from gala.hosts import requeue, slurm
from gala.processes.ports import parse_address
from gala_worker.host.client import LeaderClient
from gala_worker.host.runner import HostRunner
from gala_worker.system.lifecycle.slow_imports import exit_now

PATIENCE_SECONDS: Final = 900.0
"""The time for which learners train on without their leader, which may be resumed meanwhile."""
SLURM_PATIENCE_SECONDS: Final = 120.0
"""The same in a job, which must end before it can be resumed."""

log = logging.getLogger(__name__)


async def _join(options: argparse.Namespace, name: str, folder: Path) -> int:
    patience = SLURM_PATIENCE_SECONDS if options.slurm else PATIENCE_SECONDS
    # The learners run the user's code, and do not need the token.
    async with LeaderClient(options.leaders, os.environ.pop(names.ENV_JOIN_TOKEN, ""), patience) as client:
        runner = HostRunner(client, folder, name, *parse_address(options.address, "--address"))
        state = await runner.run()
    if options.slurm:  # the leader's code is the step's, and another could make Slurm kill it before it has saved
        return 0
    log.info(f"the run has {state}" if state else "has left the run")
    return 128 + runner.signals[0] if runner.signals else int(state == "failed")


def main() -> int:
    """Run the command, and return its exit code."""
    parser = argparse.ArgumentParser(prog="python -m gala_worker.host")
    parser.add_argument("leaders", nargs="+", help="host:port of the leader; several are tried in turn")
    parser.add_argument("--address", default="")
    parser.add_argument("--slurm", type=Path, help="the run's folder, for a task of srun")
    options = parser.parse_args()
    name = slurm.describe_task() if options.slurm else socket.gethostname()
    level = logging.WARNING if options.slurm else logging.INFO  # the leader writes to the same file
    logging.basicConfig(level=level, format=f"%(asctime)s {name}: %(message)s", datefmt="%H:%M:%S")
    try:
        with tempfile.TemporaryDirectory(prefix="gala-host-", ignore_cleanup_errors=True) as folder:
            # asyncio.run would wait for a thread that still installs requirements.
            return asyncio.new_event_loop().run_until_complete(_join(options, name, Path(folder)))
    except (GalaError, OSError) as error:
        sys.stderr.write(f"error: {describe_io_error(name, error) if isinstance(error, OSError) else error}\n")
        return error.exit_code if isinstance(error, GalaError) else 1
    finally:
        if options.slurm:
            requeue.requeue_if_last(options.slurm, log.warning)


if __name__ == "__main__":
    exit_now(main())
