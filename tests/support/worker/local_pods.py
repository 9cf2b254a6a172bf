"""The supervisors of a run with shared pods, as local processes on the loopback interface. The test is the operator."""

from __future__ import annotations

import contextlib
import os
import re
import subprocess
import sys
import time
import urllib.error
import urllib.request
from pathlib import Path

from gala import names
from gala.formats import access, conventions, pod_status
from gala.plan import plan
from gala.processes.ports import PortReservation
from gala.spec import GalaRun
from gala.support import atomic
from gala.support.http_client import fetch_status
from ports import hold_port

OPERATOR_TOKEN = "of-the-operator"


class LocalPods(contextlib.ExitStack):
    """One run's plan and pods. Pods are named by their first rank, and are stopped when the context ends."""

    def __init__(self, directory: Path, *, command: tuple[str, ...] | None = None, env: dict[str, str]) -> None:
        """`command` replaces the learners' program, and `env` is added to every pod's variables."""
        super().__init__()
        self.directory, self.epoch = directory, -1
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        self._env, self._ports, self._supervisor_ports = env, PortReservation(), {}
        self._program = ("-c", f"import sys, gala_worker.pod.__main__ as m; sys.exit(m.main(command={command!r}))")
        self.callback(self._ports.close)
        directory.mkdir(parents=True)
        conventions.mark_new_run(directory)
        directory.with_name("operator-digest").write_text(access.digest(OPERATOR_TOKEN))

    def apply(self, run: GalaRun, *, new_epoch: bool = True) -> None:
        """Write the plan."""
        self.epoch += new_epoch
        text = plan(run, epoch=self.epoch, uid="uid-1", address=self._ports.address).to_json()
        atomic.replace(self.directory / names.PLAN_FILE, text.encode())

    def start(self, pod: int, **env: str) -> None:
        """Start a pod, or the successor of one that has exited."""
        self._supervisor_ports[pod] = port = hold_port(self)
        self.termination_log(pod).write_text("")
        variables = {
            names.ENV_RANK: str(pod),
            names.ENV_PLAN_FILE: str(self.directory / names.PLAN_FILE),
            names.ENV_OUTPUT_DIR: str(self.directory),
            names.ENV_INCARNATION: str(time.time_ns() // 1_000_000),
            names.ENV_TOKEN_FILE: os.devnull,
            names.ENV_OPERATOR_FILE: str(self.directory.with_name("operator-digest")),
        }
        inherited = {name: value for name, value in os.environ.items() if name != "OMP_NUM_THREADS"}
        with (self.directory / f"pod-{pod}.log").open("wb") as log:
            self.processes[pod] = process = subprocess.Popen(
                [sys.executable, *self._program, f"--port={port}", f"--termination-log={self.termination_log(pod)}"],
                env=inherited | variables | self._env | env,
                stdout=log,
                stderr=log,
            )
        self.callback(process.wait)
        self.callback(process.terminate)

    def termination_log(self, pod: int) -> Path:
        return self.directory / f"pod-{pod}.termination"

    def log(self, pod: int) -> str:
        return (self.directory / f"pod-{pod}.log").read_text()

    def pid(self, pod: int, rank: int) -> int:
        """Return the process id of the rank's latest process."""
        return int(re.findall(rf"started learner {rank} as process (\d+)", self.log(pod))[-1])

    def status(self, pod: int) -> dict:
        """Return the supervisor's /status; empty while it does not answer."""
        return _read_status(f"127.0.0.1:{self._supervisor_ports[pod]}")

    def learners(self, pod: int) -> dict[int, pod_status.LearnerState]:
        return {each.rank: each for each in pod_status.parse_learners(self.status(pod))}

    def ready(self, pod: int) -> list[int]:
        return [rank for rank, each in self.learners(pod).items() if each.ready]

    def learner_status(self, rank: int) -> dict:
        """Return a learner's /status; empty while it does not answer."""
        return _read_status(self._ports.address(rank).http)

    def request(self, pod: int, method: str, path: str, token: str = OPERATOR_TOKEN) -> int:
        """Send a request to the supervisor and return the status code."""
        return self._request(f"127.0.0.1:{self._supervisor_ports[pod]}", method, path, token)

    def release(self, rank: int) -> int:
        return self._request(self._ports.address(rank).http, "POST", "/release")

    def _request(self, address: str, method: str, path: str, token: str = "") -> int:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        request = urllib.request.Request(f"http://{address}{path}", headers=access.to_headers(token), method=method)
        try:
            with opener.open(request, timeout=30) as response:
                return response.status
        except urllib.error.HTTPError as error:
            with error:
                return error.code


def _read_status(address):
    try:
        return fetch_status(address) or {}
    except ConnectionRefusedError:
        return {}
