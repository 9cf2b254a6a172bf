"""Print the results of paper_pong.py and paper_minatar.py, from the committed rows.

    python benchmarks/paper/paper_tables.py [--write]

`--write` also replaces them in benchmarks/results/paper.md and docs/results.md, and draws the figures.
"""

from __future__ import annotations

import argparse
import itertools
import math
import operator
import re
import statistics
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

import matplotlib
import paper_minatar as minatar
import paper_pong as pong
from matplotlib.figure import Figure
from paper_runs import RESULTS, ROOT, Row, read_rows, select
from pong_tables import CONTENDERS, format_estimate, format_median, format_table, format_word
from pong_verdicts import Measurement, Verdict, compare, judge_above, judge_below, subtract_shares

from gala.studies.analysis.statistics import estimate_proportion

PAGES: Final = RESULTS.with_suffix(".md"), ROOT / "docs/results.md"
COLOURS: Final = {"a2c": "#5f646d", "paper": "#d9730d", "defaults": "#2f5fd0"}


def select_pong(rows: Sequence[Row], contender: str) -> list[Row]:
    """Return a contender's counted runs on Pong."""
    return select(rows, pong.GAME, contender, pong.SIMULATORS, pong.SEEDS)


def judge_pong(rows: Sequence[Row]) -> Iterator[Verdict]:
    """Yield the verdicts on the costs to the threshold. The step at which blind runs stop was chosen afterwards."""

    def measure_cost(contender: str, field: str) -> list[Measurement]:
        runs = select_pong(rows, contender)
        return [Measurement(value := getattr(row, field), value if row.has_reached else math.inf) for row in runs]

    for field, cost in (("steps", "fewer steps"), ("cpu_seconds", "less CPU time")):
        one, other = measure_cost("paper", field), measure_cost("a2c", field)
        estimate, runs = compare(one, other, operator.truediv), min(len(one), len(other))
        verdict = judge_below(f"The paper's rule needs {cost} than A2C", "paper", estimate, runs, 1)
        yield verdict._replace(is_exploratory=True)


def list_counted_outcomes(rows: Sequence[Row], game: str, contender: str, size: int) -> list[bool]:
    """Return whether each counted run of one point on MinAtar has converged."""
    threshold = minatar.fix_threshold(rows, game)
    runs = select(rows, game, contender, size, minatar.SEEDS)
    return [] if threshold is None else minatar.list_outcomes(runs, threshold)


def judge_minatar(rows: Sequence[Row], game: str, large: int) -> Iterator[Verdict]:
    """Yield the verdicts on one game's shares of convergent runs."""
    small = minatar.SMALL
    contests = {
        f"A2C converges more often with {small} simulators than with {large:,}": (("a2c", small), ("a2c", large))
    }
    for size in (large, small):
        for ours, theirs in (("paper", "a2c"), ("defaults", "a2c"), ("defaults", "paper")):
            claim = f"With {size:,}, more runs converge by {CONTENDERS[ours]} than by {CONTENDERS[theirs]}"
            contests[claim] = (ours, size), (theirs, size)
    for claim, points in contests.items():
        one, other = (list_counted_outcomes(rows, game, *point) for point in points)
        yield judge_above(claim, points[0][0], subtract_shares(one, other), min(len(one), len(other)), 0)


def format_verdicts(verdicts: Iterator[Verdict], quantity: str) -> str:
    """Return a table with a line for each verdict."""
    return format_table(["claim", f"verdict: {quantity}"], [[each.claim, format_estimate(each)] for each in verdicts])


def format_title(game: str) -> str:
    """Return a game's name as a title."""
    return game.replace("_", " ").title()


def count_hours(rows: Sequence[Row]) -> str:
    """Return the CPU time that runs have spent."""
    return f"{sum(row.spent_seconds for row in rows) / 3600:.1f} CPU hours"


