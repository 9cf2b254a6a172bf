"""A replay buffer travels between hosts and the leader's real server."""

import asyncio
import gc
import shutil
import socket

import pytest

from gala.hosts import credentials, protocol, transfer
from gala.hosts.protocol import ONLY_PARTS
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
def connect(tmp_path, monkeypatch):
    """A function that gives a host the plan, and returns its client of the leader."""
    token, listener = credentials.provide(tmp_path / ".hosts"), socket.create_server(("127.0.0.1", 0))
    setup = protocol.HostSetup(session="s", capacity=1, files={}, code=None, code_folder=None)
    table = HostTable(Blocks(1), lambda line: None, int)
    monkeypatch.setattr(table, "is_ordered", lambda rank, incarnation: incarnation == 1)
    server = LeaderServer(listener, RunDirectory(tmp_path), table, setup, token)

    def connect(host):
        (tmp_path / host).mkdir(exist_ok=True)
        made = plan(a_run(algorithm="GALA-SAC", hyperparameters={"bufferSteps": 1000}))
        (tmp_path / host / "plan.json").write_text(made.to_json())
        return LeaderClient([f"127.0.0.1:{listener.getsockname()[1]}"], token, 60)

    yield connect
    server.close("stopped")
    del server
    gc.collect()


@pytest.fixture
def start(tmp_path, connect):
    """A function that starts learner 1 on a host, calls `train` with its folder, and counts the requests each way."""

    async def count_calls(call):
        calls = 1
        while not await call():
            calls += 1
            assert calls < 10
        return calls

    async def run(host, train):
        async with connect(host) as client:
            folder = LearnerFolder(client, path := tmp_path / host / "learner-1", 1, 1)
            downloads = await count_calls(folder.download)
            train(path)
            return downloads, await count_calls(folder.upload)

    return lambda host, train=lambda path: None: asyncio.run(run(host, train))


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


def test_hosts_that_swap_their_ranks_bring_back_their_parts_and_checkpoints(connect, tmp_path):
    def write_checkpoint(folder, steps):
        (folder / f"checkpoints/step-{steps:012d}").mkdir(parents=True)
        (folder / f"checkpoints/step-{steps:012d}/state.json").write_text("{}")

    for rank, host in ((1, "a"), (2, "b")):
        for folder in (tmp_path / f"learner-{rank}", tmp_path / host / f"learner-{rank}"):
            write_part(folder, rank)
            write_checkpoint(folder, 20)
        write_part(folder, 10 + rank)  # without the leader
        write_checkpoint(folder, 40 + rank)
        (folder / "log.txt").write_text("of a process that is no longer ordered")

    async def come_back(host, former, rank):
        async with connect(host) as client:
            assert await LearnerFolder(client, tmp_path / host / f"learner-{former}", former, ONLY_PARTS).share_parts()
            folder = LearnerFolder(client, tmp_path / host / f"learner-{rank}", rank, 1)
            folder.take_checkpoints([rank])
            while not (await folder.download() and await folder.upload()):
                pass

    async def fetch_late_parts():
        async with connect("b") as client:
            report = protocol.Report(session="s", id="b", name="b", address="", ports=[], has_left=True)
            orders = protocol.Orders.model_validate_json(await client.ask("POST", "/host", report.model_dump_json()))
            assert orders.returns == 2
            await LearnerFolder(client, tmp_path / "b/learner-1", 1, ONLY_PARTS).download()

    asyncio.run(come_back("b", 2, 1))
    assert (tmp_path / "learner-1/checkpoints/step-000000000042").exists()
    asyncio.run(come_back("a", 1, 2))
    (tmp_path / "b/learner-1/metrics.jsonl").touch()
    asyncio.run(fetch_late_parts())
    assert (tmp_path / "b/learner-1/metrics.jsonl").exists()
    assert not list(tmp_path.glob("learner-*/log.txt"))
    for rank, host in ((1, "b"), (2, "a")):
        assert len(parts := read_parts(tmp_path / f"learner-{rank}")) == 2
        assert read_parts(tmp_path / host / f"learner-{rank}") == parts
