"""Presentation of a GalaRun from the API server: the live table, the list of runs and the details of one. No I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final

from gala import names
from gala.algorithms import GALA_A2C
from gala.crd.status_schema import ENDED, GPU_UNUSED, Complaint
from gala.display.bottleneck import find_bottleneck
from gala.display.remarks import NETWORK_PREFIX, list_remarks
from gala.display.table import (
    LearnerRow,
    RunSnapshot,
    describe_topology,
    format_columns,
    format_count,
    format_duration,
    format_return,
    format_score,
)
from gala.errors import SpecError
from gala.formats import worker_status
from gala.spec import GalaRun, parse
from gala.support.safe_json import count as integer
from gala.support.safe_json import iso_time, items, mapping, number, text

HINT: Final = "Ctrl-C stops watching; the run continues"
FIND_OPERATOR: Final = "kubectl get pods -A -l app.kubernetes.io/name=gala-operator"
OLD_FIGURES: Final = "old figures"
MISSED_REFRESHES: Final = 4
"""Refreshes of a training run's figures that the operator must have missed before they count as old."""
DEFAULT_REFRESH_SECONDS: Final = 20
"""Their interval with the operator's defaults, and the least that is assumed."""


@dataclass(frozen=True, kw_only=True, slots=True)
class RunView:
    """A tolerant view of a GalaRun and its status: missing or malformed fields read as empty."""

    name: str
    namespace: str
    uid: str
    generation: int
    created: datetime | None
    deleting: bool
    """Whether the run was deleted and remains only until its pods are gone."""
    spec: Mapping[str, Any]
    status: Mapping[str, Any]

    @classmethod
    def from_document(cls, document: Mapping[str, Any]) -> RunView:
        """Build the view from the API server's JSON."""
        metadata = mapping(document, "metadata")
        return cls(
            name=_text(metadata, "name"),
            namespace=_text(metadata, "namespace"),
            uid=_text(metadata, "uid"),
            generation=integer(metadata, "generation") or 0,
            created=iso_time(metadata, "creationTimestamp"),
            deleting="deletionTimestamp" in metadata,
            spec=mapping(document, "spec"),
            status=mapping(document, "status"),
        )

    @property
    def algorithm(self) -> str:
        """The algorithm's name."""
        return _text(self.spec, "algorithm") or GALA_A2C

    @property
    def task_id(self) -> str:
        """The environment's id, or the trainer's id if the run names no environment."""
        return _text(self.spec, "environment", "id") or _text(self.spec, "trainer", "id")

    @property
    def has_trainer(self) -> bool:
        """Whether the run uses a custom trainer instead of a policy."""
        return bool(mapping(self.spec, "trainer"))

    @property
    def unit(self) -> str:
        """The unit of `totalSteps`. Unused; it is a released name."""
        return "steps"

    @property
    def state(self) -> str:
        """The state that the operator reports; `Pending` until it has reported one."""
        return _text(self.status, "state") or "Pending"

    @property
    def message(self) -> str:
        """The operator's one-sentence explanation of the state; may be empty."""
        return _text(self.status, "message")

    @property
    def summary(self) -> str:
        """The state, with its message if there is one."""
        return f"{self.state}: {self.message}" if self.message else self.state

    @property
    def ended(self) -> bool:
        """Whether the run is in a terminal state."""
        return self.state in ENDED

    @property
    def observed(self) -> bool:
        """Whether the operator has reconciled the current generation of the spec."""
        return (number(self.status, "observedGeneration") or 0) >= max(1, self.generation)

    @property
    def refusal(self) -> str | None:
        """The operator's reason for rejecting the current spec, or None if it has not rejected it."""
        accepted = self.condition("Accepted")
        if not self.observed or _text(accepted, "status") != "False":
            return None
        return _text(accepted, "message") or _text(accepted, "reason") or "the operator rejected the spec"

    @property
    def failure(self) -> str:
        """The reason and message of a failed run, such as `ScoreTooLow: ...`."""
        failed = self.condition("Failed")
        reason, message = _text(failed, "reason"), _text(failed, "message") or self.message
        return ": ".join(part for part in (reason, message) if part) or "no reason is given"

    @property
    def not_ready_reason(self) -> str:
        """The reason of the PodsReady condition while it is false; otherwise empty."""
        ready = self.condition("PodsReady")
        return _text(ready, "reason") if _text(ready, "status") == "False" else ""

    @property
    def isolation_warning(self) -> str:
        """The operator's warning about learners that receive from nobody; empty if there are none."""
        is_isolated = any(learner.get("isolated") is True for learner in self.learner_statuses)
        ring = self.condition("RingFormed")
        return _text(ring, "message") if is_isolated and _text(ring, "status") == "False" else ""

    @property
    def gpu_warning(self) -> str:
        """The operator's explanation of why a requested GPU is unused; empty if none is."""
        condition = self.condition("GPUsInUse")
        if _text(condition, "status") != "False":
            return ""
        return f"a requested GPU is unused: {_text(condition, 'message') or GPU_UNUSED}"

    @property
    def starvation_warning(self) -> str:
        """The operator's warning that the pods have too little CPU for their GPUs; empty if there is none."""
        condition = self.condition("CPUSufficient")
        if _text(condition, "status") != "False":
            return ""
        return _text(condition, "message") or _text(condition, "reason")

    @property
    def warnings(self) -> dict[str, str]:
        """The current warnings, by the type of their condition or another key that tells a new one."""
        outage = self.storage_outage and f"the storage is unavailable: {self.storage_outage}"
        found = {"GPUsInUse": self.gpu_warning, "CPUSufficient": self.starvation_warning, "StorageAvailable": outage}
        found["RingFormed"] = self.isolation_warning
        for complaint in map(Complaint.read, items(self.status, "complaints")):
            found[complaint.kind] = " ".join(complaint.describe().split())
        if count := integer(self.status, "rollbacks"):
            when = f"at {_text(self.status, 'lastRollback', 'time')}" + (f", rollback {count}" if count > 1 else "")
            found[f"rollback {count}"] = f"{_text(self.status, 'lastRollback', 'message')} ({when})"
        return {kind: warning for kind, warning in found.items() if warning}

    @property
    def storage_uri(self) -> str:
        """The run's folder in its storage, `<uri>/<name>`; empty if it has none. The operator may have chosen it."""
        base = text(self.status, "storage", "uri") or text(self.spec, "storage", "uri")
        return f"{base.removesuffix('/')}/{self.name}" if base else ""

    @property
    def storage_outage(self) -> str:
        """The reason why the learners cannot write to the storage; empty if they can."""
        condition = self.condition("StorageAvailable")
        if _text(condition, "status") != "False":
            return ""
        return _text(condition, "message") or _text(condition, "reason") or "no reason is given"

    @property
    def pod_capacity(self) -> int:
        """The number of learners in a full pod."""
        return integer(self.spec, "worker", "learnersPerPod") or 1

    @property
    def final_model(self) -> Mapping[str, Any]:
        """The final model's description; empty until there is one."""
        return mapping(self.status, "finalModel")

    @property
    def is_model_stored(self) -> bool:
        """Whether the final model is in the run's storage, where it outlives the run."""
        return bool(self.storage_uri and text(self.final_model, "uri"))

    @property
    def remarks(self) -> list[str]:
        """The lines about the run's network and its notices."""
        network = _text(self.status, "network")  # one line here, unlike in a worker's status
        return [*([NETWORK_PREFIX + network] if network else []), *list_remarks(self.status)]

    @property
    def missing_score(self) -> str:
        """The reason why the final model has no score; empty if it has one or there is no model."""
        return _text(self.final_model, "evaluationError")

    @property
    def learner_statuses(self) -> list[Mapping[str, Any]]:
        """The learners' statuses, sorted by rank."""
        return sorted(items(self.status, "learnerStatuses"), key=lambda learner: number(learner, "rank") or 0)

    @property
    def conditions(self) -> list[Mapping[str, Any]]:
        """The status conditions, in the operator's order."""
        return items(self.status, "conditions")

    def condition(self, kind: str) -> Mapping[str, Any]:
        """Return the condition of this type, or an empty mapping."""
        return next((condition for condition in self.conditions if condition.get("type") == kind), {})

    def parse_document(self) -> GalaRun | None:
        """Return the run with the operator's default storage filled in; None if this GALA cannot parse it."""
        storage = mapping(self.spec, "storage") or mapping(self.status, "storage")
        document = {
            "apiVersion": names.API_VERSION,
            "kind": names.KIND,
            "metadata": {"name": self.name} | ({"namespace": self.namespace} if self.namespace else {}),
            "spec": {**self.spec, "storage": storage} if storage else self.spec,
        }
        try:
            return parse(document, unknown="ignore")
        except SpecError:
            return None

    def describe_old_figures(self, now: datetime) -> str:
        """Return a warning if the status says that the run makes steps but has stopped changing; else "".

        The operator writes no heartbeat, but the figures of such a run change with every poll. `now` must be the
        cluster's time.
        """
        taken = iso_time(self.status, "progressTime")
        if taken is None or self.state not in ("Running", "Degraded") or not number(self.status, "stepsPerSecond"):
            return ""
        age, interval = (now - taken).total_seconds(), integer(self.status, "progressSeconds") or 0
        if age <= MISSED_REFRESHES * max(interval, DEFAULT_REFRESH_SECONDS):
            return ""
        return (
            f"the figures are {format_duration(age)} old: the operator is down, or the learners report no new steps;"
            f" check with: {FIND_OPERATOR}"
        )

    def list_warnings(self, now: datetime) -> dict[str, str]:
        """Return `warnings`, after that about old figures under the key `OLD_FIGURES`."""
        old = self.describe_old_figures(now)
        return ({OLD_FIGURES: old} if old else {}) | self.warnings

    def wall_seconds(self, now: datetime) -> float:
        """Return the time from the run's activation to its end, or to `now` if it has not ended."""
        start, end = iso_time(self.status, "startTime"), iso_time(self.status, "completionTime")
        return max(0.0, ((end or now) - start).total_seconds()) if start else 0.0


