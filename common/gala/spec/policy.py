"""`spec.policy` and `spec.trainer`."""

from __future__ import annotations

from typing import Annotated, Final, Literal

from pydantic import Field, StringConstraints

from gala.spec.base import (
    CUSTOM_CLASS,
    EMPTY_MEANS_UNSET,
    MEMORY,
    NETWORK,
    FreeObject,
    Integer,
    Number,
    Section,
    Switch,
)
from gala.spec.parsing.schema import BY_ALGORITHM

MIN_CRITIC_WIDTH: Final = 128
"""The least default width of a layer of GALA-SAC's critics, which need more units than its actor."""

Network = Annotated[str, StringConstraints(max_length=253, pattern=NETWORK)]
_Widths = tuple[Annotated[Integer, Field(ge=1, le=65_536)], ...]
HiddenSizes = Annotated[_Widths, Field(min_length=1, max_length=16)]
HeadSizes = Annotated[_Widths, Field(max_length=16)]
ObservationKeys = Annotated[
    tuple[Annotated[str, StringConstraints(min_length=1, max_length=253)], ...], Field(max_length=64)
]
WeightsFrom = Annotated[
    Literal["pretrained", "constructor"] | None,
    Field(
        description="The source of its weights in a run with policy.pretrained. Unset = pretrained if that model's run"
        " declared the same id and kwargs, or if the constructor's are merely random."
    ),
]


class Critic(Section):
    """A separate network for the value function."""

    network: Network | None = Field(default=None, description="As policy.network. Unset = the same as the actor's.")
    kwargs: FreeObject | None = Field(
        default=None,
        description="Keyword arguments for a custom network. Unset = policy.kwargs, unless critic.network is set.",
    )
    hidden_sizes: HiddenSizes | None = Field(
        default=None,
        description="Widths of the mlp's hidden layers. Unset = policy.hiddenSizes; with GALA-SAC, each at least"
        f" {MIN_CRITIC_WIDTH}.",
    )
    privileged: Annotated[ObservationKeys | None, EMPTY_MEANS_UNSET] = Field(
        default=None,
        description="Keys of a Dict observation that only the critic sees, nested ones as arm/torque. A loaded or"
        " exported policy does not need them.",
    )
    ignored: Annotated[ObservationKeys | None, EMPTY_MEANS_UNSET] = Field(
        default=None, description="Keys of a Dict observation that only the actor sees, such as a camera."
    )


class Encoder(Section):
    """A frozen module in front of the policy's network."""

    id: Annotated[str, StringConstraints(max_length=253, pattern=CUSTOM_CLASS)] = Field(
        description="package.module:name of a class or function that takes a space and returns a torch module. That"
        " maps a batch, in the environment's shapes and dtypes, to one tensor of features."
    )
    kwargs: FreeObject = Field(default={}, description="Keyword arguments for the encoder, after the space.")
    key: Annotated[str, StringConstraints(min_length=1, max_length=253)] | None = Field(
        default=None,
        description="The entry of a Dict or Tuple observation that it encodes, a nested one as arm/camera. Unset = the"
        " whole observation.",
    )
    weights_from: WeightsFrom = None


class Memory(Section):
    """A module between the network and its heads that carries a state through each episode."""

    id: Annotated[str, StringConstraints(max_length=253, pattern=MEMORY)] = Field(
        description="gru, lstm, or package.module:name of a class or function that takes the number of features and"
        " returns a torch module with the methods initial_state, step and, optionally, sequence."
    )
    size: Annotated[Integer, Field(ge=1, le=8192)] | None = Field(
        default=None, description="Units of the gru or lstm. Unset = as many as the network has features."
    )
    kwargs: FreeObject = Field(default={}, description="Keyword arguments for a custom memory.")
    weights_from: WeightsFrom = None

    @property
    def is_custom(self) -> bool:
        """Whether it is a user's module."""
        return ":" in self.id


GRU: Final = Memory(id="gru")


class StateDependentExploration(Section):
    """Generalised state-dependent exploration (gSDE)."""

    sample_every_steps: Annotated[Integer, Field(ge=1, le=1_000_000)] | None = Field(
        default=None,
        description="Steps for which a simulator keeps its noise weights. Unset = hyperparameters.rolloutLength.",
    )


