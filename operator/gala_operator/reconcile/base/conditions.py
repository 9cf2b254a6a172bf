"""A run's conditions, as metav1.Condition: `lastTransitionTime` changes with the status, not with the reason."""

from __future__ import annotations

import re
from collections.abc import Mapping
from datetime import datetime
from typing import Any, Final

from gala.crd.status_schema import CONDITIONS, Condition, ConditionType, RunStatus

MAX_MESSAGE: Final = 4096
REFUSED: Final = "Refused"
"""Reason of PodsReady while the API server refuses to create a child."""
NAME_TAKEN: Final = "NameTaken"
"""Reason of PodsReady while an unrelated object has a child's name."""
_CLAUSE_SEPARATOR: Final = re.compile(r"[][,;:\n]")


class Conditions:
    """Builder of the condition list. It starts from the last status; conditions that are not set still hold."""

    def __init__(self, status: RunStatus | Mapping[str, Any], *, generation: int, now: datetime) -> None:
        self._generation = generation
        self._now = now
        self._by_type = {condition.type: condition for condition in RunStatus.read(status).conditions}

    def set(self, type_: ConditionType, value: bool, reason: str, message: str) -> None:
        """Set a condition, keeping its transition time if its status is unchanged."""
        status = "True" if value else "False"
        before = self._by_type.get(type_)
        since = before.last_transition_time if before is not None and before.status == status else None
        self._by_type[type_] = Condition(
            type=type_,
            status=status,
            last_transition_time=since or self._now,
            reason=reason,
            message=message[:MAX_MESSAGE],
        )

    def remove(self, type_: ConditionType) -> None:
        """Drop a condition that does not apply."""
        self._by_type.pop(type_, None)

    def to_list(self) -> list[Condition]:
        """Return the list for the status, in a fixed order, with Reconciling and Stalled derived from the others.

        All get the present generation, since `kubectl wait` ignores a condition of an earlier one.
        """
        self._summarise()
        present = {"observed_generation": self._generation}
        return [self._by_type[type_].model_copy(update=present) for type_ in CONDITIONS if type_ in self._by_type]

    def _summarise(self) -> None:
        """Set the two conditions that kstatus reads, for Flux and Helm. By its convention they are true or absent."""
        stalled = self._find(("Failed", "True"), ("Accepted", "False"))
        is_settled = stalled or self._find(("Succeeded", "True"), ("Suspended", "True"))
        reconciling = None if is_settled else self._find(("PodsReady", "False"), ("RingFormed", "False"))
        causes: dict[ConditionType, Condition | None] = {"Reconciling": reconciling, "Stalled": stalled}
        for type_, cause in causes.items():
            if cause is None:
                self.remove(type_)
            else:
                self.set(type_, True, cause.reason, cause.message)

    def _find(self, *wanted: tuple[ConditionType, str]) -> Condition | None:
        """Return the first of these conditions that has the status beside it."""
        found = ((self._by_type.get(type_), status) for type_, status in wanted)
        return next((condition for condition, status in found if condition and condition.status == status), None)


def get_refusal(status: RunStatus) -> str:
    """Return the API server's message if it refused a request in the last reconcile; else the empty string."""
    return status.refusal.message if status.refusal is not None and status.refusal.reason == REFUSED else ""


def is_over_quota(status: RunStatus) -> bool:
    """Return whether a ResourceQuota refused a request in the last reconcile."""
    return "exceeded quota" in get_refusal(status)


def choose_refusal_message(status: RunStatus, message: str) -> str:
    """Return the recorded refusal's message if `message` has the same clauses, else `message`.

    The API server lists several causes in random order, which must not cause a status write and an Event each time.
    """
    before = get_refusal(status)
    old, new = (sorted(map(str.strip, _CLAUSE_SEPARATOR.split(each))) for each in (before, message))
    return before if old == new else message
