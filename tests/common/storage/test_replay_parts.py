"""The parts of replay buffers in a stored run."""

import functools
import shutil

import pytest

from gala import storage
from gala.errors import SupersededError
from gala.formats import replay_files
from replay_parts import read_parts, write_part
from stored_runs import list_run_files, mirror_of, read_run_file, store_folder, take_lease, write_checkpoint


@pytest.fixture
def uri(tmp_path):
    return f"file://{tmp_path}/stored/pole"


def test_a_part_is_uploaded_once_and_downloaded_once_whatever_restarts(s3, tmp_path, monkeypatch):
    folder, moved = tmp_path / "volume", []

    def count(store, original, key, *arguments):
        moved.extend([original.__name__] if "/replay/" in key else [])
        return original(store, key, *arguments)

    for method in (storage.Store.upload_open, storage.Store.download):
        monkeypatch.setattr(storage.Store, method.__name__, functools.partialmethod(count, method))
    for pod in range(3):
        with take_lease(s3.uri) as lease:
            storage.restore(lease, folder, prefix="learner-0")
            write_part(folder, 10 * pod)
            store_folder(lease, folder, finish=True)
    with take_lease(s3.uri) as lease:
        for _ in range(2):
            storage.restore(lease, tmp_path / "new", prefix="learner-0")
        store_folder(lease, tmp_path / "new", finish=True)
    assert read_parts(tmp_path / "new") == read_parts(folder)
    assert moved == ["upload_open"] * 3 + ["download"] * 3
    assert not lease.store.list("learner-0/replay")  # copies at their own paths would double the buffer


def test_only_parts_that_each_learners_buffer_has_replaced_are_deleted(uri, tmp_path):
    run = tmp_path / "run"
    other = write_part(run / "learner-1", 0)
    paths = [write_part(run / "learner-0", first) for first in (0, 10, 20, 30)]
    with take_lease(uri, member="launcher") as lease:
        store_folder(lease, run, prefix="", buffer_steps=20)
        assert len(list_run_files(lease.store)) == 5  # the learner keeps older ones in place of a damaged one
        (run / "learner-0" / paths[0]).unlink()
        store_folder(lease, run, prefix="", buffer_steps=20)
        assert len(list_run_files(lease.store)) == 4
        shutil.rmtree(run)
        store_folder(lease, run, prefix="", buffer_steps=20)
        assert list_run_files(lease.store) == [*(f"learner-0/{each}" for each in paths[2:]), f"learner-1/{other}"]
        assert len(lease.store.list(".gala/files")) == 3


def test_a_part_that_has_been_cut_short_is_repaired_from_the_storage(uri, tmp_path):
    path = write_part(folder := tmp_path / "volume", 0, content=b"whole")
    with take_lease(uri) as lease:
        store_folder(lease, folder)
        (folder / path).write_bytes(b"wh")
        store_folder(lease, folder)
        assert storage.restore(lease, folder, prefix="learner-0") == [path]
    assert read_parts(folder) == {path: b"whole"}


def test_a_superseded_process_neither_adds_nor_deletes_a_part(uri, tmp_path):
    path = write_part(folder := tmp_path / "old", 0)
    with take_lease(uri, incarnation=1) as old, mirror_of(old, folder, buffer_steps=10) as mirror:
        assert mirror.flush()
        with take_lease(uri, incarnation=2) as new:
            write_part(folder, 10)
            (folder / path).unlink()
            with pytest.raises(SupersededError):
                mirror.flush()
            assert list_run_files(new.store) == [f"learner-0/{path}"]
            assert read_run_file(new.store, f"learner-0/{path}") == b"steps"


def test_readers_get_the_buffer_only_if_they_ask_for_it(uri, tmp_path):
    path = "learner-0/" + write_part(folder := tmp_path / "volume", 0)
    write_checkpoint(folder, 10)
    with take_lease(uri) as lease:
        store_folder(lease, folder)
        lease.replace("plan.json", b"{}")
    assert path not in storage.download_run(uri, tmp_path / "fetched", checkpoints="all")
    for copy in (storage.copy_for_report, storage.copy_for_evaluation):
        with copy(uri) as run:
            assert not (run / path).exists()
    assert storage.download_run(uri, tmp_path / "asked", include=replay_files.is_part) == [path]
    assert read_parts(tmp_path / "asked/learner-0") == read_parts(folder)
