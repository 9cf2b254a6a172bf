"""The schema of a GalaRun's status in the CRD. The operator writes the status, and `gala status` reads it."""

from __future__ import annotations

from typing import Any, Final, Literal, get_args

from gala import names
from gala.formats import worker_status
from gala.spec.parsing.schema import Schema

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
    "Progressing",
    "Suspended",
    "Succeeded",
    "Failed",
    "ModelAvailable",
]
CONDITIONS: Final[tuple[ConditionType, ...]] = get_args(ConditionType)
"""Condition types, in the order in which a status lists them."""
LEARNER_STATES = (
    *("pending", "starting", "training", "waiting", "stopping"),
    *("finished", "backing off", "failed"),
)
MAX_DEVICE: Final = 64
"""Maximum length of a learner's `device`."""
MAX_CAUSE: Final = 300
"""Maximum length of a learner's `gpuProblem`: a status with 1,024 learners must fit into one object."""
MAX_URI: Final = 1024

GPU_UNUSED: Final = "GPUUnused"
"""Reason of GPUsInUse=False, and of the Warning Event: a learner holds a GPU and computes on the CPU."""
GPU_STARVED: Final = "GPUStarved"
"""Reason of CPUSufficient=False, and of the Warning Event: the pods have too little CPU to keep their GPUs busy."""
STORAGE_UNAVAILABLE: Final = "StorageUnavailable"
"""Reason of StorageAvailable=False, and of the Warning Event: uploads fail, and are retried."""
STORED: Final = "Stored"
"""Reason of ModelAvailable=True: the model is at `finalModel.uri`, and no pod serves it."""
SERVED: Final = "Served"
"""Reason of ModelAvailable=True: the pod `finalModel.location` serves the model."""
RESTORING: Final = "Restoring"
"""Reason of ModelAvailable=False: the model is on a volume, and the results pod is being started to serve it."""
ON_VOLUME_ONLY: Final = "OnVolumeOnly"
"""Reason of ModelAvailable=False: the model is on the claim `finalModel.claimName`, and no pod will serve it."""
RESULT_GONE: Final = "ResultGone"
"""Reason of ModelAvailable=False, and of the Warning Event: the model is lost."""


def schema() -> Schema:
    """Return the structural schema of `.status`."""
    return _field(
        "object",
        "Observed state of the run. Written only by the operator.",
        properties={
            "state": _field("string", f"State of the run: {', '.join(STATES)}.", maxLength=64),
            "message": _field("string", "Explanation of the state.", maxLength=1024),
            "observedGeneration": _field(
                "integer", "Generation of the spec that this status reflects.", format="int64"
            ),
            "conditions": _conditions(),
            "learners": _field("integer", "Number of learners in the current plan.", format="int32", minimum=0),
            "readyLearners": _field("integer", "Number of learners that are ready.", format="int32", minimum=0),
            "ready": _field("string", "readyLearners out of learners, such as 3/4.", maxLength=16),
            "selector": _field(
                "string", "Label selector of the learners' pods, for the scale subresource.", maxLength=1024
            ),
            "epoch": _field(
                "integer", "Epoch of the current plan; it increases when the plan changes.", format="int64", minimum=0
            ),
            **_numbers(),
            "conventions": _field(
                "integer",
                "Version of the rules by which the environment's spaces become a network and actions. A run keeps the"
                " one that it started with; absent = 1.",
                format="int32",
                minimum=1,
            ),
            "storage": _storage(),
            "network": _field("string", "The policy network and its number of parameters.", maxLength=MAX_CAUSE),
            "notices": _field(
                "array",
                "Notices of the learners, oldest first, such as that episodes never end.",
                maxItems=worker_status.MAX_NOTICES,
                items=_field("string", "A notice.", maxLength=worker_status.MAX_NOTICE_LENGTH),
            ),
            "endsAtSteps": _field(
                "integer",
                "Step count of the policy that reached evaluation.stopAtReturn; the run ends there.",
                format="int64",
                minimum=0,
            ),
            "endsAtReturn": _field("number", "Value of evaluation.stopAtReturn when it was reached."),
            "progressTime": _time("Time at which the training figures were collected."),
            "startTime": _time("Time at which the run was started or last resumed."),
            "finishingTime": _time("Time at which the first learner finished."),
            "completionTime": _time("Time at which the run ended."),
            "learnerStatuses": _learners(),
            "results": _results(),
            "finalModel": _final_model(),
        },
    )


