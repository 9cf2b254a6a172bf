"""`gala tensorboard`, with the real TensorBoard and the learners' real HTTP servers."""

from __future__ import annotations

import contextlib
import io
import json
import os
import re
import signal
import socket
import subprocess
import sys
import tarfile
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from gala.errors import UsageError
from gala.remote import curves
from gala.remote.client import RemoteCluster
from gala.remote.view import RunView
from remote_cluster import Gala
from serving_learners import ServingLearners
from waiting import eventually

QUICK_GALA = "from gala import cli; from gala.remote import curves; curves.REFRESH_SECONDS = 0.2; cli.main()"


@pytest.fixture
def learners(cluster: Any, tmp_path: Path) -> Iterator[ServingLearners]:
    with ServingLearners(cluster, tmp_path / "pods") as serving:
        yield serving


@contextlib.contextmanager
def start(*arguments: str, scratch: Path) -> Iterator[subprocess.Popen[str]]:
    scratch.mkdir()
    command = [sys.executable, "-P", "-c", QUICK_GALA, "tensorboard", *arguments]
    environment = os.environ | {"TMPDIR": str(scratch)}
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, env=environment) as it:
        try:
            yield it
        finally:
            it.kill()


def read_url(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    line = process.stdout.readline()
    found = re.search(r"http://127\.0\.0\.1:\d+/\?token=\w+", line)
    assert found, line
    return found[0]


def read_returns(url: str, rank: int) -> list[float]:
    query = url.replace("?", f"data/plugin/scalars/scalars?run=learner-{rank}/tensorboard&tag=return/training&")
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(query, timeout=30) as response:
            return [value for _, _, value in json.load(response)]
    except urllib.error.HTTPError as error:  # it has not read the files yet
        error.close()
        return []


def event_files(folder: Path) -> dict[Path, bytes]:
    return {path.relative_to(folder): path.read_bytes() for path in folder.glob("learner-*/tensorboard/*")}


def follow(notes: list[str]) -> curves.ClusterEvents:
    cluster = RemoteCluster.connect()
    return curves.ClusterEvents(cluster, RunView.from_document(cluster.get("pole")), notes.append)


@pytest.mark.slow
def test_the_curves_grow_and_outlast_an_outage_of_the_api_server(
    learners: ServingLearners, cluster: Any, tmp_path: Path
) -> None:
    with start("pole", "--port", "0", scratch=tmp_path / "tmp") as process:
        url = read_url(process)
        eventually(lambda: read_returns(url, 1) == [101])
        browser = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPCookieProcessor())
        runs = f"{url.partition('?')[0]}data/runs"
        with pytest.raises(urllib.error.HTTPError, match="401") as refused:
            browser.open(runs)
        refused.value.close()
        browser.open(url).close()
        with browser.open(runs) as response:
            assert "learner-1/tensorboard" in json.load(response)
        cluster.answers += [(503, {"message": "restarting"})] * 2
        eventually(lambda: not cluster.answers)
        learners.train(200)
        eventually(lambda: [read_returns(url, rank) for rank in range(3)] == [[100, 200], [101, 201], [102, 202]])
        process.send_signal(signal.SIGTERM)
        assert "restarting" in process.communicate()[0]
    assert process.returncode == 143
    assert not list((tmp_path / "tmp").glob("gala-*"))


@pytest.mark.slow
def test_a_folder_is_shown_and_a_taken_port_is_refused(learners: ServingLearners, tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = str(taken.getsockname()[1])
        with start(str(learners.folder), "--port", port, scratch=tmp_path / "first") as process:
            assert "choose another --port" in process.communicate()[0]
    assert process.returncode == 2
    with start(str(learners.folder), "--port", "0", scratch=tmp_path / "second") as process:
        url = read_url(process)
        eventually(lambda: read_returns(url, 2) == [102])


def test_a_uri_is_followed_and_its_files_are_extended_in_place(learners: ServingLearners, tmp_path: Path) -> None:
    learners.write_top_files()
    update, copy = curves.follow_uri(learners.folder.as_uri()), tmp_path / "copy"
    assert update(copy)
    inodes = [(copy / path).stat().st_ino for path in sorted(event_files(copy))]
    learners.train(200)
    assert update(copy)
    assert event_files(copy) == event_files(learners.folder)
    assert [(copy / path).stat().st_ino for path in sorted(event_files(copy))] == inodes


def test_the_storage_fills_in_for_a_lost_pod_and_after_the_end(
    learners: ServingLearners, cluster: Any, tmp_path: Path
) -> None:
    learners.write_top_files()
    storage, notes = {"uri": learners.folder.parent.as_uri()}, []
    learners.set_status("Degraded", storage=storage)
    del cluster.pods[0]
    events = follow(notes)
    assert events.update(tmp_path)
    assert (event_files(tmp_path), notes) == (event_files(learners.folder), [])
    learners.train(200)
    learners.set_status("Failed", storage=storage)
    assert not events.update(tmp_path)
    assert event_files(tmp_path) == event_files(learners.folder)


def test_an_ended_run_without_storage_has_its_curves_in_the_results_pod(
    learners: ServingLearners, cluster: Any, tmp_path: Path
) -> None:
    learners.set_status("Failed")
    with pytest.raises(UsageError, match="has no final model"):
        follow([]).update(tmp_path)
    with io.BytesIO() as buffer:
        with tarfile.open(fileobj=buffer, mode="w") as archive:
            archive.add(learners.folder, arcname=".")
        cluster.archive = buffer.getvalue()
    cluster.add_pod("pole-results", "pole", learners.uid, rank=None)
    learners.set_status("Succeeded", finalModel={"meanReturn": 1.0})
    assert not follow([]).update(tmp_path)
    assert event_files(tmp_path) == event_files(learners.folder)


@pytest.mark.usefixtures("cluster")
def test_a_name_means_the_cluster_and_the_error_points_to_the_local_folder(gala: Gala) -> None:
    assert gala("tensorboard", "pole") == (2, "", "error: there is no run pole in namespace default\n")
    assert gala("tensorboard", "runs/pole") == (2, "", "error: there is no folder runs/pole\n")
    Path("runs/pole").mkdir(parents=True)
    assert gala("tensorboard", "pole")[2].endswith("gala tensorboard runs/pole\n")
