"""Runs in folders, and in a cluster behind the fake API server with the learners' real HTTP servers."""

from __future__ import annotations

import io
import json
import shutil
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from gala import report
from gala.dashboard import mirror
from gala.dashboard.cluster import ClusterSource
from gala.dashboard.folders import FolderSource
from gala.errors import ForbiddenError, NotFoundError, UsageError
from gala.remote.client import RemoteCluster
from gala.run_folder.rundir import RunDirectory
from remote_cluster import SPEC
from serving_learners import ServingLearners
from synthetic_run import STARTED, SyntheticRun
from waiting import PATIENCE_SECONDS


def test_runs_are_found_in_subfolders_and_only_those_can_be_opened(tmp_path: Path) -> None:
    done = SyntheticRun(tmp_path / "runs", "done", seconds=20)
    SyntheticRun(tmp_path / "runs/study", "nested", seconds=20, finished=False)
    other = SyntheticRun(tmp_path, "other", seconds=20)
    source = FolderSource([tmp_path / "runs", tmp_path / "missing"])
    rows = {row.name: row for row in source.list_runs()}
    assert {name: row.state for name, row in rows.items()} == {"done": "Succeeded", "nested": "Interrupted"}
    card = json.loads((done.directory / "final/card.json").read_text())
    assert (rows["done"].score, rows["done"].steps) == (card["evaluation"]["greedy"]["meanReturn"], card["globalSteps"])
    assert rows["nested"].steps_per_second is None
    for outside in (str(other.directory), f"{rows['done'].id}/../../other"):
        with pytest.raises(NotFoundError):
            source.read_run(outside)


@pytest.mark.slow
def test_the_runs_of_every_release_open() -> None:
    source = FolderSource(sorted((Path(__file__).parents[2] / "compatibility").glob("runs-*")))
    rows = source.list_runs()
    assert {row.state for row in rows} >= {"Succeeded", "Stopped"}
    for row in rows:
        conditions = {learner.condition for learner in source.read_run(row.id).ring.learners}
        assert conditions == {"finished" if row.state == "Succeeded" else "stopped"}, row.id
        assert source.read_history(row.id).events, row.id


def test_a_run_that_is_resumed_leaves_the_ended_ones(tmp_path: Path) -> None:
    run, source = SyntheticRun(tmp_path, seconds=20), FolderSource([tmp_path])
    assert source.list_runs()[0].state == "Succeeded"
    directory = RunDirectory(run.directory)
    record = directory.read_record()
    record.state = "suspended"
    directory.write_record(record)
    assert (source.list_runs()[0].state, source.list_runs()[0].score) == ("Suspended", None)


@pytest.mark.slow
@pytest.mark.usefixtures("no_figures")
@pytest.mark.parametrize("release", ["this", "0.8.0"])
def test_an_extended_run_shows_no_earlier_result_as_its_own(tmp_path: Path, release: str) -> None:
    run, source = SyntheticRun(tmp_path, learners=1, seconds=10).judge("worse", -5), FolderSource([tmp_path])
    run.update("final/card.json", notices=["the final model is worse"], evaluationError="no licence")
    if release == "this":
        report.write([run.directory], run.directory / "report.html")
    else:
        run.write("report.html", "<h1>pong</h1>")
    (row,) = source.list_runs()
    assert (row.verdict.look, source.read_history(row.id).is_report_old) == ("worse", False)
    run.respecify(totalSteps=10**6)
    for state in ("stopped", "failed"):
        run.update("run.json", state=state)
        detail, history = source.read_run(row.id), source.read_history(row.id)
        assert (detail.row.verdict, detail.row.score, detail.warnings, history.is_report_old) == (None, None, [], True)
        assert detail.notices == ["from before the run was extended, at 6,000 steps: the final model is worse"]
    report.write([run.directory], run.directory / "report.html")
    assert not source.read_history(row.id).is_report_old
    run.append(0, json.dumps({"kind": "train", "time": STARTED + 99, "globalSteps": 9000}) + "\n")
    assert source.read_history(row.id).is_report_old


def test_a_run_that_was_stopped_in_its_comparison_shows_it_as_incomplete(tmp_path: Path) -> None:
    run = SyntheticRun(tmp_path, learners=1, seconds=10).judge("incomplete", 1, error="it was interrupted")
    run.update("run.json", state="stopped")
    assert FolderSource([tmp_path]).list_runs()[0].verdict.look == "incomplete"


def test_a_cluster_run_has_the_verdict_of_its_status(source: ClusterSource, cluster: Any) -> None:
    found = {"verdict": "worse", "difference": -5.6, "differenceLow": -6.0, "differenceHigh": -5.0, "pairedEpisodes": 9}
    limit = {"key": "peak", "atMost": 1, "model": {"worst": 2, "broken": 3, "episodes": 9}}
    cluster.add_run("pole", SPEC, cluster.status("Succeeded", finalModel={"controller": found, "limits": [limit]}))
    verdict = source.list_runs()[0].verdict
    assert (verdict.label, verdict.difference, verdict.limits[0].is_broken) == ("▼ Worse", "-5.60", True)


