"""The check at a writer's start, on a real S3 server behind a proxy that takes abilities away."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from gala import spec, storage
from gala.storage.backend.probe import probe
from scripted_server import Response, build_error, serve
from user_project import build_document

pytestmark = pytest.mark.conda

DENIED = build_error(403, "AccessDenied")


@pytest.fixture
def proxy(s3, monkeypatch):
    """A proxy whose `fault` may replace the response to a request."""
    with serve(lambda request: server.fault(request) or request.forward(s3.port)) as server:
        server.fault = lambda request: None
        monkeypatch.setenv("AWS_ENDPOINT_URL", server.url)
        yield server


@pytest.fixture
def store(s3, proxy):
    return storage.open_store(s3.uri)


def acquire(store, report):
    run = spec.parse(build_document())
    return storage.acquire(store, name="maze", spec=run.spec, uid="u", writer="w", member="launcher", report=report)


def test_processes_that_start_together_make_nine_requests_each_and_leave_nothing(store, proxy):
    said = []
    with ThreadPoolExecutor(4) as pool:  # a process and its replacement have the same name
        list(pool.map(lambda number: probe(store, f"learner-{number % 2}", said.append), range(4)))
    assert len(proxy.requests) == 4 * 9
    assert (said, store.list()) == ([], {})


@pytest.mark.parametrize(
    ("is_hit", "response", "expected"),
    [
        (lambda request: "list-type" in request.path, DENIED, "cannot list files.*403 AccessDenied"),
        (lambda request: request.method == "PUT", DENIED, "cannot write files.*403 AccessDenied"),
        (lambda request: request.method == "GET" and "?" not in request.path, DENIED, "cannot read files"),
        (lambda request: "If-None-Match" in request.headers, Response(501), "lacks conditional writes.*refuses"),
        (
            lambda request: "If-None-Match" in request.headers,
            Response(200, headers=(("ETag", '"1"'),)),
            "lacks conditional writes.*ignores",
        ),
    ],
    ids=["list", "write", "read", "conditions-refused", "conditions-ignored"],
)
def test_a_writer_is_refused_with_what_is_missing_before_it_claims_the_run(store, proxy, is_hit, response, expected):
    proxy.fault = lambda request: is_hit(request) and response
    with pytest.raises(storage.StorageRefusedError, match=expected):
        acquire(store, [].append)
    proxy.fault = lambda request: None
    assert store.list() == {}


def test_credentials_that_can_only_add_files_are_refused(store, proxy):
    def deny_replacing(request):
        plain_writes = [each for each in proxy.requests if each.method == "PUT" and "If-None-Match" not in each.headers]
        return (request.method == "DELETE" or request in plain_writes[1:]) and DENIED

    proxy.fault = deny_replacing
    with pytest.raises(storage.StorageRefusedError, match=r"cannot replace files.*permission to delete"):
        probe(store, "launcher", [].append)


@pytest.mark.parametrize("response", [DENIED, Response(501), Response(405)])
def test_without_deleting_a_writer_is_warned_and_leaves_one_file_however_often_it_starts(store, proxy, response):
    proxy.fault = lambda request: request.method == "DELETE" and response
    said = []
    for _ in range(2):
        probe(store, "launcher", said.append)
    [left] = store.list()
    acquire(store, said.append).release()
    assert ["cannot be deleted, so every checkpoint stays" in line for line in said] == [True] * 3
    with pytest.raises(storage.DeleteDeniedError, match=f"cannot delete files.*{response.status}"):
        store.delete(left)


@pytest.mark.parametrize("method", ["DELETE", "PUT"])
def test_an_outage_is_not_taken_for_a_missing_ability(store, proxy, method):
    proxy.fault = lambda request: (
        request.method == method and (method == "DELETE" or "If-None-Match" in request.headers) and Response(503)
    )
    with pytest.raises(storage.StorageError, match="is failing"):
        probe(store, "launcher", pytest.fail)
    assert store.list() == {}


def test_after_the_probe_no_denial_is_final(store, proxy):
    probe(store, "launcher", pytest.fail)
    proxy.fault = lambda request: DENIED
    for request in (store.list, lambda: store.stat("a"), lambda: store.write("a", b""), lambda: store.create("a", b"")):
        with pytest.raises(storage.StorageError, match="access is denied"):
            request()
