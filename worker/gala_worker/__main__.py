"""Entry point of `python -m gala_worker`, the process of one rank.

Reads a `WorkerConfig` from the environment, sets up signals and logging, and calls `Worker.run`. With
`--fork-server` it is the process that `gala run` forks its workers from.

Exit codes: 0 finished, or removed from the plan; 2 usage error, printed as the last line of stderr; 128 + signal after
a clean stop. Any other code is a crash, after which the launcher restarts the rank. A supervisor asks for another code
in place of 0 (`names.ENV_COMPLETE_CODE`).
"""

from __future__ import annotations

import logging
import os
import signal
import sys
from types import FrameType
from typing import TYPE_CHECKING

from gala import names
from gala.errors import GalaError, describe_exception
from gala_worker.system import open_files, stop_signals
from gala_worker.system.slow_imports import exit_now, without_garbage_collection

if TYPE_CHECKING:
    from gala_worker.worker import Worker


def main() -> int:
    """Run a worker until it ends and return the exit code."""
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s: %(message)s")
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
    _reset_signals_in_forks()
    open_files.raise_limit()
    _set_grpc_variables()
    try:
        from gala_worker.config import WorkerConfig

        config = WorkerConfig.from_environment(os.environ)
        with without_garbage_collection():
            from gala_worker import worker  # slow: imported last, so that configuration errors appear at once

        workers.append(worker.Worker(config))
        with stop_signals.reserve():
            if workers[0].run():
                return 0
        return 128 + stopped_by[0] if stopped_by else 1
    except GalaError as error:
        print(error, file=sys.stderr)  # noqa: T201 launcher and kubelet show the last line of stderr
        return error.exit_code
    except (Exception, SystemExit) as error:  # an environment's sys.exit(0) must not look like a finished run
        logging.exception("the learner crashed")
        print(describe_exception(error), file=sys.stderr)  # noqa: T201
        return 1


def _set_grpc_variables() -> None:
    """Set the defaults of the variables that gRPC reads when it is imported or started."""
    # gRPC's fork support aborts simulator subprocesses that start while the learners gossip.
    os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
    # By default gRPC logs every failed TLS handshake, so unauthenticated clients could fill the log.
    os.environ.setdefault("GRPC_VERBOSITY", "ERROR")
    # gRPC's c-ares resolver tries every search domain for the address family that the cluster lacks. Without an
    # upstream name server that takes seconds, long enough for a restarted learner to time out on its peers.
    os.environ.setdefault("GRPC_DNS_RESOLVER", "native")


def _import_worker() -> None:
    _set_grpc_variables()
    with without_garbage_collection():  # it also freezes the objects, so that a fork's collections do not copy them
        import gala_worker.worker  # noqa: F401


def _reset_signals_in_forks() -> None:
    """Restore the default SIGTERM and SIGINT handlers in processes that a trainer or an environment forks.

    Otherwise `multiprocessing.Pool.terminate` would wait forever. The signals are blocked during the fork, so that one
    sent before the child has reset its handlers is not lost.
    """
    handled = (signal.SIGTERM, signal.SIGINT)

    def restore_defaults() -> None:
        for number in handled:
            signal.signal(number, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, handled)

    os.register_at_fork(
        before=lambda: signal.pthread_sigmask(signal.SIG_BLOCK, handled),
        after_in_parent=lambda: signal.pthread_sigmask(signal.SIG_UNBLOCK, handled),
        after_in_child=restore_defaults,
    )


if __name__ == "__main__" and sys.argv[1:] == [names.FORK_SERVER_OPTION]:
    from gala_worker.system import fork_server

    fork_server.serve(_import_worker)
elif __name__ == "__main__":
    exit_code = main()
    if exit_code == 0:
        print(names.CLEAN_EXIT_MESSAGE, file=sys.stderr)  # noqa: T201
        exit_code = int(os.environ.get(names.ENV_COMPLETE_CODE, 0))
    exit_now(exit_code)
