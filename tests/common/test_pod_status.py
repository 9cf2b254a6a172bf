"""The documents that a pod's supervisor and the operator exchange."""

import pytest

from gala import names
from gala.errors import UsageError
from gala.formats import pod_status
from gala.formats.pod_status import LearnerState


def test_learners_survive_the_status_response():
    learners = (
        LearnerState(rank=0, state="running", ready=True),
        LearnerState(
            rank=1, state="backoff", restarts=2, failures=3, exit_code=137, message="was killed", log="Loading\n"
        ),
    )
    assert pod_status.parse_learners({"learners": [each.to_json() for each in learners]}) == learners


def test_malformed_entries_and_values_are_dropped():
    entries = [
        7,
        {"rank": -1, "state": "running"},
        {"rank": names.MAX_LEARNERS, "state": "running"},
        {"rank": 1, "state": "dancing"},
        {"rank": 2, "state": "failed", "ready": "yes", "failures": 1e300, "exitCode": 999, "message": "x" * 5000},
    ]
    expected = LearnerState(rank=2, state="failed", message="x" * pod_status.MAX_MESSAGE)
    assert pod_status.parse_learners({"learners": entries}) == (expected,)


def test_the_termination_message_keeps_the_learners_and_ends_with_the_cause():
    learners = (
        LearnerState(rank=0, state="failed", restarts=1, failures=1, exit_code=2, message="spec.x:  is wrong"),
        LearnerState(rank=1, state="failed", restarts=4, failures=4, exit_code=0, message="exited with code 0"),
        LearnerState(rank=2, state="failed", failures=4),
    )
    message = pod_status.format_termination(learners, learners[0].message)
    assert pod_status.parse_termination(message) == learners
    assert message.splitlines()[-1] == learners[0].message


def test_the_termination_message_shortens_the_logs_before_the_messages():
    failed = {"state": "failed", "exit_code": 1, "message": "m" * 500, "log": "x" * 1995 + "Error"}
    message = pod_status.format_termination([LearnerState(rank=rank, **failed) for rank in range(3)], "none is left")
    assert len(message.encode()) <= pod_status.MAX_TERMINATION_BYTES
    kept = {(len(each.message), each.log[-6:]) for each in pod_status.parse_termination(message)}
    assert kept == {(500, "xError")}


def test_the_termination_message_of_the_largest_pod_fits():
    learners = [
        LearnerState(rank=rank, state="failed", restarts=9999, failures=9999, exit_code=137, message=f"{rank}é" * 200)
        for rank in range(names.MAX_LEARNERS - names.MAX_LEARNERS_PER_POD, names.MAX_LEARNERS)
    ]
    message = pod_status.format_termination(learners, "é" * 2000)
    assert len(message.encode()) <= pod_status.MAX_TERMINATION_BYTES
    assert [each.failures for each in pod_status.parse_termination(message)] == [9999] * len(learners)


@pytest.mark.parametrize("message", [None, "", "[learner 0] Traceback\nValueError"])
def test_a_log_is_no_termination_message(message):
    assert pod_status.parse_termination(message) == ()


def test_failures_reach_the_next_pod():
    environment = pod_status.failures_environment({4: 2, 5: 1, 6: 0}, [5])
    assert pod_status.read_failures(environment) == ({4: 2}, {5})
    assert pod_status.failures_environment({4: 0}) == {}
    with pytest.raises(UsageError, match=r"GALA_FAILURES .* got '4=x'"):
        pod_status.read_failures({"GALA_FAILURES": "4=x"})
