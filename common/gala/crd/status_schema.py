"""A GalaRun's status: the typed model that the operator reads and writes, and from which the CRD's schema is made.

To add a field, add a line to its record and run `make manifests`. The docstring of a list's entry is its description.
"""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal, get_args

from pydantic import Field, OnErrorOmit, WithJsonSchema

from gala import names
from gala.crd.record import Count32, Count64, Record, Time, field
from gala.formats import worker_status
from gala.formats.complaints import MAX_COMPLAINTS
from gala.formats.notices import MAX_KIND_LENGTH, MAX_MESSAGE_LENGTH, MAX_NOTICES
from gala.formats.pod_status import MAX_LOG
from gala.spec.base import Integer, Number, Switch
from gala.spec.environment import MAX_INFO_KEYS
from gala.spec.parsing.schema import Schema, plain

ENDED: Final = ("Succeeded", "Failed")
"""Terminal states."""
STATES: Final = ("Pending", "Starting", "Running", "Degraded", "Suspended", *ENDED)
ConditionType = Literal[
    "Accepted",
    "PodsReady",
    "RingFormed",
    "GPUsInUse",
    "CPUSufficient",
    "StorageAvailable",
    "LearnersHealthy",
    "NoticesReported",
    "Progressing",
    "Suspended",
    "Succeeded",
    "Failed",
    "ModelAvailable",
    "Reconciling",
    "Stalled",
]
CONDITIONS: Final[tuple[ConditionType, ...]] = get_args(ConditionType)
"""Condition types, in the order in which a status lists them."""
LEARNER_STATES = (
    *("pending", "starting", "training", "waiting", "stopping"),
    *("finished", "backing off", "failed", "lost"),
)
MAX_DEVICE: Final = worker_status.MAX_DEVICE
MAX_CAUSE: Final = worker_status.MAX_CAUSE
MAX_URI: Final = 1024
MAX_CRASH_LOGS: Final = 16
MAX_FAILED_NODES: Final = 3

GPU_UNUSED: Final = "GPUUnused"
"""Reason of GPUsInUse=False, and of the Warning Event: a learner holds a GPU and computes on the CPU."""
GPU_STARVED: Final = "GPUStarved"
"""Reason of CPUSufficient=False, and of the Warning Event: the pods have too little CPU to keep their GPUs busy."""
STORAGE_UNAVAILABLE: Final = "StorageUnavailable"
"""Reason of StorageAvailable=False, and of the Warning Event: uploads fail, and are retried."""
ONLY_COPY: Final = "OnlyCopy"
"""Reason of Suspended=False, and of the Warning Event: the run goes on, since its pods have its only training."""
STORED: Final = "Stored"
"""Reason of ModelAvailable=True: the model is at `finalModel.uri`, and no pod serves it."""
SERVED: Final = "Served"
"""Reason of ModelAvailable=True: the pod `finalModel.location` serves the model."""
IN_SECRETS: Final = "InSecrets"
"""Reason of ModelAvailable=True, and of the Event: the model is in `finalModel.archive`, and no pod serves it."""
IN_CONFIG_MAPS: Final = "InConfigMaps"
"""The same for an archive of format 1."""
COPIED: Final = (IN_SECRETS, IN_CONFIG_MAPS)
RESTORING: Final = "Restoring"
"""Reason of ModelAvailable=False: the model is on a volume, and the results pod is being started to serve it."""
ON_VOLUME_ONLY: Final = "OnVolumeOnly"
"""Reason of ModelAvailable=False: the model is on the claim `finalModel.claimName`, and no pod will serve it."""
RESULT_GONE: Final = "ResultGone"
"""Reason of ModelAvailable=False, and of the Warning Event: the model is lost."""

