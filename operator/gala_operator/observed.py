"""The input of `decide`: frozen records of a run, its children and its polled progress.

`kube.parse` builds them from raw objects, and `kube.cache` stores them. A missing or malformed field becomes None.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from functools import cached_property
from typing import Any, Final, Literal

from gala import names
from gala.crd.status_schema import RunStatus
from gala.formats.pod_status import LearnerState
from gala.formats.worker_status import StorageStatus, WorkerStatus
from gala.spec import GalaRun, parse
from gala.support.safe_json import mapping

PodPhase = Literal["Pending", "Running", "Succeeded", "Failed", "Unknown"]
ChildKind = Literal["Service", "ConfigMap", "NetworkPolicy", "PodDisruptionBudget", "PersistentVolumeClaim"]
"""Kinds of children other than pods, in the order of their creation."""
PREPARING: Final = frozenset({"ContainerCreating", "PodInitializing"})
"""Waiting reasons while a node prepares a pod; the second appears with init containers or sidecars."""
NODE_ENDINGS: Final = frozenset(
    ["DeletionByPodGC", "DeletionByTaintManager", "NodeLost", "NodeShutdown", "Shutdown", "Terminated"]
)
"""Kubernetes's reasons for a pod that it ended because its node was deleted, unresponsive or shut down."""
_OF_CLAIMS: Final = re.compile(r"unbound .*PersistentVolumeClaims|binding volumes|available persistent volumes")
"""Matches the scheduler's messages about a claim without a volume."""
ANNOTATION_RELEASED: Final = f"{names.GROUP}/released"
"""On a claim without an owner: it is the user's, and no restored run adopts it. Users may set it too."""
ANNOTATION_CLAIMS_BY_DEFAULT: Final = f"{names.GROUP}/claims-by-default"
"""On the plan's ConfigMap: the run has `status.claimsByDefault`."""


@dataclass(frozen=True, kw_only=True)
class RunObject:
    """A GalaRun as delivered by the API server. Its spec may be invalid."""

    namespace: str
    name: str
    uid: str
    generation: int
    deleting: bool
    document: Mapping[str, Any]
    """apiVersion, kind, metadata and spec: the input of `gala.spec.parse`."""
    status: Mapping[str, Any]
    """The status as last seen, as JSON for patches; empty at first. Read it through `recorded`."""
    finalizers: tuple[str, ...] = ()
    """Finalizers of other controllers, which keep a deleted run."""
    labels: Mapping[str, str] = field(default_factory=dict)
    """The labels of its queue, which are passed on to its pods."""
    shared_labels: Mapping[str, str] = field(default_factory=dict)
    """The labels that are passed on to all its objects."""
    own_labels: Mapping[str, str] = field(default_factory=dict)
    """All of `metadata.labels`."""
    shared_annotations: Mapping[str, str] = field(default_factory=dict)
    created: datetime | None = None

    @property
    def identity(self) -> str:
        """The uid in its labels, plan and files. After a restore, only owner references and Events have the new one."""
        return self.recorded.original_uid or self.uid

    @cached_property
    def recorded(self) -> RunStatus:
        """The status as last seen, parsed once."""
        return RunStatus.read(self.status)

    def parse(self) -> GalaRun:
        """Validate the document. If it names no algorithm, it has the one that the status records.

        The API server prunes fields that its CRD lacks and fills in the defaults of the rest. Unknown fields therefore
        come from a newer CRD, and are ignored.

        Raises:
            SpecError: with every problem of the document.
        """
        began = {"algorithm": self.recorded.algorithm} if self.recorded.algorithm else {}
        return parse({**self.document, "spec": {**began, **mapping(self.document, "spec")}}, unknown="ignore")


@dataclass(frozen=True, kw_only=True, slots=True)
class Workload:
    """Kueue's Workload of a pod group."""

    is_active: bool = True
    cause: str = ""
    """Kueue's reason why it is not admitted; empty if it gives none."""


@dataclass(frozen=True, kw_only=True, slots=True)
class AwaitedContainer:
    """The init container that has begun, and that the rest of its pod waits for."""

    name: str
    is_sidecar: bool
    failure: str = ""
    """The cause of a sidecar's last exit, if it has been restarted."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Sidecar:
    """A container beside the worker's that has begun, and has exited or is not ready."""

    name: str
    is_ready: bool = False
    is_running: bool = False
    restarts: int = 0
    last_exit: str = ""
    """The reason, the exit code and the last line of the log; empty if it has never exited."""
    since: datetime | None = None
    """Time of that exit, or else of its start."""
    waiting: str = ""
    """The kubelet's reason for not restarting it yet, with the length of a back-off."""
    has_hook: bool = False
    """Whether it has a postStart hook."""


