"""Error handling for this package's user-facing commands: a message and an exit code, never a traceback."""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable

from gala.errors import GalaError, describe_exception
from gala.support import streams
from gala_worker.system.lifecycle import stop_signals
from gala_worker.system.user_code import user_program


def run_command(work: Callable[[], None]) -> int:
    """Run a command's `work` and return its exit code."""
    user_program.configure_logging(logging.WARNING, "%(message)s")
    streams.prepare()
    try:
        with streams.report_write_errors(), stop_signals.reserve():
            work()
    except GalaError as error:
        sys.stderr.writelines(f"error: {line}\n" for line in str(error).splitlines())
        return error.exit_code
    except KeyboardInterrupt:
        return 130
    except Exception as error:  # a custom environment can raise anything
        sys.stderr.write(f"error: {describe_exception(error)}\n")
        return 1
    return 0
