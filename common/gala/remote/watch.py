"""`--wait` and `--follow`: poll a run until it ends, show its progress, and turn its outcome into an exit code."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Final

from rich.console import Console

from gala import scores, spec
from gala.crd.status_schema import RESTORING
from gala.display.console import Display, print_line
from gala.display.remarks import take_new
from gala.display.table import format_duration
from gala.errors import GalaError, NotFoundError, RunError, TimedOutError, UnreachableError, UsageError
from gala.processes.signals import Interrupts
from gala.remote.availability import describe_deadline, format_fetch_command, read_availability
from gala.remote.client import UNREACHABLE_SECONDS, RemoteCluster
from gala.remote.submit import list_warnings
from gala.remote.view import FIND_OPERATOR, OLD_FIGURES, RunView, build_snapshot, last_failures
from gala.run_folder.summaries import describe_judgement, format_info
from gala.support.safe_json import number, text

NO_OPERATOR: Final = f"no operator has reconciled the run yet; is one running? {FIND_OPERATOR}"
DEFAULT_STORAGE_SECONDS: Final = 3.0
"""Time allowed for a new run's first status, which says whether the operator gives it a default storage."""
DEFAULT_STORAGE_POLL_SECONDS: Final = 0.1
POLL_SECONDS: Final = 1.0
"""Interval between requests for the run. The operator refreshes the progress figures every 10 s."""
OPERATOR_SECONDS: Final = 20.0
"""Delay before warning that no operator has reconciled the run."""


def wait_for_warnings(cluster: RemoteCluster, run: RunView) -> list[str]:
    """Return a submitted run's warnings. Those about lost work wait for the operator, which may add a storage."""
    parsed = run.parse_document()
    losses = set() if parsed is None else {*spec.list_warnings(parsed, in_cluster=True)} - {*spec.list_warnings(parsed)}
    deadline = time.monotonic() + DEFAULT_STORAGE_SECONDS
    with contextlib.suppress(GalaError):  # the run is submitted, so this must not fail the command
        while losses and not run.status and time.monotonic() < deadline:
            time.sleep(DEFAULT_STORAGE_POLL_SECONDS)
            run = RunView.from_document(cluster.get(run.name))
    doubt = "" if run.status else " (unless the operator, which has not answered yet, has a default storage)"
    return [warning + (doubt if warning in losses else "") for warning in list_warnings(run)]


def watch_run(
    cluster: RemoteCluster,
    name: str,
    *,
    console: Console,
    table: bool,
    timeout_seconds: float | None = None,
    uid: str = "",
    on_poll: Callable[[RunView], object] = lambda run: None,
    next_steps: bool = True,
) -> int:
    """Wait until the run ends. Return 0 if it succeeded, or 128 + the signal number if interrupted.

    Args:
        uid: the run's uid, if it is known to exist. An unreachable cluster is then retried from the first request on.
        table: show the learners' table (progress lines if there is no terminal) in addition to changes of state.
        on_poll: called with every version of the run that is read, the last one included.
        next_steps: end with the command that fetches the results.

    Raises:
        RunError: the run failed or was deleted.
        UsageError: the operator rejected the run, or it does not exist.
        TimedOutError: `timeout_seconds` have passed.
        UnreachableError: the cluster has been unreachable for too long.
    """
    follow_command = f"gala status {name} --follow{cluster.cli_flags}"
    with Interrupts() as interrupts, Display(console, live=table) as display:
        watcher = _Watcher(cluster, name, uid, display)
        started = time.monotonic()
        while True:
            run = watcher.poll()
            now = time.monotonic()
            if run is not None:
                on_poll(run)
                if table:
                    display.show(build_snapshot(run, cluster.now()), now=now)
                if run.ended or run.refusal:
                    break
            if timeout_seconds is not None and now - started >= timeout_seconds:
                waited = format_duration(timeout_seconds)
                raise TimedOutError(
                    f"{name} has not ended within {waited} and continues; watch it with: {follow_command}"
                )
            interrupts.wait(POLL_SECONDS)
            if interrupts.received:
                display.close()
                display.log(f"{name} continues in the cluster; watch it with: {follow_command}")
                return interrupts.exit_code
        display.close()
    return report_outcome(run, console, cluster.cli_flags, next_steps=next_steps)


