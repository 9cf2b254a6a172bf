"""Stored steps are stale if other code, other data, other kwargs or another task has made them."""

from __future__ import annotations

from typing import Final

from gala.formats.notices import Kind
from gala_worker.algorithms.replay.storage.parts import PartRecord
from gala_worker.system.identity.record import CodeRecord
from gala_worker.system.notices import notify

FIELD: Final = "spec.hyperparameters.dropStaleSteps"
KEEP: Final = f"if that changes neither the rewards nor the dynamics, {FIELD}=false keeps them"
MAX_SHOWN: Final = 5
_TASK: Final = "the task"


class StaleSteps:
    """Decides which of some parts are left out, and counts their steps."""

    def __init__(self, sources: CodeRecord, drops: bool | None, *, is_recorded: bool = False) -> None:
        """`drops` is `FIELD`. If the parts' run `is_recorded`, their rewards are the environment's own."""
        self._names = {name for name, text in sources.read().items() if text and not name.startswith("package ")}
        self._sources, self._drops, self._callbacks = sources, drops, sources.read_callbacks()
        self._roles = set[str]().union(*sources.roles.values()) - ({"rewards"} if is_recorded else set()) | {
            "simulators"
        }
        self.steps = 0
        self.causes = set[str]()

    def _list_changes(self, record: PartRecord) -> set[str]:
        changes, recorded = self._sources.list_changes(record.code or {}), record.callbacks or {}
        if not record.has_data:
            named = {name for name in self._names if name.endswith(".py")} if record.code is None else {*record.code}
            changes |= {f"{name} (or an earlier GALA did not record it)" for name in self._names - named}
        for id_ in recorded.keys() | self._callbacks.keys():
            (old, old_roles), (new, roles) = (it.get(id_, ("", [])) for it in (recorded, self._callbacks))
            if old != new and self._roles & {*old_roles, *roles}:
                changes.add(f"the callback {id_}")
        return changes

    def leaves_out(self, steps: int, record: PartRecord, *, task: str) -> bool:
        """Judge a part with that many `steps`."""
        causes = set() if self._drops is False else self._list_changes(record)
        causes |= {_TASK} if task != record.task else set()
        self.steps, self.causes = self.steps + steps * bool(causes), self.causes | causes
        return bool(causes)

    def report(self, subject: str) -> None:
        """Give the notice on the parts so far."""
        if self.steps:
            shown = ", ".join(sorted(self.causes)[:MAX_SHOWN]) + ", ..." * (len(self.causes) > MAX_SHOWN)
            remedy = "" if self._drops or _TASK in self.causes else f"; {KEEP}"
            notify(
                f"{subject} leaves out {self.steps:,} stale steps, which were stored before a change of {shown}; their "
                f"files stay{remedy}",
                Kind.STALE_STEPS,
                topic=f"{subject} {shown}",  # a curriculum may change its task often
            )
