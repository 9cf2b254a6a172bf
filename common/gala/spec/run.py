"""The GalaRun model, with its defaults, bounds and cross-field rules.

`gala.crd` generates the CRD and the field reference from these models. They are frozen; attributes are snake_case and
the document's keys camelCase. `load` reads a file, and `parse` a mapping such as an API server's response. Both raise
one SpecError that lists every problem.
"""

from __future__ import annotations

import random
import re
import secrets
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any, ClassVar, Final, Literal

from pydantic import Field, StringConstraints, ValidationError, model_validator
from pydantic.alias_generators import to_camel

from gala import names
from gala.algorithms import ALGORITHMS, GALA, GALA_PPO, select_algorithms
from gala.errors import Problem, SpecError
from gala.formats.limits import CONTROLLER_FAILED, Bound
from gala.spec.base import (
    CUSTOM_CLASS,
    IMMUTABLE,
    RFC1035_LABEL,
    ZERO_MEANS_NEVER,
    DnsLabel,
    Integer,
    ObjectAnnotations,
    ObjectLabels,
    Positive,
    Rule,
    Section,
    Steps,
    Switch,
)
from gala.spec.code import Code
from gala.spec.defaults import (
    DEFAULT_MODEL_STEPS,
    DEFAULT_SIMULATORS,
    DEFAULT_STEPS,
    build_algorithm_test,
    choose_algorithm,
    choose_defaults,
    choose_learners,
    choose_total_steps,
    derive_rollout_length,
    divide_simulators,
    shows_atari_screen,
)
from gala.spec.environment import Environment, LimitWatch
from gala.spec.evaluation import Evaluation
from gala.spec.experience import Experience
from gala.spec.gossip import Gossip, Topology
from gala.spec.hooks import Callbacks, Tracking
from gala.spec.learning import Diagnostics, Hyperparameters
from gala.spec.parsing import loader, problems
from gala.spec.parsing.schema import BY_ALGORITHM
from gala.spec.pod.worker import CheckpointVolume, PodMetadata, WorkerSettings
from gala.spec.policy import Policy, Trainer
from gala.spec.storage import Storage
from gala.spec.supervision import Supervision
from gala.support import safe_json

OTHER_METADATA: Final = frozenset(
    {
        *("generateName", "uid", "resourceVersion", "generation", "creationTimestamp", "deletionTimestamp"),
        *("deletionGracePeriodSeconds", "ownerReferences", "finalizers", "managedFields", "selfLink"),
    }
)
"""Metadata keys that are accepted and dropped, so that the output of `kubectl get -o yaml` is a valid document."""

_SUFFIX_ALPHABET: Final = "bcdfghjklmnpqrstvwxz2456789"
_SUFFIX_LENGTH: Final = 5
"""The random suffix that an API server appends to `generateName`."""
MAX_GENERATE_NAME: Final = names.MAX_RUN_NAME - _SUFFIX_LENGTH
_WITH_SERVER: Final = select_algorithms(lambda traits: traits.server_role)
_WITHOUT_TLS: Final = select_algorithms(lambda traits: not traits.supports_tls)
_WITH_PPO: Final = select_algorithms(lambda traits: traits.update == "PPO")
_WITH_REPLAY: Final = select_algorithms(lambda traits: traits.replays)
_WITH_SOFT_POLICY: Final = select_algorithms(lambda traits: traits.soft_policy)
_WITH_MODEL: Final = select_algorithms(lambda traits: traits.learns_model)


def add_name_suffix(name: str, suffix: str) -> str:
    """Return a run name with a suffix, such as `pong-2`. The name is truncated if the result would be too long."""
    return f"{name[: names.MAX_RUN_NAME - len(suffix) - 1].rstrip('-')}-{suffix}"


class Metadata(Section):
    """Name and labels of the run."""

    name: Annotated[str, StringConstraints(min_length=1, max_length=names.MAX_RUN_NAME, pattern=RFC1035_LABEL)] = Field(
        description="Name of the run; its folder, pods and Service are named after it. In its place, generateName (at"
        f" most {MAX_GENERATE_NAME} characters) gives a prefix to which {_SUFFIX_LENGTH} random characters are added."
    )
    namespace: DnsLabel = Field(default="default", description="Namespace of the run in a cluster.")
    labels: ObjectLabels = Field(default={}, description="Labels of the run.")
    annotations: ObjectAnnotations = Field(default={}, description="Annotations of the run.")

    @model_validator(mode="before")
    @classmethod
    def _drop_server_metadata(cls, data: Any) -> Any:
        if isinstance(data, Mapping):
            return {key: value for key, value in data.items() if key not in OTHER_METADATA}
        return data


