"""`gala fetch` of a run in a real S3 server: by its name in the cluster, and by its URI without a cluster."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from gala import ClusterRun, storage
from gala.remote import logs
from gala.run_folder import summaries
from gala.run_folder.rundir import RunDirectory
from gala.storage.format.claims import claim_path
from remote_cluster import Gala
from serving_learners import ServingLearners
from stored_runs import write_checkpoint

pytestmark = pytest.mark.usefixtures("no_figures")

RUN = Path("runs/pole")
MODEL = b"the final model"


@pytest.fixture(autouse=True)
def without_report(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(summaries, "write_report", lambda directory: (None, "left out of this test"))


@pytest.fixture
def learners(cluster: Any, tmp_path: Path, s3: Any) -> Iterator[ServingLearners]:
    """A training run with the operator's default storage, which is 100 steps behind the learners."""
    with ServingLearners(cluster, tmp_path / "pods") as serving:
        serving.write_top_files()
        serving.save_best(1, 30)
        checkpoint = serving.folder / "learner-0/checkpoints/step-000000000100"
        checkpoint.mkdir(parents=True)
        for name in ("state.safetensors", "state.json"):
            (checkpoint / name).write_text("{}")
        upload(serving, s3)
        serving.train(200)
        set_status(serving, s3, "Running")
        yield serving


def upload(learners: ServingLearners, s3: Any) -> None:
    store = storage.open_store(f"{s3.uri}/pole")
    for path in filter(Path.is_file, learners.folder.rglob("*")):
        storage.retry(partial(store.upload, path.relative_to(learners.folder).as_posix(), path))


def set_status(learners: ServingLearners, s3: Any, state: str, **fields: Any) -> None:
    learners.set_status(state, storage={"uri": s3.uri, "secretName": "keys"}, **fields)


def finish(learners: ServingLearners, s3: Any) -> str:
    """Let the run succeed and its pods go. Return the model's URI."""
    (learners.folder / "final").mkdir()
    (learners.folder / "final/model.safetensors").write_bytes(MODEL)
    (learners.folder / "final/card.json").write_text(json.dumps({"evaluation": {"greedy": {"meanReturn": 500.0}}}))
    learners.write_top_files("finished")
    upload(learners, s3)
    model = {"uri": f"{s3.uri}/pole/final/model.safetensors", "sha256": hashlib.sha256(MODEL).hexdigest()}
    set_status(learners, s3, "Succeeded", finalModel=model)
    learners.cluster.pods.clear()
    learners.cluster.archive_status = 404
    return model["uri"]


def count_forwards(cluster: Any) -> int:
    return sum(path.endswith("/portforward") for _, path, _, _ in cluster.requests)


def test_a_run_is_fetched_from_its_storage_during_and_after_training(
    gala: Gala, learners: ServingLearners, cluster: Any, s3: Any
) -> None:
    code, out, _ = gala("fetch", "pole")
    assert code == 0
    assert "100 of 1,000 steps" in out
    assert (RUN / "best/model.safetensors").read_text() == "30"
    assert len(list(RUN.glob("learner-*/tensorboard/*"))) == 3
    assert (RunDirectory(RUN).saved_steps(), "score the newest checkpoints" in out) == (100, True)
    (RUN / "notes.txt").write_text("mine")
    finish(learners, s3)
    code, out, _ = gala("fetch", "pole")
    assert code == 0
    assert "mean return 500.0" in out
    assert (RUN / "final/model.safetensors").read_bytes() == MODEL
    assert (RUN / "notes.txt").read_text() == "mine"
    assert not list(RUN.glob("learner-*/checkpoints"))
    assert count_forwards(cluster) == 0


@pytest.mark.parametrize("cause", ["no credentials", "wrong credentials", "outage", "another run"])
def test_a_training_run_comes_from_its_learners_if_the_storage_cannot_be_used(
    gala: Gala, learners: ServingLearners, cluster: Any, s3: Any, monkeypatch: pytest.MonkeyPatch, cause: str
) -> None:
    if cause == "no credentials":
        monkeypatch.delenv("AWS_ACCESS_KEY_ID")
        monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    elif cause == "wrong credentials":
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
    elif cause == "outage":
        set_status(learners, s3, "Running", conditions=[cluster.condition("StorageAvailable", "False", "Down")])
    else:
        learners.write_top_files(uid="another")
        upload(learners, s3)
    code, out, _ = gala("fetch", "pole")
    assert code == 0
    assert "from 3 of 3 learners" in out
    assert "200 of 1,000 steps" in out
    assert ("from the learners instead" in out) == (cause != "outage")


def test_a_run_that_was_resumed_under_a_new_uid_updates_its_earlier_fetch(
    gala: Gala, learners: ServingLearners, s3: Any
) -> None:
    assert gala("fetch", f"{s3.uri}/pole")[0] == 0
    (RUN / "notes.txt").write_text("mine")
    learners.write_top_files(uid="resumed")
    upload(learners, s3)
    assert "holds another run" in gala("fetch", f"{s3.uri}/pole")[2]
    claim = storage.Claim(
        generation=2, writer="resumed", uids=(learners.uid, "resumed"), conventions=2, spec=learners.document.spec
    )
    storage.open_store(f"{s3.uri}/pole").write(claim_path(2), claim.to_json())
    assert "200 of 1,000 steps" in gala("fetch", f"{s3.uri}/pole")[1]
    assert (RUN / "notes.txt").read_text() == "mine"


