"""Presentation of a GalaRun from the API server: the live table, the list of runs and the details of one. No I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from functools import cached_property
from typing import Any, Final

from gala import names
from gala.crd.status_schema import ENDED, GPU_UNUSED, ConditionType, LastFailure, LearnerStatus, RunStatus
from gala.display.bottleneck import find_bottleneck
from gala.display.remarks import describe_setup, list_remarks
from gala.display.table import (
    LOST_STATES,
    LearnerRow,
    RunSnapshot,
    describe_simulator_restarts,
    describe_topology,
    format_columns,
    format_count,
    format_discarded,
    format_duration,
    format_return,
    format_score,
    format_traffic,
)
from gala.errors import SpecError
from gala.formats import comparison
from gala.formats.notices import read_notices
from gala.formats.ring_split import SPLIT
from gala.formats.worker_status import TimeShares, read_fraction
from gala.run_folder.summaries import describe_judgement, format_info
from gala.spec import GalaRun, parse
from gala.spec.defaults import choose_algorithm, choose_total_steps
from gala.support.safe_json import count as integer
from gala.support.safe_json import iso_time, mapping, number, text

HINT: Final = "Ctrl-C stops watching; the run continues"
FIND_OPERATOR: Final = "kubectl get pods -A -l app.kubernetes.io/name=gala-operator"
OLD_FIGURES: Final = "old figures"
MISSED_REFRESHES: Final = 4
"""Refreshes of a training run's figures that the operator must have missed before they count as old."""
DEFAULT_REFRESH_SECONDS: Final = 20
"""Their interval with the operator's defaults, and the least that is assumed."""


@dataclass(frozen=True, kw_only=True)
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
    experiment: str = ""
    """The experiment that it belongs to, if any."""
    labels: Mapping[str, Any] = field(default_factory=dict)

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
            labels=mapping(metadata, "labels"),
            experiment=_text(metadata, "labels", names.LABEL_EXPERIMENT),
        )

    @cached_property
    def recorded(self) -> RunStatus:
        """The status, parsed."""
        return RunStatus.read(self.status)

    @property
    def identity(self) -> str:
        """The uid in its pods' labels and in its files. It differs from `uid` after a restore."""
        return self.recorded.original_uid or self.uid

    @property
    def algorithm(self) -> str:
        """The algorithm's name."""
        return _text(self.spec, "algorithm") or _text(self.status, "algorithm") or choose_algorithm(self.spec)

    @property
    def task_id(self) -> str:
        """The environment's id, or the trainer's id if the run names no environment."""
        return _text(self.spec, "environment", "id") or _text(self.spec, "trainer", "id")

    @property
    def has_trainer(self) -> bool:
        """Whether the run uses a custom trainer instead of a policy."""
        return bool(mapping(self.spec, "trainer"))

    @property
    def state(self) -> str:
        """The state that the operator reports; `Pending` until it has reported one."""
        return self.recorded.state or "Pending"

    @property
    def message(self) -> str:
        """The operator's one-sentence explanation of the state; may be empty."""
        return _one_line(self.recorded.message)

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
        return (self.recorded.observed_generation or 0) >= max(1, self.generation)

    @property
    def refusal(self) -> str | None:
        """The operator's reason for rejecting the current spec, or None if it has not rejected it."""
        reason = self._explain_false("Accepted", "the operator rejected the spec")
        return reason if reason and self.observed else None

    @property
    def failure(self) -> str:
        """The reason and message of a failed run, such as `ScoreTooLow: ...`."""
        failed = self.recorded.condition("Failed")
        return _join(failed.reason, failed.message or self.message) or "no reason is given"

    @property
    def not_ready_reason(self) -> str:
        """The reason of the PodsReady condition while it is false; otherwise empty."""
        ready = self.recorded.condition("PodsReady")
        return ready.reason if ready.is_false else ""

    @property
    def gpu_warning(self) -> str:
        """The operator's explanation of why a requested GPU is unused; empty if none is."""
        cause = self._explain_false("GPUsInUse", GPU_UNUSED)
        return cause and f"a requested GPU is unused: {cause}"

    @property
    def warnings(self) -> dict[str, str]:
        """The current warnings, by the type of their condition or another key that tells a new one."""
        status, is_isolated = self.recorded, any(each.isolated for each in self.recorded.learner_statuses)
        is_split = status.condition("RingFormed").reason == SPLIT and not status.has_ended
        found = {
            "GPUsInUse": self.gpu_warning,
            "CPUSufficient": self._explain_false("CPUSufficient"),
            "StorageAvailable": self.storage_outage and f"the storage is unavailable: {self.storage_outage}",
            "RingFormed": self._explain_false("RingFormed") if is_isolated or is_split else "",
            **{complaint.kind: _one_line(complaint.describe()) for complaint in status.complaints or ()},
        }
        if count := status.rollbacks:
            when = f"at {_text(self.status, 'lastRollback', 'time')}" + (f", rollback {count}" if count > 1 else "")
            found[f"rollback {count}"] = f"{_text(self.status, 'lastRollback', 'message')} ({when})"
        return {kind: warning for kind, warning in found.items() if warning}

    def _explain_false(self, kind: ConditionType, default: str = "") -> str:
        """Return the message or the reason of a condition that is false; empty for any other."""
        condition = self.recorded.condition(kind)
        return _one_line(condition.message or condition.reason or default) if condition.is_false else ""

    @property
    def storage_uri(self) -> str:
        """The run's folder in its storage, `<uri>/<name>`; empty if it has none. The operator may have chosen it."""
        base = text(self.status, "storage", "uri") or text(self.spec, "storage", "uri")
        return f"{base.removesuffix('/')}/{self.name}" if base else ""

    @property
    def storage_outage(self) -> str:
        """The reason why the learners cannot write to the storage; empty if they can."""
        return self._explain_false("StorageAvailable", "no reason is given")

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
        """The lines about the run's network, its mode and its notices."""
        # Each is one line here, unlike in a worker's status.
        return [*describe_setup(_text(self.status, "network"), _text(self.status, "mode")), *list_remarks(self.status)]

    @property
    def controller(self) -> Mapping[str, Any]:
        """The final model's comparison with the controller; empty if it has none."""
        return mapping(self.final_model, "controller")

    @property
    def missing_score(self) -> str:
        """The reason why the final model has no score; empty if it has one or there is no model."""
        return _text(self.final_model, "evaluationError")

    def parse_document(self) -> GalaRun | None:
        """Return the run with the operator's default storage filled in; None if this GALA cannot parse it."""
        storage = mapping(self.spec, "storage") or mapping(self.status, "storage")
        document = names.wrap_spec(self.name, {**self.spec, "storage": storage} if storage else self.spec)
        document["metadata"] |= {"namespace": self.namespace} if self.namespace else {}
        try:
            return parse(document, unknown="ignore")
        except SpecError:
            return None

    def describe_old_figures(self, now: datetime) -> str:
        """Return a warning if the status says that the run makes steps but has stopped changing; else "".

        The operator writes no heartbeat, but the figures of such a run change with every poll. `now` must be the
        cluster's time.
        """
        taken = self.recorded.progress_time
        if taken is None or self.state not in ("Running", "Degraded") or not self.recorded.steps_per_second:
            return ""
        age, interval = (now - taken).total_seconds(), self.recorded.progress_seconds or 0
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
        start, end = self.recorded.start_time, self.recorded.completion_time
        return max(0.0, ((end or now) - start).total_seconds()) if start else 0.0