class Checkpoint(Section):
    """Checkpoint schedule and storage."""

    every_steps: Steps = Field(
        default=1_000_000, description="Save a checkpoint each time the run's steps pass a multiple of this."
    )
    every_seconds: Annotated[Annotated[Integer, Field(ge=0, le=2**31 - 1)] | None, ZERO_MEANS_NEVER] = Field(
        default=300,
        description="Also save a checkpoint when a learner's last one is this many seconds old, however slow its"
        " environment is. 0 = never, only by everySteps. null means the same, but client-side kubectl apply drops it.",
    )
    keep: Annotated[Integer, Field(ge=1, le=1000)] = Field(default=2, description="Checkpoints kept per learner.")
    volume: CheckpointVolume | None = Field(
        default=None,
        description="Volume for checkpoints in a cluster. Unset = a claim of 10Gi for each pod, unless the run has"
        " storage. `gala run` keeps checkpoints in the run's folder.",
    )


DEFAULT_LOST_NODE_SECONDS: Final = 60
"""With Kubernetes's own 50 s, it outlasts a restart of the kubelet and leaves a minute to start within three."""
DEFAULT_GANG_TIMEOUT_SECONDS: Final = 300
"""An autoscaler takes minutes to add a node."""
DEFAULT_QUOTA_TIMEOUT_SECONDS: Final = 15
"""The same for a run that a quota refuses, and that has no training to interrupt."""


class RunPolicy(Section):
    """Suspension, failure handling and cleanup."""

    suspend: Switch = Field(default=False, description="Checkpoint and stop all learners until this is false again.")
    finish_at_steps: Steps | None = Field(
        default=None,
        description="The run ends with its final model at these steps, or at once if it is past them. Unlike a lower"
        " totalSteps, it leaves the schedules as they are. Unset = at totalSteps.",
    )
    backoff_limit: Annotated[Integer, Field(ge=0, le=1000)] = Field(
        default=6,
        description="Restarts of one learner before the run continues without it. Disruptions by the cluster do not"
        " count, and ten minutes without a failure reset the count.",
    )
    min_learners: Annotated[Integer, Field(ge=1, le=names.MAX_LEARNERS)] = Field(
        default=1,
        description="The run fails when fewer learners than this remain after the others have used up their restarts.",
    )
    lost_node_seconds: Annotated[Integer, Field(ge=0, le=2**31 - 1)] | None = Field(
        default=None,
        description="Seconds from Kubernetes noticing that a node is lost until the run's pods and claims on it are"
        f" replaced. The only copy of the training is never given up. 0 = never. Unset = {DEFAULT_LOST_NODE_SECONDS}.",
    )
    gang_timeout_seconds: Annotated[Integer, Field(ge=0, le=86_400)] | None = Field(
        default=None,
        description="Seconds until a run that finds no room for all the pods that it needs releases the others and"
        f" tries again. 0 = never. Unset = {DEFAULT_GANG_TIMEOUT_SECONDS}, or {DEFAULT_QUOTA_TIMEOUT_SECONDS} if a"
        " quota refuses a run that has not trained.",
    )
    active_deadline_seconds: Positive | None = Field(
        default=None,
        description="Seconds that the run may be active, outside a queue, before it fails; unset = no limit.",
    )
    ttl_seconds_after_finished: Annotated[Integer, Field(ge=0, le=2**31 - 1)] | None = Field(
        default=None,
        description="Delete the run from the cluster this many seconds (at least 10) after it ends; unset = never.",
    )
    clean_pod_policy: Literal["None", "Running", "All"] = Field(
        default="Running",
        description="Pods to delete when the run ends. None: only those whose learner is still running. Running: also"
        " those with a running sidecar. All: every pod. Otherwise terminated pods are kept for their logs, and the"
        " results pod for `gala fetch`.",
    )