MUTUAL_TLS: Final = "MutualTLS"
"""A protection: gossip, or the hub of A3C and IMPALA, is encrypted and admits only the holders of a certificate."""
OPERATOR_ONLY: Final = "OperatorOnly"
"""A protection: the supervisors of shared pods obey only the operator."""
TOKEN_REQUIRED: Final = "TokenRequired"
"""A protection: the HTTP routes that serve files or end a worker require the run's token."""
HTTPS: Final = "HTTPS"
"""A protection: tokens and files travel under TLS, and the rendezvous of A2C and PPO needs the certificate."""

SuspensionLoss = Literal["CheckpointsDeleted", "CheckpointsNotStored", "CheckpointsFailed"]

_Notice = Annotated[str, Field(description="A notice.", json_schema_extra={"maxLength": MAX_MESSAGE_LENGTH})]
_NoticeKind = Annotated[str, Field(description="A kind.", json_schema_extra={"maxLength": MAX_KIND_LENGTH})]
_Protection = Annotated[str, Field(description="A protection.", json_schema_extra={"maxLength": 64})]
_Node = Annotated[str, Field(description="A node.", json_schema_extra={"maxLength": 253})]
_Rank = Annotated[
    Count32, WithJsonSchema({"description": "A rank.", "type": "integer", "format": "int32", "minimum": 0})
]
_SHARES = {name: {"description": f"Share of {name}.", "type": "number"} for name in worker_status.TimeShares._fields}
_TimeShares = Annotated[dict[str, Number], WithJsonSchema({"type": "object", "properties": _SHARES})]
_Info = Annotated[dict[str, Number], WithJsonSchema({"type": "object", "additionalProperties": {"type": "number"}})]


def _list_by(key: str, description: str, max_items: int) -> Any:
    keys: dict[str, Any] = {"x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": [key]}
    return field(description, list, maxItems=max_items, **keys)


class Condition(Record):
    """One condition."""

    required = ("type", "status", "lastTransitionTime", "reason", "message")

    type: str = field("Condition type, such as Accepted or RingFormed.", str, minLength=1, maxLength=316)
    status: str = field("Whether the condition holds.", str, enum=["True", "False", "Unknown"])
    observed_generation: Count64 | None = field("Generation of the spec that this condition reflects.")
    last_transition_time: Time | None = field("Time at which the condition's status last changed.")
    reason: str = field(
        "Machine-readable reason, in CamelCase.",
        str,
        pattern="^[A-Za-z]([A-Za-z0-9_,:]*[A-Za-z0-9_])?$",
        maxLength=1024,
    )
    message: str = field("Human-readable explanation.", str, maxLength=32768)

    @property
    def is_true(self) -> bool:
        """Whether the condition is present and holds."""
        return self.status == "True"

    @property
    def is_false(self) -> bool:
        """Whether the condition is present and does not hold."""
        return self.status == "False"


class Termination(Record):
    """The end of a pod, as `lastDisruption` describes it."""

    pod_uid: str = field("UID of the pod.", str, maxLength=128)
    reason: str = field(
        "Reason given by the cluster, such as EvictionByEvictionAPI or PreemptionByScheduler.", str, maxLength=256
    )
    message: str = field("Message given by the cluster.", str, maxLength=1024)
    time: Time | None = field("Time at which the pod ended.")
    node: str | None = field("Node of the pod.", maxLength=253)


class LastFailure(Termination):
    """The end of a pod or process that failed by itself."""

    reason: str = field("Reason, such as OOMKilled, Misconfigured or Error.", str, maxLength=256)
    message: str = field("Last line of the pod's log, and its exit code.", str, maxLength=1024)
    process: Count32 | None = field(
        "In a shared pod: which of the learner's processes failed, from 1. Absent if the whole pod failed.", minimum=1
    )


class Stall(Record):
    """A time in which a ready learner is not seen to train."""

    reason: str = field("NoSteps, or NoAnswer to the operator's polls.", str, maxLength=64)
    time: Time | None = field("Time at which it began.")


