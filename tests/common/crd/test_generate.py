"""The CRD and the field reference are generated, committed, and structural."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from gala import crd
from gala.crd import reference
from gala.spec.defaults import build_algorithm_test

ROOT = Path(__file__).parents[3]
DEFINITION = crd.definition()
(VERSION,) = DEFINITION["spec"]["versions"]
SCHEMA: dict[str, Any] = VERSION["schema"]["openAPIV3Schema"]


def nodes(schema: dict[str, Any], path: str = "") -> Iterator[tuple[str, dict[str, Any]]]:
    yield path, schema
    for name, field in schema.get("properties", {}).items():
        yield from nodes(field, f"{path}.{name}")
    for inner in ("items", "additionalProperties"):
        if inner in schema:
            yield from nodes(schema[inner], f"{path}[]")


ALL = dict(nodes(SCHEMA))
POLICY_SECTIONS = ("policy", "policy.critic", "policy.memory")
WITH_KWARGS = (
    "environment",
    "environment.wrappers[]",
    "environment.controller",
    "trainer",
    *POLICY_SECTIONS,
    "evaluation",
)
KWARGS_VALUES = [f".spec.{section}.kwargs[]" for section in WITH_KWARGS]
"""The only schemas without a type: they preserve any JSON value."""


@pytest.mark.parametrize(
    ("file", "generated"),
    [
        pytest.param("crds/galarun.yaml", crd.render, id="crd"),
        pytest.param("docs/reference/galarun.md", reference.render, id="reference"),
    ],
)
def test_the_committed_file_is_what_the_models_generate(file: str, generated: Any) -> None:
    assert (ROOT / file).read_text() == generated(), "run `make manifests`"


@pytest.mark.slow
def test_the_file_is_the_definition() -> None:
    assert yaml.safe_load(crd.render()) == DEFINITION


def test_the_schema_is_structural() -> None:
    for path, node in ALL.items():
        assert "type" in node or node.get("x-kubernetes-int-or-string") or path in KWARGS_VALUES, path
        assert not {"$ref", "$defs", "title", "const", "examples", "uniqueItems", "oneOf", "allOf", "ge", "le"} & set(
            node
        ), path
        assert not ("properties" in node and "additionalProperties" in node), path
        assert "anyOf" not in node or node["anyOf"] == [{"type": "integer"}, {"type": "string"}], path
        assert all(isinstance(node.get(key, True), bool) for key in ("exclusiveMinimum", "exclusiveMaximum")), path


def test_every_field_is_described() -> None:
    assert [path for path, node in ALL.items() if not node.get("description") and path != ".metadata"] == []


def test_every_string_list_map_and_number_of_the_spec_is_bounded() -> None:
    # An API server estimates the cost of CEL rules from these.
    for path, node in ALL.items():
        if not path.startswith(".spec"):
            continue
        match node.get("type"):
            case "string":
                assert "maxLength" in node or "enum" in node, path
            case "array":
                assert "maxItems" in node, path
            case "integer" | "number":
                assert {"minimum", "maximum"} <= set(node), path
            case "object":
                assert "properties" in node or "maxProperties" in node, path


def test_bounds_stand_only_where_they_have_a_meaning() -> None:
    fitting = {"maxLength": "string", "minLength": "string", "maxItems": "array", "maxProperties": "object"}
    for path, node in ALL.items():
        for bound, kind in fitting.items():
            assert bound not in node or node.get("type", "string") == kind, path


def test_null_is_kept_only_where_it_differs_from_leaving_the_field_out() -> None:
    nullable = [path for path, node in ALL.items() if "nullable" in node]
    assert nullable == [
        *KWARGS_VALUES[:-1],
        ".spec.checkpoint.everySeconds",
        ".spec.evaluation.everySteps",
        KWARGS_VALUES[-1],
    ]


def test_a_rule_checks_that_a_nullable_field_is_set_before_reading_it() -> None:
    # CEL treats a null field as absent, and reading it is an error.
    read = "self.evaluation.everySteps"
    rules = [rule["rule"] for node in ALL.values() for rule in node.get("x-kubernetes-validations", [])]
    guarded = f"has({read}) && {read} > 0 && {read}"
    assert not [rule for rule in rules if read in rule.replace(guarded, "")]


def test_a_rule_blames_a_field_that_exists() -> None:
    for path, node in ALL.items():
        for rule in node.get("x-kubernetes-validations", []):
            assert path + rule.get("fieldPath", "") in ALL
            assert len(rule["message"]) < 2048
            assert "\n" not in rule["message"]


def test_immutable_fields_have_a_transition_rule() -> None:
    assert {
        path
        for path, node in ALL.items()
        if any(rule["rule"] == "self == oldSelf" for rule in node.get("x-kubernetes-validations", []))
    } == {
        *(".spec.algorithm", ".spec.environment", ".spec.policy", ".spec.topology.type", ".spec.seed"),
        *(".spec.gossip.precision", ".spec.gossip.mixing", ".spec.gossip.tls", ".spec.trainer"),
        ".spec.storage.uri",
    }


def test_immutable_fields_are_always_present_so_that_their_rule_always_runs() -> None:
    for path in (
        *(".spec.policy", ".spec.topology.type", ".spec.topology", ".spec.seed"),
        *(".spec.gossip.precision", ".spec.gossip.mixing", ".spec.gossip.tls", ".spec.gossip"),
    ):
        assert "default" in ALL[path]
    # The trainer is tied to the algorithm, which has a separate rule, as the environment does.
    rules = {rule["rule"] for rule in ALL[".spec"]["x-kubernetes-validations"]}
    assert {
        f"has(self.trainer) == {build_algorithm_test(['GALA'])}",
        "has(self.environment) == has(oldSelf.environment)",
    } <= rules


def test_names_and_subresources_are_as_documented() -> None:
    names = DEFINITION["spec"]["names"]
    assert DEFINITION["metadata"]["name"] == "galaruns.gala.dev"
    assert (names["kind"], names["shortNames"], names["categories"]) == ("GalaRun", ["gr"], ["all", "gala"])
    assert (VERSION["name"], DEFINITION["spec"]["scope"]) == ("v1alpha1", "Namespaced")
    assert VERSION["subresources"] == {
        "status": {},
        "scale": {
            "specReplicasPath": ".spec.learners",
            "statusReplicasPath": ".status.learners",
            "labelSelectorPath": ".status.selector",
        },
    }


def fields(path: str) -> list[str]:
    """Expand a column's JSONPath to its alternatives: `.a['b','c'].d` is `.a.b.d`, or else `.a.c.d`."""
    before, _, rest = path.partition("[")
    alternatives, _, after = rest.partition("]")
    return [f"{before}.{each.strip(chr(39))}{after}" for each in alternatives.split(",")] if rest else [path]