def build_snapshot(run: RunView, now: datetime) -> RunSnapshot:
    """Convert a run into the data of the live table that `gala run` also shows."""
    learners = run.learner_statuses
    steps, ends_at = integer(run.status, "steps") or 0, integer(run.status, "endsAtSteps")
    requested = integer(run.spec, "learners") or 0
    rows = [_learner_row(learner) for learner in learners] or [
        LearnerRow(rank=rank, state="pending") for rank in range(requested)
    ]
    topology = _text(run.spec, "topology", "type") or "Ring"
    is_healthy = run.state == "Running" and not any(mapping(learner, "stall") for learner in learners)
    return RunSnapshot(
        name=run.name,
        environment=run.task_id,
        topology=describe_topology(run.algorithm, topology, requested),
        learners=rows,
        global_steps=steps,
        total_steps=max(ends_at, steps) if ends_at else integer(run.spec, "totalSteps") or 0,
        wall_seconds=run.wall_seconds(now),
        note=run.describe_old_figures(now) or ("" if is_healthy else run.summary),
        hint=HINT,
        run_return=number(run.status, "meanReturn"),
        success_rate=number(run.status, "successRate"),
    )


def last_failures(run: RunView) -> dict[int, tuple[str, str]]:
    """Return the identity and description of each learner's last failure, by rank.

    The identity is the pod's uid, followed by the process's number if the learner was restarted inside a shared pod.
    """
    found = {}
    for learner in run.learner_statuses:
        last = mapping(learner, "lastFailure")
        process = integer(last, "process")
        why = ": ".join(part for part in (_text(last, "reason"), _text(last, "message")) if part)
        found[integer(learner, "rank") or 0] = (_text(last, "podUID") + (f"/{process}" if process else ""), why)
    return found


