"""Rendering of an experiment as a live table, a plain progress line or a list of runs. No I/O."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from rich.console import Group, RenderableType
from rich.text import Text

from gala.display.table import build_progress_bar, build_table, format_columns, format_duration
from gala.experiment.progress import RunGroup, completed_steps, eta_seconds, group_runs, summarize
from gala.formats.experiment_index import Index, RunEntry
from gala.support.plural import format_plural

MAX_RUNNING: Final = 5
"""The largest number of active runs that are listed individually."""


def build_live_view(index: Index, *, at_once: int, note: str = "", max_rows: int = 1024) -> RenderableType:
    """Return the counts per combination of levels, the active runs and a progress bar, in about `max_rows` rows."""
    table = build_table(f"{index.name}: {format_plural(len(index.runs), 'run')}")
    for factor in _factors(index):
        table.add_column(factor)
    for heading in ("done", "running", "left", "failed", "steps"):
        table.add_column(heading, justify="right")
    rows = group_runs(index)
    running = [entry for entry in index.runs if entry.state == "running"]
    room = max(3, max_rows - min(len(running), MAX_RUNNING))
    hidden = len(rows) - (room - 1) if len(rows) > room else 0
    for group in rows[: len(rows) - hidden]:
        table.add_row(*(str(level) for level in group.levels), *_format_counts(group))
    lines = [Text(f"... and {hidden} more rows", style="dim")] if hidden else []
    lines += [Text(f"{entry.name}: {_format_progress(entry)}", style="green") for entry in running[:MAX_RUNNING]]
    if len(running) > MAX_RUNNING:
        lines.append(Text(f"... and {len(running) - MAX_RUNNING} more running", style="green"))
    whole = summarize(index.runs)
    bar = build_progress_bar(
        whole.share,
        Text(f"{whole.finished} of {whole.size} runs done"),
        Text(f"ETA {format_duration(eta_seconds(index.runs, at_once))}"),
    )
    hint = Text(note, "yellow") if note else Text("Ctrl-C stops; the same command resumes", "dim")
    return Group(table, *lines, bar, hint)


def format_progress_line(index: Index, *, at_once: int) -> str:
    """Return the experiment's progress as one line, for logs and pipes."""
    whole = summarize(index.runs)
    running = [entry for entry in index.runs if entry.state == "running"]
    shown = ", ".join(f"{entry.name} {_share(entry):.0%}" for entry in running[:MAX_RUNNING])
    shown += ", ..." if len(running) > MAX_RUNNING else ""
    return (
        f"{whole.finished} of {whole.size} runs done ({whole.share:.1%} of the steps), "
        f"{whole.running} running{f' ({shown})' if shown else ''}, {whole.left} left, {whole.failed} failed, "
        f"ETA {format_duration(eta_seconds(index.runs, at_once))}"
    )


def format_listing(index: Index) -> str:
    """Return the matrix as text, with one line per run and a summary."""
    rows: list[tuple[str, ...]] = [("RUN", *(factor.upper() for factor in index.factors), "STATE", "STEPS", "OF")]
    rows += [
        (
            entry.name,
            *(str(entry.factors[factor]) for factor in index.factors),
            entry.state,
            f"{min(entry.steps, entry.total_steps):,}",  # not `completed_steps`: stopAtReturn can end a run early
            f"{entry.total_steps:,}",
        )
        for entry in index.runs
    ]
    lines = format_columns(rows)
    whole = summarize(index.runs)
    total = sum(entry.total_steps for entry in index.runs)
    lines.append(
        f"{format_plural(whole.size, 'run')}, {total:,} steps in total: {whole.finished} done, "
        f"{whole.running} running, {whole.left} left, {whole.failed} failed; figures: {', '.join(index.figures)}"
    )
    if others := [entry for entry in index.runs if entry.state == "waiting" and entry.reason]:
        lines.append(
            f"{len(others)} of them exist with another definition and start over only with --force: "
            f"{others[0].name} has {others[0].reason}{' ...' if len(others) > 1 else ''}"
        )
    return "\n".join(lines) + "\n"


def _factors(index: Index) -> list[str]:
    return [factor for factor in index.factors if factor != "seed"]


def _format_counts(group: RunGroup) -> Sequence[RenderableType]:
    return (
        Text(str(group.finished), style="bold green" if group.finished == group.size else ""),
        Text(str(group.running), style="green" if group.running else "dim"),
        Text(str(group.left), style="" if group.left else "dim"),
        Text(str(group.failed), style="bold red" if group.failed else "dim"),
        f"{group.share:.0%}",
    )


def _format_progress(entry: RunEntry) -> str:
    steps = f"{completed_steps(entry):,} of {entry.total_steps:,} steps"
    return f"{steps} ({_share(entry):.1%}) in {format_duration(entry.wall_seconds)}"


def _share(entry: RunEntry) -> float:
    return completed_steps(entry) / entry.total_steps
