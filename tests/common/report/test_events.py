"""A run's events and losses, from its records."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from gala.formats.run_events import RunEvent, read_events, record_crash, record_event
from gala.report.clock import load_run
from gala.report.events import RunEvents
from metric_records import START, event, train, write_learners


def build(folder: Path, *learners: list[dict[str, Any]], reported: tuple[RunEvent, ...] = ()) -> RunEvents:
    return RunEvents(load_run(write_learners(folder, *learners)), reported)


def texts(found: RunEvents) -> list[str]:
    return [each.text for each in found.events]


def timeout(second: float, peer: int) -> dict[str, Any]:
    return event(second, "peer-gone", peer=peer, reason="silent")


def test_closed_connections_and_the_search_for_peers_are_no_events(tmp_path: Path) -> None:
    gone = [event(2, "peer-gone", peer=1, reason=reason) for reason in ("cancelled", "unavailable", "closed")]
    records = [event(0, "seeded"), *gone, event(2, "ring", outPeers=[2]), train(5, 1), event(6, "finished")]
    found = build(tmp_path, records, [event(1, "seeded"), train(5, 1), event(6, "finished")])
    assert (texts(found), found.losses) == (["Learners 0, 1 started from the seed", "Learners 0, 1 finished"], [])


def test_a_freeze_is_one_loss_however_late_and_often_it_is_reported(tmp_path: Path) -> None:
    fast = [train(0, 1), train(30, 1), timeout(32, 1), timeout(32, 1), train(200, 1), timeout(230, 1), train(300, 1)]
    frozen = [train(0, 1), event(50, "peer-gone", peer=0, reason="closed"), train(50, 1), train(190, 1)]
    slow = [train(0, 1), timeout(120, 1), train(120, 1)]
    found = build(tmp_path, fast, frozen, slow, reported=(RunEvent(START + 31, "silent", 1, ""),))
    assert found.losses == [(START + 31, 1), (START + 230, 1)]
    assert texts(found) == ["Learner 1 stopped answering", "Learner 1 carried on", "Learner 1 stopped answering"]
    assert found.locate([START + 31], "globalSteps") == [300]


def test_the_learner_that_is_cut_off_is_lost_and_not_its_neighbours(tmp_path: Path) -> None:
    sides = [[train(0, 1), *reports, train(31, 1)] for reports in ([timeout(30, 1)], [timeout(30, 0), timeout(30, 2)])]
    assert [loss.rank for loss in build(tmp_path, *sides, sides[0]).losses] == [1]


def test_a_process_that_never_ended_is_lost_once_with_or_without_the_launchers_record(tmp_path: Path) -> None:
    records = [train(10 * number, 1, incarnation=number) for number in range(4)]
    records.insert(3, event(21, "stopped", incarnation=2))
    found = build(tmp_path, records, reported=(RunEvent(START + 4, "crashed", 0, "learner 0 was killed"),))
    assert texts(found) == ["Learner 0 was killed", "Learner 0 ended unexpectedly", "Learner 0 stopped"]
    assert found.losses == [(START + 4, 0), (START + 10, 0)]


def test_a_peer_that_is_scaled_away_is_no_loss_and_only_lasting_edges_are_shown(tmp_path: Path) -> None:
    records = [event(0, "ring", outPeers=[1]), event(1, "peer-gone", peer=1, reason="stopped")]
    records += [event(1.9, "ring", outPeers=[5]), event(2, "ring", outPeers=[2]), event(3, "started")]
    records.append(event(3, "refused", peer=2, reason="STALE_EPOCH"))
    records += [event(50, "peer-gone", peer=2, reason="stopped"), event(50, "ring", outPeers=[3]), train(51, 1)]
    found = build(tmp_path, records)
    assert ([each[1:] for each in found.events], found.losses) == ([("info", "Learner 0 now sends to learner 2")], [])


def test_learners_that_send_to_one_peer_in_turn_get_a_line_each(tmp_path: Path) -> None:
    gone = event(1, "peer-gone", peer=3, reason="stopped")
    found = build(tmp_path, *([gone, event(second, "ring", outPeers=[2]), train(50, 1)] for second in (2, 7)))
    assert texts(found) == ["Learner 0 now sends to learner 2", "Learner 1 now sends to learner 2"]


def test_damaged_records_are_skipped_and_text_stays_as_it_is(tmp_path: Path) -> None:
    records = [{"kind": "train"}, {"kind": "event", "event": "seeded"}, event(2, "ring", outPeers="x")]
    found = build(tmp_path, [*records, event(3, "peer-gone", reason="silent"), event(4, "refused", reason="{peer}")])
    assert [text.rpartition(" ")[2] for text in texts(found)] == ["{peer}"]


def test_every_crash_and_event_of_the_launcher_is_read(tmp_path: Path) -> None:
    (tmp_path / "learner-3").mkdir()
    for _ in range(3):
        record_crash(tmp_path / "learner-3", "was killed", "log")
    (tmp_path / "events.log").write_text(json.dumps({"time": "2026-01-01", "event": "of the future"}) + '\n{"cut')
    record_event(tmp_path, "rollback", "back")
    found = sorted(each[1:] for each in read_events(tmp_path))
    assert found == [*[("crashed", 3, "learner 3 was killed")] * 3, ("rollback", None, "back")]
