"""`spec.policy` and `spec.trainer`."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field, StringConstraints

from gala.spec.base import CUSTOM_CLASS, NETWORK, FreeObject, Integer, Number, Section, Switch


class Policy(Section):
    """The policy network."""

    network: Annotated[str, StringConstraints(max_length=253, pattern=NETWORK)] = Field(
        default="auto",
        description="nature-32: a CNN for images of at least 36x36 pixels, alone or with vectors. mlp: for vectors."
        " auto: chosen by the observation space, with a small CNN for images of 10 to 35 pixels a side."
        " package.module:name: a custom network.",
    )
    kwargs: FreeObject = Field(default={}, description="Keyword arguments for a custom network.")
    hidden_sizes: Annotated[
        tuple[Annotated[Integer, Field(ge=1, le=65_536)], ...], Field(min_length=1, max_length=16)
    ] = Field(default=(64, 64), description="Widths of the mlp's hidden layers.")
    activation: Literal["tanh", "relu"] = Field(
        default="tanh", description="Activation function of the mlp's hidden layers."
    )
    recurrent: Switch = Field(default=False, description="Put a GRU between the network and its heads.")
    initial_log_std: Annotated[Number, Field(ge=-20, le=5)] = Field(
        default=0.0,
        description="Natural logarithm of the initial standard deviation of Box actions, on a scale where their bounds"
        " are -1 and 1: -2 gives 0.14.",
    )
    normalize_observations: Switch | None = Field(
        default=None,
        description="Normalise observations by their running mean and standard deviation. Unset = on for vectors.",
    )
    normalize_images: Switch = Field(
        default=False,
        description="Normalise nature-32's input by the mean image and standard deviation of random play. Learning"
        " starts sooner when small objects move on a bright background, as in Pong.",
    )
    pretrained: Annotated[str, StringConstraints(min_length=1, max_length=4096)] | None = Field(
        default=None,
        description="Another run's model to initialise the parameters from: the path of its model.safetensors on the"
        " learners' file system, or the URI of a stored run or model, such as s3://bucket/runs/pong.",
    )


class Trainer(Section):
    """A custom trainer."""

    id: Annotated[str, StringConstraints(max_length=253, pattern=CUSTOM_CLASS)] = Field(
        description="package.module:name of a class that trains a torch module."
    )
    kwargs: FreeObject = Field(default={}, description="Keyword arguments for the trainer's constructor.")
