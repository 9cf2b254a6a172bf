"""Strict models of a pod's `affinity`, with the API server's rules for a Pod.

`spec.worker.affinity` is stored and passed to the pods as free-form JSON. `gala.spec.checks.admission` checks it
against these models, so that a misspelt field is an error instead of being dropped.
"""

from __future__ import annotations

import re
from typing import Annotated, Any, ClassVar, Literal

from pydantic import Field

from gala.spec.base import DnsLabel, Integer, LabelValue, ObjectName, QualifiedName, Rule, Section
from gala.spec.pod.scheduling import SelectorExpression

_Weight = Annotated[Integer, Field(ge=1, le=100, description="Weight of the preference, from 1 to 100.")]


def _rule(path: str, holds: Any, message: str, remedy: str) -> Rule:
    """Return a rule without CEL: these models are not part of the CRD."""
    return Rule(path=path, holds=holds, cel="", message=message, remedy=remedy)


class _NodeLabelRequirement(Section):
    key: QualifiedName = Field(description="Key of a node label.")
    operator: Literal["In", "NotIn", "Exists", "DoesNotExist", "Gt", "Lt"] = Field(description="The comparison.")
    values: tuple[LabelValue, ...] = ()

    rules: ClassVar[tuple[Rule, ...]] = (
        _rule(
            "values",
            lambda term: term.operator in ("Gt", "Lt") or (term.operator in ("In", "NotIn")) == bool(term.values),
            "must be set for In and NotIn, and unset for Exists and DoesNotExist",
            "give at least one value, or use Exists or DoesNotExist without values",
        ),
        _rule(
            "values",
            lambda term: term.operator not in ("Gt", "Lt") or bool(re.fullmatch("[0-9]+", " ".join(term.values or ()))),
            "must be exactly one integer for Gt and Lt",
            "write it in quotes, such as ['4']",
        ),
    )


class _NodeFieldRequirement(Section):
    key: Literal["metadata.name"] = Field(description="metadata.name.")
    operator: Literal["In", "NotIn"] = Field(description="In or NotIn.")
    values: Annotated[tuple[ObjectName, ...], Field(min_length=1, max_length=1)] = Field(description="One node name.")


class _NodeSelectorTerm(Section):
    match_expressions: tuple[_NodeLabelRequirement, ...] = ()
    match_fields: tuple[_NodeFieldRequirement, ...] = ()


class _NodeSelector(Section):
    node_selector_terms: tuple[_NodeSelectorTerm, ...] = Field(description="Terms, of which a node must match one.")

    rules: ClassVar[tuple[Rule, ...]] = (
        _rule(
            "nodeSelectorTerms",
            lambda selector: any(term.match_expressions or term.match_fields for term in selector.node_selector_terms),
            "must have a term with matchExpressions or matchFields",
            "add one: an empty term matches no node",
        ),
    )


class _PreferredNodeTerm(Section):
    weight: _Weight
    preference: _NodeSelectorTerm = Field(description="The term that preferred nodes match.")


class _NodeAffinity(Section):
    required_during_scheduling_ignored_during_execution: _NodeSelector | None = None
    preferred_during_scheduling_ignored_during_execution: tuple[_PreferredNodeTerm, ...] = ()


class _LabelRequirement(SelectorExpression):
    key: QualifiedName = Field(description="Key of a label.")
    values: tuple[LabelValue, ...] = ()


class _LabelSelector(Section):
    match_labels: dict[QualifiedName, LabelValue] = Field(default={})
    match_expressions: tuple[_LabelRequirement, ...] = ()


class _PodTerm(Section):
    topology_key: QualifiedName = Field(
        description="Node label that defines a topology domain, such as kubernetes.io/hostname."
    )
    label_selector: _LabelSelector | None = None
    namespaces: tuple[DnsLabel, ...] = ()
    namespace_selector: _LabelSelector | None = None
    match_label_keys: tuple[QualifiedName, ...] = ()
    mismatch_label_keys: tuple[QualifiedName, ...] = ()

    rules: ClassVar[tuple[Rule, ...]] = (
        _rule(
            "labelSelector",
            lambda term: term.label_selector is not None or not (term.match_label_keys or term.mismatch_label_keys),
            "must be set when matchLabelKeys or mismatchLabelKeys is",
            "add it; {} selects all pods",
        ),
        _rule(
            "mismatchLabelKeys",
            lambda term: not set(term.match_label_keys or ()) & set(term.mismatch_label_keys or ()),
            "must not share a key with matchLabelKeys",
            "keep the key in one of the two",
        ),
    )


class _PreferredPodTerm(Section):
    weight: _Weight
    pod_affinity_term: _PodTerm = Field(description="The term that selects the pods.")


class _PodAffinity(Section):
    required_during_scheduling_ignored_during_execution: tuple[_PodTerm, ...] = ()
    preferred_during_scheduling_ignored_during_execution: tuple[_PreferredPodTerm, ...] = ()


class PodSpecAffinity(Section):
    """The `affinity` of a Pod, field by field."""

    node_affinity: _NodeAffinity | None = None
    pod_affinity: _PodAffinity | None = None
    pod_anti_affinity: _PodAffinity | None = None
