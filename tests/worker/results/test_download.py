"""Downloading from finished learners, some of which are unreachable, late or damaged."""

from __future__ import annotations

import asyncio
import hashlib
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from canned_server import redirect_away
from finished_learners import Run, finished_run
from gala.errors import RunError
from gala.plan import Address
from gala_worker.checkpointing import best_model, model_file
from gala_worker.system.network.loop_thread import LoopThread


@pytest.fixture
def run(tmp_path: Path) -> Iterator[Run]:
    with finished_run(tmp_path) as made:
        yield made


@pytest.fixture
def loop(run: Run) -> LoopThread:
    return run.loop


def test_a_learner_that_does_not_answer_is_left_out(run: Run, loop: LoopThread) -> None:
    for learner in run.learners:
        learner.hold()
    run.learners[1].stop()
    assert list(run.collect(loop)) == [1]
    assert sorted(path.name for path in run.directory.glob("learner-*")) == ["learner-0", "learner-2"]


def test_a_learner_that_has_not_finished_is_waited_for_a_while(run: Run, loop: LoopThread) -> None:
    run.learners[0].hold()
    run.learners[1].hold()
    assert run.collect(loop) == {2: "it has not finished"}
    run.learners[2].hold()
    assert run.collect(loop) == {}


def test_a_record_appended_after_the_listing_does_not_fail_the_download(run: Run, loop: LoopThread) -> None:
    for learner in run.learners:
        learner.hold()
    announced = (run.learners[1].directory / "metrics.jsonl").read_text()
    with (run.learners[1].directory / "metrics.jsonl").open("a") as metrics:
        metrics.write('{"kind": "event", "event": "finished"}\n')
    assert run.collect(loop) == {}
    assert (run.directory / "learner-1" / "metrics.jsonl").read_text() == announced


@pytest.mark.slow
def test_the_download_fails_if_no_learner_responds(run: Run, loop: LoopThread) -> None:
    with pytest.raises(RunError, match=r"final model.*rank 0: it has not finished"):
        run.collect(loop)


def test_downloaded_files_are_not_fetched_again(run: Run, loop: LoopThread, monkeypatch: pytest.MonkeyPatch) -> None:
    for learner in run.learners:
        learner.hold()
    run.collect(loop)
    models = sorted(run.directory.glob("learner-*/final/model.safetensors"))
    before = [path.stat().st_mtime_ns for path in models]
    models[1].write_bytes(models[1].read_bytes()[:-1])  # as a kill may leave it
    run.collect(loop)
    after = [path.stat().st_mtime_ns for path in models]
    assert [old == new for old, new in zip(before, after, strict=True)] == [True, False, True]
    assert model_file.load_model(models[1]).record["rank"] == 1


def test_a_learner_whose_model_is_here_already_is_not_left_out_when_it_is_gone(run: Run, loop: LoopThread) -> None:
    for learner in run.learners:
        learner.hold()
    run.collect(loop)
    for learner in run.learners[1:]:
        learner.stop()
    (run.directory / "learner-2" / "final" / "model.safetensors").unlink()
    assert list(run.collect(loop)) == [2]


def test_an_incomplete_download_leaves_no_model_to_average(run: Run, loop: LoopThread) -> None:
    """The model is downloaded last, so this holds whichever file fails."""
    content = b"four"
    entry = {"bytes": len(content), "sha256": hashlib.sha256(content).hexdigest()}
    for damaged in ("metrics.jsonl", "final/model.json"):
        listing = [
            {"path": name, **entry, **({"sha256": "0" * 64} if name == damaged else {})}
            for name in ("final/model.safetensors", "final/model.json", "metrics.jsonl")
        ]
        fake = FakeLearner(loop, listing, content)
        run.learners[0].address = fake.address
        run.plan = run.make_plan("uid-1")
        for learner in run.learners[1:]:
            learner.hold()
        left_out = run.collect(loop)
        fake.stop()
        assert list(left_out) == [0]
        assert "checksum mismatch" in left_out[0]
        assert not (run.directory / "learner-0" / "final" / "model.safetensors").exists()


