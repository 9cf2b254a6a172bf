"""Generation of the field reference docs/reference/galarun.md from `gala.spec`. `gala crd --reference` prints it."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Final

from gala import names
from gala.algorithms import ALGORITHMS
from gala.crd import status_schema
from gala.spec import GalaRun, Hyperparameters
from gala.spec.base import IMMUTABLE, PATTERN_MESSAGES
from gala.spec.defaults import choose_defaults
from gala.spec.parsing import loader
from gala.spec.parsing.schema import Schema, plain

_INTRODUCTION: Final = f"""# {names.KIND}: field reference

Generated from `common/gala/spec/run.py`; edit that, then run `make manifests`.

```yaml
apiVersion: {names.API_VERSION}
kind: {names.KIND}
metadata:
  name: pong
spec:
  environment:
    id: ALE/Pong-v5
```

is a complete run: every other field has a default. Unknown fields are errors. `null` is the same as leaving a field
out, unless the field says otherwise. A field marked *fixed* cannot change once the run exists. Of the others,
`learners`, `totalSteps`, `topology.peers`, `evaluation.stopAtReturn`, `evaluation.patience` and `runPolicy` apply to
running learners, `worker` to new pods, and the rest to learners that start later.

`gala validate FILE...` lists the problems of a file. An API server with the CRD checks the same types, bounds and
rules. In addition, `gala validate` and `gala submit` refuse settings with which a run could never start in a cluster:

| setting | also refused by the API server |
|---|---|
| a request above its limit; `checkpoint.volume.size: 0` | yes |
| a malformed label or annotation key or value in `metadata`, `nodeSelector` or `podTemplate.metadata` | yes |
| Kueue's pod-group labels and annotations, which the operator sets | in `podTemplate.metadata` only |
| a misspelt or malformed `affinity` | no |
| an unknown resource; unequal request and limit of an extended resource or huge pages; a memory limit below 6Mi | no |
| a malformed image, toleration, spread constraint, object name, Secret key, volume path or ephemeral claim | no |

`gala run` does not use these settings and does not make these additional checks.

Where the `[worker]` extra is installed, `gala validate` also looks up an `environment.id` that names no module. It
never imports a custom module.

## Python spellings in kwargs

YAML reads Python's literals as text. In any `kwargs` of a new document or of `--set`, GALA's commands refuse them;
`kubectl apply` does not. Put a value in quotes if the text is meant.

| Python | YAML |
|---|---|
| `None` | `null` |
| `(8, 8)`, `np.array([8, 8])`, `range(3)` | `[8, 8]`, `[0, 1, 2]` |
| `dict(size=8)` | `{{size: 8}}` |
| `np.inf`, `float('inf')`, `np.pi`, `10**6` | a finite number: `1e30`, `3.14159`, `1e6` |

## Limits of a document

