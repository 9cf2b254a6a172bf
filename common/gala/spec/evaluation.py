"""`spec.evaluation`."""

from __future__ import annotations

from typing import Annotated, ClassVar, Final

from pydantic import Field

from gala.formats.worker_status import MAX_EVALUATIONS
from gala.spec.base import (
    EMPTY_MEANS_UNSET,
    ZERO_MEANS_NEVER,
    FreeObject,
    Integer,
    Number,
    Return,
    Rule,
    Section,
    Switch,
)

DEFAULT_EVALUATION_SHARE: Final = 0.1


class Evaluation(Section):
    """Evaluation of the policy on raw returns, in parallel with training."""

    every_steps: Annotated[Annotated[Integer, Field(ge=0, le=10**15)] | None, ZERO_MEANS_NEVER] = Field(
        default=1_000_000,
        description="Evaluate each time the run's steps pass a multiple of this. 0 = only at the end. null means the"
        " same, but client-side kubectl apply drops it.",
    )
    episodes: Annotated[Integer, Field(ge=1, le=10_000)] = Field(
        default=10,
        description="Episodes per evaluation. A batched environment rounds it up to a multiple of its simulators.",
    )
    max_time_share: Annotated[Number, Field(gt=0, le=1)] | None = Field(
        default=None,
        description="Largest share of a learner's time during which its periodic evaluations run, once they have taken"
        " 30 s. An evaluation that is due waits until the share allows it. 1 = no limit. Unset ="
        f" {DEFAULT_EVALUATION_SHARE}.",
    )
    min_return: Return | None = Field(
        default=None,
        description="Mean greedy return (raw score) that the final model must reach for the run to succeed; below it"
        " the run fails, in a cluster with the reason ScoreTooLow. Unset = no minimum.",
    )
    fail_if_worse: Switch | None = Field(
        default=None,
        description="The run fails, as below minReturn, if the final model is worse than environment.controller, or if"
        " their comparison is incomplete. Unset = either gives only a notice.",
    )
    stop_at_return: Return | None = Field(
        default=None,
        description="The run ends before totalSteps as soon as an evaluation's mean greedy return (raw score) is at"
        " least this; everySteps sets the evaluation interval. Unset = no score ends the run.",
    )
    patience: Annotated[Integer, Field(ge=1, le=MAX_EVALUATIONS)] | None = Field(
        default=None,
        description="The run ends before totalSteps once this many evaluations in a row have not beaten the best mean"
        " greedy return so far. Unset = a run that has stopped improving trains on.",
    )
    gpu: Switch | None = Field(
        default=None,
        description="In a cluster, whether the final model is evaluated in a pod with a GPU. Unset = if a learner finds"
        " that its environment uses one, or one of the environment's kwargs names cuda.",
    )
    servers: Annotated[Integer, Field(ge=0, le=1024)] | None = Field(
        default=None,
        description="Simulator servers that are reserved for periodic evaluations. Their dense_simulator_index follows"
        " those of the training, and only one learner evaluates. 0 = only the final model is evaluated, on the"
        " training's servers. Unset = 0 if the training's simulators connect to a server; otherwise evaluations take"
        " the training's indices.",
    )
    parallel: Switch | None = Field(
        default=None,
        description="true = episodes are played side by side, in up to as many simulators as a learner has: their"
        " instances share no server, and no episode depends on earlier ones. false = in turn. A batched environment"
        " always plays its whole scene. Unset = side by side only for Atari, Gymnasium's tasks and tasks by index.",
    )
    kwargs: Annotated[FreeObject | None, EMPTY_MEANS_UNSET] = Field(
        default=None,
        description="Keyword arguments for the environment in evaluations, such as other data than in training. Each"
        " replaces the one of the same name in environment.kwargs. The spaces must stay the same.",
    )

    rules: ClassVar[tuple[Rule, ...]] = (
        Rule(
            path="servers",
            holds=lambda section: section.servers != 0 or (section.stop_at_return is None and section.patience is None),
            cel="!has(self.servers) || self.servers > 0 || !(has(self.stopAtReturn) || has(self.patience))",
            message="must be greater than 0 when stopAtReturn or patience is set",
            remedy="reserve a server for the periodic evaluations that they need, or remove them",
        ),
    )