def report_outcome(run: RunView, console: Console, cli_flags: str, *, next_steps: bool = True) -> int:
    """Print the outcome of an ended or rejected run and the next command. Return 0, or raise as `watch_run` does."""
    if run.refusal and not run.ended:
        raise UsageError(f"{run.name} is not accepted: {run.refusal}")
    if run.state == "Failed":
        raise RunError(f"{run.name} has failed, {run.failure}; see gala status {run.name}{cli_flags}")
    now = datetime.now(UTC)
    shown = build_snapshot(run, now)
    steps = max(shown.global_steps, int(run.final_model.get("globalSteps") or 0))
    progress = f"{steps:,} of {shown.total_steps:,}" if steps < shown.total_steps else f"{steps:,}"
    lines = [f"{run.name} has succeeded: {progress} steps in {format_duration(shown.wall_seconds)}."]
    for mode, key in (("greedy", "meanReturn"), ("sampled", "sampledMeanReturn")):
        if isinstance(format_score := run.final_model.get(key), int | float):
            label, value = f"{mode} policy", f"mean return {scores.format_score(format_score)}"
            if run.has_trainer:
                label, value = "final score", f"{format_score:g}"
            elif mode == "greedy" and (success := number(run.final_model, "successRate")) is not None:
                value += f", success {success:.0%}"
            lines.append(f"  {label:<15} {value}{format_info(run.final_model) if mode == 'greedy' else ''}")
    lines += (f"  {label:<15} {words}" for label, words in describe_judgement(run.final_model))
    if run.missing_score:
        lines.append(f"  {'no score':<15} the final model is saved, but has no score: {run.missing_score}")
    if run.is_model_stored:
        lines.append(f"  {'stored at':<15} {text(run.final_model, 'uri')}")
    availability = read_availability(run)
    if not availability.is_fetchable:
        lines.append(f"However, {availability.describe(run, now, cli_flags)}.")
    elif next_steps:
        if availability.reason == RESTORING:
            lines.append(f"The model is not served at the moment ({availability.cause}).")
        lines += [
            "Next:",
            f"  {format_fetch_command(run, cli_flags)}",
            f"      download the final model and the metrics, and write a report{describe_deadline(run, now)}",
        ]
    for line in lines:
        print_line(console, line)
    return 0


class _Watcher:
    """Polls one run and reports the changes since the previous poll."""

    def __init__(self, cluster: RemoteCluster, name: str, uid: str, display: Display) -> None:
        self._cluster = cluster
        self._name = name
        self._display = display
        self._uid = uid
        self._reported: tuple[str, str] | None = None
        self._failures: dict[int, tuple[str, str]] | None = None
        self._remarks: set[str] = set()
        self._started = self._last_response = time.monotonic()
        self._warned: set[str] = set()
        self._unreachable = self._warned_no_operator = False

    def poll(self) -> RunView | None:
        """Return the current run, or None while the cluster is unreachable."""
        now = time.monotonic()
        try:
            run = RunView.from_document(self._cluster.get(self._name))
        except UnreachableError as error:
            if not self._uid or now - self._last_response >= UNREACHABLE_SECONDS:
                raise
            if not self._unreachable:
                self._display.log(f"{error}; retrying (the run is not affected)")
            self._unreachable = True
            return None
        except NotFoundError as error:
            if self._uid:
                raise RunError(f"{self._name} was deleted while it was watched") from error
            raise
        if self._unreachable:
            self._display.log("the cluster is reachable again")
        self._unreachable, self._last_response = False, now
        if self._uid and run.uid != self._uid:
            raise RunError(f"{self._name} was deleted while it was watched; another run has taken its name")
        self._uid = run.uid
        self._report_changes(run, now)
        return run

    def _report_changes(self, run: RunView, now: float) -> None:
        aspect = (run.state, run.not_ready_reason)
        # `report_outcome` reports the end. Messages may contain changing numbers, so only a new state prints one.
        if aspect != self._reported and run.status and not run.ended:
            self._display.log(run.summary)
        self._reported = aspect
        for remark in take_new(run.remarks, self._remarks):
            self._display.log(remark)
        failures = last_failures(run)
        if self._failures is not None:
            for rank, (identity, reason) in failures.items():
                if identity and identity != self._failures.get(rank, ("", ""))[0]:
                    self._display.log(f"learner {rank} has failed" + (f", {reason}" if reason else ""))
        self._failures = failures
        warnings = run.list_warnings(self._cluster.now())
        for kind, warning in warnings.items():
            if kind not in self._warned:
                self._display.log(f"warning: {warning}")
        if "StorageAvailable" in self._warned and run.recorded.condition("StorageAvailable").is_true:
            self._display.log("the storage is available again")
        if OLD_FIGURES in self._warned and OLD_FIGURES not in warnings:
            self._display.log("the figures are current again")
        self._warned = set(warnings)
        if not run.observed and not self._warned_no_operator and now - self._started >= OPERATOR_SECONDS:
            self._warned_no_operator = True
            self._display.log(NO_OPERATOR)