@dataclass(frozen=True, kw_only=True, slots=True)
class ObservedPod:
    """A pod that carries a run's label."""

    name: str
    uid: str
    run_uid: str
    """Its run's `identity`, which tells it from a pod of an earlier run of the same name."""
    role: str
    """The rank's role when the pod was created, or `names.ROLE_RESULTS`."""
    rank: int | None
    """None for the results pod; the first rank of a shared pod."""
    attempt: int
    plan_epoch: int
    """The plan-epoch annotation. Patching it makes the kubelet refresh the mounted plan."""
    created: datetime
    deleting: bool
    phase: PodPhase
    """Succeeded or Failed as soon as the worker's container has exited, even if a sidecar is still running."""
    ready: bool
    """Whether the worker's container is ready, whatever its sidecars do."""
    ip: str | None
    scheduling_problem: str | None = None
    """The scheduler's message while the pod is unschedulable."""
    gates: tuple[str, ...] = ()
    """Names of its scheduling gates, such as that of a queue that has not admitted it yet."""
    scheduled: datetime | None = None
    """Time at which it was bound to a node."""
    waiting_reason: str | None = None
    """The container's waiting reason, such as ErrImagePull or ContainerCreating."""
    waiting_message: str | None = None
    awaited_container: AwaitedContainer | None = None
    troubled_sidecars: tuple[Sidecar, ...] = ()
    exit_code: int | None = None
    termination_reason: str | None = None
    """The container's reason (OOMKilled, Error, Completed), or the cluster's (such as Evicted) if it gives one."""
    termination_message: str | None = None
    """The cluster's message, or else the last lines of the container's log (FallbackToLogsOnError)."""
    disrupted: bool = False
    """The cluster has ended the pod or is ending it, which does not count against `backoffLimit`.

    This covers the condition DisruptionTarget, rejection by the node, and reasons such as Preempted, NodeShutdown and
    Evicted. An eviction for exceeding the pod's storage limit is a failure instead.
    """
    finished_at: datetime | None = None
    ready_duration: timedelta = timedelta()
    """For a terminated pod: the time from its container's start until it stopped being ready."""
    node: str | None = None
    """None until the pod is scheduled."""
    lingering: bool = False
    """The worker's container has exited, but an injected sidecar is still running."""
    temporary_output: bool = False
    """The pod's checkpoints are on an emptyDir, whatever the run's spec says now."""
    secrets: tuple[str, ...] = ()
    """Names of the mounted Secrets. The container is not created until all exist."""
    deletion_deadline: datetime | None = None
    """The deletionTimestamp: the end of a terminating pod's grace period."""
    finalizers: tuple[str, ...] = ()
    """Finalizers of other controllers, which keep a deleted pod."""
    conventions: int = 0
    """The conventions of its run; 0 if it does not record them."""
    last_learners: tuple[LearnerState, ...] = ()
    """For a terminated shared pod: its supervisor's last report, if it could write one."""
    marked_time: datetime | None = None
    """Time at which Kubernetes marked it as not ready because its node is; None if that is not its state now."""
    is_forced: bool = False
    """It was deleted without a grace period, so only a finalizer keeps it."""
    incarnation: int = 0
    """See `names.ENV_INCARNATION`."""
    claim: str | None = None
    """Name of the claim that its checkpoints are on."""
    eviction_marks: Mapping[str, str] = field(default_factory=dict)
    """Its annotations for autoscalers; see `manifests.eviction`."""
    protections: str = ""
    """See `names.ANNOTATION_PROTECTIONS`."""
    pod_group: str = ""
    """Name of its PodGroup; see `manifests.pod_groups`."""
    avoids_nodes: bool = False
    """See `names.ANNOTATION_AVOIDED_NODES`."""
    operator_digest: str | None = None
    """See `names.ANNOTATION_OPERATOR_DIGEST`; None if the pod does not check the operator's requests."""
    warning: str | None = None
    """While it `is_preparing`: the reason and message of its latest Event, if that is a warning."""
    queue_group: str = ""
    """Name of its pod group and of that group's Workload; see `manifests.kueue`."""
    queue_group_size: int = 0
    is_queue_group_closed: bool = False
    was_deactivated: bool = False
    """Kueue has deleted it because its Workload was deactivated."""
    was_evicted: bool = False
    """Kueue has deleted it, and has put its Workload back into the queue."""
    is_queue_managed: bool = False
    """It counts against a queue of Kueue, which may pre-empt it."""
    workload: Workload | None = None
    """While it `is_queued` or `was_deactivated`: its Workload, once that has been read."""
    owner_uid: str | None = None
    is_orphan: bool = False
    """For both see `ObservedChild`."""

    @property
    def is_live(self) -> bool:
        """Whether it runs or may yet run."""
        return not (self.deleting or self.has_exited)

    @property
    def is_queued(self) -> bool:
        """Whether it waits for Kueue to admit it."""
        return names.KUEUE_GATE in self.gates and self.is_live

    @property
    def has_queue_finalizer(self) -> bool:
        """Whether Kueue keeps it as a member of a pod group."""
        return bool(self.queue_group) and names.KUEUE_FINALIZER in self.finalizers

    @property
    def is_deactivated(self) -> bool:
        """Whether Kueue has stopped it, and its Workload has not been seen to be active again."""
        is_active = self.workload is not None and self.workload.is_active
        return self.was_deactivated and self.has_queue_finalizer and not is_active

    @property
    def is_preparing(self) -> bool:
        """Whether its node has yet to create the worker's container."""
        return self.phase == "Pending" and self.waiting_reason in PREPARING and not self.deleting

    @property
    def has_exited(self) -> bool:
        """Whether the worker's container has ended."""
        return self.phase in ("Succeeded", "Failed")

    @property
    def has_ended_with_node(self) -> bool:
        """Whether Kubernetes has ended the pod, or is ending it, because its node is gone."""
        return self.disrupted and self.termination_reason in NODE_ENDINGS

    def http_port(self, rank: int) -> int:
        """Return the HTTP port of one of its ranks, like `gala.placement.pods.http_port` but without a valid spec."""
        return names.PORT_HTTP + names.PORTS_PER_LEARNER * (rank - (self.rank or 0))