class CrashLog(Record):
    """One failure."""

    rank: Count32 | None = field("Rank of the learner; absent = the results pod.")
    time: Time | None = field("Time of the failure.")
    reason: str = field("Reason, as in lastFailure.", str, maxLength=256)
    exit_code: Integer | None = field("Exit code of the process.")
    log: str = field("The end of its log.", str, maxLength=MAX_LOG)


MAX_SIMULATOR_FAILURE: Final = 120
"""Characters. The status of 1,024 learners must fit into one object; notices have the whole cause."""


class LearnerStatus(Record):
    """One learner."""

    required = ("rank", "state")

    rank: Count32 | None = field("Rank of the learner, from 0.")
    state: str = field(f"State of the learner: {', '.join(LEARNER_STATES)}.", str, maxLength=64)
    ready: Switch = field("Whether the learner is ready.", bool)
    pod: str | None = field("Its pod, if learners share pods; absent = <run>-<rank>.", maxLength=253)
    node: str | None = field("Node of its pod; absent while it has none.", maxLength=253)
    device: str | None = field("Device that it computes on, such as cpu or cuda:0.", maxLength=MAX_DEVICE)
    gpu_problem: str | None = field("Reason why the GPU that it requested is unused.", maxLength=MAX_CAUSE)
    steps: Count64 | None = field("Environment steps of this learner.")
    pending_steps: Count64 | None = field("Its steps in a rollout in progress, which count once they are learned from.")
    discarded_steps: Count64 | None = field("Its steps in parameters that were lost or replaced; absent = 0.")
    steps_per_second: Number | None = field("Environment steps per second of this learner.")
    simulator_restarts: Count64 | None = field("Restarts of its simulators' processes since it started; absent = 0.")
    last_simulator_failure: str | None = field("The cause of the last one.", maxLength=MAX_SIMULATOR_FAILURE)
    sent_bytes_per_second: Number | None = field("Payload that it sends to other ranks, in bytes per second.")
    mean_return: Number | None = field("Mean return of its recent episodes.")
    staleness: Count64 | None = field(
        "Updates between receiving and mixing the last parameters; A3C, IMPALA: mean age, in updates."
    )
    disagreement: Number | None = field("Relative distance of its parameters from its neighbours'.")
    time_shares: _TimeShares | None = field("Shares of its recent wall time, each from 0 to 1.")
    gpu_utilization: Number | None = field("Utilisation of its GPU by all processes, from 0 to 1.")
    stall: Stall | None = field("Present while it is ready but is not seen to train.")
    isolated: Switch | None = field("True while it receives from no other learner; otherwise absent.")
    incarnation: Count64 | None = field("Its last process that was known to have the run's training.")
    failures: Count32 = field("Number of failures, as runPolicy.backoffLimit counts them.", int)
    last_failure: LastFailure | None = field("Most recent failure.")
    failed_nodes: list[OnErrorOmit[_Node]] | None = field(
        "Nodes on which its pods have just failed, oldest first. Its next pod avoids them.", maxItems=MAX_FAILED_NODES
    )
    last_disruption: Termination | None = field(
        "Most recent eviction, pre-emption or other disruption. Disruptions do not count as failures."
    )


class Complaint(Record):
    """One kind of complaint."""

    required = ("kind",)

    kind: str = field("The kind, in CamelCase, such as CheckpointFailed.", str, maxLength=MAX_KIND_LENGTH)
    message: str = field("The name and the words of one of the learners.", str, maxLength=MAX_MESSAGE_LENGTH)
    ranks: list[_Rank] = field("Ranks of the learners that have it.", list, maxItems=names.MAX_LEARNERS)

    def describe(self) -> str:
        """Return the complaint as a sentence."""
        count = f" ({len(self.ranks)} learners are affected)" if len(self.ranks) > 1 else ""
        return f"{self.message.rstrip('. ')}{count}."


