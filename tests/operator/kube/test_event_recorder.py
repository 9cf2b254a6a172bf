"""The event recorder: background posting, counting of repetitions, and failures."""

import asyncio
from typing import Any

import pytest

from api_objects import FakeCluster, run_raw
from gala_operator.actions import KubernetesEvent
from gala_operator.kube import parse
from gala_operator.kube.client import ApiError
from gala_operator.kube.event_recorder import MAX_WAITING, EventRecorder
from gala_operator.observed import RunObject

FORMED = KubernetesEvent(type="Normal", reason="RingFormed", message="2 learners")


def run_named(name: str = "pong") -> RunObject:
    run = parse.parse_run(run_raw(name, uid=f"uid-{name}"))
    assert run is not None
    return run


class ControllerHarness:
    def __init__(self) -> None:
        self.now = 1_800_000_000.0
        self.cluster = FakeCluster()
        self.poster = EventRecorder(self.cluster, identity="replica-0", clock=lambda: self.now)

    def flush(self) -> None:
        asyncio.run(self.poster.flush(1.0))

    @property
    def events(self) -> list[dict[str, Any]]:
        return [raw for raw in self.cluster.objects.values() if raw["kind"] == "Event"]


def test_an_event_is_posted_in_the_background() -> None:
    world = ControllerHarness()

    async def life() -> None:
        worker = asyncio.create_task(world.poster.work())
        world.poster.post(run_named(), FORMED)
        assert world.cluster.calls == [], "posting takes no request"
        async with asyncio.timeout(5):
            while not world.events:
                await asyncio.sleep(0)
        world.poster.post(run_named("other"), FORMED)
        async with asyncio.timeout(5):
            while len(world.events) < 2:
                await asyncio.sleep(0)
        worker.cancel()

    asyncio.run(life())
    first = world.events[0]
    assert (first["reason"], first["involvedObject"]["name"], first["count"]) == ("RingFormed", "pong", 1)
    assert first["involvedObject"]["uid"] == "uid-pong"


def test_repetitions_that_wait_are_one_event_with_their_count() -> None:
    world = ControllerHarness()
    for _ in range(5):
        world.poster.post(run_named(), FORMED)
        world.now += 1
    world.flush()
    (event,) = world.events
    assert event["count"] == 5
    assert event["firstTimestamp"] < event["lastTimestamp"]


def test_a_repetition_of_what_was_posted_raises_its_count() -> None:
    world = ControllerHarness()
    for _ in range(2):
        world.poster.post(run_named(), FORMED)
        world.poster.post(run_named(), FORMED)
        world.flush()
    assert [event["count"] for event in world.events] == [4]
    world.cluster.objects.clear()  # it has expired
    world.poster.post(run_named(), FORMED)
    world.flush()
    assert [event["count"] for event in world.events] == [5]


def test_different_events_of_the_same_moment_have_different_names() -> None:
    world = ControllerHarness()
    for reason in ("RingFormed", "Scaled", "Resumed"):
        world.poster.post(run_named(), KubernetesEvent(type="Normal", reason=reason, message="x"))
    world.flush()
    assert [event["reason"] for event in world.events] == ["RingFormed", "Scaled", "Resumed"]


@pytest.mark.slow
def test_events_beyond_the_queue_limit_are_dropped(caplog: pytest.LogCaptureFixture) -> None:
    world = ControllerHarness()
    for number in range(MAX_WAITING + 3):
        world.poster.post(run_named(f"run-{number}"), FORMED)
    assert len([record for record in caplog.records if "dropping" in record.message]) == 3
    world.flush()
    assert len(world.events) == MAX_WAITING


def test_an_event_that_is_refused_does_not_keep_the_others_back() -> None:
    world = ControllerHarness()
    world.cluster.fail("create", "Event", ApiError(403, "Forbidden", "no"))
    world.poster.post(run_named(), FORMED)
    world.poster.post(run_named("other"), FORMED)
    world.flush()
    assert [event["involvedObject"]["name"] for event in world.events] == ["other"]


def test_the_final_flush_has_a_timeout() -> None:
    world = ControllerHarness()

    async def hang(manifest: dict[str, Any]) -> None:
        await asyncio.Event().wait()

    world.cluster.create = hang  # type: ignore[assignment, method-assign]
    world.poster.post(run_named(), FORMED)
    asyncio.run(world.poster.flush(0.05))
    assert world.events == []