@pytest.fixture
def source(cluster: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ClusterSource:
    monkeypatch.setattr(mirror, "WAIT_SECONDS", PATIENCE_SECONDS)
    return ClusterSource(RemoteCluster.connect(), tmp_path / "scratch")


@pytest.fixture
def learners(cluster: Any, tmp_path: Path) -> Iterator[ServingLearners]:
    with ServingLearners(cluster, tmp_path / "pods") as serving:
        yield serving


@pytest.mark.slow
def test_metrics_are_copied_once_and_outlive_their_pod(source: ClusterSource, learners: ServingLearners) -> None:
    served = learners.folder / "learner-2/metrics.jsonl"

    def copy() -> str:
        source.read_run("pole")
        return (source.find_folder("pole") / "learner-2/metrics.jsonl").read_text()

    first = copy()
    learners.train(200)
    assert copy() == served.read_text() != first
    served.write_text(first)  # a new pod restores an older version
    assert copy() == first
    served.unlink()  # a new pod has no volume
    learners.train(300)
    assert copy() == first + served.read_text()
    assert source.read_history("pole").curve[-1].mean == 301
    assert {request[0] for request in learners.cluster.requests} == {"GET"}


@pytest.mark.slow
def test_a_large_run_is_asked_in_turns(
    source: ClusterSource, learners: ServingLearners, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mirror, "MAX_REQUESTS", 2)
    for expected in (2, 3):
        source.read_run("pole")
        assert len(list(source.find_folder("pole").glob("learner-*"))) == expected


@pytest.mark.slow
def test_without_the_right_to_forward_ports_the_ring_comes_from_the_status(
    source: ClusterSource, learners: ServingLearners, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise ForbiddenError("pods/portforward is forbidden")

    monkeypatch.setattr(RemoteCluster, "forward_port", refuse)
    entries = [{"rank": rank, "state": "training", "node": "a"} for rank in (0, 1)]
    ends = {"lastFailure": {"reason": "OOMKilled", "time": "2026-01-01T00:00:00Z"}}
    ends["lastDisruption"] = {"reason": "Evicted", "time": "2026-01-01T01:00:00Z"}
    entries.append({"rank": 2, "state": "backing off", **ends})
    learners.set_status("Degraded", learnerStatuses=entries)
    run = source.read_run("pole")
    shown = [(each.condition, each.node, each.detail) for each in run.ring.learners]
    assert shown == [("training", "a", ""), ("training", "a", ""), ("lost", "", "last disruption: Evicted")]
    assert run.ring.edges == [(0, 1, "planned")]
    assert ["pods/portforward" in warning for warning in run.warnings] == [True]


def test_a_learner_without_a_pod_has_the_log_of_its_crash(source: ClusterSource, cluster: Any) -> None:
    crash = {"rank": 1, "reason": "Error", "log": "ValueError: no simulator"}
    cluster.add_run("pole", SPEC, cluster.status("Degraded", crashLogs=[crash]))
    assert "ValueError: no simulator" in source.read_log("pole", 1)
    with pytest.raises(UsageError, match="no learner 0"):
        source.read_log("pole", 0)


def test_a_learner_that_does_not_answer_the_operator_is_not_shown_training(source: ClusterSource, cluster: Any) -> None:
    entries = [{"rank": 0, "state": "training"}, {"rank": 1, "state": "training", "stall": {"reason": "NoAnswer"}}]
    cluster.add_run("pole", SPEC, cluster.status("Degraded", learnerStatuses=entries))
    assert [each.condition for each in source.read_run("pole").ring.learners] == ["training", "lost"]


def test_the_learners_of_a_lost_node_are_lost_at_once(source: ClusterSource, cluster: Any) -> None:
    entries = [{"rank": rank, "state": "stopping" if rank else "training"} for rank in range(3)]
    lost = [{"name": f"pole-{rank}", "podUID": "uid", "node": "gpu-7"} for rank in (1, 2)]
    cluster.add_run("pole", {**SPEC, "learners": 3}, cluster.status("Degraded", learnerStatuses=entries, lostPods=lost))
    ring = source.read_run("pole").ring
    assert ([each.condition for each in ring.learners], ring.edges) == (["training", "lost", "lost"], [])
    assert "gpu-7" in ring.learners[1].detail


@pytest.mark.slow
def test_an_ended_run_gets_its_curve_and_a_report_from_the_results_pod(
    source: ClusterSource, cluster: Any, tmp_path: Path
) -> None:
    uid = cluster.add_run("pole", SPEC, cluster.status("Succeeded", finalModel={"meanReturn": 500.0}))
    cluster.add_pod("pole-results", "pole", uid, rank=None)
    folder, archive = SyntheticRun(tmp_path, "pole", learners=2, seconds=20).directory, io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        for file in filter(Path.is_file, folder.rglob("*")):
            tar.add(file, file.relative_to(folder))
    cluster.archive = archive.getvalue()
    for _ in range(2):
        history = source.read_history("pole")
        assert (history.problem, list(history.results), bool(history.curve)) == ("", ["report.html"], True)
    assert sum(request[1].endswith("portforward") for request in cluster.requests) == 1


def test_an_ended_run_gets_its_curve_and_its_report_from_the_storage_without_the_models(
    source: ClusterSource, cluster: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mirror, "RETRY_SECONDS", 0.0)
    spec = {**SPEC, "storage": {"uri": f"file://{tmp_path}/bucket"}}
    uid = cluster.add_run("pole", spec, cluster.status("Succeeded", finalModel={"meanReturn": 500.0}))
    assert "bucket/pole" in source.read_history("pole").problem
    run = SyntheticRun(tmp_path, "pole", learners=2, seconds=20)
    for path, content in {"plan.json": json.dumps({"runUid": uid}), "report.html": "stored"}.items():
        run.write(path, content)
    shutil.copytree(run.directory, tmp_path / "bucket/pole", dirs_exist_ok=True)
    history, folder = source.read_history("pole"), source.find_folder("pole")
    assert (history.problem, bool(history.curve), (folder / "report.html").read_text()) == ("", True, "stored")
    assert not (folder / "final").exists()