def _require_periodic_evaluation(attribute: str, reason: str) -> Rule:
    """Return the rule that a run in which this attribute of `Evaluation` is set evaluates before its end."""
    field = to_camel(attribute)
    return Rule(
        path="evaluation.everySteps",
        holds=lambda spec: (
            getattr(spec.evaluation, attribute) is None
            or (spec.evaluation.every_steps is not None and spec.evaluation.every_steps < spec.total_steps)
        ),
        cel=f"!has(self.evaluation.{field})"
        " || (has(self.evaluation.everySteps) && self.evaluation.everySteps > 0"
        " && self.evaluation.everySteps < (has(self.totalSteps) ? self.totalSteps"
        f" : {build_algorithm_test(_WITH_MODEL)} ? {DEFAULT_MODEL_STEPS} : {DEFAULT_STEPS}))",
        message=f"must be greater than 0 and less than spec.totalSteps when evaluation.{field} is set",
        remedy=f"lower it, or set it if it is 0: {reason}",
    )


def _exclude_with(
    algorithms: list[str], path: str, is_set: Callable[[Any], object], cel: str, message: str, remedy: str
) -> Rule:
    """Return the rule that `algorithms` do not take a setting. `is_set` and `cel` tell whether a spec has it."""
    return Rule(
        path=path,
        holds=lambda spec: spec.algorithm not in algorithms or not is_set(spec),
        cel=f"!({cel}) || !{build_algorithm_test(algorithms)}",
        message=f"{message} for algorithm {' and '.join(algorithms)}",
        remedy=remedy,
    )


_STACK_FRAMES: Final = (
    "use GALA-PPO, or stack the last observations with the wrapper gymnasium.wrappers:FrameStackObservation"
)
_EXCHANGES_OFTEN: Final = "remove it, or use GALA-PPO: these learners exchange parameters within their updates"


