"""Outages and mistakes, as the real client reports them. Every server that it may ask is on the loopback interface."""

import json
import ssl

import pytest

import certificates
import s3_server
from cloud_clients import (
    EMPTY_LISTING,
    TOKEN,
    build_oauth_error,
    check_failure,
    open_store,
    pretend_laptop,
    use_keys,
    use_metadata_service,
)
from gala import storage
from gala.storage.backend import errors
from gala.storage.backend import store as store_module
from scripted_server import Response, build_error, serve


@pytest.fixture(autouse=True)
def laptop(tmp_path, monkeypatch):
    pretend_laptop(tmp_path, monkeypatch)


@pytest.mark.parametrize(
    ("scheme", "response", "exit_code"),
    [
        *((scheme, Response(status), 1) for scheme in ("s3", "gs", "az") for status in (429, 500, 503)),
        ("s3", Response(404), 2),
        ("gs", Response(403), 2),
        ("gs", Response(404), 2),
        ("az", build_oauth_error(400, "invalid_request"), 2),
    ],
)
def test_a_metadata_service_that_responds(scheme, response, exit_code, monkeypatch):
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
    with serve(lambda request: response) as service:
        use_metadata_service(service.url, monkeypatch)
        store = open_store(scheme)
        for request in (store.list, lambda: store.read("a"), lambda: store.delete("a")):
            check_failure(request, exit_code, f"metadata service responds with {response.status}", "secretName")


@pytest.mark.parametrize("scheme", ["s3", "gs", "az"])
def test_a_silent_metadata_service_is_a_mistake_on_a_laptop_and_an_outage_in_a_pod(scheme, monkeypatch):
    check_failure(open_store(scheme).list, 2, "there are no credentials", "secretName")
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
    check_failure(open_store(scheme).list, 1, "metadata service does not respond", "secretName")


def test_a_silent_metadata_service_is_an_outage_only_on_its_own_cloud(tmp_path):
    (tmp_path / "product_name").write_text("Google Compute Engine\n")
    check_failure(open_store("gs").list, 1, "does not respond")
    check_failure(open_store("s3").list, 2, "there are no credentials")


def test_a_first_request_waits_for_a_metadata_service_that_is_starting(monkeypatch, caplog):
    monkeypatch.setattr(store_module, "CREDENTIALS_SECONDS", 3600)
    monkeypatch.setattr(errors, "backoff_seconds", lambda failures: 0)
    responses = [Response(503)] * 6 + [Response(200, json.dumps({"access_token": TOKEN, "expires_in": 3600}).encode())]
    with serve(lambda request: responses.pop(0)) as service, serve(lambda request: EMPTY_LISTING) as bucket:
        use_metadata_service(service.url, monkeypatch)
        monkeypatch.setenv("GOOGLE_BASE_URL", bucket.url)
        assert open_store("gs").list() == {}
    assert [request.headers["Authorization"] for request in bucket.requests] == [f"Bearer {TOKEN}"]
    assert ["responds with 503" in line for line in caplog.messages] == [True]


@pytest.fixture
def token_file(tmp_path):
    (tmp_path / "token").write_text(TOKEN)
    return str(tmp_path / "token")


@pytest.fixture
def token_service(tmp_path, monkeypatch):
    """A server with TLS, which the client requires for STS and Entra ID."""
    folder = certificates.mount(tmp_path / "tls", certificates.Authority().secret("localhost"))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(folder / "tls.crt", folder / "tls.key")
    monkeypatch.setenv("SSL_CERT_FILE", str(folder / "ca.crt"))
    with serve(lambda request: Response(500), context) as service:
        yield service


@pytest.mark.parametrize(
    ("response", "exit_code"),
    [
        (build_error(400, "Throttling"), 1),
        (build_error(400, "IDPCommunicationError"), 1),
        (build_error(400, "ExpiredTokenException"), 1),
        (build_error(400, "SomethingNew"), 1),
        (build_error(403, "RequestLimitExceeded"), 1),
        (build_error(400, "InvalidIdentityToken", "Couldn't retrieve verification key from your identity provider"), 1),
        (Response(503), 1),
        (build_error(400, "InvalidIdentityToken", f"No OpenIDConnect provider found for {TOKEN}"), 2),
        (build_error(400, "ValidationError"), 2),
        (build_error(403, "AccessDenied"), 2),
    ],
)
def test_sts(response, exit_code, token_service, token_file, monkeypatch):
    monkeypatch.setenv("AWS_ENDPOINT_URL_STS", token_service.url)
    monkeypatch.setenv("AWS_WEB_IDENTITY_TOKEN_FILE", token_file)
    monkeypatch.setenv("AWS_ROLE_ARN", "arn:aws:iam::1:role/gala")
    token_service.respond = lambda request: response
    check_failure(open_store().list, exit_code, "STS", str(response.status), *["role/gala"] * (exit_code == 2))


