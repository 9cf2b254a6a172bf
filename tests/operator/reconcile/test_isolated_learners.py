"""A learner that receives from nobody shows in the status."""

from typing import Any

from gala_operator.poller import parse_learner_progress


def test_an_isolated_learner_is_reported_until_it_says_otherwise(scene: Any) -> None:
    run = scene().start()
    run.answer(1, is_isolated=True)
    assert [(event.type, event.reason) for event in run.step().events] == [("Warning", "Isolated")]
    reported = run.status
    assert [run.entry(rank).get("isolated") for rank in range(3)] == [None, True, None]
    assert (run.condition("RingFormed")["status"], run.condition("RingFormed")["reason"]) == ("False", "Isolated")
    assert run.status["message"] == "All learners are ready; pong-1 receives from nobody."
    run.progress.clear()  # the operator restarts
    assert (run.step(after=100).events, run.status) == ((), reported)
    for rank in range(3):
        run.answer(rank)
    run.step()
    assert (run.status["message"], "isolated" in run.entry(1)) == ("All learners are training.", False)


def test_a_degraded_run_names_it_too_and_a_successor_does_not_inherit_it(scene: Any) -> None:
    run = scene().start()
    run.answer(1, is_isolated=True)
    run.pod(2, ready=False)
    run.step()
    assert run.status["message"] == "2 of 3 learners are ready. pong-1 receives from nobody."
    run.pod(1, uid="successor", ready=False)
    run.step()
    assert "isolated" not in run.entry(1)


def test_only_a_positive_time_means_isolation() -> None:
    answers = ({"rank": 0, "state": "training", "isolatedSeconds": value} for value in (31.5, 0, None, "long"))
    found = [parse_learner_progress(answer, rank=0, pod_uid="a").is_isolated for answer in answers]
    assert found == [True, False, False, False]


def test_a_split_ring_is_reported_while_both_sides_run(scene: Any) -> None:
    run = scene().start()
    run.answer(0, in_peers=(2,), unreachable_peers=(1,), discarded_steps=70)
    run.answer(1, in_peers=(2,), unreachable_peers=())
    run.answer(2, in_peers=(1,), unreachable_peers=())
    assert [(event.type, event.reason) for event in run.step(after=100).events] == [("Warning", "Split")]
    assert (run.condition("RingFormed")["status"], run.condition("RingFormed")["reason"]) == ("False", "Split")
    assert "learner 0 cannot reach learner 1 at pong-1" in run.status["message"]
    assert run.entry(0)["discardedSteps"] == 70
    run.pod(1, ready=False)
    run.step()
    assert run.condition("RingFormed")["reason"] == "Formed"
