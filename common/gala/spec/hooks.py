"""`spec.callbacks` and `spec.tracking`: the user's code in the learners, and the experiment trackers."""

from __future__ import annotations

from typing import Annotated, ClassVar, Final

from pydantic import Field, StringConstraints

from gala.spec.base import CUSTOM_CLASS, EMPTY_MEANS_UNSET, TRACKER_URI, FreeObject, ObjectName, Rule, Section

MAX_CALLBACKS: Final = 16
TRACKER_CREDENTIALS: Final = ("MLFLOW_TRACKING_PASSWORD", "MLFLOW_TRACKING_TOKEN", "DATABRICKS_TOKEN", "WANDB_API_KEY")
"""The trackers' environment variables whose values are credentials."""

_Name = Annotated[str, StringConstraints(min_length=1, max_length=128)]


class Callback(Section):
    """A class of the user's that runs inside each learner."""

    id: Annotated[str, StringConstraints(max_length=253, pattern=CUSTOM_CLASS)] = Field(
        description="package.module:name of a class with any of the methods on_start, on_rollout, on_update, on_end and"
        " training_rewards."
    )
    kwargs: FreeObject = Field(default={}, description="Keyword arguments for the callback's constructor.")


Callbacks = Annotated[Annotated[tuple[Callback, ...], Field(max_length=MAX_CALLBACKS)] | None, EMPTY_MEANS_UNSET]


class Mlflow(Section):
    """An MLflow tracking server."""

    uri: Annotated[str, StringConstraints(max_length=512, pattern=TRACKER_URI)] | None = Field(
        default=None, description="The tracking URI, such as http://mlflow:5000. Unset = MLFLOW_TRACKING_URI."
    )
    experiment: _Name | None = Field(
        default=None,
        description="The experiment's name; it is created if need be. Unset = MLFLOW_EXPERIMENT_NAME, or else gala.",
    )


class Wandb(Section):
    """A project of Weights & Biases."""

    project: _Name | None = Field(default=None, description="The project. Unset = WANDB_PROJECT, or else gala.")
    entity: _Name | None = Field(
        default=None, description="The team or user. Unset = WANDB_ENTITY, or else the account's default."
    )


class Tracking(Section):
    """The experiment trackers that receive the run's settings, curves, scores and final model."""

    mlflow: Mlflow | None = Field(default=None, description="Report to MLflow. {} takes the defaults.")
    wandb: Wandb | None = Field(default=None, description="Report to Weights & Biases. {} takes the defaults.")
    secret_name: ObjectName | None = Field(
        default=None,
        description="Secret in the run's namespace whose keys are the trackers' environment variables, such as"
        " MLFLOW_TRACKING_TOKEN or WANDB_API_KEY. `gala run` uses its own environment.",
    )

    rules: ClassVar[tuple[Rule, ...]] = (
        Rule(
            path="mlflow",
            holds=lambda tracking: tracking.mlflow is not None or tracking.wandb is not None,
            cel="has(self.mlflow) || has(self.wandb)",
            message="must be set, unless wandb is",
            remedy="name a tracker, such as mlflow: {uri: 'http://mlflow:5000'} or wandb: {}",
        ),
    )

    @property
    def trackers(self) -> tuple[str, ...]:
        """The names of the sections that are set. Each is also the name of its client and of the extra that has it."""
        return tuple(name for name in ("mlflow", "wandb") if getattr(self, name) is not None)
