"""`gala fetch`: the downloaded archive becomes a run directory, and a malformed archive does no harm."""

from __future__ import annotations

import errno
import hashlib
import io
import json
import os
import shutil
import tarfile
from pathlib import Path
from typing import Any

import pytest

from gala import names
from gala.errors import ClusterError
from gala.remote import fetch
from gala.remote.archive import extract_archive
from gala.run_folder import summaries
from gala.run_folder.rundir import RunDirectory, RunRecord
from remote_cluster import SPEC, Gala

pytestmark = pytest.mark.usefixtures("no_figures")

MODEL = b"a model's bytes" * 10_000
WITHOUT_VOLUME = {**SPEC, "checkpoint": {}}


def tar(*members: tarfile.TarInfo | tuple[str, bytes]) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for member in members:
            if isinstance(member, tuple):
                info = tarfile.TarInfo(member[0])
                info.size = len(member[1])
                archive.addfile(info, io.BytesIO(member[1]))
            else:
                archive.addfile(member, io.BytesIO(b"\0" * member.size))
    return buffer.getvalue()


def results(**more: bytes) -> bytes:
    card = {"run": "pole", "globalSteps": 1000, "evaluation": {"greedy": {"meanReturn": 500.0, "episodes": 10}}}
    files = {
        "galarun.yaml": b"apiVersion: gala.dev/v1alpha1\n",
        "plan.json": b"{}",
        "run.json": RunRecord(uid="as the results pod has it", state="finished", start_time=0.0).to_json().encode(),
        "final/card.json": json.dumps(card).encode(),
        "final/model.safetensors": MODEL,
        "learner-0/metrics.jsonl": b'{"kind": "train"}\n',
        **more,
    }
    return tar(*files.items())


class Killed(BaseException):
    """Simulates a killed process: no handler catches it."""


def killed(*_: Any) -> Any:
    """Replace a cleanup step that a killed process would not perform."""
    raise Killed


def interrupt_while_moving(patch: pytest.MonkeyPatch, end: BaseException) -> None:
    """Raise `end` when part of the download has been moved into place."""
    move, moved = shutil.move, iter(range(2))

    def until_then(*arguments: Any) -> Any:
        if next(moved, None) is None:
            raise end
        return move(*arguments)

    patch.setattr(shutil, "move", until_then)


