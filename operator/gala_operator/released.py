"""The released functions that take or return a status as JSON. Only `moves` refers to them."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from typing import Any

from gala.crd.status_schema import RunStatus
from gala.support.safe_json import iso_time, items, text
from gala_operator import times
from gala_operator.actions import RunEvent
from gala_operator.reconcile import results
from gala_operator.reconcile.base import conditions
from gala_operator.reconcile.learners.learners import LearnerAssessment
from gala_operator.reconcile.status.events import derive_events
from gala_operator.reconcile.status.status import (
    build_active_status,
    build_header,
    build_readiness,
    build_suspended_status,
)

Json = Mapping[str, Any]


def _returning_json(build: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(build)
    def call(*args: Any, **kwargs: Any) -> Any:
        built = build(*args, **kwargs)
        return (built[0].to_json(), *built[1:]) if isinstance(built, tuple) else built.to_json()

    return call


of_active, of_suspended = _returning_json(build_active_status), _returning_json(build_suspended_status)
head, readiness = _returning_json(build_header), _returning_json(build_readiness)


def by_type(status: Json) -> dict[str, dict[str, Any]]:
    return {text(condition, "type"): dict(condition) for condition in items(status, "conditions")}


def of(status: Json, type_: str) -> Json:
    return by_type(status).get(type_, {})


def is_true(status: Json, type_: str) -> bool:
    return text(of(status, type_), "status") == "True"


def reason(status: Json, type_: str) -> str:
    return text(of(status, type_), "reason")


def refusal(status: Json) -> str:
    return conditions.get_refusal(RunStatus.read(status))


def has_ended(status: Json) -> bool:
    return RunStatus.read(status).has_ended


def entries(status: Json) -> dict[int, Json]:
    return {rank: entry.to_json() for rank, entry in RunStatus.read(status).learners_by_rank().items()}


def size(status: Json) -> results.ResultsPodSize:
    return results.choose_pod_size(RunStatus.read(status))


def past(status: Json, name: str, now: datetime) -> datetime:
    return times.not_after(iso_time(status, name), now)


def events(before: Json, after: Json, learners: Sequence[LearnerAssessment] = ()) -> tuple[RunEvent, ...]:
    return derive_events(RunStatus.read(before), RunStatus.read(after), learners)
