"""A replay buffer travels between hosts and the leader's real server."""

import asyncio
import gc
import shutil
import socket

import pytest

from gala.hosts import credentials, protocol, transfer
from gala.local.hosts.server import LeaderServer
from gala.local.hosts.table import Blocks, HostTable
from gala.plan import plan
from gala.run_folder.rundir import RunDirectory
from gala_worker.host.client import LeaderClient
from gala_worker.host.folder import LearnerFolder
from local_run import a_run
from replay_parts import read_parts, write_part

# aiohttp does not wait for the end of a TLS connection that it closes.
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:unclosed:ResourceWarning")]


@pytest.fixture
def start(tmp_path, monkeypatch):
    """A function that starts learner 1 on a host, calls `train` with its folder, and counts the requests each way."""
    token, listener = credentials.provide(tmp_path / ".hosts"), socket.create_server(("127.0.0.1", 0))
    setup = protocol.Setup(session="s", capacity=1, files={}, code=None, code_folder=None)
    table = HostTable(Blocks(1), lambda line: None, int)
    monkeypatch.setattr(table, "is_ordered", lambda rank, incarnation: True)
    server = LeaderServer(listener, RunDirectory(tmp_path), table, setup, token)

    async def count_calls(call):
        calls = 1
        while not await call():
            calls += 1
            assert calls < 10
        return calls

    async def run(host, train):
        (tmp_path / host).mkdir(exist_ok=True)
        made = plan(a_run(algorithm="GALA-SAC", hyperparameters={"bufferSteps": 1000}))
        (tmp_path / host / "plan.json").write_text(made.to_json())
        async with LeaderClient([f"127.0.0.1:{listener.getsockname()[1]}"], token, 60) as client:
            folder = LearnerFolder(client, path := tmp_path / host / "learner-1", 1, 1)
            downloads = await count_calls(folder.download)
            train(path)
            return downloads, await count_calls(folder.upload)

    yield lambda host, train=lambda path: None: asyncio.run(run(host, train))
    server.close("stopped")
    del server
    gc.collect()


def test_a_buffer_travels_in_portions_and_only_to_a_side_that_lacks_it(start, tmp_path, monkeypatch):
    monkeypatch.setattr(transfer, "MAX_BUFFER_BYTES", 10)  # two parts
    assert start("first", lambda path: [write_part(path, 10 * each) for each in range(5)]) == (1, 3)
    assert start("second") == (4, 1)
    assert len(read_parts(tmp_path / "learner-1")) == 5
    assert read_parts(tmp_path / "second/learner-1") == read_parts(tmp_path / "first/learner-1")
    assert start("first") == (1, 1)


def test_a_host_keeps_the_parts_that_a_lost_leader_has_missed(start, tmp_path):
    start("host", lambda path: write_part(path, 0))
    write_part(tmp_path / "host/learner-1", 10)
    start("host")
    assert len(read_parts(tmp_path / "learner-1")) == 2


def test_the_leader_removes_only_the_parts_that_the_buffer_has_replaced(start, tmp_path):
    start("host", lambda path: [write_part(path, 500 * each, 500) for each in range(3)])
    assert len(paths := list(read_parts(tmp_path / "learner-1"))) == 3
    start("host", lambda path: shutil.rmtree(path / "replay"))
    assert list(read_parts(tmp_path / "learner-1")) == paths[1:]
