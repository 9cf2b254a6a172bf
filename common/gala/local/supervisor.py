"""The supervisor starts, restarts and stops a run's worker processes so that they match its plan.

With GALA no rank is special: a learner that crashes or is given up loses only its share of the work. If the plan has
essential ranks, the others wait for one that crashed, and the run fails when it is given up. The supervisor has no
access to the terminal, signals or files; the launcher calls `poll` several times a second and reads `outcome`.

A learner's phases:

    running --EXIT_COMPLETE--> finished      (running again if totalSteps is raised)
       |  '--exit 2 before any learner has trained--> the run fails with the worker's message
       '--any other exit--> backing off --> running again, or given up (`gala.processes.restarts`)
    running --rank removed from the plan--> leaving --exit--> removed

`Supervisor` adds the decisions about a whole run to `gala.processes.supervisor`, which `gala_worker.pod` shares.
"""

from __future__ import annotations

import signal
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Literal

from gala.formats.simulator_restarts import ACTIONS_AT_FAULT
from gala.plan import RunPlan
from gala.processes import closing
from gala.processes.guarded import GuardedProcess
from gala.processes.restarts import EXIT_USAGE_ERROR, may_be_misconfigured
from gala.processes.supervisor import EXIT_COMPLETE, ProcessSupervisor, SupervisedLearner, describe_crash

Outcome = Literal["finished", "failed", "stopped"]
_SAVED_EXIT_CODES = (EXIT_COMPLETE, 128 + signal.SIGTERM, 128 + signal.SIGINT)


