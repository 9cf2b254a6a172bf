"""AWS profiles, private CAs, KMS keys and Google's federation, with the real libraries and loopback servers only."""

import hashlib
import json
import os
import shlex
import ssl
import sys
import time
from urllib.parse import parse_qs

import pytest
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

import certificates
import s3_server
from cloud_clients import (
    CLOSED,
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
from scripted_server import Response, build_error, serve

FUTURE = "2999-01-01T00:00:00Z"
KEYS = f"aws_access_key_id = PROFILEKEY\naws_secret_access_key = {s3_server.SECRET_KEY}\n"
ROLE = f"[profile lab]\nrole_arn = arn:aws:iam::123456789012:role/gala\nsource_profile = base\n[profile base]\n{KEYS}"
SSO = """[profile lab]
sso_session = work
sso_account_id = 123456789012
sso_role_name = gala
[sso-session work]
sso_region = eu-west-1
sso_start_url = http://127.0.0.1:1/start
"""


@pytest.fixture(autouse=True)
def laptop(tmp_path, monkeypatch):
    pretend_laptop(tmp_path, monkeypatch)
    for name in ("AWS_EC2_METADATA_DISABLED", "NO_GCE_CHECK", "AZURE_IMDS_DISABLED"):
        monkeypatch.setenv(name, "true")


@pytest.fixture
def bucket(monkeypatch):
    """A server that lists an empty bucket for every provider."""
    with serve(lambda request: EMPTY_LISTING) as server:
        for name in ("AWS_ENDPOINT_URL_S3", "GOOGLE_BASE_URL", "AZURE_STORAGE_ENDPOINT"):
            monkeypatch.setenv(name, server.url)
        yield server


@pytest.fixture
def service(monkeypatch):
    """A server for STS, SSO or Google's token exchange."""
    with serve(lambda request: Response(500)) as server:
        monkeypatch.setenv("AWS_ENDPOINT_URL", server.url)
        yield server


@pytest.fixture
def configure(tmp_path, monkeypatch):
    """A function that writes a file of ~/.aws and selects a profile."""

    def write(text, profile="lab", file="config"):
        (tmp_path / ".aws").mkdir(exist_ok=True)
        (tmp_path / ".aws" / file).write_text(text)
        if profile:
            monkeypatch.setenv("AWS_PROFILE", profile)

    return write


def reply(**fields):
    return Response(200, json.dumps(fields).encode(), "application/json")


def signer(bucket):
    """Return the key and the region of the last request's signature."""
    key, _, region, *_ = bucket.requests[-1].headers["Authorization"].partition("Credential=")[2].split("/")
    return key, region


def test_a_profile_gives_keys_and_an_endpoint_to_the_real_server(s3, configure, monkeypatch):
    endpoint = os.environ["AWS_ENDPOINT_URL"]
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_ENDPOINT_URL"):
        monkeypatch.delenv(name)
    configure(f"[profile lab]\nendpoint_url = {endpoint}\n{KEYS.replace('PROFILEKEY', s3_server.ACCESS_KEY)}")
    store = storage.open_store(s3.uri)
    store.write("a", content := os.urandom(6 * 2**20))
    assert store.read("a") == content


@pytest.mark.slow
def test_variables_come_before_the_default_profile_whose_rotated_keys_are_read_again(bucket, configure, monkeypatch):
    configure("[default]\nregion = eu-north-1\n", "")
    configure(f"[default]\n{KEYS}", "", "credentials")
    store = open_store()
    store.list()
    assert signer(bucket) == ("PROFILEKEY", "eu-north-1")
    configure(f"[default]\n{KEYS.replace('PROFILE', 'ROTATED')}", "", "credentials")
    store.list()
    assert signer(bucket) == ("ROTATEDKEY", "eu-north-1")
    use_keys(bucket.url, monkeypatch)
    monkeypatch.setenv("AWS_PROFILE", "absent")
    open_store().list()
    assert signer(bucket) == (s3_server.ACCESS_KEY, "us-east-1")


def test_a_profile_without_credentials_leaves_the_metadata_service_to_its_switch(configure, monkeypatch):
    configure("[default]\nregion = eu-north-1\n", "")
    with serve(lambda request: Response(404)) as metadata:
        use_metadata_service(metadata.url, monkeypatch)
        check_failure(open_store().list, 2, "AWS_EC2_METADATA_DISABLED forbids")
        assert metadata.requests == []
        monkeypatch.delenv("AWS_EC2_METADATA_DISABLED")
        check_failure(open_store().list, 2, "metadata service responds with 404")


@pytest.mark.slow
def test_sso_asks_for_a_login_and_then_uses_it(bucket, service, configure, tmp_path, monkeypatch, caplog):
    from botocore.tokens import SSOTokenProvider

    # botocore finds the home directory when it is imported.
    monkeypatch.setattr(SSOTokenProvider, "_SSO_TOKEN_CACHE_DIR", str(tmp_path))
    configure(SSO)
    store = open_store()
    check_failure(store.list, 2, "aws sso login --profile lab")
    login = {"accessToken": TOKEN, "expiresAt": FUTURE}
    (tmp_path / f"{hashlib.sha1(b'work').hexdigest()}.json").write_text(json.dumps(login))
    keys = {"accessKeyId": "SSOKEY", "secretAccessKey": "secret", "sessionToken": "session"}
    service.respond = lambda request: reply(roleCredentials=keys | {"expiration": int(time.time() + 3600) * 1000})
    store.list()
    open_store().list()
    assert [request.headers["x-amz-sso_bearer_token"] for request in service.requests] == [TOKEN]
    assert (signer(bucket)[0], bucket.requests[-1].headers["x-amz-security-token"]) == ("SSOKEY", "session")
    assert caplog.records == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("response", "exit_code"),
    [(Response(503), 1), (build_error(400, "Throttling"), 1), (build_error(403, "AccessDenied"), 2)],
)
def test_a_role_that_cannot_be_assumed_is_an_outage_or_a_mistake(bucket, service, configure, response, exit_code):
    configure(ROLE)
    service.respond = lambda request: response._replace(body=b"<ErrorResponse>%s</ErrorResponse>" % response.body)
    check_failure(open_store().list, exit_code, "AssumeRole for the AWS profile lab", str(response.status))
    assert bucket.requests == []


