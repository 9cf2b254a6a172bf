"""`Store` on a folder, on a real S3 server and on Azurite."""

import os
from concurrent.futures import ThreadPoolExecutor

import pytest

import s3_server
from gala import storage
from gala.storage.backend import credentials
from gala.storage.backend.store import PART_BYTES
from gala.storage.backend.uri import parse_uri


@pytest.fixture(params=["file", *(pytest.param(scheme, marks=pytest.mark.conda) for scheme in ("s3", "az"))])
def store(request, tmp_path):
    base = f"file://{tmp_path}"
    if request.param != "file":
        base = request.getfixturevalue("s3").uri if request.param == "s3" else request.getfixturevalue("azure_uri")
    return storage.open_store(f"{base}/my runs/50%é/")


def test_files_are_written_listed_read_and_deleted(store, tmp_path):
    assert (store.list(), store.read("a/b"), store.size("a/b")) == ({}, None, None)
    assert not store.download("a/b", tmp_path / "missing" / "b")
    store.write("a/b", b"12345")
    store.write("ab", b"")

    assert {path: file.size for path, file in store.list().items()} == {"a/b": 5, "ab": 0}
    assert list(store.list("a")) == ["a/b"]
    assert (store.read("a/b"), store.read("a/b", offset=3), store.read("ab")) == (b"12345", b"45", b"")

    store.delete("a/b")
    store.delete("a/b")
    assert list(store.list()) == ["ab"]


def test_a_large_file_travels_in_parts(store, tmp_path):
    content = os.urandom(2 * PART_BYTES + 17)
    (tmp_path / "up").write_bytes(content)
    store.upload("large", tmp_path / "up")
    assert store.download("large", tmp_path / "new" / "down")
    assert (tmp_path / "new" / "down").read_bytes() == content


def test_one_of_two_conditional_writes_wins(store):
    with ThreadPoolExecutor(2) as pool:  # SeaweedFS makes each further contender wait two seconds more
        won = list(pool.map(lambda number: store.create("claim", bytes([number])), range(2)))
    assert not store.create("claim", b"late")
    assert won.count(True) == 1
    assert store.read("claim") == bytes([won.index(True)])


@pytest.mark.parametrize(
    ("name", "value", "expected"),
    [
        ("AWS_SECRET_ACCESS_KEY", "wrong-secret", "access is denied"),
        ("AWS_ACCESS_KEY_ID", "WRONGKEY", "access is denied"),
        ("AWS_ACCESS_KEY_ID", s3_server.ACCESS_KEY + "\n", "line break"),
        ("AWS_ENDPOINT_URL", "127.0.0.1:1", "must begin with http"),
    ],
)
def test_wrong_settings_are_refused_in_one_line_without_credentials(s3, monkeypatch, name, value, expected):
    monkeypatch.setenv(name, value)
    store = storage.open_store(s3.uri)
    for request in (store.list, lambda: store.write("a", b""), lambda: store.read("a")):
        with pytest.raises(storage.StorageRefusedError, match=expected) as caught:
            request()
        message = str(caught.value)
        assert s3.uri in message
        assert name in message
        assert not any(part in message for part in ("\n", value.strip(), s3_server.SECRET_KEY, s3_server.ACCESS_KEY))


def test_empty_variables_count_as_unset(s3, monkeypatch):
    for name in ("AWS_SESSION_TOKEN", "AWS_ENDPOINT_URL_S3"):
        monkeypatch.setenv(name, "")
    assert storage.open_store(s3.uri).list() == {}


def test_a_wrong_azure_key_is_named(azure_uri, monkeypatch):
    monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_KEY", "d3Jvbmc=")
    with pytest.raises(storage.StorageRefusedError, match=r"access is denied.*AZURE_STORAGE_ACCOUNT_KEY"):
        storage.open_store(azure_uri).list()


def test_a_missing_bucket_is_not_a_missing_file(bucket_uri):
    store = storage.open_store(f"{bucket_uri[:2]}://absent/runs")
    for request in (store.list, lambda: store.read("a")):
        with pytest.raises(storage.StorageRefusedError, match="bucket absent does not exist"):
            request()


def test_a_closed_port_is_an_outage(monkeypatch):
    for name, value in s3_server.build_environment("http://127.0.0.1:1").items():
        monkeypatch.setenv(name, value)
    with pytest.raises(storage.StorageError, match=r"no response from http://127\.0\.0\.1:1"):
        storage.open_store("s3://bucket/runs").list()


@pytest.mark.parametrize(
    ("scheme", "switch"), [("s3", "AWS_EC2_METADATA_DISABLED"), ("gs", "NO_GCE_CHECK"), ("az", "AZURE_IMDS_DISABLED")]
)
def test_without_credentials_a_switched_off_metadata_service_is_refused(scheme, switch, monkeypatch, tmp_path):
    monkeypatch.setenv("HOME", str(tmp_path))
    with pytest.raises(storage.StorageRefusedError, match=f"no credentials.*{switch}.*secretName"):
        credentials.check_credentials(parse_uri(f"{scheme}://bucket"))


@pytest.mark.parametrize(
    "uri",
    ["s3://key:hunter2@bucket/a", "s3://bucket/a?sig=hunter2", "ftp://hunter2/a", "file://hunter2", "s3://b/../a"],
)
def test_an_invalid_uri_is_refused_without_being_quoted(uri):
    with pytest.raises(storage.StorageRefusedError, match="must be s3://") as caught:
        storage.open_store(uri)
    assert "hunter2" not in str(caught.value)


def test_a_file_in_the_way_of_a_folder_is_refused(tmp_path):
    (tmp_path / "file").touch()
    with pytest.raises(storage.StorageRefusedError, match="Not a directory"):
        storage.open_store(f"file://{tmp_path}/file/run").write("a", b"")
