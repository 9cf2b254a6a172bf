"""Whether a fork of this process could still use the modules that the user's code has imported.

A fork has no other threads. A client's event loop is then gone, and torch waits for ever for those of OpenMP.
"""

import os
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager

_threads: set[int] = set()
"""The ids of the threads that began during an import of the user's."""
_has_set_torch_threads = False


@contextmanager
def watch_import() -> Iterator[None]:
    """Record the threads that the import in the context starts, and whether it chooses torch's number of them."""
    global _has_set_torch_threads
    threads, torch_threads = _list_threads(), _count_torch_threads()
    try:
        yield
    finally:
        _threads.update(_list_threads() - threads)
        _has_set_torch_threads |= torch_threads not in (None, _count_torch_threads())


def has_set_torch_threads() -> bool:
    """Return whether a module of the user's has called `torch.set_num_threads` when it was imported."""
    return _has_set_torch_threads


def is_fork_safe() -> bool:
    """Return whether a fork would have all threads of the user's modules, and could use CUDA."""
    torch = sys.modules.get("torch")
    if torch is not None and torch.cuda.is_initialized():
        return False
    may_use_cuda = torch is not None and torch.version.cuda is not None
    if not (_threads or may_use_cuda):
        return True
    # Only a fork can tell whether `torch.cuda.is_available()` has touched the driver. It also ends OpenBLAS's threads.
    if (child := os.fork()) == 0:
        os._exit(int(torch is not None and torch.cuda._is_in_bad_fork()))
    loses_gpu = os.waitpid(child, 0)[1] != 0 and torch is not None and torch.cuda.is_available()
    return not loses_gpu and _threads.isdisjoint(_list_threads())


def _list_threads() -> set[int]:
    if sys.platform == "linux":
        return set(map(int, os.listdir("/proc/self/task")))  # noqa: PTH208
    return {thread.native_id or 0 for thread in threading.enumerate()}


def _count_torch_threads() -> int | None:
    return None if (torch := sys.modules.get("torch")) is None else int(torch.get_num_threads())
