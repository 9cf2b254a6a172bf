"""Connects the table of hosts with the launcher: addresses for the plan, statuses for the display, and warnings."""

from __future__ import annotations

import shlex
import socket
import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Final

from gala import names
from gala.algorithms import ALGORITHMS
from gala.display.table import ACTIVE_STATES, LearnerRow, RunSnapshot
from gala.errors import HostsLostError, RunError
from gala.hosts import credentials, slurm
from gala.local.hosts.listener import ListeningSocket, is_routable
from gala.local.hosts.server import LeaderServer
from gala.local.hosts.table import HostTable, RemoteWorker, describe_absence, describe_ranks
from gala.local.status import PolledStatus
from gala.local.supervisor import Supervisor
from gala.plan import NO_ADDRESS, Address, RunPlan
from gala.processes.ports import ALL_INTERFACES, PortReservation, format_address
from gala.run_folder.rundir import RunDirectory
from gala.run_folder.summaries import format_path
from gala.spec import RunSpec
from gala.support.plural import format_plural

UNREACHED_SECONDS: Final = 30.0
"""A host whose learners get no connection from the others for this long is reported."""
ESSENTIAL_SECONDS: Final = 120.0
"""Under Slurm, which replaces no node, a run that cannot train without a missing host ends after this long."""


