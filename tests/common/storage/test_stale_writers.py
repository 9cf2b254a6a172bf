"""A writer that is paused in front of any of its requests, and goes on after another has taken over, does no harm."""

import contextlib
import itertools
import shutil

import pytest

from gala import storage
from gala.errors import SupersededError
from gala.storage.backend.store import PART_BYTES, Store
from gala.storage.format import layout
from gala.storage.writer import writing
from gala.storage.writer.restoring import refuse_separate_history
from stored_runs import read_run_files, store_folder, take_lease, write_checkpoint

pytestmark = pytest.mark.slow

AT_ONCE = storage.LeaseTimes(renew=3600, expiry=0)
FINAL = "final/model.safetensors"


def train(folder, who, steps, *, finish=False, size=0):
    """Add what a learner would. Both writers use the same steps, and so the same paths."""
    write_checkpoint(folder / "learner-0", steps, who.ljust(size))
    with (folder / "learner-0/metrics.jsonl").open("ab") as file:
        file.write(b"%s %d\n" % (who, steps))
    if finish:
        (folder / "final").mkdir(exist_ok=True)
        (folder / FINAL).write_bytes((b"%s %d" % (who, steps)).ljust(size))
        (folder / "final/card.json").write_bytes(b"%s %d" % (who, steps))


def race(uri, folder, monkeypatch, *, successor, pause_at, kinds=("list", "read", "write", "create", "delete"), size=0):
    """Let A store its next steps and its result, but let B take over and finish just before A's request `pause_at`.

    B is a newer incarnation of A if `successor` is "first", and otherwise another writer.

    Returns: whether A made that many requests of these `kinds`.
    """
    train(folder / "a", b"A", 1, finish=pause_at % 2 == 0)  # so that final/ is both created and replaced
    old = take_lease(uri, member="launcher", incarnation=1, times=AT_ONCE)
    store_folder(old, folder / "a", prefix="", keep=1)
    train(folder / "a", b"A", 2, finish=True, size=size)
    seen, requests, send = {}, itertools.count(), Store._send

    def take_over():
        with take_lease(uri, successor, member="launcher", incarnation=2, times=AT_ONCE) as new:
            storage.restore(new, folder / "b")
            assert list((folder / "b").glob("learner-0/checkpoints/*/state.json"))
            train(folder / "b", b"B", 2, finish=True)
            store_folder(new, folder / "b", prefix="", keep=2, finish=True)
        seen.update(read_run_files(uri))

    def pause(store, kind, request, **options):
        if store in (old.store, old._conditional) and kind in kinds and next(requests) == pause_at:
            take_over()
        return send(store, kind, request, **options)

    with monkeypatch.context() as patch, contextlib.suppress(SupersededError):
        patch.setattr(Store, "_send", pause)
        store_folder(old, folder / "a", prefix="", keep=1, finish=True)
    old.release()
    if seen:
        assert "took over" in old.loss
        after = read_run_files(uri)
        # A may still prune the checkpoint that it had replaced before the take-over.
        assert {path: after.get(path) for path in seen if "0001/" not in path} == {
            path: content for path, content in seen.items() if "0001/" not in path
        }
        assert after.keys() <= seen.keys()
        assert after["learner-0/checkpoints/step-000000000002/state.safetensors"] == b"B"
        metrics = (folder / "b/learner-0/metrics.jsonl").read_bytes()
        assert after["learner-0/metrics.jsonl"] == metrics
        plain = [old.store.read(path) for path in (FINAL, "final/card.json", "learner-0/metrics.jsonl")]
        assert plain == [b"B 2", b"B 2", metrics]
        for path in layout.files_of("learner-0/checkpoints/step-000000000002"):
            assert old.store.read(path) == (folder / "b" / path).read_bytes()
    return bool(seen)


def test_a_pause_before_any_request_is_harmless_on_a_file_system(tmp_path, monkeypatch):
    monkeypatch.setattr(writing, "MAX_LOOSE_SEGMENTS", 2)  # A also merges segments, and deletes them
    for pause_at in itertools.count():
        folder = tmp_path / str(pause_at)
        if not race(f"file://{folder}/pole", folder, monkeypatch, successor="first", pause_at=pause_at):
            break
    assert pause_at > 30


def test_a_pause_before_any_write_or_deletion_is_harmless_in_a_bucket(bucket_uri, tmp_path, monkeypatch):
    kinds = ("write", "create", "delete")
    for pause_at in itertools.count():
        size = PART_BYTES + 1 if pause_at in (0, 2) else 0  # a checkpoint in parts, and a model as large
        options = {"successor": "second", "pause_at": pause_at, "kinds": kinds, "size": size}
        if not race(f"{bucket_uri}/{pause_at}", tmp_path / str(pause_at), monkeypatch, **options):
            break
    assert pause_at >= 8


def test_a_late_checkpoint_neither_shows_nor_displaces_the_one_that_the_successor_took(
    bucket_uri, tmp_path, monkeypatch
):
    train(tmp_path / "a", b"A", 1)
    with take_lease(bucket_uri, incarnation=1) as old, contextlib.ExitStack() as stack:
        store_folder(old, tmp_path / "a/learner-0", keep=1)
        before = read_run_files(bucket_uri)
        stack.enter_context(take_lease(bucket_uri, incarnation=2))
        train(tmp_path / "a", b"A", 2)
        writer = writing.FileWriter(old, "learner-0")
        for file in sorted((tmp_path / "a").glob("learner-0/checkpoints/*2/*"), reverse=True):
            with file.open("rb") as source:
                writer.put(file.relative_to(tmp_path / "a").as_posix(), source, file.stat().st_size)
        for path in before:
            writer.remove(path)
        with pytest.raises(SupersededError, match="a newer process took over from this learner-0"):
            writer.clean()
        assert len(storage.RunFiles(old.store).unused) == 2
        assert read_run_files(bucket_uri) == before


def test_an_older_incarnation_cannot_start_and_a_dismissed_one_gives_way_to_a_later_one(tmp_path):
    uri = f"file://{tmp_path}/pole"
    with take_lease(uri, incarnation=5) as learner, take_lease(uri, member="results") as results:
        with pytest.raises(SupersededError):
            take_lease(uri, incarnation=4)
        learner.confirm()
        results.dismiss("learner-0")
        with pytest.raises(SupersededError):
            learner.confirm()
        take_lease(uri, incarnation=6).release()
    assert not storage.RunFiles(learner.store).sessions.open


@pytest.mark.parametrize("has_mark", [True, False])
def test_only_a_folder_that_has_parted_from_the_stored_run_is_refused(tmp_path, has_mark):
    uri = f"file://{tmp_path}/pole"

    def resume(name, writer):
        with take_lease(uri, writer, member="launcher") as lease:
            if not has_mark:
                (tmp_path / name / ".storage-claim").unlink(missing_ok=True)
                refuse_separate_history(storage.RunFiles(lease.store), lease.claim, tmp_path / name)
            storage.restore(lease, tmp_path / name)
            store_folder(lease, tmp_path / name, prefix="")

    resume("a", "a")
    train(tmp_path / "a", b"A", 1)
    shutil.copytree(tmp_path / "a", tmp_path / "moved")
    resume("moved", "moved")  # ahead of the storage
    resume("b", "b")
    train(tmp_path / "b", b"B", 2)
    resume("b", "b")
    resume("moved", "moved")  # behind it
    train(tmp_path / "a", b"A", 2)
    before = read_run_files(uri)
    with pytest.raises(storage.StorageRefusedError, match="has trained separately"):
        resume("a", "a")
    assert read_run_files(uri) == before
