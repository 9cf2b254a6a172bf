"""The routes of learners, files pods and the results pod with the run's token required, over real connections."""

import asyncio
import contextlib
import dataclasses
import http.client
import shutil
import socket

import pytest

from finished_learners import QUICK, finished_run
from gala.errors import RunError
from gala.formats.access import OPEN_PATHS, digest, to_headers
from gala.hosts import credentials
from gala.hosts.protocol import CERTIFICATE_NAME
from gala.support.http_server import MAX_CONNECTIONS
from gala_worker.observability.downloads import Downloads, FilesServer
from gala_worker.results import pipeline
from gala_worker.results.download import copy_result, download_all
from gala_worker.results.hosted import HostedResults
from gala_worker.results.server import PipelineStatus, ResultsServer
from gala_worker.system.config import ResultsConfig
from gala_worker.system.network.access import Access
from gala_worker.system.network.certificate import RunCertificate
from waiting import eventually

POD_IP = "127.0.0.9"
"""To a server this is not localhost."""


@pytest.fixture
def access(tmp_path):
    (tmp_path / "token").write_text("of-the-run")
    (tmp_path / "digest").write_text(digest("of-the-operator"))
    return Access(token_file=tmp_path / "token", operator_file=tmp_path / "digest")


@pytest.fixture
def run(tmp_path, access):
    with finished_run(tmp_path, POD_IP, access) as made:
        for learner in made.learners:
            learner.hold()
        yield made


def ask(port, path, headers=None, *, method="GET", host=POD_IP, source="127.0.0.8"):
    with contextlib.closing(http.client.HTTPConnection(host, port, 20, (source, 0))) as connection:
        connection.request(method, path, headers=headers or {})
        with connection.getresponse() as response:
            return response.status


@contextlib.contextmanager
def serving(run, server):
    run.loop.run(server.start())
    try:
        yield server
    finally:
        run.loop.run(server.stop())


def test_without_the_token_only_health_status_and_metrics_answer(run, access, tmp_path):
    results = ResultsServer(f"{POD_IP}:0", PipelineStatus(run.plan), access=access)
    files = FilesServer(f"{POD_IP}:0", Downloads(run.learners[0].directory), access)
    refused = set()
    with serving(run, results), serving(run, files):
        for server in (run.learners[0].server, results, files):
            assert ask(server.port, "/healthz") == 200
            for route in server.routes():
                path = route.path.replace("{path:.+}", "metrics.jsonl")
                for token in ("", "of-another-run", digest("of-the-operator"), "\xe9"):
                    status = ask(server.port, path, to_headers(token), method=route.method)
                    assert (status == 401) == (path not in OPEN_PATHS), (path, token)
                refused |= {path.split("/")[1]} if path not in OPEN_PATHS else set()
    assert refused == {"live", "files", "archive", "release", "finalize"}
    assert not run.learners[0].released.is_set()


@pytest.mark.parametrize("token", ["of-the-run", "of-the-operator"])
def test_the_run_and_the_operator_may_release_a_learner(run, token):
    assert ask(run.learners[0].server.port, "/release", to_headers(token), method="POST") == 204
    assert run.learners[0].released.is_set()


def test_new_files_apply_at_once_and_empty_or_missing_ones_admit_nobody(run, access):
    port = run.learners[0].server.port
    access.token_file.write_text("of-the-new-secret\n")
    assert [ask(port, "/files", to_headers(token)) for token in ("of-the-run", "of-the-new-secret")] == [401, 200]
    access.token_file.write_text("")
    access.operator_file.unlink()
    assert {ask(port, "/files", {"Authorization": value}) for value in ("Bearer ", "Bearer", "")} == {401}