class Leader:
    """One session's hosts, for the launcher's main thread."""

    def __init__(
        self,
        listener: ListeningSocket,
        directory: RunDirectory,
        *,
        files: Mapping[str, bytes],
        code_folder: str | None,
        report: Callable[[str], None],
        next_incarnation: Callable[[], int],
    ) -> None:
        """Start serving, and invite the hosts. Raises: OSError, UsageError."""
        listen, own = listener.listen, listener.blocks.first
        self.group, self._report = listen.group, report
        self.table = HostTable(listener.blocks, report, next_incarnation)
        self._ports = PortReservation(ALL_INTERFACES)
        for rank in own if listen.port else ():
            self._ports.address(rank, listen.port + 1 + rank)
        self._host = listen.host if listen.host and is_routable(listen.host) else ""
        self._name = slurm.describe_task() if self.group else socket.gethostname()
        self._addresses, token = listener.list_addresses(), listener.publish()
        setup = listener.build_setup(files, code_folder)
        self.server = LeaderServer(listener.socket, directory, self.table, setup, token)
        self._started = self._last_complete = time.monotonic()
        self._last_reached: dict[range, float] = {}
        self._warnings: list[str] = []
        token_file = shlex.quote(format_path(directory.path / names.HOSTS_DIRECTORY / credentials.TOKEN_FILE))
        self._join_command = f"gala join {shlex.quote(self._addresses[0])} < {token_file}"
        if self.group is not None:
            self.group.invite(self._addresses, token)

    def close(self, state: str) -> None:
        """Dismiss the hosts."""
        self.server.close(state)
        self._ports.close()

    def announce(self, spec: RunSpec) -> None:
        """Say how the learners are divided, and how to join."""
        self._report(f"host {self._name} leads, with {describe_ranks(self.table.blocks.first, spec.learners)}")
        if self.group is None:
            self._report(
                f"each host runs {len(self.table.blocks.first)} (spec.worker.learnersPerPod); to add one, copy the "
                f"token there, and run: {self._join_command}"
            )
        elif (idle := len(self.group.names) - spec.learners) > 0:
            self._report(
                f"warning: {idle} of the tasks only stand by for a lost host, since spec.learners: {spec.learners} is "
                f"the total; use them with --learners {len(self.group.names)}"
            )
        if ALGORITHMS[spec.algorithm].opens_ports:
            self._report(
                f"warning: the all-reduce of {spec.algorithm} uses any free port, without TLS or the token; run it "
                "only in a trusted network"
            )
        if spec.run_policy.min_learners > len(self.table.blocks.first):
            learners = format_plural(spec.run_policy.min_learners, "learner")
            self._report(f"waiting for hosts for {learners} (spec.runPolicy.minLearners)")

    def is_gathering(self, spec: RunSpec) -> bool:
        """Place the hosts that have arrived, and return whether the first plan must wait for more."""
        self.table.place(spec.learners)
        missing = sum(rank < spec.learners for block in self.table.list_vacant(spec.learners) for rank in block)
        if self.group is None:
            return spec.learners - missing < spec.run_policy.min_learners
        if missing and time.monotonic() - self._started >= slurm.MEETING_SECONDS:
            known = {self._name, *(host.report.name for host in self.table.list_hosts())}
            self._report(
                f"warning: starting without {', '.join(name for name in self.group.names if name not in known)}: no "
                f"request has arrived at {' or '.join(self._addresses)}; open that port, or name a reachable address "
                "of this node with --address"
            )
            return False
        return missing > 0

    def address(self, rank: int) -> Address:
        """Return a rank's address. Its HTTP port is open only on its own machine."""
        if (host := self.table.find_host(rank)) is None and rank not in self.table.blocks.first:
            return NO_ADDRESS
        ports = self._ports.address(rank) if host is None else host.report.ports[rank - host.ranks.start]
        name = (host and host.address) or self._host or self.server.own_address or ALL_INTERFACES
        return replace(ports, gossip=format_address(name, int(ports.gossip.rpartition(":")[2])))

    def publish(self, plan: RunPlan, notices: str) -> None:
        """Give the hosts a new plan."""
        self.server.plan, self.server.notices = (plan.epoch, plan.to_json()), notices

    def spawn(self, rank: int) -> RemoteWorker:
        """Return a new process of the rank, which starts once it has a host."""
        worker = self.table.workers[rank] = RemoteWorker(rank)
        return worker

    def update(
        self, supervisor: Supervisor, statuses: dict[int, PolledStatus], spec: RunSpec, now: float
    ) -> RunError | None:
        """Pass the hosts' reports to the supervisor and `statuses`. Return the error that ends the run, if any."""
        learners, vacant = supervisor.learners, self.table.list_vacant(spec.learners)
        waiting = {rank for block in vacant for rank in block if rank in learners and learners[rank].process}
        is_over = any(learner.is_done for learner in learners.values())
        for rank, learner in learners.items():
            if not isinstance(worker := learner.process, RemoteWorker):
                continue
            if worker.host is None or worker.report is None or rank in waiting:
                learner.started = now  # it has not joined the others, and its last status is void
            elif latest := worker.host.statuses.pop(worker.incarnation, None):
                statuses[rank] = PolledStatus(*latest)
            if (rank in waiting and is_over) or (learner.phase == "leaving" and worker.host is None):
                supervisor.terminate(learner, now)
        phases = [learner.phase for rank, learner in learners.items() if rank not in waiting]
        if waiting and set(phases) == {"given up"}:
            return RunError(f"no learner with a host is left: {supervisor.last_failure}")
        traits, left = ALGORITHMS[spec.algorithm], len(phases) - phases.count("given up")
        is_short = left < spec.run_policy.min_learners or traits.count_acting_ranks(left) < 1
        if not (self.group and waiting and (is_short or waiting & set(traits.essential_ranks(spec.learners)))):
            self._last_complete = now
        elif now - self._last_complete >= ESSENTIAL_SECONDS:
            lacking = _describe_vacancies(vacant, spec)
            return HostsLostError(
                f"{lacking}; the run cannot continue with {left} of its learners; "
                "it resumes when the job is requeued or submitted again"
            )
        return None

    def annotate(self, snapshot: RunSnapshot, statuses: Mapping[int, PolledStatus], spec: RunSpec) -> RunSnapshot:
        """Return the snapshot with the learners' hosts and the warnings about them, and report the new ones."""
        rows = [self._annotate_row(row) for row in snapshot.learners]
        warnings = [*self._list_unreached(rows, statuses, spec), *list(self.server.problems.values())]
        absent = {row.rank for row in rows if row.state in ("pending", "lost")}
        vacant = [block for block in self.table.list_vacant(spec.learners) if block.start in absent]
        if vacant and snapshot.state in ("Running", "Degraded"):
            remedy = "" if self.group else f"; lower --learners, or add a host with: {self._join_command}"
            warnings.append(f"{_describe_vacancies(vacant, spec)}{remedy}")
        for warning in warnings:
            if warning not in self._warnings:
                self._report(warning)
        self._warnings = warnings
        state = "Degraded" if warnings and snapshot.state == "Running" else snapshot.state
        return replace(snapshot, learners=rows, warnings=[*warnings, *snapshot.warnings], state=state)

    def _annotate_row(self, row: LearnerRow) -> LearnerRow:
        if row.rank in self.table.blocks.first:
            return replace(row, node=self._name)
        host, worker = self.table.find_host(row.rank), self.table.workers.get(row.rank)
        if host is None:
            return replace(row, state="pending", detail="no host has joined for it")
        if host.is_present or worker is None or (worker.code or -1) > 0:
            return replace(row, node=host.report.name)
        state = "pending" if host.report.has_left else "lost"
        return replace(row.without_rates(), state=state, detail=f"host {host} {describe_absence(host)}")

    def _list_unreached(self, rows: list[LearnerRow], statuses: Mapping[int, PolledStatus], spec: RunSpec) -> list[str]:
        """Return a warning for each host that runs learners, and gets no connection from those of the others."""
        active = {row.rank for row in rows if row.state in (*ACTIVE_STATES, "stalled") and row.rank in statuses}
        traits, now, warnings = ALGORITHMS[spec.algorithm], time.monotonic(), []
        can_train = active >= set(traits.essential_ranks(spec.learners))
        for block in self.table.blocks.up_to(spec.learners if traits.gossips else 1):  # else all connect to rank 0
            own = active.intersection(block)
            senders = {peer for rank in own for peer in statuses[rank].parsed.in_peers}
            if not (can_train and own and active - own) or senders - own:
                self._last_reached[block] = now
            elif now - self._last_reached.setdefault(block, now) >= UNREACHED_SECONDS:
                host = self.table.find_host(block.start)
                warnings.append(
                    f"the other hosts cannot reach {self._name if host is None else host.report.name} at "
                    f"{self.address(min(own)).gossip}; open that port in its firewall, or start it with --address "
                    "HOST:PORT for an address that they can reach"
                )
        return warnings


def _describe_vacancies(blocks: list[range], spec: RunSpec) -> str:
    listed = ", ".join(describe_ranks(block, spec.learners) for block in blocks[:3])
    return f"no host runs {listed}{' and others' if blocks[3:] else ''}"