def describe_pong(rows: Sequence[Row]) -> Iterator[str]:
    """Yield the paragraphs of the results on Pong."""
    if (design := pong.fix_design(rows)) is None:
        yield "**The pilot has not ended, so there is no threshold, no counted run and no verdict.**"
        return
    counted = [row for row in rows if row.seed in pong.SEEDS]
    yield (
        f"The pilot fixes a threshold of **{design.threshold}** within **{design.total_steps:,} steps**."
        f" {len(counted)} of {len(pong.CONTENDERS) * len(pong.SEEDS)} runs are made, in {count_hours(counted)}."
    )
    if counted:
        yield format_verdicts(judge_pong(rows), "ratio to A2C")
        body = [
            [
                CONTENDERS[contender],
                f"{sum(row.has_reached for row in runs)} of {len(runs)}",
                str(sum(row.blind_steps is not None for row in runs)),
                format_median(runs, "steps", 1000),
                format_median(runs, "cpu_seconds", 60),
            ]
            for contender in pong.CONTENDERS
            if (runs := select_pong(rows, contender))
        ]
        yield format_table(["contender", "converged", "stopped as blind", "thousand steps", "CPU minutes"], body)
    yield "![Return against steps in each run on Pong](paper/pong.svg)"


def format_points(rows: Sequence[Row], game: str) -> str:
    """Return a table with a line for each point of a game that has runs, the search first."""
    threshold, body = minatar.fix_threshold(rows, game), []
    groups = [("A2C, in the search", "a2c", minatar.SEARCH_SEEDS)]
    groups += [(CONTENDERS[contender], contender, minatar.SEEDS) for contender in minatar.CONTENDERS]
    for name, contender, seeds in groups:
        for size in minatar.SIZES:
            if runs := select(rows, game, contender, size, seeds):
                share = "" if threshold is None else f"{sum(minatar.list_outcomes(runs, threshold))} of {len(runs)}"
                scores = sorted(row.score for row in runs if row.score is not None)
                cell = [f"{statistics.median(scores):.1f} ({scores[0]:.1f} to {scores[-1]:.1f})"] if scores else []
                cell += [f"{lacking} without a score"] if (lacking := len(runs) - len(scores)) else []
                body.append([name, f"{size:,}", str(len(runs)), share, "; ".join(cell)])
    return format_table(["contender", "simulators", "runs", "converged", "median score (range)"], body)


def describe_minatar(rows: Sequence[Row]) -> Iterator[str]:
    """Yield the paragraphs of the results on MinAtar."""
    counted = [row for row in rows if row.seed in minatar.SEEDS]
    yield f"Runs made, in {count_hours(rows)}: {len(rows) - len(counted)} of the search, and {len(counted)} that count."
    for game in minatar.GAMES:
        title = f"**{format_title(game)}.**"
        threshold, large = minatar.fix_threshold(rows, game), minatar.fix_large_size(rows, game)
        if large:
            yield f"{title} The search fixes a threshold of **{threshold:g}** and a large size of **{large:,}**."
            if any(row.game == game for row in counted):
                yield format_verdicts(judge_minatar(rows, game, large), "difference of the shares")
        elif len(select(rows, game, "a2c", minatar.SIZES[-1], minatar.SEARCH_SEEDS)) == len(minatar.SEARCH_SEEDS):
            yield f"{title} At no size did {minatar.MIN_FAILURES} runs of A2C fail, so the claim cannot be tested."
        else:
            yield f"{title} The search has not ended, so there is no verdict."
        if any(row.game == game for row in rows):
            yield format_points(rows, game)
    if counted:
        yield "![The share of convergent runs at both sizes, with 95 % Wilson intervals](paper/minatar.svg)"


def summarise(pong_rows: Sequence[Row], minatar_rows: Sequence[Row]) -> Iterator[str]:
    """Yield the table of the main verdicts: on the steps, and on convergence at the large size."""
    verdicts = [(pong.GAME, next(judge_pong(pong_rows)))]
    for game in minatar.GAMES:
        if large := minatar.fix_large_size(minatar_rows, game):
            verdicts += [(game, each) for each in itertools.islice(judge_minatar(minatar_rows, game, large), 4)]
    body = [[format_title(game), each.claim, format_word(each)] for game, each in verdicts]
    yield format_table(["game", "claim", "verdict"], body)


