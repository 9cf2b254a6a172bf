"""Scheduling settings in `spec.worker`: tolerations, affinity and topology spread constraints."""

from __future__ import annotations

from typing import Annotated, ClassVar, Literal

from pydantic import Field, StringConstraints

from gala.spec.base import LABEL_KEY, FreeObject, Integer, Labels, LabelValue, Positive, Rule, Section

LabelKey = Annotated[str, StringConstraints(min_length=1, max_length=317, pattern=LABEL_KEY)]
Policy = Literal["Honor", "Ignore"]


class Toleration(Section):
    """A node taint that the learners' pods tolerate."""

    key: Annotated[str, StringConstraints(max_length=316)] | None = Field(
        default=None, description="Key of the taint; unset, with operator Exists, tolerates every taint."
    )
    operator: Literal["Equal", "Exists"] = Field(
        default="Equal", description="Equal compares the value, Exists ignores it."
    )
    value: Annotated[str, StringConstraints(max_length=63)] | None = Field(
        default=None, description="Value of the taint."
    )
    effect: Literal["NoSchedule", "PreferNoSchedule", "NoExecute"] | None = Field(
        default=None, description="Effect of the taint; unset tolerates every effect."
    )
    toleration_seconds: Annotated[Integer, Field(ge=0, le=2**31 - 1)] | None = Field(
        default=None, description="Seconds that a pod stays on a node after a NoExecute taint; unset = forever."
    )

    rules: ClassVar[tuple[Rule, ...]] = (
        Rule(
            path="value",
            holds=lambda toleration: toleration.operator == "Equal" or not toleration.value,
            cel="self.operator == 'Equal' || !has(self.value) || self.value == ''",
            message="must be unset when operator is Exists",
            remedy="remove the value, or use operator Equal",
        ),
        Rule(
            path="key",
            holds=lambda toleration: toleration.operator == "Exists" or bool(toleration.key),
            cel="self.operator == 'Exists' || (has(self.key) && self.key != '')",
            message="must be set when operator is Equal",
            remedy="name the taint's key, or use operator Exists",
        ),
        Rule(
            path="tolerationSeconds",
            holds=lambda toleration: toleration.toleration_seconds is None or toleration.effect == "NoExecute",
            cel="!has(self.tolerationSeconds) || (has(self.effect) && self.effect == 'NoExecute')",
            message="must be unset unless effect is NoExecute",
            remedy="remove it, or set effect: NoExecute",
        ),
    )


class Affinity(Section):
    """Affinity of the pods. Its three parts are stored as free-form JSON; `gala.spec.pod.affinity` validates them."""

    node_affinity: FreeObject | None = Field(default=None, description="Node affinity, as in a Pod's spec.")
    pod_affinity: FreeObject | None = Field(
        default=None, description="Pod affinity, as in a Pod's spec; learners only."
    )
    pod_anti_affinity: FreeObject | None = Field(
        default=None, description="Pod anti-affinity, as in a Pod's spec; learners only."
    )


class SelectorExpression(Section):
    """A condition on one label."""

    key: LabelKey = Field(description="Key of the label.")
    operator: Literal["In", "NotIn", "Exists", "DoesNotExist"] = Field(description="The comparison.")
    values: Annotated[tuple[LabelValue, ...], Field(max_length=64)] = Field(
        default=(), description="The values, for In and NotIn."
    )

    rules: ClassVar[tuple[Rule, ...]] = (
        Rule(
            path="values",
            holds=lambda expression: (expression.operator in ("In", "NotIn")) == bool(expression.values),
            cel="(self.operator in ['In', 'NotIn']) == (self.values.size() > 0)",
            message="must be given for In and NotIn, and only for them",
            remedy="give at least one value, or use Exists or DoesNotExist without values",
        ),
    )


class LabelSelector(Section):
    """A selector of pods by their labels."""

    match_labels: Labels = Field(default={}, description="Labels that the pods must have.")
    match_expressions: Annotated[tuple[SelectorExpression, ...], Field(max_length=16)] = Field(
        default=(), description="Conditions on the pods' labels."
    )


class SpreadConstraint(Section):
    """A constraint that spreads learners evenly over nodes or zones."""

    max_skew: Positive = Field(default=1, description="Maximum difference in pods between two topology domains.")
    topology_key: LabelKey = Field(description="Node label that defines the domains, such as kubernetes.io/hostname.")
    when_unsatisfiable: Literal["DoNotSchedule", "ScheduleAnyway"] = Field(
        default="ScheduleAnyway", description="Handling of a pod that would exceed maxSkew."
    )
    label_selector: LabelSelector | None = Field(
        default=None, description="Selector of the pods to count; unset = the run's learners."
    )
    node_affinity_policy: Policy | None = Field(
        default=None, description="Honor counts only nodes that match affinity and nodeSelector; unset = Honor."
    )
    node_taints_policy: Policy | None = Field(
        default=None, description="Honor counts only nodes whose taints the pod tolerates; unset = Ignore."
    )
