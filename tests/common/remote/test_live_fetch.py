"""`gala fetch` of a run that is still training, from its learners' real HTTP servers."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from gala.formats import conventions, live_files
from gala.remote.files import live
from gala.run_folder import summaries
from gala.run_folder.rundir import RunDirectory
from remote_cluster import Gala
from serving_learners import ServingLearners

pytestmark = pytest.mark.usefixtures("no_figures")

RUN = Path("runs/pole")


@pytest.fixture
def learners(cluster: Any, tmp_path: Path) -> Iterator[ServingLearners]:
    with ServingLearners(cluster, tmp_path / "pods") as serving:
        yield serving


@pytest.fixture
def without_report(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(summaries, "write_report", lambda directory: (None, "left out of this test"))


def learner_files(folder: Path) -> dict[Path, bytes]:
    return {path.relative_to(folder): path.read_bytes() for path in folder.glob("learner-*/**/*") if path.is_file()}


@pytest.mark.slow
def test_every_learners_files_the_best_model_and_a_report_arrive(gala: Gala, learners: ServingLearners) -> None:
    learners.save_best(0, 999, uid="an earlier run on the same volume")
    learners.save_best(1, 30)
    learners.save_best(2, 20)
    code, out, err = gala("fetch", "pole")
    assert (code, err) == (0, "")
    assert learner_files(RUN) == learner_files(learners.folder)
    assert len(learner_files(RUN)) == 12
    assert (RUN / "best/model.safetensors").read_text() == "30"
    assert "CartPole-v1" in (RUN / "report.html").read_text()
    plan, record = RunDirectory(RUN).read_plan(), RunDirectory(RUN).read_record()
    assert plan is not None
    assert record is not None
    assert (plan.run_uid, plan.ranks, record.state, conventions.read(RUN)) == (learners.uid, (0, 1, 2), "running", 2)
    for words in ("3 of 3 learners", "100 of 1,000 steps", "score 30", "gala evaluate runs/pole --best"):
        assert words in out


@pytest.mark.slow
@pytest.mark.usefixtures("without_report")
def test_a_later_fetch_updates_the_folder_and_keeps_a_lost_pods_files(
    gala: Gala, learners: ServingLearners, cluster: Any
) -> None:
    assert "--best" not in gala("fetch", "pole")[1]
    (RUN / "notes.txt").write_text("mine")
    learners.train(200)
    del cluster.pods[0]
    code, out, _ = gala("fetch", "pole")
    assert code == 0
    assert "warning: nothing from learner 0, 1: no pod is running" in out
    assert [len((RUN / f"learner-{rank}/metrics.jsonl").read_text().splitlines()) for rank in range(3)] == [1, 1, 2]
    assert (RUN / "notes.txt").read_text() == "mine"
    assert not list(RUN.rglob("*.local*"))


@pytest.mark.usefixtures("without_report")
def test_a_long_file_arrives_in_several_answers(
    gala: Gala, learners: ServingLearners, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(live_files, "MAX_BYTES", 250)
    for steps in range(200, 900, 100):
        learners.train(steps)
    assert gala("fetch", "pole")[0] == 0
    assert learner_files(RUN) == learner_files(learners.folder)
    assert min(map(len, learner_files(RUN).values())) > 250


@pytest.mark.usefixtures("without_report")
def test_a_model_that_is_replaced_during_the_download_arrives_with_its_own_record(
    gala: Gala, learners: ServingLearners, monkeypatch: pytest.MonkeyPatch
) -> None:
    learners.save_best(0, 1)
    download, improvements = live.download_file, [22]

    def improve_in_between(connection: Any, entry: Any, *rest: Any) -> None:
        if entry["path"] == "best/model.safetensors" and improvements:
            learners.save_best(0, improvements.pop())
        download(connection, entry, *rest)

    monkeypatch.setattr(live, "download_file", improve_in_between)
    assert gala("fetch", "pole")[0] == 0
    assert not improvements
    assert (RUN / "best/model.safetensors").read_text() == "22"
    assert json.loads((RUN / "best/model.json").read_text())["evaluation"]["meanReturn"] == 22


@pytest.mark.usefixtures("without_report")
def test_a_pod_that_answers_as_another_learner_is_left_out(gala: Gala, learners: ServingLearners, cluster: Any) -> None:
    cluster.servers["pole-2", 7071] = cluster.servers["pole-0", 7071]
    code, out, _ = gala("fetch", "pole")
    assert code == 0
    assert "nothing from learner 2: pod pole-2 does not answer as this learner" in out
    assert not (RUN / "learner-2").exists()


@pytest.mark.usefixtures("without_report")
def test_frozen_weights_arrive_once(gala: Gala, learners: ServingLearners) -> None:
    path = f"frozen/{'a' * 64}.safetensors"
    (learners.folder / "frozen").mkdir()
    (learners.folder / path).write_bytes(b"weights")
    assert gala("fetch", "pole")[0] == 0
    assert {file: file.read_bytes() for file in RUN.rglob("frozen/*")} == {RUN / path: b"weights"}
