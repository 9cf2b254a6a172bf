"""Entry point of `python -m gala_worker`, the process of one rank.

Reads a `WorkerConfig` from the environment, sets up signals and logging, and calls `Worker.run`. With
`--fork-server [MODULE]` it is the process that `gala run` forks its workers from, or that module's program.

Exit codes: 0 finished, or removed from the plan; 2 usage error, printed as the last line of stderr; 128 + signal after
a clean stop. Any other code is a crash, after which the launcher restarts the rank. A supervisor asks for another code
in place of 0 (`names.ENV_COMPLETE_CODE`).
"""

from __future__ import annotations

import importlib
import logging
import os
import signal
import sys
from collections.abc import Callable
from types import FrameType
from typing import TYPE_CHECKING

from gala import names
from gala.errors import GalaError, describe_exception
from gala.processes.guarded import CONTAINMENT
from gala.processes.restarts import EARLY
from gala_worker.system.lifecycle import stop_signals
from gala_worker.system.lifecycle.slow_imports import exit_now, without_garbage_collection
from gala_worker.system.network import grpc_variables
from gala_worker.system.processes import open_files
from gala_worker.system.processes.init_process import fork_from_init
from gala_worker.system.user_code import user_program

if TYPE_CHECKING:
    from gala_worker.learner.worker import Worker


def main(report: Callable[[str], None] = lambda error: print(error, file=sys.stderr)) -> int:  # noqa: T201
    """Run a worker until it ends and return the exit code. `report` receives the error, which launchers show."""
    user_program.configure_logging(logging.INFO)
    for client in ("httpx", "httpx2"):  # they log every request: forty lines for one Hugging Face model
        logging.getLogger(client).setLevel(logging.WARNING)
    stopped_by: list[int] = []
    workers: list[Worker] = []

    def on_signal(number: int, frame: FrameType | None) -> None:
        if not workers:
            # Still importing torch, with nothing to clean up. An exception raised during an import may be swallowed.
            os._exit(128 + number)
        stopped_by.append(number)
        workers[0].stop()

    # Install the handlers before the slow imports: PID 1 of a container ignores signals that it does not handle.
    signal.signal(signal.SIGTERM, on_signal)
    signal.signal(signal.SIGINT, on_signal)
    stop_signals.stop_on_warnings(on_signal)
    open_files.raise_limit()
    grpc_variables.set_defaults()
    try:
        from gala_worker.system.config import WorkerConfig

        config = WorkerConfig.from_environment(os.environ)
        with without_garbage_collection():
            from gala_worker.learner import worker  # slow: imported last, so that configuration errors appear at once

        with stop_signals.reset_in_forks():
            workers.append(worker.Worker(config))
            with stop_signals.reserve():
                if workers[0].run():
                    return 0
        return 128 + stopped_by[0] if stopped_by else 1
    except GalaError as error:
        report(str(error))
        return error.exit_code
    except (Exception, SystemExit) as error:  # an environment's sys.exit(0) must not look like a finished run
        logging.getLogger("gala_worker").exception("the learner crashed")
        line = "; ".join([describe_exception(error), *{CONTAINMENT}.intersection(getattr(error, "__notes__", ()))])
        report(line + EARLY * any(each.is_early(error) for each in workers))
        return 1


def _import_worker() -> None:
    grpc_variables.set_defaults()
    with without_garbage_collection():  # it also freezes the objects, so that a fork's collections do not copy them
        import gala_worker.learner.worker  # noqa: F401 only to load it


def _import_program() -> None:
    with without_garbage_collection():
        importlib.import_module(sys.argv[2])
    del sys.modules[sys.argv[2]]  # a fork runs it as `__main__`


if __name__ == "__main__" and sys.argv[1:2] == [names.FORK_SERVER_OPTION]:
    from gala_worker.system import fork_server

    fork_server.serve(_import_program if sys.argv[2:] else _import_worker)
elif __name__ == "__main__":
    fork_from_init()
    user_program.host(has_terminal=os.isatty(0))
    errors: list[str] = []
    if (exit_code := main(errors.append)) == 0:
        exit_now(int(os.environ.get(names.ENV_COMPLETE_CODE, 0)), last_line=names.CLEAN_EXIT_MESSAGE)
    exit_now(exit_code, last_line="".join(errors))
