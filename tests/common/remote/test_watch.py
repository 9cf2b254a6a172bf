"""Watching a run: the reports of changes, and retries while the cluster is unreachable."""

from __future__ import annotations

import io
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

from gala.display.console import Display
from gala.display.table import build_live_view
from gala.errors import RunError, UnreachableError
from gala.remote.client import RemoteCluster
from gala.remote.view import RunView, build_snapshot, format_details, format_list
from gala.remote.watch import watch_run

SPEC = {"environment": {"id": "CartPole-v1"}, "learners": 2, "totalSteps": 1000, "topology": {"type": "Ring"}}
NOW = datetime(2026, 1, 1, 0, 1, tzinfo=UTC)
Watch = Callable[..., tuple[int, str]]


@pytest.fixture
def watched(cluster: Any, tmp_path: Path, monkeypatch: Any) -> Watch:
    """Return a function that watches a run with the given statuses, off a terminal, and returns (exit code, output)."""
    connected = RemoteCluster.connect(kubeconfig=cluster.kubeconfig(tmp_path / "kubeconfig"))
    monkeypatch.setattr("gala.remote.watch.POLL_SECONDS", 0.01)
    monkeypatch.setattr("gala.remote.watch.OPERATOR_SECONDS", 0.0)
    monkeypatch.setattr("gala.remote.watch.Display", partial(Display, line_seconds=0.0))

    def run(*statuses: dict[str, Any] | None, table: bool = False) -> tuple[int, str]:
        cluster.add_run("pole", SPEC, *statuses)
        out = io.StringIO()
        console = Console(file=out, width=200, force_terminal=False)
        code = watch_run(connected, "pole", console=console, table=table)
        return code, out.getvalue()

    return run


def learner(rank: int, **fields: Any) -> dict[str, Any]:
    return {"rank": rank, "state": "training", "failures": 0, **fields}


def test_a_state_is_printed_only_when_it_changes(watched: Watch, cluster: Any) -> None:
    running = cluster.status("Running", message="All learners are training.")
    _, output = watched(
        cluster.status("Starting", message="0 of 2"), running, running, running, cluster.status("Succeeded")
    )
    lines = [line.split(" ", 1)[1] for line in output.splitlines() if line[0].isdigit()]
    assert lines == ["Starting: 0 of 2", "Running: All learners are training."]


def test_the_outcome_has_the_greedy_and_the_sampled_score(watched: Watch, cluster: Any) -> None:
    _, output = watched(cluster.status("Succeeded", finalModel={"meanReturn": 500.0, "sampledMeanReturn": 321.0}))
    assert "greedy policy   mean return 500.0" in output
    assert "sampled policy  mean return 321.0" in output


def test_a_run_whose_total_was_raised_too_late_reports_its_actual_steps(watched: Watch, cluster: Any) -> None:
    assert "succeeded: 600 of 1,000 steps" in watched(cluster.status("Succeeded", steps=600))[1]
    assert "succeeded: 600 steps" in watched(cluster.status("Succeeded", steps=600, endsAtSteps=600))[1]


def test_a_learner_failure_is_printed_once_with_its_reason(watched: Watch, cluster: Any) -> None:
    def failed(pod: str) -> dict[str, Any]:
        last = {"podUID": pod, "reason": "OOMKilled", "message": "it took 2 GiB"}
        return cluster.status("Running", learnerStatuses=[learner(0), learner(1, failures=1, lastFailure=last)])

    before = cluster.status("Running", learnerStatuses=[learner(0), learner(1)])
    # The second failure came after ten minutes of work, which resets the count.
    _, output = watched(before, failed("first"), failed("first"), failed("second"), cluster.status("Succeeded"))
    assert output.count("learner 1 has failed, OOMKilled: it took 2 GiB") == 2
    assert "learner 0 has failed" not in output


def test_an_unused_gpu_is_reported_once(watched: Watch, cluster: Any) -> None:
    unused = cluster.condition("GPUsInUse", "False", "GPUUnused", "pole-0: the driver is too old")
    running = cluster.status("Running", conditions=[unused])
    _, output = watched(cluster.status("Running"), running, running, cluster.status("Succeeded", conditions=[unused]))
    assert output.count("GPU is unused: pole-0: the driver is too old") == 1


def test_earlier_failures_are_not_printed(watched: Watch, cluster: Any) -> None:
    status = cluster.status("Running", learnerStatuses=[learner(0, failures=3, lastFailure={"podUID": "old"})])
    assert "has failed" not in watched(status, status, cluster.status("Succeeded"))[1]


def test_a_missing_operator_is_reported_once(watched: Watch, cluster: Any) -> None:
    _, output = watched({}, {}, {}, cluster.status("Succeeded"))
    assert output.count("no operator has reconciled") == 1


@pytest.mark.parametrize("answer", [(503, "starting"), (500, {"message": "etcd"}), (429, {"message": "slow down"})])
def test_a_briefly_unreachable_cluster_is_retried(watched: Watch, cluster: Any, answer: tuple[int, Any]) -> None:
    requests = cluster.requests

    class Unreachable(list[Any]):
        """Answers the third and fourth request with the error."""

        def __bool__(self) -> bool:
            return 2 < len(requests) <= 4

        def pop(self, index: Any = -1) -> Any:
            return answer

    cluster.answers = Unreachable()
    running = cluster.status("Running")
    code, output = watched(running, running, running, cluster.status("Succeeded"))
    assert code == 0
    assert output.count("retrying") == 1
    assert output.count("reachable again") == 1