class RunSpec(Section):
    """The algorithm, environment and settings of the training run."""

    algorithm: Literal["GALA-A2C", "GALA-PPO", "GALA-SAC", "GALA-MB", "GALA", "A2C", "PPO", "A3C", "IMPALA"] = Field(
        default=GALA_PPO,
        description="GALA-A2C, GALA-PPO: learners gossip their parameters. GALA-SAC: the same with a replay buffer, for"
        " bounded continuous actions. GALA-MB: like GALA-SAC, through a learned model of the simulator, for"
        " observations without images. GALA: the same with a custom trainer."
        " A2C, PPO: learners average their gradients at every step. A3C: rank 0 is a parameter server that the others"
        " push gradients to. IMPALA: rank 0 learns from the rollouts of the others, its actors."
        " Unset = GALA with a trainer; for a correction, the first of GALA-MB, GALA-SAC and GALA-PPO that can train its"
        " policy; GALA-SAC with experience, hindsight, bufferSteps or gradientStepsPerStep; GALA-A2C for Atari;"
        " otherwise GALA-PPO.",
        json_schema_extra=IMMUTABLE | {BY_ALGORITHM: True},
    )
    environment: Environment = Field(
        description="The Gymnasium environment to train in. Optional with a custom trainer.",
        json_schema_extra=IMMUTABLE,
    )
    trainer: Trainer | None = Field(
        default=None,
        description="The custom trainer of algorithm GALA, which replaces the built-in policy and training loop.",
        json_schema_extra=IMMUTABLE,
    )
    learners: Annotated[Integer, Field(ge=1, le=names.MAX_LEARNERS)] = Field(
        default=1,
        description="Number of workers: the actor-learners in the ring. For A3C and IMPALA it includes rank 0, the"
        " server or learner, so a cluster needs it set, and `gala run` takes 4."
        " It is the scale subresource and may change while the run is active.",
    )
    total_steps: Steps = Field(
        default=DEFAULT_STEPS,
        description="Environment steps, summed over all learners, after which the run ends. An Atari step is 4 frames."
        f" Unset = {DEFAULT_STEPS:,}; with GALA-MB, {DEFAULT_MODEL_STEPS:,}.",
        json_schema_extra={BY_ALGORITHM: True},
    )
    seed: Annotated[Integer, Field(ge=0, le=names.MAX_SEED)] = Field(
        default=1,
        description="Seed of the initial parameters (the same for all learners) and of the simulators. The acting ranks"
        " of A3C and IMPALA use another part of their seed range at every start.",
        json_schema_extra=IMMUTABLE,
    )
    topology: Topology = Field(default=Topology(), description="The graph along which learners send parameters.")
    gossip: Gossip = Field(default=Gossip(), description="Settings of the parameter exchange between learners.")
    hyperparameters: Hyperparameters = Field(default=Hyperparameters(), description="Training hyperparameters.")
    policy: Policy = Field(default=Policy(), description="The policy network.", json_schema_extra=IMMUTABLE)
    experience: Experience = Field(
        default=None,
        description="Recorded steps that fill half of the minibatches of GALA-SAC or GALA-MB. They do not count towards"
        " totalSteps. A change applies from each learner's next start.",
    )
    precision: Literal["auto", "float32", "bfloat16"] = Field(
        default="auto",
        description="Number format of the network's arithmetic; auto = the fastest that the hardware supports well. On"
        " a GPU, float32 means TF32 (10 mantissa bits) in convolutions, as in torch by default.",
    )
    worker: WorkerSettings = Field(
        default=WorkerSettings(),
        description="The pods that the learners run in. `gala run` reads only `gpus`, `cudaGraphs` and `cpuRoles`.",
    )
    code: Code | None = Field(default=None, description="The user's files and pip requirements.")
    storage: Storage | None = Field(
        default=None,
        description="Object storage for checkpoints, metrics, logs, models and the report. Unset = the operator's"
        " default, if it has one.",
    )
    callbacks: Callbacks = Field(
        default=None, description="Classes that each learner calls after its rollouts and updates, in this order."
    )
    tracking: Tracking | None = Field(
        default=None, description="Experiment trackers that receive the settings, curves, scores and final model."
    )
    supervision: Supervision | None = Field(
        default=None,
        description="Timeouts and restarts of simulators. A change applies from each learner's next start.",
    )
    checkpoint: Checkpoint = Field(default=Checkpoint(), description="Checkpoint schedule and storage.")
    evaluation: Evaluation = Field(default=Evaluation(), description="Evaluation schedule and score thresholds.")
    diagnostics: Diagnostics = Field(default=Diagnostics(), description="Recordings for analysing gossip.")
    run_policy: RunPolicy = Field(default=RunPolicy(), description="Suspension, failure handling and cleanup.")
    common_metadata: PodMetadata | None = Field(
        default=None, description="Labels and annotations of all the run's objects in a cluster, such as the label app."
    )

    inferred_fields: ClassVar[frozenset[str]] = frozenset({"environment"})

    def model_post_init(self, context: Any, /) -> None:
        """Give a derived `rollout_length` its value for one learner. `gala.spec.batch` has each learner's part."""
        hyper = self.hyperparameters
        if self.algorithm in _WITH_PPO and "rollout_length" not in hyper.model_fields_set:
            length, steps = ALGORITHMS[self.algorithm].defaults["rollout_length"], hyper.steps_per_update
            hyper.derive_rollout(derive_rollout_length(steps, self.environment.batch_simulators) if steps else length)

    @property
    def derives_rollout(self) -> bool:
        """Whether PPO's learners share one batch, from which their rollouts follow."""
        is_divided = self.algorithm in _WITH_PPO and self.environment.total_simulators is not None
        return is_divided or self.hyperparameters.is_derived("rollout_length")

    @property
    def evaluation_environment(self) -> Environment:
        """The environment of evaluations: `environment` with `evaluation.kwargs` laid over its own, and the limits."""
        return self.environment.with_kwargs(**(self.evaluation.kwargs or {})).with_watch(
            LimitWatch(self.evaluation.bounds)
        )

    @property
    def may_share_servers(self) -> bool:
        """See `Supervision.shared_servers`."""
        return bool(self.supervision and self.supervision.shared_servers)

    @property
    def training_environment(self) -> Environment:
        """The environment of the learners. For one with a model, the controller's failure is one more limit."""
        explores, learns = self.environment.corrected is not None, ALGORITHMS[self.algorithm].learns_model
        bounds = self.evaluation.bounds + (Bound(CONTROLLER_FAILED, 1, 0.0),) * (explores and learns)
        return self.environment.with_watch(LimitWatch(bounds, explores, learns and bool(bounds)))

    def with_conventions(self, version: int) -> RunSpec:
        """Return a copy whose environment has other conventions."""
        return self.model_copy(update={"environment": self.environment.with_conventions(version)})

    rules: ClassVar[tuple[Rule, ...]] = (
        Rule(
            path="environment",
            holds=lambda spec: spec.environment is not None,  # always true: the field is required in Python
            cel="has(self.environment) || has(self.trainer)",
            message="must be set, unless spec.trainer is",
            remedy="name the environment, such as {id: CartPole-v1}",
        ),
        Rule(
            path="evaluation.failIfWorse",
            holds=lambda spec: (
                not spec.evaluation.fail_if_worse or (spec.environment.controller is not None and spec.trainer is None)
            ),
            cel="!has(self.evaluation.failIfWorse) || !self.evaluation.failIfWorse"
            " || (has(self.environment) && has(self.environment.controller) && !has(self.trainer))",
            message="needs spec.environment.controller, and no custom trainer",
            remedy="declare the controller to compare with, such as {id: zero}, or remove it",
        ),
        Rule(
            path="evaluation.limits",
            holds=lambda spec: not spec.evaluation.limits or spec.trainer is None,
            cel="!has(self.evaluation.limits) || size(self.evaluation.limits) == 0 || !has(self.trainer)",
            message="cannot be measured with a custom trainer",
            remedy="remove them, and check the values in the trainer's evaluate()",
        ),
        Rule(
            path="trainer",
            holds=lambda spec: (spec.trainer is not None) == (spec.algorithm == GALA),
            cel=f"has(self.trainer) == {build_algorithm_test([GALA])}",
            message="must be set for algorithm GALA, and for no other",
            remedy="algorithm: GALA trains with a custom class, the others with a policy in an environment",
        ),
        Rule(
            path="topology.peers",
            holds=lambda spec: (
                spec.topology.type not in ("Ring", "Exponential")
                or spec.topology.peers in (None, 1)
                or spec.topology.peers < spec.learners
            ),
            cel="!(self.topology.type in ['Ring', 'Exponential']) || !has(self.topology.peers)"
            " || self.topology.peers == 1 || self.topology.peers < self.learners",
            message="must be less than spec.learners",
            remedy="lower it or raise spec.learners: a learner cannot send to itself",
        ),
        Rule(
            path="topology.peers",
            holds=lambda spec: (
                spec.topology.type != "Exponential"
                or spec.topology.peers in (None, 1)
                or spec.topology.peers >= spec.learners  # already reported by the previous rule
                or 2 ** (spec.topology.peers - 1) < spec.learners
            ),
            cel="self.topology.type != 'Exponential' || !has(self.topology.peers) || self.topology.peers == 1"
            " || self.topology.peers >= self.learners || (self.topology.peers <= 10"
            " && [1, 2, 4, 8, 16, 32, 64, 128, 256, 512][self.topology.peers - 1] < self.learners)",
            message="must be at most log2(spec.learners), rounded up, for type Exponential",
            remedy="leave it unset to send to all ranks at distances 1, 2, 4, ...",
        ),
        Rule(
            path="topology.peers",
            holds=lambda spec: spec.topology.type != "OnePeerExponential" or spec.topology.peers in (None, 1),
            cel="self.topology.type != 'OnePeerExponential' || !has(self.topology.peers) || self.topology.peers == 1",
            message="must be 1 for type OnePeerExponential",
            remedy="leave it unset, or use type Exponential",
        ),
        Rule(
            path="topology.peers",
            holds=lambda spec: spec.topology.type != "Complete" or spec.topology.peers is None,
            cel="self.topology.type != 'Complete' || !has(self.topology.peers)",
            message="must be unset for type Complete",
            remedy="remove it: every learner sends to all others; use type Ring to choose a number",
        ),
        Rule(
            path="runPolicy.minLearners",
            holds=lambda spec: spec.run_policy.min_learners <= spec.learners,
            cel="self.runPolicy.minLearners <= self.learners",
            message="must be at most spec.learners",
            remedy="lower it or raise spec.learners: the run could never have that many",
        ),
        Rule(
            path="learners",
            holds=lambda spec: spec.algorithm not in _WITH_SERVER or spec.learners >= 2,
            cel=f"!{build_algorithm_test(_WITH_SERVER)} || self.learners >= 2",
            message="must be at least 2 for this algorithm",
            remedy="rank 0 is the server or learner and has no simulators: count it and at least one more, such as 4",
        ),
        Rule(
            path="worker.cpuRoles",
            holds=lambda spec: (
                set(spec.worker.cpu_roles or ()) <= {ALGORITHMS[spec.algorithm].role(rank) for rank in (0, 1)}
            ),
            cel="!has(self.worker.cpuRoles)"
            " || self.worker.cpuRoles.all(role, has(self.algorithm)"
            " && self.algorithm == (role == 'actor' ? 'IMPALA' : 'A3C'))",
            message="must name roles of the algorithm: actor for IMPALA, server for A3C",
            remedy="remove it; to train without GPUs, set spec.worker.gpus to 0",
        ),
        Rule(
            path="worker.cudaGraphs",
            holds=lambda spec: not spec.worker.cuda_graphs or (spec.worker.gpus > 0 and spec.trainer is None),
            cel="!has(self.worker.cudaGraphs) || !self.worker.cudaGraphs"
            " || (self.worker.gpus > 0 && !has(self.trainer))",
            message="needs a GPU and a built-in algorithm",
            remedy="remove it, or set spec.worker.gpus; a custom trainer is never captured",
        ),
        Rule(
            path="gossip.tls.secretName",
            holds=lambda spec: spec.algorithm not in _WITHOUT_TLS or spec.gossip.tls.secret_name is None,
            cel=f"!{build_algorithm_test(_WITHOUT_TLS)} || !has(self.gossip.tls.secretName)",
            message=f"must be unset for algorithm {' and '.join(_WITHOUT_TLS)}",
            remedy="encrypt the network itself, or use another algorithm: torch.distributed has no TLS",
        ),
        Rule(
            path="gossip.tls.enabled",
            holds=lambda spec: spec.algorithm not in _WITHOUT_TLS or not spec.gossip.tls.enabled,
            cel=f"!{build_algorithm_test(_WITHOUT_TLS)} || !has(self.gossip.tls.enabled) || !self.gossip.tls.enabled",
            message=f"must not be true for algorithm {' and '.join(_WITHOUT_TLS)}",
            remedy="encrypt the network itself, or use another algorithm: torch.distributed has no TLS",
        ),
        Rule(
            path="hyperparameters.minibatches",
            holds=lambda spec: (
                spec.algorithm not in _WITH_PPO
                or spec.hyperparameters.minibatches
                <= spec.hyperparameters.rollout_length * spec.environment.batch_simulators
            ),
            cel=f"!{build_algorithm_test(_WITH_PPO)} || !has(self.environment)"
            " || !has(self.hyperparameters.rolloutLength) || !has(self.hyperparameters.minibatches)"
            " || self.hyperparameters.minibatches <= self.hyperparameters.rolloutLength"
            " * (has(self.environment.totalSimulators) ? self.environment.totalSimulators"
            f" : has(self.environment.simulators) ? self.environment.simulators : {DEFAULT_SIMULATORS})",
            message="must be at most rolloutLength x simulators, or stepsPerUpdate",
            remedy="lower it: a minibatch needs at least one step",
        ),
        Rule(
            path="hyperparameters.targetKl",
            holds=lambda spec: spec.hyperparameters.target_kl is None or spec.algorithm in _WITH_PPO,
            cel=f"!has(self.hyperparameters.targetKl) || {build_algorithm_test(_WITH_PPO)}",
            message=f"must be unset except for algorithm {' and '.join(_WITH_PPO)}",
            remedy="remove it: the other algorithms make one step per rollout",
        ),
        Rule(
            path="hyperparameters.auxiliaryCoefficient",
            holds=lambda spec: spec.hyperparameters.auxiliary_coefficient is None or spec.algorithm in _WITH_PPO,
            cel=f"!has(self.hyperparameters.auxiliaryCoefficient) || {build_algorithm_test(_WITH_PPO)}",
            message=f"must be unset except for algorithm {' and '.join(_WITH_PPO)}",
            remedy="remove it: the other algorithms do not keep their observations",
        ),
        Rule(
            path="hyperparameters.learningRateSchedule",
            holds=lambda spec: (
                spec.hyperparameters.learning_rate_schedule != "adaptive" or spec.hyperparameters.target_kl is not None
            ),
            cel="!has(self.hyperparameters.learningRateSchedule)"
            " || self.hyperparameters.learningRateSchedule != 'adaptive' || has(self.hyperparameters.targetKl)",
            message="must not be adaptive without hyperparameters.targetKl",
            remedy="set targetKl, such as 0.01",
        ),
        Rule(
            path="hyperparameters.hindsight",
            holds=lambda spec: not (spec.hyperparameters.hindsight and spec.environment.corrected),
            cel="!has(self.hyperparameters.hindsight) || !self.hyperparameters.hindsight"
            " || !has(self.environment.controller) || !self.environment.controller.correction",
            message="must not be true with environment.controller.correction",
            remedy="remove one of the two: a stored step has the controller's action only for its own goal",
        ),
        Rule(
            path="experience",
            holds=lambda spec: spec.experience is None or spec.algorithm in _WITH_REPLAY,
            cel=f"!has(self.experience) || size(self.experience) == 0 || {build_algorithm_test(_WITH_REPLAY)}",
            message=f"must be unset except for algorithm {' and '.join(_WITH_REPLAY)}",
            remedy="remove it: the other algorithms learn only from the steps of their present policy",
        ),
        _exclude_with(
            _WITH_REPLAY,
            "policy.recurrent",
            lambda spec: spec.policy.recurrent,
            "self.policy.recurrent",
            "must be false",
            _STACK_FRAMES,
        ),
        _exclude_with(
            _WITH_REPLAY,
            "policy.memory",
            lambda spec: spec.policy.memory,
            "has(self.policy.memory)",
            "must be unset",
            _STACK_FRAMES,
        ),
        _exclude_with(
            _WITH_SOFT_POLICY,
            "policy.stateDependentExploration",
            lambda spec: spec.policy.state_dependent_exploration,
            "has(self.policy.stateDependentExploration)",
            "must be unset",
            "remove it: the policy has its own kind of noise",
        ),
        _exclude_with(
            _WITH_MODEL,
            "policy.critic",
            lambda spec: spec.policy.critic is not None,
            "has(self.policy.critic)",
            "must be unset",
            "remove it, or use GALA-SAC: the model sees what the policy sees",
        ),
        _exclude_with(
            _WITH_MODEL,
            "policy.normalizeObservations",
            lambda spec: spec.policy.normalize_observations is False,
            "has(self.policy.normalizeObservations) && !self.policy.normalizeObservations",
            "must not be false",
            "remove it, or use GALA-SAC: the model works on normalised observations",
        ),
        _exclude_with(
            _WITH_REPLAY,
            "gossip.maxStaleness",
            lambda spec: spec.gossip.max_staleness is not None,
            "has(self.gossip.maxStaleness)",
            "must be unset",
            _EXCHANGES_OFTEN,
        ),
        _exclude_with(
            _WITH_REPLAY,
            "gossip.everyUpdates",
            lambda spec: spec.gossip.every_updates > 1,
            "self.gossip.everyUpdates > 1",
            "must be 1",
            "remove it, and limit the traffic with gossip.maxBytesPerSecond",
        ),
        _exclude_with(
            _WITH_REPLAY,
            "diagnostics.everyUpdates",
            lambda spec: spec.diagnostics.every_updates is not None,
            "has(self.diagnostics.everyUpdates)",
            "must be unset",
            _EXCHANGES_OFTEN,
        ),
        _require_periodic_evaluation("stop_at_return", "only a periodic evaluation can end the run early"),
        _require_periodic_evaluation("patience", "patience counts periodic evaluations"),
    )

    @classmethod
    def fill_defaults(cls, data: Mapping[Any, Any]) -> Mapping[Any, Any]:
        """Fill in the defaults of `gala.spec.defaults` for the fields that are not set.

        A run with a custom trainer and no environment uses the trainer's id as its environment id.
        """
        if (trainer := data.get("trainer")) is not None and "environment" not in data:
            trainer_id = trainer.get("id") if isinstance(trainer, Mapping) else None
            is_valid = isinstance(trainer_id, str) and re.fullmatch(CUSTOM_CLASS, trainer_id)
            data = {**data, "environment": {"id": trainer_id if is_valid else "unknown"}}
        data, policy = (
            {"algorithm": choose_algorithm(data), "learners": choose_learners(data), **data},
            data.get("policy", {}),
        )
        if shows_atari_screen(data) and isinstance(policy, Mapping) and policy.get("normalizeImages") is None:
            data["policy"] = {**policy, "normalizeImages": True}
        name, given = data["algorithm"], data.get("hyperparameters")
        if not (isinstance(name, str) and name in ALGORITHMS and (given is None or isinstance(given, Mapping))):
            return data
        if isinstance(environment := data.get("environment"), Mapping):
            divided = {key: value for key, value in divide_simulators(data).items() if environment.get(key) is None}
            data["environment"] = {**environment, **divided}
        defaults = {to_camel(key): value for key, value in choose_defaults(data).items()}
        explicit = {key: value for key, value in (given or {}).items() if key not in defaults or value is not None}
        steps = {} if "total_steps" in data else {"totalSteps": choose_total_steps(name)}  # a constructor's keyword
        return {**steps, **data, "hyperparameters": {**defaults, **explicit}}


