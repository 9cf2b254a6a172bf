"""The cluster backend of experiments, against an in-memory cluster and against the fake API server."""

from __future__ import annotations

import json
import os
import re
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import yaml

from experiment_harness import ExperimentHarness, MemoryCluster, document, expansion
from gala import cli
from gala.errors import ClusterError, GalaError, RunError, UnreachableError, UsageError
from gala.experiment import definition, matrix
from gala.experiment.folder import ExperimentFolder
from gala.remote import fetch as fetch_module
from gala.remote.api_errors import translate_error
from gala.remote.client import RemoteCluster
from gala.remote.experiments import MAX_STARTING, ClusterBackend
from gala.run_folder.rundir import RunDirectory, RunRecord
from remote_cluster import Gala

pytestmark = pytest.mark.usefixtures("no_figures")

STUCK = {"conditions": [{"type": "PodsReady", "status": "False", "reason": "Unschedulable"}]}
QUEUED = {"conditions": [{"type": "PodsReady", "status": "False", "reason": "SchedulingGated"}]}
OVER_QUOTA = {"message": 'Refused: pods "poles-s2-results" is forbidden: exceeded quota: team, requested: pods=1'}


@pytest.fixture
def fetched(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Replace fetching with a stub that writes a finished run directory; return the names of the fetched runs."""
    fetched_names: list[str] = []

    def fetch(cluster: MemoryCluster, name: str, *, output: Path, force: bool, echo: Callable[[str], None]) -> Path:
        path = output / name
        path.mkdir(parents=True)
        record = RunRecord(uid="u", state="finished", start_time=0.0, wall_seconds=60.0)
        RunDirectory(path).write_record(record)
        fetched_names.append(name)
        return path

    monkeypatch.setattr(fetch_module, "fetch_run", fetch)
    return fetched_names


@pytest.fixture
def harness(tmp_path: Path) -> ExperimentHarness:
    return ExperimentHarness(tmp_path)


class TestLoop:
    @pytest.mark.slow
    def test_runs_are_submitted_watched_fetched_and_removed(
        self, harness: ExperimentHarness, fetched: list[str]
    ) -> None:
        assert harness.run_experiment(expansion()) == 0
        assert harness.cluster.submitted == ["poles-s1", "poles-s2", "poles-s3"]
        assert sorted(fetched) == sorted(harness.cluster.deleted) == ["poles-s1", "poles-s2", "poles-s3"]
        assert set(harness.states().values()) == {"finished"}
        assert harness.run_experiment(expansion()) == 0
        assert len(harness.cluster.submitted) == 3, "fetched runs are not submitted again"

    def test_runs_may_stay_in_the_cluster(self, harness: ExperimentHarness, fetched: list[str]) -> None:
        harness.run_experiment(expansion(), keep=True)
        assert len(fetched) == len(harness.cluster.objects) == 3

    @pytest.mark.slow
    def test_jobs_limits_concurrent_runs(self, harness: ExperimentHarness, fetched: list[str]) -> None:
        harness.run_experiment(expansion("1..8"), jobs=2)
        assert harness.cluster.max_active == 2
        assert len(fetched) == 8

    @pytest.mark.slow
    @pytest.mark.parametrize(
        ("stuck", "where"),
        [
            ({"state": "Pending", **STUCK}, "the cluster"),
            ({"state": "Pending", **QUEUED}, "its queue"),
            ({"conditions": [{"type": "PodsReady", "status": "False", "reason": "PodsReleased"}]}, "the cluster"),
            ({"state": "Running", "results": {"waitingReason": "Unschedulable"}}, "the cluster"),
            ({"state": "Running", "refusal": OVER_QUOTA}, "the quota of namespace default"),
        ],
    )
    def test_a_full_cluster_is_not_given_more(
        self, harness: ExperimentHarness, fetched: list[str], stuck: dict[str, Any], where: str
    ) -> None:
        harness.cluster.scripts["poles-s2"] = [stuck] * 50 + [{"state": "Running"}, {"state": "Succeeded"}]
        harness.cluster.statuses = ({"state": "Pending"}, {"state": "Running"}, {"state": "Succeeded"})
        harness.run_experiment(expansion("1..20"))
        assert len(fetched) == 20
        text = harness.written.getvalue()
        assert f"poles-s2 waits for room in {where}; no more runs are submitted" in text
        submitted_before = harness.cluster.submitted.index("poles-s2") + MAX_STARTING
        assert len(harness.cluster.submitted) == 20
        assert text.index("poles-s2 waits for room") < text.index(
            f"{harness.cluster.submitted[submitted_before + 1]} starts"
        )

    @pytest.mark.slow
    def test_a_run_that_fails_says_why_and_starts_over_the_next_time(
        self, harness: ExperimentHarness, fetched: list[str]
    ) -> None:
        failed = {"type": "Failed", "status": "True", "reason": "ScoreTooLow", "message": "12 is below 475"}
        harness.cluster.scripts["poles-s2"] = [{"state": "Failed", "conditions": [failed]}]
        with pytest.raises(RunError, match="poles-s2: ScoreTooLow: 12 is below 475"):
            harness.run_experiment(expansion())
        assert harness.states() == {"poles-s1": "finished", "poles-s2": "failed", "poles-s3": "finished"}
        assert harness.run_experiment(expansion()) == 0
        assert harness.cluster.submitted.count("poles-s2") == 2
        assert set(harness.states().values()) == {"finished"}

    @pytest.mark.slow
    def test_runs_to_be_retried_count_as_left(self, harness: ExperimentHarness, fetched: list[str]) -> None:
        for name in ("poles-s2", "poles-s3"):
            harness.cluster.scripts[name] = [{"state": "Failed"}]
        with pytest.raises(RunError, match="2 of 3 runs have failed"):
            harness.run_experiment(expansion())
        assert "0 left, 2 failed" in harness.written.getvalue()
        harness.written.seek(0)
        harness.written.truncate()
        assert harness.run_experiment(expansion(), jobs=1) == 0
        assert "1 running (poles-s2 0%), 1 left, 0 failed" in harness.written.getvalue()

    def test_the_report_is_written_although_a_run_failed(self, harness: ExperimentHarness, fetched: list[str]) -> None:
        harness.cluster.scripts["poles-s2"] = [{"state": "Failed"}]
        with pytest.raises(RunError, match="1 of 3 runs have failed"):
            harness.run_experiment(expansion())
        assert re.search(r"  report  .*runs/poles/report\.html", harness.written.getvalue())
        page = (harness.folder.path / "report.html").read_text()
        assert "2 finished, 1 failed" in page

    def test_active_runs_are_adopted(self, harness: ExperimentHarness, fetched: list[str]) -> None:
        backend = ClusterBackend(harness.cluster, harness.folder)  # type: ignore[arg-type]
        assert not backend.start(expansion().runs[0], afresh=False)
        assert harness.run_experiment(expansion()) == 0
        assert harness.cluster.submitted == ["poles-s1", "poles-s2", "poles-s3"]

    def test_a_briefly_unreachable_cluster_is_retried(self, harness: ExperimentHarness, fetched: list[str]) -> None:
        steps = iter(range(100))
        find = harness.cluster.find

        def shaky(name: str) -> dict[str, Any] | None:
            if harness.cluster.submitted and next(steps, 100) in (2, 3, 4):
                raise UnreachableError("the cluster is unreachable: timed out")
            return find(name)

        harness.cluster.find = shaky  # type: ignore[method-assign]
        assert harness.run_experiment(expansion()) == 0
        assert len(fetched) == 3

    @pytest.mark.parametrize("submitted", [0, 1], ids=["before any run is submitted", "while one runs"])
    def test_a_cluster_that_stays_unreachable_ends_the_command(
        self, harness: ExperimentHarness, fetched: list[str], submitted: int
    ) -> None:
        def away(name: str) -> dict[str, Any] | None:
            if ("starts" if submitted else "3 runs") in harness.written.getvalue():
                raise UnreachableError("the cluster is unreachable")
            return None

        harness.cluster.find = away  # type: ignore[method-assign]
        with pytest.raises(UnreachableError, match="is unreachable"):
            harness.run_experiment(expansion(), jobs=1, unreachable_seconds=0.1)
        assert len(harness.cluster.submitted) == submitted

    @pytest.mark.parametrize("asked", ["find", "apply", "fetch"])
    def test_credentials_that_expire_end_the_command_and_fail_no_run(
        self, harness: ExperimentHarness, fetched: list[str], monkeypatch: pytest.MonkeyPatch, asked: str
    ) -> None:
        def expired(*_: Any, **__: Any) -> Any:
            raise translate_error(401, "Unauthorized", None)

        apply = harness.cluster.apply

        def until_then(document: dict[str, Any]) -> dict[str, Any]:
            if len(harness.cluster.submitted) == 1:
                monkeypatch.setattr(
                    *((fetch_module, "fetch_run") if asked == "fetch" else (harness.cluster, asked)), expired
                )
            return expired() if asked == "apply" and harness.cluster.submitted else apply(document)

        monkeypatch.setattr(harness.cluster, "apply", until_then)
        with pytest.raises(UsageError, match="rejected the credentials"):
            harness.run_experiment(expansion())
        assert "failed" not in harness.states().values()
        assert "has failed" not in harness.written.getvalue()

    def test_ctrl_c_waits_for_no_more_than_the_run_that_is_being_fetched(
        self, harness: ExperimentHarness, fetched: list[str], monkeypatch: pytest.MonkeyPatch
    ) -> None:
        fetch = fetch_module.fetch_run

        def impatient(*arguments: Any, **options: Any) -> Path:
            os.kill(os.getpid(), signal.SIGINT)
            return fetch(*arguments, **options)

        harness.cluster.statuses = ({"state": "Succeeded"},)
        monkeypatch.setattr(fetch_module, "fetch_run", impatient)
        assert harness.run_experiment(expansion()) == 130
        assert fetched == ["poles-s1"]
        assert "the runs in the cluster continue; 1 of 3 runs are done" in harness.written.getvalue()

    @pytest.mark.slow
    def test_fetching_runs_that_ended_earlier_reports_each_one(
        self, harness: ExperimentHarness, fetched: list[str], monkeypatch: pytest.MonkeyPatch
    ) -> None:
        harness.cluster.statuses = ({"state": "Succeeded"},)
        for run in expansion().runs:
            harness.cluster.apply(run.document)
        fetch = fetch_module.fetch_run

        def expected(*arguments: Any, **options: Any) -> Path:
            assert harness.written.getvalue().count("is done\n") == len(fetched)
            return fetch(*arguments, **options)

        monkeypatch.setattr(fetch_module, "fetch_run", expected)
        assert harness.run_experiment(expansion()) == 0
        assert harness.run_experiment(expansion()) == 0
        assert harness.written.getvalue().count("is done\n") == 3

    def test_a_changed_definition_is_noticed_in_the_cluster_too(
        self, harness: ExperimentHarness, fetched: list[str]
    ) -> None:
        backend = ClusterBackend(harness.cluster, harness.folder)  # type: ignore[arg-type]
        backend.start(expansion().runs[0], afresh=False)
        with pytest.raises(UsageError, match=r"poles-s1: spec.totalSteps 1000 -> 2000"):
            harness.run_experiment(expansion(steps=2000))
        assert harness.run_experiment(expansion(steps=2000), force=True) == 0
        assert sorted(harness.cluster.submitted) == ["poles-s1", "poles-s1", "poles-s2", "poles-s3"]
        assert len(fetched) == 3

    def test_a_run_that_is_changed_while_it_waits_for_room_keeps_no_others_waiting(
        self, harness: ExperimentHarness
    ) -> None:
        backend, run = ClusterBackend(harness.cluster, harness.folder), expansion().runs[0]  # type: ignore[arg-type]
        harness.cluster.statuses = ({"state": "Pending", **STUCK},)
        backend.start(run, afresh=False)
        assert backend.sight(run).state == "running"
        assert not backend.has_room(1)
        harness.cluster.objects[run.name]["spec"] = {**run.document["spec"], "learners": 1}
        assert backend.sight(run).changes
        assert backend.has_room(0)

    def test_a_run_that_was_suspended_to_make_room_is_the_same_run(self, harness: ExperimentHarness) -> None:
        backend, run = ClusterBackend(harness.cluster, harness.folder), expansion().runs[0]  # type: ignore[arg-type]
        backend.start(run, afresh=False)
        harness.cluster.objects[run.name]["spec"] = {**run.document["spec"], "runPolicy": {"suspend": True}}
        sight = backend.sight(run)
        assert (sight.state, sight.changes) == ("running", "")

    @pytest.mark.slow
    def test_a_slow_deletion_does_not_block_other_runs(self, harness: ExperimentHarness, fetched: list[str]) -> None:
        """The deleted run's learners write a last checkpoint; one on a lost node may never finish."""
        harness.cluster.scripts["poles-s1"] = [{"state": "Failed"}]
        with pytest.raises(RunError):
            harness.run_experiment(expansion())
        remove, find = harness.cluster.delete, harness.cluster.find

        def slowly(name: str, uid: str) -> None:
            if name == "poles-s1" and "poles-s4" not in fetched:
                harness.cluster.objects[name]["metadata"]["deletionTimestamp"] = "2026-12-20T12:00:00Z"
            else:
                remove(name, uid)

        def there(name: str) -> dict[str, Any] | None:
            deleting = "deletionTimestamp" in harness.cluster.objects.get(name, {}).get("metadata", {})
            if deleting and "poles-s4" in fetched:
                remove(name, "")
            return find(name)

        harness.cluster.delete = slowly  # type: ignore[method-assign]
        harness.cluster.find = there  # type: ignore[method-assign]
        assert harness.run_experiment(expansion("1..4")) == 0
        assert fetched[-2:] == ["poles-s4", "poles-s1"]
        assert "poles-s1: its earlier run is being deleted; waiting" in harness.written.getvalue()

    def test_a_fetched_run_that_cannot_be_deleted_still_counts_as_done(
        self, harness: ExperimentHarness, fetched: list[str]
    ) -> None:
        def refuse(name: str, uid: str) -> None:
            raise UsageError("permission denied")

        harness.cluster.delete = refuse  # type: ignore[method-assign]
        assert harness.run_experiment(expansion("1..1")) == 0
        assert "could not be deleted from the cluster: permission denied" in harness.written.getvalue()
        assert "has failed" not in harness.written.getvalue()

    @pytest.mark.slow
    def test_a_run_that_starts_over_is_fetched_anew(self, harness: ExperimentHarness, fetched: list[str]) -> None:
        assert harness.run_experiment(expansion(steps=1000)) == 0
        assert harness.run_experiment(expansion(steps=2000), force=True) == 0
        assert sorted(fetched) == sorted(2 * ["poles-s1", "poles-s2", "poles-s3"])
        runs = [harness.folder.run_directory(name).read_run() for name in set(fetched)]
        assert {run.spec.total_steps for run in runs} == {2000}

    def test_an_unrelated_run_of_the_same_name_is_left_alone(self, harness: ExperimentHarness) -> None:
        run = expansion().runs[0]
        harness.cluster.apply({**run.document, "metadata": {"name": run.name}})
        with pytest.raises(UsageError, match="poles-s1 that does not belong to this experiment"):
            harness.run_experiment(expansion())

    @pytest.mark.parametrize(
        ("theirs", "expected"),
        [
            (expansion(steps=2000).runs[0].document, r"another definition.*: spec.totalSteps 2000 -> 1000"),
            ({**expansion().runs[0].document, "metadata": {"name": "poles-s1"}}, "does not belong to this experiment"),
        ],
    )
    def test_a_run_that_another_user_submitted_meanwhile_is_neither_changed_nor_deleted(
        self, harness: ExperimentHarness, theirs: dict[str, Any], expected: str
    ) -> None:
        """Hours may pass between a run's first poll and its turn."""
        run = expansion().runs[0]
        backend = ClusterBackend(harness.cluster, harness.folder)  # type: ignore[arg-type]
        assert backend.sight(run).state == "waiting"
        for status in ({"state": "Running"}, {"state": "Failed"}):
            harness.cluster.scripts[run.name] = [status]
            harness.cluster.apply(theirs)
            with pytest.raises(UsageError, match=expected):
                backend.start(run, afresh=False)
            assert harness.cluster.objects[run.name]["spec"] == theirs["spec"]

    @pytest.mark.parametrize("steps", [1000, 2000])
    @pytest.mark.parametrize("state", ["Running", "Succeeded"])
    def test_runs_that_the_user_has_just_deleted_are_made_again(
        self, harness: ExperimentHarness, fetched: list[str], state: str, steps: int
    ) -> None:
        """The experiment is rerun right after `kubectl delete --wait=false`, while the pods are still terminating."""
        find, polls = harness.cluster.find, iter(range(10))
        harness.cluster.scripts["poles-s1"] = [{"state": state}]
        harness.cluster.apply(expansion(steps=steps).runs[0].document)
        harness.cluster.objects["poles-s1"]["metadata"]["deletionTimestamp"] = "2026-12-20T12:00:00Z"

        def deleting(name: str) -> dict[str, Any] | None:
            if name == "poles-s1" and next(polls, None) == 9:
                harness.cluster.delete(name, "")
            return find(name)

        harness.cluster.find = deleting  # type: ignore[method-assign]
        assert harness.run_experiment(expansion()) == 0
        assert harness.cluster.submitted.count("poles-s1") == 2
        assert sorted(fetched) == ["poles-s1", "poles-s2", "poles-s3"]

    def test_a_run_whose_fetch_fails_is_not_deleted(
        self, harness: ExperimentHarness, fetched: list[str], monkeypatch: pytest.MonkeyPatch
    ) -> None:
        fetch = fetch_module.fetch_run

        def broken(*arguments: Any, **options: Any) -> Path:
            raise ClusterError("the connection to pod poles-s1-results broke")

        monkeypatch.setattr(fetch_module, "fetch_run", broken)
        for _ in range(2):
            with pytest.raises(RunError, match="it has succeeded, but cannot be fetched: the connection to pod"):
                harness.run_experiment(expansion("1..1"))
        assert harness.cluster.submitted == ["poles-s1"]
        assert not harness.cluster.deleted
        monkeypatch.setattr(fetch_module, "fetch_run", fetch)
        assert harness.run_experiment(expansion("1..1")) == 0

    def test_a_run_that_was_started_locally_is_not_submitted(self, harness: ExperimentHarness) -> None:
        planned = expansion("1..1")
        directory = harness.folder.run_directory("poles-s1")
        directory.path.mkdir(parents=True)
        directory.write_run(planned.runs[0].run)
        directory.write_record(RunRecord(uid="u", state="stopped", start_time=0.0))
        with pytest.raises(RunError, match="holds a run that was started on this machine"):
            harness.run_experiment(planned)
        assert not harness.cluster.submitted


def test_the_command_line_reaches_the_cluster(
    cluster: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str], fetched: list[str]
) -> None:
    """The documents that arrive at an API server are the runs of the matrix, with their labels."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "poles.yaml").write_text(yaml.safe_dump(document()))
    cluster.scripts["poles-s1"] = [cluster.status("Running"), cluster.status("Failed")]
    arguments = ["experiment", "poles.yaml", "--cluster", "--set", "spec.matrix.seed=[1]"]
    arguments += ["--kubeconfig", cluster.kubeconfig(tmp_path / "kubeconfig")]
    with pytest.raises(GalaError, match="1 of 1 runs have failed"):
        cli.app(arguments, standalone_mode=False)
    applied = [body for method, _, _, body in cluster.requests if method == "PATCH"]
    assert [body["metadata"]["name"] for body in applied] == ["poles-s1"]
    assert applied[0]["metadata"]["labels"]["gala.dev/experiment"] == "poles"
    assert applied[0]["metadata"]["labels"]["experiment.gala.dev/seed"] == "1"
    assert applied[0]["spec"]["seed"] == 1


@pytest.mark.parametrize("made_anew", [True, False])
def test_a_run_that_is_recreated_during_the_fetch_of_its_predecessor_is_not_deleted(
    cluster: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fetched: list[str], made_anew: bool
) -> None:
    connected = RemoteCluster.connect(kubeconfig=cluster.kubeconfig(tmp_path / "kubeconfig"))
    backend, run = ClusterBackend(connected, ExperimentFolder(tmp_path / "poles")), expansion().runs[0]
    cluster.add_run(run.name, run.document["spec"], cluster.status("Succeeded"))
    cluster.runs[("default", run.name)]["metadata"]["labels"] = run.document["metadata"]["labels"]
    fetch = fetch_module.fetch_run

    def slowly(*arguments: Any, **options: Any) -> Path:
        del cluster.runs[("default", run.name)]
        if made_anew:
            cluster.add_run(run.name, run.document["spec"], cluster.status("Running"))
        return fetch(*arguments, **options)

    monkeypatch.setattr(fetch_module, "fetch_run", slowly)
    assert backend.sight(run).state == "finished"
    assert (("default", run.name) in cluster.runs) == made_anew


def test_runs_that_could_never_start_are_not_submitted(gala: Gala, cluster: Any, tmp_path: Path) -> None:
    (tmp_path / "poles.yaml").write_text(yaml.safe_dump(document()))
    code, _, err = gala("experiment", "poles.yaml", "--cluster", "--set", "spec.base.checkpoint.volume.size=0")
    assert (code, len(err.splitlines()), cluster.requests) == (2, 1, [])
    assert "spec.checkpoint.volume.size" in err


def test_list_is_rejected_with_cluster(tmp_path: Path) -> None:
    (tmp_path / "poles.yaml").write_text(yaml.safe_dump(document()))
    with pytest.raises(UsageError, match="for runs in a cluster use gala status"):
        cli.app(["experiment", str(tmp_path / "poles.yaml"), "--list", "--cluster"], standalone_mode=False)


class TestCodeAndStorage:
    @pytest.fixture
    def backend(self, cluster: Any, tmp_path: Path) -> ClusterBackend:
        return ClusterBackend(RemoteCluster.connect(), ExperimentFolder(tmp_path / "poles"))

    @staticmethod
    def plan_runs(**fields: Any) -> Any:
        data = document()
        data["spec"]["base"] |= fields
        return matrix.expand(definition.parse(data)).runs

    @pytest.mark.parametrize("code", [{}, {"code": {"path": "."}}, {"code": {"requirements": ["six"]}}])
    def test_all_runs_get_the_code_of_the_start_and_do_not_count_as_changed(
        self, backend: ClusterBackend, cluster: Any, tmp_path: Path, code: dict[str, Any]
    ) -> None:
        file = tmp_path / "project" / "experiment.yaml"
        file.parent.mkdir()
        file.touch()
        file.with_name("maze.py").write_text("class Maze: ...\n")
        runs = self.plan_runs(environment={"id": "maze:Maze"}, **code)
        backend.pack_code(runs, file)
        for run in runs[:2]:
            assert backend.start(run, afresh=False) == ""
            file.with_name("maze.py").write_text("an edit during the experiment")
            cluster.runs["default", run.name]["metadata"]["labels"] = run.document["metadata"]["labels"]
            assert (backend.sight(run).state, backend.sight(run).changes) == ("running", "")
        first, second = (run["spec"]["code"]["bundle"]["sha256"] for run in cluster.runs.values())
        assert first == second

    def test_force_does_not_resume_the_earlier_definition_from_the_default_storage(
        self, backend: ClusterBackend, cluster: Any, tmp_path: Path
    ) -> None:
        run = self.plan_runs()[0]
        stored = tmp_path / "bucket" / run.name / "run.json"
        stored.parent.mkdir(parents=True)
        stored.touch()
        status = cluster.status("Running", storage={"uri": (tmp_path / "bucket").as_uri()})
        cluster.add_run(run.name, {**run.document["spec"], "totalSteps": 777}, status)
        cluster.runs["default", run.name]["metadata"]["labels"] = run.document["metadata"]["labels"]
        with pytest.raises(UsageError, match="holds the earlier run"):
            backend.start(run, afresh=True)
        assert cluster.runs
        cluster.runs.clear()  # as after its fetch
        fetched = RunDirectory(tmp_path / "poles" / run.name)
        fetched.path.mkdir(parents=True)
        fetched.write_run(run.run)
        fetched.plan_file.write_text(json.dumps({"spec": {"storage": status["storage"]}}))
        with pytest.raises(UsageError, match="holds the earlier run"):
            backend.start(run, afresh=True)
        stored.unlink()
        assert backend.start(run, afresh=True) == ""
        assert cluster.runs
