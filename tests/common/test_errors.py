"""The exception hierarchy, its exit codes, and the format of error messages."""

from __future__ import annotations

import pickle
from pathlib import Path

import pytest

from gala import errors
from gala.errors import (
    MISSING,
    GalaError,
    GossipError,
    MessageError,
    PeerTimeoutError,
    Problem,
    RefusedError,
    SpecError,
)


def _all_errors() -> list[type[GalaError]]:
    return [kind for kind in vars(errors).values() if isinstance(kind, type) and issubclass(kind, Exception)]


def test_every_error_is_a_gala_error_and_is_listed_in_the_module_docstring() -> None:
    assert errors.__doc__ is not None
    for kind in _all_errors():
        assert issubclass(kind, GalaError)
        assert kind.__name__ in errors.__doc__


def test_user_errors_exit_with_2_and_all_else_with_1() -> None:
    codes = {kind.__name__: kind.exit_code for kind in _all_errors()}
    assert {name for name, code in codes.items() if code == 2} == {
        *("SpecError", "UsageError", "FinishedError", "NotFoundError", "ForbiddenError", "LoginError", "SimulatorError")
    }
    assert {name for name, code in codes.items() if code == 124} == {"TimedOutError"}
    assert {name for name, code in codes.items() if code == 1} == {
        *("GalaError", "RunError", "SupersededError", "ClusterError", "UnreachableError", "CheckpointError"),
        *("GossipError", "RefusedError", "PeerTimeoutError", "MessageError", "NotFiniteError", "HostsLostError"),
    }


@pytest.mark.parametrize("kind", [RefusedError, PeerTimeoutError, MessageError])
def test_peer_errors_are_gossip_errors(kind: type[GalaError]) -> None:
    assert issubclass(kind, GossipError)


@pytest.mark.parametrize(
    ("problem", "text"),
    [
        pytest.param(
            Problem(path="spec.learners", value=-3, message="must be at least 1", remedy="set 1 or more"),
            "spec.learners: must be at least 1, got -3; set 1 or more",
            id="value and remedy",
        ),
        pytest.param(Problem(path="a", value=None, message="m"), "a: m, got None", id="None is a value"),
        pytest.param(Problem(path="a", value=MISSING, message="m"), "a: m", id="nothing there"),
        pytest.param(Problem(path="a", message="m", remedy="r"), "a: m; r", id="remedy only"),
    ],
)
def test_a_problem_reads_as_path_message_value_remedy(problem: Problem, text: str) -> None:
    assert str(problem) == text


def test_a_huge_value_is_truncated() -> None:
    assert len(str(Problem(path="a", value="x" * 10_000, message="m"))) < 120


def test_a_spec_error_lists_every_problem_on_its_own_line() -> None:
    problems = [Problem(path="a", message="m"), Problem(path="b", message="n")]
    error = SpecError(problems)
    assert error.problems == tuple(problems)
    assert str(error).splitlines() == ["a: m", "b: n"]


def test_a_spec_error_survives_pickling() -> None:
    error = pickle.loads(pickle.dumps(SpecError([Problem(path="a", message="m")])))
    assert error.problems == (Problem(path="a", message="m"),)


def test_a_refusal_keeps_the_neighbours_reason() -> None:
    assert RefusedError("another run").reason == "another run"


def test_an_unreadable_path_is_a_usage_error_and_a_missing_one_is_not(tmp_path: Path) -> None:
    with (
        pytest.raises(errors.UsageError, match="cannot be read: File name too long"),
        errors.translate_read_errors(Path("x" * 300)),
    ):
        pass
    (tmp_path / "file").touch()
    for path in (tmp_path, tmp_path / "file", tmp_path / "missing", tmp_path / "null\0"):
        with errors.translate_read_errors(path):
            pass
