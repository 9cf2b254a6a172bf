"""`gala submit` against the fake API server, through the real Kubernetes client and the console script."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Any

import pytest
import yaml

from gala.remote import watch
from remote_cluster import SPEC, Gala

pytestmark = pytest.mark.usefixtures("cluster")

ROOT = Path(__file__).parents[3]


def test_submit_applies_what_the_file_says_and_no_defaults(gala: Gala, cluster: Any, file: str) -> None:
    code, out, err = gala("submit", file, "--learners", "1", "--set", "spec.seed=7")
    assert (code, err) == (0, "")
    assert out.splitlines()[0] == "pole submitted in namespace default"
    method, path, query, body = cluster.requests[-1]
    assert (method, path) == ("PATCH", "/apis/gala.dev/v1alpha1/namespaces/default/galaruns/pole")
    assert (query["fieldManager"], query["fieldValidation"]) == ("gala", "Strict")
    assert body["spec"] == {**SPEC, "learners": 1, "seed": 7}


def test_submit_of_a_bad_document_reaches_no_cluster(gala: Gala, cluster: Any, file: str) -> None:
    code, _, err = gala("submit", file, "--learners", "-3")
    assert code == 2
    assert err.startswith("error: spec.learners: must be at least 1, got -3")
    assert not cluster.requests


@pytest.mark.parametrize(
    ("arguments", "namespace"),
    [
        pytest.param((), "default", id="none named"),
        pytest.param(("-n", "team"), "team", id="option"),
        pytest.param(("--context", "there"), "elsewhere", id="context"),
        pytest.param(("--set", "metadata.namespace=mine"), "mine", id="document"),
        pytest.param(("--set", "metadata.namespace=mine", "-n", "team"), "team", id="option over document"),
    ],
)
def test_the_namespace_comes_from_where_kubectl_would_take_it(
    gala: Gala, cluster: Any, file: str, arguments: tuple[str, ...], namespace: str
) -> None:
    assert gala("submit", file, *arguments)[0] == 0
    assert list(cluster.runs) == [(namespace, "pole")]
    assert cluster.requests[-1][3]["metadata"] == {"name": "pole", "namespace": namespace}


@pytest.mark.slow
def test_a_second_submit_updates_an_active_run(gala: Gala, cluster: Any, file: str) -> None:
    gala("submit", file)
    assert gala("submit", file)[1].startswith("pole unchanged")
    assert gala("submit", file, "--learners", "5")[1].startswith("pole updated")
    assert cluster.runs[("default", "pole")]["spec"]["learners"] == 5


def test_an_update_mentions_learners_that_have_finished(gala: Gala, cluster: Any, file: str) -> None:
    cluster.add_run("pole", {**SPEC, "learners": 3}, cluster.status("Running"))
    assert "; it continues\n" in gala("submit", file)[1]
    cluster.add_run("pole", {**SPEC, "learners": 3}, cluster.status("Running", finishingTime="2026-11-22T18:00:20Z"))
    assert "; its learners had finished" in gala("submit", file)[1]


@pytest.mark.parametrize(
    ("meanwhile", "exit_code", "expected"),
    [
        pytest.param({"state": "Succeeded"}, 2, "has ended (Succeeded)", id="ended"),
        pytest.param({"finishingTime": "2026-11-22T18:00:20Z"}, 0, "; its learners had finished", id="finished"),
    ],
)
def test_an_update_that_races_with_the_end_of_the_run_says_so(
    gala: Gala, cluster: Any, file: str, meanwhile: dict[str, Any], exit_code: int, expected: str
) -> None:
    cluster.add_run("pole", SPEC, cluster.status("Running"))

    class Ending(list[Any]):
        """Overrides no response, but ends the run between the first request and the update."""

        def __bool__(self) -> bool:
            if cluster.requests[-1][0] == "PATCH" and "dryRun" not in cluster.requests[-1][2]:
                cluster.runs[("default", "pole")]["status"] |= meanwhile
            return False

    cluster.answers = Ending()
    code, out, err = gala("submit", file, "--set", "spec.totalSteps=2000")
    assert code == exit_code
    assert expected in out + err


@pytest.mark.slow
@pytest.mark.parametrize("arguments", [(), ("--force",)])
def test_server_set_fields_are_removed_from_a_submitted_document(
    gala: Gala, cluster: Any, file: str, arguments: tuple[str, ...]
) -> None:
    gala("submit", file)
    given = cluster.runs[("default", "pole")]
    given["metadata"] |= {
        "resourceVersion": "7",
        "managedFields": [{"manager": "gala"}],
        "labels": {"team": "lab"},
    }
    Path(file).write_text(yaml.safe_dump({**given, "status": {"state": "Running"}}))
    assert given["metadata"]["uid"]
    assert gala("submit", file, *arguments)[0] == 0
    body = cluster.requests[-1][3]
    assert body.keys() == {"apiVersion", "kind", "metadata", "spec"}
    assert body["metadata"] == {"name": "pole", "namespace": "default", "labels": {"team": "lab"}}


def test_an_ended_run_is_resubmitted_only_with_force(gala: Gala, cluster: Any, file: str) -> None:
    uid = cluster.add_run("pole", SPEC, cluster.status("Succeeded"))
    code, _, err = gala("submit", file)
    assert code == 2
    assert "has ended (Succeeded)" in err
    assert "--force" in err
    cluster.scripts.clear()
    code, out, _ = gala("submit", file, "--force")
    assert (code, out.splitlines()[0]) == (0, "pole submitted in namespace default")
    assert cluster.runs[("default", "pole")]["metadata"]["uid"] != uid
    [deletion] = [body for method, _, _, body in cluster.requests if method == "DELETE"]
    assert deletion["propagationPolicy"] == "Foreground"


class Busy(list[Any]):
    """Answers 429 to the request that follows each request with the given method."""

    def __init__(self, cluster: Any, method: str) -> None:
        super().__init__()
        self.requests, self.method, self.given = cluster.requests, method, 0

    def __bool__(self) -> bool:
        return len(self.requests) > 1 and self.requests[-2][0] == self.method

    def pop(self, index: Any = -1) -> Any:
        self.given += 1
        return 429, {"message": "Too many requests, please try again later."}


def test_a_busy_server_does_not_leave_the_user_without_the_old_run_and_the_new(
    gala: Gala, cluster: Any, file: str
) -> None:
    uid = cluster.add_run("pole", SPEC)
    cluster.answers = Busy(cluster, "DELETE")
    assert gala("submit", file, "--force")[0] == 0
    assert cluster.answers.given == 1
    assert cluster.runs[("default", "pole")]["metadata"]["uid"] != uid


def test_a_run_that_is_being_deleted_is_waited_for_and_not_taken_for_the_new_one(
    gala: Gala, cluster: Any, file: str
) -> None:
    uid = cluster.add_run("pole", SPEC, cluster.status("Running"), cluster.status("Running"), None)
    cluster.runs[("default", "pole")]["metadata"]["deletionTimestamp"] = "2026-01-01T00:01:00Z"
    code, out, _ = gala("submit", file)
    assert (code, out.splitlines()[0]) == (0, "pole submitted in namespace default")
    assert cluster.runs[("default", "pole")]["metadata"]["uid"] != uid
    assert [method for method, *_ in cluster.requests] == ["GET", "GET", "GET", "PATCH"]


@pytest.mark.slow
def test_a_server_that_is_busy_after_the_submission_does_not_fail_the_wait(gala: Gala, cluster: Any, file: str) -> None:
    cluster.scripts["pole"] = [cluster.status("Running"), cluster.status("Succeeded")]
    cluster.answers = Busy(cluster, "PATCH")
    code, out, err = gala("submit", file, "--wait")
    assert (code, err) == (0, "")
    assert cluster.answers.given == 1
    assert "retrying (the run is not affected)" in out


def test_waiting_ends_with_0_when_the_run_succeeds(gala: Gala, cluster: Any, file: str) -> None:
    cluster.scripts["pole"] = [
        cluster.status("Starting", message="2 pods are starting"),
        cluster.status("Succeeded", steps=1000, finalModel={"meanReturn": 500.0, "globalSteps": 1000}),
    ]
    code, out, err = gala("submit", file, "--wait")
    assert (code, err) == (0, "")
    assert "Starting: 2 pods are starting" in out
    assert "pole has succeeded: 1,000 steps" in out
    assert "mean return 500.0" in out
    assert "gala fetch pole" in out


def test_following_without_a_terminal_prints_progress_lines(gala: Gala, cluster: Any, file: str) -> None:
    learners = [
        {"rank": 0, "state": "training", "steps": 250, "stepsPerSecond": 10.0, "meanReturn": 30.0, "failures": 0}
    ]
    cluster.scripts["pole"] = [
        cluster.status("Running", steps=250, learnerStatuses=learners),
        cluster.status("Succeeded"),
    ]
    code, out, _ = gala("submit", file, "--follow")
    assert code == 0
    assert "250 of 1,000 steps (25.0%), 10/s, return 30.0, 1 of 1 learners" in out


def test_waiting_ends_with_1_when_the_run_fails(gala: Gala, cluster: Any, file: str) -> None:
    failed = cluster.condition("Failed", "True", "ScoreTooLow", "mean return 12.0 is below 475")
    cluster.scripts["pole"] = [cluster.status("Failed", conditions=[failed])]
    code, _, err = gala("submit", file, "--wait")
    assert code == 1
    assert err == ("error: pole has failed, ScoreTooLow: mean return 12.0 is below 475; see gala status pole\n")


def test_waiting_ends_with_2_when_the_operator_refuses(gala: Gala, cluster: Any, file: str) -> None:
    refused = cluster.condition("Accepted", "False", "InvalidSpec", "spec.algorithm: PPO is not built")
    cluster.scripts["pole"] = [cluster.status("Pending", conditions=[refused])]
    code, _, err = gala("submit", file, "--wait")
    assert (code, err) == (2, "error: pole is not accepted: spec.algorithm: PPO is not built\n")


def test_a_rejection_of_an_earlier_generation_is_ignored(gala: Gala, cluster: Any, file: str) -> None:
    refused = cluster.condition("Accepted", "False", "InvalidSpec", "old")
    cluster.add_run("pole", {**SPEC, "learners": 9}, cluster.status("Pending", conditions=[refused]))
    cluster.scripts["pole"] = [
        cluster.status("Pending", conditions=[refused]),  # seen before the change
        cluster.status("Pending", conditions=[refused]),  # and just after it, still about generation 1
        cluster.status("Succeeded", generation=2),
    ]
    assert gala("submit", file, "--wait")[0] == 0


def test_waiting_ends_with_124_on_timeout(gala: Gala, cluster: Any, file: str) -> None:
    cluster.scripts["pole"] = [cluster.status("Running")]
    code, _, err = gala("submit", file, "--timeout", "0.2s")
    assert code == 124
    assert "pole has not ended within 0 s and continues" in err
    assert "gala status pole --follow" in err
    assert ("default", "pole") in cluster.runs


def test_the_suggested_command_selects_the_same_cluster_and_namespace(gala: Gala, cluster: Any, file: str) -> None:
    assert gala("submit", file)[1].endswith("watch it with: gala status pole --follow\n")
    out = gala("submit", file, "-n", "team", "--context", "here")[1]
    assert out.endswith("watch it with: gala status pole --follow --namespace team --context here\n")


@pytest.mark.slow
def test_ctrl_c_leaves_the_run_alone_and_says_how_to_watch_it(cluster: Any, file: str, tmp_path: Path) -> None:
    cluster.scripts["pole"] = [cluster.status("Running", message="2 of 2 learners train")]
    environment = {**os.environ, "KUBECONFIG": cluster.kubeconfig(tmp_path / "config"), "PYTHONUNBUFFERED": "1"}
    command = [sys.executable, "-P", "-m", "gala", "submit", file, "--wait"]
    piped = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    seen = ""
    with subprocess.Popen(command, env=environment, **piped) as process:
        for line in process.stdout:
            seen += line
            if "2 of 2 learners train" in line:
                process.send_signal(signal.SIGINT)
    assert process.returncode == 130
    assert "pole continues in the cluster" in seen
    assert "gala status pole --follow" in seen
    assert ("default", "pole") in cluster.runs


def test_a_run_that_is_deleted_meanwhile_fails_the_wait(gala: Gala, cluster: Any, file: str) -> None:
    cluster.scripts["pole"] = [cluster.status("Running"), None]
    code, _, err = gala("submit", file, "--wait")
    assert (code, err) == (1, "error: pole was deleted while it was watched\n")


@pytest.mark.parametrize(
    ("timeout", "seconds"), [("90", 90), ("90s", 90), ("30m", 1800), ("1h30m", 5400), ("2d", 172_800)]
)
def test_a_timeout_may_have_units(
    gala: Gala, file: str, monkeypatch: pytest.MonkeyPatch, timeout: str, seconds: float
) -> None:
    waited = []
    monkeypatch.setattr(watch, "watch_run", lambda *_, timeout_seconds, **__: waited.append(timeout_seconds) or 0)
    assert gala("submit", file, "--timeout", timeout)[0] == 0
    assert waited == [seconds]


@pytest.mark.parametrize("timeout", ["soon", "5x", "", "h"])
def test_an_invalid_timeout_is_rejected(gala: Gala, file: str, timeout: str) -> None:
    code, _, err = gala("submit", file, "--timeout", timeout)
    assert code == 2
    assert f"--timeout: {timeout} is not a duration" in err


CEL = {
    "message": 'GalaRun.gala.dev "pole" is invalid: [...]',
    "reason": "Invalid",
    "details": {
        "causes": [
            {"reason": "FieldValueInvalid", "message": "Invalid value: must be less than\n9", "field": "spec.learners"},
            {"reason": "FieldValueInvalid", "message": "Invalid value: is immutable", "field": "spec.seed"},
        ]
    },
}


@pytest.mark.parametrize(
    ("code", "answer", "exit_code", "lines"),
    [
        pytest.param(404, "404 page not found\n", 2, ["CRD is not installed", "helm install"], id="no definition"),
        pytest.param(401, {"message": "Unauthorized"}, 2, ["rejected the credentials"], id="unauthorized"),
        pytest.param(
            403, {"message": "galaruns is forbidden: no"}, 2, ["permission denied", "galaruns is forbidden"], id="403"
        ),
        pytest.param(422, CEL, 2, ["spec.learners: Invalid value: must be less than 9", "spec.seed: "], id="invalid"),
        pytest.param(
            404,
            {"message": 'namespaces "x" not found', "details": {"name": "x", "kind": "namespaces"}},
            2,
            ['namespaces "x" not found'],
            id="no namespace",
        ),
        pytest.param(
            500,
            {"message": "failed to create typed patch object: .spec.new: field not declared in schema"},
            2,
            ["does not match this gala version"],
            id="older definition",
        ),
        pytest.param(503, "busy", 1, ["unavailable (503)"], id="unavailable"),
        pytest.param(200, "<html>hello</html>", 1, ["like a Kubernetes API server"], id="a web server"),
        pytest.param(200, "[" * 100_000, 1, ["like a Kubernetes API server"], id="deeply nested"),
    ],
)
def test_each_api_error_is_one_line(
    gala: Gala, cluster: Any, file: str, code: int, answer: Any, exit_code: int, lines: list[str]
) -> None:
    cluster.answers = [(404, {"message": "no", "details": {"name": "pole", "kind": "galaruns"}}), (code, answer)]
    ended, out, err = gala("submit", file)
    assert (ended, out) == (exit_code, "")
    shown = err.splitlines()
    assert len(shown) == (2 if answer is CEL else 1)
    for text in lines:
        assert any(line.startswith("error: ") and text in line for line in shown)


CLUSTER_RUNS = [path for path in sorted(ROOT.glob("examples/cluster/*.yaml")) if path.name != "gpu-check.yaml"]


def test_every_example_for_a_cluster_is_valid(gala: Gala) -> None:
    files = [str(path) for path in CLUSTER_RUNS]
    assert len(files) >= 2
    assert gala("validate", *files)[0] == 0


def test_no_example_for_a_cluster_can_lose_its_work(gala: Gala, tmp_path: Path) -> None:
    documents = yaml.safe_load_all((ROOT / "examples" / "ci" / "cronjob.yaml").read_text())
    nightly = tmp_path / "nightly.yaml"
    nightly.write_text(next(each for each in documents if each["kind"] == "ConfigMap")["data"]["galarun.yaml"])
    for path in (nightly, *CLUSTER_RUNS):
        code, _, err = gala("submit", str(path))
        assert (code, "warning" in err) == (0, False), (path, err)


@pytest.mark.parametrize(
    ("steps", "uri", "exit_code"),
    [(500, None, 2), (500, "s3://runs/default/", 2), (500, "s3://other", 0), (0, None, 0)],
    ids=["default storage", "same storage", "other storage", "no progress"],
)
def test_force_does_not_pretend_to_start_a_stored_run_over(
    gala: Gala, cluster: Any, file: str, steps: int, uri: str | None, exit_code: int
) -> None:
    uid = cluster.add_run("pole", SPEC, cluster.status("Failed", steps=steps, storage={"uri": "s3://runs/default"}))
    code, _, err = gala("submit", file, "--force", *(("--set", f"spec.storage.uri={uri}") if uri else ()))
    assert code == exit_code, err
    assert (cluster.runs["default", "pole"]["metadata"]["uid"] == uid) == ("--name pole-2" in err) == bool(exit_code)


def test_pickled_classes_travel_in_the_bundle(gala: Gala, cluster: Any, file: str, tmp_path: Path) -> None:
    arguments = ("submit", file, "--set", "spec.environment.id=gala.pickled:Maze")
    assert gala(*arguments)[0] == 2
    (tmp_path / "code.pkl").write_bytes(b"classes")
    code, _, err = gala(*arguments)
    assert (code, len(cluster.secrets)) == (0, 1)
    assert ": code.pkl\n" in err


@pytest.mark.slow
@pytest.mark.parametrize("flags", [(), ("--dry-run",)])
def test_a_module_that_nothing_provides_is_warned_of_once(gala: Gala, file: str, flags: tuple[str, ...]) -> None:
    arguments = ("submit", file, "--set", "spec.environment.id=maze:Maze", *flags)
    code, _, err = gala(*arguments)
    assert (code, err.count("maze")) == (0, 1)
    assert all(part in err for part in ("module maze is not shipped", "spec.code.requirements", "default image"))
    code, _, err = gala(*arguments, "--no-code")
    assert (code, err.startswith("warning: no local module maze")) == (0, not flags)
    code, _, err = gala(*arguments, "--set", "spec.worker.image=mine")
    assert (code, "maze" in err) == (0, False)


def test_a_run_is_updated_from_a_folder_without_its_module(gala: Gala, file: str) -> None:
    arguments = ("submit", file, "--set", "spec.environment.id=maze:Maze")
    Path("maze.py").touch()
    assert gala(*arguments)[0] == 0
    Path("maze.py").unlink()
    assert gala(*arguments, "--learners", "5")[1].startswith("pole updated")


@pytest.mark.parametrize("flags", [(), ("--dry-run",), ("--no-code",)])
@pytest.mark.parametrize(
    ("setting", "expected"),
    [
        ("spec.storage.uri=s3://bucket/a/../b", "spec.storage.uri: a storage URI must be"),
        ("spec.policy.pretrained=gs://bucket/./b", "spec.policy.pretrained: a storage URI must be"),
        ('spec.code.requirements=["numpy<2"]', "contradicts numpy>=2.0, which GALA needs"),
    ],
)
def test_what_cannot_work_in_a_pod_is_refused(
    gala: Gala, cluster: Any, file: str, flags: tuple[str, ...], setting: str, expected: str
) -> None:
    code, out, err = gala("submit", file, "--set", setting, *flags)
    assert (code, out, cluster.runs) == (2, "", {})
    assert expected in err


def test_a_dry_run_warns_of_a_storage_folder_that_no_pod_mounts(gala: Gala, file: str) -> None:
    code, _, err = gala("submit", file, "--set", "spec.storage.uri=file:///runs", "--dry-run")
    assert code == 0
    assert "warning: spec.storage.uri: must be on a writable claim" in err


def test_kubectl_finds_the_commands_as_its_plugin() -> None:
    scripts = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["scripts"]
    assert scripts["kubectl-gala"] == scripts["gala"]  # kubectl runs `kubectl-gala submit` for `kubectl gala submit`