def _field(kind: str, description: str, **more: Any) -> Schema:
    return {"description": description, "type": kind, **more}


def _time(description: str) -> Schema:
    return _field("string", description, format="date-time")


def _numbers() -> dict[str, Schema]:
    return {
        "steps": _field("integer", "Environment steps so far, over all learners.", format="int64", minimum=0),
        "stepsPerSecond": _field("number", "Environment steps per second, over all learners."),
        "meanReturn": _field("number", "Mean return of the run's last 100 episodes."),
        "successRate": _field("number", "Share of recent episodes that ended with is_success, over all learners."),
        "disagreement": _field("number", "Largest relative distance between a learner's parameters and a neighbour's."),
    }


def _storage() -> Schema:
    return _field(
        "object",
        "The run's storage: spec.storage, or the operator's default when the run was created. Absent = none.",
        properties={
            "uri": _field("string", "The run is kept under <uri>/<name>/.", maxLength=MAX_URI),
            "secretName": _field("string", "Secret with the credentials.", maxLength=253),
        },
    )


def _conditions() -> Schema:
    condition = {
        "type": _field("string", "Condition type, such as Accepted or RingFormed.", minLength=1, maxLength=316),
        "status": _field("string", "Whether the condition holds.", enum=["True", "False", "Unknown"]),
        "observedGeneration": _field(
            "integer", "Generation of the spec that this condition reflects.", format="int64", minimum=0
        ),
        "lastTransitionTime": _time("Time at which the condition's status last changed."),
        "reason": _field(
            "string",
            "Machine-readable reason, in CamelCase.",
            pattern="^[A-Za-z]([A-Za-z0-9_,:]*[A-Za-z0-9_])?$",
            maxLength=1024,
        ),
        "message": _field("string", "Human-readable explanation.", maxLength=32768),
    }
    return _list_by(
        "type",
        f"Conditions of the run: {', '.join(CONDITIONS)}.",
        max_items=32,
        item="One condition.",
        required=["type", "status", "lastTransitionTime", "reason", "message"],
        properties=condition,
    )


def _learners() -> Schema:
    return _list_by(
        "rank",
        "Status of each learner.",
        max_items=names.MAX_LEARNERS,
        item="One learner.",
        required=["rank", "state"],
        properties={
            "rank": _field("integer", "Rank of the learner, from 0.", format="int32", minimum=0),
            "state": _field("string", f"State of the learner: {', '.join(LEARNER_STATES)}.", maxLength=64),
            "ready": {"description": "Whether the learner is ready.", "type": "boolean"},
            "pod": _field("string", "Its pod, if learners share pods; absent = <run>-<rank>.", maxLength=253),
            "device": _field("string", "Device that it computes on, such as cpu or cuda:0.", maxLength=MAX_DEVICE),
            "gpuProblem": _field("string", "Reason why the GPU that it requested is unused.", maxLength=MAX_CAUSE),
            "steps": _field("integer", "Environment steps of this learner.", format="int64", minimum=0),
            "stepsPerSecond": _field("number", "Environment steps per second of this learner."),
            "meanReturn": _field("number", "Mean return of its recent episodes."),
            "staleness": _field(
                "integer",
                "Updates between receiving and mixing the last parameters; A3C, IMPALA: mean age, in updates.",
                format="int64",
                minimum=0,
            ),
            "disagreement": _field("number", "Relative distance of its parameters from its neighbours'."),
            "timeShares": _field(
                "object",
                "Shares of its recent wall time, each from 0 to 1.",
                properties={name: _field("number", f"Share of {name}.") for name in worker_status.TimeShares._fields},
            ),
            "gpuUtilization": _field("number", "Utilisation of its GPU by all processes, from 0 to 1."),
            **_failures(),
            "lastDisruption": _termination(
                "Most recent eviction, pre-emption or other disruption. Disruptions do not count as failures.",
                reason="Reason given by the cluster, such as EvictionByEvictionAPI or PreemptionByScheduler.",
                message="Message given by the cluster.",
            ),
        },
    )


