"""A pod's affinity against certain nodes, added to the run's own node affinity."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from gala import names
from gala_operator.actions import Manifest

REQUIRED: Final = "requiredDuringSchedulingIgnoredDuringExecution"
PREFERRED: Final = "preferredDuringSchedulingIgnoredDuringExecution"
_MAX_WEIGHT: Final = 100


def avoid_nodes(pod: Manifest, nodes: Sequence[str], *, is_required: bool) -> Manifest:
    """Return the pod with a preference for other nodes than these, or with that requirement."""
    if not nodes:
        return pod
    # The hostname label may differ from a node's name. A requirement on a field takes exactly one value.
    others = [{"key": "metadata.name", "operator": "NotIn", "values": [node]} for node in nodes]
    affinity = pod["spec"].get("affinity", {})
    to_nodes = dict(affinity.get("nodeAffinity") or {})
    if is_required:
        # The terms are alternatives. An empty one matches no node, and would with a condition added.
        terms = [term for term in (to_nodes.get(REQUIRED) or {}).get("nodeSelectorTerms") or () if any(term.values())]
        narrowed = [{**term, "matchFields": [*(term.get("matchFields") or ()), *others]} for term in terms or [{}]]
        to_nodes[REQUIRED] = {"nodeSelectorTerms": narrowed}
    else:
        preference = {"weight": _MAX_WEIGHT, "preference": {"matchFields": others}}
        to_nodes[PREFERRED] = [*(to_nodes.get(PREFERRED) or ()), preference]
    annotations = {**pod["metadata"]["annotations"], names.ANNOTATION_AVOIDED_NODES: ",".join(nodes)}
    return {
        **pod,
        "metadata": {**pod["metadata"], "annotations": annotations},
        "spec": {**pod["spec"], "affinity": {**affinity, "nodeAffinity": to_nodes}},
    }
