"""Shared memory between learners on one machine: mapping, validation and lifetime."""

from __future__ import annotations

import gc
import os
import subprocess
import sys
from types import SimpleNamespace

import pytest
import torch

from doubles.fleet import Fleet, small_plan
from doubles.network import MemoryNetwork
from gala.errors import GossipError
from gala_worker.gossip.buffers import Buffers
from gala_worker.gossip.mailbox import SenderMailbox, open_mailbox
from gala_worker.transport import shared_memory
from gala_worker.transport.messages import Hello, Precision, SharedMemory
from gala_worker.transport.shared_memory import MAX_VIEWS, SegmentMapper, SharedSegment, memory_file

HERE = os.getpid()


@pytest.fixture
def mapper():
    return SegmentMapper(HERE)


def view(mapper: SegmentMapper, segment: SharedSegment, num_bytes: int = 16) -> torch.Tensor:
    return mapper.view(segment.descriptor, segment.serial, num_bytes, torch.float32)


def hello(memory: SharedMemory | None) -> Hello:
    return Hello("a run", 0, 1, 1, 0, "schema", 4, Precision.FLOAT32, memory)


# ------------------------------------------------------------------ mapping


@pytest.mark.slow
def test_what_one_process_writes_another_one_reads_without_a_copy():
    segment = SharedSegment(16)
    segment.tensor(torch.float32).copy_(torch.tensor([1.0, 2.0, 3.0, 4.0]))
    program = (
        "import sys, torch\n"
        "from gala_worker.transport.shared_memory import SegmentMapper\n"
        f"seen = SegmentMapper({HERE}).view({segment.descriptor}, {segment.serial}, 16, torch.float32)\n"
        "print(seen.tolist(), flush=True)\n"
        "sys.stdin.readline()\n"
        "print(seen.tolist(), flush=True)\n"
    )
    with subprocess.Popen(
        [sys.executable, "-P", "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as other:
        assert other.stdout is not None
        assert other.stdout.readline() == "[1.0, 2.0, 3.0, 4.0]\n"
        segment.tensor(torch.float32)[0] = 9.0
        assert other.communicate("\n")[0] == "[9.0, 2.0, 3.0, 4.0]\n"


@pytest.mark.slow
def test_a_mapping_outlives_its_segment(mapper):
    segment = SharedSegment(16)
    segment.tensor(torch.float32).fill_(7.0)
    seen, descriptor = view(mapper, segment), segment.descriptor
    del segment
    gc.collect()
    with pytest.raises(OSError, match="Bad file descriptor"):
        os.fstat(descriptor)
    assert seen.tolist() == [7.0] * 4


@pytest.mark.slow
def test_a_descriptor_that_is_used_again_is_not_taken_for_the_memory_before(mapper):
    gc.collect()  # otherwise garbage from earlier tests would free other descriptors below
    first = SharedSegment(16)
    first.tensor(torch.float32).fill_(1.0)
    assert view(mapper, first).tolist() == [1.0] * 4
    assert view(mapper, first) is view(mapper, first)  # mapped once
    descriptor = first.descriptor
    del first
    gc.collect()
    second = SharedSegment(16)
    second.tensor(torch.float32).fill_(2.0)
    assert second.descriptor == descriptor
    assert view(mapper, second).tolist() == [2.0] * 4


def test_the_number_of_cached_mappings_is_bounded(mapper):
    for _ in range(3 * MAX_VIEWS):
        view(mapper, SharedSegment(16))
    assert mapper.view.cache_info().currsize == MAX_VIEWS


# ------------------------------------------------------------------ validation and fallback


def unsealed(tmp_path) -> int:
    descriptor = memory_file("gala-gossip")
    os.ftruncate(descriptor, 16)
    return descriptor


def ordinary_file(tmp_path) -> int:
    path = tmp_path / "file"
    path.write_bytes(bytes(16))
    return os.open(path, os.O_RDWR)


def pipe(tmp_path) -> int:
    path = tmp_path / "pipe"
    os.mkfifo(path)
    return os.open(path, os.O_RDWR)  # to open it again for reading only would wait for a writer


def foreign_memory(tmp_path) -> int:
    descriptor = memory_file("another program's")
    os.ftruncate(descriptor, 16)
    return descriptor


def closed(tmp_path) -> int:
    descriptor = memory_file("gala-gossip")
    os.close(descriptor)
    return descriptor


@pytest.mark.parametrize("make", [unsealed, ordinary_file, pipe, foreign_memory, closed])
def test_nothing_is_mapped_but_the_sealed_memory_of_a_learner(mapper, tmp_path, make):
    descriptor = make(tmp_path)
    try:
        with pytest.raises(GossipError, match=f"/proc/{HERE}/fd/{descriptor}"):
            mapper.view(descriptor, 1000, 16, torch.float32)
        with pytest.raises(GossipError):
            open_mailbox(SharedMemory(HERE, descriptor, bytes(16)))
    finally:
        if make is not closed:
            os.close(descriptor)


def test_memory_of_another_size_is_not_mapped(mapper):
    segment = SharedSegment(16)
    for num_bytes in (0, 8, 32):
        with pytest.raises(GossipError, match=f"has 16 bytes .* expected {num_bytes} sealed"):
            view(mapper, segment, num_bytes)


def test_a_segment_cannot_be_truncated():
    segment = SharedSegment(16)
    with pytest.raises(PermissionError):
        os.ftruncate(segment.descriptor, 0)


def test_a_neighbour_whose_token_is_not_there_is_on_another_machine(caplog):
    mailbox, buffers = SenderMailbox(), Buffers(4, Precision.FLOAT32, shared=True)
    memory = mailbox.address
    assert buffers.attach(hello(memory)) is not None
    caplog.set_level("INFO")
    for elsewhere in (
        SharedMemory(memory.process, memory.descriptor, bytes(16)),
        SharedMemory(memory.process, memory.descriptor, b""),
        SharedMemory(2**22 + 1, memory.descriptor, memory.token),  # beyond the largest process number of Linux
    ):
        caplog.clear()
        assert buffers.attach(hello(elsewhere)) is None
        assert "rank 0 sends its parameters in chunks" in caplog.text
    assert buffers.attach(hello(None)) is None


def test_nothing_is_shared_with_other_machines_but_a_learner_on_a_gpu_shares():
    assert Buffers(4, Precision.FLOAT32, shared=True).new_mailbox() is not None
    assert Buffers(4, Precision.FLOAT32).new_mailbox() is None
    assert Buffers(4, Precision.FLOAT32).pool.acquire().segment is None
    assert Buffers(4, Precision.FLOAT32, shared=True, pinned=True).pool.acquire().segment is not None


@pytest.mark.parametrize("library", [{}, {"memfd_create": lambda *_: -1}], ids=["unknown", "refused"])
def test_without_memfd_parameters_are_sent_in_chunks(monkeypatch, library):
    with_memory = Buffers(4, Precision.FLOAT32, shared=True)
    monkeypatch.setattr(shared_memory, "_libc", SimpleNamespace(**library))
    assert Buffers(4, Precision.FLOAT32, shared=True).new_mailbox() is None
    snapshot = with_memory.pool.acquire()  # shared memory ran out after this pool was created
    assert snapshot.segment is None
    assert snapshot.buffer.shape == (4,)


# ------------------------------------------------------------------ zero-copy messages on an edge


def zero_copy_pair(monkeypatch, **gossip) -> Fleet:
    monkeypatch.setattr(MemoryNetwork, "shares_memory", True)
    fleet = Fleet(small_plan(learners=2, gossip=gossip), num_elements=4)
    fleet.connect()
    return fleet


@pytest.mark.parametrize(("is_read", "copies"), [(True, 2), (False, 3)])
def test_a_zero_copy_sender_keeps_its_last_two_offers_and_the_unread_one(monkeypatch, is_read, copies):
    fleet = zero_copy_pair(monkeypatch)
    sender, reader = fleet.learners[0], fleet.learners[1]
    for _ in range(6):
        sender.offer()
        fleet.network.advance(0.1)
        if is_read:
            reader.mix()
    assert len(reader.mixings) == (6 if is_read else 0)
    assert sender.peer._state.buffers.pool.allocated == copies


def test_a_shared_message_is_not_overwritten_before_it_is_read(monkeypatch):
    fleet = zero_copy_pair(monkeypatch)
    sender, reader = fleet.learners[0], fleet.learners[1]
    sender.vector.fill_(1.0)
    sender.offer()
    fleet.network.advance(0.1)
    edge = reader.peer._neighbours.in_peers.edges[0]
    reader.peer._poll_mailboxes()
    received = edge.inbox.take()
    assert received is not None
    assert received.shared
    for number in range(2, 6):
        sender.vector.fill_(float(number))
        sender.offer()
        fleet.network.advance(0.1)
        assert received.buffer.tolist() == [1.0] * 4
    reader.peer._poll_mailboxes()
    assert not edge.inbox.is_fresh  # the next one comes when this one has been read
    edge.inbox.release(received)
    fleet.network.advance(0.1)
    again = edge.inbox.take()
    assert again is not None
    assert (again.version, again.buffer.tolist()) == (5, [5.0] * 4)
    assert not edge.inbox.buffers.free  # the receiver allocates no buffers


def test_a_message_shared_on_a_broken_stream_is_never_overwritten(monkeypatch):
    fleet = zero_copy_pair(monkeypatch)
    sender, reader = fleet.learners[0], fleet.learners[1]
    sender.vector.fill_(1.0)
    sender.offer()
    fleet.network.advance(0.1)
    reader.peer._poll_mailboxes()
    received = reader.peer._neighbours.in_peers.edges[0].inbox.take()  # being mixed when the stream breaks
    assert received is not None
    assert fleet.network.sever(0, 1) > 0
    assert fleet.network.run_until(fleet.is_connected, 10.0)
    for number in range(2, 20):
        sender.vector.fill_(float(number))
        sender.offer()
        fleet.network.advance(0.1)
        reader.mix()
    assert received.buffer.tolist() == [1.0] * 4
    assert len(reader.mixings) > 5
    assert sender.peer._state.buffers.pool.allocated <= 3