def test_a_finished_run_needs_credentials_and_the_error_names_their_secret(
    gala: Gala, learners: ServingLearners, s3: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    finish(learners, s3)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
    code, _, err = gala("fetch", "pole")
    assert code == 2
    assert "Secret keys" in err
    assert not RUN.exists()


def test_a_stored_model_with_another_checksum_is_refused(gala: Gala, learners: ServingLearners, s3: Any) -> None:
    finish(learners, s3)
    storage.open_store(f"{s3.uri}/pole").write("final/model.safetensors", b"another")
    code, _, err = gala("fetch", "pole")
    assert code == 1
    assert "does not match status.finalModel.sha256" in err


def test_a_final_model_that_is_not_its_cards_is_reported_by_its_uri(
    gala: Gala, learners: ServingLearners, s3: Any
) -> None:
    uri, store = finish(learners, s3), storage.open_store(f"{s3.uri}/pole")
    store.write("final/card.json", json.dumps({"sha256": hashlib.sha256(MODEL).hexdigest()}).encode())
    store.write("final/model.safetensors", MODEL[:7])
    code, _, err = gala("fetch", f"{s3.uri}/pole")
    assert (code, f"{uri} is damaged" in err, RUN.exists()) == (1, True, False)


def test_a_fetch_replaces_its_own_checkpoints_but_none_that_was_trained_here(
    gala: Gala, learners: ServingLearners, s3: Any
) -> None:
    assert gala("fetch", f"{s3.uri}/pole")[0] == 0
    write_checkpoint(learners.folder / "learner-0", 200)
    upload(learners, s3)
    assert gala("fetch", f"{s3.uri}/pole")[0] == 0
    assert [each.name for each in RUN.glob("learner-0/checkpoints/*")] == ["step-000000000200"]
    write_checkpoint(RUN / "learner-0", 300)
    assert "has been trained on this machine" in gala("fetch", f"{s3.uri}/pole")[2]


@pytest.mark.parametrize("state", ["Failed", "Suspended"])
def test_a_run_without_pods_gives_what_it_has_stored(
    gala: Gala, learners: ServingLearners, cluster: Any, s3: Any, state: str
) -> None:
    cluster.pods.clear()
    set_status(learners, s3, state)
    code, out, _ = gala("fetch", "pole")
    assert code == 0
    assert f"100 of 1,000 steps, {state.lower()}" in out


@pytest.mark.parametrize("follow", [(), ("--follow",)])
def test_the_logs_of_a_run_without_pods_come_from_its_storage(
    gala: Gala, learners: ServingLearners, s3: Any, monkeypatch: pytest.MonkeyPatch, follow: tuple[str, ...]
) -> None:
    monkeypatch.setattr(logs, "POLL_SECONDS", 0.01)
    for rank in (0, 1):
        (learners.folder / f"learner-{rank}/log.txt").write_text(f"start {rank}\nend {rank}\n")
    finish(learners, s3)
    assert gala("logs", "pole", "--tail", "1", *follow)[:2] == (0, "[0] end 0\n[1] end 1\n")
    assert gala("logs", "pole", "1", *follow)[1] == "start 1\nend 1\n"
    assert "has no learner 7" in gala("logs", "pole", "7", *follow)[2]
    learners.cluster.add_pod("pole-results", "pole", learners.uid, rank=None)
    learners.cluster.logs["pole-results"] = [b"stored\n"]
    assert gala("logs", "pole", "--tail", "1")[1] == "[0] end 0\n[1] end 1\n[results] stored\n"


def test_a_uri_is_fetched_without_a_cluster(
    gala: Gala, learners: ServingLearners, s3: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KUBECONFIG", "missing")
    assert "score 30" in gala("fetch", f"{s3.uri}/pole/")[1]
    assert gala("fetch", finish(learners, s3))[0] == 0
    assert (RUN / "final/model.safetensors").read_bytes() == MODEL
    record = RunDirectory(RUN).read_record()
    assert record is not None
    assert (record.uid, record.state, record.worker_pids) == (learners.uid, "finished", [])


@pytest.mark.parametrize(("path", "words"), [("/nix", "there is no run at"), ("/Pole.1", "is not the URI of a run")])
def test_a_uri_without_a_run_is_refused(gala: Gala, s3: Any, path: str, words: str) -> None:
    code, _, err = gala("fetch", s3.uri + path)
    assert code == 2
    assert words in err
    assert not RUN.parent.exists()


def test_a_file_storage_is_never_fetched_onto_itself(gala: Gala, learners: ServingLearners) -> None:
    code, _, err = gala("fetch", learners.folder.as_uri(), "--output", str(learners.folder.parent), "--force")
    assert code == 2
    assert "is the run's storage itself" in err
    assert RunDirectory(learners.folder).saved_steps() == 100


def test_the_handle_fetches_a_run_that_it_has_deleted(gala: Gala, learners: ServingLearners, s3: Any) -> None:
    run = ClusterRun("pole")
    finish(learners, s3)
    run.delete()
    assert not learners.cluster.runs
    assert run.fetch().score == 500.0
