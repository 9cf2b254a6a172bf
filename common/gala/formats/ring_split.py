"""The verdict of all launchers on whether the running learners are one ring, from their /status responses.

No learner can give it, since a neighbour behind a firewall looks like a dead one. The responses may differ in age, so
a split needs the evidence of both sides: a sender has long tried in vain to reach a learner, and that learner has run
for as long, and has no chain of in-peers that leads to the sender.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from gala.formats.worker_status import WorkerStatus

SPLIT: Final = "Split"
"""The reason of the condition RingFormed."""
MAX_NAMED_RANGES: Final = 6


def describe_split(statuses: Iterable[WorkerStatus], address: Callable[[int], str]) -> str:
    """Return the cause and the remedy if some learner's steps cannot reach another; else "".

    Args:
        statuses: the last responses of the processes that are still running.
        address: returns a rank's gossip address.
    """
    training = {status.rank: status for status in statuses if status.state in ("training", "waiting")}
    for sender, status in sorted(training.items()):
        for receiver in status.unreachable_peers or ():
            if receiver not in training or training[receiver].unreachable_peers is None:
                continue
            if group := _find_closed_group(receiver, training, without=sender):
                return (
                    f"the ring is split: learner {sender} cannot reach learner {receiver} at {address(receiver)}, "
                    f"although both run, so nothing from the others reaches {name_learners(group)}, and one side's "
                    "steps will be discarded; check that the address resolves, and that firewalls or NetworkPolicies "
                    "let every learner connect to every other's gossip port"
                )
    return ""


def _find_closed_group(rank: int, training: Mapping[int, WorkerStatus], *, without: int) -> set[int]:
    """Return `rank` and those whose steps reach it; empty if they include `without`, or one that has not answered."""
    group, pending = {rank}, [rank]
    while pending:
        peers = set(training[pending.pop()].in_peers) - group
        if without in peers or not peers <= training.keys():
            return set()
        group |= peers
        pending += peers
    return group


def name_learners(ranks: Iterable[int]) -> str:
    """Return `learner 3` or `learners 0–5, 7`; of a long list, only the number of learners."""
    ordered = sorted(ranks)
    runs = [[rank for _, rank in run] for _, run in itertools.groupby(enumerate(ordered), lambda it: it[1] - it[0])]
    parts = [f"{run[0]}–{run[-1]}" if len(run) > 2 else ", ".join(map(str, run)) for run in runs]
    if len(parts) > MAX_NAMED_RANGES:
        return f"{len(ordered)} learners"
    return f"learner{'s' * (len(ordered) > 1)} {', '.join(parts)}"
