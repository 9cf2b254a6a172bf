"""Entry point of `python -m gala_worker.pod.files`: serves what a pod's learners have left on its volume.

The operator runs it under the DNS name of a pod that has exited, so that a results pod can make the final model again.
It takes a worker's `GALA_*` variables, serves each rank's /files as a finished learner does, and runs until a signal.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys

from gala import names
from gala.errors import GalaError
from gala.placement import pods
from gala.plan import RunPlan
from gala_worker.observability.downloads import Downloads, FilesServer
from gala_worker.system.config import WorkerConfig


async def serve(config: WorkerConfig) -> None:
    """Serve the folders of the pod whose first learner is `config.rank`, until cancelled.

    Raises:
        GalaError: the plan is invalid, or a port cannot be bound.
    """
    plan = RunPlan.from_json(config.plan_file.read_text(encoding="utf-8"))
    servers = [
        FilesServer(
            plan.learner(rank).address.http, Downloads(config.output_dir / names.learner_directory(rank)), config.access
        )
        for rank in pods.ranks_in_pod(plan.spec, config.rank)
    ]
    try:
        for server in servers:
            await server.start()
        await asyncio.Event().wait()
    finally:
        for server in servers:
            await server.stop()


def main() -> int:
    """Run the command, and return the exit code of an error."""
    for number in (signal.SIGTERM, signal.SIGINT):  # PID 1 of a container ignores signals that it does not handle
        signal.signal(number, lambda received, frame: os._exit(0))
    try:
        asyncio.run(serve(WorkerConfig.from_environment(os.environ)))
    except GalaError as error:
        sys.stderr.write(f"{error}\n")
        return error.exit_code
    return 0


if __name__ == "__main__":
    sys.exit(main())
