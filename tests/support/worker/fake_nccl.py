"""A stand-in for NCCL on top of `fake_cuda`: each process has a separate GPU, and gloo carries the collectives.

It models torch 2.16, whose constructor connects. It injects one fault: rank 1 dies during its first initialisation. Its
peer then behaves as in NCCL. A blocking communicator hangs for ever (NVIDIA/nccl#289); a non-blocking one is aborted
after the timeout of its options, and the constructor raises.
"""

from __future__ import annotations

import os
import threading
import time
from pathlib import Path
from types import SimpleNamespace

import torch
import torch.distributed as dist
from torch._C import _distributed_c10d as c10d
from torch.utils._python_dispatch import _disable_current_modes

from fake_cuda import trace


class FakeProcessGroupNCCL:
    fault_file: Path
    """Created when rank 1 dies, so that it dies only once."""

    class Options:
        def __init__(self):
            self.config = SimpleNamespace(blocking=1)

    def __init__(self, store, index, size, options, device_id=None):
        assert device_id is not None, "torch would take the GPU with the rank's number"
        assert threading.current_thread() is not threading.main_thread(), "NCCL blocks the learner thread"
        self._store, self._index, self._size, self._options = store, index, size, options
        if self._index == 1:
            dies = not self.fault_file.exists()
            self._store.set("fate", "dies" if dies else "lives")
            self._store.get("fate-known")
            if dies:
                self.fault_file.touch()
                trace("nccl: died")
                os._exit(137)
        else:
            dies = self._store.get("fate") == b"dies"
            self._store.set("fate-known", "yes")
        if dies:
            trace("nccl: stuck")
            if self._options.config.blocking:
                threading.Event().wait()
            time.sleep(options._timeout.total_seconds())
            trace(f"nccl: aborted after {options._timeout.seconds} s")
            raise dist.DistBackendError("Failed to initialize NCCL communicator")
        options = c10d.ProcessGroupGloo._Options()
        options._devices = [c10d.ProcessGroupGloo.create_device(hostname="127.0.0.1", lazy_init=False)]
        options._timeout = self._options._timeout
        self._gloo = c10d.ProcessGroupGloo(self._store, self._index, self._size, options)
        trace("nccl: connected")

    def eager_connect_single_device(self, device):
        pass

    def set_timeout(self, timeout):
        self._gloo.set_timeout(timeout)
        trace(f"nccl: collectives have {timeout.seconds} s")

    def allreduce(self, tensors):
        self._check_ready(tensors)
        with _disable_current_modes():
            return self._gloo.allreduce(tensors)

    def broadcast(self, tensors, options):
        self._check_ready(tensors)
        with _disable_current_modes():
            return self._gloo.broadcast(tensors, options)

    def abort(self):
        pass

    def _check_ready(self, tensors):
        assert tensors[0].is_cuda, "No backend type associated with device type cpu"


def install(fault_file, connect_seconds):
    """Install the stand-in after `fake_cuda.install`, and shorten the worker's deadline for connecting."""
    from gala_worker.baselines.allreduce import process_group

    process_group.NCCL_CONNECT_SECONDS = connect_seconds
    FakeProcessGroupNCCL.fault_file = Path(fault_file)
    c10d.ProcessGroupNCCL = c10d.ProcessGroupNCCL2 = FakeProcessGroupNCCL
    dist.is_nccl_available = lambda: True
    torch.cuda.get_device_properties = lambda device=None: SimpleNamespace(
        uuid=f"GPU-{os.getpid()}", total_memory=80 * 10**9
    )
