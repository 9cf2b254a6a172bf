"""Fixtures of the worker's tests, and `LiveRun`: a real `gala run` that is observed from outside."""

import asyncio
import contextlib
import json
import os
import signal
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator
from http.client import HTTPException
from pathlib import Path
from types import ModuleType
from typing import Any

import gymnasium
import pytest
import torch
import yaml

import gpu_process
from doubles.network import MemoryNetwork
from ended_run import Run, make_plan
from gala import names
from gala.spec import Environment
from gala_worker.environments import Simulators, make_simulators
from gala_worker.gossip import peer_state
from gala_worker.system.network.loop_thread import LoopThread
from gala_worker.system.user_code import fork_safety
from grpc_ring import Ring
from hub_group import HubGroup
from ports import free_ports, hold_port
from toy_environments import Count, Exiting, Make, RewardingDummies, SameStepVector, Spaces
from waiting import eventually

ENVIRONMENTS = Path(__file__).parents[1] / "support/environments"
ANSWER_SECONDS = 10.0
START_SECONDS = 280.0


@pytest.fixture
def one_compute_thread() -> Iterator[None]:
    """Use one torch thread. On a busy machine, several would wait for each other at every layer."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)


@pytest.fixture
def mine(monkeypatch: pytest.MonkeyPatch) -> Any:
    """Return the module `mine`, to which a test adds classes and functions.

    It has no file, so only forks can import it. With a CUDA build of torch, `torch.cuda.is_available()` in any earlier
    test would make the simulators start from a fork server.
    """
    monkeypatch.setattr(fork_safety, "is_fork_safe", lambda: True)
    monkeypatch.setitem(sys.modules, "mine", ModuleType("mine"))
    return sys.modules["mine"]


@pytest.fixture
def registered_environments() -> Iterator[None]:
    """Register the toy environments, and restore Gymnasium's registry after the test."""
    before, level = dict(gymnasium.registry), gymnasium.logger.min_level
    gymnasium.register("GalaCount-v0", entry_point=Count)
    gymnasium.register("GalaExiting-v0", entry_point=Exiting)
    gymnasium.register("GalaSameStep-v0", entry_point=Count, vector_entry_point=SameStepVector)
    gymnasium.register("GalaRewardingDummies-v0", entry_point=Count, vector_entry_point=RewardingDummies)
    yield
    gymnasium.registry.clear()
    gymnasium.registry.update(before)
    gymnasium.logger.min_level = level


@pytest.fixture
def make(registered_environments: None) -> Iterator[Make]:
    """Return a factory of simulators by id. They are closed after the test."""
    made: list[Simulators] = []

    def make(environment_id: str, num: int = 2, **kwargs: Any) -> Simulators:
        made.append(make_simulators(Environment.model_validate({"id": environment_id, "kwargs": kwargs}), num))
        return made[-1]

    yield make
    for simulators in made:
        simulators.close()


@pytest.fixture
def make_with(make: Make) -> Callable[..., tuple[Simulators, list[Spaces]]]:
    """Return a factory of simulators with given spaces, which also returns the underlying environments."""

    def make_with(num: int = 2, **options: Any) -> tuple[Simulators, list[Spaces]]:
        inner: list[Spaces] = []

        def create() -> Spaces:
            inner.append(Spaces(**options))
            return inner[-1]

        gymnasium.register("GalaSpaces-v0", entry_point=create, disable_env_checker=True)
        return make("GalaSpaces-v0", num), inner

    return make_with


@pytest.fixture
def run(tmp_path: Path) -> Run:
    """Return the folder of a run that is ready to be finalised."""
    return Run(tmp_path, make_plan())


