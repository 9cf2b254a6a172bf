"""A learner that makes no steps says so in /status, and `gala run` shows it."""

from gala.local.status import PolledStatus, build_row
from gala.processes.supervisor import SupervisedLearner
from gala_worker.observability import monitor
from gala_worker.observability.health import StallWatch
from worker_harness import WorkerHarness


def test_a_gap_is_a_stall_only_if_it_is_long_for_this_learner():
    now = [0.0]
    watch = StallWatch(lambda: now[0])

    def after(seconds):
        now[0] += seconds
        return watch.stalled_seconds()

    assert after(500) == 0, "a start takes as long as it takes"
    watch.start(7)
    for _ in range(10):  # a long rollout
        assert after(29) == 0
        watch.on_step()
    assert after(100) == 100
    watch.on_iteration(8)
    assert (after(199), after(2)) == (0, 201), "updates that always take 100 s are no stalls"
    for updates in (9, 10):
        watch.on_iteration(updates)
    assert after(30) == 30
    watch.stop()
    assert after(100) == 0


def test_a_learner_that_only_waits_is_healthy_but_stalled(tmp_path, monkeypatch):
    now, statuses = [0.0], []
    monkeypatch.setattr(monitor, "StallWatch", lambda: StallWatch(lambda: now[0]))
    harness = WorkerHarness(tmp_path, monkeypatch)
    plan = harness.write_plan()

    def after_step(algorithm, counters):
        now[0] += 20
        learner = harness.worker.learner
        if len(statuses) in (0, 1):
            counters.updates -= 1
        if len(statuses) == 2:
            learner._between_steps()
        statuses.append(learner.monitor.status())
        algorithm.over = len(statuses) == 3

    assert harness.run(after_step)
    assert [status["stalledSeconds"] for status in statuses] == [0, 40, 0]
    learner = SupervisedLearner(plan=plan.learner(0))
    rows = [build_row(learner, PolledStatus(status=status, time=1.0), 1.0) for status in statuses]
    assert [row.state for row in rows] == ["training", "stalled", "training"]