def _failures() -> dict[str, Schema]:
    return {
        "failures": _field(
            "integer", "Number of failures, as runPolicy.backoffLimit counts them.", format="int32", minimum=0
        ),
        "lastFailure": _termination(
            "Most recent failure.",
            reason="Reason, such as OOMKilled, Misconfigured or Error.",
            message="Last line of the pod's log, and its exit code.",
            process=_field(
                "integer",
                "In a shared pod: which of the learner's processes failed, from 1. Absent if the whole pod failed.",
                format="int32",
                minimum=1,
            ),
        ),
    }


def _termination(description: str, *, reason: str, message: str, **more: Schema) -> Schema:
    return _field(
        "object",
        description,
        properties={
            "podUID": _field("string", "UID of the pod.", maxLength=128),
            "reason": _field("string", reason, maxLength=256),
            "message": _field("string", message, maxLength=1024),
            "time": _time("Time at which the pod ended."),
            **more,
        },
    )


def _results() -> Schema:
    return _field(
        "object",
        "Status of the pod that makes the final model.",
        properties={
            **_failures(),
            "host": _field(
                "string", "Learner pod that makes the final model when the results pod cannot start.", maxLength=253
            ),
            "hostRank": _field("integer", "That learner's rank, if learners share pods.", format="int32", minimum=0),
            "storing": _field("boolean", "Whether the final model is made, and waits to be stored."),
            "hostReleaseTime": _time("Time from which that learner pod is no longer needed."),
        },
    )


def _final_model() -> Schema:
    return _field(
        "object",
        "The averaged model and its score.",
        properties={
            "globalSteps": _field("integer", "Environment steps that it was trained on.", format="int64", minimum=0),
            "meanReturn": _field("number", "Mean return (raw score) of the greedy policy."),
            "sampledMeanReturn": _field("number", "Mean return (raw score) of the policy that samples its actions."),
            "successRate": _field("number", "Share of the greedy policy's episodes that ended with is_success."),
            "evaluationError": _field("string", "Reason why it has no score; absent if it has one.", maxLength=1024),
            "sha256": _field("string", "SHA-256 of the file model.safetensors.", maxLength=64),
            "averaged": _field(
                "array",
                "Ranks whose parameters were averaged.",
                maxItems=names.MAX_LEARNERS,
                items=_field("integer", "A rank.", format="int32", minimum=0),
            ),
            "uri": _field("string", "Its place in the run's storage; absent without storage.", maxLength=MAX_URI),
            "location": _field(
                "string",
                "Pod that serves it to `gala fetch` while condition ModelAvailable is True; absent if it has a uri.",
                maxLength=253,
            ),
            "port": _field("integer", f"HTTP port in that pod; absent = {names.PORT_HTTP}.", format="int32", minimum=1),
            "claimName": _field("string", "PersistentVolumeClaim that holds it, if there is one.", maxLength=253),
        },
    )


def _list_by(
    key: str, description: str, *, max_items: int, item: str, required: list[str], properties: dict[str, Schema]
) -> Schema:
    return _field(
        "array",
        description,
        maxItems=max_items,
        items={"description": item, "type": "object", "required": required, "properties": properties},
        **{"x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": [key]},
    )
