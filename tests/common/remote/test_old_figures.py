"""`gala status` says when a run's figures are old, by the cluster's clock."""

from __future__ import annotations

import io
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from rich.console import Console

from gala.remote.client import RemoteCluster
from gala.remote.watch import watch_run
from remote_cluster import SPEC, FakeCluster, Gala

SERVER_TIME = datetime(2020, 1, 1, 12, tzinfo=UTC)
"""Years behind this machine's clock."""


def status(cluster: FakeCluster, age: int, state: str = "Running", **fields: Any) -> dict[str, Any]:
    cluster.time = SERVER_TIME
    taken = (SERVER_TIME - timedelta(seconds=age)).isoformat()
    return cluster.status(state, **{"stepsPerSecond": 625.0, "progressTime": taken, **fields})


@pytest.mark.parametrize(
    ("age", "fields", "is_old"),
    [
        (360, {}, True),
        (360, {"state": "Degraded"}, True),
        (30, {}, False),
        (360, {"progressSeconds": 310}, False),
        (360, {"stepsPerSecond": 0.0}, False),
        (360, {"state": "Suspended"}, False),
        (360, {"state": "Failed"}, False),
    ],
)
def test_the_list_and_the_details_warn(gala: Gala, cluster: FakeCluster, age: int, fields: Any, is_old: bool) -> None:
    cluster.add_run("pole", SPEC, status(cluster, age, **fields))
    code, listed, warnings = gala("status")
    assert (code, "(old)" in listed, "pole: the figures are 6" in warnings) == (0, is_old, is_old)
    code, details, _ = gala("status", "pole")
    assert (code, "the operator is down" in details) == (0, is_old)


def test_following_warns_once_and_says_when_the_operator_is_back(cluster: FakeCluster, monkeypatch: Any) -> None:
    monkeypatch.setattr("gala.remote.watch.POLL_SECONDS", 0.01)
    old = status(cluster, 360)
    cluster.add_run("pole", SPEC, status(cluster, 5), old, old, status(cluster, 5), cluster.status("Succeeded"))
    output = io.StringIO()
    console = Console(file=output, width=300)
    watch_run(RemoteCluster.connect(), "pole", console=console, table=False)
    before, _, after = output.getvalue().partition("the figures are current again")
    assert (before.count("warning: the figures are"), "has succeeded" in after) == (1, True)


def test_an_isolated_learner_is_a_warning(gala: Gala, cluster: FakeCluster) -> None:
    ring = {"type": "RingFormed", "status": "False", "reason": "Isolated", "message": "pole-1 receives from nobody."}
    learners = [{"rank": 1, "state": "training", "isolated": True}]
    cluster.add_run("pole", SPEC, status(cluster, 5, conditions=[ring], learnerStatuses=learners))
    assert "warning: pole: pole-1 receives from nobody." in gala("status")[2]