def immutable_fields(section: type[Section] = RunSpec) -> tuple[str, ...]:
    """Return the dotted paths of the immutable fields. Checkpoints are incompatible between runs that differ in one."""
    found: list[str] = []
    for field in section.model_fields.values():
        if isinstance(extra := field.json_schema_extra, dict) and IMMUTABLE.items() <= extra.items():
            found.append(str(field.alias))
        elif isinstance(field.annotation, type) and issubclass(field.annotation, Section):
            found += (f"{field.alias}.{path}" for path in immutable_fields(field.annotation))
    return tuple(found)


class GalaRun(Section):
    """A training run of gossiping actor-learners."""

    api_version: Literal["gala.dev/v1alpha1"] = Field(description="gala.dev/v1alpha1.")
    kind: Literal["GalaRun"] = Field(description="GalaRun.")
    metadata: Metadata = Field(description="Name and labels of the run.")
    spec: RunSpec = Field(description="The algorithm, environment and settings of the training run.")

    @model_validator(mode="before")
    @classmethod
    def _drop_status(cls, data: Any) -> Any:
        """Drop the status, which only the operator writes."""
        if isinstance(data, Mapping):
            return {key: value for key, value in data.items() if key != "status"}
        return data

    def document(self) -> dict[str, Any]:
        """Return the run as JSON-like data with every default filled in. `parse(run.document()) == run`."""
        return self.model_dump(mode="json", by_alias=True)


