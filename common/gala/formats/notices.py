"""Notices: facts that may change a run's result, have a remedy and do not stop it. Others are lines of a log.

A worker's /status, a model card and a GalaRun's status hold them in two parallel lists, `MESSAGES` and `KINDS`. A
learner's metrics.jsonl has one event for each. All of these are untrusted input.
"""

from __future__ import annotations

import enum
import itertools
import re
from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

from gala.support.safe_json import at

MESSAGES: Final = "notices"
"""A list of sentences for the user, oldest first, each to be shown once."""
KINDS: Final = "noticeKinds"
"""The kind of each sentence; absent if all are `GENERAL`."""
EVENT_KIND: Final = "noticeKind"
"""The key of a `notice` event for its kind; absent if that is `GENERAL`."""
GENERAL: Final = "General"
MAX_NOTICES: Final = 16
MAX_KEPT_NOTICES: Final = 64
"""The limit in a card and a report, which cover the whole run."""
VARIABLE: Final = "GALA_NOTICES"
"""The launcher's own notices, one a line, which a worker records as its own."""
MAX_MESSAGE_LENGTH: Final = 600
MAX_KIND_LENGTH: Final = 64
_KIND: Final = re.compile(rf"[A-Z][A-Za-z0-9]{{0,{MAX_KIND_LENGTH - 1}}}")


class Kind(enum.StrEnum):
    """The kinds that this version gives; docs/reference/notices.md explains them. Readers accept others too."""

    GENERAL = "General"
    # The final score
    SAMPLED_IS_BETTER = "SampledScoreIsHigher"
    SCORE_DIFFERS = "ScoreDiffersFromTraining"
    DEPENDS_ON_BATCH = "NetworkDependsOnBatch"
    DEPENDS_ON_HASH_SEED = "EnvironmentDependsOnHashSeed"
    SUCCESS_AVOIDED = "SuccessAvoided"
    WORSE_THAN_CONTROLLER = "WorseThanController"
    COMPARISON_INCOMPLETE = "ComparisonIncomplete"
    # The batch
    BATCH_NOT_FILLED = "BatchNotFilled"
    # The ring
    TRAINED_APART = "LearnersTrainedApart"
    SLOW_LINK = "SlowLink"
    LIMIT_STARVES_RING = "ByteLimitStarvesRing"
    LIMIT_COSTS_STEPS = "ByteLimitCostsSteps"
    # The replay buffer
    EXPERIENCE_LOST = "ExperienceLost"
    STEPS_LOST = "StepsLost"
    STALE_STEPS = "StaleSteps"
    GRADIENT_STEPS_DROPPED = "GradientStepsDropped"
    STEPS_NOT_FINITE = "StepsNotFinite"
    REWARD_OUTLIER = "RewardOutlier"
    GOAL_TASK = "GoalTaskWithoutHindsight"
    HOST_PACKAGES_DIFFER = "HostPackagesDiffer"
    # Simulators and learners
    SIMULATOR_CRASHED = "SimulatorCrashed"
    SIMULATOR_RAISED = "SimulatorRaised"
    SIMULATOR_HUNG = "SimulatorHung"
    UNDECLARED_CALL = "UndeclaredCall"
    CALLS_AFTER_RESTART = "CallsAfterRestart"
    ENVIRONMENT_ON_GPU = "EnvironmentOnGPU"
    GPU_NOT_NEEDED = "GPUNotNeeded"
    BREAKPOINT_SKIPPED = "BreakpointSkipped"
    SHARED_PROCESS = "SimulatorsShareProcess"


RECURRING: Final = frozenset({Kind.GENERAL, Kind.EXPERIENCE_LOST, Kind.STALE_STEPS})
"""The kinds whose notices tell of different facts."""


class Notice(NamedTuple):
    """One notice. A run shows only the first of each kind, except of the `RECURRING` ones."""

    kind: str
    """A `Kind` of any version: a machine-readable reason in CamelCase, as that of a Kubernetes condition."""
    message: str

    @property
    def key(self) -> str:
        """A string that is equal for notices that repeat each other."""
        return self.message if self.kind in RECURRING else self.kind


def parse_notice(kind: object, message: object) -> Notice | None:
    """Return a notice within the limits; None without a message. An invalid kind becomes `GENERAL`."""
    if not isinstance(message, str) or not message:
        return None
    return Notice(kind if isinstance(kind, str) and _KIND.fullmatch(kind) else GENERAL, message[:MAX_MESSAGE_LENGTH])


def read_notices(document: Mapping[str, Any], limit: int = MAX_NOTICES) -> tuple[Notice, ...]:
    """Return the notices of a /status response, a model card or a GalaRun's status."""
    messages, kinds = (found if isinstance(found := at(document, key), list) else [] for key in (MESSAGES, KINDS))
    pairs = zip(kinds if len(kinds) == len(messages) else itertools.repeat(GENERAL), messages, strict=False)
    return tuple(filter(None, itertools.starmap(parse_notice, itertools.islice(pairs, limit))))


def read_event(record: Mapping[str, Any]) -> Notice | None:
    """Return the notice in a record of metrics.jsonl; None if it is another record."""
    return parse_notice(record.get(EVENT_KIND), record.get("text")) if record.get("event") == "notice" else None


def read_events(records: Iterable[Mapping[str, Any]]) -> list[Notice]:
    """Return the notices in a learner's records. Of a finished run that trained on, only those since then."""
    notices: list[Notice] = []
    finished, outdated = 0, 0
    for record in records:
        notices += filter(None, [read_event(record)])
        if record.get("event") == "finished":
            finished = len(notices)
        elif record.get("event") == "started":
            outdated = finished
    return notices[outdated:]


def select_notices(notices: Iterable[Notice], limit: int = MAX_NOTICES) -> list[Notice]:
    """Return the first `limit` notices that repeat no earlier one, in order.

    The first of each kind goes before the `GENERAL` ones, and these before the further ones of a kind.
    """
    distinct: dict[str, Notice] = {}
    for notice in notices:
        distinct.setdefault(notice.key, notice)
    first = {notice.kind: notice for notice in reversed(distinct.values())}
    kept = sorted(distinct.values(), key=lambda it: 1 if it.kind == GENERAL else 2 * (it != first[it.kind]))[:limit]
    return [notice for notice in distinct.values() if notice in kept]


def describe_lost_steps(steps: int) -> list[Notice]:
    """Return the notice with the sum of all learners' lost steps, unless that is 0."""
    message = (
        f"the run has lost {steps:,} steps in all, as far as its learners could count them; fewer are lost with a "
        "lower spec.checkpoint.everySeconds and, in a cluster, with spec.storage"
    )
    return [Notice(Kind.STEPS_LOST, message)] if steps else []


def write_notices(notices: Iterable[Notice], limit: int = MAX_NOTICES) -> dict[str, list[str]]:
    """Return the keys of a document that holds the notices which `select_notices` keeps."""
    kept = select_notices(notices, limit)
    kinds = [str(notice.kind) for notice in kept]
    messages = [notice.message[:MAX_MESSAGE_LENGTH] for notice in kept]
    return {MESSAGES: messages, **({KINDS: kinds} if set(kinds) - {GENERAL} else {})}
