"""The return curve and the events, from the learners' metrics."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from gala.dashboard import history
from gala.dashboard.model import History
from gala.report.clock import load_run


def build(folder: Path, *learners: list[dict[str, Any]]) -> History:
    for rank, records in enumerate(learners):
        (folder / f"learner-{rank}").mkdir()
        (folder / f"learner-{rank}/metrics.jsonl").write_text("".join(json.dumps(each) + "\n" for each in records))
    return history.build_history(load_run(folder))


def train(second: float, value: float | None) -> dict[str, Any]:
    return {"kind": "train", "time": 1000 + second, "globalSteps": 10 * second, "recentReturn": value}


def event(second: float, name: str, **details: Any) -> dict[str, Any]:
    return {"kind": "event", "time": 1000 + second, "event": name, **details}


def test_the_curve_is_the_learners_mean_and_a_lost_one_drops_out(tmp_path: Path) -> None:
    survivor = [train(second, 10) for second in range(0, 60, 5)]
    survivor.insert(4, event(16, "peer-gone", peer=1, reason="closed"))
    frozen = [*(train(second, 20) for second in range(0, 20, 5)), event(42, "peer-gone", peer=0, reason="timeout")]
    found = build(tmp_path, survivor, frozen, [train(0, None)])
    assert (found.curve[1], found.curve[-1]) == ((5, 50, 15, 10, 20), (55, 550, 10, 10, 10))
    assert found.losses == [(16, 160, 1)], "learner 0 has kept training, whatever learner 1 saw when it woke"


def test_a_long_curve_is_thinned_and_keeps_its_end(tmp_path: Path) -> None:
    curve = build(tmp_path, [train(second, second) for second in range(0, 10_000, 5)]).curve
    assert len(curve) <= history.MAX_POINTS + 1
    assert curve[-1].mean == 9995


def test_equal_events_are_merged_and_an_orderly_end_is_no_loss(tmp_path: Path) -> None:
    start = [event(0, "seeded"), train(1, 1)]
    found = build(
        tmp_path,
        [*start, event(20, "peer-gone", peer=1), event(50, "peer-gone", peer=2, reason="finished")],
        [*start, event(40, "joined"), event(41, "refused", reason="{peer} {who}")],
        [*start, event(21, "peer-gone", peer=1), event(45, "peer-gone", peer=1)],
    )
    assert [each.text for each in reversed(found.events)] == [
        "Learners 0–2 started from the seed",
        "Learners 0, 2 lost contact with learner 1",
        "Learner 1 joined with a neighbour's parameters",
        "Learner 1 had a message or connection refused: {peer} {who}",
        "Learner 2 lost contact with learner 1",
    ]
    assert [mark.value for mark in found.losses] == [1, 1]


def test_new_out_peers_are_shown_only_after_a_peer_has_left_a_run_that_goes_on(tmp_path: Path) -> None:
    records = [event(0, "ring", outPeers=[1]), event(1, "peer-gone", peer=1, reason="stopped")]
    records += [event(1.9, "ring", outPeers=[5]), event(2, "ring", outPeers=[2])]
    records += [event(50, "peer-gone", peer=2, reason="stopped")]
    found = build(tmp_path, [*records, event(50, "ring", outPeers=[3]), train(51, 1)])
    assert [each.text for each in found.events] == ["Learner 0 now sends to learner 2", "Learner 0 saw learner 1 stop"]
    assert found.losses == []


def test_damaged_records_are_skipped(tmp_path: Path) -> None:
    records = [{"kind": "train"}, {"kind": "event", "event": "seeded"}, {"kind": "evaluation", "mode": "greedy"}]
    assert build(tmp_path, [*records, train(1, float("nan")), event(2, "ring", outPeers="x")]) == History(
        curve=[], evaluations=[], losses=[], events=[]
    )
