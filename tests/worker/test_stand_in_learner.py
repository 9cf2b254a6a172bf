"""The contract between the operator and its pods, which the real programs and the cluster tests' stand-in both keep.

If a test fails for the real programs only, the stand-in is out of date too: change both.
"""

import contextlib
import hashlib
import http.client
import io
import json
import os
import shutil
import signal
import ssl
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

import stand_in_learner
from gala import names
from gala.formats import access
from gala.hosts import credentials
from gala.hosts.protocol import CERTIFICATE_NAME
from gala.plan import plan
from gala.processes.ports import PortReservation
from gala.spec import parse
from gala.support import atomic
from gala_operator.poller import parse_learner_progress, parse_results_progress
from gala_operator.reconcile.results import read_final_model
from gala_worker.observability.server import StatusServer
from gala_worker.results.server import ResultsServer
from live_cluster import wait_for

pytestmark = pytest.mark.processes

ENVIRONMENTS = Path(__file__).parents[1] / "support/environments"
MODEL = "final/model.safetensors"
FINAL_PLAN = "final-plan.json"
TOKEN = "the-runs-token"
COMPLETE = 77
RESULTS, COPY = 8, 9
"""The numbers under which two results pods get their ports and disks, as learners do under their ranks."""
NOT_IMITATED = {"/metrics", "/live", "/live/{path:.+}", "/files"}
"""Routes that the operator does not use."""
GUARDED = ("/files/{path:.+}", "/archive", "/finalize", "/release")


class Pods(contextlib.ExitStack):
    """Processes with the variables of a run's pods, each with its own disk."""

    def __init__(self, folder, python_path):
        super().__init__()
        self._folder, self._python_path, self._ports, self._epoch = folder, python_path, PortReservation(), -1
        self.callback(self._ports.close)
        credentials.provide(folder / "tls")
        (folder / "token").write_text(TOKEN)

    def apply(self, environment="slow_pole:SlowPole-v0", *, file="plan.json", **spec):
        self._epoch += 1
        spec = {"learners": 2, "totalSteps": 10**9, "evaluation": {"everySteps": None, "episodes": 1}} | spec
        spec |= {"environment": {"id": environment, "simulators": 2}, "worker": {"gpus": 0}}
        run = parse({"apiVersion": names.API_VERSION, "kind": names.KIND, "metadata": {"name": "pole"}, "spec": spec})
        made = plan(run, epoch=self._epoch, uid="uid-1", address=self._ports.address)
        atomic.replace(self._folder / file, made.to_json().encode())

    def address(self, pod):
        return self._ports.address(pod).http

    def start(self, pod, *program, incarnation=1, file="plan.json", **variables):
        variables |= {
            "PYTHONPATH": str(self._python_path),
            names.ENV_RANK: str(pod),
            names.ENV_PLAN_FILE: str(self._folder / file),
            names.ENV_OUTPUT_DIR: str(self._folder / f"disk-{pod}/pole"),
            names.ENV_INCARNATION: str(incarnation),
            names.ENV_HOLD: "600",
            names.ENV_THREADS: "1",
            names.ENV_TOKEN_FILE: str(self._folder / "token"),
            names.ENV_TLS_DIR: str(self._folder / "tls"),
            names.ENV_TLS_NAME: CERTIFICATE_NAME,
            names.ENV_HTTPS: "1",
        }
        command = [sys.executable, "-P", "-m", *(program or ["gala_worker"])]
        with (self._folder / f"log-{pod}").open("wb") as log:
            process = subprocess.Popen(command, env=os.environ | variables, stdout=log, stderr=log)
        self.callback(process.wait)
        self.callback(process.kill)
        return process

    def start_results(self, pod, *options):
        return self.start(pod, "gala_worker.results", "--listen", self.address(pod), *options, file=FINAL_PLAN)

    def read_last_line(self, pod):
        """Return the end of the termination message."""
        return (self._folder / f"log-{pod}").read_text().splitlines()[-1]

    def ask(self, pod, route, token=TOKEN, *, encrypts=True):
        """Return the status and the body; status 0 without an answer."""
        method = "POST" if route in ("/finalize", "/release") else "GET"
        headers = access.to_headers(token)
        with contextlib.closing(http.client.HTTPConnection(self.address(pod), timeout=60)) as connection:
            try:
                if encrypts and route not in access.OPEN_PATHS:
                    connection.connect()
                    context = ssl.create_default_context(cafile=self._folder / "tls/ca.crt")
                    connection.sock = context.wrap_socket(connection.sock, server_hostname=CERTIFICATE_NAME)
                connection.request(method, route.replace("{path:.+}", MODEL), headers=headers)
                response = connection.getresponse()
                return response.status, response.read()
            except ConnectionError:
                return 0, b""

    def wait(self, pod, condition):
        """Return the pod's /status, as the operator reads it, once `condition` of it is true."""

        def read():
            answer = json.loads(self.ask(pod, "/status")[1] or "{}")
            if pod in (RESULTS, COPY):
                found = parse_results_progress(answer, pod_uid="")
            else:
                found = parse_learner_progress(answer, rank=pod, pod_uid="")
            assert not found or (answer["run"], answer["uid"]) == ("pole", "uid-1")
            return found if found and condition(found) else None

        return wait_for(f"the status of pod {pod}", read)


@pytest.fixture(params=["real", pytest.param("stand-in", marks=pytest.mark.fresh_interpreters)])
def pods(request, tmp_path):
    (folder := tmp_path / "stand-in").mkdir()
    shutil.copy(stand_in_learner.__file__, folder / "sitecustomize.py")
    with Pods(tmp_path, ENVIRONMENTS if request.param == "real" else folder) as pods:
        yield pods


