"""The learners' conditions and the edges, from the plan and the reports."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from gala.dashboard.model import RingPicture
from gala.dashboard.ring import MAX_EDGES, build_ring
from gala.display.table import LearnerRow, RunSnapshot
from gala.formats.worker_status import WorkerStatus
from gala.plan import plan
from local_run import a_run


def row(state: str, **fields: Any) -> LearnerRow:
    return LearnerRow(rank=0, state=state, **fields)


def sending(*peers: Any, speed: float = 100.0, **status: Any) -> LearnerRow:
    return LearnerRow.from_status(WorkerStatus.read({"outPeers": list(peers), "stepsPerSecond": speed, **status}))


def build(*rows: LearnerRow, **spec: Any) -> RingPicture:
    run, learners = a_run(learners=len(rows), **spec), [replace(each, rank=rank) for rank, each in enumerate(rows)]
    figures = {"global_steps": 0, "total_steps": 1, "wall_seconds": 0, "algorithm": run.spec.algorithm}
    return build_ring(plan(run), RunSnapshot(name="", environment="", topology="", learners=learners, **figures))


def conditions(ring: RingPicture) -> list[str]:
    return [learner.condition + ", bypassed" * learner.is_bypassed for learner in ring.learners]


def test_a_learner_that_does_not_answer_is_silent_while_others_send_to_it_and_then_lost() -> None:
    silent = row("silent", steps_per_second=100.0)
    before = build(sending(1), silent, sending(0))
    assert conditions(before) == ["training", "silent", "training"]
    after = build(sending(2), silent, sending(0))
    assert conditions(after) == ["training", "lost, bypassed", "training"]
    assert after.edges == [(0, 2, "bypass"), (2, 0, "used")]
    assert after.learners[1].steps_per_second is None


def test_one_bypass_skips_several_learners_across_rank_0() -> None:
    ring = build(row("starting", restarts=1), sending(2), sending(1), row("lost"))
    assert conditions(ring) == ["catching up, bypassed", "training", "training", "lost, bypassed"]


def test_a_learner_that_trains_again_catches_up_until_its_in_peer_returns() -> None:
    assert conditions(build(sending(2), sending(2), sending(0)))[1] == "catching up, bypassed"


def test_an_old_answer_draws_no_edge_to_a_lost_learner_and_invents_no_bypass() -> None:
    ring = build(sending(1), row("lost"), sending(0, 99, "x"))
    assert (ring.edges, conditions(ring)[1]) == ([(2, 0, "used")], "lost")


def test_the_edges_of_learners_that_were_not_asked_are_marked_as_planned() -> None:
    ring = build(sending(1), row("training"), row("training"), row("lost"))
    assert ring.edges == [(0, 1, "used"), (1, 2, "planned")]


def test_a_learner_that_starts_later_than_the_others_is_only_starting() -> None:
    assert conditions(build(sending(2), row("starting"), sending(0))) == ["training", "starting", "training"]


def test_nobody_trains_while_an_essential_learner_is_silent() -> None:
    ring = build(sending(), row("silent"), sending(state="waiting"), algorithm="PPO")
    assert (conditions(ring), ring.learners[0].steps_per_second) == (["waiting", "silent", "waiting"], None)


def test_slow_means_under_half_the_speed_of_the_others() -> None:
    assert conditions(build(sending(1), sending(0, speed=49))) == ["training", "slow"]
    assert conditions(build(sending(1), sending(0, speed=51))) == ["training", "training"]
    assert conditions(build(sending(1), sending(0, speed=0))) == ["training", "training"]


def test_isolation_comes_from_the_learner_or_from_the_operator() -> None:
    ring = build(sending(isolatedSeconds=31.0), row("training", is_isolated=True))
    assert conditions(ring) == ["isolated", "isolated"]


def test_a_stall_comes_from_the_learner_or_from_the_operator() -> None:
    ring = build(sending(1, stalledSeconds=31.0), row("stalled"))
    assert conditions(ring) == ["stalled", "stalled"]


def test_the_centre_of_a_star_is_not_slow() -> None:
    ring = build(sending(1, 2, speed=1), sending(0), sending(0), algorithm="IMPALA")
    assert (ring.shape, ring.learners[0].role, conditions(ring)) == ("Star", "learner", ["training"] * 3)


def test_a_complete_graph_keeps_every_learners_nearest_edges_and_counts_the_rest() -> None:
    size = 64
    ring = build(*(sending(*set(range(size)) - {rank}) for rank in range(size)), topology={"type": "Complete"})
    assert (len(ring.edges), ring.omitted_edges) == (MAX_EDGES, size * (size - 1) - MAX_EDGES)
    assert {(receiver - sender) % size for sender, receiver, _ in ring.edges} == set(range(1, MAX_EDGES // size + 1))
