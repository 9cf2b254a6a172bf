"""Simulator processes and the all-reduce of `virtual_run`, in one process and in virtual time.

Only the operating system's part is replaced. The pool, the supervisor, its restarts and the worker's program are real.
"""

from __future__ import annotations

import math
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from types import SimpleNamespace
from typing import Any, Final
from unittest import mock

import torch
from torch import Tensor

from gala_worker.baselines.allreduce.rendezvous import RendezvousHello
from gala_worker.environments.pool import process, supervisor, worker
from gala_worker.environments.vector import VectorSimulators
from gala_worker.system.notices import Channel

RESTART_SECONDS: Final = 0.5
"""The time from a process's failure to the start of the next one."""

Sleep = Callable[[float], object]


def list_timed(simulators: object) -> list[Any]:
    """Return the in-process environments that add the time of their steps and resets to their `owed_seconds`."""
    layers = simulators.list_layers() if isinstance(simulators, VectorSimulators) else []
    return [layer for layer in layers if "owed_seconds" in vars(layer)]


def pop_seconds(environments: list[Any]) -> float:
    """Return the time that environments of `list_timed` have taken since the last call."""
    seconds = 0.0
    for environment in environments:
        seconds, environment.owed_seconds = seconds + environment.owed_seconds, 0.0
    return seconds


class _Connection:
    """The owner's connection to a simulator process, which executes a request when the owner first looks for it."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now, self._timed = now, list[Any]()
        self._ours, theirs = socket.socketpair()  # for file descriptors only
        self._answers: list[bytes] = []
        end: Any = SimpleNamespace(send_bytes=self._answers.append, fileno=theirs.fileno)
        self._theirs, self._server = theirs, worker._Server(end, Channel())
        self._request: bytes | None = None
        self._due = math.inf

    @property
    def due(self) -> float:
        """The time at which the answer arrives."""
        if (request := self._request) is not None:
            self._request = None
            self._server.answer(request)
            self._timed = self._timed or list_timed(self._server._simulators)
            self._due += pop_seconds(self._timed)
        return self._due

    def fileno(self) -> int:
        return self._ours.fileno()

    def send_bytes(self, request: bytes) -> None:
        self._request, self._due = request, self._now()

    def poll(self, seconds: float) -> bool:
        return True

    def recv_bytes(self) -> bytes:
        if self.due == math.inf:
            raise EOFError
        self._due = math.inf
        return self._answers.pop()

    def close(self) -> None:
        self._server.close()
        self._ours.close()
        self._theirs.close()
        if journal := getattr(self._server, "_journal", None):  # a real process closes it by its exit
            journal.file.close()


class _Selector:
    """A selector of connections that know when they are `due`."""

    def __init__(self, now: Callable[[], float], sleep: Sleep) -> None:
        self._now, self._sleep = now, sleep
        self._keys: dict[int, SimpleNamespace] = {}

    def register(self, connection: Any, events: int, data: Any) -> None:
        delay = None if isinstance(connection, _Connection) else SimpleNamespace(due=self._now() + RESTART_SECONDS)
        self._keys[id(connection)] = SimpleNamespace(source=delay or connection, data=data)

    def unregister(self, connection: Any) -> None:
        del self._keys[id(connection)]

    def select(self, seconds: float) -> list[tuple[Any, int]]:
        first, until = min((key.source.due for key in self._keys.values()), default=math.inf), self._now()
        if seconds and first > until:
            until = until + seconds if first == math.inf else first
            self._sleep(until - self._now())
        return [(key, 0) for key in self._keys.values() if key.source.due <= max(until, self._now())]

    def close(self) -> None:
        self._keys.clear()


@contextmanager
def virtual_simulator_processes(now: Callable[[], float], sleep: Sleep) -> Iterator[None]:
    """Run all simulator processes of the context in this one. Their simulators fail by raising an exception."""

    def make_keeper(*arguments: Any) -> Any:
        exits = SimpleNamespace(poll=lambda seconds: True, recv=lambda: 0)
        return mock.Mock(connection=exits, start_child=partial(_Connection, now))

    clock = SimpleNamespace(monotonic=now)
    selectors = SimpleNamespace(DefaultSelector=partial(_Selector, now, sleep))
    with (
        mock.patch.multiple(supervisor, Keeper=make_keeper, selectors=selectors, time=clock),
        mock.patch.object(supervisor, "prepare_start_method"),
        mock.patch.object(process, "time", clock),
        mock.patch.object(worker, "_LogLines", partial(SimpleNamespace, lines=[])),
    ):
        yield


class VirtualGroups:
    """Stands for the `GroupBuilder` of every rank of a synchronous run. No rank ever fails."""

    def __init__(self, ranks: int, wait_until: Callable[[Callable[[], bool]], object]) -> None:
        """`wait_until` suspends the calling rank until a condition holds."""
        self._ranks, self._wait_until = tuple(range(ranks)), wait_until
        self._members: dict[int, RendezvousHello] = {}
        self._summands: dict[int, dict[int, Tensor]] = {}
        """The tensors of the unfinished operations, by the operation's number and by rank."""
        self._started = [0] * ranks

    def result(self, hello: RendezvousHello, seconds: float) -> Any:
        """Wait for all ranks, and return this rank's `ProcessGroup`."""
        rank, self._members[hello.rank] = hello.rank, hello
        self._wait_until(lambda: len(self._members) == len(self._ranks))
        return SimpleNamespace(
            welcome=SimpleNamespace(generation=1, members=[self._members[each] for each in self._ranks]),
            ranks=self._ranks,
            index=rank,
            device=torch.device("cpu"),
            all_reduce=partial(self._all_reduce, rank),
            broadcast=lambda tensor, source: self._all_reduce(rank, tensor if rank == source else tensor.zero_()),
        )

    def _all_reduce(self, rank: int, tensor: Tensor) -> Any:
        number = self._started[rank] = self._started[rank] + 1
        summands = self._summands.setdefault(number, {})
        summands[rank] = tensor
        if len(summands) == len(self._ranks):
            total = torch.stack([summands[each] for each in self._ranks]).sum(0)
            for summand in self._summands.pop(number).values():
                summand.copy_(total)

        def wait(seconds: float) -> bool:
            self._wait_until(lambda: number not in self._summands)
            return True

        return SimpleNamespace(wait=wait)
