"""The process group of one generation: torch.distributed's gloo or NCCL, with bounded waits.

A group is usable until its first failure. A peer that dies closes its connections, so the collective in progress fails
immediately; a frozen peer makes it fail after the group's timeout. The survivors then leave the group and return to the
rendezvous. Nothing here blocks the learner thread beyond the timeout that it passes. Uninterruptible calls (connecting,
and destroying a group during a collective) run on daemon threads, which do not keep the process alive.
"""

from __future__ import annotations

import math
import os
import re
import socket
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from concurrent.futures import TimeoutError as FutureTimeoutError
from datetime import timedelta
from typing import Any, Final

import torch
import torch.distributed as dist
from torch import Tensor
from torch._C import _distributed_c10d as c10d  # type checkers do not see torch.distributed's re-exports of these

from gala.errors import GossipError
from gala_worker.baselines.allreduce.rendezvous import RendezvousHello, RendezvousWelcome

CONNECT_SECONDS: Final = 15.0
"""Upper bound on the timeout for connecting to the store and to the other members over gloo."""
NCCL_CONNECT_SECONDS: Final = 60
"""Deadline for one attempt to connect an NCCL group. Initialising NCCL can take tens of seconds on a large machine."""
_NCCL_POLL_SECONDS: Final = 0.0002


def identify_device(device: torch.device) -> str:
    """Return `cpu`, or the GPU's UUID."""
    if device.type != "cuda":
        return "cpu"
    return str(torch.cuda.get_device_properties(device).uuid)


def choose_backend(members: tuple[RendezvousHello, ...]) -> str:
    """Return `nccl` if every member has a separate GPU, as NCCL requires, else `gloo`, which uses host memory."""
    devices = {member.device for member in members}
    return "nccl" if "cpu" not in devices and len(devices) == len(members) and dist.is_nccl_available() else "gloo"


def open_store(host: str | None, seconds: float) -> c10d.TCPStore:
    """Open a key-value store on a free port of `host`, or of all interfaces. It closes with its last group.

    Raises:
        GossipError: the address cannot be bound.
    """
    try:
        listening = socket.create_server(
            (host or "", 0), family=socket.AF_INET6 if host and ":" in host else socket.AF_INET
        )
        return c10d.TCPStore(
            host or "127.0.0.1",
            listening.getsockname()[1],
            None,
            True,
            timedelta(seconds=seconds),
            wait_for_workers=False,
            master_listen_fd=listening.detach(),
        )
    except (OSError, RuntimeError) as error:
        raise GossipError(f"cannot listen on {host or 'any interface'}: {error}") from error


def _summarise_error(error: Exception) -> str:
    """Return the first line of torch's error, without the leading source location and the trailing advice."""
    lines = str(error).strip().splitlines() or [type(error).__name__]
    return re.sub(r"^\[[^]]*\.cc:\d+\] ", "", lines[0]).partition(" This is typically")[0][:200]


class Collective:
    """A collective operation in progress on one tensor."""

    def __init__(self, work: dist.Work, tensor: Tensor, timeout: float) -> None:
        self.tensor = tensor
        self._work = work
        self._deadline = time.monotonic() + timeout

    def wait(self, seconds: float) -> bool:
        """Wait up to `seconds` and return whether the operation is complete.

        Raises:
            GossipError: it failed, because a rank has died, frozen or left.
        """
        try:
            if self.tensor.is_cuda:
                return self._wait_for_nccl(seconds)
            return self._wait_for_gloo(seconds)
        except RuntimeError as error:
            raise GossipError(_summarise_error(error)) from error

    def _wait_for_gloo(self, seconds: float) -> bool:
        try:
            self._work.wait(timedelta(seconds=seconds))
        except RuntimeError:
            # torch raises the same exception when this wait times out and when the operation itself fails.
            if not self._work.is_completed():
                return False
            self._work.wait()
        return True

    def _wait_for_nccl(self, seconds: float) -> bool:
        until = min(time.monotonic() + seconds, self._deadline)
        while not self._work.is_completed():
            if time.monotonic() >= self._deadline:
                raise GossipError("NCCL collective timed out waiting for the other ranks")
            if time.monotonic() >= until:
                return False
            time.sleep(_NCCL_POLL_SECONDS)
        self._work.wait()
        return True


class ProcessGroup:
    """The connected ranks of one generation."""

    def __init__(
        self, welcome: RendezvousWelcome, rank: int, backend: Any, device: torch.device, timeout: float
    ) -> None:
        """`backend` is untyped because torch's stubs omit its operations. Its tensors must be on `device`."""
        self.welcome = welcome
        self.ranks = tuple(member.rank for member in welcome.members)
        self.index = self.ranks.index(rank)
        self.device = device
        self._timeout = timeout
        self._backend: Any = backend

    def all_reduce(self, tensor: Tensor) -> Collective:
        """Start an in-place sum of `tensor` over all members. It must be on `device`."""
        return self._exchange(tensor, lambda backend: backend.allreduce([tensor]))

    def broadcast(self, tensor: Tensor, rank: int) -> Collective:
        """Start copying `tensor` from `rank` to all members."""
        options = c10d.BroadcastOptions()
        options.rootRank = self.ranks.index(rank)
        options.rootTensor = 0
        return self._exchange(tensor, lambda backend: backend.broadcast([tensor], options))

    def _exchange(self, tensor: Tensor, start: Callable[[Any], dist.Work]) -> Collective:
        if self._backend is None:
            raise GossipError("the process group is closed")
        try:
            return Collective(start(self._backend), tensor, self._timeout)
        except RuntimeError as error:
            raise GossipError(_summarise_error(error)) from error

    def leave(self) -> None:
        """Close the connections, so that the other ranks notice, and return immediately.

        During a collective, torch closes them only when it ends, which may take the whole timeout. A daemon thread
        waits for that.
        """
        if self._backend is None:
            return
        # The destructor blocks the thread that drops the last reference, so no local variable may hold the backend.
        holder, self._backend = [self._backend], None
        threading.Thread(
            target=_destroy_backend, args=(holder, self.device.type == "cuda"), name="group end", daemon=True
        ).start()


