"""The tables and notes of a run's report."""

from __future__ import annotations

import math
from collections.abc import Sequence
from html import escape
from statistics import mean, stdev
from typing import Any, Final

import yaml

from gala.display.table import RunSnapshot
from gala.formats.worker_status import LATEST_RETURN
from gala.report.comparison import CODE, flatten, group_seeds
from gala.report.facts import (
    compute_rate,
    count_restarts,
    get_code,
    get_latest_scores,
    get_steps_per_second,
    get_verdict,
)
from gala.report.read import LearnerRecords, Record, Run, get_integer, get_number
from gala.report.render.canvas import get_swatch_class
from gala.report.render.formats import (
    DASH,
    format_compact,
    format_count,
    format_deviation,
    format_duration,
    format_percent,
    format_score,
    format_size,
    format_timestamp,
)
from gala.report.render.markup import render_details, render_note, render_table
from gala.report.run_figures import ring
from gala.spec.credentials import HIDDEN, hide_credentials
from gala.support.safe_json import mapping, text

MAX_EVENTS = 200
MAX_EDGES = 256
QUIET_EVENTS = frozenset({"checkpoint", "ring", "correction"})
"""Events that are too frequent or too technical for the event table."""


def render_learners(run: Run, shown: RunSnapshot) -> str:
    """Render the section with each learner's progress and communication; "" without learners."""
    states = {row.rank: row.state for row in shown.learners}
    total = sum(get_integer(learner.last, "steps") or 0 for learner in run.learners)
    if not (rows := [_format_learner(run, one, states.get(one.rank, "removed"), total) for one in run.learners]):
        return ""
    notes = [_LEARNERS_NOTE + (_GOSSIP_NOTE if run.gossips else _EXCHANGE_NOTE)]
    notes += [_SKIPPED_NOTE] if any(get_integer(one.last, "skippedUpdates") for one in run.learners) else []
    table = render_table(rows[0], [list(row.values()) for row in rows])
    return f"<section><h3>Learners</h3>{table}{''.join(map(render_note, notes))}</section>"


def _format_learner(run: Run, learner: LearnerRecords, state: str, total_steps: int) -> dict[str, str]:
    """Return a learner's cells by their headings."""
    last, skipped = learner.last, get_number(learner.last, "skippedUpdates")
    cells = {
        "Rank": str(learner.rank),
        "State": state + (f" ({learner.unreadable_lines} unreadable lines)" if learner.unreadable_lines else ""),
        **({} if run.gossips else {"Role": run.role(learner.rank)}),
        "Steps": format_compact(get_number(last, "steps")),
        "Share": format_percent(get_number(last, "steps") / (total_steps or math.nan)),
        "Steps/s": format_compact(compute_rate(learner, "steps")),
        "Updates": format_compact(get_number(last, "updates")) + f" ({format_count(skipped)} skipped)" * (skipped > 0),
        "Return": format_score(get_number(last, LATEST_RETURN)),
        "Staleness": format_compact(get_number(last, "gossip", "stalenessUpdates")),
    }
    if run.gossips:
        mixes, skips = get_number(last, "gossip", "mixes"), get_number(last, "gossip", "skips")
        cells["‖x − m‖"] = format_compact(get_number(last, "gossip", "disagreement"))
        cells["‖x − m‖ / ‖x‖"] = format_percent(get_number(last, "gossip", "relativeDisagreement"), 2)
        cells["Mixed after"] = format_percent(mixes / (mixes + skips or math.nan))
    time = format_percent(compute_rate(learner, "gossip", "seconds"), 1)
    cells["Gossip time" if run.gossips else "Exchange time"] = time
    return cells | {"Restarts": str(count_restarts(run, learner))}


_LEARNERS_NOTE: Final = (
    "Latest values. Return: mean of the learner's recent episodes. Steps/s: mean over the run. Staleness is in "
    "updates. "
)
_EXCHANGE_NOTE: Final = "Exchange time: share of the learner thread's time, including waiting for other ranks."
_GOSSIP_NOTE: Final = (
    "Mixed after: share of mixing opportunities at which every live neighbour had sent a new message. "
    "Gossip time: share of the learner thread's time."
)
_SKIPPED_NOTE: Final = (
    "Skipped updates discarded a gradient because rewards, observations or gradients were not finite or too large; "
    "see the learner's log."
)


def render_edges(run: Run) -> str:
    """Render the table of directed edges; "" if no learner has reported any."""
    found = ring.collect_edges(run)
    if not any(edge.sender_state or edge.receiver_state for edge in found):
        return ""
    rows = [
        (
            f"{edge.source} → {edge.target}",
            edge.state if edge.planned else f"{edge.state}, not in the plan",
            format_count(edge.sent),
            format_count(edge.received),
            format_size(edge.bytes),
            format_count(edge.replaced),
            format_count(edge.refused),
        )
        for edge in found[:MAX_EDGES]
    ]
    head = ("Edge", "State", "Messages sent", "Received", "Bytes", "Replaced", "Refused")
    return render_details(
        f"Edges ({len(found)})", render_table(head, rows) + _render_omitted_note(len(found), MAX_EDGES)
    )


def render_events(run: Run) -> str:
    """Render all learners' events in time order, except QUIET_EVENTS; "" if there are none."""
    found = [(get_number(event, "wallSeconds"), one.rank, event) for one in run.learners for event in one.events]
    found = [entry for entry in found if text(entry[2], "event") not in QUIET_EVENTS]
    if not found:
        return ""
    found.sort(key=lambda entry: (math.inf if math.isnan(entry[0]) else entry[0], entry[1]))
    rows = [
        (
            format_duration(wall),
            text(event, "event"),
            str(rank),
            format_timestamp(get_number(event, "time")),
            _format_details(event),
        )
        for wall, rank, event in found[-MAX_EVENTS:]
    ]
    head = ("Wall-clock", "Event", "Learner", "Time", "Details")
    return render_details(
        f"Events ({len(found)})", render_table(head, rows) + _render_omitted_note(len(found), MAX_EVENTS)
    )


