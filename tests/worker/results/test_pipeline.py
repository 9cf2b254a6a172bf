"""The results pipeline: averaging the learners' models, laying them out like a local run, and serving them."""

from __future__ import annotations

import asyncio
import io
import json
import os
import shutil
import signal
import subprocess
import sys
import tarfile
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import torch

from finished_learners import QUICK, Run, finished_run
from gala.errors import UsageError
from gala.formats import conventions, model_card
from gala.formats.model_card import hash_model
from gala.report.read import read_run
from gala.run_folder.rundir import RunDirectory
from gala_worker import evaluate
from gala_worker.results import pipeline
from gala_worker.results.archive import Archive
from gala_worker.results.server import PipelineStatus, ResultsServer
from gala_worker.system.config import ResultsConfig
from gala_worker.system.network.access import Access
from gala_worker.system.network.loop_thread import LoopThread
from pod_access import POD_VARIABLES

pytestmark = pytest.mark.slow


@pytest.fixture
def run(tmp_path: Path) -> Iterator[Run]:
    with finished_run(tmp_path) as made:
        yield made


@pytest.fixture(autouse=True)
def no_server_outlives_its_test(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Stop the servers after each test; in production the server runs until SIGTERM."""
    loops: list[LoopThread] = []
    servers: list[ResultsServer] = []

    def make_loop(name: str) -> LoopThread:
        loops.append(LoopThread(name))
        return loops[-1]

    def make_server(address: str, results: PipelineStatus, released: None, access: Access) -> ResultsServer:
        servers.append(ResultsServer(address, results, released, access))
        return servers[-1]

    monkeypatch.setattr(pipeline, "LoopThread", make_loop)
    monkeypatch.setattr(pipeline, "ResultsServer", make_server)
    yield
    for made, server in zip(loops, servers, strict=True):
        made.run(server.stop())
        made.stop()


def get(url: str) -> bytes:
    try:
        with urllib.request.urlopen(url, timeout=10) as answer:
            content: bytes = answer.read()
            return content
    except urllib.error.HTTPError as error:
        error.close()
        raise


def unpacked(archive: Archive) -> dict[str, bytes]:
    """Return an archive's files by name."""

    async def content() -> bytes:
        return b"".join([chunk async for chunk in archive.chunks()])

    sent = asyncio.run(content())
    assert len(sent) == archive.num_bytes
    found = {}
    with tarfile.open(fileobj=io.BytesIO(sent)) as members:
        for member in members:
            file = members.extractfile(member)
            assert file is not None
            found[member.name] = file.read()
    return found


def test_the_learners_files_are_collected_averaged_and_laid_out_like_a_local_run(run: Run) -> None:
    for learner in run.learners:
        learner.hold()
    assert run.gather()
    assert torch.allclose(run.final_vector(), run.start + 0.25)
    read = read_run(run.directory)
    assert read.card["averaged"] == [0, 1, 2]
    assert read.document["spec"]["environment"]["id"] == "CartPole-v1"
    assert [learner.rank for learner in read.learners] == [0, 1, 2]
    assert [learner.events[0]["event"] for learner in read.learners] == ["finished"] * 3
    record = RunDirectory(run.directory).read_record()
    assert record is not None
    assert (record.uid, record.state, record.start_time, record.wall_seconds) == ("uid-1", "finished", 1.7e9, 60.0)


def test_the_best_intermediate_model_is_in_the_archive(run: Run) -> None:
    run.keep_best(1, 1000.0)
    for learner in run.learners:
        learner.hold()
    assert run.gather()
    found = [name for name in unpacked(Archive(run.directory)) if "best" in name]
    assert found == ["best/model.json", "best/model.safetensors"]


def test_the_learners_events_and_the_code_are_in_the_archive(run: Run) -> None:
    events, bundle = "tensorboard/events.out.tfevents.1700000000.tiny-1.7.0", "code/ab12.tar.gz"
    for path in (run.learners[1].directory / events, run.directory / bundle):
        path.parent.mkdir(parents=True)
        path.write_bytes(b"content")
    for learner in run.learners:
        learner.hold()
    assert run.gather()
    assert {f"learner-1/{events}", bundle} <= set(unpacked(Archive(run.directory)))


def test_a_learner_still_writing_to_the_volume_does_not_corrupt_the_archive(tmp_path: Path) -> None:
    """It was left out for being late, and writes until it is stopped."""
    files = {f"learner-{rank}/metrics.jsonl": b'{"kind": "train"}\n' for rank in range(3)}
    for name, content in files.items():
        (tmp_path / name).parent.mkdir()
        (tmp_path / name).write_bytes(content)
    archive = Archive(tmp_path)
    with (tmp_path / "learner-1" / "metrics.jsonl").open("ab") as metrics:
        metrics.write(1000 * b'{"kind": "train"}\n')
    assert unpacked(archive) == files


def test_models_of_an_earlier_run_of_that_name_are_not_averaged(run: Run) -> None:
    """They lie on a volume that both runs use."""
    earlier = run.make_plan("uid-0")
    run.export(run.directory / "learner-1", 1, 99.0, earlier)
    run.learners[0].hold()
    run.learners[2].hold()
    assert run.gather()
    assert torch.allclose(run.final_vector(), run.start + 0.25)
    assert read_run(run.directory).card["averaged"] == [0, 2]


@pytest.mark.parametrize("gathered", [True, False])
def test_folders_of_ranks_that_only_an_earlier_run_had_are_moved_aside(run: Run, gathered: bool) -> None:
    """The earlier run had five ranks. Ranks 5 to 7 were removed from this run; the owner of 8 is unknown."""
    earlier = run.make_plan("uid-0")
    run.directory.mkdir()
    if gathered:
        pipeline.write_run(run.directory, earlier)
    for rank, told, made in (
        *((3, ["uid-0"], None), (4, [], earlier)),
        *((5, ["uid-1"], None), (6, ["uid-0", "uid-1"], earlier), (7, [], run.plan), (8, [], None)),
    ):
        folder = run.directory / f"learner-{rank}"
        (folder / "checkpoints").mkdir(parents=True)
        (folder / "checkpoints" / "step").touch()
        records = [{"event": "resumed", "uid": uid} for uid in told]
        (folder / "metrics.jsonl").write_text("".join(json.dumps(record) + "\n" for record in [*records, {}]))
        if made is not None:
            run.export(folder, rank, 99.0, made)
    for learner in run.learners:
        learner.hold()
    assert run.gather()
    assert [learner.rank for learner in read_run(run.directory).learners] == [0, 1, 2, 5, 6, 7, 8]
    models = {path.parent.parent.name for path in run.directory.glob("learner-*/final/model.safetensors")}
    assert models == {"learner-0", "learner-1", "learner-2", "learner-7"}
    for rank in (3, 4):
        aside = run.directory / "earlier" / f"learner-{rank}.1"
        assert (aside / "checkpoints" / "step").exists()
        assert (aside / "metrics.jsonl").exists()


def test_a_file_that_is_named_like_a_learner_is_left_alone(run: Run) -> None:
    run.directory.mkdir()
    notes = run.directory / "learner-notes.txt"
    notes.write_text("not of a learner")
    for learner in run.learners:
        learner.hold()
    assert run.gather()
    assert notes.exists()


def test_a_result_that_is_there_is_served_if_the_learners_are_gone(run: Run) -> None:
    for learner in run.learners:
        learner.hold()
    assert run.gather()
    before = (run.directory / "final" / "card.json").read_bytes()
    for learner in run.learners:
        learner.stop()
    assert run.gather()
    assert (run.directory / "final" / "card.json").read_bytes() == before


def to_earlier_release(run: Run) -> None:
    file = run.directory / "final/card.json"
    card = json.loads(file.read_text())
    del card["learnerModels"]
    file.write_text(json.dumps(card | {"format": 7}))


@pytest.mark.parametrize("is_old", [False, True], ids=["this release", "earlier release"])
def test_a_result_is_reused_only_for_the_parameters_that_it_was_made_from(run: Run, is_old: bool) -> None:
    """A run that adopts a kept claim has the uid and the steps of the run whose model is there."""
    run.keep_best(0, 1000.0)
    for learner in run.learners:
        learner.hold()
    assert run.gather()
    if is_old:
        to_earlier_release(run)
    before = (run.directory / "final/card.json").read_bytes()
    assert run.gather()
    assert (run.directory / "final/card.json").read_bytes() == before

    shutil.rmtree(run.learners[0].directory / "best")
    for learner in run.learners:
        run.export(learner.directory, learner.rank, 2.0, seconds=59.5)
        learner.hold()
    assert run.gather()
    assert torch.allclose(run.final_vector(), run.start + 2.0)
    hashes = {str(each.rank): hash_model(each.directory / "final/model.safetensors") for each in run.learners}
    assert read_run(run.directory).card["learnerModels"] == hashes
    assert not list(run.directory.rglob("best"))


def test_a_silent_learners_model_from_the_last_result_is_not_averaged_with_new_ones(run: Run) -> None:
    for learner in run.learners:
        learner.hold()
    assert run.gather()
    run.learners[1].stop()
    for learner in run.learners[::2]:
        run.export(learner.directory, learner.rank, 2.0)
        learner.hold()
    assert run.gather()
    assert torch.allclose(run.final_vector(), run.start + 2.0)


def test_an_ended_runs_model_of_an_earlier_release_is_served_as_it_is(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    for learner in run.learners:
        learner.hold()
    assert run.gather()
    to_earlier_release(run)
    monkeypatch.setattr(pipeline, "download_all", None)
    variables = {"GALA_PLAN_FILE": str(run.plan_file), "GALA_OUTPUT_DIR": str(run.directory), "GALA_RUN_HAS_ENDED": "1"}
    assert pipeline.serve_result(ResultsConfig.from_environment(variables), "127.0.0.1:0", QUICK)
    assert read_run(run.directory).card["format"] == 7


def test_an_ended_runs_empty_volume_is_reported_without_asking_any_learner(run: Run) -> None:
    for learner in run.learners:  # those of the original, if the run is a restored copy
        learner.hold()
    config = ResultsConfig(plan_file=run.plan_file, output_dir=run.directory, has_ended=True)
    with pytest.raises(pipeline.NoModelError, match="no intact final model") as caught:
        pipeline.serve_result(config, "127.0.0.1:0", QUICK)
    assert (caught.value.exit_code, list(run.directory.iterdir())) == (model_card.EXIT_NO_MODEL, [])


def test_a_learner_that_still_trains_is_named_in_the_card(run: Run) -> None:
    for learner in run.learners[:2]:
        learner.hold()
    assert run.gather()
    assert any(each.startswith("learner 2 had not finished") for each in read_run(run.directory).card["notices"])


def test_a_result_of_fewer_steps_than_the_run_has_been_given_since_is_made_anew(run: Run) -> None:
    for learner in run.learners:
        learner.hold()
    assert run.gather()
    longer = run.make_plan("uid-1", steps=3000)
    run.plan_file.write_text(longer.to_json())
    for learner in run.learners:
        run.export(learner.directory, learner.rank, 2.0, longer)
        learner.hold()
    assert run.gather()
    assert json.loads((run.directory / "final" / "card.json").read_text())["globalSteps"] == 3000
    assert torch.allclose(run.final_vector(), run.start + 2.0)


def test_models_that_cannot_be_used_are_a_failure_that_no_retry_cures(run: Run) -> None:
    for learner in run.learners:
        (learner.directory / "final" / "model.safetensors").write_bytes(b"not a model")
        learner.hold()
    assert not run.gather()
    record = RunDirectory(run.directory).read_record()
    assert record is not None
    assert record.state == "failed"


def test_an_unwritable_folder_is_reported_at_once(run: Run) -> None:
    run.directory = run.plan_file / "below-a-file"
    with pytest.raises(UsageError, match="cannot write to"):
        run.gather()


def until(condition: Callable[[], Any], process: subprocess.Popen[bytes], seconds: float = 280.0) -> Any:
    deadline = time.monotonic() + seconds
    while True:
        with suppress(OSError, ValueError):
            if found := condition():
                return found
        assert process.poll() is None, "the process has ended"
        assert time.monotonic() < deadline, "not in time"
        time.sleep(0.05)


@pytest.mark.processes
def test_the_process_serves_its_status_and_a_usable_archive_until_sigterm(
    run: Run, tmp_path: Path, held_port: int, capsys: pytest.CaptureFixture[str]
) -> None:
    base = f"http://127.0.0.1:{held_port}"
    environment = (
        os.environ | POD_VARIABLES | {"GALA_PLAN_FILE": str(run.plan_file), "GALA_OUTPUT_DIR": str(run.directory)}
    )
    command = [sys.executable, "-P", "-m", "gala_worker.results", "--listen", f"127.0.0.1:{held_port}"]
    process = subprocess.Popen(command, env=environment)
    try:
        status = until(lambda: json.loads(get(f"{base}/status")), process)
        assert (status["state"], status["role"], status["card"]) == ("collecting", "results", None)
        for path in ("/archive", "/readyz"):
            with pytest.raises(urllib.error.HTTPError) as refused:
                get(base + path)
            assert refused.value.code == {"/archive": 409, "/readyz": 503}[path]
        for learner in run.learners:
            learner.hold()
        until(lambda: get(f"{base}/readyz"), process)
        status = json.loads(get(f"{base}/status"))
        assert status["state"] == "ready"
        assert status["message"] == "the average of 3 of 3 learners"
        assert len(status["sha256"]) == 64
        fetched = tmp_path / "fetched"
        with tarfile.open(fileobj=io.BytesIO(get(f"{base}/archive"))) as archive:
            archive.extractall(fetched)
    finally:
        process.send_signal(signal.SIGTERM)
        code = process.wait()
    assert code == 0
    assert evaluate.main([str(fetched), "--episodes", "2", "--sampled", "--json", "--replay"]) == 0
    printed = json.loads(capsys.readouterr().out)
    assert printed["returns"] == status["card"]["evaluation"]["sampled"]["returns"]
    assert (fetched / "run.json").exists()
    assert not list(fetched.rglob("checkpoints"))


@pytest.mark.processes
def test_a_plan_that_is_missing_is_the_last_line_on_stderr(tmp_path: Path) -> None:
    environment = os.environ | {"GALA_PLAN_FILE": str(tmp_path / "plan.json"), "GALA_OUTPUT_DIR": str(tmp_path)}
    command = [sys.executable, "-P", "-m", "gala_worker.results"]
    ended = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=100, check=False)
    assert ended.returncode == 2
    assert ended.stderr.splitlines()[-1].startswith("cannot read the plan")


@pytest.mark.parametrize("version", [1, 2])
def test_the_archive_has_the_conventions_of_the_learners_models(run: Run, version: int) -> None:
    for learner in run.learners:
        run.export(learner.directory, learner.rank, 0.0, run.plan.with_conventions(version))
        learner.hold()
    conventions.write(run.directory, 3 - version)  # left by an earlier run on the volume
    assert run.gather()
    stored = unpacked(Archive(run.directory)).get("conventions.json")
    assert stored == (conventions.to_json(2).encode() if version == 2 else None)
