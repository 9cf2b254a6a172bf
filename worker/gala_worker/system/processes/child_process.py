"""The child process for functions that run a user's code."""

from __future__ import annotations

from typing import NoReturn

from gala.processes.child import Child
from gala_worker.system.lifecycle.slow_imports import exit_now
from gala_worker.system.user_code import user_program


class UserCodeChild(Child):
    """A `Child` that skips the user's breakpoints, and at its end runs their exit handlers and flushes their files."""

    @staticmethod
    def _prepare() -> None:
        user_program.host()

    @staticmethod
    def _exit(code: int, last_line: str) -> NoReturn:
        exit_now(code, last_line=last_line)