def _format_details(event: Record) -> str:
    known = {"kind", "time", "wallSeconds", "rank", "incarnation", "event"}
    return ", ".join(f"{key} {_truncate(str(value))}" for key, value in event.items() if key not in known)


def _truncate(value: str) -> str:
    return value if len(value) <= 120 else f"{value[:120]}…"


def _render_omitted_note(total: int, limit: int) -> str:
    return render_note(f"{total - limit} more are left out.") if total > limit else ""


def render_spec(run: Run) -> str:
    """Render the run's document as YAML; "" if there is none."""
    document: dict[str, Any] = dict(run.document) or ({"spec": dict(run.spec)} if run.spec else {})
    if not document:
        return ""
    if isinstance(document.get("spec"), dict):
        document["spec"] = redact_secrets(document["spec"])
    shown = yaml.safe_dump(document, sort_keys=False, allow_unicode=True, width=100)
    return render_details("Spec", f"<pre>{escape(shown)}</pre>")


def redact_secrets(spec: Record) -> dict[str, Any]:
    """Return the spec without credentials and the values of variables, which may be some; reports get shared."""
    result = dict(hide_credentials(spec))
    worker = dict(mapping(spec, "worker"))
    if worker.get("env"):
        variables = worker["env"] if isinstance(worker["env"], list) else []
        names = [{"name": text(variable, "name"), "value": HIDDEN} for variable in variables]
        result["worker"] = {**worker, "env": names or HIDDEN}
    if worker.get("podTemplate"):
        # The template is free-form and may contain environment variables anywhere.
        result["worker"] = {**mapping(result, "worker"), "podTemplate": HIDDEN}
    return result


def render_origin(run: Run) -> str:
    """Render the library versions, the run's uid and its directory."""
    uid = text(run.state, "uid") or text(run.plan, "runUid") or text(run.card, "uid")
    versions = mapping(run.card, "versions")
    parts = [f"{name} {version}" for name, version in versions.items() if isinstance(version, str)]
    return render_note(" · ".join([*parts, *([f"run {uid}"] if uid else []), str(run.directory)]))


def render_comparison(runs: Sequence[Run], snapshots: Sequence[RunSnapshot], labels: Sequence[str]) -> str:
    """Render the table with each run's state, throughput and scores."""
    head = [
        "Run", "State", "Environment", "Greedy", "Sampled", "Of human", "Training return", "Learners", "Seed", "Steps",
        "Time", "Steps/s",
    ]  # fmt: skip
    one_environment = len({run.environment for run in runs}) == 1
    rows = []
    for run, shown, label in zip(runs, snapshots, labels, strict=True):
        greedy, sampled = map(get_latest_scores(run).get, ("greedy", "sampled"))
        rows.append(
            [
                label,
                shown.state,
                run.environment or DASH,
                _format_evaluation(greedy),
                _format_evaluation(sampled),
                format_percent(get_number(greedy or sampled, "humanNormalised")),
                format_score(get_number(shown.mean_return)),
                str(run.num_learners),
                str(run.spec.get("seed", DASH)),
                format_compact(run.global_steps),
                format_duration(shown.wall_seconds),
                format_compact(get_steps_per_second(run)),
            ]
        )
    if one_environment:  # the page header names it
        for row in (head, *rows):
            del row[2]
    if any(judged := list(map(get_verdict, runs))):
        verdicts = (f"{it.label} {it.detail}" if it else DASH for it in judged)
        for row, cell in zip((head, *rows), ("Verdict", *verdicts), strict=True):
            row.insert(1, cell)
    return render_table(head, rows, [get_swatch_class(i) for i in range(len(runs))]) + render_note(
        "Steps: total over all learners. Training return: mean of the recent episodes. Greedy and sampled: the final "
        "model's raw score, mean ± standard deviation over episodes; * marks the latest evaluation of an unfinished "
        "run. Of human: the human-normalised greedy score."
    )


def _format_evaluation(score: Record | None) -> str:
    if score is None:
        return DASH
    mean, deviation = get_number(score, "meanReturn"), get_number(score, "stdReturn")
    has_spread = not math.isnan(deviation) and get_integer(score, "episodes") != 1
    spread = f" {format_deviation(deviation, mean)}" if has_spread else ""
    return f"{format_score(mean)}{spread}{'' if score.get('final') else '*'}"


def render_seed_summary(runs: Sequence[Run]) -> str:
    """Render the final scores aggregated over runs that differ only in the seed; "" if there are no such runs."""
    rows = []
    for _, group in group_seeds((run, flatten(run.spec) | {CODE: get_code(run)}) for run in runs if run.spec):
        for mode in ("greedy", "sampled"):
            found = [(run.name, get_latest_scores(run).get(mode, {})) for run in group]
            ended = [(name, get_number(score, "meanReturn")) for name, score in found if score.get("final")]
            if len(ended) > 1:
                names, means = zip(*ended, strict=True)
                row = (", ".join(names), mode, str(len(ended)), format_score(mean(means)), format_score(stdev(means)))
                rows.append(row)
    head = ("Runs that differ in the seed only", "Mode", "Runs", "Mean final score", "Standard deviation")
    return f"<h3>Over seeds</h3>{render_table(head, rows)}" if rows else ""
