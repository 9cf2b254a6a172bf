"""Mirroring a folder, and restoring and downloading what was mirrored."""

import functools
import shutil

import pytest

from gala import storage
from gala.errors import SupersededError
from gala.storage.format import layout, versions
from gala.storage.writer import writing
from stored_runs import list_run_files, mirror_of, read_run_file, store_folder, take_lease, wait_for, write_checkpoint


@pytest.fixture
def uri(tmp_path):
    return f"file://{tmp_path}/stored/pole"


@pytest.fixture
def lease(uri):
    with take_lease(uri, member="launcher") as lease:
        yield lease


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "local").mkdir()
    return tmp_path / "local"


def stored_steps(store):
    groups = layout.group_checkpoints(list_run_files(store))
    return [layout.checkpoint_steps(each) for each in groups.get("learner-0/checkpoints", [])]


def record_changes(lease, monkeypatch, observe):
    """Return a list that gets `observe(path)` after each upload and deletion of a run's file."""
    seen = []

    def call(original, path, *arguments):
        original(path, *arguments)
        if layout.is_run_file(path := versions.parse_piece(path, 0)[0]):
            seen.append(observe(path))

    for owner, name in ((lease.store, "write"), (lease.store, "delete"), (lease, "replace")):
        monkeypatch.setattr(owner, name, functools.partial(call, getattr(owner, name)))
    return seen


def test_records_follow_what_they_describe_and_temporary_files_stay(lease, folder, monkeypatch):
    write_checkpoint(folder / "learner-0", 5)
    (folder / "final").mkdir()
    for name in ("run.json", "final/card.json", "final/model.safetensors", "launcher.lock", ".plan.json.7.partial"):
        (folder / name).touch()
    order = record_changes(lease, monkeypatch, lambda path: path.rpartition("/")[2])
    store_folder(lease, folder, prefix="")
    assert order == ["state.safetensors", "state.json", "model.safetensors", "card.json", "run.json"]


def test_keep_holds_across_processes_and_a_lost_folder_deletes_nothing(lease, folder):
    lease.store.write("learner-0/checkpoints/step-000000000003/state.safetensors", b"of a killed upload")
    for steps in (1, 2, 4):
        write_checkpoint(folder, steps)
        store_folder(lease, folder)
        shutil.rmtree(folder)
    with mirror_of(lease, folder) as mirror:
        assert mirror.flush()
    assert stored_steps(lease.store) == [4, 2]
    assert len(list_run_files(lease.store)) == 4


def test_a_step_that_is_saved_again_is_never_without_a_complete_checkpoint(lease, folder, monkeypatch, tmp_path):
    def count_intact():
        return len(storage.download_run(lease.store.uri, tmp_path / "copy", checkpoints="all"))

    with mirror_of(lease, folder, keep=1) as mirror:
        write_checkpoint(folder, 5, b"old")
        assert mirror.flush()
        steps = record_changes(lease, monkeypatch, lambda _: count_intact())
        write_checkpoint(folder, 5, b"new")
        assert mirror.flush()
    assert steps
    assert all(steps)
    assert len(list_run_files(lease.store)) == 2
    assert read_run_file(lease.store, "learner-0/checkpoints/step-000000000005/state.safetensors") == b"new"


def test_a_growing_file_waits_for_its_interval_and_is_stored_in_whole_lines(lease, folder):
    metrics = folder / "metrics.jsonl"
    metrics.write_bytes(b"1\n" * 5000 + b"2")
    with mirror_of(lease, folder, intervals=storage.MirrorIntervals(scan=0.01, growing=3600)) as mirror:
        assert mirror.flush()
        with metrics.open("ab") as file:
            file.write(b"2\n")
        (folder / "other").touch()
        wait_for(lambda: "learner-0/other" in list_run_files(lease.store))
        stored = read_run_file(lease.store, "learner-0/metrics.jsonl")
        assert (len(stored), mirror.status().pending_bytes) == (10_000, 3)
        assert mirror.flush()
    assert read_run_file(lease.store, "learner-0/metrics.jsonl") == metrics.read_bytes()


