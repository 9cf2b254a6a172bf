"""Worker processes as in a cluster: each has a separate folder and holds its result until it is released."""

from __future__ import annotations

import asyncio
import dataclasses
import hashlib
import json
import os
import signal
import socket
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import pytest
import torch

from gala.errors import RunError
from gala.plan import Address, RunPlan, plan
from gala.spec import parse
from gala_worker.checkpointing import model_file
from gala_worker.results.download import DownloadTimeouts, copy_result
from pod_access import POD_VARIABLES

pytestmark = pytest.mark.processes

START_SECONDS = 280.0
RANKS = range(3)


class Cluster:
    """Three worker processes that share only the plan file."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.folder = folder
        sockets = [stack.enter_context(socket.socket()) for _ in range(2 * len(RANKS))]
        for held in sockets:  # reserve the ports, as the local launcher does
            held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
            held.bind(("127.0.0.1", 0))
        self.ports = [held.getsockname()[1] for held in sockets]
        self.write_plan(epoch=0, learners=3, total_steps=10**9)
        self.workers = {rank: self.start(rank) for rank in RANKS}
        stack.callback(self.kill)

    def write_plan(self, *, epoch: int, learners: int, total_steps: int) -> RunPlan:
        document = {
            "apiVersion": "gala.dev/v1alpha1",
            "kind": "GalaRun",
            "metadata": {"name": "tiny"},
            "spec": {
                "algorithm": "GALA-A2C",
                "environment": {"id": "CartPole-v1", "simulators": 2},
                "learners": learners,
                "totalSteps": total_steps,
                "evaluation": {"everySteps": None},
                "worker": {"gpus": 0},
            },
        }
        made = plan(parse(document), epoch=epoch, uid="uid-1", address=self.address)
        new = self.folder / "plan.new"
        new.write_text(made.to_json())
        new.replace(self.folder / "plan.json")
        return made

    def address(self, rank: int) -> Address:
        gossip, http = self.ports[2 * rank : 2 * rank + 2]
        return Address(gossip=f"127.0.0.1:{gossip}", http=f"127.0.0.1:{http}")

    def start(self, rank: int) -> subprocess.Popen[bytes]:
        environment = os.environ | {
            "GALA_RANK": str(rank),
            "GALA_PLAN_FILE": str(self.folder / "plan.json"),
            "GALA_OUTPUT_DIR": str(self.output(rank)),
            "GALA_THREADS": "1",
            "GALA_HOLD_SECONDS": "600",
            **POD_VARIABLES,
        }
        with (self.folder / f"log-{rank}").open("wb") as log:
            return subprocess.Popen([sys.executable, "-P", "-m", "gala_worker"], env=environment, stderr=log)

    def output(self, rank: int) -> Path:
        return self.folder / f"disk-{rank}" / "tiny"

    def request(self, rank: int, path: str, method: str = "GET") -> tuple[int, bytes]:
        """Return the status and body; (0, b"") if the worker does not respond."""
        request = urllib.request.Request(f"http://{self.address(rank).http}{path}", method=method)
        try:
            with urllib.request.urlopen(request, timeout=10) as answer:
                return answer.status, answer.read()
        except urllib.error.HTTPError as error:
            with error:
                return error.code, error.read()
        except OSError:
            return 0, b""

    def status(self, rank: int) -> dict[str, Any]:
        _, body = self.request(rank, "/status")
        return json.loads(body) if body else {}

    def until(self, condition: Callable[[], object], what: str, seconds: float = START_SECONDS) -> None:
        deadline = time.monotonic() + seconds
        while not condition():
            logs = "".join((self.folder / f"log-{rank}").read_text()[-2000:] for rank in RANKS)
            assert time.monotonic() < deadline, f"not within {seconds} s: {what}\n{logs}"
            time.sleep(0.05)

    def kill(self) -> None:
        for worker in self.workers.values():
            with suppress(ProcessLookupError):
                worker.kill()
            worker.wait()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """One cluster for the module; the tests depend on their order."""
    with ExitStack() as stack:
        made = Cluster(tmp_path_factory.mktemp("cluster"), stack)
        made.until(lambda: all(made.status(rank).get("state") == "training" for rank in RANKS), "all train")
        yield made


def test_while_it_trains_a_worker_gives_no_files_and_cannot_be_released(cluster: Cluster) -> None:
    for path, method in (
        ("/files", "GET"),
        ("/files/metrics.jsonl", "GET"),
        ("/release", "POST"),
        ("/finalize", "POST"),
    ):
        assert cluster.request(0, path, method) == (409, b"not yet: this learner is training\n")


def test_a_plan_with_more_steps_is_taken_over_without_a_restart(cluster: Cluster) -> None:
    incarnations = [cluster.status(rank)["incarnation"] for rank in RANKS]
    cluster.write_plan(epoch=1, learners=3, total_steps=2 * 10**9)
    cluster.until(lambda: all(cluster.status(rank).get("totalSteps") == 2 * 10**9 for rank in RANKS), "all know")
    assert [cluster.status(rank)["incarnation"] for rank in RANKS] == incarnations
    assert {cluster.status(rank)["state"] for rank in RANKS} <= {"training", "waiting"}


def test_a_plan_with_fewer_steps_ends_the_run_and_a_removed_rank_does_not_hold(cluster: Cluster) -> None:
    cluster.write_plan(epoch=2, learners=2, total_steps=1000)
    cluster.until(lambda: all(cluster.request(rank, "/files")[0] == 200 for rank in range(2)), "both hold")
    assert cluster.workers[2].wait(START_SECONDS) == 0
    for rank in range(2):
        assert cluster.workers[rank].poll() is None
        assert cluster.status(rank)["state"] == "finished"
        assert cluster.request(rank, "/readyz") == (200, b"finished\n")
        assert cluster.request(rank, "/healthz")[0] == 200


def test_a_worker_that_holds_serves_just_its_model_metrics_and_events(cluster: Cluster) -> None:
    listing = json.loads(cluster.request(0, "/files")[1])
    *paths, events = sorted(entry["path"] for entry in listing)
    assert paths == ["final/model.json", "final/model.safetensors", "metrics.jsonl"]
    assert events.startswith("tensorboard/events.out.tfevents.")
    for entry in listing:
        status, content = cluster.request(0, f"/files/{entry['path']}")
        assert (status, len(content)) == (200, entry["bytes"])
        assert hashlib.sha256(content).hexdigest() == entry["sha256"]
        assert content == (cluster.output(0) / "learner-0" / entry["path"]).read_bytes()
    for path in ("checkpoints", "../plan.json", "%2e%2e/plan.json", "/etc/passwd", "final"):
        assert cluster.request(0, f"/files/{path}")[0] == 404
    assert json.loads(cluster.request(0, "/files/metrics.jsonl")[1].splitlines()[-1])["event"] == "finished"


def test_a_finished_learner_makes_and_serves_the_final_model_on_request(cluster: Cluster) -> None:
    assert cluster.status(0)["results"] == {"state": "idle"}
    assert cluster.request(0, "/archive")[0] == 409
    assert [cluster.request(0, "/finalize", "POST")[0] for _ in range(2)] == [202, 202]
    cluster.until(lambda: cluster.status(0)["results"]["state"] == "ready", "the model is made")
    results = cluster.status(0)["results"]
    assert results["card"]["averaged"] == [0, 1]
    assert (cluster.folder / "log-0").read_text().count("making the final model") == 1
    assert cluster.status(1)["results"] == {"state": "idle"}

    copy = cluster.folder / "copy"
    copy.mkdir()
    asyncio.run(copy_result(cluster.address(0).http, copy, timeouts=DownloadTimeouts(learner_seconds=0)))
    assert hashlib.sha256((copy / "final/model.safetensors").read_bytes()).hexdigest() == results["sha256"]
    assert json.loads((copy / "final/card.json").read_text()) == results["card"]
    with pytest.raises(RunError, match="cannot copy the result"):
        asyncio.run(copy_result(cluster.address(1).http, copy, timeouts=DownloadTimeouts(learner_seconds=0)))


def test_a_released_worker_exits_with_0(cluster: Cluster) -> None:
    assert cluster.request(0, "/release", "POST")[0] == 204
    assert cluster.workers[0].wait(START_SECONDS) == 0
    assert cluster.workers[1].poll() is None


def test_a_worker_that_is_terminated_while_it_holds_has_finished_all_the_same(cluster: Cluster) -> None:
    cluster.workers[1].send_signal(signal.SIGTERM)
    assert cluster.workers[1].wait(START_SECONDS) == 0


def test_a_finished_worker_that_is_started_again_holds_the_same_result(cluster: Cluster) -> None:
    model = cluster.output(1) / "learner-1" / "final" / "model.safetensors"
    before = model_file.load_model(model)
    cluster.workers[1] = cluster.start(1)
    cluster.until(lambda: cluster.request(1, "/files")[0] == 200, "it holds again")
    after = model_file.load_model(model)
    assert after.record["globalSteps"] == before.record["globalSteps"]
    assert all(torch.equal(after.tensors[name], tensor) for name, tensor in before.tensors.items())


def handles(process: subprocess.Popen[bytes], number: int) -> bool:
    """Whether a process has a handler for a signal."""
    lines = Path(f"/proc/{process.pid}/status").read_text().splitlines()
    caught = next(int(line.split()[1], 16) for line in lines if line.startswith("SigCgt"))
    return bool(caught >> (number - 1) & 1)


@pytest.mark.fresh_interpreters
def test_a_worker_that_is_terminated_while_it_starts_ends_at_once_and_quietly(tmp_path: Path) -> None:
    document = {
        "apiVersion": "gala.dev/v1alpha1",
        "kind": "GalaRun",
        "metadata": {"name": "tiny"},
        "spec": {"algorithm": "GALA-A2C", "environment": {"id": "CartPole-v1"}, "learners": 1},
    }
    made = plan(parse(document), address=lambda rank: Address(gossip="127.0.0.1:1", http="127.0.0.1:1"))
    # A plan without this worker's rank: it waits for a newer one.
    (tmp_path / "plan.json").write_text(dataclasses.replace(made, learners=()).to_json())
    environment = os.environ | {
        "GALA_RANK": "0",
        "GALA_PLAN_FILE": str(tmp_path / "plan.json"),
        "GALA_OUTPUT_DIR": str(tmp_path / "output"),
    }
    worker = subprocess.Popen([sys.executable, "-P", "-m", "gala_worker"], env=environment, stderr=subprocess.PIPE)
    try:
        deadline = time.monotonic() + START_SECONDS
        while not handles(worker, signal.SIGTERM):
            assert time.monotonic() < deadline
            time.sleep(0.01)
        worker.send_signal(signal.SIGTERM)
        _, errors = worker.communicate()
    finally:
        worker.kill()
        worker.wait()
    assert worker.returncode == 128 + signal.SIGTERM
    assert errors == b""
