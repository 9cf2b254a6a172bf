"""The main phase of `gala run`: drives the `Supervisor`, applies edits of galarun.yaml and handles signals."""

from __future__ import annotations

import contextlib
import time

from gala import early_end, names
from gala.algorithms import ALGORITHMS
from gala.errors import SpecError
from gala.formats import notices
from gala.local.debug import InProcessWorker
from gala.local.reload import LiveDocument
from gala.local.session_state import CallbackError, LaunchSession
from gala.local.supervisor import Outcome
from gala.plan import RunPlan, plan
from gala.spec import parse
from gala.spec.parsing import loader


class WatchLoop:
    """Keeps the plan and the workers in line with the document, several times a second."""

    def __init__(self, session: LaunchSession) -> None:
        self._session = session
        self._document = LiveDocument(session.directory, session.display.log)
        self._epoch = session.options.admission.epoch
        self._next_energy = float("-inf")
        self._is_interrupted = False
        self._moved_ranks: set[int] = set()
        """Ranks that have a new host, whose address the plan lacks."""
        self._given_up: list[int] = []
        """`_list_given_up` when the plan was written."""

    def run(self) -> Outcome:
        """Start the workers and the trackers, and return when no worker is left. Raises: RunError, OSError."""
        session = self._session
        session.write_record("running")
        self._document.write(session.run)
        while session.leader and session.leader.is_gathering(session.run.spec):
            session.interrupts.wait(session.options.intervals.tick)
            session.run = self._document.read_changed(session.run) or session.run
            session.take_snapshot(time.monotonic())
            if session.interrupts.received or session.run.spec.run_policy.suspend:
                return "stopped"
        session.counted_until = time.monotonic()
        first_plan = self._write_plan()
        if session.stored is not None:
            session.stored.start_mirroring()
        if session.fork_server is not None:
            session.fork_server.wait_until_ready(session.interrupts, session.options.timeouts.check)
        self._apply_plan(first_plan)
        session.start_trackers()
        while True:
            session.interrupts.wait(session.options.intervals.tick)
            self._run_debugged_learner()
            if (outcome := self._tick()) is not None:
                return outcome

    def _run_debugged_learner(self) -> None:
        session = self._session
        for learner in list(session.supervisor.learners.values()):
            if isinstance(learner.process, InProcessWorker):
                try:
                    learner.process.run(self._tick, session.interrupts)
                except OSError as error:
                    raise CallbackError(error) from error

    def _tick(self) -> Outcome | None:
        """Do what is due, and return the outcome if the session must end."""
        session = self._session
        now = time.monotonic()
        session.check_directory()
        session.count_wall_clock(now)
        self._handle_signals(now)
        if not session.is_stopping:
            self._reload_document(now)
            session.check_deadline(now)
            self._check_early_end()
            self._check_lease(now)
        self._follow_hosts(now)
        session.supervisor.poll(now)
        self._announce_given_up()
        outcome = session.supervisor.outcome
        if outcome == "finished" and not session.record.is_ending:
            session.record.is_ending = True  # refuse further changes, then loop once more to apply any pending one
            session.write_record("running")
            return None
        session.refresh_display(now, always=outcome is not None)
        if now >= self._next_energy or outcome is not None:
            self._next_energy = now + session.options.intervals.record
            session.energy.record(session.record.wall_seconds, counts=not session.suspended)
        known = (session.supervisor.pids, session.is_stopping)
        if now >= session.next_record or known != (session.record.worker_pids, session.record.is_stopping):
            session.write_record(session.record.state)
        if outcome is not None and not (session.suspended and self._wait_or_resume()):
            return outcome
        return None

    def _list_given_up(self) -> list[int]:
        """Return the ranks whose stored steps the others must take."""
        supervisor, algorithm = self._session.supervisor, ALGORITHMS[self._session.run.spec.algorithm]
        # A new epoch before the first steps would make learners that start wait for a state that nobody has.
        learners, has_steps = supervisor.learners.items(), algorithm.replays and supervisor.has_trained
        return [rank for rank, each in learners if has_steps and each.phase == "given up" and not each.is_done]

    def _announce_given_up(self) -> None:
        session = self._session
        if self._list_given_up() != self._given_up and session.supervisor.is_active and not session.is_stopping:
            with contextlib.suppress(OSError):  # a full disk is reported elsewhere; the next tick retries
                self._write_plan()

    def _follow_hosts(self, now: float) -> None:
        """Give vacant ranks to new hosts, and enlarge the run for one that finds none."""
        session, learners = self._session, self._session.supervisor.learners
        if (leader := session.leader) is None:
            return
        spec, table = session.run.spec, leader.table
        failure = leader.update(session.supervisor, session.monitor.poller.statuses, spec, now)
        if session.is_stopping or session.suspended or any(learner.is_done for learner in learners.values()):
            return
        if failure:
            session.failure_type = type(failure)
            session.fail(str(failure), "hosts are missing", now)
            return
        self._moved_ranks.update(table.place(spec.learners))
        with contextlib.suppress(OSError):  # a full disk is reported elsewhere; the next tick retries
            if self._moved_ranks:
                new_plan = self._write_plan()
                for rank in self._moved_ranks & learners.keys():
                    if learners[rank].process is None:  # its failures may have been those of its former host
                        del learners[rank]
                self._moved_ranks.clear()
                self._apply_plan(new_plan)
            table.bind_workers()
            if leader.group is None and (host := table.take_newcomer(spec.learners)) is not None:
                size = table.blocks.up_to(spec.learners)[-1].stop + len(table.blocks.first)
                try:
                    larger = parse(loader.override(session.run.document(), [f"spec.learners={size}"]))
                except SpecError as error:
                    session.display.log(f"host {host} only stands by for a lost host: {error}")
                else:
                    session.directory.write_run(larger)  # the next tick applies it like a user's edit

    def _handle_signals(self, now: float) -> None:
        session = self._session
        if session.interrupts.is_repeated:
            session.supervisor.kill()
        elif session.interrupts.received and not (self._is_interrupted or session.failure):
            self._is_interrupted = True
            session.note = "stopping: the workers are writing checkpoints; a second Ctrl-C kills them"
            session.display.log(session.note)
            session.supervisor.stop(now)

    def _reload_document(self, now: float) -> None:
        session = self._session
        run = self._document.read_changed(session.run)
        if run is None:
            return
        before, session.run = session.run, run
        session.record.is_ending = False
        if run.spec.run_policy.suspend:
            session.suspended = True
            session.note = "suspended; set spec.runPolicy.suspend to false to resume"
            session.supervisor.stop(now)
            session.write_record("suspended")
        elif not session.suspended:
            try:
                new_plan = self._write_plan()
            except OSError as error:
                session.display.log(
                    f"{names.PLAN_FILE} cannot be written: {error.strerror}; the run continues unchanged"
                )
                session.run = before
                with contextlib.suppress(OSError):  # restore the file, or a retry would not count as a change
                    self._document.write(before)
                return
            self._apply_plan(new_plan)
        session.was_changed = True

    def _wait_or_resume(self) -> bool:
        """Restart the workers of a suspended run if `suspend` was cleared. Return False if the session must end."""
        session = self._session
        if session.is_stopping:
            return False
        if not session.run.spec.run_policy.suspend:
            session.suspended = False
            session.note = ""
            session.write_record("running")
            self._apply_plan(self._write_plan())
        return True

    def _check_lease(self, now: float) -> None:
        session = self._session
        if session.stored is not None and session.stored.failure:
            session.stored.stop_mirroring()
            session.fail(session.stored.failure, "another writer has the run's storage", now)

    def _check_early_end(self) -> None:
        """End the run once the learners' scores or a callback call for that."""
        session = self._session
        spec = session.run.spec
        if session.suspended or session.ends_at not in (None, spec.run_policy.finish_at_steps):
            return
        end = early_end.find_signalled_end(
            spec, [each.parsed.end_signals for each in session.monitor.poller.statuses.values()]
        )
        if end is None or (session.ends_at is not None and session.ends_at <= end.steps):
            return
        try:
            new_plan = self._write_plan(end.steps)
        except OSError:  # a full disk is reported elsewhere; the next tick retries
            return
        cause = end.describe()
        if end.stop_at_return is not None:
            cause = (
                f"the model at {end.steps:,} steps has a mean return of at least {end.stop_at_return:g} "
                "(spec.evaluation.stopAtReturn)"
            )
        session.display.log(f"{cause[0].lower()}{cause[1:]}: ending the run")
        self._apply_plan(new_plan)

    def _write_plan(self, ends_at: int | None = None) -> RunPlan:
        """Write the next plan, keeping an earlier early end unless the spec asks for more.

        Call this before `_apply_plan`, because a worker reads the file when it starts.
        """
        session = self._session
        planned = early_end.find_planned_end(session.run.spec)
        ends = (ends_at, session.directory.early_end(session.run.spec), None if planned is None else planned.steps)
        ends_at = min(filter(None, ends), default=None)
        address = (session.leader or session.ports).address
        uid, given_up = session.record.uid, self._list_given_up()
        new_plan = plan(session.run, epoch=self._epoch, uid=uid, address=address, ends_at=ends_at, given_up=given_up)
        session.directory.write_plan(new_plan)
        if session.leader is not None:
            session.leader.publish(new_plan, session.build_environment(0)[notices.VARIABLE])
        session.ends_at, self._given_up = ends_at, given_up
        self._epoch += 1
        return new_plan

    def _apply_plan(self, new_plan: RunPlan) -> None:
        session = self._session
        session.supervisor.apply_plan(new_plan, time.monotonic())
        session.write_record("running")