def test_an_unreachable_sts_is_an_outage(bucket, configure):
    configure(ROLE)
    check_failure(open_store().list, 1, "no response from the token service of the AWS profile lab")


def test_credentials_that_expire_are_renewed(bucket, configure, tmp_path):
    def issue(key, seconds):
        end = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + seconds))
        keys = {"Version": 1, "AccessKeyId": key, "SecretAccessKey": "secret", "Expiration": end}
        (tmp_path / "keys").write_text(json.dumps(keys))

    configure(f"[profile lab]\ncredential_process = cat {shlex.quote(str(tmp_path / 'keys'))}\n")
    store = open_store()
    for key, seconds, expected in (("FIRST", 300, "FIRST"), ("SECOND", 3600, "SECOND"), ("THIRD", 3600, "SECOND")):
        issue(key, seconds)
        store.list()
        assert signer(bucket)[0] == expected


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("[profile other]\n", "(lab) could not be found"),
        ("[profile lab\n", "Unable to parse"),
        ("[profile lab]\ncredential_process = false\n", "custom-process"),
        ("[profile lab]\ncredential_process = /absent\n", "/absent"),
        ("[profile lab]\ncredential_process = echo []\n", "AWS profile lab"),
        (f"[profile lab]\n{KEYS.replace('PROFILE', 'é')}", "non-ASCII"),
        (f"[profile lab]\nregion = eu west\n{KEYS}", "malformed endpoint_url or region"),
        (f"[profile lab]\nca_bundle = /absent\n{KEYS}", "cannot read /absent"),
        (ROLE.replace("source_profile", "mfa_serial = phone\nsource_profile"), "aws configure export-credentials"),
    ],
)
def test_a_broken_profile_is_a_mistake(bucket, configure, text, expected):
    configure(text)
    check_failure(open_store().list, 2, expected)


def test_a_missing_library_is_named(bucket, configure, monkeypatch):
    configure(f"[profile lab]\n{KEYS}")
    monkeypatch.setitem(sys.modules, "botocore", None)
    check_failure(open_store().list, 2, "botocore", "pip install")


def test_a_denial_names_the_identity_in_use(bucket, service, configure, tmp_path, monkeypatch):
    bucket.respond = lambda request: build_error(403, "AccessDenied")
    (tmp_path / "token").write_text(TOKEN)
    service.respond = lambda request: reply(AccessKeyId="A", SecretAccessKey="B", Token="C", Expiration=FUTURE)
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
    monkeypatch.setenv("AWS_CONTAINER_CREDENTIALS_FULL_URI", f"{service.url}/v1/credentials")
    monkeypatch.setenv("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", str(tmp_path / "token"))
    assert "_KEY" not in check_failure(open_store().list, 2, "access is denied", "spec.worker.serviceAccountName")
    configure(f"[profile lab]\n{KEYS}")
    assert "_KEY" not in check_failure(open_store().list, 2, "access is denied", "the AWS profile lab")


