"""Static properties of the algorithms: roles, stateful and essential ranks, and published defaults.

`gala.plan` takes roles and peers from the table `ALGORITHMS`, `gala.spec` its rules, modes and hyperparameter defaults,
and `gala.placement` the size of a pod. The implementations are in `gala_worker.algorithms`, and the sources in
docs/algorithms.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from types import MappingProxyType
from typing import Any, Final, Literal

from gala import names

GALA_A2C: Final = "GALA-A2C"
GALA_PPO: Final = "GALA-PPO"
GALA_SAC: Final = "GALA-SAC"
GALA_MB: Final = "GALA-MB"
GALA: Final = "GALA"
A2C: Final = "A2C"
PPO: Final = "PPO"
A3C: Final = "A3C"
IMPALA: Final = "IMPALA"
NEEDS_VECTORS: Final = f"spec.algorithm: {GALA_MB} needs observations without images"
TOO_FEW_STEPS: Final = f"spec.totalSteps is too small for {GALA_PPO}"
SECOND_CHOICE: Final = GALA_SAC
REASONS_FOR_SAC: Final = {NEEDS_VECTORS: "the observations have images", TOO_FEW_STEPS: TOO_FEW_STEPS}
"""By the start of a worker's refusal, why a run that names no algorithm starts over with the second choice."""


@dataclass(frozen=True, kw_only=True, slots=True)
class AlgorithmTraits:
    """Static properties of one algorithm."""

    default_role: str
    """Role of every rank, except a central rank 0."""
    server_role: str | None = None
    """Role of rank 0 if all others depend on it; it then has no simulators. None if no rank is special."""
    update: Literal["A2C", "PPO", "SAC", "model", "V-trace"] | None = None
    """The rule by which a learner updates its parameters; None if a custom trainer does."""
    gossips: bool = False
    """Whether learners exchange parameters with the neighbours that spec.topology gives them."""
    allows_independent: bool = False
    """Whether a learner can learn from simulators that step each at its own pace (`spec.environment.independent`)."""
    replays: bool = False
    """Whether a learner stores its steps in a replay buffer, and makes gradient steps on single steps drawn from it.

    It then takes recorded steps (`spec.experience`) and inherits those of lost learners, needs more CPU and memory,
    exchanges parameters within its updates, and cannot train a policy with memory.
    """
    soft_policy: bool = False
    """Whether the policy is a `SoftActorCritic`: standard deviations that depend on the state, and Q networks.

    The Q networks make messages larger, and its model files fit no algorithm without this trait.
    """
    learns_model: bool = False
    """Whether that policy is a `ModelBasedActor`, which has a model of the simulator in place of the Q networks.

    It takes only vectors, and its model files fit no algorithm without this trait.
    """
    opens_ports: bool = False
    """Whether ranks also listen on dynamically chosen ports, as torch.distributed does."""
    supports_tls: bool = True
    """Whether `spec.gossip.tls` can encrypt the traffic between the ranks."""
    shares_hyperparameters: bool = False
    """Whether all ranks must have the same hyperparameters and precision, so that a running run cannot change them."""
    defaults: Mapping[str, Any] = field(default_factory=dict)
    """The hyperparameter defaults that differ from GALA-A2C's, by their Python names."""
    former_defaults: Mapping[str, Any] = field(default_factory=dict)
    """The defaults that earlier versions gave to new runs; see `gala.spec.checks.former_defaults`."""

    @property
    def revisits_steps(self) -> bool:
        """Whether a learner keeps its steps and learns from them more than once.

        Its simulators then reset within the step, and a callback can change its rewards.
        """
        return self.replays or self.update == "PPO"

    def role(self, rank: int) -> str:
        """Return the role of a rank."""
        return self.server_role if self.server_role is not None and rank == 0 else self.default_role

    def count_acting_ranks(self, ranks: int) -> int:
        """Return how many of `ranks` ranks have simulators."""
        return ranks - (self.server_role is not None)

    def stateful_ranks(self, ranks: int) -> tuple[int, ...]:
        """Return the ranks that keep state: they save checkpoints, evaluate, and write a final model."""
        return (0,) if self.server_role is not None else tuple(range(ranks))

    def essential_ranks(self, ranks: int) -> tuple[int, ...]:
        """Return the ranks whose absence blocks the others."""
        if self.gossips:
            return ()
        return (0,) if self.server_role is not None else tuple(range(ranks))