| limit | value |
|---|---|
| file size | {loader.MAX_BYTES // 1024} KiB |
| values, with aliases expanded and `--set` applied | {loader.MAX_NODES:,} |
| characters of all keys and values, likewise | {loader.MAX_EXPANDED_CHARACTERS:,} |
| depth | {loader.MAX_DEPTH} levels |
| all runs of an experiment together | {loader.MAX_COPIES} times those values and characters |
"""

_POD_FIELDS: Final = re.compile(
    r"spec\.worker\.(?:(?:tolerations|affinity|env|envFrom)\b|podTemplate\.(?:metadata|spec\.))"
)
"""The sections that have the meaning which Kubernetes gives them."""
_POD_NOTE: Final = (
    "The fields of lists and mappings here are [those of a Pod](https://kubernetes.io/docs/reference/kubernetes-api/"
    "workload-resources/pod-v1/), as far as they are safe. `kubectl explain galarun.{} --recursive` lists them.\n"
)


def render() -> str:
    """Return the reference as Markdown."""
    schema = plain(GalaRun)
    sections = [_INTRODUCTION]
    for name in ("metadata", "spec"):
        sections += _render_sections(name, schema["properties"][name], fixed=False)
    sections += _render_status("status", status_schema.schema())
    return "\n".join(sections)


def _render_sections(path: str, schema: Schema, *, fixed: bool) -> Iterator[str]:
    """Yield the heading, table and rules of a section, then those of its subsections."""
    fixed = fixed or _is_fixed(schema)
    rows = ["| field | type | default | bounds | meaning |", "|---|---|---|---|---|"]
    for name, field in schema["properties"].items():
        default = "**required**" if name in schema.get("required", ()) else _format_default(field)
        meaning, _, unset = field.get("description", "").partition(" Unset = ")
        if path == "spec.hyperparameters" and " Default: " in meaning:
            meaning, default = meaning.partition(" Default: ")[0], "[by algorithm](#defaults-by-algorithm)"
        elif unset:
            first, _, rest = unset.partition(". ")
            meaning, default = f"{meaning} {rest}".strip(), first.removesuffix(".")
        meaning += " *fixed*" if fixed or _is_fixed(field) else ""
        rows.append(f"| `{name}` | {_format_type(field)} | {default} | {_format_bounds(field)} | {meaning} |")
    yield f"## {path}\n\n{schema.get('description', '')}\n\n" + "\n".join(rows) + "\n"
    rules = [rule for rule in schema.get("x-kubernetes-validations", ()) if "oldSelf" not in rule["rule"]]
    if rules:
        yield "Rules:\n\n" + "\n".join(f"- {_format_rule(rule)}" for rule in rules) + "\n"
    if path == "spec.hyperparameters":
        yield _render_defaults()
    subsections = dict(_find_subsections(path, schema))
    if any(map(_POD_FIELDS.match, subsections)):
        yield _POD_NOTE.format(path)
    for below, field in subsections.items():
        if not _POD_FIELDS.match(below):
            yield from _render_sections(below, field, fixed=fixed or _is_fixed(field))


def _render_defaults() -> str:
    """Return the table of the hyperparameters whose default depends on the algorithm."""
    columns = {
        "GALA-PPO, PPO": {**ALGORITHMS["PPO"].defaults, **choose_defaults({"algorithm": "PPO"})},
        "the same on images": ALGORITHMS["PPO"].defaults,
        "GALA-A2C, A2C": {},
        **{name: traits.defaults for name, traits in ALGORITHMS.items() if traits.defaults and traits.update != "PPO"},
    }
    rows = [["field", *columns], ["---"] * (1 + len(columns))]
    for name, field in Hyperparameters.model_fields.items():
        if any(name in defaults for defaults in columns.values()):
            values = (defaults.get(name, field.default) for defaults in columns.values())
            rows.append([f"`{field.alias}`", *("unset" if value is None else str(value) for value in values)])
    return "### Defaults by algorithm\n\n" + "".join(f"| {' | '.join(row)} |\n" for row in rows)


def _render_status(path: str, schema: Schema) -> Iterator[str]:
    """Yield the tables of the read-only status, which have no defaults or bounds."""
    rows = ["| field | type | meaning |", "|---|---|---|"]
    for name, field in schema["properties"].items():
        rows.append(f"| `{name}` | {_format_type(field)} | {field['description']} |")
    yield f"## {path}\n\n{schema['description']}\n\n" + "\n".join(rows) + "\n"
    for below, field in _find_subsections(path, schema):
        yield from _render_status(below, field)


def _find_subsections(path: str, schema: Schema) -> Iterator[tuple[str, Schema]]:
    """Yield the path and schema of each subsection, including the entries of lists."""
    for name, field in schema["properties"].items():
        element = field.get("items", field)
        if "properties" in element:
            yield f"{path}.{name}{'[]' if element is not field else ''}", element


def _is_fixed(schema: Schema) -> bool:
    return any(rule in IMMUTABLE["x-kubernetes-validations"] for rule in schema.get("x-kubernetes-validations", ()))  # type: ignore[operator]


def _format_rule(rule: dict[str, str]) -> str:
    field = rule.get("fieldPath", "").removeprefix(".")
    message, _, remedy = rule["message"].partition("; ")
    return f"{f'`{field}` ' if field else ''}{message} ({remedy})."


def _format_type(schema: Schema) -> str:
    if "enum" in schema:
        return " \\| ".join(f"`{option}`" for option in schema["enum"])
    if "x-kubernetes-int-or-string" in schema:
        return "quantity"
    kind = str(schema["type"])
    if kind == "array":
        return f"list of {_format_type(schema['items'])}"
    if kind == "object":
        if "additionalProperties" in schema:
            return f"map of {_format_type(schema['additionalProperties'])}"
        return "mapping" if "properties" in schema else "any mapping"
    return f"{kind} or null" if schema.get("nullable") else kind


def _format_default(schema: Schema) -> str:
    if "properties" in schema and "default" in schema:
        return "see below"
    return f"`{json.dumps(schema['default'])}`" if "default" in schema else "unset"


def _format_bounds(schema: Schema) -> str:
    parts = []
    if "items" in schema and "properties" not in schema["items"] and (each := _format_bounds(schema["items"])):
        parts.append(f"each {each}")
    if "x-kubernetes-int-or-string" not in schema and "minimum" in schema:
        low = "(" if schema.get("exclusiveMinimum") else "["
        high = ")" if schema.get("exclusiveMaximum") else "]"
        parts.append(f"{low}{schema['minimum']}, {schema['maximum']}{high}")
    if "maxLength" in schema and "x-kubernetes-int-or-string" not in schema:
        parts.append(f"at most {schema['maxLength']} characters")
    if "pattern" in schema:
        parts.append(PATTERN_MESSAGES[schema["pattern"]].removeprefix("must "))
    for key, template in (("maxItems", "at most {} entries"), ("maxProperties", "at most {} entries")):
        if key in schema:
            parts.append(template.format(schema[key]))
    return "; ".join(parts)