@pytest.fixture
def private_server(tmp_path):
    """A server whose certificate is from a private CA, and that CA's file."""
    folder = certificates.mount(tmp_path / "tls", certificates.Authority(is_strict=True).secret("localhost"))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(folder / "tls.crt", folder / "tls.key")
    with serve(lambda request: EMPTY_LISTING, context) as server:
        yield server, folder / "ca.crt"


def test_a_private_ca_is_trusted_once_it_is_named(private_server, monkeypatch):
    server, authority = private_server
    use_keys(server.url, monkeypatch)
    check_failure(open_store().list, 1, "not trusted", "AWS_CA_BUNDLE")
    for path, expected in ((authority.with_name("absent"), "cannot read"), (authority.with_name("tls.key"), "PEM")):
        monkeypatch.setenv("AWS_CA_BUNDLE", str(path))
        check_failure(open_store().list, 2, "AWS_CA_BUNDLE", expected)
    monkeypatch.setenv("AWS_CA_BUNDLE", str(authority))
    assert open_store().list() == {}


def test_a_role_without_permissions_is_not_blamed_on_keys(private_server, bucket, tmp_path, monkeypatch):
    sts, authority = private_server
    keys = f"<AccessKeyId>A</AccessKeyId><SecretAccessKey>B</SecretAccessKey><SessionToken>{TOKEN}</SessionToken>"
    result = f"<Credentials>{keys}<Expiration>{FUTURE}</Expiration></Credentials>"
    body = f"<R><AssumeRoleWithWebIdentityResult>{result}</AssumeRoleWithWebIdentityResult></R>"
    sts.respond = lambda request: Response(200, body.encode())
    bucket.respond = lambda request: build_error(403, "AccessDenied")
    (tmp_path / "token").write_text(TOKEN)
    monkeypatch.setenv("AWS_CA_BUNDLE", str(authority))
    monkeypatch.setenv("AWS_ENDPOINT_URL_STS", sts.url)
    monkeypatch.setenv("AWS_WEB_IDENTITY_TOKEN_FILE", str(tmp_path / "token"))
    monkeypatch.setenv("AWS_ROLE_ARN", "arn:aws:iam::1:role/gala")
    assert "_KEY" not in check_failure(open_store().list, 2, "access is denied", "the role arn:aws:iam::1:role/gala")


def test_a_kms_key_goes_with_every_kind_of_write_and_its_refusal_is_named(bucket, tmp_path, monkeypatch):
    use_keys(bucket.url, monkeypatch)
    monkeypatch.setenv("AWS_SERVER_SIDE_ENCRYPTION", "aws:kms")
    monkeypatch.setenv("AWS_SSE_KMS_KEY_ID", "alias/runs")
    result = b'<Result><UploadId>1</UploadId><ETag>"1"</ETag></Result>'
    bucket.respond = lambda request: Response(200, result, headers=(("ETag", '"1"'),))
    store = open_store()
    store.write("small", b"a")
    store.create("new", b"a")
    store.write("large", bytes(6 * 2**20))
    starts = [request.headers for request in bucket.requests if "uploadId" not in request.path]
    name = "x-amz-server-side-encryption"
    assert [(each[name], each[f"{name}-aws-kms-key-id"]) for each in starts] == [("aws:kms", "alias/runs")] * 3
    denied = build_error(403, "AccessDenied", "User: a is not authorized to perform: kms:GenerateDataKey on resource")
    for refusal in (denied, build_error(400, "KMS.NotFoundException")):
        bucket.respond = lambda request, refusal=refusal: refusal
        check_failure(lambda: open_store().write("a", b""), 2, "KMS key", "kms:Decrypt")


def test_azure_without_its_account_name_says_so(bucket, monkeypatch):
    monkeypatch.delenv("AZURE_STORAGE_ACCOUNT_NAME")
    monkeypatch.setenv("AZURE_STORAGE_TOKEN", TOKEN)
    assert "_KEY" not in check_failure(open_store("az").list, 2, "set AZURE_STORAGE_ACCOUNT_NAME")


