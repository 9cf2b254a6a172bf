"""`spec.hyperparameters` and `spec.diagnostics`.

A hyperparameter whose published default differs between algorithms has no default in the CRD, where an API server would
fill in the wrong one. `RunSpec` fills it in according to the algorithm.
"""

from __future__ import annotations

import math
from typing import Annotated, Any, ClassVar, Final, Literal

from pydantic import Field, PrivateAttr

from gala import names
from gala.algorithms import VECTOR_PPO_DEFAULTS, default_overrides
from gala.spec.base import Integer, Number, Rule, Section, Switch
from gala.spec.defaults import CORRECTION_RATE, MIN_DERIVED_ROLLOUT
from gala.spec.parsing.schema import BY_ALGORITHM

DEFAULT_GRADIENT_STEPS: Final = 1.0
DEFAULT_MODEL_GRADIENT_STEPS: Final = 0.2
DEFAULT_MINIBATCH_STEPS: Final = 128
DEFAULT_BUFFER_STEPS: Final = 1_000_000
DEFAULT_TARGET_ENTROPY: Final = -1.0
SETTLED_TARGET_ENTROPY: Final = -5.0
FIRST_STEPS: Final = 256
"""The steps of GALA-SAC's usual warm-up, which earn no gradient steps."""


def count_warm_up(total_steps: int) -> int:
    """Return `FIRST_STEPS`, or half of a run that would end within them."""
    return FIRST_STEPS if total_steps > FIRST_STEPS else total_steps // 2


def algorithm_dependent_field(name: str, default: Any, description: str) -> Any:
    """Return a field whose default depends on the algorithm, with all defaults listed in its description."""
    others = [f"{algorithm} {value}" for algorithm, value in default_overrides(name).items()]
    if name in VECTOR_PPO_DEFAULTS:
        others.append(f"GALA-PPO and PPO without images {VECTOR_PPO_DEFAULTS[name]}")
    usual = "unset" if default is None else default
    return Field(
        default=default,
        description=f"{description} Default: {usual}; {', '.join(others)}.",
        json_schema_extra={BY_ALGORITHM: True},
    )


class RewardRange(Section):
    """The bounds of the rewards that are trained on."""

    min: Annotated[Number, Field(ge=-(10**15), le=10**15)] = Field(description="A lower reward counts as this.")
    max: Annotated[Number, Field(ge=-(10**15), le=10**15)] = Field(description="A higher reward counts as this.")

    rules: ClassVar[tuple[Rule, ...]] = (
        Rule(
            path="min",
            holds=lambda bounds: bounds.min < bounds.max,
            cel="self.min < self.max",
            message="must be less than max",
            remedy="give the lowest and the highest reward that a sound simulation returns",
        ),
    )


