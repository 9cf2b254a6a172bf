"""The choice of the callbacks' calls that a restarted simulator gets again, and their names for the user.

A callback declares it with the keyword `DECLARATION`. Of undeclared calls, each method's last is repeated if it has
arguments and returns None. That may lose a setting or repeat a command, so the first gets a notice.
"""

from __future__ import annotations

import reprlib
from collections.abc import Hashable, Mapping, Sequence
from typing import Any, Final

from gala.formats.notices import Kind
from gala_worker.system.notices import notify

DECLARATION: Final = "repeat_on_restart"
MAX_LISTED: Final = 8
MANY_CALLS: Final = 1000


class CallHistory:
    """The calls that a learner's simulators have answered."""

    def __init__(self, *, warns: bool) -> None:
        self._warns, self._number, self.has_undeclared = warns, 0, False
        self._uncertain: dict[str, list[str]] = {}
        """By method, the first distinct calls that are not declared as repeated, and the latest."""

    def choose_key(self, name: str, has_arguments: bool, declared: object, results: Sequence[Any]) -> Hashable | None:
        """Return the key under which the call in progress is repeated, in place of earlier ones; None if it is not."""
        if declared is None:
            return ("method", name) if has_arguments and all(each is None for each in results) else None
        return None if declared is False else self._number if declared is True else ("setting", declared)

    def add(self, name: str, text: str, declared: object) -> None:
        """Record the call in progress."""
        self._number += declared is True
        if declared in (None, False) and text not in (known := self._uncertain.setdefault(name, [])):
            known[MAX_LISTED - 1 :] = [text]
        if self._warns and declared is None and not self.has_undeclared:
            self.has_undeclared = True
            notify(
                f"a callback calls {text} without {DECLARATION}, so a restarted simulator gets only the last call of "
                "each method that has arguments and returns None, which may lose a setting or repeat a command; pass "
                f"{DECLARATION}=True, the name of the setting, or False",
                Kind.UNDECLARED_CALL,
                source=__name__,
            )
        if declared is True and self._number == MANY_CALLS:
            notify(
                f"a restarted simulator now gets {MANY_CALLS} calls, such as {text}; if one replaces the earlier "
                f"ones, pass the name of its setting as {DECLARATION}",
                source=__name__,
            )

    def describe(self, repeated: list[str]) -> tuple[list[str], list[str]]:
        """Return the first `repeated` calls, and the others. Calls that a declared one replaces are not among those."""
        omitted = [text for texts in self._uncertain.values() for text in texts if text not in repeated]
        more = [f"and {len(repeated) - MAX_LISTED:,} more"] if repeated[MAX_LISTED:] else []
        return [*repeated[:MAX_LISTED], *more], omitted


def describe_call(name: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> str:
    """Return a call as the log shows it."""
    shown = [*map(_show, args), *(f"{keyword}={_show(value)}" for keyword, value in kwargs.items())]
    return f"{name}({', '.join(shown)[:80]})"


def _show(value: Any) -> str:
    """Return a short text. The `repr` of a model or a large array would take longer than the call."""
    return reprlib.repr(value) if isinstance(value, str | int | float | None) else f"<{type(value).__name__}>"
