"""CEL rules for those checks of `gala.spec.checks.admission` that fit Kubernetes 1.29's cost budget.

An API server evaluates every rule on every write, status updates included, and 1.29 has no validation ratcheting. A
plain rule would therefore freeze a stored run that breaks it. Each check becomes two rules at the root instead: one for
a run without a status, which includes every new run, and one that refuses an update that introduces the fault.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from gala import names
from gala.spec.base import MAX_LABEL_NAME, MAX_LABEL_PREFIX
from gala.spec.checks import admission

_DNS_PART: Final = "[a-z0-9]([-a-z0-9]*[a-z0-9])?"
_KEY: Final = f"^({_DNS_PART}([.]{_DNS_PART})*/)?[A-Za-z0-9]([-_.A-Za-z0-9]{{0,{MAX_LABEL_NAME - 2}}}[A-Za-z0-9])?$"
_POD_METADATA: Final = "worker.podTemplate.metadata"


def build_rules() -> list[dict[str, str]]:
    """Return the entries for `x-kubernetes-validations` at the root of the schema."""
    rules = []
    for path, condition, (message, remedy) in _checks():
        new, old = (condition.replace("$spec", f"{root}.spec") for root in ("self", "oldSelf"))
        for rule in (f"has(self.status) || {new}", f"!has(self.status) || {new} || !({old})"):
            rules.append({"rule": rule, "message": f"{message}; {remedy}", "fieldPath": f".spec.{path}"})
    return rules


def _checks() -> Iterator[tuple[str, str, tuple[str, str]]]:
    """Yield the field to blame, the condition on `$spec`, and the message with its remedy."""
    requests, limits = "$spec.worker.resources.requests", "$spec.worker.resources.limits"
    yield (
        "worker.resources.requests",
        f"{requests}.all(name, !(name in {limits})"
        f" || !{_quantity(f'{requests}[name]')}.isGreaterThan({_quantity(f'{limits}[name]')}))",
        admission.ABOVE_LIMIT,
    )
    size = "$spec.checkpoint.volume.size"
    yield (
        "checkpoint.volume.size",
        f"!has($spec.checkpoint.volume) || !has({size}) || {_quantity(size)}.isGreaterThan(quantity('0'))",
        admission.EMPTY_CLAIM,
    )
    yield "worker.nodeSelector", f"$spec.worker.nodeSelector.all(key, {_is_key('key')})", admission.MALFORMED_KEY
    not_in_group = " && ".join(f"!key.startsWith('{prefix}')" for prefix in names.KUEUE_POD_GROUP_PREFIXES)
    for field, key in (("labels", "key"), ("annotations", "key.lowerAscii()")):
        each_key = f"!has($spec.worker.podTemplate) || $spec.{_POD_METADATA}.{field}.all"
        yield f"{_POD_METADATA}.{field}", f"{each_key}(key, {_is_key(key)})", admission.MALFORMED_KEY
        yield f"{_POD_METADATA}.{field}", f"{each_key}(key, {not_in_group})", admission.POD_GROUP


def _quantity(value: str) -> str:
    """Convert an int-or-string. Forms with `string(value)` exceed the estimated cost budget on 1.29 or on 1.34."""
    return f"(type({value}) == string ? quantity({value}) : quantity('0').add(int({value})))"


def _is_key(key: str) -> str:
    return f"{key}.matches('{_KEY}') && key.indexOf('/') <= {MAX_LABEL_PREFIX}"
