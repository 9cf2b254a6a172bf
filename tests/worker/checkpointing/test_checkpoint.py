"""Saving and loading of checkpoints: round trips, damaged files and kills."""

from __future__ import annotations

import dataclasses
import errno
import json
import multiprocessing.connection
import os
import random
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from gala.errors import CheckpointError
from gala_worker.checkpointing import checkpoint
from gala_worker.checkpointing.checkpoint import LearnerCheckpoint
from small_checkpoint import SCHEMA, make


def names_in(directory: Path) -> list[str]:
    return sorted(path.name for path in directory.iterdir())


def test_everything_saved_comes_back(tmp_path: Path) -> None:
    saved = make(80)
    path = checkpoint.save(tmp_path, saved)
    loaded = checkpoint.load_latest(tmp_path, SCHEMA)
    assert path == tmp_path / "step-000000000080"
    assert loaded is not None
    assert loaded.counters == saved.counters
    assert loaded.global_steps == 80
    assert loaded.tensors.keys() == saved.tensors.keys()
    for name, tensor in saved.tensors.items():
        assert torch.equal(loaded.tensors[name], tensor)


def test_views_of_one_vector_and_strided_tensors_are_saved_as_they_look(tmp_path: Path) -> None:
    vector = torch.arange(12.0)
    tensors = {"vector": vector, "same": vector, "part": vector[3:7], "transposed": vector.view(3, 4).T}
    checkpoint.save(tmp_path, LearnerCheckpoint(tensors=tensors, schema_hash=SCHEMA))
    loaded = checkpoint.load_latest(tmp_path, SCHEMA)
    assert loaded is not None
    assert torch.equal(loaded.tensors["same"], vector)
    assert torch.equal(loaded.tensors["part"], vector[3:7])
    assert torch.equal(loaded.tensors["transposed"], vector.view(3, 4).T)


def test_there_is_no_checkpoint_in_an_empty_or_missing_folder(tmp_path: Path) -> None:
    assert checkpoint.load_latest(tmp_path, SCHEMA) is None
    assert checkpoint.load_latest(tmp_path / "missing", SCHEMA) is None


def test_a_checkpoint_replaced_during_a_read_yields_the_newer_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    checkpoint.save(tmp_path, make(80))
    load = checkpoint.load

    def late(path: Path, *rest) -> LearnerCheckpoint:
        checkpoint.save(tmp_path, make(160), keep=1)
        return load(path, *rest)

    monkeypatch.setattr(checkpoint, "load", late)
    loaded = checkpoint.load_latest(tmp_path, SCHEMA)
    assert loaded is not None
    assert loaded.global_steps == 160
    assert not caplog.records


def test_a_folder_whose_name_is_not_utf_8_keeps_checkpoints_as_any_other(tmp_path: Path) -> None:
    folder = tmp_path / os.fsdecode(b"q\xff")
    checkpoint.save(folder, make(80))
    loaded = checkpoint.load_latest(folder, SCHEMA)
    assert loaded is not None
    assert loaded.global_steps == 80


def test_only_the_newest_are_kept(tmp_path: Path) -> None:
    for steps in (100, 200, 300, 400):
        checkpoint.save(tmp_path, make(steps), keep=2)
    assert names_in(tmp_path) == ["step-000000000300", "step-000000000400"]


@pytest.mark.parametrize("keep", [1, 2])
def test_stale_checkpoints_of_later_steps_do_not_displace_new_ones(tmp_path: Path, keep: int) -> None:
    for steps in (9_000, 10_000):
        checkpoint.save(tmp_path, dataclasses.replace(make(steps), schema_hash="b" * 64), keep=2)
    for steps in (100, 200, 300):
        assert checkpoint.save(tmp_path, make(steps), keep=keep).is_dir()
        assert checkpoint.load_latest(tmp_path, SCHEMA).global_steps == steps  # type: ignore[union-attr]
    assert len(names_in(tmp_path)) == 2 + keep
    checkpoint.save(tmp_path, make(20_000), keep=keep)
    assert len(names_in(tmp_path)) == keep


