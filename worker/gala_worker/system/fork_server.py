"""The fork server of `gala run`: imports a worker's libraries once, then forks for each of the run's workers.

Its stdin is the launcher's socket; `gala.local.forks` has the protocol. It exits at once where forking is unsafe.
"""

from __future__ import annotations

import contextlib
import json
import os
import runpy
import socket
import sys
import sysconfig
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from gala.processes.guard import exit_with_parent
from gala.processes.guarded import set_variables

MAX_REQUEST_BYTES: Final = 65_536


def serve(preload: Callable[[], None]) -> None:
    """Call `preload` for the imports, and serve until the launcher is gone. In a fork, run the requested module."""
    is_safe = False
    if not _has_custom_startup():
        with contextlib.suppress(Exception):  # the workers will meet the same error, and report it
            preload()
            is_safe = _is_single_threaded()
    if not is_safe:
        os._exit(1)  # a normal exit would wait for the threads
    sys.stdout.flush()
    with socket.socket(fileno=os.dup(0)) as connection:
        connection.send(b".")
        request, log, reply = _fork_on_request(connection)
    _become_worker(request, log, reply)
    sys.argv = request["arguments"]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)


def _has_custom_startup() -> bool:
    """Return whether the user's code has run at start-up, which it expects to do in every process."""
    files = [getattr(sys.modules.get(name), "__file__", None) for name in ("sitecustomize", "usercustomize")]
    return any(file and Path(file).parent != Path(sysconfig.get_path("stdlib")) for file in files)  # Debian has one


def _is_single_threaded() -> bool:
    """Return whether no library has a thread, which a fork would lack. CUDA, gRPC and OpenMP have some once started."""
    if (child := os.fork()) == 0:  # makes OpenBLAS end its threads; it starts them again when it needs them
        os._exit(0)
    os.waitpid(child, 0)
    return len(list(Path("/proc/self/task").iterdir())) == 1


def _fork_on_request(connection: socket.socket) -> tuple[dict[str, Any], int, int]:
    """Fork for each request. Return only in an orphaned fork: its request, its log and its socket for the reply."""
    while True:
        message, descriptors, _, _ = socket.recv_fds(connection, MAX_REQUEST_BYTES, 2)
        if not message:
            os._exit(0)
        if (parent := os.fork()) == 0:
            parent = os.getpid()
            if os.fork():
                os._exit(0)
            while os.getppid() == parent:
                time.sleep(0.001)
            return json.loads(message), descriptors[0], descriptors[1]
        for descriptor in descriptors:
            os.close(descriptor)
        os.waitpid(parent, 0)


def _become_worker(request: dict[str, Any], log: int, reply: int) -> None:
    """Give this fork what a new process would have, and wait until the launcher has accepted it."""
    import numpy as np
    import torch

    os.setpgid(0, 0)
    exit_with_parent(request["launcher"])
    with socket.socket(fileno=reply) as launcher:
        launcher.send(str(os.getpid()).encode())
        if not launcher.recv(1):
            os._exit(1)
    nothing = os.open(os.devnull, os.O_RDWR)
    for source, target in ((nothing, 0), (log, 1), (log, 2)):
        os.dup2(source, target)
    os.close(nothing)
    os.close(log)
    os.chdir(request["cwd"] or os.curdir)
    set_variables(request["variables"])
    np.random.seed()
    torch.default_generator.seed()
