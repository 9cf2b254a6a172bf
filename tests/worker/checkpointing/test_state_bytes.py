"""The serialised state that a learner sends to a joining peer, and its validation."""

from __future__ import annotations

import hashlib
import random

import pytest
import safetensors.torch
import torch

from gala.errors import CheckpointError
from gala_worker.checkpointing import checkpoint
from gala_worker.checkpointing.checkpoint import LearnerCheckpoint
from small_checkpoint import SCHEMA, make


def test_a_state_travels_as_bytes() -> None:
    sent = make(80)
    received = checkpoint.loads(checkpoint.dumps(sent), SCHEMA)
    assert received.counters == sent.counters
    assert received.global_steps == 80
    assert torch.equal(received.tensors["vector"], sent.tensors["vector"])


def test_a_state_that_is_cut_anywhere_is_refused() -> None:
    blob = checkpoint.dumps(make(80))
    for length in [0, 1, 47, 48, 60, 200, len(blob) // 2, len(blob) - 1]:
        with pytest.raises(CheckpointError):
            checkpoint.loads(blob[:length], SCHEMA)


def test_random_bytes_are_refused() -> None:
    generator = random.Random(0)
    for _ in range(200):
        with pytest.raises(CheckpointError):
            checkpoint.loads(generator.randbytes(generator.randrange(0, 400)))


def test_a_state_with_any_byte_changed_is_refused() -> None:
    blob = bytearray(checkpoint.dumps(LearnerCheckpoint(tensors={"vector": torch.ones(3)}, schema_hash=SCHEMA)))
    for position in range(len(blob)):
        blob[position] ^= 0x55
        with pytest.raises(CheckpointError):
            checkpoint.loads(bytes(blob), SCHEMA)
        blob[position] ^= 0x55


def test_a_well_formed_state_with_hostile_content_is_refused() -> None:
    """A sender can compute a valid digest for invalid content."""
    good = checkpoint.dumps(make(80))
    record_size = int.from_bytes(good[40:48], "little")
    record, tensors = good[48 : 48 + record_size], good[48 + record_size :]
    for hostile_record, hostile_tensors in [
        (b"{}", tensors),
        (b"[" * 100_000, tensors),
        (b'"text"', tensors),
        (record.replace(b'"counters": {', b'"counters": [], "x": {'), tensors),
        (record.replace(b'"globalSteps": 80', b'"globalSteps": "80"'), tensors),
        (record, b""),
        (record, b"\xff" * 8 + tensors),
        (record, (2**63).to_bytes(8, "little") + tensors[8:]),
        (record, tensors[:-4]),
        (record, tensors + b"tail"),
        (record, safetensors.torch.save({"eight": torch.full([2], torch.nan).to(torch.float8_e4m3fn)})),
    ]:
        with pytest.raises(CheckpointError):
            checkpoint.loads(sealed(hostile_record, hostile_tensors), SCHEMA)
    assert checkpoint.loads(sealed(record, tensors), SCHEMA).global_steps == 80


def sealed(record: bytes, tensors: bytes) -> bytes:
    digest = hashlib.sha256(record + tensors).digest()
    return b"GALASTAT" + digest + len(record).to_bytes(8, "little") + record + tensors


def test_a_state_of_another_network_too_large_or_not_finite_is_refused() -> None:
    with pytest.raises(CheckpointError, match="another network"):
        checkpoint.loads(checkpoint.dumps(make(80)), "b" * 64)
    with pytest.raises(CheckpointError, match="at most 1,000 are accepted"):
        checkpoint.loads(checkpoint.dumps(make(80)), SCHEMA, max_bytes=1000)
    with pytest.raises(CheckpointError, match="not finite"):
        checkpoint.loads(checkpoint.dumps(make(80, value=float("inf"))), SCHEMA)
