"""Set-up and checks for tests of the clouds' real clients against servers on the loopback interface."""

import json
import uuid

import pytest

import s3_server
from gala import storage
from gala.storage.backend import credentials
from gala.storage.backend import store as store_module
from scripted_server import Response

CLOSED = "http://127.0.0.1:1"
EMPTY_LISTING = Response(200, b"<ListBucketResult></ListBucketResult>")
TOKEN = "secret-identity-token"


def pretend_laptop(tmp_path, monkeypatch):
    """A machine outside any cloud, whose clients look for credentials and buckets at a closed port."""
    for name in ("AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr(credentials, "FIRMWARE", tmp_path)
    monkeypatch.setattr(store_module, "CREDENTIALS_SECONDS", 0)
    monkeypatch.setattr(store_module, "RETRIES", 0)
    # Should a later client ignore one of these settings, its request goes to the closed port as its proxy.
    for name, value in {"HTTP_PROXY": CLOSED, "HTTPS_PROXY": CLOSED, "NO_PROXY": "127.0.0.1,localhost"}.items():
        monkeypatch.setenv(name, value)
        monkeypatch.setenv(name.lower(), value)
    for name in ("AWS_ENDPOINT_URL", "GOOGLE_BASE_URL", "AZURE_STORAGE_ENDPOINT"):
        monkeypatch.setenv(name, CLOSED)
    monkeypatch.setenv("AWS_EC2_METADATA_SERVICE_ENDPOINT", CLOSED)
    monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_NAME", "account")
    use_metadata_service(CLOSED, monkeypatch)
    for name in ("AWS_EC2_METADATA_DISABLED", "NO_GCE_CHECK", "AZURE_IMDS_DISABLED"):
        monkeypatch.delenv(name)


def use_metadata_service(url, monkeypatch):
    monkeypatch.setenv("AWS_METADATA_ENDPOINT", url)
    for name in ("GCE_METADATA_HOST", "GCE_METADATA_IP"):  # the client falls back from the first to the second
        monkeypatch.setenv(name, url.removeprefix("http://"))
    for name in ("AZURE_MSI_ENDPOINT", "IDENTITY_ENDPOINT"):
        monkeypatch.setenv(name, f"{url}/metadata/identity/oauth2/token")


def use_keys(url, monkeypatch):
    for name, value in s3_server.build_environment(url).items():
        monkeypatch.setenv(name, value)


def open_store(scheme="s3"):
    return storage.open_store(f"{scheme}://bucket/{uuid.uuid4().hex}")


def check_failure(request, exit_code, *parts):
    with pytest.raises((storage.StorageError, storage.StorageRefusedError)) as caught:
        request()
    message = str(caught.value)
    assert caught.value.exit_code == exit_code, message
    assert all(part in message for part in parts), message
    assert not any(part in message for part in ("\n", TOKEN, s3_server.SECRET_KEY))
    return message


def build_oauth_error(status, code):
    return Response(status, json.dumps({"error": code, "error_description": TOKEN}).encode())