class Rollback(Record):
    """A loss of training."""

    from_steps: Count64 | None = field("Environment steps of the run when they were last collected before it.")
    to_steps: Count64 | None = field("Environment steps from which the run continued.")
    reason: str = field("NoCheckpoint, OldCheckpoint, CheckpointsFailed, or Restarted if unknown.", str, maxLength=64)
    message: str = field("Human-readable explanation.", str, maxLength=1024)
    time: Time | None = field("Time at which it was found.")


class LostPod(Record):
    """One pod."""

    required = ("name",)

    name: str = field("Name of the pod.", str, maxLength=253)
    pod_uid: str | None = field("UID of the lost pod; absent if only its claim seems to be lost.", maxLength=128)
    node: str | None = field("The node that it was on.", maxLength=253)
    time: Time | None = field("Time from which the node counts as lost.")
    steps: Count64 | None = field("Environment steps of the run at that time.")
    incarnation: Count64 | None = field("Incarnation of the lost pod; its successor's is higher.")


class GangStatus(Record):
    """The attempts of a run to get all the pods that it needs."""

    incomplete_time: Time | None = field("Time since which it has held pods and found no room for the rest.")
    releases: Count32 | None = field("Number of times that it has released its pods since it last had enough.")
    retry_time: Time | None = field("While its pods are released: the earliest time of the next attempt.")
    cause: str | None = field("While its pods are released: why it could not get the rest.", maxLength=MAX_CAUSE)


class HeldWorkload(Record):
    """A Workload of Kueue that the run owns, so that it keeps its place in the queue while its pods are replaced."""

    name: str = field("Name of the Workload and of its pod group.", str, maxLength=63)
    pod: str = field("One of its pods.", str, maxLength=253)
    size: Count32 | None = field("Number of its pods.")


class QueueStatus(Record):
    """A run in a queue. runPolicy.activeDeadlineSeconds does not count the time that it waits there."""

    waiting_time: Time | None = field("Time since which it has been waiting with no pod admitted.")
    waited_seconds: Count32 | None = field("Length of its earlier waits since startTime.")
    held_workloads: list[HeldWorkload] | None = field("Workloads that Kueue has evicted.", maxItems=names.MAX_LEARNERS)


class RequestedSize(Record):
    """The ways in which a results pod differs from the usual one, after the API server has refused that."""

    learner_requests: Switch = field("Whether it has a learner's requests, for a LimitRange.", bool)
    reduced_limits: Switch = field("Whether it has lower limits than a learner, for a quota.", bool)


class CopyFailure(Record):
    """A failed attempt to copy the results into Secrets."""

    reason: str = field("TooLarge, Refused, NoRoom or Unreadable.", str, maxLength=256)
    message: str = field("Cause of the failure.", str, maxLength=MAX_CAUSE)
    time: Time | None = field("Time of the attempt.")


class ResultsStatus(Record):
    """The making of the final model."""

    failures: Count32 = field("Number of failures, as runPolicy.backoffLimit counts them.", int)
    last_failure: LastFailure | None = field("Most recent failure.")
    waiting_reason: str | None = field(
        "Reason why the results pod does not start, such as Unschedulable.", maxLength=256
    )
    host: str | None = field("Learner pod that makes the final model in place of the results pod.", maxLength=253)
    host_rank: Count32 | None = field("That learner's rank, if learners share pods.")
    storing: Switch | None = field("Whether the final model is made, and waits to be stored.")
    host_release_time: Time | None = field("Time from which that learner pod is no longer needed.")
    remake_claim: str | None = field(
        "Learner's claim on which the model is made again, after its own was lost.", maxLength=253
    )
    requested_size: RequestedSize | None = field("Size of the results pod; present while the operator is creating it.")
    copy_failure: CopyFailure | None = field("Reason why the results are not in finalModel.archive.")


