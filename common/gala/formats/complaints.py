"""Complaints: operations of a learner that keep failing while it trains.

A complaint has a kind and a message, like a notice, but it ends when its operation succeeds again. The launchers
show complaints of any kind, so a new kind needs no change in them. A worker's /status is untrusted input.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

from gala.formats.notices import Notice, parse_notice
from gala.support.safe_json import items

COMPLAINTS: Final = "complaints"
"""The key in /status of the list of complaints."""
COMPLAINT: Final = "complaint"
"""The key of the last one's message, which is empty if there is none."""
CHECKPOINT_FAILED: Final = "CheckpointFailed"
EVALUATION_FAILED: Final = "EvaluationFailed"
BEST_MODEL_NOT_SAVED: Final = "BestModelNotSaved"
FINAL_MODEL_NOT_SAVED: Final = "FinalModelNotSaved"
METRICS_NOT_SAVED: Final = "MetricsNotSaved"
SIMULATOR_NOT_READY: Final = "SimulatorNotReady"
"""The only kind that a learner has while it is starting."""
UNSAVED: Final = (CHECKPOINT_FAILED, METRICS_NOT_SAVED)
"""The kinds which show that training is not being saved. A full disk hits the metrics before a checkpoint is due."""
MAX_COMPLAINTS: Final = 8
CONTINUES: Final = "; training continues"
"""Follows a message in a log or a terminal while the learner trains."""


def write_complaints(messages: Mapping[str, str]) -> dict[str, Any]:
    """Return the keys of a /status response for these messages by kind, oldest first."""
    return {
        COMPLAINT: ["", *messages.values()][-1],
        COMPLAINTS: [{"kind": kind, "message": message} for kind, message in messages.items()],
    }


def read_complaints(answer: Mapping[str, Any]) -> tuple[Notice, ...]:
    """Return the complaints in a /status response."""
    found = items(answer, COMPLAINTS)[:MAX_COMPLAINTS]
    return tuple(filter(None, (parse_notice(each.get("kind"), each.get("message")) for each in found)))


def find_unsaved(complaints: Iterable[tuple[str, str]]) -> str:
    """Return the message that best explains a rollback, among (kind, message) pairs; empty if none does."""
    messages = dict(complaints)
    return next((messages[kind] for kind in UNSAVED if kind in messages), "")
