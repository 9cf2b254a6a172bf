"""Providers that differ from S3, imitated by a proxy in front of the real S3 server."""

import threading
import time

import pytest

from gala import storage
from gala.storage.backend import pacing
from gala.storage.backend.conditional import ConditionalStore
from scripted_server import build_error, serve
from stored_runs import store_folder, take_lease, write_checkpoint

pytestmark = pytest.mark.conda

FAILED_CONDITION = build_error(412, "PreconditionFailed")
THROTTLED = build_error(429, "TooManyRequests")


@pytest.fixture
def proxy(s3, monkeypatch):
    """A proxy whose `respond` may be replaced."""
    with serve(lambda request: request.forward(s3.port)) as server:
        monkeypatch.setenv("AWS_ENDPOINT_URL", server.url)
        yield server


def finish_run(uri, folder):
    """Store a run that rewrites its files in quick succession, and return the warnings."""
    warnings = []
    with take_lease(uri, member="launcher", report=warnings.append) as lease:
        for state in (b"running", b"finished"):
            write_checkpoint(folder / "learner-0", 1, state)
            (folder / "run.json").write_bytes(state)
            store_folder(lease, folder, prefix="", finish=True)
        for path in ("run.json", "learner-0/checkpoints/step-000000000001/state.safetensors"):
            assert lease.store.read(path) == b"finished"
    return warnings


def test_a_server_that_takes_an_etag_only_without_quotes_keeps_its_protection(s3, proxy, tmp_path):
    refused = []

    def respond(request):
        if '"' in request.headers.get("If-Match", ""):
            refused.append(request.path)
            return FAILED_CONDITION
        return request.forward(s3.port)

    proxy.respond = respond
    assert finish_run(s3.uri, tmp_path) == []
    assert refused
    with take_lease(s3.uri, member="launcher") as lease:
        overtake = lambda: lease.store.write("run.json", b"newer")  # noqa: E731
        assert not lease._conditional.try_replace("run.json", b"stale", overtake)
        assert lease.store.read("run.json") == b"newer"


@pytest.mark.parametrize("response", [FAILED_CONDITION, build_error(501, "NotImplemented")], ids=["412", "501"])
def test_a_server_that_takes_no_etag_is_named_and_still_used(s3, proxy, tmp_path, response):
    proxy.respond = lambda request: response if "If-Match" in request.headers else request.forward(s3.port)
    assert ["If-Match" in each for each in finish_run(s3.uri, tmp_path)] == [True]


def test_no_key_is_written_twice_within_a_second(s3, proxy, tmp_path, monkeypatch):
    monkeypatch.setattr(pacing, "INTERVAL_SECONDS", 1.0)
    written, gaps = {}, []

    def respond(request):
        now = time.monotonic()
        response = request.forward(s3.port)
        if request.method == "PUT":
            gaps.extend([now - written[request.path]] if request.path in written else [])
            written.update({request.path: now} if response.status == 200 else {})
        return response

    proxy.respond = respond
    assert finish_run(s3.uri, tmp_path) == []
    assert len(gaps) >= 4
    assert min(gaps) >= 1


@pytest.mark.parametrize("is_lasting", [False, True])
def test_a_write_that_meets_another_processs_is_repeated_after_a_pause(s3, proxy, monkeypatch, is_lasting):
    monkeypatch.setattr("gala.storage.backend.store.RETRIES", 0)  # obstore's own come within the second
    monkeypatch.setattr(pacing, "INTERVAL_SECONDS", 0.01)
    is_free, wait = threading.Event(), pacing.wait_for_turn

    def wait_for_turn(uri):
        if uri in pacing._free_at and not is_lasting:
            is_free.set()
        wait(uri)

    monkeypatch.setattr(pacing, "wait_for_turn", wait_for_turn)
    proxy.respond = lambda request: (
        THROTTLED if request.method == "PUT" and not is_free.is_set() else request.forward(s3.port)
    )
    store = ConditionalStore(storage.open_store(s3.uri).location)
    if is_lasting:
        with pytest.raises(storage.StorageError, match="429"):
            store.try_replace("plan.json", b"{}", list)
    else:
        assert store.try_replace("plan.json", b"{}", list)
    assert sum(request.method == "PUT" for request in proxy.requests) == (4 if is_lasting else 2)