def files(folder: Path) -> dict[str, bytes]:
    """Return the contents of a folder's files by relative path."""
    return {path.relative_to(folder).as_posix(): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.fixture(autouse=True)
def without_report(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(summaries, "write_report", lambda directory: (None, "left out of this test"))


@pytest.fixture
def uid(cluster: Any) -> str:
    """The uid of a succeeded run whose results pod is serving."""
    model = {"sha256": hashlib.sha256(MODEL).hexdigest(), "meanReturn": 500.0}
    times = {"startTime": "2026-01-01T00:00:00Z", "completionTime": "2026-01-01T00:02:00Z"}
    uid = cluster.add_run("pole", SPEC, cluster.status("Succeeded", finalModel=model, **times))
    cluster.add_pod("pole-results", "pole", uid, rank=None)
    cluster.archive = results()
    return str(uid)


def test_fetch_lays_out_a_run_directory(gala: Gala, uid: str, tmp_path: Path) -> None:
    code, out, err = gala("fetch", "pole")
    assert (code, err) == (0, "")
    run = tmp_path / "runs" / "pole"
    assert (run / "final" / "model.safetensors").read_bytes() == MODEL
    assert (run / "learner-0" / "metrics.jsonl").read_bytes() == b'{"kind": "train"}\n'
    record = RunDirectory(run).read_record()
    assert record is not None
    assert (record.uid, record.state, record.wall_seconds) == (uid, "finished", 120.0)
    assert "mean return 500.0 over 10 episodes" in out
    assert "final model     runs/pole/final/model.safetensors" in out
    assert [path.name for path in (tmp_path / "runs").iterdir()] == ["pole"]  # no scratch is left


def test_the_best_intermediate_model_is_reported_if_it_scores_higher(gala: Gala, cluster: Any, uid: str) -> None:
    best = {"globalSteps": 800_000, "evaluation": {"meanReturn": 510.0, "stdReturn": 2.0, "episodes": 10}}
    cluster.archive = results(
        **{"final/card.json": json.dumps({"best": best}).encode(), "best/model.safetensors": b"x"}
    )
    [line] = [line for line in gala("fetch", "pole")[1].splitlines() if "runs/pole/best/model.safetensors" in line]
    assert "mean return 510.0 ± 2.0 over 10 episodes, at 800,000 " in line


def test_the_report_is_written_over_what_was_fetched(
    gala: Gala, uid: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(summaries, "write_report", lambda directory: (directory / names.REPORT_FILE, ""))
    assert "report          runs/pole/report.html" in gala("fetch", "pole")[1]


@pytest.mark.slow
def test_a_second_fetch_refreshes_the_same_run_but_does_not_replace_another(
    gala: Gala, uid: str, cluster: Any, tmp_path: Path
) -> None:
    assert gala("fetch", "pole")[0] == 0
    (tmp_path / "runs" / "pole" / "old").touch()
    assert gala("fetch", "pole")[0] == 0
    assert (tmp_path / "runs" / "pole" / "old").exists()
    run = cluster.runs[("default", "pole")]
    run["metadata"]["uid"] = cluster.pods[0]["metadata"]["labels"]["gala.dev/run-uid"] = "another"
    code, _, err = gala("fetch", "pole")
    assert code == 2
    assert "holds another run" in err
    assert gala("fetch", "pole", "--force")[0] == 0


@pytest.mark.slow
@pytest.mark.parametrize("there", ["nothing", "an earlier fetch", "another run"])
def test_a_killed_fetch_leaves_no_partial_run_and_can_be_repeated(
    gala: Gala, uid: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, there: str
) -> None:
    run = RunDirectory(tmp_path / "runs" / "pole")
    if there != "nothing":
        assert gala("fetch", "pole")[0] == 0
    if there == "another run":
        run.write_record(RunRecord(uid="another", state="finished", start_time=0.0))
    before = files(run.path)
    with monkeypatch.context() as patch:
        patch.setattr(RunDirectory, "restore_replaced", killed)
        interrupt_while_moving(patch, Killed())
        with pytest.raises(Killed):
            gala("fetch", "pole", "--force")
    assert run.read_record() is None
    code, _, err = gala("fetch", "pole")
    if there == "another run":
        assert (code, files(run.path)) == (2, before)
        assert "holds another run" in err
    else:
        assert code == 0
        assert (run.path / "final" / "model.safetensors").read_bytes() == MODEL


def test_the_next_fetch_removes_the_leftovers_of_a_killed_one(gala: Gala, uid: str, tmp_path: Path) -> None:
    left, of_another = tmp_path / "runs" / ".pole.x7_3", tmp_path / "runs" / ".pole-2.x7_3"
    for folder in (left, of_another):
        folder.mkdir(parents=True)
        (folder / "archive.tar").touch()
    assert gala("fetch", "pole")[0] == 0
    assert not left.exists()
    assert of_another.exists()


@pytest.mark.parametrize(
    ("end", "code"), [(KeyboardInterrupt(), 130), (OSError(errno.ENOSPC, os.strerror(errno.ENOSPC)), 1)]
)
def test_an_interrupted_fetch_keeps_the_previous_contents(
    gala: Gala, uid: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, end: BaseException, code: int
) -> None:
    assert gala("fetch", "pole")[0] == 0
    before = files(tmp_path / "runs")
    interrupt_while_moving(monkeypatch, end)
    assert gala("fetch", "pole", "--force")[0] == code
    assert files(tmp_path / "runs") == before


@pytest.mark.slow
def test_a_later_fetch_keeps_what_the_user_has_added_or_changed(
    gala: Gala, uid: str, cluster: Any, tmp_path: Path
) -> None:
    run = tmp_path / "runs" / "pole"
    assert gala("fetch", "pole")[0] == 0
    (run / "notes" / "empty").mkdir(parents=True)
    (run / "final" / "policy.onnx").write_bytes(b"exported")
    (run / "data").symlink_to(tmp_path)
    (run / "broken").symlink_to("nowhere")
    for edit in (b"first edit", b"second edit"):
        (run / "galarun.yaml").write_bytes(edit)
        cluster.archive = results(**{"learner-0/metrics.jsonl": edit})
        code, out, _ = gala("fetch", "pole")
        assert code == 0
        assert "galarun.yaml was changed" in out
    assert sorted(path.read_bytes() for path in run.rglob("*.local*")) == [b"first edit", b"second edit"]
    assert (run / "galarun.yaml").read_bytes().startswith(b"apiVersion")
    assert (run / "learner-0" / "metrics.jsonl").read_bytes() == b"second edit"
    assert (run / "final" / "policy.onnx").read_bytes() == b"exported"
    assert (run / "notes" / "empty").is_dir()
    assert [(run / name).readlink() for name in ("data", "broken")] == [tmp_path, Path("nowhere")]


def test_a_fetched_run_that_was_trained_further_here_is_not_replaced(gala: Gala, uid: str, tmp_path: Path) -> None:
    assert gala("fetch", "pole")[0] == 0
    checkpoint = tmp_path / "runs" / "pole" / "learner-0" / "checkpoints" / "step-000000002000"
    checkpoint.mkdir(parents=True)
    code, _, err = gala("fetch", "pole")
    assert (code, checkpoint.exists()) == (2, True)
    assert "has been trained on this machine" in err
    assert gala("fetch", "pole", "--force")[0] == 0
    assert not checkpoint.exists()


def test_a_folder_that_is_not_a_run_is_not_touched(gala: Gala, uid: str, tmp_path: Path) -> None:
    thesis = tmp_path / "runs" / "pole" / "thesis.txt"
    thesis.parent.mkdir(parents=True)
    thesis.write_text("mine")
    for arguments in ([], ["--force"]):
        code, _, err = gala("fetch", "pole", *arguments)
        assert code == 2
        assert "is not a run directory" in err
        assert thesis.read_text() == "mine"


def test_an_active_local_run_is_not_overwritten(gala: Gala, uid: str, tmp_path: Path) -> None:
    local = RunDirectory(tmp_path / "runs" / "pole")
    assert local.acquire()
    code, _, err = gala("fetch", "pole", "--force")
    local.release()
    assert code == 2
    assert "active local run" in err


def test_a_broken_connection_is_retried(gala: Gala, uid: str, cluster: Any, tmp_path: Path) -> None:
    cluster.cut_after = 50_000
    code, out, _ = gala("fetch", "pole")
    assert code == 0
    assert "retrying" in out
    assert (tmp_path / "runs" / "pole" / "final" / "model.safetensors").read_bytes() == MODEL


def test_a_model_with_the_wrong_checksum_is_rejected(gala: Gala, uid: str, cluster: Any, tmp_path: Path) -> None:
    cluster.archive = results(**{"final/model.safetensors": b"another"})
    code, _, err = gala("fetch", "pole")
    assert code == 1
    assert "does not match status.finalModel.sha256" in err
    assert not (tmp_path / "runs" / "pole" / "final").exists()


def test_a_long_error_response_is_cut_and_its_connection_closed_cleanly(gala: Gala, uid: str, cluster: Any) -> None:
    cluster.archive_status, cluster.archive = 500, b"x" * 100_000
    code, _, err = gala("fetch", "pole")
    assert code == 1
    assert len(err) < 600


def test_an_error_response_of_the_results_pod_is_reported(gala: Gala, uid: str, cluster: Any) -> None:
    cluster.archive_status, cluster.archive = 409, b"still evaluating"
    code, _, err = gala("fetch", "pole")
    assert code == 1
    assert err.splitlines()[-1].startswith("error: pod pole-results ")
    assert err.endswith("(409): still evaluating\n")


@pytest.mark.parametrize(
    ("state", "fields", "text"),
    [
        pytest.param("Running", {}, "has not ended (Running)", id="running"),
        pytest.param("Failed", {"message": "too few learners"}, "has no final model: too few learners", id="failed"),
        pytest.param("Succeeded", {"finalModel": {"meanReturn": 1.0}}, "pole-results, which served", id="pod gone"),
    ],
)
def test_without_results_one_line_says_why(
    gala: Gala, cluster: Any, state: str, fields: dict[str, Any], text: str
) -> None:
    cluster.add_run("pole", WITHOUT_VOLUME, cluster.status(state, **fields))
    code, out, err = gala("fetch", "pole")
    assert (code, out) == (2, "")
    assert text in err
    assert len(err.splitlines()) == 1
    assert not Path("runs").exists()


def test_results_are_reported_as_gone_only_if_they_cannot_come_back(
    gala: Gala, cluster: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With a volume, the operator serves the results again after a while."""
    monkeypatch.setattr(fetch, "RESTORE_SECONDS", 0.0)
    status = cluster.status("Succeeded", finalModel={"meanReturn": 1.0})
    cluster.add_run("pole", SPEC, status | {"finalModel": {"meanReturn": 1.0, "claimName": "pole-results"}})
    code, _, err = gala("fetch", "pole")
    assert code == 2
    assert "lost" not in err
    assert "try again later" in err
    cluster.add_run("pole", WITHOUT_VOLUME, status)
    code, _, err = gala("fetch", "pole", "--context", "here")
    assert code == 2
    assert err.endswith("kubectl delete galarun pole --context here\n")


def served_by(cluster: Any, pod: str) -> dict[str, Any]:
    served = cluster.condition("ModelAvailable", "True", "Served")
    return cluster.status("Succeeded", conditions=[served], finalModel={"meanReturn": 500.0, "location": f"pod/{pod}"})


def forwarded_pods(cluster: Any) -> list[str]:
    return [path.split("/")[-2] for _, path, _, _ in cluster.requests if path.endswith("/portforward")]


def test_a_download_follows_the_model_from_a_learner_to_the_results_pod(gala: Gala, cluster: Any, uid: str) -> None:
    cluster.add_pod("pole-1", "pole", uid, rank=1)
    cluster.scripts["pole"] = [served_by(cluster, "pole-1"), served_by(cluster, "pole-results")]
    cluster.cut_after = 50_000
    assert gala("fetch", "pole")[0] == 0
    assert forwarded_pods(cluster) == ["pole-1", "pole-results"]


def test_a_host_in_a_shared_pod_is_asked_on_its_own_port(gala: Gala, cluster: Any, uid: str) -> None:
    cluster.add_pod("pole-0", "pole", uid, rank=0)
    cluster.scripts["pole"] = [served_by(cluster, "pole-0")]
    cluster.scripts["pole"][0]["finalModel"]["port"] = 7073
    assert gala("fetch", "pole")[0] == 0
    assert [query["ports"] for _, _, query, _ in cluster.requests if "ports" in query] == ["7073"]


def test_a_model_that_has_just_moved_is_not_reported_as_lost(gala: Gala, cluster: Any, uid: str) -> None:
    cluster.runs["default", "pole"]["spec"] = WITHOUT_VOLUME
    cluster.scripts["pole"] = [served_by(cluster, "pole-1"), served_by(cluster, "pole-results")]
    assert gala("fetch", "pole")[0] == 0
    assert forwarded_pods(cluster) == ["pole-results"]


def test_fetch_waits_while_the_model_is_restored(
    gala: Gala, cluster: Any, uid: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fetch, "POLL_SECONDS", 0.01)
    served = served_by(cluster, "pole-results")
    restoring = {**served, "conditions": [cluster.condition("ModelAvailable", "False", "Restoring", "It starts.")]}
    cluster.scripts["pole"] = [restoring, restoring, restoring, served]
    code, out, _ = gala("fetch", "pole")
    assert code == 0
    assert out.count("It starts") == 1
    assert cluster.scripts["pole"] == [served]


@pytest.mark.usefixtures("cluster")
def test_an_unknown_run_leaves_no_folder(gala: Gala, tmp_path: Path) -> None:
    assert gala("fetch", "nix") == (2, "", "error: there is no run nix in namespace default\n")
    assert not (tmp_path / "runs").exists()


def link(name: str, target: str, kind: bytes = tarfile.SYMTYPE) -> tarfile.TarInfo:
    info = tarfile.TarInfo(name)
    info.type, info.linkname = kind, target
    return info


def special(kind: bytes) -> tarfile.TarInfo:
    info = tarfile.TarInfo("device")
    info.type = kind
    return info


def sparse() -> bytes:
    """Return an archive with a one-terabyte sparse file that is all hole, in PAX format."""
    info = tarfile.TarInfo("hole")
    info.pax_headers = {
        "GNU.sparse.major": "0",
        "GNU.sparse.minor": "1",
        "GNU.sparse.size": str(10**12),
        "GNU.sparse.map": "0,0",
    }
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w", format=tarfile.PAX_FORMAT) as archive:
        archive.addfile(info)
    return buffer.getvalue()


def huge_header() -> bytes:
    """Return an extended header that claims a size of two gigabytes."""
    info = tarfile.TarInfo("././@PaxHeader")
    info.type, info.size = tarfile.XHDTYPE, 2 * 1024**3
    return info.tobuf() + b"\0" * 10_240


def header(kind: bytes, content: bytes) -> bytes:
    """Return a header that describes the following member."""
    info = tarfile.TarInfo("./@header")
    info.type, info.size = kind, len(content)
    return info.tobuf(tarfile.USTAR_FORMAT) + content + b"\0" * (-len(content) % 512)


def sparse_map() -> bytes:
    """Return a sparse file in GNU format 1.0, whose list of parts is read from its content."""
    content = b"999999999999\n" + b"0\n" * 100_000
    notation = (b"22 GNU.sparse.major=1\n", b"22 GNU.sparse.minor=0\n", b"21 GNU.sparse.name=a\n")
    record = b"".join((*notation, b"25 GNU.sparse.realsize=1\n"))
    return header(tarfile.XHDTYPE, record) + header(tarfile.REGTYPE, content) + b"\0" * 1024


@pytest.mark.parametrize(
    "archive",
    [
        pytest.param(header(tarfile.XHDTYPE, b"7 a=b\n\n") * 3000 + tar(("a", b"x")), id="extended headers"),
        pytest.param(header(tarfile.XHDTYPE, b"") * 3000 + tar(("a", b"x")), id="empty extended headers"),
        pytest.param(header(tarfile.GNUTYPE_LONGNAME, b"a\0") * 3000 + tar(("a", b"x")), id="long names"),
        pytest.param(tar(("a", b"x" * 10**6))[:-9216] + header(tarfile.XHDTYPE, b"") * 3000, id="behind a file"),
        pytest.param(sparse_map(), id="sparse map"),
    ],
)
def test_an_archive_of_headers_is_refused_before_they_are_read(archive: bytes, tmp_path: Path) -> None:
    (tmp_path / "archive.tar").write_bytes(archive)
    (tmp_path / "out").mkdir()
    with pytest.raises(ClusterError, match="the archive is damaged: a header is too large"):
        extract_archive(tmp_path / "archive.tar", tmp_path / "out")


@pytest.mark.parametrize(
    "archive",
    [
        pytest.param(tar(("../escape", b"x")), id="parent"),
        pytest.param(tar(("a/../../escape", b"x")), id="parent inside"),
        pytest.param(tar(("/tmp/escape", b"x")), id="absolute"),
        pytest.param(tar(("a\\..\\escape", b"x")), id="backslash"),
        pytest.param(tar(("/".join("a" * 40), b"x")), id="deep"),
        pytest.param(tar(link("a", "/etc/passwd")), id="symbolic link"),
        pytest.param(tar(link("a", ".."), ("a/escape", b"x")), id="through a link"),
        pytest.param(tar(("a", b"x"), link("b", "a", tarfile.LNKTYPE)), id="hard link"),
        pytest.param(tar(special(tarfile.CHRTYPE)), id="device"),
        pytest.param(tar(special(tarfile.FIFOTYPE)), id="pipe"),
        pytest.param(tar(("a", b"x"), ("./a", b"y")), id="twice"),
        pytest.param(tar(("a", b"x"), ("a/b", b"y")), id="file as folder"),
        pytest.param(tar(("a", b"x" * 2000), ("b", b"x" * 2000)), id="too many bytes"),
        pytest.param(tar(*((str(number), b"") for number in range(20))), id="too many files"),
        pytest.param(sparse(), id="sparse"),
        pytest.param(huge_header(), id="huge header"),
        pytest.param(tar(("a", b"x" * 2000))[:1500], id="cut off"),
        pytest.param(b"<html>not a tar</html>" * 100, id="no tar"),
        pytest.param(b"", id="empty"),
    ],
)
def test_a_hostile_archive_is_refused_and_nothing_gets_outside(archive: bytes, tmp_path: Path) -> None:
    path, target = tmp_path / "archive.tar", tmp_path / "in" / "side"
    path.write_bytes(archive)
    target.mkdir(parents=True)
    with pytest.raises(ClusterError):
        extract_archive(path, target, max_bytes=3000, max_files=10)
    assert sorted(tmp_path.iterdir()) == [path, tmp_path / "in"]
    assert list((tmp_path / "in").iterdir()) == [target]
    assert not [found for found in target.rglob("*") if found.is_symlink()]


def test_a_valid_archive_is_extracted_unchanged(tmp_path: Path) -> None:
    (tmp_path / "archive.tar").write_bytes(tar(("./final/card.json", b"{}"), ("empty", b"")))
    (tmp_path / "out").mkdir()
    extract_archive(tmp_path / "archive.tar", tmp_path / "out")
    assert (tmp_path / "out" / "final" / "card.json").read_bytes() == b"{}"
    assert (tmp_path / "out" / "empty").read_bytes() == b""


def test_fetch_shows_the_cards_network_notices_and_lack_of_a_score(gala: Gala, cluster: Any, uid: str) -> None:
    card = {"network": {"description": "MLP", "parameters": 9155}, "notices": ["masks apply"]}
    card |= {"evaluationError": "every episode failed", "spec": {"environment": {"id": "mine:Game"}}}
    cluster.archive = results(**{"final/card.json": json.dumps(card).encode()})
    out = gala("fetch", "pole")[1]
    for words in ("MLP, 9,155 parameters", "notice: masks apply", "no score: every episode failed", "--episodes 100"):
        assert words in out