_ATARI_PPO_DEFAULTS: Final = {
    "learning_rate": 2.5e-4,
    "learning_rate_schedule": "linear",
    "rollout_length": 128,
    "gae_lambda": 0.95,
    "value_coefficient": 0.25,
}
VECTOR_PPO_DEFAULTS: Final[Mapping[str, Any]] = {
    "learning_rate": 3e-4,
    "value_coefficient": 0.5,
    "entropy_coefficient": 0.0,
    "epochs": 10,
    "minibatches": 32,
    "clip_range": 0.2,
}
"""They replace PPO's defaults in a run without images; see `gala.spec.defaults`."""

_SYNCHRONOUS: Final = AlgorithmTraits(
    default_role=names.ROLE_ACTOR_LEARNER,
    update="A2C",
    opens_ports=True,
    supports_tls=False,
    shares_hyperparameters=True,  # all apply the same update to the same gradients
)

ALGORITHMS: Final[Mapping[str, AlgorithmTraits]] = MappingProxyType(
    {
        GALA_A2C: AlgorithmTraits(default_role=names.ROLE_ACTOR_LEARNER, update="A2C", gossips=True),
        GALA_PPO: AlgorithmTraits(
            default_role=names.ROLE_ACTOR_LEARNER,
            update="PPO",
            gossips=True,
            allows_independent=True,
            defaults=_ATARI_PPO_DEFAULTS,
            former_defaults={
                "learning_rate": 2.5e-4,
                "value_coefficient": 0.25,
                "entropy_coefficient": 0.01,
                "epochs": 4,
                "minibatches": 4,
                "clip_range": 0.1,
            },
        ),
        GALA_SAC: AlgorithmTraits(
            default_role=names.ROLE_ACTOR_LEARNER,
            update="SAC",
            gossips=True,
            allows_independent=True,
            replays=True,
            soft_policy=True,
            defaults={
                "learning_rate": 3e-3,
                "learning_rate_schedule": "settling",
                "rollout_length": 8,
                "max_gradient_norm": 100.0,
            },
            former_defaults={"learning_rate_schedule": "constant"},
        ),
        GALA_MB: AlgorithmTraits(
            default_role=names.ROLE_ACTOR_LEARNER,
            update="model",
            gossips=True,
            allows_independent=True,
            replays=True,
            soft_policy=True,
            learns_model=True,
            # Every gradient of the policy is cut to this length, so one that explodes moves it no further than others.
            defaults={"learning_rate": 5e-4, "rollout_length": 8, "max_gradient_norm": 1e-3},
            former_defaults={"learning_rate": 5e-4},
        ),
        GALA: AlgorithmTraits(default_role=names.ROLE_LEARNER, gossips=True),
        A2C: _SYNCHRONOUS,
        PPO: replace(_SYNCHRONOUS, update="PPO", defaults=_ATARI_PPO_DEFAULTS),
        A3C: AlgorithmTraits(
            default_role=names.ROLE_ACTOR_LEARNER,
            server_role=names.ROLE_SERVER,
            update="A2C",
            defaults={
                "learning_rate_schedule": "linear",
                "max_gradient_norm": 40.0,
                "rms_prop_epsilon": 8e-4,  # A2C's 1e-5, for a loss summed over 5 steps of 16 simulators
                "loss_reduction": "sum",
            },
            former_defaults={"rms_prop_epsilon": 0.1},
        ),
        IMPALA: AlgorithmTraits(
            default_role=names.ROLE_ACTOR,
            server_role=names.ROLE_LEARNER,
            update="V-trace",
            shares_hyperparameters=True,  # the learner takes rollouts of one length
            defaults={
                "learning_rate": 6e-4,
                "learning_rate_schedule": "linear",
                "rollout_length": 20,
                "value_coefficient": 0.25,
                "max_gradient_norm": 40.0,
                "rms_prop_epsilon": 0.01,
                "loss_reduction": "sum",
            },
        ),
    }
)

UNKNOWN: Final = AlgorithmTraits(default_role="", gossips=True)
"""The properties assumed for an algorithm that only another version of GALA knows."""


def select_algorithms(has_trait: Callable[[AlgorithmTraits], object]) -> list[str]:
    """Return the names of the algorithms with a trait. Formatted as text, the list is valid CEL."""
    return [name for name, traits in ALGORITHMS.items() if has_trait(traits)]


def default_overrides(hyperparameter: str) -> dict[str, Any]:
    """Return the algorithms that override a hyperparameter's default, each with its value."""
    return {
        name: traits.defaults[hyperparameter]
        for name, traits in ALGORITHMS.items()
        if hyperparameter in traits.defaults
    }