@pytest.fixture
def federate(service, tmp_path, monkeypatch):
    """A function that writes and selects an `external_account` file, with changes."""

    def write(**changes):
        (tmp_path / "token").write_text(TOKEN)
        content = {
            "type": "external_account",
            "audience": "//iam.googleapis.com/projects/1/locations/global/workloadIdentityPools/ci/providers/github",
            "subject_token_type": "urn:ietf:params:oauth:token-type:jwt",
            "token_url": f"{service.url}/token",
            "credential_source": {"file": str(tmp_path / "token")},
        }
        (tmp_path / "google.json").write_text(json.dumps(content | changes))
        monkeypatch.setenv("GOOGLE_APPLICATION_CREDENTIALS", str(tmp_path / "google.json"))

    return write


def test_githubs_token_is_exchanged_once_for_that_of_a_service_account(bucket, private_server, federate, monkeypatch):
    service, authority = private_server
    monkeypatch.setenv("REQUESTS_CA_BUNDLE", str(authority))
    responses = {
        "/github": reply(value=TOKEN),
        "/token": reply(access_token="federated", expires_in=3600),
        "/v1/projects/-/serviceAccounts/ci@lab:generateAccessToken": reply(accessToken="account", expireTime=FUTURE),
    }
    service.respond = lambda request: responses[request.path]
    github, exchange, impersonation = (service.url + path for path in responses)
    source = {"url": github, "format": {"type": "json", "subject_token_field_name": "value"}}
    federate(credential_source=source, token_url=exchange, service_account_impersonation_url=impersonation)
    assert open_store("gs").list() == open_store("gs").list() == {}
    assert [request.path for request in service.requests] == list(responses)
    assert parse_qs(service.requests[1].body.decode())["subject_token"] == [TOKEN]
    assert [request.headers["Authorization"] for request in bucket.requests] == ["Bearer account"] * 2


@pytest.mark.slow
def test_a_service_account_is_impersonated(bucket, private_server, federate, monkeypatch):
    iam, authority = private_server
    monkeypatch.setenv("REQUESTS_CA_BUNDLE", str(authority))
    iam.respond = lambda request: reply(access_token="own", accessToken="other", expireTime=FUTURE)
    key = rsa.generate_private_key(65537, 2048).private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    source = {"type": "service_account", "client_email": "me@lab", "private_key": key.decode(), "token_uri": iam.url}
    url = f"{iam.url}/v1/projects/-/serviceAccounts/ci@lab:generateAccessToken"
    federate(type="impersonated_service_account", source_credentials=source, service_account_impersonation_url=url)
    assert open_store("gs").list() == {}
    assert bucket.requests[0].headers["Authorization"] == "Bearer other"


def test_a_workforce_login_is_renewed_when_it_expires(bucket, service, federate):
    service.respond = lambda request: reply(access_token=f"token-{len(service.requests)}", expires_in=60)
    federate(type="external_account_authorized_user", refresh_token="r", client_id="c", client_secret="s")
    store = open_store("gs")
    assert store.list() == store.list() == {}
    assert len({request.headers["Authorization"] for request in bucket.requests}) == 2


@pytest.mark.parametrize(
    ("changes", "response", "exit_code", "expected"),
    [
        ({}, build_oauth_error(400, "invalid_grant"), 2, "400 invalid_grant"),
        ({}, Response(501), 2, "501"),
        ({}, Response(507), 1, "responds with 507"),
        ({"token_url": f"{CLOSED}/token"}, None, 1, f"no response from {CLOSED}"),
        ({"credential_source": {"file": "/absent"}}, None, 2, "/absent"),
        ({"credential_source": {"file": os.devnull}}, None, 2, "google.json"),
        ({"credential_source": 1}, None, 2, "google.json: it is invalid"),
        ({"type": "impersonated_service_account"}, None, 2, "google.json: it is invalid"),
    ],
)
def test_a_failed_federation_is_an_outage_or_a_mistake(service, federate, changes, response, exit_code, expected):
    service.respond = lambda request: response
    federate(**changes)
    check_failure(open_store("gs").list, exit_code, expected)


@pytest.mark.parametrize("content", ["", "[]", "{", '{"type": "other"}'])
def test_a_file_that_is_not_googles_is_a_mistake(content, tmp_path, monkeypatch):
    (tmp_path / "google.json").write_text(content)
    monkeypatch.setenv("GOOGLE_APPLICATION_CREDENTIALS", str(tmp_path / "google.json"))
    check_failure(open_store("gs").list, 2, "GOOGLE_APPLICATION_CREDENTIALS")
