"""Entry point of the results pod: download the learners' models, average and evaluate them, and serve the result.

Exit codes: 0 released, or terminated after the result was ready; 1 no result, but a retry may help; 2 usage error;
66 the volume of an ended run lacks its model; 128 + signal if terminated earlier. An error is the last line of stderr.
"""

from __future__ import annotations

import argparse
import logging
import os
import signal
import sys
import threading
from collections.abc import Sequence
from types import FrameType
from typing import Final, NoReturn

from gala import names
from gala.errors import GalaError
from gala_worker.system.lifecycle.slow_imports import exit_now, without_garbage_collection
from gala_worker.system.processes.init_process import fork_from_init
from gala_worker.system.user_code import user_program

LISTEN: Final = f"all:{names.PORT_HTTP}"
"""The default address. Any host name means all interfaces."""
SIGNAL_SECONDS: Final = 1.0
"""The longest delay of a signal that another thread has received: handlers run only on the main thread."""


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command. Serves until it is released or a signal ends the process, and returns the exit code."""
    options = _parser().parse_args(arguments)
    user_program.configure_logging(logging.INFO)
    has_result: list[bool] = []

    def on_signal(number: int, frame: FrameType | None) -> NoReturn:
        # Every file is written atomically, so there is nothing to clean up.
        os._exit(0 if any(has_result) else 128 + number)

    # Install the handlers before the slow imports: PID 1 of a container ignores signals that it does not handle.
    signal.signal(signal.SIGTERM, on_signal)
    signal.signal(signal.SIGINT, on_signal)
    try:
        from gala_worker.system.config import ResultsConfig

        config = ResultsConfig.from_environment(os.environ)
        with without_garbage_collection():
            from gala_worker.results import pipeline  # slow: imported last, so that configuration errors appear at once
            from gala_worker.results.download import DownloadTimeouts

        timeouts = DownloadTimeouts(
            learner_seconds=options.patience, total_seconds=10 * options.patience, lost_ranks=config.lost_ranks
        )
        released = threading.Event()
        has_result.append(
            pipeline.serve_result(config, options.listen, timeouts, copy_from=options.copy_from, released=released)
        )
        while not released.wait(SIGNAL_SECONDS):
            pass
        return 0
    except GalaError as error:
        sys.stderr.write(f"{error}\n")
        return error.exit_code


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m gala_worker.results",
        description="Fetch the learners' final models, average and score them, and serve the result until SIGTERM.",
    )
    parser.add_argument("--listen", default=LISTEN, metavar="HOST:PORT", help="default: port 7071 of all interfaces")
    parser.add_argument(
        "--patience",
        type=float,
        default=60.0,
        metavar="SECONDS",
        help="timeout for an unresponsive learner; ten times as long if none responds (default: %(default)s)",
    )
    parser.add_argument("--copy-from", metavar="HOST:PORT", help="serve the result that this learner has made")
    return parser


if __name__ == "__main__":
    fork_from_init()
    exit_now(main())