def _destroy_backend(holder: list[Any], abort: bool) -> None:
    if abort:
        holder[0].abort()
    holder.clear()


class PendingGroup:
    """A group that is being connected on a separate thread: torch's constructors block until all members arrive."""

    def __init__(
        self,
        welcome: RendezvousWelcome,
        rank: int,
        *,
        store: c10d.TCPStore | None,
        device: torch.device,
        timeout: float,
    ) -> None:
        """Pass `store` if this rank opened it. `timeout` applies to the group's collectives, in seconds."""
        self._arguments = (welcome, rank, store, device, timeout)
        is_nccl = choose_backend(welcome.members) == "nccl"
        self._deadline = time.monotonic() + NCCL_CONNECT_SECONDS if is_nccl else math.inf  # gloo times out by itself
        self._future: Future[ProcessGroup] = Future()
        threading.Thread(target=self._run, name="group start", daemon=True).start()

    def result(self, seconds: float) -> ProcessGroup | None:
        """Return the group, or None if it is not connected within `seconds`.

        Raises:
            GossipError: connecting failed, or NCCL exceeded `NCCL_CONNECT_SECONDS`.
        """
        try:
            return self._future.result(seconds)
        except FutureTimeoutError:
            if time.monotonic() < self._deadline:
                return None
        self.cancel()
        raise GossipError(f"NCCL did not connect within {NCCL_CONNECT_SECONDS} s; a rank may have died")

    def cancel(self) -> None:
        """Abandon the attempt. If it still succeeds, the group is left immediately."""
        self._future.add_done_callback(_leave)

    def _run(self) -> None:
        try:
            self._future.set_result(_connect(*self._arguments))
        except (RuntimeError, ValueError, GossipError) as error:  # DistError and gloo's errors are RuntimeErrors
            self._future.set_exception(GossipError(f"cannot connect the process group: {_summarise_error(error)}"))
        except Exception as error:  # a bug, which `result` raises on the learner thread
            self._future.set_exception(error)


def _leave(future: Future[ProcessGroup]) -> None:
    if future.exception() is None:
        future.result().leave()


def _connect(
    welcome: RendezvousWelcome, rank: int, store: c10d.TCPStore | None, device: torch.device, timeout: float
) -> ProcessGroup:
    seconds = timedelta(seconds=min(timeout, CONNECT_SECONDS))
    if store is None:
        store = c10d.TCPStore(welcome.store_host, welcome.store_port, None, False, seconds, wait_for_workers=False)
    index = [member.rank for member in welcome.members].index(rank)
    names = c10d.PrefixStore(f"generation-{welcome.generation}", store)
    if choose_backend(welcome.members) == "nccl":
        return _connect_nccl(welcome, rank, names, device, timeout)
    options: Any = c10d.ProcessGroupGloo._Options()  # type: ignore[attr-defined]
    # Use the address seen at the rendezvous; by default gloo would resolve the machine's host name.
    options._devices = [c10d.ProcessGroupGloo.create_device(hostname=welcome.own_host, lazy_init=False)]
    options._timeout = seconds
    options._threads = 1
    group = c10d.ProcessGroupGloo(names, index, len(welcome.members), options)
    group.set_timeout(timedelta(seconds=timeout))
    return ProcessGroup(welcome, rank, group, torch.device("cpu"), timeout)


def _connect_nccl(
    welcome: RendezvousWelcome, rank: int, store: c10d.Store, device: torch.device, timeout: float
) -> ProcessGroup:
    """Return an NCCL group that has completed a first all-reduce. On failure, abort its communicator."""
    # torch's watchdog would end the process when a collective fails, which happens whenever a peer dies.
    os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"] = "0"
    # A blocking communicator waits for ever for a rank that dies during initialisation, and cannot be aborted
    # (NVIDIA/nccl#289). A non-blocking one raises after this timeout or, since torch 2.16, that of its options.
    os.environ["TORCH_NCCL_NONBLOCKING_TIMEOUT"] = str(NCCL_CONNECT_SECONDS)
    # By default NCCL opens connections at their first use, which would block the learner thread.
    os.environ.setdefault("NCCL_RUNTIME_CONNECT", "0")
    torch.cuda.set_device(device)
    options: Any = c10d.ProcessGroupNCCL.Options()
    options._timeout = timedelta(seconds=NCCL_CONNECT_SECONDS)
    options.config.blocking = 0
    ranks = [member.rank for member in welcome.members]
    # torch 2.16 connects in the constructor, by default on the GPU with the rank's number.
    own = [device] if c10d.ProcessGroupNCCL is getattr(c10d, "ProcessGroupNCCL2", None) else []
    backend: Any = c10d.ProcessGroupNCCL(store, ranks.index(rank), len(ranks), options, *own)
    group = ProcessGroup(welcome, rank, backend, device, timeout)
    try:
        backend.eager_connect_single_device(device)
        # The first collective blocks until initialisation is complete, so it must not run on the learner thread.
        group.all_reduce(torch.zeros(1, device=device)).wait(math.inf)
        backend.set_timeout(timedelta(seconds=timeout))
    except BaseException:
        group.leave()
        raise
    return group
