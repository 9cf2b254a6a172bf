"""Runs tests and workers on a GPU: the machine's if it has one, otherwise `fake_cuda`.

Both change a process permanently, so a decorated test runs in a subprocess, which a module's tests share. Its arguments
must be picklable, and its module must use the fixture `gpu_processes`.
"""

from __future__ import annotations

import functools
import multiprocessing
import runpy
import traceback
from pathlib import Path

import torch

import fake_cuda

HAS_REAL_GPU = torch.cuda.is_available()

_running = {}
"""The subprocess and the connection to it, by whether its GPU is the fake one."""


def on_gpu(test):
    """Run the test on the machine's GPU, or on the fake one if there is none."""
    return _in_subprocess(test, fake=not HAS_REAL_GPU)


def on_fake_gpu(test):
    """Run the test on the fake GPU, on every machine."""
    return _in_subprocess(test, fake=True)


def stop_all():
    while _running:
        _, (process, connection) = _running.popitem()
        process.kill()
        process.join()
        connection.close()


def _in_subprocess(test, *, fake):
    @functools.wraps(test)
    def run(**arguments):
        if fake not in _running:
            context = multiprocessing.get_context("spawn")
            connection, child_connection = context.Pipe()
            process = context.Process(target=_serve, args=(child_connection, fake))
            process.start()
            child_connection.close()
            _running[fake] = process, connection
        _, connection = _running[fake]
        try:
            connection.send((test.__code__.co_filename, test.__name__, arguments))
            failure = connection.recv()
        except BaseException:  # a crash or a timeout: the next test needs a new subprocess
            stop_all()
            raise
        if failure:
            raise AssertionError(failure)

    return run


def _serve(connection, fake):
    if fake:
        fake_cuda.install()
    load = functools.cache(runpy.run_path)
    while True:
        file, name, arguments = connection.recv()
        try:
            load(file)[name].__wrapped__(**arguments)
        except BaseException:  # pytest's failures are not Exceptions
            connection.send(traceback.format_exc())
        else:
            connection.send("")


class FakeGpuWorkers:
    """Gives the workers of a `gala run` the fake GPU, through a `sitecustomize` module in `folder`."""

    def __init__(self, folder: Path, *, nccl_connect_seconds: int | None = None) -> None:
        """With `nccl_connect_seconds` they also get `fake_nccl`, with its dying rank."""
        self._folder = folder
        lines = [
            "import os, sys",
            "if any('gala_worker' in word for word in sys.orig_argv):  # also the simulators' fork server",
            f"    sys.path.append({str(Path(__file__).parent)!r})",
            "    import fake_cuda, fake_nccl",
            f"    fake_cuda.install({str(folder)!r} + '/trace-' + os.environ.get('GALA_RANK', 'final'))",
        ]
        if nccl_connect_seconds is not None:
            lines.append(f"    fake_nccl.install({str(folder / 'fault')!r}, {nccl_connect_seconds})")
        (folder / "sitecustomize.py").write_text("\n".join(lines))
        self.env = {"PYTHONPATH": str(folder)}

    def trace(self, rank: int | str) -> list[str]:
        """Return the trace of a rank's processes, or for "final" that of the process that makes the final model."""
        file = self._folder / f"trace-{rank}"
        return file.read_text().splitlines() if file.exists() else []