def test_a_byte_is_uploaded_twice_at_most_across_resumes_and_once_more_at_the_end(bucket_uri, tmp_path, monkeypatch):
    monkeypatch.setattr(writing, "MAX_LOOSE_SEGMENTS", 4)
    path, sent, put = "learner-0/metrics.jsonl", [], storage.Store.write
    history = b"of an earlier release\n" * 1000
    take_lease(bucket_uri).release()
    storage.open_store(bucket_uri).write(path, history)

    def count(store, key, content):
        sent.append(len(content))
        put(store, key, content)

    monkeypatch.setattr(storage.Store, "write", count)
    for pod in range(3):
        with take_lease(bucket_uri) as lease, mirror_of(lease, tmp_path / str(pod)) as mirror:
            storage.restore(lease, tmp_path / str(pod), prefix="learner-0")
            for line in range(3):
                history += (record := b"%99d\n" % (10 * pod + line))
                with (tmp_path / str(pod) / "metrics.jsonl").open("ab") as file:
                    file.write(record)
                assert mirror.flush()
    assert 900 < sum(sent) < 1800
    stored = storage.RunFiles(lease.store)
    assert (stored.read(path), stored.read(path, 21_950, 22_450)) == (history, history[21_950:22_450])
    assert len(lease.store.list(versions.VERSIONS)) == 3  # two merged segments, and a loose one
    with take_lease(bucket_uri, member="results") as lease:
        storage.copy_to_own_paths(lease, keep=1)
    assert lease.store.read(path) == read_run_file(lease.store, path) == history


def test_copies_are_renewed_only_when_outdated_and_go_with_their_checkpoints(lease, folder, monkeypatch):
    def store(**options):
        copied.clear()
        store_folder(lease, folder, **options)
        return sorted(lease.store.list("learner-0"))

    copied, replace = [], lease.replace
    monkeypatch.setattr(lease, "replace", lambda path, content: copied.append(path) or replace(path, content))
    first, second, third = (layout.files_of(f"learner-0/checkpoints/step-{steps:012d}") for steps in (1, 2, 3))
    others = ["learner-0/metrics.jsonl", "learner-0/log.txt"]
    for steps in (1, 2):
        write_checkpoint(folder, steps, b"old")
    (folder / "metrics.jsonl").write_bytes(b"a\n")
    (folder / "log.txt").touch()
    assert store() == []
    assert store(finish=True) == sorted(copied)
    assert copied == second + others + first
    assert (store(finish=True), copied) == (sorted(first + second + others), [])

    write_checkpoint(folder, 2, b"new")
    store(finish=True)
    assert (copied, lease.store.read(second[0])) == (second, b"new")
    write_checkpoint(folder, 3)
    assert (store(), stored_steps(lease.store)) == (sorted(second + others), [3, 2])
    assert store(finish=True) == sorted(second + third + others)


def test_a_temporary_folder_that_cannot_be_used_costs_only_the_copies(lease, folder, monkeypatch, caplog):
    monkeypatch.setattr("tempfile.tempdir", str(folder / "missing"))
    write_checkpoint(folder, 1)
    store_folder(lease, folder, finish=True)
    assert (stored_steps(lease.store), lease.store.list("learner-0")) == ([1], {})
    assert "gala fetch" in caplog.text


def test_a_reader_follows_a_merge_of_the_segments_that_it_has_listed(lease, folder, monkeypatch):
    monkeypatch.setattr(writing, "MAX_LOOSE_SEGMENTS", 2)
    (folder / "log.txt").write_bytes(b"a\n")
    store_folder(lease, folder)
    listed = storage.RunFiles(lease.store)
    (folder / "log.txt").write_bytes(b"a\nb\n")
    store_folder(lease, folder)
    assert listed.read("learner-0/log.txt") == b"a\nb\n"


def test_a_lost_segment_is_reported_costs_only_its_lines_and_is_stored_again(lease, folder, tmp_path, caplog):
    for content in (b"a\n", b"a\nb\n", b"a\nb\nc\n"):
        (folder / "log.txt").write_bytes(content)
        store_folder(lease, folder)
    lease.store.delete(sorted(lease.store.list(versions.VERSIONS))[1])
    storage.download_run(lease.store.uri, tmp_path / "copy")
    assert (tmp_path / "copy/learner-0/log.txt").read_bytes() == b"a\n \nc\n"
    assert f"{lease.store.uri}/learner-0/log.txt is damaged" in caplog.text
    store_folder(lease, folder)
    assert read_run_file(lease.store, "learner-0/log.txt") == content