def build_snapshot(run: RunView, now: datetime) -> RunSnapshot:
    """Convert a run into the account that `gala run` also gives of a local one."""
    status, requested = run.recorded, integer(run.spec, "learners") or 0
    steps, ends_at = status.steps or 0, status.ends_at_steps
    is_healthy = run.state == "Running" and not any(each.stall for each in status.learner_statuses)
    return RunSnapshot(
        name=run.name,
        state=run.state,
        algorithm=run.algorithm,
        environment=run.task_id,
        topology=describe_topology(run.algorithm, _text(run.spec, "topology", "type") or "Ring", requested),
        learners=_build_rows(run) or [LearnerRow(rank=rank, state="pending") for rank in range(requested)],
        global_steps=steps,
        total_steps=max(ends_at, steps)
        if ends_at
        else integer(run.spec, "totalSteps") or choose_total_steps(run.algorithm),
        wall_seconds=run.wall_seconds(now),
        note=run.describe_old_figures(now) or ("" if is_healthy else run.summary),
        hint=HINT,
        run_return=status.mean_return,
        success_rate=status.success_rate,
        warnings=[] if run.ended else list(run.list_warnings(now).values()),
        notices=[notice.message for notice in read_notices(run.status)],
    )


def last_failures(run: RunView) -> dict[int, tuple[str, str]]:
    """Return the identity and description of each learner's last failure, by rank.

    The identity is the pod's uid, followed by the process's number if the learner was restarted inside a shared pod.
    """
    return {
        entry.rank or 0: (last.pod_uid + (f"/{last.process}" if last.process else ""), _join(last.reason, last.message))
        for entry in _list_entries(run)
        for last in [LastFailure.read(entry.last_failure)]
    }