@pytest.fixture(params=["chunks", "handles", "mailboxes"])
def transfer_mode(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """The way messages are sent in virtual time: as chunks, as shared-memory handles on the stream, or by mailbox."""
    monkeypatch.setattr(MemoryNetwork, "shares_memory", request.param != "chunks")
    monkeypatch.setattr(peer_state, "ORDERED_STORES", request.param == "mailboxes")
    return str(request.param)


class LiveRun:
    """A `gala run` in the background. It can import the tests' custom environments, such as `slow_pole:SlowPole-v0`."""

    def __init__(
        self, folder: Path, document: dict[str, Any], *options: str, env: dict[str, str] | None = None
    ) -> None:
        self.name = str(document["metadata"]["name"])
        self.file = folder / f"{self.name}.yaml"
        if "trainer" not in (spec := document["spec"]):  # the default number depends on the machine's speed
            document = document | {"spec": spec | {"evaluation": {"episodes": 10} | spec.get("evaluation", {})}}
        self.file.write_text(yaml.safe_dump(document))
        self.directory = folder / "runs" / self.name
        self.log = folder / f"{self.name}.log"
        self.command = [sys.executable, "-P", "-m", "gala", "run", str(self.file), "--output", str(folder / "runs")]
        env = env or {}
        python_path = os.pathsep.join(filter(None, [str(ENVIRONMENTS), env.get("PYTHONPATH")]))
        environment = os.environ | {"STEP_SECONDS": "0.001"} | env | {"PYTHONPATH": python_path}
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                [*self.command, *options],
                env=environment, stdout=log, stderr=log, start_new_session=True, stdin=subprocess.DEVNULL,
            )  # fmt: skip

    def plan(self) -> dict[str, Any]:
        content: dict[str, Any] = json.loads((self.directory / "plan.json").read_text())
        return content

    def address(self, rank: int, kind: str) -> tuple[str, int]:
        learner = next(learner for learner in self.plan()["learners"] if learner["rank"] == rank)
        host, _, port = learner["address"][kind].rpartition(":")
        return host, int(port)

    def status(self, rank: int) -> dict[str, Any]:
        """Return a learner's /status, or {} if it does not respond. On a busy machine a response can be slow."""
        with contextlib.suppress(OSError, HTTPException, ValueError, StopIteration):
            host, port = self.address(rank, "http")
            with urllib.request.urlopen(f"http://{host}:{port}/status", timeout=ANSWER_SECONDS) as answer:
                content: dict[str, Any] = json.load(answer)
                return content
        return {}

    def records(self, rank: int, kind: str) -> list[dict[str, Any]]:
        """Return the records of one kind from a learner's metrics.jsonl."""
        file = self.directory / f"learner-{rank}" / "metrics.jsonl"
        lines = file.read_text().splitlines() if file.exists() else []
        records = [json.loads(line) for line in lines if line.endswith("}")]
        return [record for record in records if record["kind"] == kind]

    def events(self, rank: int, *names: str) -> list[dict[str, Any]]:
        return [record for record in self.records(rank, "event") if record["event"] in names]

    def card(self) -> dict[str, Any]:
        """Return the final model's card."""
        content: dict[str, Any] = json.loads((self.directory / names.FINAL_DIRECTORY / names.CARD_FILE).read_text())
        return content

    def assert_learned(self, score: float, kept: float) -> None:
        """Assert that a greedy evaluation reached `score`, and that the final model scores at least `kept`.

        There are two thresholds because asynchronous training is not reproducible. A run whose score drops shortly
        before its end (benchmarks/results/README.md) should not fail these tests.
        """
        greedy = [
            record["meanReturn"]
            for learner in self.plan()["learners"]
            for record in self.records(learner["rank"], "evaluation")
            if record["mode"] == "greedy"
        ]
        final = self.card()["evaluation"]["greedy"]["meanReturn"]
        assert max([*greedy, final]) >= score, self.log.read_text()
        assert final >= kept, (greedy, final)

    def pid(self, rank: int) -> int:
        """Return the pid of the rank's current worker."""
        for folder in Path("/proc").iterdir():
            with contextlib.suppress(OSError):
                environment = (folder / "environ").read_bytes().split(b"\0") if folder.name.isdigit() else []
                if {f"GALA_RANK={rank}".encode(), f"GALA_OUTPUT_DIR={self.directory}".encode()} <= set(environment):
                    return int(folder.name)
        raise AssertionError(f"learner {rank} does not run:\n{self.log.read_text()}")

    def until(self, condition: Callable[[], object], what: str, seconds: float = START_SECONDS) -> None:
        """Wait for a condition. Fail if it times out, or if the run ends first."""
        deadline = time.monotonic() + seconds
        while not condition():
            if self.process.poll() is not None or time.monotonic() > deadline:
                raise AssertionError(f"not within {seconds} s: {what}\n{self.log.read_text()[-3000:]}")
            time.sleep(0.05)

    def stop(self) -> int:
        """Send Ctrl-C and return the exit code."""
        self.process.send_signal(signal.SIGINT)
        return self.process.wait()

    def kill(self) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()


@pytest.fixture(scope="module")
def live_run(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[..., LiveRun]]:
    """Return a function that starts runs. They are killed after the module's tests."""
    runs: list[LiveRun] = []

    def start(document: dict[str, Any], *options: str, env: dict[str, str] | None = None) -> LiveRun:
        runs.append(LiveRun(tmp_path_factory.mktemp("run"), document, *options, env=env))
        return runs[-1]

    yield start
    for run in runs:
        run.kill()


@pytest.fixture(scope="module")
def gpu_processes() -> Iterator[None]:
    """Stop the subprocesses of `gpu_process` after a module's tests."""
    yield
    gpu_process.stop_all()


@pytest.fixture(scope="module")
def loop_thread() -> Iterator[LoopThread]:
    """Return an asyncio thread like a worker's."""
    thread = LoopThread()
    yield thread
    thread.stop()


@pytest.fixture
def free_port() -> int:
    """Return an unused port."""
    return free_ports(1)[0]


@pytest.fixture
def held_port() -> Iterator[int]:
    """Return a port that stays reserved until a slowly starting process listens on it."""
    with contextlib.ExitStack() as stack:
        yield hold_port(stack)


@pytest.fixture
def assert_loop_is_clean(loop_thread: LoopThread, caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    """Assert that no task is left and no error was logged, after all later fixtures have been torn down."""
    yield
    # gRPC only logs its failures, such as a stream that did not end properly.
    assert not [record for record in caplog.records if record.levelname == "ERROR"]

    async def others() -> int:
        return len(asyncio.all_tasks()) - 1

    eventually(lambda: loop_thread.run(others()) == 0)


@pytest.fixture
def ring(loop_thread: LoopThread, assert_loop_is_clean: None) -> Iterator[Callable[..., Ring]]:
    """Return a factory of in-process peers that are connected over gRPC; see `grpc_ring`."""
    with contextlib.ExitStack() as stack:

        def make(learners: int, **options: Any) -> Ring:
            made = Ring(loop_thread, learners, **options)
            stack.callback(made.close)
            return made

        yield make


@pytest.fixture
def hub_group(loop_thread: LoopThread, assert_loop_is_clean: None) -> Iterator[Callable[..., HubGroup]]:
    """Return a factory of hubs with actors. They are closed after the test."""
    with contextlib.ExitStack() as stack:
        yield lambda *arguments, **options: HubGroup(loop_thread, stack, *arguments, **options)