def test_without_deletions_everything_is_stored_and_the_next_writer_need_not_wait(bucket_uri, folder, monkeypatch):
    denied, warnings = [], []

    def deny(store, path):
        denied.append(path)
        raise storage.DeleteDeniedError("denied")

    monkeypatch.setattr(storage.Store, "delete", deny)
    (folder / "final").mkdir()
    with (
        take_lease(bucket_uri, member="launcher") as lease,
        mirror_of(lease, folder, prefix="", keep=1, report=warnings.append) as mirror,
    ):
        for steps in (1, 2, 3):
            write_checkpoint(folder / "learner-0", steps)
            (folder / "final/card.json").write_text(str(steps))
            assert mirror.flush()
        assert mirror.status().to_json() == {"healthy": True, "message": "", "pendingBytes": 0}
    assert sum("checkpoints" in path for path in denied) == len(warnings) == 1
    assert "cannot be deleted" in warnings[0]
    assert (stored_steps(lease.store), lease.store.read("final/card.json")) == ([3, 2, 1], b"3")
    notes = []
    take_lease(bucket_uri, "second", report=notes.append).release()
    assert not any("waiting" in note for note in notes)


def test_a_damaged_checkpoint_gives_way_to_an_older_one_and_never_replaces_a_local_one(lease, uri, folder, tmp_path):
    for steps in (1, 2):
        write_checkpoint(folder, steps)
    store_folder(lease, folder)
    newest = "learner-0/checkpoints/step-000000000002"
    lease.store.write(storage.RunFiles(lease.store).files[f"{newest}/state.safetensors"].pieces[0].key, b"ten")
    warnings = []
    copied = storage.download_run(uri, tmp_path / "copy", checkpoints="newest", report=warnings.append)
    assert {layout.checkpoint_of(path) for path in copied} == {"learner-0/checkpoints/step-000000000001"}
    storage.restore(lease, folder, prefix="learner-0", report=warnings.append)
    assert [f"{uri}/{newest} is damaged" in each for each in warnings] == [True, True]
    store_folder(lease, folder)
    assert read_run_file(lease.store, f"{newest}/state.safetensors") == b"tensors"


def test_a_new_process_uploads_only_what_is_new_and_never_shortens(lease, folder, monkeypatch):
    write_checkpoint(folder, 5)
    (folder / "metrics.jsonl").write_text("1\n2\n")
    store_folder(lease, folder)
    (folder / "metrics.jsonl").write_text("3\n")
    changes = record_changes(lease, monkeypatch, str)
    store_folder(lease, folder)
    assert changes == []


def test_deleted_diagnostics_snapshots_are_deleted_in_the_storage(lease, folder):
    (folder / "diagnostics").mkdir()
    (folder / "diagnostics/snapshot-1-1.safetensors").touch()
    with mirror_of(lease, folder) as mirror:
        assert mirror.flush()
        (folder / "diagnostics/snapshot-1-1.safetensors").rename(folder / "diagnostics/snapshot-1-2.safetensors")
        assert mirror.flush()
    assert list_run_files(lease.store) == ["learner-0/diagnostics/snapshot-1-2.safetensors"]


def test_an_outage_shows_in_the_status_and_is_made_up_for(s3, folder):
    with take_lease(s3.uri) as lease, mirror_of(lease, folder) as mirror:
        write_checkpoint(folder, 1)
        assert mirror.flush()
        s3.stop()
        for steps in (2, 3, 4):
            write_checkpoint(folder, steps)
        wait_for(lambda: not mirror.status().healthy and mirror.status().pending_bytes)
        assert "unreachable" in mirror.status().message
        assert not mirror.flush(0.1)

        s3.start()
        assert mirror.flush()
        assert mirror.status().to_json() == {"healthy": True, "message": "", "pendingBytes": 0}
        assert stored_steps(lease.store) == [4, 3]


