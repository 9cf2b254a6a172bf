"""The supervisor after a learner has finished, including when the total steps are then raised."""

from __future__ import annotations

from gala.formats import worker_status
from gala.local import status
from gala.local.status import PolledStatus
from gala.processes.supervisor import EXIT_COMPLETE
from supervised_ring import Ring


class TestEnd:
    def test_after_the_first_finish_crashes_are_not_restarted_and_stragglers_are_stopped(self) -> None:
        ring = Ring(3)
        ring.exit(0, code=EXIT_COMPLETE, at=100)
        ring.exit(1, code=1, at=101)
        assert ring.phases()[1] == "given up"
        ring.supervisor.poll(219)
        assert not ring.process(2).terminated
        ring.supervisor.poll(220)
        assert ring.process(2).terminated
        ring.exit(2, code=143, at=221)
        assert ring.supervisor.outcome == "finished"

    def test_the_first_finish_cancels_pending_restarts(self) -> None:
        ring = Ring(2)
        ring.exit(1, code=1, at=99.5)
        ring.exit(0, code=EXIT_COMPLETE, at=100)
        assert ring.supervisor.outcome == "finished"
        ring.supervisor.poll(200)
        assert len(ring.processes[1]) == 1

    def test_the_first_finish_cancels_restarts_for_earlier_plan_changes(self) -> None:
        """After a raised total and a rejoin, a restarted A2C learner would wait for peers that have exited."""
        ring = Ring(3, "A2C")
        ring.apply_plan(2, at=100)
        ring.apply_plan(3, at=101, total_steps=2000)
        ring.exit(0, code=1, at=102)
        ring.supervisor.poll(103)
        ring.apply_plan(3, at=110, total_steps=2000, ends_at=1500)
        for rank in range(3):
            ring.exit(rank, code=EXIT_COMPLETE, at=112)
        assert [len(ring.processes[rank]) for rank in range(3)] == [2, 1, 1]
        assert ring.supervisor.outcome == "finished"

    def test_after_a_stop_a_plan_starts_everyone_again(self) -> None:
        ring = Ring(2)
        ring.supervisor.stop(10)
        ring.exit(0, code=143, at=11)
        ring.exit(1, code=143, at=11)
        ring.apply_plan(2, at=20)
        assert [len(processes) for processes in ring.processes.values()] == [2, 2]
        assert ring.supervisor.outcome is None

    def test_raising_the_total_restarts_finished_learners_and_clears_the_straggler_timeout(self) -> None:
        ring = Ring(4)
        ring.exit(3, code=1, at=99.5)
        ring.exit(0, code=EXIT_COMPLETE, at=100)
        ring.exit(1, code=1, at=101)
        assert ring.phases() == {0: "finished", 1: "given up", 2: "running", 3: "given up"}
        ring.apply_plan(4, at=110, total_steps=2000)
        assert [len(ring.processes[rank]) for rank in range(4)] == [2, 2, 1, 2]
        ring.supervisor.poll(300)
        assert not any(ring.process(rank).terminated for rank in range(4))
        ring.exit(1, code=1, at=301)
        assert ring.phases()[1] == "backing off"
        for rank in (0, 2, 3):
            ring.exit(rank, code=EXIT_COMPLETE, at=302)
        assert ring.supervisor.outcome == "finished"

    def test_removing_an_early_end_restarts_finished_learners(self) -> None:
        ring = Ring(2)
        ring.apply_plan(2, at=10, ends_at=300)
        ring.exit(0, code=EXIT_COMPLETE, at=11)
        ring.apply_plan(2, at=12)
        assert ring.phases() == {0: "running", 1: "running"}
        assert len(ring.processes[0]) == 2

    def test_raising_the_total_does_not_restart_a_learner_at_its_backoff_limit(self) -> None:
        ring = Ring(2)
        for at in (10, 20, 30):
            ring.exit(0, code=1, at=at)
            ring.supervisor.poll(at + 5)
        ring.apply_plan(2, at=50, total_steps=2000)
        assert ring.phases() == {0: "given up", 1: "running"}

    def test_a_learner_added_after_the_first_finish_starts_only_if_the_total_is_raised(self) -> None:
        ring = Ring(2)
        ring.exit(0, code=EXIT_COMPLETE, at=100)
        ring.apply_plan(3, at=101)
        assert ring.phases() == {0: "finished", 1: "running", 2: "given up"}
        assert "learner 2 was added after the run finished and is not started" in ring.messages
        ring.apply_plan(3, at=102, total_steps=2000)
        assert ring.phases() == {0: "running", 1: "running", 2: "running"}

    def test_a_learner_that_missed_the_raised_total_restarts_however_late_it_exits(self) -> None:
        ring = Ring(2)
        ring.apply_plan(2, at=100, total_steps=2000)
        ring.exit(0, code=EXIT_COMPLETE, at=400)
        assert ring.phases() == {0: "running", 1: "running"}
        ring.exit(0, code=EXIT_COMPLETE, at=402)
        assert ring.phases()[0] == "finished", "its second process had the new total"

    def test_a_learner_that_reached_the_raised_total_has_finished(self) -> None:
        ring = Ring(2)
        ring.apply_plan(2, at=100, total_steps=2000)
        ring.reported_totals = {0: 2000, 1: 2000}
        ring.exit(0, code=EXIT_COMPLETE, at=101)
        assert ring.phases()[0] == "finished"

    def test_a_straggler_that_was_just_stopped_starts_again_with_larger_total_steps(self) -> None:
        ring = Ring(2)
        ring.exit(0, code=EXIT_COMPLETE, at=100)
        ring.supervisor.poll(220)
        assert ring.process(1).terminated
        ring.apply_plan(2, at=221, total_steps=2000)
        ring.exit(1, code=143, at=260)
        assert ring.phases() == {0: "running", 1: "running"}

    def test_a_suspension_clears_the_straggler_timeout(self) -> None:
        ring = Ring(2)
        ring.exit(0, code=EXIT_COMPLETE, at=100)
        ring.supervisor.stop(101)
        ring.exit(1, code=143, at=102)
        assert ring.supervisor.outcome == "stopped"
        ring.apply_plan(2, at=1000)
        ring.supervisor.poll(1001)
        assert [len(ring.processes[rank]) for rank in (0, 1)] == [2, 2]
        assert not ring.process(1).terminated


def test_reported_total_steps_come_from_the_latest_status() -> None:
    (learner,) = Ring(1).supervisor.learners.values()
    assert status.reported_total_steps(learner, {}) == 0
    assert status.reported_total_steps(learner, {0: PolledStatus({worker_status.TOTAL_STEPS: 2000}, 0.0)}) == 2000
