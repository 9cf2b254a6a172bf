"""The copy of a learner's folder between a host and the leader."""

import io
import os
import random
import shutil
import tarfile

import pytest

from gala.hosts import transfer
from gala.support.tar import ArchiveError


def read_all(folder):
    return {str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def write(path, content, mode="wb"):
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open(mode) as file:
        file.write(content)


@pytest.mark.parametrize("seed", range(5))
def test_the_copy_equals_the_folder_although_requests_and_answers_are_lost(tmp_path, seed):
    source, copy, rng, known, faults = tmp_path / "host", tmp_path / "leader", random.Random(seed), {}, set()
    for step in range(30):
        write(source / rng.choice(["metrics.jsonl", "log.txt"]), b"line %d\n" % step, "ab")
        write(own := source / "own.log", rng.randbytes(rng.randint(1, 3)))
        os.utime(own, ns=(step, step))
        if step % 3 == 0:
            shutil.rmtree(source / "checkpoints", ignore_errors=True)
            for name in ("state.json", "state.safetensors"):
                write(source / f"checkpoints/step-{step:012}" / name, rng.randbytes(4))
        files = transfer.pack(source, known, archive := io.BytesIO())
        faults.add(fault := rng.choice(["request", "answer", None]))
        if fault != "request":
            transfer.apply(archive, copy)
            assert read_all(copy) == read_all(source)
            assert len(list((copy / "checkpoints").iterdir())) == 1
        known = known if fault else files
    assert len(faults) == 3


def test_only_new_whole_lines_travel_and_replace_an_unfinished_one(tmp_path):
    host, leader, old = tmp_path / "host", tmp_path / "leader", b"old\n" * 100_000
    write(leader / "metrics.jsonl", old + b"cut off by a kill")
    transfer.pack(leader, {}, archive := io.BytesIO())
    transfer.apply(archive, host)
    known = transfer.list_files(host)
    write(host / "metrics.jsonl", b"new\nunfinished", "ab")
    write(host / "checkpoints/.partial-step/state.json", b"")
    transfer.pack(host, known, archive := io.BytesIO())
    transfer.apply(archive, leader)
    assert read_all(leader) == {"metrics.jsonl": old + b"new\n"}
    assert len(archive.getvalue()) < len(old) / 10


def test_a_cut_archive_or_one_that_leaves_the_folder_changes_nothing(tmp_path):
    write(tmp_path / "host/final/model.safetensors", bytes(5000))
    transfer.pack(tmp_path / "host", {}, whole := io.BytesIO())
    with tarfile.open(fileobj=(escaping := io.BytesIO()), mode="w") as archive:
        archive.addfile(tarfile.TarInfo("../../run.json"))
    for bad in (io.BytesIO(whole.getvalue()[:3000]), escaping):
        with pytest.raises(ArchiveError):
            transfer.apply(bad, tmp_path / "leader")
    assert list(read_all(tmp_path)) == ["host/final/model.safetensors"]


def test_frozen_weights_travel_between_the_runs_folders(tmp_path):
    write(tmp_path / f"host/frozen/{'a' * 64}.safetensors", b"weights")
    write(tmp_path / "host/learner-1/frozen/own.txt", b"a user's")
    (tmp_path / "leader").mkdir()
    known = transfer.pack(tmp_path / "host/learner-1", {}, archive := io.BytesIO())
    transfer.apply(archive, tmp_path / "leader/learner-1")
    assert read_all(tmp_path / "leader") == read_all(tmp_path / "host")
    transfer.pack(tmp_path / "host/learner-1", known, archive := io.BytesIO())
    assert transfer.apply(archive, tmp_path / "leader/learner-1") == []