@pytest.mark.parametrize(("code", "exit_code"), [("temporarily_unavailable", 1), ("unauthorized_client", 2)])
def test_entra_id(code, exit_code, token_service, token_file, monkeypatch):
    monkeypatch.setenv("AZURE_AUTHORITY_HOST", token_service.url)
    monkeypatch.setenv("AZURE_FEDERATED_TOKEN_FILE", token_file)
    for name in ("AZURE_CLIENT_ID", "AZURE_TENANT_ID"):
        monkeypatch.setenv(name, "gala")
    token_service.respond = lambda request: build_oauth_error(400, code)
    check_failure(open_store("az").list, exit_code, token_service.url, code)


@pytest.mark.parametrize(("code", "exit_code"), [("ThrottlingException", 1), ("AccessDeniedException", 2)])
def test_the_pod_identity_agent(code, exit_code, token_file, monkeypatch):
    with serve(lambda request: Response(400, f"({code}): unable to fetch credentials".encode())) as agent:
        monkeypatch.setenv("AWS_CONTAINER_CREDENTIALS_FULL_URI", f"{agent.url}/v1/credentials")
        monkeypatch.setenv("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", token_file)
        check_failure(open_store().list, exit_code, agent.url, code)
        monkeypatch.setenv("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", f"{token_file}-absent")
        check_failure(open_store().list, 2, "token-absent")


@pytest.mark.parametrize(
    ("response", "exit_code"),
    [
        *((Response(status), 1) for status in (408, 429, 500, 502, 503, 504)),
        (build_error(400, "RequestTimeout"), 1),
        (build_error(403, "RequestThrottled"), 1),
        (build_error(400, "InvalidBucketName"), 2),
        (build_error(403, "InvalidAccessKeyId", s3_server.SECRET_KEY), 2),
        (Response(501), 2),
    ],
)
def test_the_storage(response, exit_code, monkeypatch):
    with serve(lambda request: response) as server:
        use_keys(server.url, monkeypatch)
        check_failure(open_store().list, exit_code, str(response.status))


@pytest.mark.parametrize(
    "refusal", [build_error(403, "AccessDenied"), build_error(400, "ExpiredToken"), build_error(404, "NoSuchBucket")]
)
def test_what_has_worked_once_is_never_refused_for_good(refusal, monkeypatch):
    with serve(lambda request: refusal) as server:
        use_keys(server.url, monkeypatch)
        store = open_store()
        message = check_failure(store.list, 2)
        server.respond = lambda request: EMPTY_LISTING
        store.list()
        server.respond = lambda request: refusal
        assert check_failure(store.list, 1) == check_failure(storage.open_store(store.uri).list, 1) == message
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", "ANOTHERKEY")
        check_failure(storage.open_store(store.uri).list, 2)


@pytest.mark.parametrize(
    ("scheme", "response"),
    [
        ("s3", build_error(403, "RequestTimeTooSkewed")),
        ("s3", build_error(403, "SignatureDoesNotMatch", "Signature expired: 20260101T000000Z is now earlier than")),
        ("az", build_error(403, "AuthenticationFailed", "Request date header too old: 'Fri, 31 Jan 2020'")),
    ],
)
def test_a_wrong_clock_is_not_blamed_on_the_keys(scheme, response, monkeypatch):
    with serve(lambda request: response) as server:
        use_keys(server.url, monkeypatch)
        monkeypatch.setenv("AZURE_STORAGE_ENDPOINT", server.url)
        monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_KEY", "a2V5cw==")
        store = open_store(scheme)
        for request in (store.list, lambda: store.read("a"), lambda: store.stat("a"), lambda: store.delete("a")):
            assert "_KEY" not in check_failure(request, 2, "this machine's clock is wrong")
        monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
        check_failure(store.list, 1, "this machine's clock is wrong")


@pytest.mark.parametrize(("status", "error"), [(403, storage.DeleteDeniedError), (503, storage.StorageError)])
def test_a_deletion_on_azure_has_the_status_of_its_part_of_the_batch(status, error, monkeypatch):
    part = f"Content-Type: application/http\r\nContent-ID: 0\r\n\r\nHTTP/1.1 {status} No\r\n\r\n"
    batch = Response(202, f"--b\r\n{part}\r\n--b--\r\n".encode(), "multipart/mixed; boundary=b")
    with serve(lambda request: batch) as server:
        monkeypatch.setenv("AZURE_STORAGE_ENDPOINT", server.url)
        monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_KEY", "a2V5cw==")
        with pytest.raises(storage.StorageError, match=str(status)) as caught:
            open_store("az").delete("a")
    assert (type(caught.value), "unreachable" in str(caught.value)) == (error, False)
