"""The events of several learners that become one line, and those that do not."""

from pathlib import Path

from gala.report.events import RunEvents
from gala.report.read import LearnerRecords, Run


def test_learners_that_send_to_one_peer_in_turn_get_a_line_each():
    def make_learner(rank, time):
        events = (
            {"event": "seeded", "time": 1.0},
            {"event": "peer-gone", "time": time - 1, "peer": 3, "reason": "stopped"},
            {"event": "ring", "time": time, "outPeers": [1]},
        )
        return LearnerRecords(rank=rank, train=({"time": 100.0},), events=events)

    learners = (make_learner(0, 20.0), make_learner(2, 25.0))
    run = Run(directory=Path(), name="pole", document={}, plan={}, state={}, card={}, learners=learners)
    assert [(event.time, event.text) for event in RunEvents(run, []).events] == [
        (1.0, "Learners 0, 2 started from the seed"),
        (20.0, "Learner 0 now sends to learner 1"),
        (25.0, "Learner 2 now sends to learner 1"),
    ]