@dataclass(kw_only=True)
class Supervisor(ProcessSupervisor[SupervisedLearner]):
    """Manages all learners of one run, and decides its outcome."""

    has_joined: Callable[[SupervisedLearner], bool] = lambda learner: True
    """Returns whether a running worker is known to have joined the others."""
    reported_total_steps: Callable[[SupervisedLearner], int] = lambda learner: 0
    """Returns the total steps in a worker's latest status, or 0 if there is none."""
    record_crash: Callable[[int, str, str], None] = lambda rank, cause, log: None
    """Keeps the end of the log of a worker that has failed."""
    usage_error: str | None = None
    """The message of the worker whose usage error has ended the run, at once or after its last restart."""
    failure: str | None = None
    """The reason why the run cannot continue, other than a usage error."""
    last_failure: str = ""
    """A description of the last learner that was given up, with the cause."""
    stateful_ranks: tuple[int, ...] = ()
    unsaved_exits: dict[int, str] = field(default_factory=dict)
    """By rank: a description of its last exit, unless that shows that it had saved its state."""
    _shortage: Callable[[int], str] = lambda left: ""
    _essential: tuple[int, ...] = ()
    _total_steps: int = 0
    _first_finish: float | None = None

    def apply_plan(self, plan: RunPlan, now: float) -> None:
        """Start the ranks that are new in `plan`, and mark those that it lacks as leaving.

        After a stop, or if the total steps were raised, learners that had finished are started again.
        """
        is_raised = plan.total_steps > self._total_steps
        has_more_work = is_raised or self._stopping
        if has_more_work:
            self._first_finish = None
        self._total_steps = plan.total_steps
        self._backoff_limit = plan.spec.run_policy.backoff_limit
        self._shortage = plan.describe_shortage
        self._essential, self.stateful_ranks = plan.essential_ranks, tuple(plan.stateful_ranks)
        self._stopping = False
        for entry in plan.learners:
            learner = self.learners.get(entry.rank)
            if learner is None and self._first_finish is not None:
                self.report(f"learner {entry.rank} was added after the run finished and is not started")
                self.learners[entry.rank] = SupervisedLearner(plan=entry, phase="given up", is_done=True)
            elif learner is None or learner.phase == "stopped" or (learner.is_done and has_more_work):
                learner = SupervisedLearner(plan=entry)
                self.learners[entry.rank] = learner
                self._start(learner, now)
            else:
                learner.plan = entry
                learner.rejoins = learner.phase == "leaving"
                if is_raised:
                    learner.total_raised_at = now
        self._remove_unplanned(plan.ranks, now)

    def poll(self, now: float) -> None:
        """Handle exited processes, start due restarts, enforce the timeouts and fail a run with too few learners."""
        super().poll(now)
        self._check_min_learners(now)

    @property
    def outcome(self) -> Outcome | None:
        """The run's outcome, or None while a worker is running or waiting for a restart."""
        if self.is_active:
            return None
        if self.usage_error is not None or self.failure is not None:
            return "failed"
        if self._stopping:
            return "stopped"
        return "finished" if self._first_finish is not None else "failed"

    def _on_exit(self, learner: SupervisedLearner, process: GuardedProcess, code: int, now: float) -> None:
        learner.process = None
        rank, is_over = learner.plan.rank, self._first_finish is not None
        if mark := self._find_failed_close(learner, process):
            self.record_crash(rank, f"{describe_crash(process, code)} in close()", process.log_tail())
            self.report(f"learner {rank} has completed its training, and then failed to close its simulators")
            closing.publish(mark)
            code = EXIT_COMPLETE
        if code in _SAVED_EXIT_CODES:
            self.unsaved_exits.pop(rank, None)
        else:
            self.unsaved_exits[rank] = (code == -signal.SIGKILL and learner.kill_cause) or describe_crash(process, code)
            # A process that is stopped while it starts has no signal handler yet.
            if learner.terminated_at is None or code != -signal.SIGTERM:
                self.record_crash(rank, self.unsaved_exits[rank], process.log_tail())
        concerns_all = not self.has_trained or ACTIONS_AT_FAULT in learner.last_line
        if code == EXIT_USAGE_ERROR and concerns_all and self.usage_error is None and not is_over:
            self.usage_error = _read_usage_error(rank, process)
            learner.phase = "given up"
            self.stop(now)
        elif learner.phase == "leaving":
            if learner.rejoins and not self._stopping and not is_over:
                self._start(learner, now)
            else:
                del self.learners[rank]
                self.report(f"learner {rank} has left the ring")
        elif self._stopping:
            learner.phase = "stopped"
        elif not is_over and self._exited_before_new_total(learner, code):
            self._start(learner, now)
        elif code == EXIT_COMPLETE:
            learner.phase, learner.is_done = "finished", True
            if self._first_finish is None:
                self._first_finish = now
                for other in self.learners.values():
                    if other.phase == "backing off":
                        other.phase, other.is_done = "given up", True
                    elif self._joined_too_late(other, learner):
                        self.report(f"learner {other.plan.rank} did not join before the run finished; stopping it")
                        self.terminate(other, now)
        elif is_over:
            learner.phase = "finished" if learner.terminated_at is not None else "given up"
            learner.is_done = True
        else:
            self._on_failure(learner, code, describe_crash(process, code), now)
            self._check_min_learners(now)
            if may_be_misconfigured(code, learner.last_line) and (self.failure or not self.is_active):
                self.usage_error = _read_usage_error(rank, process)

    def _joined_too_late(self, learner: SupervisedLearner, first: SupervisedLearner) -> bool:
        """Return whether an added or restarted worker has no peer to bootstrap from, now that `first` has finished.

        Such a worker would repeat the whole run alone and then be averaged with the others, or, if all ranks are
        essential, wait for them forever. A parameter server that restarts while its actors finish must still finish.
        """
        is_late = learner.process is not None and learner.started > first.started
        is_awaited = learner.plan.rank in self._essential and first.plan.rank not in self._essential
        return is_late and not is_awaited and not self.has_joined(learner)

    def _exited_before_new_total(self, learner: SupervisedLearner, code: int) -> bool:
        """Return whether the worker may have exited because of a total that has since been raised.

        It may have missed the change while saving its final state, which can take minutes, or have been stopped as a
        straggler. If it has already reached the new total, its next process exits immediately.
        """
        if learner.total_raised_at is None:
            return False
        if learner.terminated_at is not None:
            return learner.terminated_at <= learner.total_raised_at
        return code == EXIT_COMPLETE and self.reported_total_steps(learner) < self._total_steps

    def _describe_wait(self, rank: int) -> str:
        return "; the others wait for it" if rank in self._essential and len(self.learners) > 1 else ""

    def _on_given_up(self, rank: int, description: str, now: float) -> None:
        self.last_failure = description
        survivors = sum(other.phase in ("running", "backing off") for other in self.learners.values())
        if rank in self._essential and survivors:
            self.failure = f"{description}; the others cannot continue without it"
            self.report(self.failure)
            self.stop(now)
        else:
            self.report(f"{description}; {f'{survivors} still running' if survivors else 'none is left'}")

    def _check_min_learners(self, now: float) -> None:
        """Fail the run if too few learners are left. If none is left, there is nothing to stop."""
        ranks = [learner for learner in self.learners.values() if learner.phase != "leaving"]
        left = sum(learner.phase != "given up" for learner in ranks)
        if self._stopping or self._first_finish is not None or not left or not (detail := self._shortage(left)):
            return
        self.failure = f"{left} of {len(ranks)} learners are left, {detail}"
        self.report(self.failure)
        self.stop(now)

    def _enforce_timeouts(self, learner: SupervisedLearner, now: float) -> None:
        if learner.terminated_at is not None or learner.phase == "leaving":
            super()._enforce_timeouts(learner, now)
        elif self._first_finish is not None and now - self._first_finish >= self.timeouts.stragglers:
            self.report(f"learner {learner.plan.rank} is still running after the total steps were reached; stopping it")
            self.terminate(learner, now)


def _read_usage_error(rank: int, process: GuardedProcess) -> str:
    return process.last_line() or f"learner {rank} exited with code 2 and no error message"
