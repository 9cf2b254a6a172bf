"""The record of a learner's host in a run on several machines, and the comparison of those records."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from gala.formats.notices import Kind, Notice
from gala.formats.ring_split import name_learners
from gala.support.safe_json import mapping

KEY: Final = "host"
"""The key of /status, and the event of metrics.jsonl, with `name`, `firstRank` and `PACKAGES`."""
PACKAGES: Final = "packages"
"""The versions of the packages that the learner's simulators have imported, by name."""
CARD_KEY: Final = "hosts"
"""The key of a card for each host's `name`, `ranks`, `meanReturn` in training and `PACKAGES`."""
MAX_NAMED_PACKAGES: Final = 4


def compare_packages(hosts: Mapping[int, Mapping[str, Any]]) -> list[Notice]:
    """Return a notice if the learners' records, by rank, have different versions of a package."""
    found: dict[str, dict[str, list[int]]] = {}
    for rank, host in sorted(hosts.items()):
        for package, version in mapping(host, PACKAGES).items():
            found.setdefault(package, {}).setdefault(str(version), []).append(rank)
    differences = [
        f"{package} is " + " and ".join(f"{version} on {name_learners(ranks)}" for version, ranks in versions.items())
        for package, versions in sorted(found.items())
        if len(versions) > 1
    ]
    if not differences:
        return []
    listed = "; ".join(differences[:MAX_NAMED_PACKAGES])
    more = f"; {len(differences) - MAX_NAMED_PACKAGES} more differ" if differences[MAX_NAMED_PACKAGES:] else ""
    message = f"the hosts' simulators may behave differently: {listed}{more}; install the same versions on all hosts"
    return [Notice(Kind.HOST_PACKAGES_DIFFER, message)]