def draw_pong(rows: Sequence[Row]) -> Figure:
    """Draw every run's return against its steps."""
    figure = Figure(figsize=(7, 4), layout="constrained")
    axes = figure.subplots()
    lines = {}
    for row in rows:
        is_counted = row.seed in pong.SEEDS
        steps, returns = [at / 1e6 for at, _ in row.curve], [mean for _, mean in row.curve]
        (line,) = axes.plot(steps, returns, "-" if is_counted else ":", color=COLOURS[row.contender], linewidth=1.2)
        lines[CONTENDERS[row.contender] if is_counted else "the pilot"] = line
        if row.blind_steps is not None:
            (lines["stopped as blind"],) = axes.plot(steps[-1:], returns[-1:], "x", color="black", zorder=3)
        elif row.has_reached and row.threshold is not None:  # the curve has too few points to show the crossing
            (lines["converged"],) = axes.plot([row.steps / 1e6], [row.threshold], "o", color="black", markersize=4)
    if design := pong.fix_design(rows):
        lines["the threshold"] = axes.axhline(design.threshold, color="black", linewidth=0.6)
    axes.set(xlabel="million steps, all learners together", ylabel="mean return of the last 16 episodes")
    axes.legend(lines.values(), lines.keys(), frameon=False)
    return figure


def draw_minatar(rows: Sequence[Row]) -> Figure:
    """Draw each game's shares of convergent runs, with their intervals."""
    figure = Figure(figsize=(7, 3.5), layout="constrained")
    bars = {}
    for axes, game in zip(figure.subplots(1, len(minatar.GAMES), sharey=True), minatar.GAMES, strict=True):
        sizes = list(filter(None, (minatar.SMALL, minatar.fix_large_size(rows, game))))
        for index, contender in enumerate(minatar.CONTENDERS):
            for place, size in enumerate(sizes):
                if outcomes := list_counted_outcomes(rows, game, contender, size):
                    share, low, high = (100 * each for each in estimate_proportion(sum(outcomes), len(outcomes)))
                    errors = [[max(0, share - low)], [max(0, high - share)]]
                    bars[CONTENDERS[contender]] = axes.errorbar(
                        place + 0.15 * (index - 1), share, errors, fmt="o", capsize=3, color=COLOURS[contender]
                    )
        axes.set_xticks(range(len(sizes)), map(str, sizes))
        axes.set(title=format_title(game), xlabel="simulators", xlim=(-0.5, 1.5), ylim=(-4, 104))
    figure.supylabel("convergent runs, %", fontsize="medium")
    figure.legend(bars.values(), bars.keys(), loc="outside upper center", ncols=3, frameon=False)
    return figure


def fill_page(text: str, pong_rows: Sequence[Row], minatar_rows: Sequence[Row]) -> str:
    """Return a page with the results of these rows between its markers."""
    parts = {
        "pong": describe_pong(pong_rows),
        "minatar": describe_minatar(minatar_rows),
        "summary": summarise(pong_rows, minatar_rows),
    }
    marked = re.compile(r"(<!-- paper_tables.py (\w+) -->).*?(<!-- end -->)", re.DOTALL)
    return marked.sub(lambda found: "\n\n".join([found[1], *parts[found[2]], found[3]]), text)


def write_figures(folder: Path, pong_rows: Sequence[Row], minatar_rows: Sequence[Row]) -> None:
    """Write the figures that have data."""
    with matplotlib.rc_context({"svg.fonttype": "none", "svg.hashsalt": "gala"}):
        if pong_rows:
            draw_pong(pong_rows).savefig(folder / "pong.svg", metadata={"Date": None})
        if any(row.seed in minatar.SEEDS for row in minatar_rows):
            draw_minatar(minatar_rows).savefig(folder / "minatar.svg", metadata={"Date": None})


def main() -> None:
    """Print the results."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--write", action="store_true")
    options = parser.parse_args()
    rows = read_rows(pong.ROWS), read_rows(minatar.ROWS)
    print("Pong", *describe_pong(rows[0]), "MinAtar", *describe_minatar(rows[1]), sep="\n\n")
    if options.write:
        for page in PAGES:
            page.write_text(fill_page(page.read_text(), *rows))
        write_figures(RESULTS, *rows)


if __name__ == "__main__":
    main()
