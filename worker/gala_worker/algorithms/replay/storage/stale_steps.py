"""Stored steps are stale if other code, other kwargs or another task has made them."""

from __future__ import annotations

from typing import Final

from gala.formats.notices import Kind
from gala_worker.algorithms.replay.storage.parts import PartRecord
from gala_worker.system.notices import notify
from gala_worker.system.user_code.pickled_hashes import hash_bytes
from gala_worker.system.user_code.source_hashes import SourceHashes

FIELD: Final = "spec.hyperparameters.dropStaleSteps"
KEEP: Final = f"if that changes neither the rewards nor the dynamics, {FIELD}=false keeps them"
MAX_SHOWN: Final = 5
_TASK: Final = "the task"


class StaleSteps:
    """Decides which of some parts are left out, and counts their steps."""

    def __init__(self, sources: SourceHashes, drops: bool | None, *, is_recorded: bool = False) -> None:
        """`drops` is `FIELD`. If the parts' run `is_recorded`, their rewards are the environment's own."""
        sources.read()
        self._sources, self._drops, self._callbacks = sources, drops, sources.read_callbacks()
        roles = set[str]().union(*sources.roles.values()) - ({"rewards"} if is_recorded else set())
        self._roles, self._has_callbacks = roles | {"simulators"}, bool(roles)
        self.steps = self._unchecked = 0
        self.causes = set[str]()

    def _list_changes(self, record: PartRecord) -> set[str]:
        changes = self._sources.list_changes(record.code or {})
        if record.callbacks is not None:
            for id_ in record.callbacks.keys() | self._callbacks.keys():
                (old, old_roles), (new, roles) = (it.get(id_, ("", [])) for it in (record.callbacks, self._callbacks))
                if old != new and self._roles & {*old_roles, *roles}:
                    changes.add(f"the callback {id_}")
        return changes

    def _is_whole(self, record: PartRecord) -> bool:
        """Return whether a record covers all that matters. Those of 0.7.0 and 0.8.0 may not."""
        of_script = (text for name, text in (record.code or {}).items() if name.isidentifier())  # a file may be empty
        has_code = record.code is not None and hash_bytes(b"") not in of_script
        return record.callbacks is not None or (has_code and not self._has_callbacks)

    def leaves_out(self, steps: int, record: PartRecord, *, task: str, successor: PartRecord | None = None) -> bool:
        """Judge a part with that many `steps`.

        Args:
            successor: the run's oldest record of the present format. An older part is at least as stale as that one.
        """
        causes = self._list_changes(record)
        if record.callbacks is None and successor is not None:
            causes |= self._list_changes(successor)
        if self._drops and not self._is_whole(record):
            causes.add("code that is not recorded")
        causes = (set() if self._drops is False else causes) | ({_TASK} if task != record.task else set())
        self.steps, self.causes = self.steps + steps * bool(causes), self.causes | causes
        if self._drops is None and not (causes or successor or self._is_whole(record)):
            self._unchecked += steps
        return bool(causes)

    def report(self, subject: str) -> None:
        """Give the notices on the parts so far."""
        if self.steps:
            shown = ", ".join(sorted(self.causes)[:MAX_SHOWN]) + ", ..." * (len(self.causes) > MAX_SHOWN)
            remedy = "" if self._drops or _TASK in self.causes else f"; {KEEP}"
            notify(
                f"{subject} leaves out {self.steps:,} stale steps, which were stored before a change of {shown}; their "
                f"files stay{remedy}",
                Kind.STALE_STEPS,
                topic=f"{subject} {shown}",  # a curriculum may change its task often
            )
        if self._unchecked:
            notify(
                f"{subject} has {self._unchecked:,} steps whose code an earlier GALA did not record in full; if the "
                f"rewards or the dynamics have changed since, {FIELD}=true leaves them out",
                Kind.STALE_STEPS,
            )