def with_generated_name(data: Mapping[str, Any], seed: str | None = None) -> Mapping[str, Any]:
    """Return the document with a random `metadata.name` if it has only `generateName`, as an API server would.

    Any other document is returned unchanged. The same `seed` gives the same name.

    Raises: SpecError if the prefix cannot begin a run's name.
    """
    metadata = data.get("metadata") if isinstance(data, Mapping) else None
    if not isinstance(metadata, Mapping) or metadata.get("name") not in (None, "") or not metadata.get("generateName"):
        return data
    prefix = metadata["generateName"]
    if not (isinstance(prefix, str) and len(prefix) <= MAX_GENERATE_NAME and re.fullmatch(RFC1035_LABEL, f"{prefix}a")):
        message = f"must be at most {MAX_GENERATE_NAME} lower-case letters, digits and dashes, and begin with a letter"
        remedy = f"write a prefix such as pong-; {_SUFFIX_LENGTH} random characters are added to it"
        raise SpecError([Problem(path="metadata.generateName", value=prefix, message=message, remedy=remedy)])
    choose = secrets.choice if seed is None else random.Random(seed).choice
    suffix = "".join(choose(_SUFFIX_ALPHABET) for _ in range(_SUFFIX_LENGTH))
    return {**data, "metadata": {**metadata, "name": prefix + suffix}}