def format_list(runs: Sequence[RunView], now: datetime, *, namespaces: bool = False) -> str:
    """Format a table with one line per run, like `kubectl get`."""
    rows = [("NAMESPACE", "NAME", "STATE", "READY", "STEPS", "STEPS/S", "RETURN", "ENVIRONMENT", "AGE")]
    rows += [
        (
            run.namespace,
            run.name,
            f"{run.state} (old)" if run.describe_old_figures(now) else run.state,
            _format_ready(run),
            format_count(number(run.status, "steps")),
            format_count(number(run.status, "stepsPerSecond")),
            format_score(number(run.status, "meanReturn")),
            run.task_id,
            format_duration(max(0.0, (now - run.created).total_seconds())) if run.created else "-",
        )
        for run in sorted(runs, key=lambda run: (run.namespace, run.name))
    ]
    return "\n".join(format_columns([row if namespaces else row[1:] for row in rows])) + "\n"


def format_details(run: RunView, now: datetime, cli_flags: str = "", availability: str = "") -> str:
    """Format the full status of a run.

    Args:
        cli_flags: appended to suggested commands; see `RemoteCluster.cli_flags`.
        availability: replaces the plain `gala fetch` after the final model's scores; see `ModelAvailability.describe`.
    """
    shown = build_snapshot(run, now)
    total = f"{shown.global_steps:,} of {shown.total_steps:,} steps"
    setup = shown.topology if shown.topology.startswith(run.algorithm) else f"{run.algorithm}, {shown.topology}"
    lines = [
        f"{run.name}: {run.state}" + (f", {run.message}" if run.message else ""),
        f"  environment  {shown.environment}, {setup}",
        f"  learners     {_format_ready(run)} ready",
        f"  progress     {total} ({shown.share:.1%}), {format_count(number(run.status, 'stepsPerSecond'))}/s, "
        f"{format_return(shown)}",
        f"  active for   {format_duration(shown.wall_seconds)}",
    ]
    if run.storage_uri:
        health = {"True": ", available", "False": ", unavailable"}.get(
            _text(run.condition("StorageAvailable"), "status"), ""
        )
        lines.append(f"  storage      {run.storage_uri}{'' if run.ended else health}")
    if bottleneck := find_bottleneck(run.learner_statuses):
        lines += [f"  time shares  {bottleneck.describe_shares()}", f"  bottleneck   {bottleneck}"]
    lines += [f"  {label:<12} {words}" for label, _, words in (remark.partition(": ") for remark in run.remarks)]
    if not run.observed:
        lines.append("  the operator has not reconciled the current spec yet")
    if run.final_model:
        advice = availability or f"gala fetch {run.name}{cli_flags}"
        lines.append(f"  final model  {_format_scores(run)}; {advice}")
    if items(run.status, "crashLogs"):
        lines.append(f"  crash logs   gala logs {run.name} --previous{cli_flags}")
    lines += [f"  warning      {warning}" for warning in run.list_warnings(now).values()]
    if run.conditions:
        table = [("CONDITION", "STATUS", "REASON", "MESSAGE")]
        table += [
            tuple(_text(condition, key) for key in ("type", "status", "reason", "message"))  # type: ignore[misc]
            for condition in run.conditions
        ]
        lines += ["", *format_columns(table)]
    if run.learner_statuses:
        lines += ["", *format_columns(_learner_table(run)), *_format_gpu_problems(run)]
    if bottleneck:
        lines += ["", *format_columns(_time_table(run))]
    return "\n".join(lines) + "\n"


