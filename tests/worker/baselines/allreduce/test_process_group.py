"""The deadline for connecting an NCCL group."""

import threading
from types import SimpleNamespace

import pytest
import torch

from gala.errors import GossipError
from gala_worker.baselines.allreduce import process_group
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
