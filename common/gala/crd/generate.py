"""Generation of the GalaRun CustomResourceDefinition from `gala.spec`. `gala crd` prints it as crds/galarun.yaml.

The structural schema, defaults, bounds, CEL rules and transition rules all come from the models, so that an API server
and `gala.spec.parse` accept the same documents. The tests compare the two on real API servers.
"""

from __future__ import annotations

import copy
from typing import Any, Final

import yaml

from gala import names
from gala.algorithms import select_algorithms
from gala.crd import admission_rules, status_schema
from gala.crd.status_schema import STATES
from gala.spec import GalaRun
from gala.spec.base import RFC1035_LABEL
from gala.spec.defaults import build_algorithm_test
from gala.spec.parsing import schema
from gala.spec.parsing.schema import Schema
from gala.spec.run import MAX_GENERATE_NAME

_ORDER: Final = ("description", "type", "nullable", "default", "enum", "required", "minimum", "maximum")
_SHARING: Final = select_algorithms(lambda traits: traits.shares_hyperparameters)
_GOSSIPING: Final = select_algorithms(lambda traits: traits.gossips)
_COMMON_FIELDS_RULE: Final = {
    "rule": f"!{build_algorithm_test(_SHARING)} || self.runPolicy.suspend || oldSelf.runPolicy.suspend"
    " || (self.hyperparameters == oldSelf.hyperparameters && self.precision == oldSelf.precision)",
    "message": f"all workers of {', '.join(_SHARING)} must have the same hyperparameters and precision: set"
    " runPolicy.suspend, wait until the run is Suspended, change them, and resume it",
}
"""A restarted worker reads the current spec, so a change in a running run would make the workers differ."""
_CHOSEN_ALGORITHM_RULE: Final = {
    "rule": "has(self.algorithm) && has(oldSelf.algorithm) || "
    + " && ".join(
        f"{build_algorithm_test([name])} == {build_algorithm_test([name], 'oldSelf')}" for name in _GOSSIPING
    ),
    "message": "is immutable, also where other fields choose it: make a new run with another name to change it",
    "fieldPath": ".algorithm",
}
"""The field's own transition rule runs only if both versions name it. A chosen algorithm is one that gossips."""
_ENVIRONMENT_PRESENCE_RULE: Final = {
    "rule": "has(self.environment) == has(oldSelf.environment)",
    "message": "environment is immutable: make a new run with another name to change it",
    "fieldPath": ".environment",
}
"""The field's transition rule runs only when the field is present both before and after the update."""
_PLACEMENT_RULES: Final = (
    {
        "rule": "(has(self.worker.learnersPerPod) ? self.worker.learnersPerPod : 1)"
        " == (has(oldSelf.worker.learnersPerPod) ? oldSelf.worker.learnersPerPod : 1)",
        "message": "is immutable: make a new run with another name to change it",
        "fieldPath": ".worker.learnersPerPod",
    },
    {
        "rule": "has(self.storage) == has(oldSelf.storage)",
        "message": "is immutable, so it cannot be added or removed: make a new run with another name to change it",
        "fieldPath": ".storage",
    },
)
"""The rules for `gala.spec.checks.changes.PLACEMENT_FIELDS`, which may be absent. `storage.uri` has a second rule."""
_PRESERVE: Final = "x-kubernetes-preserve-unknown-fields"
_HEADER: Final = "# Generated from common/gala/spec/run.py by `gala crd`: edit the models, then run `make manifests`.\n"


def definition() -> dict[str, Any]:
    """Return the CustomResourceDefinition as a mapping."""
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": f"{names.PLURAL}.{names.GROUP}"},
        "spec": {
            "group": names.GROUP,
            "names": {
                "kind": names.KIND,
                "listKind": f"{names.KIND}List",
                "plural": names.PLURAL,
                "singular": "galarun",
                "shortNames": ["gr"],
                "categories": ["all", "gala"],
            },
            "scope": "Namespaced",
            "versions": [
                {
                    "name": names.VERSION,
                    "served": True,
                    "storage": True,
                    "subresources": {
                        "status": {},
                        "scale": {
                            "specReplicasPath": ".spec.learners",
                            "statusReplicasPath": ".status.learners",
                            "labelSelectorPath": ".status.selector",
                        },
                    },
                    "additionalPrinterColumns": _build_columns(),
                    "schema": {"openAPIV3Schema": _build_schema()},
                }
            ],
        },
    }


def render() -> str:
    """Return the CustomResourceDefinition as the text of crds/galarun.yaml."""
    return _HEADER + yaml.safe_dump(definition(), sort_keys=False, width=120, allow_unicode=True)