def test_a_cluster_that_stays_unreachable_ends_the_watch(watched: Watch, cluster: Any, monkeypatch: Any) -> None:
    monkeypatch.setattr("gala.remote.watch.UNREACHABLE_SECONDS", 0.0)
    running = cluster.status("Running")
    cluster.scripts["pole"] = []

    class Gone(list[Any]):
        def __bool__(self) -> bool:
            return len(cluster.requests) > 1

        def pop(self, index: Any = -1) -> Any:
            return (503, "gone")

    cluster.answers = Gone()
    with pytest.raises(UnreachableError):
        watched(running)


def test_a_run_of_the_same_name_is_another_run(watched: Watch, cluster: Any) -> None:
    first = cluster.status("Running")
    cluster.scripts["pole"] = []

    class Swapped(list[Any]):
        def __bool__(self) -> bool:
            if len(cluster.requests) == 3:
                cluster.runs[("default", "pole")]["metadata"]["uid"] = "another"
            return False

    cluster.answers = Swapped()
    with pytest.raises(RunError, match="another run has taken its name"):
        watched(first)


def test_a_table_row_shows_the_learner_status(cluster: Any) -> None:
    row = learner(1, steps=500, stepsPerSecond=9.5, meanReturn=20.0, staleness=2, disagreement=0.01, failures=4)
    document = {
        "metadata": {"name": "pole", "uid": "u", "generation": 1},
        "spec": SPEC,
        "status": cluster.status(
            "Running", steps=700, learnerStatuses=[row, learner(0)], startTime="2026-01-01T00:00:00Z"
        ),
    }
    shown = build_snapshot(RunView.from_document(document), NOW)
    assert [learner.rank for learner in shown.learners] == [0, 1]
    assert (shown.learners[1].steps, shown.learners[1].staleness, shown.learners[1].restarts) == (500, 2, 4)
    assert (shown.global_steps, shown.total_steps, shown.wall_seconds) == (700, 1000, 60.0)
    document["status"]["endsAtSteps"] = 600  # stopAtReturn was reached, so the run is complete
    assert build_snapshot(RunView.from_document(document), NOW).total_steps == 700
    out = io.StringIO()
    Console(file=out, width=100).print(build_live_view(shown))
    assert "pole: CartPole-v1, Ring of 2" in out.getvalue()
    assert "Ctrl-C stops watching" in out.getvalue()


@pytest.mark.parametrize(
    "status",
    [
        pytest.param({}, id="none"),
        pytest.param("text", id="text"),
        pytest.param(
            {"state": 7, "steps": "many", "learnerStatuses": "none", "conditions": {"a": 1}}, id="wrong types"
        ),
        pytest.param({"learnerStatuses": [None, {}, {"rank": "x"}], "conditions": [3, {}]}, id="wrong entries"),
        pytest.param({"startTime": "yesterday", "finalModel": [], "observedGeneration": True}, id="wrong values"),
        pytest.param({"startTime": "2026-01-01T00:00:00", "completionTime": None}, id="no time zone"),
    ],
)
def test_a_malformed_status_is_shown_without_an_error(status: Any) -> None:
    run = RunView.from_document({"metadata": {"name": "pole"}, "spec": SPEC, "status": status})
    assert build_snapshot(run, NOW).learners
    assert format_details(run, NOW).startswith("pole: ")
    assert "pole" in format_list([run], NOW)
    assert not run.ended
    assert run.refusal is None


def test_the_network_and_each_notice_are_printed_once(watched: Watch, cluster: Any) -> None:
    known = {"network": "MLP, 9,155 parameters", "notices": ["no episode ends"]}
    running = cluster.status("Running", **known)
    _, output = watched(running, running, cluster.status("Succeeded", **known))
    assert [output.count(line) for line in ("network: MLP, 9,155 parameters", "notice: no episode ends")] == [1, 1]


@pytest.mark.parametrize(
    ("model", "words"),
    [
        ({"meanReturn": 5.0, "successRate": 0.8}, "success 80%"),
        ({"evaluationError": "every episode failed"}, "no score: every episode failed"),
    ],
)
def test_the_outcome_and_the_details_have_the_success_rate_or_the_lack_of_a_score(
    watched: Watch, cluster: Any, model: dict[str, Any], words: str
) -> None:
    status = cluster.status("Succeeded", finalModel=model, notices=["masks apply"])
    assert words in watched(status)[1]
    details = format_details(RunView.from_document({"spec": SPEC, "status": status}), NOW)
    assert words in details
    assert "  notice       masks apply\n" in details


def test_the_table_shows_the_runs_return_instead_of_the_learners_mean() -> None:
    status = {"meanReturn": 14.0, "learnerStatuses": [learner(0, meanReturn=-9.0)]}
    assert build_snapshot(RunView.from_document({"spec": SPEC, "status": status}), NOW).mean_return == 14.0
