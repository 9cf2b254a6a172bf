"""The supervisor's starts, restarts and stops, with fake processes and a fake clock."""

from __future__ import annotations

import errno
import signal
from typing import Any

import pytest

from gala.processes.restarts import EARLY, REFUSAL
from gala.processes.supervisor import EXIT_COMPLETE
from supervised_ring import Ring


class TestSupervisor:
    def test_a_crashed_learner_restarts_after_its_backoff(self) -> None:
        ring = Ring()
        ring.exit(1, code=1, at=10)
        assert ring.phases() == {0: "running", 1: "backing off", 2: "running"}
        ring.supervisor.poll(10.9)
        assert len(ring.processes[1]) == 1
        ring.supervisor.poll(11)
        assert len(ring.processes[1]) == 2
        ring.exit(1, code=-9, at=12)
        ring.supervisor.poll(13.9)
        assert len(ring.processes[1]) == 2
        ring.supervisor.poll(14)
        assert len(ring.processes[1]) == 3
        assert [len(ring.processes[rank]) for rank in (0, 2)] == [1, 1]

    def test_a_crash_after_ten_healthy_minutes_starts_counting_anew(self) -> None:
        ring = Ring()
        for at in (10, 20, 1000):
            ring.exit(0, code=1, at=at)
            ring.supervisor.poll(at + 5)
        assert ring.phases()[0] == "running"
        assert ring.messages[-1] == "learner 0 crashed with exit code 1 (the last line); restart 1 of 2 in 1 s"
        assert ring.supervisor.restarts[0] == 3

    def test_an_abort_is_reported_with_the_last_log_line(self) -> None:
        ring = Ring()
        ring.exit(0, code=-signal.SIGABRT, at=10)
        [message] = ring.messages
        assert all(part in message for part in ("signal 6", "spec.environment.processes", "(the last line); restart 1"))

    def test_delays_double_up_to_their_maximum_and_end_at_the_limit(self) -> None:
        ring = Ring(backoffLimit=5)
        for at in range(10, 70, 10):
            ring.exit(0, code=1, at=at)
            ring.supervisor.poll(at + 6)
        assert [line.rpartition(" in ")[2] for line in ring.messages[:-1]] == ["1 s", "2 s", "4 s", "6 s", "6 s"]
        assert ring.phases()[0] == "given up"

    def test_a_failed_spawn_is_retried_while_the_others_continue(self) -> None:
        ring = Ring()
        ring.spawn_error = BlockingIOError(errno.EAGAIN, "Resource temporarily unavailable")
        ring.exit(1, code=-9, at=1000)
        ring.supervisor.poll(1001)
        expected = "learner 1 cannot be started (Resource temporarily unavailable); restart 2 of 2 in 2 s"
        assert ring.messages[-1] == expected
        ring.spawn_error = None
        ring.supervisor.poll(1003)
        assert ring.phases() == {0: "running", 1: "running", 2: "running"}

    def test_without_restarts_the_first_crash_is_the_last(self) -> None:
        ring = Ring(backoffLimit=0)
        ring.exit(0, code=1, at=10_000)
        assert ring.phases()[0] == "given up"

    def test_a_learner_beyond_its_limit_is_given_up_and_the_rest_can_finish(self) -> None:
        ring = Ring()
        for at in (10, 20, 30):
            ring.exit(0, code=1, at=at)
            ring.supervisor.poll(at + 5)
        assert ring.phases() == {0: "given up", 1: "running", 2: "running"}
        assert ring.supervisor.outcome is None
        ring.exit(1, code=EXIT_COMPLETE, at=50)
        ring.exit(2, code=EXIT_COMPLETE, at=51)
        assert ring.supervisor.outcome == "finished"

    @pytest.mark.parametrize("algorithm", ["GALA-A2C", "A2C"])
    @pytest.mark.parametrize("has_joined", [True, False])
    def test_a_learner_added_as_the_others_finish_is_stopped_unless_it_has_joined(
        self, algorithm: str, has_joined: bool
    ) -> None:
        ring = Ring(2, algorithm)
        ring.apply_plan(3, at=10)
        ring.starting = set() if has_joined else {2}
        ring.exit(0, code=EXIT_COMPLETE, at=12)
        assert [ring.process(rank).terminated for rank in (1, 2)] == [False, not has_joined]
        ring.exit(1, code=EXIT_COMPLETE, at=13)
        ring.exit(2, code=EXIT_COMPLETE if has_joined else 143, at=14)
        assert ring.supervisor.outcome == "finished"

    def test_an_original_learner_that_starts_slowly_is_left_to_finish(self) -> None:
        ring = Ring(2)
        ring.starting = {1}
        ring.exit(0, code=EXIT_COMPLETE, at=12)
        assert not ring.process(1).terminated

    def test_a_server_that_comes_back_as_an_actor_learner_finishes_is_left_to_finish(self) -> None:
        ring = Ring(algorithm="A3C")
        ring.exit(0, code=1, at=10)
        ring.supervisor.poll(11)
        ring.starting = {0}
        ring.exit(1, code=EXIT_COMPLETE, at=12)
        assert not ring.process(0).terminated

    def test_the_message_says_that_the_others_wait_for_a_crashed_server(self) -> None:
        ring = Ring(algorithm="A3C")
        ring.exit(0, code=-9, at=10)
        assert ring.messages[-1].endswith("(was there enough memory?); restart 1 of 2 in 1 s; the others wait for it")
        ring.exit(1, code=-11, at=11)
        assert ring.messages[-1].endswith("restarted alone); restart 1 of 2 in 1 s")

    def test_the_run_fails_when_an_essential_rank_is_given_up(self) -> None:
        ring = Ring(algorithm="IMPALA")
        for at in (10, 20, 30):
            ring.exit(0, code=1, at=at)
            ring.supervisor.poll(at + 5)
        for rank in (1, 2):
            assert ring.process(rank).terminated
            ring.exit(rank, code=143, at=40)
        assert ring.supervisor.outcome == "failed"
        assert ring.supervisor.failure is not None
        assert ring.supervisor.failure.endswith("after 2 restarts; the others cannot continue without it")

    def test_an_actor_that_is_given_up_does_not_end_the_run(self) -> None:
        ring = Ring(algorithm="IMPALA")
        for at in (10, 20, 30):
            ring.exit(2, code=1, at=at)
            ring.supervisor.poll(at + 5)
        assert ring.phases() == {0: "running", 1: "running", 2: "given up"}
        assert ring.supervisor.failure is None

    def test_the_run_fails_below_min_learners(self) -> None:
        ring = Ring(minLearners=2)
        for at in (10, 20, 30):
            ring.exit(0, code=1, at=at)
            ring.supervisor.poll(at + 5)
        assert ring.supervisor.failure is None
        for at in (40, 50, 60):
            ring.exit(2, code=1, at=at)
            ring.supervisor.poll(at + 5)
        assert ring.process(1).terminated
        ring.exit(1, code=143, at=70)
        assert ring.supervisor.outcome == "failed"
        assert ring.supervisor.failure == "1 of 3 learners are left, fewer than spec.runPolicy.minLearners 2"

    def test_a_parameter_server_without_actors_fails_the_run(self) -> None:
        ring = Ring(algorithm="A3C", backoffLimit=0)
        ring.exit(1, code=1, at=1)
        assert ring.phases()[0] == "running"
        ring.exit(2, code=1, at=2)
        assert ring.supervisor.failure == "1 of 3 learners are left, and none has simulators"
        assert ring.process(0).terminated

    def test_min_learners_is_ignored_after_the_first_finish(self) -> None:
        ring = Ring(minLearners=3)
        ring.exit(0, code=EXIT_COMPLETE, at=10)
        ring.exit(1, code=1, at=11)
        ring.exit(2, code=EXIT_COMPLETE, at=12)
        assert ring.supervisor.outcome == "finished"

    def test_when_all_are_given_up_the_run_has_failed(self) -> None:
        ring = Ring(1)
        for at in (10, 20, 30):
            ring.exit(0, code=1, at=at)
            ring.supervisor.poll(at + 5)
        assert ring.supervisor.outcome == "failed"

    def test_exit_code_2_after_the_first_finish_is_not_a_usage_error(self) -> None:
        """A learner that finished earlier may have damaged checkpoints and no peer left, but its model is saved."""
        ring = Ring()
        ring.exit(0, code=EXIT_COMPLETE, at=1)
        ring.exit(1, code=2, at=2)
        ring.exit(2, code=EXIT_COMPLETE, at=3)
        assert (ring.supervisor.outcome, ring.supervisor.usage_error) == ("finished", None)

    def test_a_usage_error_stops_all_learners_without_restarts(self) -> None:
        ring = Ring()
        ring.exit(1, code=2, at=1)
        assert ring.supervisor.usage_error == "the last line"
        assert ring.process(0).terminated
        assert ring.process(2).terminated
        ring.exit(0, code=143, at=2)
        assert ring.supervisor.outcome is None
        ring.exit(2, code=143, at=2)
        assert ring.supervisor.outcome == "failed"
        assert [len(processes) for processes in ring.processes.values()] == [1, 1, 1]

    @pytest.mark.parametrize("options", [{"num_learners": 1}, {"algorithm": "A2C"}, {"minLearners": 3}])
    def test_a_usage_error_that_outlasts_the_restarts_ends_the_run_as_one(self, options: dict[str, Any]) -> None:
        ring = Ring(**options)
        ring.supervisor.has_trained = True
        for at in (10, 20, 30):
            assert ring.supervisor.usage_error is None
            ring.exit(0, code=2, at=at)
            ring.supervisor.poll(at + 5)
        assert (ring.supervisor.usage_error, len(ring.processes[0])) == ("the last line", 3)

    def test_a_refusal_is_not_restarted_although_steps_have_been_seen(self) -> None:
        ring = Ring()
        ring.supervisor.has_trained = True
        for rank in range(3):
            assert (ring.supervisor.usage_error, ring.process(rank).terminated) == (None, False)
            ring.process(rank).last_line = lambda: f"nothing can be learned{REFUSAL}"
            ring.exit(rank, code=2, at=20)
        ring.supervisor.poll(25)
        assert (ring.supervisor.usage_error, len(ring.processes[0])) == (f"nothing can be learned{REFUSAL}", 1)

    @pytest.mark.parametrize("seconds", [10, 1000])
    @pytest.mark.parametrize("learners", [1, 2])
    def test_an_error_in_the_first_updates_is_restarted_twice(self, learners: int, seconds: int) -> None:
        ring = Ring(learners, backoffLimit=6)
        ring.supervisor.has_trained = True
        for attempt, phase in enumerate(["running", "running", "given up"], 1):
            ring.process(0).last_line = lambda: f"out of range{EARLY}"
            ring.exit(0, code=2, at=attempt * seconds)
            ring.supervisor.poll(attempt * seconds + 5)
            assert ring.phases()[0] == phase
        assert ring.supervisor.usage_error == (f"out of range{EARLY}" if learners == 1 else None)
        assert learners == 1 or not ring.process(1).terminated

    def test_exit_code_2_after_training_is_a_crash(self) -> None:
        ring = Ring()
        ring.supervisor.has_trained = True
        ring.exit(1, code=2, at=20)
        ring.supervisor.poll(25)
        assert ring.supervisor.usage_error is None
        assert not ring.process(0).terminated
        assert [len(processes) for processes in ring.processes.values()] == [1, 2, 1]

    def test_stopping_waits_and_then_kills(self) -> None:
        ring = Ring(2)
        ring.supervisor.stop(100)
        ring.exit(0, code=143, at=101)
        ring.supervisor.poll(159)
        assert not ring.process(1).killed
        ring.supervisor.poll(160)
        assert ring.process(1).killed
        assert ring.supervisor.outcome is None
        ring.exit(1, code=-9, at=161)
        assert ring.supervisor.outcome == "stopped"

    def test_stopping_while_one_backs_off_does_not_start_it_again(self) -> None:
        ring = Ring(2)
        ring.exit(0, code=1, at=10)
        ring.supervisor.stop(10.5)
        ring.exit(1, code=143, at=20)
        assert ring.supervisor.outcome == "stopped"
        assert len(ring.processes[0]) == 1

    def test_a_signal_that_we_did_not_send_is_a_crash(self) -> None:
        ring = Ring(2)
        ring.exit(0, code=143, at=10)
        assert ring.phases()[0] == "backing off"

    def test_ranks_that_leave_the_plan_get_time_then_sigterm_then_sigkill(self) -> None:
        ring = Ring(3)
        ring.apply_plan(1, at=100)
        ring.exit(1, code=EXIT_COMPLETE, at=101)
        assert ring.phases() == {0: "running", 2: "leaving"}
        ring.supervisor.poll(129)
        assert not ring.process(2).terminated
        ring.supervisor.poll(130)
        assert ring.process(2).terminated
        ring.supervisor.poll(190)
        assert ring.process(2).killed
        ring.exit(2, code=-9, at=191)
        assert ring.phases() == {0: "running"}
        assert ring.supervisor.outcome is None

    def test_a_rank_that_returns_while_it_is_leaving_starts_anew(self) -> None:
        ring = Ring(2)
        ring.apply_plan(1, at=100)
        ring.apply_plan(2, at=101)
        assert len(ring.processes[1]) == 1
        ring.exit(1, code=EXIT_COMPLETE, at=102)
        assert len(ring.processes[1]) == 2
        assert ring.phases() == {0: "running", 1: "running"}

    def test_after_a_suspension_a_crash_is_followed_by_a_restart_as_before(self) -> None:
        ring = Ring(2)
        ring.supervisor.stop(10)
        for rank in (0, 1):
            ring.exit(rank, code=143, at=11)
        ring.apply_plan(2, at=20)
        ring.exit(0, code=1, at=30)
        assert ring.phases() == {0: "backing off", 1: "running"}

    def test_a_second_stop_does_not_extend_the_timeout_and_the_kill_is_reported_once(self) -> None:
        ring = Ring(1)
        for at in (100, 150):
            ring.supervisor.stop(at)
        for at in (160, 161):
            ring.supervisor.poll(at)
        assert ring.messages == ["learner 0 did not stop within 60 s and is killed"]


def test_a_learner_that_is_killed_for_not_stopping_is_not_said_to_lack_memory():
    ring = Ring(1)
    ring.supervisor.stop(0)
    ring.supervisor.poll(60)
    assert ring.process(0).killed
    ring.exit(0, -9, at=61)
    cause = ring.supervisor.unsaved_exits[0]
    assert all(part in cause for part in ("60 s after the request to stop", "GIL", "spec.environment.processes"))
    assert "memory" not in cause