def _build_schema() -> Schema:
    run = schema.plain(GalaRun)
    spec = run["properties"]["spec"]
    spec["x-kubernetes-validations"] = [
        *spec["x-kubernetes-validations"],
        _COMMON_FIELDS_RULE,
        _CHOSEN_ALGORITHM_RULE,
        _ENVIRONMENT_PRESENCE_RULE,
        *_PLACEMENT_RULES,
    ]
    fields = {name: section.get("properties", {}) for name, section in spec["properties"].items()}
    wrapper = fields["environment"]["wrappers"]["items"]["properties"]
    controller = fields["environment"]["controller"]["properties"]
    nested = wrapper, controller, *(fields["policy"][name]["properties"] for name in ("critic", "memory"))
    for section in (*nested, *(fields[name] for name in ("environment", "trainer", "policy", "evaluation"))):
        # CEL's equality overlooks a renamed key of a preserved object, but not of a map of preserved values.
        kwargs = section["kwargs"]
        kwargs["additionalProperties"] = {_PRESERVE: kwargs.pop(_PRESERVE), "nullable": True}
    return _normalise_schema(
        {
            "description": run["description"],
            "type": "object",
            "required": ["spec"],
            "properties": {
                "apiVersion": {"type": "string", "description": "Version of this schema."},
                "kind": {"type": "string", "description": "GalaRun."},
                "metadata": {"type": "object"},  # an API server allows no description here
                "spec": spec,
                "status": status_schema.schema(),
            },
            "x-kubernetes-validations": [
                {
                    # Only a rule at the root can read metadata.
                    "rule": f"self.metadata.name.size() <= {names.MAX_RUN_NAME}"
                    f" && self.metadata.name.matches('{RFC1035_LABEL}')",
                    "message": f"metadata.name must have at most {names.MAX_RUN_NAME} characters: lower-case letters,"
                    " digits and inner dashes, beginning with a letter; pods and Services are named after it"
                    f" (metadata.generateName: at most {MAX_GENERATE_NAME})",
                },
                *admission_rules.build_rules(),
            ],
        }
    )


def _normalise_schema(node: Schema) -> Schema:
    """Order a schema's keys for reading, and spell out each section's default from the defaults of its fields."""
    node = dict(sorted(node.items(), key=lambda item: _ORDER.index(item[0]) if item[0] in _ORDER else len(_ORDER)))
    for key, inner in list(node.items()):
        if key == "properties":
            del node[key]
            node[key] = {name: _normalise_schema(field) for name, field in inner.items()}
        elif key in ("items", "additionalProperties"):
            node[key] = _normalise_schema({"description": "One entry.", **inner})
        elif key == "x-kubernetes-validations":
            node[key] = [
                {part: rule[part] for part in ("rule", "message", "fieldPath") if part in rule} for rule in inner
            ]
    if "properties" in node and "default" in node:
        # An API server checks a section's CEL rules against its default as written, without its fields' defaults.
        fields = node["properties"].items()
        node["default"] = {name: copy.deepcopy(field["default"]) for name, field in fields if "default" in field}
    return node


def _build_columns() -> list[dict[str, Any]]:
    columns = (
        ("State", "string", ".status.state", 0, f"{', '.join(STATES[:-1])} or {STATES[-1]}."),
        ("Ready", "string", ".status.ready", 0, "Ready learners out of those requested."),
        ("Steps", "integer", ".status.steps", 0, "Environment steps so far, summed over all learners."),
        ("Steps/s", "number", ".status.stepsPerSecond", 0, "Environment steps per second, summed over all learners."),
        ("Return", "number", ".status.meanReturn", 0, "Mean return of the latest episodes."),
        ("Environment", "string", ".spec['environment','trainer'].id", 0, "The environment, or else the trainer."),
        ("Verdict", "string", ".status.finalModel.controller.summary", 0, "The final model against the controller."),
        ("Score", "number", ".status.finalModel.meanReturn", 1, "Mean greedy return of the final model."),
        ("Algorithm", "string", ".status.algorithm", 1, "The algorithm."),
        ("Trainer", "string", ".spec.trainer.id", 1, "The custom trainer, if any."),
        ("Topology", "string", ".spec.topology.type", 1, "The gossip topology."),
        ("Message", "string", ".status.message", 1, "Explanation of the state."),
        ("Age", "date", ".metadata.creationTimestamp", 0, "Time since the run was created."),
    )
    return [
        {"name": name, "type": kind, "jsonPath": path, "priority": priority, "description": description}
        for name, kind, path, priority, description in columns
    ]