def test_columns_and_scale_paths_lead_to_fields_of_their_type() -> None:
    for column in VERSION["additionalPrinterColumns"]:
        for field in fields(column["jsonPath"]):
            if not field.startswith(".metadata"):
                assert ALL[field]["type"] == column["type"]
    for path in VERSION["subresources"]["scale"].values():
        assert path in ALL


def test_the_environment_column_falls_back_to_the_custom_trainer() -> None:
    (column,) = (each for each in VERSION["additionalPrinterColumns"] if each["name"] == "Environment")
    assert fields(column["jsonPath"]) == [".spec.environment.id", ".spec.trainer.id"]


def test_conditions_are_a_list_keyed_by_type() -> None:
    conditions = ALL[".status.conditions"]
    assert conditions["x-kubernetes-list-type"] == "map"
    assert conditions["x-kubernetes-list-map-keys"] == ["type"]


def test_the_definition_fits_into_the_annotation_of_a_client_side_apply() -> None:
    assert len(json.dumps(DEFINITION, separators=(",", ":"))) < 200_000  # kubectl stores it as JSON, within 256 KiB


def test_the_reference_has_a_row_for_every_field_but_those_of_a_pod() -> None:
    text = reference.render()
    lists = ("tolerations[].", "affinity.", "env[].", "envFrom[].", "podTemplate.metadata.", "podTemplate.spec.")
    of_a_pod = tuple(f".spec.worker.{each}" for each in lists)
    for path in ALL:
        if path.startswith((".spec.", ".status.")) and not path.endswith("[]") and not path.startswith(of_a_pod):
            assert f"| `{path.rpartition('.')[2]}` |" in text
