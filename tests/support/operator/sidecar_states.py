"""The status of a pod with a sidecar, as the operator parses it."""

from api_objects import CREATED, pod_raw
from gala_operator.kube.parse import parse_pod

SIDECAR = {"name": "world", "image": "sim:1", "restartPolicy": "Always"}
WORKER = {"gpus": 0, "podTemplate": {"spec": {"initContainers": [SIDECAR]}}}
KILLED = {"terminated": {"exitCode": 137, "reason": "OOMKilled", "finishedAt": CREATED}}
BACK_OFF = {"waiting": {"reason": "CrashLoopBackOff", "message": "back-off 5m0s restarting failed container=world"}}
STATES = {
    "healthy": {"ready": True, "state": {"running": {}}},
    "unready": {"state": {"running": {"startedAt": CREATED}}},
    "exited": {"state": {"terminated": {"exitCode": 0, "reason": "Completed"}}},
    "backing off": {"state": BACK_OFF, "lastState": KILLED, "restartCount": 7},
    "restarted": {"ready": True, "state": {"running": {}}, "lastState": KILLED, "restartCount": 3},
}


def observe(sidecar, *, phase="Running", spec=SIDECAR, **worker):
    """Return the fields of an `ObservedPod` with that status of its sidecar. By default a running worker is ready."""
    state = {"waiting": {"reason": "PodInitializing"}} if phase == "Pending" else {"running": {}}
    worker = {"name": "learner", "ready": phase == "Running", "state": state} | worker
    ready = str(worker["ready"] and sidecar.get("ready", False))
    raw = pod_raw(
        phase=phase,
        conditions=[{"type": type_, "status": ready} for type_ in ("Ready", "ContainersReady")],
        containerStatuses=[worker],
        initContainerStatuses=[{"name": "world", **sidecar}],
    )
    pod = parse_pod(raw | {"spec": {"initContainers": [spec]}})
    keys = ("phase", "ready", "troubled_sidecars", "awaited_container", "waiting_reason", "termination_message")
    return {key: getattr(pod, key) for key in keys}
