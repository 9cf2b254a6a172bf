"""The section of a run's report that shows where the learners' time goes, and names the bottleneck."""

from __future__ import annotations

import math
from html import escape
from typing import Final

from gala.display.bottleneck import find_bottleneck
from gala.formats.worker_status import TimeShares
from gala.report.facts import average_usage
from gala.report.read import Run
from gala.report.render.formats import format_percent
from gala.report.render.markup import render_note, render_swatch

_NOTE: Final = (
    "Shares of the learner thread's wall time, as means over the run. Gossip includes waiting for other ranks; other "
    "is checkpoints and metrics."
)
_GPU_NOTE: Final = " GPU utilisation: the share of time in which any process ran a kernel on the learner's GPU."


def render_time_shares(run: Run) -> str:
    """Render the bottleneck and each learner's time shares; "" if no record has any."""
    usage = {learner.rank: mean for learner in run.learners if (mean := average_usage(learner))}
    bottleneck = find_bottleneck(usage.values(), run.spec)
    if bottleneck is None:
        return ""
    has_gpu = bottleneck.gpu_utilization is not None
    head = '<th scope="col">Rank</th><th scope="col">Time</th>'
    for i, name in enumerate(TimeShares._fields):
        head += f'<th scope="col">{render_swatch(f"series-{i}")}{name.capitalize()}</th>'
    head += '<th scope="col">Other</th>' + ('<th scope="col">GPU utilisation</th>' if has_gpu else "")
    rows = [_render_row("All", bottleneck.shares, bottleneck.gpu_utilization, has_gpu)] if len(usage) > 1 else []
    for rank, mean in usage.items():
        label = f"{rank} ({run.role(rank)})" if run.centre else str(rank)
        rows.append(_render_row(label, mean.time_shares, mean.gpu_utilization, has_gpu))
    return (
        f'<section><h3>Where the time goes</h3><p class="bottleneck"><b>Bottleneck:</b> {escape(str(bottleneck))}.</p>'
        f'<div class="table shares"><table><thead><tr>{head}</tr></thead><tbody>{"".join(rows)}</tbody></table></div>'
        f"{render_note(_NOTE + (_GPU_NOTE if has_gpu else ''))}</section>"
    )


def _render_row(label: str, shares: TimeShares, gpu: float | None, has_gpu: bool) -> str:
    bar = "".join(
        f'<span class="series-{i}" style="width:{100 * share:.1f}%"></span>' for i, share in enumerate(shares)
    )
    values = [*shares, max(0.0, 1 - sum(shares)), *([math.nan if gpu is None else gpu] if has_gpu else [])]
    cells = "".join(f"<td>{format_percent(value)}</td>" for value in values)
    return (
        f'<tr><th scope="row">{escape(label)}</th><td><div class="bar" aria-hidden="true">{bar}</div></td>{cells}</tr>'
    )