def test_steps_beyond_twelve_digits_are_still_the_newest(tmp_path: Path) -> None:
    checkpoint.save(tmp_path, make(999_999_999_999))
    checkpoint.save(tmp_path, make(1_000_000_000_000))
    loaded = checkpoint.load_latest(tmp_path, SCHEMA)
    assert loaded is not None
    assert loaded.global_steps == 1_000_000_000_000


def test_a_second_save_of_the_same_step_replaces_the_first(tmp_path: Path) -> None:
    checkpoint.save(tmp_path, make(80, value=1.0))
    checkpoint.save(tmp_path, make(80, value=2.0))
    loaded = checkpoint.load_latest(tmp_path, SCHEMA)
    assert loaded is not None
    assert loaded.tensors["vector"][0] == 2.0
    assert names_in(tmp_path) == ["step-000000000080"]


def test_where_folders_cannot_be_renamed_their_files_are(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    rename = Path.rename

    def of_files_only(path: Path, target: Path) -> Path:
        if path.is_dir():
            raise OSError(errno.EMFILE, "Too many open files")
        return rename(path, target)

    monkeypatch.setattr(Path, "rename", of_files_only)
    for steps, value in ((80, 1.0), (160, 2.0), (240, 3.0), (240, 4.0)):
        checkpoint.save(tmp_path, make(steps, value=value), keep=2)
        loaded = checkpoint.load_latest(tmp_path, SCHEMA)
        assert loaded is not None
        assert loaded.tensors["vector"][0] == value
    assert names_in(tmp_path) == ["step-000000000160", "step-000000000240"]


def test_a_checkpoint_moved_aside_by_a_killed_replacement_is_still_found(tmp_path: Path) -> None:
    path = checkpoint.save(tmp_path, make(80))
    path.rename(path.with_name(path.name + ".replaced"))
    loaded = checkpoint.load_latest(tmp_path, SCHEMA)
    assert loaded is not None
    assert loaded.global_steps == 80


def test_a_replacement_that_was_killed_before_its_end_does_not_keep_the_next_from_saving(tmp_path: Path) -> None:
    path = checkpoint.save(tmp_path, make(80, value=1.0))
    path.rename(path.with_name(path.name + ".replaced"))
    for value in (2.0, 3.0):
        checkpoint.save(tmp_path, make(80, value=value))
        loaded = checkpoint.load_latest(tmp_path, SCHEMA)
        assert loaded is not None
        assert loaded.tensors["vector"][0] == value
    assert names_in(tmp_path) == ["step-000000000080"]


def test_files_are_flushed_before_the_rename_and_the_directory_after_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    flushed, fsync = [], os.fsync

    def noted(descriptor: int) -> None:
        fsync(descriptor)
        flushed.append(
            (Path(f"/proc/self/fd/{descriptor}").readlink().name, len(checkpoint.list_checkpoints(tmp_path)))
        )

    monkeypatch.setattr(os, "fsync", noted)
    checkpoint.save(tmp_path, make(80))
    partial = f".partial-step-000000000080-{os.getpid()}"
    assert flushed == [("state.safetensors", 0), ("state.json", 0), (partial, 0), (tmp_path.name, 1)]


def test_a_partial_checkpoint_is_removed_by_the_next_save(tmp_path: Path) -> None:
    (tmp_path / ".partial-step-000000000080-1").mkdir()
    (tmp_path / ".partial-step-000000000080-1" / "state.safetensors").write_bytes(b"half")
    checkpoint.save(tmp_path, make(160))
    assert names_in(tmp_path) == ["step-000000000160"]


def truncate_tensors(path: Path) -> None:
    file = path / "state.safetensors"
    file.write_bytes(file.read_bytes()[:-1])


def flip_a_bit(path: Path) -> None:
    file = path / "state.safetensors"
    data = bytearray(file.read_bytes())
    data[-5] ^= 1
    file.write_bytes(bytes(data))


def truncate_record(path: Path) -> None:
    file = path / "state.json"
    file.write_bytes(file.read_bytes()[:-9])


def swell_record(path: Path) -> None:
    with (path / "state.json").open("ab") as file:
        file.truncate(checkpoint.MAX_RECORD_BYTES + 1)


def remove_tensors(path: Path) -> None:
    (path / "state.safetensors").unlink()


def remove_record(path: Path) -> None:
    (path / "state.json").unlink()


def claim_other_format(path: Path) -> None:
    file = path / "state.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | {"format": "gala-checkpoint/99"}))


def put_a_pipe_for_the_record(path: Path) -> None:
    (path / "state.json").unlink()
    os.mkfifo(path / "state.json")


def put_a_device_for_the_record(path: Path) -> None:
    (path / "state.json").unlink()
    (path / "state.json").symlink_to("/dev/null")


def put_a_pipe_for_the_tensors(path: Path) -> None:
    """The record is changed to the pipe's size, zero."""
    file = path / "state.json"
    record = json.loads(file.read_text())
    file.write_text(json.dumps(record | {"tensors": record["tensors"] | {"size": 0}}))
    (path / "state.safetensors").unlink()
    os.mkfifo(path / "state.safetensors")


def nest_record(path: Path) -> None:
    (path / "state.json").write_text("[" * 100_000)


@pytest.mark.parametrize(
    ("damage", "message"),
    [
        pytest.param(truncate_tensors, "of .* bytes", id="truncated tensors"),
        pytest.param(flip_a_bit, "checksum mismatch", id="one bit flipped"),
        pytest.param(truncate_record, "not JSON", id="truncated record"),
        pytest.param(nest_record, "not JSON", id="record nested too deeply"),
        pytest.param(swell_record, "exceeds the limit", id="oversized record"),
        pytest.param(remove_tensors, "no state.safetensors", id="tensors missing"),
        pytest.param(remove_record, "no state.json", id="record missing"),
        pytest.param(claim_other_format, "format", id="other format"),
        pytest.param(put_a_pipe_for_the_record, "state.json is not a regular file", id="record a pipe"),
        pytest.param(put_a_device_for_the_record, "state.json is not a regular file", id="record a device"),
        pytest.param(put_a_pipe_for_the_tensors, "state.safetensors is not a regular file", id="tensors a pipe"),
    ],
)
def test_a_damaged_checkpoint_is_refused_by_name_and_the_one_before_it_used(
    tmp_path: Path, damage, message: str, caplog: pytest.LogCaptureFixture
) -> None:
    checkpoint.save(tmp_path, make(80))
    newest = checkpoint.save(tmp_path, make(160))
    damage(newest)
    with pytest.raises(CheckpointError, match=message) as refusal:
        checkpoint.load(newest)
    assert newest.name in str(refusal.value)
    loaded = checkpoint.load_latest(tmp_path, SCHEMA)
    assert loaded is not None
    assert loaded.global_steps == 80
    assert newest.name in caplog.text


def test_a_checkpoint_of_another_network_is_refused_and_the_one_before_it_used(tmp_path: Path) -> None:
    checkpoint.save(tmp_path, make(80))
    checkpoint.save(tmp_path, make(160, schema="b" * 64))
    loaded = checkpoint.load_latest(tmp_path, SCHEMA)
    assert loaded is not None
    assert loaded.global_steps == 80


def test_a_checkpoint_of_a_diverged_learner_is_skipped(tmp_path: Path) -> None:
    checkpoint.save(tmp_path, make(80))
    checkpoint.save(tmp_path, make(160, value=float("nan")))
    loaded = checkpoint.load_latest(tmp_path, SCHEMA)
    assert loaded is not None
    assert loaded.global_steps == 80


def test_counters_that_are_not_json_are_refused_and_the_older_checkpoint_stays(tmp_path: Path) -> None:
    checkpoint.save(tmp_path, make(80))
    bad = LearnerCheckpoint(tensors={}, counters={"loss": float("inf")}, schema_hash=SCHEMA, global_steps=160)
    with pytest.raises(CheckpointError, match="must be JSON"):
        checkpoint.save(tmp_path, bad)
    assert checkpoint.load_latest(tmp_path, SCHEMA) is not None


def test_a_folder_that_cannot_be_written_is_a_checkpoint_error(tmp_path: Path) -> None:
    blocked = tmp_path / "checkpoints"
    blocked.write_text("a file where the folder should be")
    with pytest.raises(CheckpointError, match="cannot write"):
        checkpoint.save(blocked, make(80))


@pytest.mark.processes
def test_a_kill_at_any_moment_costs_no_finished_checkpoint(tmp_path: Path) -> None:
    moments = random.Random(1)
    saver = tmp_path / "saver.py"
    saver.write_text(FORKING_SAVER)
    process = subprocess.Popen(
        [sys.executable, "-P", str(saver), str(tmp_path / "run")],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        env={**os.environ, "OMP_NUM_THREADS": "1"},
    )
    assert process.stdin is not None
    assert process.stdout is not None
    with process:
        for number in range(50):
            keep = 1 + number % 2
            process.stdin.write(f"{number} {keep} {moments.uniform(0.0, 0.02):.6f}\n")
            process.stdin.flush()
            assert multiprocessing.connection.wait([process.stdout], 120), "the saver hangs"
            finished, signal_number = (int(word) for word in process.stdout.readline().split())
            assert signal_number == signal.SIGKILL
            loaded = checkpoint.load_latest(tmp_path / "run" / str(number), "s")
            assert loaded is not None
            assert loaded.counters["step"] >= finished >= 1
            assert torch.equal(loaded.tensors["vector"], torch.full((20_000,), float(loaded.counters["step"])))
        process.stdin.close()


FORKING_SAVER = """
import os, sys, time
from pathlib import Path
import torch
from gala_worker.checkpointing import checkpoint

for line in sys.stdin:
    number, keep, delay = line.split()
    reader, writer = os.pipe()
    child = os.fork()  # cheaper than importing torch again for every kill
    if child == 0:
        for step in range(1, 1_000_000):
            made = checkpoint.LearnerCheckpoint(tensors={"vector": torch.full((20_000,), float(step))},
                                         counters={"step": step}, schema_hash="s", global_steps=step // 2)
            checkpoint.save(Path(sys.argv[1], number), made, keep=int(keep))
            os.write(writer, step.to_bytes(4, "big"))
    os.close(writer)
    finished = os.read(reader, 4)
    time.sleep(float(delay))
    os.kill(child, 9)
    status = os.waitpid(child, 0)[1]
    while more := os.read(reader, 4):
        finished = more
    os.close(reader)
    print(int.from_bytes(finished, "big"), os.WTERMSIG(status), flush=True)
"""
"""Saves without end, in a child that it kills after the first save and a random delay; each step number is saved
twice, so that adding, replacing and removing are all hit. Answers with the last step that was finished."""


def test_a_checkpoint_with_nan_in_float8_is_skipped(tmp_path: Path) -> None:
    """`isfinite` raises an error for this dtype in torch 2.13."""
    checkpoint.save(tmp_path, make(80))
    odd = make(160)
    odd.tensors["x"] = torch.full([3], torch.nan).to(torch.float8_e4m3fn)
    checkpoint.save(tmp_path, odd)
    found = checkpoint.load_latest(tmp_path, SCHEMA)
    assert found is not None
    assert found.global_steps == 80


@pytest.mark.parametrize(
    ("added", "features"),
    [
        ([], []),
        ([checkpoint.OUTER_MOMENTUM, "callback.0.tree"], [checkpoint.OUTER_MOMENTUM, "callback."]),
        ([checkpoint.ROLLING_WINDOW, "callback.0.tree"], ["callback.", checkpoint.ROLLING_WINDOW]),
    ],
)
def test_a_checkpoint_lists_its_features(tmp_path: Path, added: list[str], features: list[str]) -> None:
    state = make(80)
    state.tensors.update({name: torch.ones(()) for name in added})
    path = checkpoint.save(tmp_path, state)
    record = json.loads((path / "state.json").read_text())
    assert (record["format"], record.get("features")) == ("gala-checkpoint/7", features)
    assert checkpoint.load(path, SCHEMA).tensors.keys() == state.tensors.keys()


def test_a_feature_of_a_later_release_is_refused_by_name(tmp_path: Path) -> None:
    file = checkpoint.save(tmp_path, make(80)) / "state.json"
    later = {"format": "gala-checkpoint/7", "features": [checkpoint.NUM_FROZEN, "optimizer.later"]}
    file.write_text(json.dumps(json.loads(file.read_text()) | later))
    with pytest.raises(CheckpointError, match=r"uses optimizer\.later,.*upgrade"):
        checkpoint.load(file.parent, SCHEMA)
