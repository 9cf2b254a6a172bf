"""The output of `decide`: every action that the controller can take on a run.

The controller performs `adopt`, `create_secret`, `apply` in order, `pod_groups`, `delete_claims`, then `delete`,
`create` and `annotate`, then `requests`, and then writes the status and posts the Events. A
failed request ends the reconcile, and the next one decides afresh. A refused claim or disruption budget does not end
it; only the pod of that claim is skipped.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Literal

from gala_operator.observed import ObservedPod

Manifest = Mapping[str, Any]
"""A Kubernetes object in its JSON form."""


@dataclass(frozen=True, kw_only=True, slots=True)
class DeletePod:
    """Deletion of a pod. The uid is a precondition, which protects a successor of the same name."""

    name: str
    uid: str
    force: bool = False
    """Remove it without waiting for its node to confirm that it has ended."""


@dataclass(frozen=True, kw_only=True, slots=True)
class DeleteClaim:
    """Deletion of one of the run's own claims. The uid is a precondition."""

    name: str
    uid: str


def plan_deletions(pods: Iterable[ObservedPod | None]) -> tuple[DeletePod, ...]:
    """Return deletions of the pods that exist and are not being deleted already, each once."""
    deletions = (DeletePod(name=pod.name, uid=pod.uid) for pod in pods if pod is not None and not pod.deleting)
    return tuple(dict.fromkeys(deletions))


@dataclass(frozen=True, kw_only=True, slots=True)
class WorkerRequest:
    """A POST without a body to a learner or the supervisor in a shared pod. Best effort, idempotent."""

    ip: str
    port: int
    path: str
    """Begins with a slash."""


@dataclass(frozen=True, kw_only=True, slots=True)
class CopyResult:
    """A copy of the results from the pod that serves them into Secrets. Its outcome is added to the status."""

    pod: ObservedPod
    ip: str
    port: int
    sha256: str | None
    """SHA-256 that the final model must have."""


@dataclass(frozen=True, kw_only=True, slots=True)
class AnnotatePod:
    """Annotation of a pod. The uid is part of the patch, which protects a successor of the same name."""

    name: str
    uid: str
    annotations: Mapping[str, str | None]
    """None removes one."""
    is_optional: bool = False
    """A refusal is only logged."""


@dataclass(frozen=True, kw_only=True, slots=True)
class KubernetesEvent:
    """A Kubernetes Event on the GalaRun. The controller posts a (reason, message) once per transition."""

    type: Literal["Normal", "Warning"]
    reason: str
    """CamelCase: RingFormed, LearnerRestarted, Unschedulable..."""
    message: str
    announces_creation: bool = False
    """The Event is about an object that this reconcile creates, and is dropped if the creation is refused."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Actions:
    """The actions of one reconcile. In the steady state only `status` and `poll` are set."""

    apply: tuple[Manifest, ...] = ()
    """Children other than pods that are missing or differ, for server-side apply."""
    create: tuple[Manifest, ...] = ()
    """Pods. 409 AlreadyExists counts as success."""
    delete: tuple[DeletePod, ...] = ()
    annotate: tuple[AnnotatePod, ...] = ()
    delete_run: bool = False
    """The run's TTL has expired."""
    status: Mapping[str, Any] = field(default_factory=dict)
    """The complete desired status. The controller writes it if it differs from the last one seen."""
    events: tuple[KubernetesEvent, ...] = ()
    requeue_at: datetime | None = None
    """Time of the next reconcile if nothing changes: a back-off, a deadline, the TTL or withheld progress."""
    poll: bool = False
    """Whether to poll the workers' /status."""
    requests: tuple[WorkerRequest, ...] = ()
    """/release lets a worker exit, and /finalize has it make the final model. Supervisors get commands."""
    delete_claims: tuple[DeleteClaim, ...] = ()
    copy_result: CopyResult | None = None
    create_secret: bool = False
    """Create the run's Secret, unless it exists. Its content is random, so the controller makes it."""
    retries_refusal: bool = False
    """If a request is refused, reconcile again at `requeue_at` instead of after the work queue's back-off."""
    pod_groups: tuple[Manifest, ...] = ()
    """The run's PodGroups, for server-side apply. They are not watched, since most clusters lack their kind."""
    adopt: tuple[tuple[str, str], ...] = ()
    """The kinds and names of objects without an owner, which become the run's in this order."""
    mark_released: tuple[str, ...] = ()
    """Names of claims without an owner, which get `ANNOTATION_RELEASED`. Best effort."""
    final_status: str | None = None
    """A new value for `names.ANNOTATION_FINAL_STATUS`."""
