"""A function call in a child process, for code that may hang, crash or leave process-wide state behind."""

from __future__ import annotations

import multiprocessing
import signal
from collections.abc import Callable
from multiprocessing.connection import Connection
from typing import Any, TypeVar

from gala.processes import descendants
from gala_worker.system.lifecycle.slow_imports import exit_now
from gala_worker.system.user_code import user_program

T = TypeVar("T")


def call_in_child(function: Callable[[], T], *, start_method: str, timeout_seconds: float) -> T:
    """Return the result of `function` in a child process, which has ended when this returns.

    The result must be picklable, and so must `function` unless multiprocessing's `start_method` is "fork".

    Raises: ChildProcessError if the child gives no result in time, or ends without one, as it does on an exception.
    """
    context: Any = multiprocessing.get_context(start_method)
    receiver, sender = context.Pipe(duplex=False)
    child = context.Process(target=_call_and_send, args=(function, sender))
    child.start()
    sender.close()
    try:
        if not receiver.poll(timeout_seconds):
            raise ChildProcessError(f"no response in {timeout_seconds:.0f} s")
        result: T = receiver.recv()
        child.join(5.0)  # it ends its own children and flushes its output
    except EOFError:
        raise ChildProcessError("its process ended") from None
    finally:
        if child.is_alive():
            descendants.send_signal(descendants.list_tree(child.pid))
        child.join()
        receiver.close()
    return result


def _call_and_send(function: Callable[[], object], sender: Connection[Any, Any]) -> None:
    signal.set_wakeup_fd(-1)  # a fork inherits the parent's handlers and event loop
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    user_program.host()
    sender.send(function())
    exit_now(0)