@pytest.mark.slow
@pytest.mark.parametrize("arrives", [True, False])
def test_only_the_top_best_model_is_downloaded_and_it_is_optional(run: Run, loop: LoopThread, arrives: bool) -> None:
    """All of them would need as much disk space as the final models."""
    run.keep_best(0, 10.0)
    run.keep_best(2, 20.0)
    for learner in run.learners:
        learner.hold()
    if not arrives:
        (run.learners[2].directory / best_model.MODEL).write_bytes(b"changed since")
    assert run.collect(loop) == {}
    assert len(list(run.directory.glob("learner-*/final/model.safetensors"))) == 3
    found = [path.parent.parent.name for path in run.directory.glob(f"learner-*/{best_model.MODEL}")]
    assert found == (["learner-2"] if arrives else [])


class FakeLearner:
    """An HTTP server that serves a given listing and content in place of a learner."""

    def __init__(self, loop: LoopThread, listing: list[Any] | str, content: bytes) -> None:
        self._loop = loop
        self._listing = listing if isinstance(listing, str) else json.dumps(listing)
        self._content = content
        app = web.Application()
        app.add_routes([web.get("/files", self._get_files), web.get("/files/{path:.+}", self._get_file)])
        self._runner = web.AppRunner(app)
        loop.run(self._start())
        self.address = Address(gossip="unused:1", http=f"127.0.0.1:{self._runner.addresses[0][1]}")

    async def _get_files(self, request: web.Request) -> web.Response:
        return web.Response(text=self._listing, content_type="application/json")

    async def _get_file(self, request: web.Request) -> web.Response:
        return web.Response(body=self._content)

    async def _start(self) -> None:
        await self._runner.setup()
        await web.TCPSite(self._runner, "127.0.0.1", 0).start()

    def stop(self) -> None:
        self._loop.run(self._runner.cleanup())


@pytest.mark.parametrize(
    ("listing", "reason"),
    [
        ([{"path": "../../evil", "bytes": 4, "sha256": ""}], "no final model"),
        ([{"path": "final/model.safetensors", "bytes": 4, "sha256": "0" * 64}], "checksum mismatch"),
        ([{"path": "final/model.safetensors", "bytes": 2, "sha256": "0" * 64}], "longer than announced"),
        ([{"path": "final/model.safetensors", "bytes": 1 << 60, "sha256": "0" * 64}], "no final model"),
        (["final/model.safetensors", 7, None], "no final model"),
        pytest.param("[" * 500_000, "nested too deeply", id="nested"),
    ],
)
def test_a_learner_with_an_invalid_response_is_left_out_and_leaves_no_files(
    run: Run, loop: LoopThread, listing: list[Any] | str, reason: str
) -> None:
    fake = FakeLearner(loop, listing, b"evil")
    run.learners[0].address = fake.address
    run.plan = run.make_plan("uid-1")
    run.learners[1].hold()
    run.learners[2].hold()
    left_out = run.collect(loop)
    fake.stop()
    assert list(left_out) == [0]
    assert reason in left_out[0]
    assert not [path for path in run.directory.parent.rglob("*") if "evil" in path.name or "partial" in path.name]
    assert not list(run.directory.glob("learner-0/**/*.*"))


def test_a_learner_that_redirects_is_left_out(run: Run, loop: LoopThread) -> None:
    with redirect_away() as address:
        run.learners[0].address = Address(gossip="", http=address)
        run.plan = run.make_plan("uid-1")
        run.learners[1].hold()
        run.learners[2].hold()
        assert run.collect(loop) == {0: "it responded with HTTP 307"}


async def closed(server: asyncio.Server) -> None:
    server.close()


def test_a_half_sent_answer_counts_as_none(run: Run, loop: LoopThread) -> None:
    async def hang_up(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readline()
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\n[")
        writer.close()

    server = loop.run(asyncio.start_server(hang_up, "127.0.0.1", 0))
    port = server.sockets[0].getsockname()[1]
    run.learners[0].address = Address(gossip="unused:1", http=f"127.0.0.1:{port}")
    run.plan = run.make_plan("uid-1")
    run.learners[1].hold()
    assert sorted(run.collect(loop)) == [0, 2]
    loop.run(closed(server))


def test_frozen_weights_arrive_once_in_the_runs_folder(run: Run, loop: LoopThread) -> None:
    path = f"frozen/{'a' * 64}.safetensors"
    for learner in run.learners:
        (learner.directory.parent / "frozen").mkdir(exist_ok=True)
        (learner.directory.parent / path).write_bytes(b"weights")
        learner.hold()
    assert not (run.directory / path).exists()
    assert run.collect(loop) == {}
    assert {file: file.read_bytes() for file in run.directory.rglob("frozen/*")} == {run.directory / path: b"weights"}
