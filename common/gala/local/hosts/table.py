"""The leader's table of hosts: which ranks each has, and which processes it must run. No I/O.

A host has a block of consecutive ranks, as a pod does. The first block is the leader's.
"""

from __future__ import annotations

import itertools
import signal
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

from gala.hosts.protocol import LOST_SECONDS, LearnerReport, Order, Orders, Report
from gala.processes.guarded import GuardedProcess
from gala.processes.supervisor import EXIT_COMPLETE


@dataclass(frozen=True, slots=True)
class Blocks:
    """Spreads the first `learners` ranks evenly over `hosts` blocks. Further blocks are as large as the first."""

    learners: int
    hosts: int = 1

    @property
    def first(self) -> range:
        """The leader's ranks."""
        return range(-(-self.learners // self.hosts))

    def __iter__(self) -> Iterator[range]:
        size, larger = divmod(self.learners, self.hosts)
        sizes = filter(None, (size + (index < larger) for index in range(self.hosts)))
        ends = itertools.accumulate(itertools.chain(sizes, itertools.repeat(len(self.first))), initial=0)
        return itertools.starmap(range, itertools.pairwise(ends))

    def up_to(self, learners: int) -> list[range]:
        """Return the blocks that a run of this size needs."""
        return list(itertools.takewhile(lambda block: block.start < learners, self))


@dataclass(eq=False, kw_only=True)
class Host:
    """A `gala join`. The server's thread writes `report`, `seen` and `statuses`; times are `time.monotonic` values."""

    report: Report
    address: str
    """The name or IP at which learners reach it; empty on the leader's machine."""
    seen: float
    statuses: dict[int, tuple[dict[str, Any], float]] = field(default_factory=dict)
    """By incarnation: the latest /status, and its arrival."""
    ranks: range = range(0)
    first_place: int = 0
    """See `Orders.first_place`."""
    arrived: float | None
    """Its first report, until it has had ranks or the run has been enlarged for it."""
    was_present: bool = True

    @property
    def is_present(self) -> bool:
        """Whether it has neither left nor been lost."""
        return not self.report.has_left and time.monotonic() - self.seen < LOST_SECONDS

    def __str__(self) -> str:
        return self.report.name + (f" at {self.address}" if self.address else "")


class RemoteWorker(GuardedProcess):
    """A learner's process on another host. Like a pod it may wait for a host, and losing one is not its failure."""

    def __init__(self, rank: int) -> None:
        self.rank = rank
        self.host: Host | None = None
        self.incarnation = 0
        self.should_stop = False
        self.code: int | None = None
        self._log = ""

    @property
    def pid(self) -> int:
        """0: it has none on this machine."""
        return 0

    @property
    def report(self) -> LearnerReport | None:
        """Its entry in its host's last report; None until it has been started."""
        return None if self.host is None else self.host.report.learners.get(self.incarnation)

    def exit_code(self) -> int | None:
        """Return the exit code once its files have arrived, or at once if it must stop and has no host."""
        host, report = self.host, self.report
        if self.code is None and host is not None and report is not None and report.exit_code is not None:
            if self.should_stop or report.exit_code == EXIT_COMPLETE or not host.report.is_leaving:
                self.code, self._log = report.exit_code, report.log
        elif self.code is None and self.should_stop and not (host and host.is_present):
            self.code = -signal.SIGTERM
        return self.code

    def terminate(self) -> None:
        """Order its host to stop it."""
        self.should_stop = True

    def kill(self) -> None:
        """Withdraw its order, and accept no more of its files."""
        self.code = -signal.SIGKILL if self.code is None else self.code

    def last_line(self, beginning: str = "") -> str:
        """Return its last line with the host's name, since the cause may be that host's installation."""
        line = super().last_line(beginning)
        return line and f"on {self.host}: {line}"

    def log_tail(self) -> str:
        return self._log


@dataclass
class HostTable:
    """Places ranks on hosts. Only `receive`, `orders_for` and `is_ordered` are for the server's thread."""

    blocks: Blocks
    report: Callable[[str], None]
    next_incarnation: Callable[[], int]
    hosts: dict[str, Host] = field(default_factory=dict)
    workers: dict[int, RemoteWorker] = field(default_factory=dict)
    """The latest of each rank."""

    def receive(self, report: Report, address: str) -> Host:
        """Record a report."""
        now = time.monotonic()
        host = self.hosts.setdefault(report.id, Host(report=report, address=address, seen=now, arrived=now))
        host.statuses |= {key: (each.status, now) for key, each in report.learners.items() if each.status}
        host.report, host.seen = report, now
        return host

    def orders_for(self, host: Host) -> Orders:
        """Return the host's ranks and processes."""
        workers = [each for each in list(self.workers.values()) if each.host is host and each.code is None]
        orders = {each.incarnation: Order(rank=each.rank, should_stop=each.should_stop) for each in workers}
        return Orders(ranks=list(host.ranks), first_place=host.first_place, learners=orders)

    def is_ordered(self, rank: int, incarnation: int) -> bool:
        """Return whether this is the process that may write the rank's folder."""
        worker = self.workers.get(rank)
        return worker is not None and worker.incarnation == incarnation and worker.code is None

    def list_hosts(self) -> list[Host]:
        """Return all hosts that have reported, oldest first."""
        return list(self.hosts.values())

    def find_host(self, rank: int) -> Host | None:
        """Return the host that has the rank, or had it last."""
        return next((host for host in self.list_hosts() if rank in host.ranks), None)

    def list_vacant(self, learners: int) -> list[range]:
        """Return the blocks that need a host."""
        taken = {host.ranks for host in self.list_hosts() if host.is_present}
        return [block for block in self.blocks.up_to(learners)[1:] if block not in taken]

    def list_spares(self, learners: int) -> list[Host]:
        """Return the hosts that have nothing to run."""
        idle = (host for host in self.list_hosts() if not host.ranks or host.ranks.start >= learners)
        return [it for it in idle if it.is_present and not (it.report.is_leaving or self.orders_for(it).learners)]

    def place(self, learners: int) -> list[int]:
        """Give vacant blocks to spares, and return their ranks. A lost host keeps its block until then."""
        for host in self.list_hosts():
            if host.was_present != (is_present := host.is_present):
                host.was_present = is_present
                self.report(f"host {host} {'is back' if is_present else describe_absence(host)}")
        placed: list[int] = []
        for host in self.list_spares(learners):
            if not (vacant := self.list_vacant(learners)):
                break
            block = next((each for each in vacant if each.start == host.report.first_rank), vacant[0])
            if (former := self.find_host(block.start)) is not None:
                former.ranks = range(0)
            host.first_place = self._find_free_place(host, len(block))
            host.ranks, host.arrived = block, None
            placed += block
            self.report(f"host {host} takes {describe_ranks(block, learners)}")
        return placed

    def _find_free_place(self, host: Host, size: int) -> int:
        """Return the first of `size` consecutive places that no learner on the host's machine has."""
        others = (it for it in self.list_hosts() if it is not host and it.address == host.address and it.is_present)
        taken = {it.first_place + index for it in others for index in range(len(it.ranks))}
        taken.update(() if host.address else self.blocks.first)
        return next(start for start in itertools.count() if taken.isdisjoint(range(start, start + size)))

    def take_newcomer(self, learners: int) -> Host | None:
        """Return a new host for which the run has no rank, once. It may have come to replace one that is silent."""
        last_heard = min((it.seen for it in self.list_hosts() if it.ranks and it.is_present), default=float("inf"))
        for host in self.list_spares(learners):
            if host.arrived is not None and host.arrived < last_heard and not self.list_vacant(learners):
                host.arrived = None
                return host
        return None

    def bind_workers(self) -> None:
        """Order each worker from the host of its rank. Call it once the plan has that host's addresses."""
        for worker in self.workers.values():
            if worker.exit_code() is None and worker.host is not (host := self.find_host(worker.rank)):
                worker.host = None  # the former host must not see the new incarnation
                worker.incarnation, worker.host = self.next_incarnation(), host


def describe_absence(host: Host) -> str:
    """Return the words that follow the name of a host that is not present."""
    if host.report.has_left:
        return "has left"
    return f"is lost: it has not reported for {LOST_SECONDS:g} s; check it and its network, or let another host join"


def describe_ranks(block: range, learners: int) -> str:
    """Return `learner 2` or `learners 2 to 3`, for the planned part of a block."""
    last = min(block.stop, learners) - 1
    return f"learner {last}" if last == block.start else f"learners {block.start} to {last}"
