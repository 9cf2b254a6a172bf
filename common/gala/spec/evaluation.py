"""`spec.evaluation`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, ClassVar, Final

from pydantic import Field

from gala.formats import comparison, limits
from gala.formats.limits import Bound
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
    unique_by,
)
from gala.spec.environment import MAX_INFO_KEYS, InfoKey
from gala.support.safe_json import items, mapping

DEFAULT_EVALUATION_SHARE: Final = 0.1
DEFAULT_EPISODES: Final = 10
MAX_EPISODES: Final = 10_000
FINAL_EPISODES: Final = (20, 50, 100, 200, 500)
FINAL_SHARE: Final = 0.3
FINAL_SECONDS: Final = 60
"""The final evaluation plays the most of these that fit both this share of the training's time and these seconds."""
_UNIQUE_KEYS, _LIST_BY_KEY = unique_by("key")
_Bound = Annotated[Number, Field(ge=-(10**15), le=10**15)]


class Limit(Section):
    """Bounds that a number in `info` must keep at every step."""

    key: InfoKey = Field(
        description="Its name, as in environment.infoKeys. The bounds hold for each number of an array or a dictionary."
    )
    at_most: _Bound | None = Field(default=None, description="The highest value that keeps the limit.")
    at_least: _Bound | None = Field(default=None, description="The lowest value that keeps the limit.")

    rules: ClassVar[tuple[Rule, ...]] = (
        Rule(
            path="",
            holds=lambda limit: limit.at_most is not None or limit.at_least is not None,
            cel="has(self.atMost) || has(self.atLeast)",
            message="must have atMost or atLeast",
            remedy="give a bound, such as atMost: 0.95",
        ),
        Rule(
            path="atLeast",
            holds=lambda limit: limit.at_most is None or limit.at_least is None or limit.at_least <= limit.at_most,
            cel="!has(self.atMost) || !has(self.atLeast) || self.atLeast <= self.atMost",
            message="must not exceed atMost",
            remedy="swap them",
        ),
    )

    @property
    def bounds(self) -> list[Bound]:
        """Its one or two sides."""
        sides = (-1, self.at_least), (1, self.at_most)
        return [Bound(self.key, sign, sign * value) for sign, value in sides if value is not None]


class Evaluation(Section):
    """Evaluation of the policy on raw returns, in parallel with training."""

    every_steps: Annotated[Annotated[Integer, Field(ge=0, le=10**15)] | None, ZERO_MEANS_NEVER] = Field(
        default=1_000_000,
        description="Evaluate each time the run's steps pass a multiple of this. 0 = only at the end. null means the"
        " same, but client-side kubectl apply drops it.",
    )
    episodes: Annotated[Integer, Field(ge=1, le=MAX_EPISODES)] | None = Field(
        default=None,
        description="Episodes per evaluation. A batched environment rounds it up to a multiple of its simulators."
        f" Unset = {DEFAULT_EPISODES}; the final greedy evaluation plays up to {FINAL_EPISODES[-1]} if they take at"
        f" most {FINAL_SHARE:.0%} of the training's time and {FINAL_SECONDS} s.",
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
        description="The run fails, as below minReturn, if the final model is worse than environment.controller or"
        " breaks limits more, or if their comparison is incomplete. Unset = each gives only a notice.",
    )
    limits: Annotated[
        Annotated[tuple[Limit, ...], Field(max_length=MAX_INFO_KEYS), _UNIQUE_KEYS] | None, EMPTY_MEANS_UNSET
    ] = Field(
        default=None,
        description="Limits on numbers in `info`. GALA-MB learns to keep them; other algorithms only count their"
        " breaches. The final evaluation reports how often, how far and how long the model and the controller break"
        " each.",
        json_schema_extra=_LIST_BY_KEY,
    )
    fail_if_limit_broken: Switch | None = Field(
        default=None,
        description="The run fails, as below minReturn, unless the final model keeps all limits in every episode,"
        " whatever a controller does. Unset = a broken limit gives only a notice.",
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
        Rule(
            path="failIfLimitBroken",
            holds=lambda section: not section.fail_if_limit_broken or bool(section.limits),
            cel="!has(self.failIfLimitBroken) || !self.failIfLimitBroken"
            " || (has(self.limits) && size(self.limits) > 0)",
            message="needs limits",
            remedy="declare them, such as [{key: peak, atMost: 0.95}], or remove it",
        ),
    )

    @property
    def usual_episodes(self) -> int:
        """`episodes`, or else those of every evaluation but the final one."""
        return self.episodes or DEFAULT_EPISODES

    @property
    def bounds(self) -> tuple[Bound, ...]:
        """Those of all limits."""
        return tuple(bound for limit in self.limits or () for bound in limit.bounds)

    def describe_unmet(self, results: Mapping[str, Any]) -> str:
        """Return which of `failIfWorse` and `failIfLimitBroken` a card or a status's final model misses, and why."""
        if self.fail_if_worse and not comparison.passes(found := mapping(results, comparison.KEY)):
            return f"evaluation.failIfWorse: {comparison.describe_in_sentence(found)}"
        unkept = limits.describe_unkept(results) if items(results, limits.KEY) else "limits that were not measured"
        is_unmet = self.fail_if_limit_broken and unkept
        return f"evaluation.failIfLimitBroken: the final model does not keep {unkept}" if is_unmet else ""