class ResultArchive(Record):
    """The results in Secrets."""

    format: Count32 | None = field("Version of the format: a tar.gz in parts, which are ConfigMaps (1) or Secrets (2).")
    secrets: list[str] | None = field("Names of the parts, in order.", maxItems=64)
    config_maps: list[str] | None = field("The same in format 1.", maxItems=64)
    sha256: str | None = field("SHA-256 of the joined parts.", maxLength=64)
    omits: str | None = field("Format 1: files that are left out, learnerModels or allButFinal.", maxLength=64)

    @property
    def reason(self) -> str:
        """The reason of ModelAvailable."""
        return IN_CONFIG_MAPS if self.config_maps else IN_SECRETS


class ControllerComparison(Record):
    """The controller's score on the greedy policy's episodes, and their comparison."""

    id: str | None = field("The controller.", maxLength=253)
    mean_return: Number | None = field("Its mean return (raw score).")
    success_rate: Number | None = field("Share of its episodes that ended with is_success.")
    info: _Info | None = field("Means of its recorded info values.")
    verdict: str | None = field("better, worse, not distinguishable, breaks limits, or incomplete.", maxLength=64)
    summary: str | None = field("The verdict, the difference and its interval, for kubectl get.", maxLength=253)
    broken_limits: list[str] | None = field("Limits that the model breaks more than it.", maxItems=MAX_INFO_KEYS)
    delivered: Switch | None = field("Whether the run's model is the controller, since the correction was not better.")
    difference: Number | None = field("Mean of the model's return minus the controller's, over pairedEpisodes.")
    difference_low: Number | None = field("Lower end of its 95 % interval; absent with fewer than six episodes.")
    difference_high: Number | None = field("Upper end of that interval.")
    gain: Number | None = field("The difference as a share of the size of the controller's mean return.")
    unmet_disasters: Count32 | None = field("Training episodes so bad and rare that the verdict cannot be better.")
    paired_episodes: Count32 | None = field("Episodes that both have played.")
    different_starts: Count32 | None = field("Those that began with different observations for the two, if any did.")
    error: str | None = field("Reason why the comparison is incomplete.", maxLength=1024)


class LimitTally(Record):
    """How one player has kept a limit."""

    worst: Number | None = field("Its value that is furthest beyond a bound, or else nearest to one.")
    broken: Count32 | None = field("Episodes with a step beyond a bound.")
    steps: Count64 | None = field("Steps beyond a bound, in all episodes.")
    excess: Number | None = field("Sum of their distances from it.")
    unmeasured: Count32 | None = field("Episodes without the value, or with one that is not a finite number.")
    episodes: Count32 | None = field("All of its episodes.")


class MeasuredLimit(Record):
    """One of evaluation.limits in the final evaluation."""

    key: str | None = field("The name in info.", maxLength=64)
    at_most: Number | None = field("The upper bound.")
    at_least: Number | None = field("The lower bound.")
    model: LimitTally | None = field("How the greedy policy has kept it.")
    controller: LimitTally | None = field("How the controller has kept it.")


class FinalModel(Record):
    """The result of a run."""

    global_steps: Count64 | None = field("Environment steps that it was trained on.")
    mean_return: Number | None = field("Mean return (raw score) of the greedy policy.")
    sampled_mean_return: Number | None = field("Mean return (raw score) of the policy that samples its actions.")
    checked_mean_return: Number | None = field(
        "Up to 0.8.0: meanReturn with the episodes that its actions made fail, which meanReturn now counts."
    )
    success_rate: Number | None = field("Share of the greedy policy's episodes that ended with is_success.")
    info: _Info | None = field("Means of the greedy policy's recorded info values; only with a controller.")
    controller: ControllerComparison | None = field("Its comparison with environment.controller.")
    limits: list[MeasuredLimit] | None = field("How it has kept evaluation.limits.", maxItems=MAX_INFO_KEYS)
    evaluation_error: str | None = field("Reason why it has no score; absent if it has one.", maxLength=1024)
    sha256: str | None = field("SHA-256 of the file model.safetensors.", maxLength=64)
    averaged: list[_Rank] | None = field("Ranks whose parameters were averaged.", maxItems=names.MAX_LEARNERS)
    uri: str | None = field("Its place in the run's storage; absent without storage.", maxLength=MAX_URI)
    location: str | None = field(
        "Pod that serves it to `gala fetch` while condition ModelAvailable is True; absent with a uri or an archive.",
        maxLength=253,
    )
    port: Count32 | None = field(f"HTTP port in that pod; absent = {names.PORT_HTTP}.", minimum=1)
    claim_name: str | None = field("PersistentVolumeClaim that holds it, if there is one.", maxLength=253)
    archive: ResultArchive | None = field("Its copy in Secrets, made when another run waited for quota.")