class Hyperparameters(Section):
    """Training hyperparameters. Defaults follow each algorithm's publication, and are for 16 simulators."""

    learning_rate: Annotated[Number, Field(gt=0, le=1)] = algorithm_dependent_field(
        "learning_rate", 7e-4, f"Step size of the optimiser; {CORRECTION_RATE} for a correction by GALA-MB."
    )
    learning_rate_schedule: Literal["constant", "linear", "settling", "adaptive"] = algorithm_dependent_field(
        "learning_rate_schedule",
        "constant",
        "constant; linear from learningRate to 0 at totalSteps; settling, which is constant for half of totalSteps and"
        " then linear; or adaptive, which keeps PPO's KL near targetKl.",
    )
    steps_per_update: Annotated[Integer, Field(ge=1, le=2**31 - 1)] | None = Field(
        default=None,
        description="PPO: environment steps of an update, summed over all learners; minibatches also counts for the"
        f" whole run. Each learner's rollout, of at least {MIN_DERIVED_ROLLOUT} steps, and its minibatches follow. The"
        " batch grows where shorter rollouts than one learner's could lose late rewards. No effect if rolloutLength is"
        " set. Unset = 128 for each of environment.totalSimulators; on Atari, the batch grows with the learners.",
    )
    rollout_length: Annotated[Integer, Field(ge=1, le=names.MAX_ROLLOUT_LENGTH)] = algorithm_dependent_field(
        "rollout_length", 5, "Steps of each simulator per update; with A2C, the n of the n-step return."
    )
    discount: Annotated[Number, Field(ge=0, le=1)] = Field(
        default=0.99, description="Discount factor (gamma) per step."
    )
    gae_lambda: Annotated[Number, Field(ge=0, le=1)] | None = algorithm_dependent_field(
        "gae_lambda",
        None,
        "Lambda of generalised advantage estimation; unset = n-step returns. IMPALA: lambda of V-trace.",
    )
    entropy_coefficient: Annotated[Number, Field(ge=0, le=10)] = algorithm_dependent_field(
        "entropy_coefficient", 0.01, "Weight of the entropy bonus in the loss."
    )
    entropy_coefficient_schedule: Literal["constant", "linear"] | None = Field(
        default=None, description="constant, or linear from entropyCoefficient to 0 at totalSteps. Unset = constant."
    )
    value_coefficient: Annotated[Number, Field(ge=0, le=100)] = algorithm_dependent_field(
        "value_coefficient", 0.5, "Weight of the value loss, which is the squared error, without a factor of one half."
    )
    auxiliary_coefficient: Annotated[Number, Field(ge=0, le=1_000_000)] | None = Field(
        default=None,
        description="PPO: weight of the loss that a custom network's method auxiliary_loss returns. Unset = none.",
    )
    loss_reduction: Literal["mean", "sum"] = algorithm_dependent_field(
        "loss_reduction", "mean", "Reduction of the loss over the steps of an update: mean or sum."
    )
    max_gradient_norm: Annotated[Number, Field(gt=0, le=1_000_000)] = algorithm_dependent_field(
        "max_gradient_norm",
        0.5,
        "The gradient's 2-norm is clipped to this, or to a multiple where large rewards are rare."
        " Without a correction, GALA-MB's default is 1.",
    )
    rms_prop_decay: Annotated[Number, Field(ge=0, lt=1)] = Field(
        default=0.99, description="Decay of RMSprop's running mean of squared gradients."
    )
    rms_prop_epsilon: Annotated[Number, Field(gt=0, le=1)] = algorithm_dependent_field(
        "rms_prop_epsilon",
        1e-5,
        "Added to the square root in RMSprop's denominator (torch's form, not TensorFlow's).",
    )
    momentum_weight: Annotated[Number, Field(ge=0, le=100)] | None = Field(
        default=None,
        description="Gossip: a moving average of a learner's updates makes it move 1 + this times as far, so that more"
        " learners learn sooner. 0 = none. Unset = the square root of spec.learners (at most 8, or 4 with GALA-PPO)"
        " minus 1, but none for a custom trainer, for GALA-PPO on images or with a rolling window, with"
        " gossip.mixing plain-average or in a run that began without.",
    )
    reward_clipping: Switch | None = Field(
        default=None,
        description="Clip rewards to [-1, 1]. Unset = on for Atari games, off elsewhere. Scores are raw.",
    )
    reward_range: RewardRange | None = Field(
        default=None,
        description="Clip rewards to this range before they are normalised, against a simulation that diverges. With"
        " GALA-SAC it also covers stored and recorded steps. Scores are raw. Unset = no bounds.",
    )
    normalize_rewards: Switch | None = Field(
        default=None,
        description="Divide rewards by the running standard deviation of the discounted return. Unset = on unless they"
        " are clipped, because large returns can prevent learning. Scores are raw.",
    )
    epochs: Annotated[Integer, Field(ge=1, le=1000)] = algorithm_dependent_field(
        "epochs", 4, "PPO: passes over each rollout, and so the uses of each step."
    )
    minibatches: Annotated[Integer, Field(ge=1, le=65_536)] = algorithm_dependent_field(
        "minibatches",
        4,
        "PPO: minibatches per epoch, with one optimiser step each. The default is lowered, to 4 at least, where it"
        " would leave fewer than 64 steps in each, and is 4 for a policy with memory.",
    )
    clip_range: Annotated[Number, Field(gt=0, le=1)] = algorithm_dependent_field(
        "clip_range", 0.1, "PPO: the probability ratio is clipped to 1 plus or minus this."
    )
    clip_range_schedule: Literal["constant", "linear"] = Field(
        default="constant", description="PPO: constant, or linear from clipRange to 0 at totalSteps."
    )
    value_clip_range: Annotated[Number, Field(gt=0, le=1_000_000)] | None = Field(
        default=None,
        description="PPO: the value loss uses predictions clipped to those from acting plus or minus this, in units of"
        " the normalised rewards. Unset = no clipping.",
    )
    rolling_window: Switch | None = Field(
        default=None,
        description="GALA-PPO: several learners learn from their last rolloutLength steps while they act, and exchange"
        " every few optimiser steps. false = learn from whole rollouts and exchange after each. Unset = true, except"
        " in a run that began without, and for images in lockstep with a batch for each learner. A run with"
        " momentumWeight, maxStaleness, everyUpdates above 1 or diagnostics needs whole rollouts.",
    )
    target_kl: Annotated[Number, Field(gt=0, le=10)] | None = Field(
        default=None,
        description="PPO: an update ends early once a minibatch's approximate KL divergence from the acting policy"
        " exceeds 1.5 times this. With learningRateSchedule adaptive, the rate changes instead. Unset = no target.",
    )
    recompute_advantages: Switch | None = Field(
        default=None,
        description="PPO: compute the advantages and returns again before each epoch, with the present critic."
        " Unset = false.",
    )
    normalize_advantages: Switch = Field(
        default=True, description="PPO: centre the advantages, and divide them by their running standard deviation."
    )
    adam_epsilon: Annotated[Number, Field(gt=0, le=1)] = Field(
        default=1e-5, description="PPO, SAC: added to the square root in Adam's denominator."
    )
    gradient_steps_per_step: Annotated[Number, Field(ge=0.001, le=1000)] | None = Field(
        default=None,
        description="GALA-SAC, GALA-MB: gradient steps that each learner makes for each environment step of the whole"
        f" run. More can save environment steps, and costs time. Unset = {DEFAULT_GRADIENT_STEPS:g}; with GALA-MB,"
        f" whose steps cost more, {DEFAULT_MODEL_GRADIENT_STEPS:g}.",
    )
    minibatch_steps: Annotated[Integer, Field(ge=2, le=65_536)] | None = Field(
        default=None,
        description="GALA-SAC: environment steps in a gradient step's minibatch. GALA-MB: those in a minibatch of each"
        f" member of its model. Unset = {DEFAULT_MINIBATCH_STEPS}.",
    )
    buffer_steps: Annotated[Integer, Field(ge=1000, le=2**31 - 1)] | None = Field(
        default=None,
        description="GALA-SAC, GALA-MB: the most steps that each learner keeps in its replay buffer, in memory and"
        f" beside its checkpoints. Unset = {DEFAULT_BUFFER_STEPS:,}.",
    )
    target_entropy: Annotated[Number, Field(ge=-10, le=0.5)] | None = Field(
        default=None,
        description="GALA-SAC: the entropy that the temperature keeps, in nats for each dimension of an action in"
        " [-1, 1]. Each 1 less divides the exploration noise by 2.7, which lets the policy act closer to a limit."
        f" Unset = {DEFAULT_TARGET_ENTROPY:g}, falling to {SETTLED_TARGET_ENTROPY:g} with a settling learning rate.",
    )
    drop_stale_steps: Switch | None = Field(
        default=None,
        description="GALA-SAC, GALA-MB: stored steps that other code, data or kwargs have made are left out, and their"
        " files stay. false keeps them, as after a harmless edit. true also leaves out those of other spaces.",
    )
    hindsight: Switch | None = Field(
        default=None,
        description="GALA-SAC, GALA-MB: hindsight replay, for an environment with achieved_goal, desired_goal and"
        " compute_reward. Most steps of a minibatch get a goal that their episode has reached."
        " Unset = false, with a hint for such an environment.",
    )
    batch_rollouts: Annotated[Integer, Field(ge=1, le=65_536)] = Field(
        default=32,
        description="IMPALA: minimum number of rollouts in an update; a rollout comes from one simulator.",
    )
    vtrace_rho_clip: Annotated[Number, Field(gt=0, le=1000)] = Field(
        default=1.0,
        description="IMPALA: upper bound (rho) of the importance weights in V-trace's temporal differences.",
    )
    vtrace_c_clip: Annotated[Number, Field(gt=0, le=1000)] = Field(
        default=1.0, description="IMPALA: upper bound (c) of the importance weights in V-trace's traces."
    )

    @property
    def buffer_capacity(self) -> int:
        """`buffer_steps`, or its default."""
        return self.buffer_steps or DEFAULT_BUFFER_STEPS

    @property
    def reward_bounds(self) -> tuple[float, float]:
        """`reward_range`, or infinite bounds."""
        return (-math.inf, math.inf) if self.reward_range is None else (self.reward_range.min, self.reward_range.max)

    @property
    def trace(self) -> float:
        """The factor by which a reward's weight in an advantage falls with each step: `discount` x `gaeLambda`."""
        return self.discount * (1.0 if self.gae_lambda is None else self.gae_lambda)

    _derives_rollout: bool = PrivateAttr(default=False)

    def derive_rollout(self, length: int) -> None:
        """Give `rollout_length` a value that follows from the run's batch, and stays out of the document."""
        object.__setattr__(self, "rollout_length", length)
        self._derives_rollout = True

    def is_derived(self, name: str) -> bool:
        return name == "rollout_length" and self._derives_rollout and name not in self.model_fields_set


class Diagnostics(Section):
    """Recordings for analysing gossip."""

    every_updates: Annotated[Integer, Field(ge=1, le=1_000_000)] | None = Field(
        default=None,
        description="Updates between two snapshots of a learner's parameters and gradient; also enables a trace of all"
        " updates. The epsilon-ball and gradient-correlation figures need both. Unset = no recording.",
    )
    max_snapshots: Annotated[Integer, Field(ge=2, le=10_000)] = Field(
        default=200, description="Maximum snapshots per learner; beyond it, every second one is dropped."
    )
