"""A run's checkpoint volume: claims, unless it has storage or says otherwise.

A run that an operator without this default has started stays without claims, since its cluster may have none to give.
The status and the plan's ConfigMap both record which kind a run is, because either may be lost.
"""

from __future__ import annotations

from dataclasses import replace
from posixpath import normpath

from gala import names
from gala.crd.status_schema import RunStatus
from gala.spec import GalaRun, RunSpec
from gala.spec.pod.worker import DEFAULT_CLAIM_SIZE, CheckpointVolume
from gala.support.safe_json import at
from gala_operator.observed import ANNOTATION_CLAIMS_BY_DEFAULT, Observed, RunObject
from gala_operator.reconcile.children import children


def record_default(run: RunObject, observed: Observed) -> RunObject:
    """Return the run with `status.claimsByDefault`, unless it has started without."""
    if not _has_default(run, observed):
        return run
    return replace(run, status={**run.status, **RunStatus(claims_by_default=True).to_json()})


def resolve_volume(run: RunObject, document: GalaRun, observed: Observed) -> GalaRun:
    """Return the document whose `checkpoint.volume` has a size or a claim's name, or is None for an emptyDir.

    Its storage must be resolved already.
    """
    spec, volume = document.spec, document.spec.checkpoint.volume
    if volume is None and spec.storage is None and not _mounts_own_output(spec) and _has_default(run, observed):
        volume = CheckpointVolume()
    if volume is None or volume.ephemeral:
        volume = None
    elif volume.claim_name is None:
        volume = volume.model_copy(update={"size": volume.size or DEFAULT_CLAIM_SIZE, "ephemeral": None})
    checkpoint = spec.checkpoint.model_copy(update={"volume": volume})
    return document.model_copy(update={"spec": spec.model_copy(update={"checkpoint": checkpoint})})


def is_ephemeral(run: RunObject) -> bool:
    """Return whether the user has agreed that the run's files go with its pods."""
    return at(run.document, "spec", "checkpoint", "volume", "ephemeral") is True


def _has_default(run: RunObject, observed: Observed) -> bool:
    plan = children.find_plan_child(run, observed)
    is_recorded = run.recorded.claims_by_default or (plan and ANNOTATION_CLAIMS_BY_DEFAULT in plan.annotations)
    return bool(is_recorded) or not children.has_started(run, observed)


def _mounts_own_output(spec: RunSpec) -> bool:
    mounts = spec.worker.pod_template.spec.volume_mounts if spec.worker.pod_template else ()
    return any(normpath(mount.mount_path) == names.OUTPUT_MOUNT for mount in mounts)