def test_a_mirror_whose_lease_is_lost_writes_nothing(uri, folder):
    with take_lease(uri) as lease, mirror_of(lease, folder) as mirror:
        lease.store.write(".gala/claims/000002.json", b"{}")
        write_checkpoint(folder, 1)
        with pytest.raises(SupersededError):
            mirror.flush()
        assert (mirror.status().healthy, list_run_files(lease.store)) == (False, [])


def test_restore_brings_only_complete_checkpoints(lease, folder, tmp_path):
    write_checkpoint(folder, 1)
    store_folder(lease, folder)
    lease.store.write("learner-0/checkpoints/step-000000000002/state.safetensors", b"incomplete")
    lease.store.write("learner-1/log.txt", b"of another learner")
    storage.restore(lease, tmp_path / "new", prefix="learner-0")
    assert [path.name for path in (tmp_path / "new").glob("[!.]*/*")] == ["step-000000000001"]
    assert not list((tmp_path / "new").rglob("log.txt"))


@pytest.mark.parametrize(
    ("stored", "local", "expected"),
    [
        (b"a\nb\n", b"", b"a\nb\n"),
        (b"a\nb\n", b"a\n", b"a\nb\n"),
        (b"a\n", b"a\nb\n", b"a\nb\n"),
        (b"a\nb1\n", b"a\nb2\nc\n", b"a\nb1\nb2\nc\n"),
        (b"cut", b"new\n", b"cut\nnew\n"),
    ],
)
def test_restore_keeps_the_lines_of_both_sides_in_an_open_log(lease, folder, stored, local, expected):
    lease.store.write("learner-0/log.txt", stored)
    with (folder / "log.txt").open("ab", buffering=0) as output:
        output.write(local)
        for _ in range(2):
            storage.restore(lease, folder, prefix="learner-0")
        output.write(b"next\n")
    assert (folder / "log.txt").read_bytes() == expected + b"next\n"


def test_a_local_file_is_replaced_only_after_another_writer(uri, folder):
    with take_lease(uri) as lease:
        storage.restore(lease, folder)
        lease.store.write("plan.json", b"older")
        (folder / "plan.json").write_bytes(b"not stored yet")
    with take_lease(uri) as lease:
        assert storage.restore(lease, folder) == []
    with take_lease(uri, "second") as lease:
        lease.store.write("plan.json", b"newer")
    with take_lease(uri) as lease:
        storage.restore(lease, folder)
    assert (folder / "plan.json").read_bytes() == b"newer"


def test_a_reader_gets_the_newest_checkpoint_even_if_it_is_replaced_meanwhile(lease, uri, folder, tmp_path):
    write_checkpoint(folder, 1)
    store_folder(lease, folder)

    def replace_checkpoint(path):
        if path.endswith("state.json"):
            write_checkpoint(folder, 2)
            store_folder(lease, folder, keep=1)
        return True

    copied = storage.download_run(uri, tmp_path / "copy", checkpoints="newest", include=replace_checkpoint)
    assert {layout.checkpoint_of(path) for path in copied} == {"learner-0/checkpoints/step-000000000002"}


def test_a_uri_above_a_run_names_the_run(lease, uri, tmp_path):
    lease.store.write("plan.json", b"{}")
    with pytest.raises(storage.StorageRefusedError, match=f"no run at .*did you mean {uri}"):
        storage.download_run(uri.removesuffix("/pole"), tmp_path / "copy")


@pytest.mark.parametrize("suffix", ["", "/final", "/final/model.safetensors"])
def test_a_model_is_found_from_its_run_its_folder_or_itself(lease, uri, tmp_path, suffix):
    with pytest.raises(storage.StorageRefusedError, match="no model at"):
        storage.download_model(uri + suffix, tmp_path)
    lease.store.write("final/model.safetensors", b"model")
    assert storage.download_model(uri + suffix, tmp_path).read_bytes() == b"model"


def test_a_flush_stores_again_what_was_deleted_from_the_storage(lease, uri, folder, tmp_path):
    write_checkpoint(folder, 1)
    with mirror_of(lease, folder) as mirror:
        assert mirror.flush()
        (tmp_path / "stored").rename(tmp_path / "deleted")
        lease.renew()
        assert mirror.flush()
    assert stored_steps(lease.store) == [1]
    assert storage.read_claim(lease.store).writer == "first"