def assert_serves(pods, pod, results):
    """Assert that the pod serves the final model that `results` describes, and return that description."""
    model = read_final_model(results)
    received = sorted([*model.averaged, *results.card.get("trainedApart", ())])  # a busy machine can delay the gossip
    assert (received, model.global_steps > 0, model.mean_return > 0) == ([0, 1], True, True)
    with tarfile.open(fileobj=io.BytesIO(pods.ask(pod, "/archive")[1])) as archive:
        assert hashlib.sha256(archive.extractfile(MODEL).read()).hexdigest() == model.sha256
        assert json.load(archive.extractfile("final/card.json")) == results.card
    assert (pods.ask(pod, "/readyz")[0], pods.ask(pod, "/archive", token="")[0]) == (200, 401)
    return model


def test_the_real_servers_have_no_other_routes():
    learner, results = (
        {route.path for route in server.routes(object.__new__(server))} for server in (StatusServer, ResultsServer)
    )
    assert learner == {"/readyz", "/status", *GUARDED, *NOT_IMITATED}
    assert results == {"/readyz", "/status", "/archive", "/release"}


def test_learners_follow_the_plan_and_hand_their_models_over(pods):
    pods.apply(learners=2)
    first = pods.start(0)
    alone = pods.wait(0, lambda status: status.state == "training" and status.steps_per_second and status.steps)
    assert (alone.incarnation, alone.epoch, alone.total_steps, alone.start) == (1, 0, 10**9, ("none", 0))
    assert (alone.global_steps, alone.in_peers, alone.best, alone.results) == (alone.steps, (), None, None)
    assert [pods.ask(0, route, token="")[0] for route in ("/healthz", "/readyz")] == [200, 200]
    assert {(pods.ask(0, route)[0], pods.ask(0, route, token="wrong")[0]) for route in GUARDED} == {(409, 401)}
    assert {pods.ask(0, route, encrypts=False)[0] for route in GUARDED} == {401}

    pods.apply(learners=3)  # the learners of a later epoch wait long for a peer's state
    pods.wait(0, lambda status: status.epoch == 1)
    second, third = pods.start(1), pods.start(2, **{names.ENV_COMPLETE_CODE: str(COMPLETE)})
    joined = pods.wait(1, lambda status: status.in_peers == (0,) and status.steps)
    assert (joined.start.origin, joined.global_steps > joined.steps) == ("peer", True)
    pods.wait(0, lambda status: status.in_peers == (2,))
    pods.apply(learners=2)
    assert third.wait(200) == COMPLETE
    pods.wait(0, lambda status: (status.epoch, status.in_peers) == (2, (1,)))

    # A results pod reads its plan once, and the operator starts it with the plan under which the learners end. Under
    # the earlier total, it would leave out the learner that happens to read the new one first, as having ended early.
    pods.apply(learners=2, totalSteps=10, file=FINAL_PLAN)
    results = pods.start_results(RESULTS, "--patience", "600")
    pods.wait(RESULTS, lambda status: status.state == "collecting")
    assert [pods.ask(RESULTS, route)[0] for route in ("/healthz", "/readyz", "/archive")] == [200, 503, 409]
    pods.apply(learners=2, totalSteps=10)
    for rank in (0, 1):
        pods.wait(rank, lambda status: status.state == "finished" and status.results and status.results.state == "idle")
    assert [pods.ask(0, route)[0] for route in ("/readyz", "/files/{path:.+}", "/archive")] == [200, 200, 409]
    assert_serves(pods, RESULTS, pods.wait(RESULTS, lambda status: status.state == "ready"))
    assert pods.ask(RESULTS, "/release")[0] == 409

    assert pods.ask(0, "/finalize")[0] == 202
    hosted = assert_serves(pods, 0, pods.wait(0, lambda status: status.results.state == "ready").results)
    pods.start_results(COPY, "--copy-from", pods.address(0))
    assert assert_serves(pods, COPY, pods.wait(COPY, lambda status: status.state == "ready")) == hosted

    assert pods.ask(0, "/release")[0] == 204
    second.terminate()
    results.terminate()
    assert [process.wait(200) for process in (first, second, results)] == [0, 0, 0]


def test_a_stopped_learner_resumes_from_its_disk_and_reports_its_score(pods):
    pods.apply(learners=1)
    process = pods.start(0)
    steps = pods.wait(0, lambda status: status.steps).steps
    process.terminate()
    assert process.wait(200) == 128 + signal.SIGTERM

    pods.apply(learners=1, evaluation={"everySteps": 50, "episodes": 1})
    pods.start(0, incarnation=2)
    resumed = pods.wait(0, lambda status: status.best)
    assert (resumed.incarnation, resumed.start.origin, resumed.start.global_steps >= steps) == (2, "checkpoint", True)
    assert (resumed.best.mean_return > 1, resumed.best.global_steps >= 50) == (True, True)


@pytest.mark.parametrize(
    ("environment", "exit_code", "words"),
    [("slow_pole:SlowPole-v0", 1, "RuntimeError: the pole broke"), ("Absent-v0", 2, "Absent")],
)
def test_the_exit_code_and_the_last_line_tell_a_crash_from_a_mistake(pods, environment, exit_code, words):
    pods.apply(environment, learners=1)
    assert pods.start(0, BREAKS="0").wait(200) == exit_code
    assert words in pods.read_last_line(0)