def format_list(runs: Sequence[RunView], now: datetime, *, namespaces: bool = False) -> str:
    """Format a table with one line per run, like `kubectl get`."""
    rows: list[tuple[str, ...]] = [
        ("NAMESPACE", "NAME", "STATE", "READY", "STEPS", "STEPS/S", "RETURN", "ENVIRONMENT", "VERDICT", "AGE")
    ]
    rows += [
        (
            run.namespace,
            run.name,
            f"{run.state} (old)" if run.describe_old_figures(now) else run.state,
            _format_ready(run),
            format_count(run.recorded.steps),
            format_count(run.recorded.steps_per_second),
            format_score(run.recorded.mean_return),
            run.task_id,
            comparison.summarise(run.controller) if run.controller else "-",
            format_duration(max(0.0, (now - run.created).total_seconds())) if run.created else "-",
        )
        for run in sorted(runs, key=lambda run: (run.namespace, run.name))
    ]
    if not any(run.controller for run in runs):
        rows = [(*row[:-2], row[-1]) for row in rows]
    return "\n".join(format_columns([row if namespaces else row[1:] for row in rows])) + "\n"


def format_details(run: RunView, now: datetime, cli_flags: str = "", availability: str = "") -> str:
    """Format the full status of a run.

    Args:
        cli_flags: appended to suggested commands; see `RemoteCluster.cli_flags`.
        availability: replaces the plain `gala fetch` after the final model's scores; see `ModelAvailability.describe`.
    """
    shown = build_snapshot(run, now)
    total = f"{shown.made_steps:,} of {shown.total_steps:,} steps"
    setup = shown.topology if shown.topology.startswith(run.algorithm) else f"{run.algorithm}, {shown.topology}"
    lines = [
        f"{run.name}: {run.state}" + (f", {run.message}" if run.message else ""),
        f"  environment  {shown.environment}, {setup}",
        f"  learners     {_format_ready(run)} ready",
        f"  progress     {total} ({shown.share:.1%}), {format_count(run.recorded.steps_per_second)}/s, "
        f"{format_return(shown)}{format_discarded(shown)}",
        f"  active for   {format_duration(shown.wall_seconds)}",
    ]
    if traffic := run.recorded.sent_bytes_per_second:
        busiest = max((row.sent_bytes_per_second or 0 for row in shown.learners), default=0)
        lines.append(f"  traffic      {format_traffic(traffic)} sent, at most {format_traffic(busiest)} by one learner")
    if run.storage_uri:
        is_available = run.recorded.condition("StorageAvailable").status
        health = {"True": ", available", "False": ", unavailable"}.get(is_available, "")
        lines.append(f"  storage      {run.storage_uri}{'' if run.ended else health}")
    if bottleneck := find_bottleneck(shown.learners, run.spec):
        lines += [f"  time shares  {bottleneck.describe_shares()}", f"  bottleneck   {bottleneck}"]
    lines += [f"  {label:<12} {words}" for label, _, words in (remark.partition(": ") for remark in run.remarks)]
    if not run.observed:
        lines.append("  the operator has not reconciled the current spec yet")
    if run.final_model:
        advice = availability or f"gala fetch {run.name}{cli_flags}"
        lines.append(f"  final model  {_format_scores(run)}; {advice}")
        lines += (f"  {label:<12} {_one_line(words)}" for label, words in describe_judgement(run.final_model))
    if run.recorded.crash_logs:
        lines.append(f"  crash logs   gala logs {run.name} --previous{cli_flags}")
    lines += [f"  warning      {warning}" for warning in run.list_warnings(now).values()]
    if conditions := [(it.type, it.status, it.reason, _one_line(it.message)) for it in run.recorded.conditions]:
        lines += ["", *format_columns([("CONDITION", "STATUS", "REASON", "MESSAGE"), *conditions])]
    if run.recorded.learner_statuses:
        lines += ["", *format_columns(_learner_table(run, shown.learners)), *_format_gpu_problems(run)]
    if bottleneck:
        lines += ["", *format_columns(_time_table(shown.learners))]
    return "\n".join(lines) + "\n"


def _format_scores(run: RunView) -> str:
    greedy, sampled = (number(run.final_model, key) for key in ("meanReturn", "sampledMeanReturn"))
    if run.missing_score:
        return f"no score: {run.missing_score}"
    if run.has_trainer:
        return "score unknown" if greedy is None else f"score {greedy:g}"
    rate = number(run.final_model, "successRate")
    success = "" if rate is None else f" (success {rate:.0%})"
    info = _one_line(format_info(run.final_model))
    return f"mean return {format_score(greedy)} greedy{success}{info}, {format_score(sampled)} sampled"