class PinnedStorage(Record):
    """The storage that a run has started with."""

    uri: str = field("The run is kept under <uri>/<name>/.", str, maxLength=MAX_URI)
    secret_name: str | None = field("Secret with the credentials.", maxLength=253)


class RefusedRequest(Record):
    """A request of the operator that did not succeed."""

    reason: str = field("Refused, or NameTaken if an unrelated object has a child's name.", str, maxLength=256)
    message: str = field("The API server's message, or the name that is taken.", str, maxLength=1024)


class RunStatus(Record):
    """Observed state of the run. Written only by the operator."""

    state: str = field(f"State of the run: {', '.join(STATES)}.", str, maxLength=64)
    message: str = field("Explanation of the state.", str, maxLength=1024)
    observed_generation: Integer | None = field("Generation of the spec that this status reflects.", format="int64")
    conditions: list[OnErrorOmit[Condition]] = _list_by("type", f"Conditions of the run: {', '.join(CONDITIONS)}.", 32)
    learners: Count32 | None = field("Number of learners in the current plan.")
    ready_learners: Count32 | None = field("Number of learners that are ready.")
    ready: str | None = field("readyLearners out of learners, such as 3/4.", maxLength=16)
    selector: str | None = field("Label selector of the learners' pods, for the scale subresource.", maxLength=1024)
    original_uid: str | None = field(
        "For a restored run: the UID that it started with, which its labels, files and trackers keep.", maxLength=63
    )
    epoch: Count64 | None = field("Epoch of the current plan; it increases when the plan changes.")
    steps: Count64 | None = field("Environment steps so far, over all learners.")
    steps_per_second: Number | None = field("Environment steps per second, over all learners.")
    sent_bytes_per_second: Number | None = field("Payload that all learners send to each other, in bytes per second.")
    mean_return: Number | None = field("Mean return of the run's recent training episodes.")
    success_rate: Number | None = field("Share of recent episodes that ended with is_success, over all learners.")
    disagreement: Number | None = field("Largest relative distance between a learner's parameters and a neighbour's.")
    algorithm: str | None = field("The algorithm: spec.algorithm, or the one that suits the task.")
    simulators: Count32 | None = field("Each learner's simulators, if the learners share a batch. Scaling keeps them.")
    conventions: Count32 | None = field(
        "Version of the rules by which the environment's spaces become a network and actions. A run keeps the"
        " one that it started with; absent = 1.",
        minimum=1,
    )
    storage: PinnedStorage | None = field(
        "The run's storage: spec.storage, or the operator's default when the run was created. Absent = none."
    )
    claims_by_default: Switch | None = field(
        "Whether the run gets claims if it has neither storage nor a volume; absent = an earlier operator started it."
    )
    protections: list[OnErrorOmit[_Protection]] | None = field(
        f"{MUTUAL_TLS}: gossip is encrypted. {OPERATOR_ONLY}: supervisors obey only the operator. {TOKEN_REQUIRED}:"
        f" files are served only with the run's token. {HTTPS}: tokens and files travel under TLS. A run keeps those"
        " that it started with; absent = it started under an earlier operator.",
        maxItems=16,
    )
    mode: str | None = field(
        "How the learners update, step and mix, with the cause of each fallback.", maxLength=MAX_CAUSE
    )
    network: str | None = field("The policy network and its number of parameters.", maxLength=MAX_CAUSE)
    notices: list[OnErrorOmit[_Notice]] | None = field(
        "Notices of the learners and of the final evaluation, oldest first, such as that episodes never end.",
        maxItems=MAX_NOTICES,
    )
    lost_steps: Count64 | None = field("GALA-SAC: the run's steps that no replay buffer has any more; absent = 0.")
    notice_kinds: list[OnErrorOmit[_NoticeKind]] | None = field(
        "The kind of each notice, in CamelCase. Absent if all are General.", maxItems=MAX_NOTICES
    )
    complaints: list[OnErrorOmit[Complaint]] | None = field(
        "Operations of the learners that fail at present, such as checkpoints.", maxItems=MAX_COMPLAINTS
    )
    rollbacks: Count32 | None = field("Number of times that the run's training went back; absent = never.")
    last_rollback: Rollback | None = field("The last time that it went back.")
    ends_at_steps: Count64 | None = field(
        "Step count at which the run ends early. The cause is one of the next three fields, or else"
        " runPolicy.finishAtSteps."
    )
    ends_at_return: Number | None = field("Value of evaluation.stopAtReturn when it was reached.")
    ends_at_patience: Count32 | None = field("Value of evaluation.patience when it was used up.")
    ends_at_callback: str | None = field("The callback that asked to end the run.", maxLength=MAX_CAUSE)
    progress_time: Time | None = field("Time at which the training figures were collected.")
    progress_seconds: Count32 | None = field(
        "Interval at which the operator refreshes those figures while they change."
    )
    start_time: Time | None = field("Time at which the run was started or last resumed.")
    finishing_time: Time | None = field("Time at which the first learner finished.")
    completion_time: Time | None = field("Time at which the run ended.")
    learner_statuses: list[OnErrorOmit[LearnerStatus]] = _list_by("rank", "Status of each learner.", names.MAX_LEARNERS)
    lost_pods: list[OnErrorOmit[LostPod]] | None = field(
        "Pods that were lost with their nodes, until their successors are scheduled.", maxItems=names.MAX_LEARNERS + 1
    )
    gang: GangStatus | None = field("Present while the run cannot get the pods that it needs to train.")
    queue: QueueStatus | None = field("Present once the run has waited in a queue.")
    crash_logs: list[OnErrorOmit[CrashLog]] | None = field(
        "Each rank's last failure, newest first, for `gala logs --previous`.", maxItems=MAX_CRASH_LOGS
    )
    results: ResultsStatus = field("Status of the pod that makes the final model.", ResultsStatus.empty)
    final_model: FinalModel | None = field("The averaged model and its score.")
    refusal: RefusedRequest | None = field(
        "Reason why the operator's last request for a child failed; absent if none did."
    )
    suspension_loss: str | None = field(
        f"Reason why suspending the run loses training: {', '.join(get_args(SuspensionLoss))}. Absent if it loses"
        " none, or the run is active.",
        maxLength=64,
    )

    @property
    def has_ended(self) -> bool:
        """Whether the run is in a terminal state."""
        return self.state in ENDED

    def condition(self, type_: ConditionType) -> Condition:
        """Return a condition. If it is absent, all fields of the result are empty, including its `type`."""
        return next((condition for condition in self.conditions if condition.type == type_), Condition.empty())

    def learners_by_rank(self) -> dict[int, LearnerStatus]:
        """Return `learner_statuses` by rank, without entries that have none."""
        return {entry.rank: entry for entry in self.learner_statuses if entry.rank is not None}


def schema() -> Schema:
    """Return the structural schema of `.status`."""
    return plain(RunStatus)