@dataclass(frozen=True, kw_only=True, slots=True)
class ObservedChild:
    """A child other than a pod."""

    kind: ChildKind
    name: str
    owner_uid: str | None
    """uid of the owning GalaRun; None for an unrelated object of the same name."""
    annotations: Mapping[str, str] = field(default_factory=dict)
    """The annotations under gala.dev/: hashes and the plan epoch."""
    deleting: bool = False
    uid: str = ""
    created: datetime | None = None
    node: str | None = None
    """For a claim: the node that its volume was provisioned for, if it waited for a pod."""
    run_uid: str = ""
    """See `ObservedPod`."""
    is_orphan: bool = False
    """It has no owner of any kind."""
    planned_storage: Mapping[str, Any] | None = None
    """For an orphan with a plan: that plan's `spec.storage`."""
    size: str = ""
    """For a claim: the storage that it requests."""
    storage_class: str | None = None
    is_empty: bool = False
    """For a claim: it has no volume, and no source to fill one from."""
    event: str | None = None
    """For such a claim: the reason and message of its latest Event, once that has been read."""

    def delays(self, pod: ObservedPod) -> bool:
        """Return whether this is a claim without a volume, and its pod waits for that rather than for room."""
        is_awaited = self.node is not None or _OF_CLAIMS.search(pod.scheduling_problem or "") is not None
        return self.is_empty and self.name == pod.name and pod.node is None and is_awaited


@dataclass(frozen=True, kw_only=True, slots=True)
class SupervisorReport:
    """The response of a shared pod's supervisor to GET /status."""

    pod_uid: str
    epoch: int
    """Epoch of the plan that it follows."""
    learners: Mapping[int, LearnerState]
    """By rank; only ranks that belong in this pod."""


@dataclass(frozen=True, kw_only=True, slots=True)
class LearnerProgress(WorkerStatus):
    """A learner's response to GET /status, and the pod that it came from."""

    pod_uid: str
    """Empty once the process that responded is known to have ended in a shared pod."""
    results: ResultsProgress | None = None
    """Set once the learner has finished, if it can make the final model itself; the state is idle until asked."""


@dataclass(frozen=True, kw_only=True, slots=True)
class ResultsProgress:
    """The results pod's response to GET /status, or a host's `results` object."""

    pod_uid: str
    state: str
    """collecting, evaluating, storing, ready or failed; for a learner also idle."""
    message: str = ""
    card: Mapping[str, Any] | None = None
    """The final model's card (`final/card.json`), once state is ready."""
    sha256: str | None = None
    """SHA-256 of final/model.safetensors."""
    uri: str | None = None
    """The model's place in the run's storage, once it is stored."""
    storage: StorageStatus | None = None


@dataclass(frozen=True, kw_only=True, slots=True)
class Silence:
    """The polls in a row that a learner in a ready pod has not answered."""

    pod_uid: str
    began: float
    """Time of the first, on the poller's clock."""
    seconds: float = 0.0
    """From the first to the latest."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Observed:
    """Everything known about a run apart from the GalaRun object."""

    pods: tuple[ObservedPod, ...] = ()
    children: tuple[ObservedChild, ...] = ()
    progress: Mapping[int, LearnerProgress] = field(default_factory=dict)
    """The last response of each rank. That of a removed pod stays until its successor responds."""
    results: ResultsProgress | None = None
    disrupted_pods: Mapping[str, ObservedPod] = field(default_factory=dict)
    """By name: the last pod of that name that was removed, if the cluster disrupted it."""
    supervisors: Mapping[str, SupervisorReport] = field(default_factory=dict)
    """The last response of each shared pod, by its name."""
    silences: Mapping[int, Silence] = field(default_factory=dict)
    """By rank, if the last poll went unanswered."""
    is_quota_wanted: bool = False
    """For an ended run: another run of its namespace waits for quota that a results pod uses."""
    silent_pods: frozenset[str] = frozenset()
    """uids of the pods with a `marked_time` that have answered none of their last polls."""
