"""The temporary copies that commands read instead of a stored run."""

import hashlib
import json

import pytest

from gala import storage
from gala.errors import CheckpointError, RunError

CHECKPOINTS = [
    f"learner-0/checkpoints/step-00000000000{step}/state.{kind}" for step in (1, 2) for kind in ("json", "safetensors")
]
FINAL, BEST, BUNDLE = "final/model.safetensors", "learner-0/best/model.safetensors", "code/abc.tar.gz"


def store_run(tmp_path, *paths, state="finished", name="pole"):
    store = storage.open_store(f"file://{tmp_path}/{name}")
    for path in ("plan.json", *paths):
        store.write(path, b"{}" if path.endswith(".json") else path.encode())
    store.write("run.json", b'{"state": "%s"}' % state.encode())
    return store.uri


def list_files(folder):
    found = {path.relative_to(folder).as_posix() for path in folder.rglob("*") if path.is_file()}
    return found - {"plan.json", "run.json"}


@pytest.mark.parametrize(
    ("state", "best", "expected"),
    [("finished", False, []), ("finished", True, [BEST]), ("running", False, CHECKPOINTS[2:])],
)
def test_an_evaluation_gets_the_code_and_only_the_parameters_that_it_may_use(tmp_path, state, best, expected):
    uri = store_run(tmp_path, FINAL, BEST, BUNDLE, "learner-0/log.txt", *CHECKPOINTS, state=state)
    with storage.copy_for_evaluation(uri, best=best) as folder:
        assert (folder.name, list_files(folder)) == ("pole", {FINAL, BUNDLE, *expected})
    assert not folder.parent.exists()


def test_a_run_without_a_model_is_named_by_its_uri(tmp_path):
    uri = store_run(tmp_path, CHECKPOINTS[1], state="running")
    with pytest.raises(RunError, match=f"{uri} has nothing to evaluate"), storage.copy_for_evaluation(uri):
        pass
    with pytest.raises(storage.StorageRefusedError, match="no best model"), storage.copy_for_evaluation(uri, best=True):
        pass


def test_a_report_gets_no_parameters(tmp_path):
    wanted = {"final/card.json", "learner-0/metrics.jsonl", "learner-0/diagnostics/start-1.safetensors"}
    with storage.copy_for_report(store_run(tmp_path, FINAL, BUNDLE, *wanted, *CHECKPOINTS)) as folder:
        assert list_files(folder) == wanted


@pytest.mark.parametrize("path", [BEST, "learner-0/best"])
def test_one_model_comes_with_its_runs_code(tmp_path, path):
    with storage.copy_for_loading(f"{store_run(tmp_path, FINAL, BEST, BUNDLE)}/{path}") as model:
        assert (model.read_text(), list_files(model.parent)) == (BEST, {model.name, BUNDLE})


def test_a_run_may_be_called_best(tmp_path):
    with storage.copy_for_loading(store_run(tmp_path, FINAL, name="best")) as folder:
        assert list_files(folder) == {FINAL}


def test_a_model_that_is_not_its_cards_is_refused_or_gives_way_to_checkpoints(tmp_path, caplog):
    uri = store_run(tmp_path, FINAL, *CHECKPOINTS)
    card = {"sha256": hashlib.sha256(b"another").hexdigest()}
    storage.open_store(uri).write("final/card.json", json.dumps(card).encode())
    for suffix in ("", "/final", f"/{FINAL}"):
        with pytest.raises(CheckpointError, match=f"{uri}/{FINAL} is damaged"), storage.copy_for_loading(uri + suffix):
            pass
    storage.open_store(uri).write("run.json", b'{"state": "running"}')
    with storage.copy_for_evaluation(uri) as folder:
        assert list_files(folder) == set(CHECKPOINTS[2:])
    assert f"{uri}/{FINAL} is damaged" in caplog.text


def test_a_truncated_model_is_found_without_a_hash(tmp_path):
    uri, header = store_run(tmp_path), b'{"w": {"data_offsets": [0, 8]}}'
    whole = len(header).to_bytes(8, "little") + header + bytes(8)
    for size in (20, len(whole) - 1):
        storage.open_store(uri).write(FINAL, whole[:size])
        with pytest.raises(CheckpointError, match=f"{uri}/{FINAL} is damaged: it is truncated at {size}"):
            storage.download_model(uri, tmp_path)
    storage.open_store(uri).write(FINAL, whole)
    assert storage.download_model(uri, tmp_path).read_bytes() == whole