class Policy(Section):
    """The policy network."""

    network: Network = Field(
        default="auto",
        description="nature-32: a CNN for images of at least 36x36 pixels, alone or with vectors. mlp: for vectors."
        " auto: chosen by the observation space, with a small CNN for images of 10 to 35 pixels a side."
        " package.module:name: a custom network.",
    )
    kwargs: FreeObject = Field(default={}, description="Keyword arguments for a custom network.")
    raw_observations: Annotated[Switch | None, EMPTY_MEANS_UNSET] = Field(
        default=None,
        description="Give a custom network the observation as the environment returns it: tensors of its shapes and"
        " dtypes, in its Dict or Tuple, neither flattened nor normalised. Unset = off.",
    )
    encoders: Annotated[Annotated[tuple[Encoder, ...], Field(max_length=16)] | None, EMPTY_MEANS_UNSET] = Field(
        default=None,
        description="Frozen modules, such as pretrained ones, whose features replace their part of the observation."
        " Each runs at most once for an observation, and not in updates.",
    )
    critic: Critic | None = Field(
        default=None,
        description="A separate network for the value function, which may see other entries of the observation. Unset"
        " = actor and critic share one network, unless it is an mlp without memory.",
    )
    hidden_sizes: HiddenSizes = Field(default=(64, 64), description="Widths of the mlp's hidden layers.")
    head_sizes: Annotated[HeadSizes | None, EMPTY_MEANS_UNSET] = Field(
        default=None,
        description="Widths of hidden layers behind any network and its memory, separately for the policy and the"
        " value, like Stable-Baselines3's net_arch behind a feature extractor. Unset = none: the heads are linear.",
    )
    value_head_sizes: HeadSizes | None = Field(
        default=None, description="The same for the value alone; [] = none. Unset = headSizes."
    )
    activation: Literal["tanh", "relu", "elu", "selu", "leaky_relu", "gelu", "silu", "mish", "softplus", "sigmoid"] = (
        Field(
            default="tanh",
            description="Activation function of the hidden layers of the mlp and the heads, as in torch.nn.functional."
            " On a CPU, tanh and relu train several times faster than the others.",
        )
    )
    initialization: Literal["orthogonal", "torch"] | None = Field(
        default=None,
        description="Initial weights of the built-in layers and the heads. torch: each layer's default in torch. Unset"
        " = orthogonal.",
    )
    memory: Memory | None = Field(
        default=None,
        description="Memory of the episode's earlier steps, for tasks in which one observation is not enough. Unset ="
        " none, or a GRU with recurrent: true.",
    )
    recurrent: Switch = Field(default=False, description="Short for memory: {id: gru}, unless memory is set.")
    initial_log_std: Annotated[Number, Field(ge=-20, le=5)] = Field(
        default=0.0,
        description="Natural logarithm of the initial standard deviation of Box actions, on a scale where their bounds"
        " are -1 and 1: -2 gives 0.14, and a correction gets about a twelfth of that. With stateDependentExploration,"
        " that of each noise weight.",
    )
    state_dependent_exploration: StateDependentExploration | None = Field(
        default=None,
        description="Explore Box actions with noise that is a function of the policy's features, and so changes"
        " smoothly (gSDE); {} switches it on. Unset = independent noise at every step.",
    )
    normalize_observations: Switch | None = Field(
        default=None,
        description="Normalise observations by their running mean and standard deviation. Unset = on for vectors.",
    )
    normalize_images: Switch = Field(
        default=False,
        description="Normalise nature-32's input by the mean image and standard deviation of random play. Learning"
        " starts sooner when small objects move on a bright background, as in Pong. Unset ="
        " on for the screen of an Atari game.",
        json_schema_extra={BY_ALGORITHM: True},
    )
    pretrained: Annotated[str, StringConstraints(min_length=1, max_length=4096)] | None = Field(
        default=None,
        description="Another run's model to initialise the parameters from: the path of its model.safetensors on the"
        " learners' file system, or the URI of a stored run or model, such as s3://bucket/runs/pong. A safetensors"
        " file with the state_dict of your own network is accepted too.",
    )

    @property
    def chosen_memory(self) -> Memory | None:
        """The memory that `memory` or `recurrent` asks for."""
        return self.memory or (GRU if self.recurrent else None)

    @property
    def needs_raw_rows(self) -> bool:
        """Whether the simulators leave the observations unconverted, for the network or for its encoders."""
        return bool(self.raw_observations or self.encoders)


class Trainer(Section):
    """A custom trainer."""

    id: Annotated[str, StringConstraints(max_length=253, pattern=CUSTOM_CLASS)] = Field(
        description="package.module:name of a class that trains a torch module."
    )
    kwargs: FreeObject = Field(default={}, description="Keyword arguments for the trainer's constructor.")
