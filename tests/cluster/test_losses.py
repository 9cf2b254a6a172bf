"""Losses of training are reported: a full volume, the suspension after it, and a run that starts over."""

import sys
from collections.abc import Iterator

import pytest

MINUTE = 60.0


@pytest.fixture
def small_volume(namespace, operator) -> Iterator[str]:
    """The path on the node of a real file system of 4 MB, which the claim `small` is bound to."""
    cluster, name = namespace.cluster, f"small-{namespace.name}"
    path = f"/tmp/hostpath_pv/{name}"
    cluster.enter("mount", "--mkdir", "--types=tmpfs", "--options=size=4m", "tmpfs", path)
    shared = {"storageClassName": "", "accessModes": ["ReadWriteOnce"]}
    anywhere = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}
    place = {"local": {"path": path}, "nodeAffinity": {"required": {"nodeSelectorTerms": [anywhere]}}}
    volume = {"kind": "PersistentVolume", "spec": {**shared, **place, "capacity": {"storage": "4Mi"}}}
    request = {"volumeName": name, "resources": {"requests": {"storage": "4Mi"}}}
    claim = {"kind": "PersistentVolumeClaim", "spec": {**shared, **request}}
    cluster.send("POST", "/api/v1/persistentvolumes", {"apiVersion": "v1", "metadata": {"name": name}, **volume})
    namespace.apply({"apiVersion": "v1", "metadata": {"name": "small"}, **claim})
    yield path
    cluster.kubectl("delete", "persistentvolume", name, "--wait=false")
    cluster.enter("umount", "--lazy", path)


@pytest.mark.timeout(720, func_only=True)
def test_a_full_volume_and_a_run_that_starts_over_are_reported(namespace, operator, slow_pole, small_volume, until):
    cluster, ephemeral = namespace.cluster, {"volume": {"ephemeral": True}}
    namespace.apply(
        slow_pole("full", learners=1, checkpoint={"volume": {"claimName": "small"}, "everySeconds": 1}),
        slow_pole("bare", learners=1, algorithm="PPO", hyperparameters={"rolloutLength": 16}, checkpoint=ephemeral),
    )

    def wait_steps(run: str, least: int) -> int:
        what = f"{run} has {least} steps"
        namespace.wait("galaruns", run, lambda found: found.get("status", {}).get("steps", 0) >= least, what=what)
        return int(namespace.status(run)["steps"])

    def wait_warning(run: str, reason: str) -> str:
        def find() -> str | None:
            found = (each for each in namespace.items("events") if each["involvedObject"]["name"] == run)
            return next(
                (each["message"] for each in found if (each["type"], each["reason"]) == ("Warning", reason)), None
            )

        return until(f"the Event {reason} of {run}", find, MINUTE)

    def show(run: str) -> str:
        return cluster.run(sys.executable, "-P", "-m", "gala", "status", run, "--namespace", namespace.name)

    def list_saved() -> list[int]:
        names = cluster.enter("ls", f"{small_volume}/full/learner-0/checkpoints", check=False).split()
        return [int(name.removeprefix("step-").partition(".")[0]) for name in names if name.startswith("step-")]

    until("a checkpoint", list_saved)
    # The second writer takes the room that the removal of an old checkpoint may have freed since the first.
    fill = f"cat /dev/zero >>{small_volume}/filler; sleep 2; cat /dev/zero 2>&1 >>{small_volume}/filler; true"
    assert "No space left on device" in cluster.enter("sh", "-c", fill)
    namespace.wait_condition("full", "LearnersHealthy", "CheckpointFailed", MINUTE, says="No space left on device")
    assert "No space left on device" in wait_warning("full", "CheckpointFailed")
    assert f'name="full",namespace="{namespace.name}",reason="CheckpointFailed"}} 1' in operator.get("/metrics")
    saved = max(list_saved())
    reached = {"full": wait_steps("full", saved + 50), "bare": wait_steps("bare", 50)}
    pod_uid = namespace.incarnations("bare")["bare-0"][0]
    namespace.kill_container("bare-0")
    namespace.patch("full", runPolicy={"suspend": True})
    namespace.wait_condition("full", "Suspended", "OnlyCopy")
    namespace.delete("pod", "full-0")
    assert namespace.wait_state("full", "Suspended")["suspensionLoss"] == "CheckpointsFailed"
    assert "start over" in wait_warning("full", "Suspended")

    cluster.enter("rm", f"{small_volume}/filler")
    namespace.patch("full", runPolicy={"suspend": False})
    namespace.wait_replaced("bare-0", pod_uid)
    for run, steps, reason, cause in (
        ("bare", 0, "NoCheckpoint", "neither claims"),
        ("full", saved, "CheckpointsFailed", "No space left on device"),
    ):
        namespace.wait_state(run, "Running")
        message, status = wait_warning(run, "TrainingRolledBack"), namespace.status(run)
        rollback = status["lastRollback"]
        assert namespace.start_event(f"{run}-0")["globalSteps"] == steps
        assert (status["rollbacks"], rollback["toSteps"], rollback["reason"]) == (1, steps, reason)
        assert rollback["fromSteps"] >= reached[run]
        assert f"from {rollback['fromSteps']:,} to {steps:,} steps" in message
        assert cause in message
    assert message in show("full")
    namespace.wait_condition("full", "LearnersHealthy", "LearnersRecovered")