def parse(data: Mapping[str, Any], *, unknown: Literal["forbid", "ignore"] = "forbid") -> GalaRun:
    """Parse a document read from YAML or received from an API server.

    A document with only `metadata.generateName` gets a new random name on every call. Settings that cannot start in a
    cluster are accepted, because stored runs may have them; `gala.spec.validate` refuses those too.

    Args:
        data: the document.
        unknown: the handling of unknown fields. Ignore them when a newer version of GALA may have written the
            document, since it writes all of its fields.

    Raises: SpecError with every problem of the document.
    """
    found: list[Problem] = []
    try:
        data = with_generated_name(data)
    except SpecError as error:
        found += error.problems
        data = {**data, "metadata": {**data["metadata"], "name": "unnamed"}}  # so that the rest is still checked
    try:
        run = GalaRun.model_validate(data, by_alias=True, by_name=False, extra=unknown)
    except ValidationError as error:
        raise SpecError(found + problems.translate_errors(GalaRun, data, error)) from error
    if found:
        raise SpecError(found)
    # `fill_defaults` makes these look set, but `checks.former_defaults` must know whether the document sets them.
    spec = run.spec
    for path in ((), ("policy",), ("hyperparameters",), ("environment",)):
        section = getattr(spec, path[0]) if path else spec
        for name, value in section:
            has_default = not (isinstance(value, Section | None) or type(section).model_fields[name].is_required())
            if has_default and safe_json.at(data, "spec", *path, to_camel(name)) is None:
                section.model_fields_set.discard(name)
    return run


def load(path: str | Path, overrides: Sequence[str] = ()) -> GalaRun:
    """Load a run from a YAML file and apply overrides such as `spec.learners=8`.

    Raises: SpecError with every problem of the file, or of the overrides.
    """
    return parse(loader.override(loader.read(path), overrides))
