"""Status writes: only changes, only to the right version of the run, and before its Events."""

from collections.abc import Mapping
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from api_objects import merged, run_raw
from controller_harness import STATUS, ControllerHarness
from gala_operator.actions import Actions, KubernetesEvent
from gala_operator.controller import CONFLICT_REQUEUE_SECONDS
from gala_operator.kube.client import ApiError
from gala_operator.kube.patches import compute_merge_patch, without_nulls


def test_events_are_posted_only_if_the_status_was_written() -> None:
    actions = Actions(
        status=STATUS, events=(KubernetesEvent(type="Normal", reason="RingFormed", message="2 learners"),)
    )
    world = ControllerHarness(lambda run, observed: actions)
    world.see(run_raw())
    world.cluster.fail("patch", "GalaRun/status", ApiError(500, "InternalError", "away"))
    with pytest.raises(ApiError):
        world.reconcile()
    assert not [raw for raw in world.cluster.objects.values() if raw["kind"] == "Event"]
    world.reconcile()
    assert [raw["reason"] for raw in world.cluster.objects.values() if raw["kind"] == "Event"] == ["RingFormed"]


def test_an_event_that_cannot_be_posted_does_not_fail_the_reconcile() -> None:
    actions = Actions(
        status=STATUS, events=(KubernetesEvent(type="Normal", reason="RingFormed", message="2 learners"),)
    )
    world = ControllerHarness(lambda run, observed: actions)
    world.see(run_raw())
    world.cluster.fail("create", "Event", ApiError(403, "Forbidden", "no"))
    world.reconcile()
    assert world.cluster.objects["GalaRun", "lab", "pong"]["status"] == STATUS


def test_only_what_changed_of_the_status_is_sent() -> None:
    patches: list[Mapping[str, Any]] = []
    statuses: list[dict[str, Any]] = [
        {"state": "Starting", "steps": None, "finalModel": {"a": 1, "b": 2}},
        {"state": "Running", "steps": 5, "finalModel": {"a": 1}},
    ]
    world = ControllerHarness(lambda run, observed: Actions(status=statuses[0]))
    patch_status = world.cluster.patch_status

    async def spy(namespace: str, name: str, version: str, patch: Mapping[str, Any]) -> Any:
        patches.append(patch)
        return await patch_status(namespace, name, version, patch)

    world.cluster.patch_status = spy  # type: ignore[method-assign]
    world.see(run_raw())
    world.reconcile()
    statuses.pop(0)
    world.reconcile()
    assert patches == [
        {"state": "Starting", "finalModel": {"a": 1, "b": 2}},
        {"state": "Running", "steps": 5, "finalModel": {"b": None}},
    ]
    assert world.cluster.objects["GalaRun", "lab", "pong"]["status"] == without_nulls(statuses[0])


def test_fields_that_the_server_prunes_are_not_sent_repeatedly() -> None:
    world = ControllerHarness(lambda run, observed: Actions(status={**STATUS, "unknownToAnOldCrd": 1}))
    patch_status = world.cluster.patch_status

    async def prune(namespace: str, name: str, version: str, patch: Mapping[str, Any]) -> Any:
        known = {field: value for field, value in patch.items() if field in STATUS}
        return await patch_status(namespace, name, version, known)

    world.cluster.patch_status = prune  # type: ignore[method-assign]
    world.see(run_raw())
    for _ in range(3):
        assert world.reconcile() is None
    assert world.cluster.writes == [("patch", "GalaRun/status", "pong")]


def test_the_status_is_sent_again_after_another_client_changed_it() -> None:
    world = ControllerHarness(lambda run, observed: Actions(status=STATUS))
    world.see(run_raw())
    world.reconcile()
    world.see({**run_raw(), "status": {"state": "Nonsense"}})
    world.reconcile()
    assert world.cluster.objects["GalaRun", "lab", "pong"]["status"] == STATUS


@pytest.mark.parametrize("change", ["replaced", "edited"])
def test_a_status_decided_for_an_old_version_is_not_written_to_the_new_one(change: str) -> None:
    event = KubernetesEvent(type="Warning", reason="Failed", message="left out")
    world = ControllerHarness(lambda run, observed: Actions(status={"state": "Failed"}, events=(event,)))
    world.see(run_raw())
    if change == "replaced":  # the cache has not seen either change
        del world.cluster.objects["GalaRun", "lab", "pong"]
    world.cluster.put(run_raw(uid="its-successor") if change == "replaced" else run_raw(spec={"learners": 3}))

    assert world.reconcile() == CONFLICT_REQUEUE_SECONDS, "should the change's own event be lost"
    assert "status" not in world.cluster.objects["GalaRun", "lab", "pong"]
    assert not [raw for raw in world.cluster.objects.values() if raw["kind"] == "Event"]
    world.see(world.cluster.objects["GalaRun", "lab", "pong"])
    assert world.reconcile() is None
    assert world.cluster.objects["GalaRun", "lab", "pong"]["status"] == {"state": "Failed"}


def test_a_status_for_a_run_that_was_deleted_meanwhile_is_no_error_and_no_event() -> None:
    actions = Actions(status=STATUS, events=(KubernetesEvent(type="Normal", reason="RingFormed", message="2"),))
    world = ControllerHarness(lambda run, observed: actions)
    world.cache.put("GalaRun", run_raw())
    world.reconcile()
    assert not [raw for raw in world.cluster.objects.values() if raw["kind"] == "Event"]


KEYS = st.sampled_from(["", "a", "b"])  # few, so that the two documents share keys at every depth
LEAVES = st.sampled_from([0, 1, "", "a", [], [0], [0, 1], {}])
DOCUMENTS = st.dictionaries(KEYS, LEAVES | st.dictionaries(KEYS, LEAVES | st.dictionaries(KEYS, LEAVES)))


@pytest.mark.slow
@given(before=DOCUMENTS, after=DOCUMENTS)
def test_a_merge_patch_transforms_its_input_and_is_empty_only_for_equal_values(before: Any, after: Any) -> None:
    patch = compute_merge_patch(before, after)
    assert merged(before, patch) == after
    assert (not patch) == (before == after)
