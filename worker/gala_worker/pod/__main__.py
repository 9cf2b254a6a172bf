"""Entry point of `python -m gala_worker.pod`, the first process of a pod with several learners.

It takes a worker's `GALA_*` variables, for the whole pod. `gala.formats.pod_status` lists its exit codes.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import logging
import os
import signal
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from gala import names
from gala.errors import GalaError
from gala.formats import pod_status
from gala_worker.system.lifecycle.slow_imports import exit_now

TERMINATION_LOG: Final = Path("/dev/termination-log")
"""The kubelet mounts a file here, and copies it into the container's status."""


def main(arguments: Sequence[str] | None = None, command: tuple[str, ...] | None = None) -> int:
    """Supervise the pod's learners and return the exit code. `command` replaces the learners' program."""
    parser = argparse.ArgumentParser(prog="python -m gala_worker.pod", description="Runs the learners of one pod.")
    parser.add_argument("--port", type=int, default=names.PORT_SUPERVISOR, help="port of /healthz, /readyz and /status")
    parser.add_argument(
        "--termination-log", type=Path, default=TERMINATION_LOG, help="an existing file for the learners' last state"
    )
    options = parser.parse_args(arguments)
    # Before the slow imports: PID 1 of a container ignores signals that it does not handle.
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda received, frame: os._exit(128 + received))
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s: %(message)s")

    from gala_worker.pod.process import PodLog
    from gala_worker.pod.runner import WORKER_COMMAND, PodRunner
    from gala_worker.system.config import WorkerConfig

    try:
        config = WorkerConfig.from_environment(os.environ)
        runner = PodRunner(config, PodLog(sys.stdout.buffer), command=command or WORKER_COMMAND)
        end = asyncio.run(runner.run(options.port))
    except GalaError as error:
        print(error, file=sys.stderr)  # noqa: T201 the kubelet shows the last line
        return error.exit_code
    # Without the file this is no pod, and none is created.
    with contextlib.suppress(OSError), options.termination_log.open("r+", encoding="utf-8") as file:
        file.write(pod_status.format_termination(end.learners, end.summary))
    print(end.summary, file=sys.stderr)  # noqa: T201 as above
    return end.code


if __name__ == "__main__":
    exit_now(main())  # a thread may still be copying the output of a learner's daemon