def _learner_table(run: RunView, learners: Sequence[LearnerRow]) -> list[tuple[str, ...]]:
    entries, last = _list_entries(run), last_failures(run)
    columns = {
        "LEARNER": [str(row.rank) for row in learners],
        "POD": [entry.pod or "-" for entry in entries],
        "NODE": [row.node or "-" for row in learners],
        "STATE": [row.state for row in learners],
        "DEVICE": [_one_line(entry.device or "-") for entry in entries],
        "STEPS": [format_count(row.steps) for row in learners],
        "STEPS/S": [format_count(row.steps_per_second) for row in learners],
        "RETURN": [format_score(row.mean_return) for row in learners],
        "STALENESS": [format_count(row.staleness) for row in learners],
        "SENT": [format_traffic(row.sent_bytes_per_second) for row in learners],
        "FAILURES": [str(row.restarts) for row in learners],
        "LAST FAILURE": [last[row.rank][1] for row in learners],
    }
    optional = ("POD", "NODE", "SENT")
    shown = [(head, *cells) for head, cells in columns.items() if head not in optional or set(cells) != {"-"}]
    return list(zip(*shown, strict=True))


def _time_table(learners: Sequence[LearnerRow]) -> list[tuple[str, ...]]:
    """Return each learner's shares of its time, and its GPU's utilisation."""
    parts = TimeShares._fields
    rows: list[tuple[str, ...]] = [("LEARNER", *map(str.upper, parts), "GPU UTILISATION")]
    for row in learners:
        shares = (*(row.time_shares or (None,) * len(parts)), row.gpu_utilization)
        rows.append((str(row.rank), *("-" if each is None else f"{each:.0%}" for each in shares)))
    return rows


def _format_gpu_problems(run: RunView) -> list[str]:
    """Return one line for each distinct cause of an unused GPU, with the ranks that report it."""
    ranks: dict[str, list[str]] = {}
    for entry in _list_entries(run):
        if entry.gpu_problem:
            ranks.setdefault(_one_line(entry.gpu_problem), []).append(str(entry.rank or 0))
    return [f"GPU unused by learner {', '.join(affected)}: {cause}" for cause, affected in ranks.items()]


def _list_entries(run: RunView) -> list[LearnerStatus]:
    return sorted(run.recorded.learner_statuses, key=lambda entry: entry.rank or 0)


def _build_rows(run: RunView) -> list[LearnerRow]:
    lost = {pod.name: pod for pod in run.recorded.lost_pods or () if pod.pod_uid}
    rows = []
    for entry in _list_entries(run):
        state, detail = entry.state or "pending", ""
        if entry.stall:
            state = "silent" if entry.stall.reason == "NoAnswer" else "stalled"
        if state == "stopping" and (pod := lost.get(entry.pod or f"{run.name}-{entry.rank}")):
            state, detail = "lost", f"its node {pod.node} is lost"  # its pod is being deleted, which nobody confirms
        ends = {"last failure": entry.last_failure, "last disruption": entry.last_disruption}
        known = [(end.time.timestamp() if end.time else 0.0, label, end) for label, end in ends.items() if end]
        if known and not detail and state in (*LOST_STATES, "pending"):
            _, label, end = max(known)
            detail = _join(label, end.reason, end.message)
        row = LearnerRow(
            rank=entry.rank or 0,
            state=state,
            steps=None if entry.steps is None else entry.steps + (entry.pending_steps or 0),
            pending_steps=entry.pending_steps or 0,
            discarded_steps=entry.discarded_steps or 0,
            steps_per_second=entry.steps_per_second,
            mean_return=entry.mean_return,
            staleness=entry.staleness,
            disagreement=entry.disagreement,
            restarts=entry.failures,
            sent_bytes_per_second=entry.sent_bytes_per_second,
            time_shares=TimeShares.read(entry.time_shares),
            gpu_utilization=read_fraction(entry.gpu_utilization),
            is_isolated=bool(entry.isolated),
            node=entry.node or "",
            detail=detail
            or describe_simulator_restarts(entry.simulator_restarts or 0, entry.last_simulator_failure or ""),
        )
        rows.append(row)
    return rows


def _format_ready(run: RunView) -> str:
    return run.recorded.ready or f"0/{integer(run.spec, 'learners') or 0}"


def _text(record: Mapping[str, Any], *path: str) -> str:
    return _one_line(text(record, *path))


def _one_line(words: str) -> str:
    return " ".join(words.split())


def _join(*parts: str) -> str:
    return _one_line(": ".join(filter(None, parts)))
