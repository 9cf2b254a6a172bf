"""The complaint about sidecars that have exited or are not ready. The kubelet restarts them."""

from __future__ import annotations

import re
from datetime import datetime, timedelta
from typing import Final

from gala import names
from gala.crd.status_schema import Complaint
from gala.formats.notices import MAX_MESSAGE_LENGTH
from gala_operator.observed import ObservedPod, Sidecar
from gala_operator.reconcile.base.context import ReconcileContext
from gala_operator.reconcile.base.pod_diagnosis import OOM_KILLED, SIDECAR_FAILED, SLOW_CONTAINER

_REMEDIES: Final = {
    OOM_KILLED: "raise its resources.limits.memory",
    "Permission denied": "set its securityContext.runAsUser to its image's user",
    "Read-only file system": "mount a volume there, or set its securityContext.readOnlyRootFilesystem to false",
    "exit code 0": "run its server in a loop, since each restart waits longer",
    "exit code 137": "check its probes and its memory limit",
    "exit code": "correct the cause in its log",
    "": "check its probes",
}
"""By the first of these phrases that its last exit has."""
_STOPPED: Final = re.compile(rf"(?!{OOM_KILLED})\w+, exit code (0|137|143)\b")
"""Matches the last exit of a sidecar that the kubelet may have stopped."""


def collect_sidecar_complaints(ctx: ReconcileContext) -> list[Complaint]:
    """Return one complaint for all pods, or none. It describes a sidecar that is down, if there is one."""
    found = [(pod, each) for pod in ctx.pods.values() for each in pod.troubled_sidecars if _is_due(pod, each, ctx.now)]
    if not found:
        return []
    pod, sidecar = min(found, key=lambda pair: (pair[0].has_exited, pair[1].is_ready, pair[0].name))
    affected = {each.name for each, _ in found}
    ranks = [rank for rank in ctx.plan.ranks if ctx.pod_name(rank) in affected]
    return [Complaint(kind=SIDECAR_FAILED, message=_describe(pod, sidecar, ctx.run.namespace), ranks=ranks)]


def _is_due(pod: ObservedPod, sidecar: Sidecar, now: datetime) -> bool:
    age = now - (sidecar.since or pod.created)
    if not sidecar.last_exit:
        return pod.phase == "Running" and age >= SLOW_CONTAINER
    return not sidecar.is_ready or age < timedelta(seconds=names.HEALTHY_SECONDS)


def _describe(pod: ObservedPod, sidecar: Sidecar, namespace: str) -> str:
    state = "runs again" if sidecar.is_ready else "is not ready" if sidecar.is_running else "is down"
    if sidecar.waiting:
        state = f"waits in {sidecar.waiting}"
    elif sidecar.restarts and not (sidecar.is_running or pod.has_exited):  # a kubelet may report only the exit
        state = "waits in a back-off of up to five minutes"
    if sidecar.last_exit:
        state += f" after {sidecar.restarts} restart{'s' * (sidecar.restarts != 1)} (last exit: {sidecar.last_exit})"
    remedy = next(remedy for phrase, remedy in _REMEDIES.items() if phrase in sidecar.last_exit)
    if sidecar.waiting and "CrashLoopBackOff" not in sidecar.waiting:
        remedy = "check its image, and the objects that it refers to"
    if sidecar.has_hook and (_STOPPED.match(sidecar.last_exit) or "PostStartHookError" in sidecar.waiting):
        is_awaited = pod.awaited_container is not None and pod.awaited_container.name == sidecar.name
        if "PostStartHookError" in sidecar.waiting or (is_awaited and "FailedPostStartHook" in (pod.warning or "")):
            remedy = "its postStart hook has failed (FailedPostStartHook): correct or remove it"
        else:  # Events are read only while a pod starts, and not at once
            remedy = f"if the pod has the Event FailedPostStartHook, correct its postStart hook, or else {remedy}"
    previous = " --previous" if sidecar.last_exit and sidecar.is_running else ""
    advice = f"; {remedy}; see kubectl logs {pod.name} -c {sidecar.name} -n {namespace}{previous}"
    return f"{pod.name}: the sidecar {sidecar.name} {state}"[: MAX_MESSAGE_LENGTH - len(advice)] + advice