@pytest.mark.parametrize(
    ("source", "host", "headers", "status"),
    [
        pytest.param("127.0.0.1", "127.0.0.1", {}, 200, id="port-forward"),
        pytest.param("127.0.0.6", "127.0.0.1", {}, 401, id="Istio's source address"),
        pytest.param("127.0.0.1", POD_IP, {}, 401, id="a sidecar that dials the pod's IP"),
        pytest.param("127.0.0.1", "127.0.0.1", {"X-Forwarded-Proto": "http"}, 401, id="Envoy's header"),
        pytest.param("127.0.0.1", "127.0.0.1", {"l5d-client-id": "other"}, 401, id="Linkerd's header"),
        pytest.param("127.0.0.8", POD_IP, {"Host": "localhost", "X-Real-IP": "127.0.0.1"}, 401, id="a claim"),
    ],
)
def test_a_port_forward_needs_no_token_and_a_sidecar_is_not_taken_for_one(run, access, source, host, headers, status):
    with serving(run, FilesServer(f"{host}:0", Downloads(run.learners[0].directory), access)) as server:
        assert ask(server.port, "/files", headers, host=host, source=source) == status


@pytest.fixture
def encrypted(tmp_path, access):
    credentials.provide(tmp_path / "tls")
    return dataclasses.replace(access, certificate=RunCertificate(tmp_path / "tls", CERTIFICATE_NAME))


def test_with_a_certificate_models_travel_only_under_tls_and_only_from_its_holders(tmp_path, encrypted):
    def collect(access):
        return asyncio.run(download_all(run.plan, run.directory, timeouts=QUICK, progress=print, access=access))

    with finished_run(tmp_path, POD_IP, encrypted) as run:
        for learner in run.learners:
            learner.hold()
        port = run.learners[0].server.port
        assert {ask(port, path) for path in OPEN_PATHS} == {200}
        assert {ask(port, "/files", to_headers(token)) for token in ("of-the-run", "of-the-operator")} == {401}
        credentials.provide(tmp_path / "other")
        with pytest.raises(RunError, match="CERTIFICATE_VERIFY_FAILED"):
            collect(dataclasses.replace(encrypted, certificate=RunCertificate(tmp_path / "other", CERTIFICATE_NAME)))
        shutil.copytree(tmp_path / "other", tmp_path / "tls", dirs_exist_ok=True)  # a renewal
        assert collect(encrypted) == {}


def test_a_port_with_tls_serves_a_port_forward_and_drops_the_oldest_silent_clients(run, encrypted):
    server = FilesServer("127.0.0.1:0", Downloads(run.learners[0].directory), encrypted)
    with contextlib.ExitStack() as stack, serving(run, server):
        address = ("127.0.0.1", server.port)
        silent = [stack.enter_context(socket.create_connection(address, 20)) for _ in range(MAX_CONNECTIONS)]
        assert ask(server.port, "/files", host="127.0.0.1", source="127.0.0.1") == 200
        assert silent[0].recv(1) == b""


@pytest.mark.slow
def test_the_results_pod_collects_with_the_token_and_guards_the_result(run, access, monkeypatch):
    with pytest.raises(RunError, match="HTTP 401"):
        run.collect(run.loop)
    servers = []
    monkeypatch.setattr(pipeline, "LoopThread", lambda name: run.loop)
    monkeypatch.setattr(pipeline, "ResultsServer", lambda *given: servers.append(ResultsServer(*given)) or servers[0])
    config = ResultsConfig(plan_file=run.plan_file, output_dir=run.directory, access=access)
    try:
        assert pipeline.serve_result(config, f"{POD_IP}:0", QUICK)
        assert [ask(servers[0].port, "/archive", to_headers(token)) for token in ("", "of-the-run")] == [401, 200]
    finally:
        run.loop.run(servers[0].stop())
    assert pipeline.finished_card(run.directory, run.plan)["averaged"] == [0, 1, 2]


@pytest.mark.slow
def test_a_host_collects_with_the_token_and_a_results_pod_copies_its_result(run, access, tmp_path):
    host, results = run.learners[0], HostedResults(run.plan, run.learners[0].directory.parent, access)
    host.server.hold(Downloads(host.directory), host.released.set, results)
    results.start()
    eventually(lambda: results.is_serving)
    (copy := tmp_path / "copy").mkdir()
    with pytest.raises(RunError, match="HTTP 401"):
        asyncio.run(copy_result(host.address.http, copy, timeouts=QUICK))
    asyncio.run(copy_result(host.address.http, copy, timeouts=QUICK, access=access))
    assert pipeline.finished_card(copy, run.plan)["averaged"] == [0, 1, 2]
