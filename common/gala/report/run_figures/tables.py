"""The tables and notes of a run's report."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from statistics import mean, stdev
from typing import Any, Final

import yaml

from gala.report.comparison import CODE, flatten, group_seeds
from gala.report.disagreement_bound import DisagreementBound, compute_pairwise_bound, compute_radius_bound
from gala.report.facts import LearnerFacts, RunFacts, get_code, get_latest_scores
from gala.report.read import Record, Run, get_integer, get_number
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
from gala.report.render.markup import escape, render_details, render_note, render_table
from gala.report.run_figures import ring
from gala.spec.credentials import HIDDEN, hide_credentials
from gala.support.safe_json import mapping, text

MAX_EVENTS = 200
MAX_EDGES = 256
QUIET_EVENTS = frozenset({"checkpoint", "ring", "correction"})
"""Events that are too frequent or too technical for the event table."""


def render_learners(run: Run, facts: Sequence[LearnerFacts]) -> str:
    """Render the table with each learner's progress and communication."""
    columns, explanation = (_GOSSIP_COLUMNS, _GOSSIP_NOTE) if run.gossips else (_EXCHANGE_COLUMNS, _EXCHANGE_NOTE)
    rows = [[cell(one) for cell in columns.values()] for one in facts]
    return render_table(columns, rows) + render_note(explanation) + _render_skipped_note(facts)


def _format_state(facts: LearnerFacts) -> str:
    return facts.state + (f" ({facts.unreadable_lines} unreadable lines)" if facts.unreadable_lines else "")


def _format_updates(facts: LearnerFacts) -> str:
    skipped = get_number(facts.last, "skippedUpdates")
    notes = f" ({format_count(skipped)} skipped)" if skipped > 0 else ""
    return format_compact(get_number(facts.last, "updates")) + notes


def _render_skipped_note(facts: Sequence[LearnerFacts]) -> str:
    """Render a note on skipped updates; "" if there were none."""
    if not any(get_integer(one.last, "skippedUpdates") for one in facts):
        return ""
    return render_note(
        "Skipped updates discarded a gradient because rewards, observations or gradients were not finite or too large; "
        "see the learner's log."
    )


Columns = Mapping[str, Callable[[LearnerFacts], str]]
"""Column heading -> function that formats a learner's cell."""
_IDENTITY_COLUMNS: Final[Columns] = {"Rank": lambda one: str(one.rank), "State": _format_state}
_PROGRESS_COLUMNS: Final[Columns] = {
    "Steps": lambda one: format_compact(get_number(one.last, "steps")),
    "Share": lambda one: format_percent(one.share),
    "Steps/s": lambda one: format_compact(one.steps_per_second),
    "Updates": _format_updates,
    "Return": lambda one: format_score(one.mean_return),
    "Staleness": lambda one: format_compact(get_number(one.last, "gossip", "stalenessUpdates")),
}
_EXCHANGE_COLUMNS: Final[Columns] = {
    **_IDENTITY_COLUMNS,
    "Role": lambda one: one.role,
    **_PROGRESS_COLUMNS,
    "Exchange time": lambda one: format_percent(one.gossip_share, 1),
    "Restarts": lambda one: str(one.restarts),
}
_EXCHANGE_NOTE: Final = (
    "Latest values. Return: mean of the learner's recent episodes. Steps/s: mean over the run. Staleness is in "
    "updates. Exchange time: share of the learner thread's time, including waiting for other ranks."
)
_GOSSIP_COLUMNS: Final[Columns] = {
    **_IDENTITY_COLUMNS,
    **_PROGRESS_COLUMNS,
    "‖x − m‖": lambda one: format_compact(get_number(one.last, "gossip", "disagreement")),
    "‖x − m‖ / ‖x‖": lambda one: format_percent(get_number(one.last, "gossip", "relativeDisagreement"), 2),
    "Mixed after": lambda one: format_percent(one.mixing_share),
    "Gossip time": lambda one: format_percent(one.gossip_share, 1),
    "Restarts": lambda one: str(one.restarts),
}
_GOSSIP_NOTE: Final = (
    "Latest values. Return: mean of the learner's recent episodes. Steps/s: mean over the run. Staleness is in "
    "updates. Mixed after: share of mixing opportunities at which every live neighbour had sent a new message. "
    "Gossip time: share of the learner thread's time."
)


def render_ball_note(facts: RunFacts, ball: DisagreementBound | None) -> str:
    """Render the epsilon-ball's current numbers; "" if there is no bound or no measurement."""
    measured = [value for one in facts.learners if (value := get_number(one.last, "gossip", "disagreement")) > 0]
    if ball is None or not ball.bound.last or not measured:  # GALA-SAC's first updates have the norm 0
        return ""
    limit = ball.bound.last
    # The bound is proportional to the update norm.
    update = limit / compute_pairwise_bound(ball.num_learners, 1.0, ball.beta, ball.period)
    within = compute_radius_bound(ball.num_learners, update, ball.beta, ball.period)
    return render_note(
        f"ε-ball: with β = {ball.beta:.3f} and local updates of at most {format_compact(update)}, synchronous gossip "
        f"keeps the {ball.num_learners} learners together within {format_compact(within)} of their common mean "
        f"(Frobenius norm), and ‖x − m‖ before a mixing below {format_compact(limit)}. The largest last measurement "
        f"is {format_compact(max(measured))}: {format_percent(max(measured) / limit)} of that."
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


def render_comparison(runs: Sequence[Run], facts: Sequence[RunFacts], labels: Sequence[str]) -> str:
    """Render the table with each run's state, throughput and scores."""
    head = [
        "Run", "State", "Environment", "Greedy", "Sampled", "Of human", "Training return", "Learners", "Seed", "Steps",
        "Time", "Steps/s",
    ]  # fmt: skip
    one_environment = len({run.environment for run in runs}) == 1
    rows = []
    for run, fact, label in zip(runs, facts, labels, strict=True):
        greedy, sampled = fact.scores.get("greedy"), fact.scores.get("sampled")
        rows.append(
            [
                label,
                fact.state,
                run.environment or DASH,
                _format_evaluation(greedy),
                _format_evaluation(sampled),
                format_percent(get_number(greedy or sampled, "humanNormalised")),
                format_score(fact.mean_return),
                str(run.num_learners),
                str(run.spec.get("seed", DASH)),
                format_compact(fact.global_steps),
                format_duration(fact.wall_seconds),
                format_compact(fact.steps_per_second),
            ]
        )
    if one_environment:  # the page header names it
        for row in (head, *rows):
            del row[2]
    if any(fact.verdict for fact in facts):
        verdicts = (f"{it.verdict.label} {it.verdict.detail}" if it.verdict else DASH for it in facts)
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
