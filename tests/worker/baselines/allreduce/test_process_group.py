"""The deadline for connecting an NCCL group, and the notice of repeated failures."""

import threading
from types import SimpleNamespace

import pytest
import torch

from doubles.fleet import small_plan
from gala.errors import GossipError
from gala_worker.baselines.allreduce import group_setup, process_group
from gala_worker.system.notices import Channel
from waiting import PATIENCE_SECONDS


def test_a_connection_stuck_inside_nccl_fails_at_the_deadline_and_a_late_group_is_left(monkeypatch):
    released, left = threading.Event(), threading.Event()

    def connect(*arguments):
        released.wait(PATIENCE_SECONDS)
        return SimpleNamespace(leave=left.set)

    now = 0.0
    monkeypatch.setattr(process_group, "time", SimpleNamespace(monotonic=lambda: now))
    monkeypatch.setattr(process_group, "choose_backend", lambda members: "nccl")
    monkeypatch.setattr(process_group, "_connect", connect)
    pending = process_group.PendingGroup(
        SimpleNamespace(members=()), 0, store=None, device=torch.device("cuda"), timeout=1.0
    )
    now = process_group.NCCL_CONNECT_SECONDS - 1
    assert pending.result(0) is None
    now += 1
    with pytest.raises(GossipError, match="NCCL did not connect within 60 s"):
        pending.result(0)
    released.set()
    assert left.wait(PATIENCE_SECONDS)


def test_only_failures_to_connect_that_follow_each_other_give_a_notice():
    def fail(seconds):
        raise GossipError("NCCL did not connect")

    builder = group_setup.GroupBuilder(None, small_plan(learners=2), 1, "", torch.device("cpu"), None)
    with Channel() as channel:
        for result in (fail, fail, lambda seconds: "a group", fail, fail, fail):
            assert not channel.pending
            builder._pending = SimpleNamespace(result=result)
            builder.result(None, 0)
    (notice,) = channel.pending
    assert "3 times in a row, and keep trying: NCCL did not connect" in notice.message