def _format_scores(run: RunView) -> str:
    greedy, sampled = (number(run.final_model, key) for key in ("meanReturn", "sampledMeanReturn"))
    if run.missing_score:
        return f"no score: {run.missing_score}"
    if run.has_trainer:
        return "score unknown" if greedy is None else f"score {greedy:g}"
    rate = number(run.final_model, "successRate")
    success = "" if rate is None else f" (success {rate:.0%})"
    return f"mean return {format_score(greedy)} greedy{success}, {format_score(sampled)} sampled"


def _learner_table(run: RunView) -> list[tuple[str, ...]]:
    rows: list[tuple[str, ...]] = [
        ("LEARNER", "STATE", "DEVICE", "STEPS", "STEPS/S", "RETURN", "STALENESS", "FAILURES", "LAST FAILURE")
    ]
    last = last_failures(run)
    for learner in run.learner_statuses:
        row = _learner_row(learner)
        rows.append(
            (
                str(row.rank),
                row.state,
                _text(learner, "device") or "-",
                format_count(row.steps),
                format_count(row.steps_per_second),
                format_score(row.mean_return),
                format_count(row.staleness),
                str(row.restarts),
                last[row.rank][1],
            )
        )
    for key in ("node", "pod"):
        places = [_text(learner, key) for learner in run.learner_statuses]
        if any(places):
            rows = [(row[0], place or "-", *row[1:]) for row, place in zip(rows, [key.upper(), *places], strict=True)]
    return rows


def _time_table(run: RunView) -> list[tuple[str, ...]]:
    """Return each learner's shares of its time, and its GPU's utilisation."""
    parts = worker_status.TimeShares._fields
    rows: list[tuple[str, ...]] = [("LEARNER", *map(str.upper, parts), "GPU UTILISATION")]
    for learner in run.learner_statuses:
        shares = (*(worker_status.time_shares(learner) or (None,) * len(parts)), worker_status.gpu_utilization(learner))
        rows.append((str(integer(learner, "rank") or 0), *("-" if each is None else f"{each:.0%}" for each in shares)))
    return rows


def _format_gpu_problems(run: RunView) -> list[str]:
    """Return one line for each distinct cause of an unused GPU, with the ranks that report it."""
    ranks: dict[str, list[str]] = {}
    for learner in run.learner_statuses:
        if cause := _text(learner, "gpuProblem"):
            ranks.setdefault(cause, []).append(str(integer(learner, "rank") or 0))
    return [f"GPU unused by learner {', '.join(affected)}: {cause}" for cause, affected in ranks.items()]


def _learner_row(learner: Mapping[str, Any]) -> LearnerRow:
    return LearnerRow(
        rank=integer(learner, "rank") or 0,
        state="stalled" if mapping(learner, "stall") else _text(learner, "state") or "pending",
        steps=integer(learner, "steps"),
        steps_per_second=number(learner, "stepsPerSecond"),
        mean_return=number(learner, "meanReturn"),
        staleness=integer(learner, "staleness"),
        disagreement=number(learner, "disagreement"),
        restarts=integer(learner, "failures") or 0,
    )


def _format_ready(run: RunView) -> str:
    return _text(run.status, "ready") or f"0/{integer(run.spec, 'learners') or 0}"


def _text(record: Mapping[str, Any], *path: str) -> str:
    return " ".join(text(record, *path).split())
