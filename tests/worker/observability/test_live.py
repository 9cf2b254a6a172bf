"""The files that a training learner serves, on a real socket."""

from __future__ import annotations

import http.client
import json
import os
from contextlib import closing

import pytest

from gala.formats import live_files
from gala.support import atomic
from gala_worker.observability.health import LearnerHeartbeat
from gala_worker.observability.server import StatusServer
from gala_worker.system.network.loop_thread import LoopThread
from pod_access import IN_POD

EVENTS = "tensorboard/events.out.tfevents.1700000000.run-0.7.0"


@pytest.fixture
def folder(tmp_path):
    folder = tmp_path / "learner-0"
    for name in ("tensorboard", "best", "checkpoints"):
        (folder / name).mkdir(parents=True)
    return folder


@pytest.fixture
def get(folder):
    """Requests a path exactly as given, and returns the status and the body."""
    loop = LoopThread()
    status = {"state": "training", "run": "pong", "uid": "uid-1", "rank": 0}
    server = StatusServer(
        "127.0.0.1:0",
        status=lambda: status,
        exposition=bytes,
        heartbeat=LearnerHeartbeat(),
        learner_dir=folder,
        access=IN_POD,
    )
    loop.run(server.start())

    def request(path):
        with closing(http.client.HTTPConnection("127.0.0.1", server.port, timeout=60)) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.status, response.read()

    yield request
    loop.run(server.stop())
    loop.stop()


def listed(get):
    return {entry["path"]: entry for entry in json.loads(get("/live")[1])["files"]}


def test_the_listing_has_the_metrics_the_events_and_the_best_model_only(folder, get):
    assert json.loads(get("/live")[1]) == {"run": "pong", "uid": "uid-1", "rank": 0, "files": []}
    served = ["metrics.jsonl", EVENTS, "best/model.json", "best/model.safetensors"]
    for name in (*served, "log.txt", "tensorboard/notes.txt", "best/.model.json.7"):
        (folder / name).write_text("{}\n")
    assert {path: entry["bytes"] for path, entry in listed(get).items()} == dict.fromkeys(served, 3)


def test_metrics_come_in_whole_lines_of_bounded_length_from_an_offset(folder, get, monkeypatch):
    monkeypatch.setattr(live_files, "MAX_BYTES", 10)
    (folder / "metrics.jsonl").write_bytes(b"one\ntwo\nthree\nfo")
    before = listed(get)["metrics.jsonl"]
    assert before["bytes"] == 14
    assert get("/live/metrics.jsonl") == (200, b"one\ntwo\n")
    assert get("/live/metrics.jsonl?offset=8") == (200, b"three\n")
    assert get("/live/metrics.jsonl?offset=14") == (200, b"")
    with (folder / "metrics.jsonl").open("ab") as file:
        file.write(b"ur\n")
    assert get(f"/live/metrics.jsonl?offset=14&id={before['id']}") == (200, b"four\n")


def test_an_event_file_is_bounded_and_a_model_comes_whole(folder, get, monkeypatch):
    monkeypatch.setattr(live_files, "MAX_BYTES", 4)
    for name in (EVENTS, "best/model.safetensors"):
        (folder / name).write_bytes(b"0123456789")
    assert get(f"/live/{EVENTS}?offset=2") == (200, b"2345")
    assert get("/live/best/model.safetensors") == (200, b"0123456789")


@pytest.mark.parametrize("name", ["metrics.jsonl", "best/model.safetensors"])
def test_a_replaced_file_has_another_id(folder, get, name):
    (folder / name).write_bytes(b"old\n")
    old = listed(get)[name]["id"]
    atomic.replace(folder / name, b"new\n")
    assert get(f"/live/{name}?id={old}")[0] == 412
    assert get(f"/live/{name}?id={listed(get)[name]['id']}") == (200, b"new\n")


@pytest.mark.parametrize(("offset", "status"), [("-1", 400), ("", 400), ("1e3", 400), ("9" * 30, 400), ("5", 416)])
def test_an_invalid_offset_is_refused(folder, get, offset, status):
    (folder / "metrics.jsonl").write_bytes(b"one\n")
    assert get(f"/live/metrics.jsonl?offset={offset}")[0] == status


def test_other_paths_links_and_pipes_are_not_served(folder, get):
    outside = folder.parent / "plan.json"
    for path in (outside, folder / "log.txt"):
        path.write_text("private\n")
    (folder / "metrics.jsonl").symlink_to(outside)
    os.mkfifo(folder / EVENTS)
    for path in ("log.txt", "../plan.json", "%2e%2e%2fplan.json", f"{EVENTS}/../../log.txt", "metrics.jsonl", EVENTS):
        assert get(f"/live/{path}")[0] == 404, path
    assert listed(get) == {}
