"""Assembles the HTML page from header, plots and tables. Strings from a run are escaped with `render.markup`."""

from __future__ import annotations

import itertools
import math
import re
from collections.abc import Iterator, Sequence
from html import escape
from importlib import resources

from gala.display.table import RunSnapshot
from gala.formats.comparison import describe_least_mean
from gala.formats.worker_status import DISCARDED_STEPS, INFO, SUCCESS_RATE
from gala.report.disagreement_bound import compute_disagreement_bound
from gala.report.facts import (
    count_restarts,
    count_simulator_restarts,
    get_comparison,
    get_evaluation_error,
    get_frames_per_step,
    get_info_keys,
    get_latest_scores,
    get_network,
    get_notices,
    get_step_budget,
    get_steps_per_second,
    get_training_mean,
    get_verdict,
)
from gala.report.read import Record, Run, get_integer, get_number
from gala.report.render.canvas import Plot, get_swatch_class, use_report_style
from gala.report.render.formats import (
    format_compact,
    format_count,
    format_deviation,
    format_duration,
    format_percent,
    format_score,
    format_timestamp,
)
from gala.report.render.markup import render_badge, render_figure, render_note, render_swatch, render_tile
from gala.report.run_figures import compare, controller, episodes, learned_model, plots, tables, time_shares, timeline
from gala.report.stamp import render_stamp
from gala.support.plural import format_plural
from gala.support.safe_json import text

CONTENT_SECURITY_POLICY = "default-src 'none'; style-src 'unsafe-inline'; img-src data:"
"""The Content-Security-Policy, with which the browser enforces that the page loads nothing."""

RETURN_CAPTION = "Mean raw return of the recent training episodes"
RETURN_AXES = {"Return against steps": "globalSteps", "Return against wall-clock": "wallSeconds"}


def render_runs(runs: Sequence[Run], snapshots: Sequence[RunSnapshot]) -> str:
    """Return the HTML page about one run, or comparing several."""
    labels = label_runs(runs)
    with use_report_style():
        if len(runs) == 1:
            title = labels[0]
            body = _render_header(runs[0], snapshots[0], labels[0]) + _render_body(runs[0], snapshots[0])
        else:
            title = f"{len(runs)} runs"
            body = _render_comparison(runs, snapshots, labels)
            for i, (run, now, label) in enumerate(zip(runs, snapshots, labels, strict=True)):
                summary = f"<summary>{render_swatch(get_swatch_class(i))}{escape(label)}</summary>"
                body += f'<details class="run">{summary}{_render_header(run, now)}{_render_body(run, now)}</details>'
    return render_document(title, body, render_stamp(runs[0]))


def render_document(title: str, body: str, stamp: str = "") -> str:
    """Wrap the markup `body` in a self-contained page. `stamp` is markup for its head.

    Each SVG's ids get a numbered prefix, so that they are unique within the page.
    """
    numbers = itertools.count()
    body = re.sub(
        r"<svg.*?</svg>",
        lambda svg: re.sub(r'( id="|url\(#|href="#)', rf"\g<1>drawing{next(numbers)}-", svg[0]),
        body,
        flags=re.DOTALL,
    )
    css = resources.files("gala.report").joinpath("page.css").read_text(encoding="utf-8")
    return (
        '<!doctype html>\n<html lang="en">\n<head>\n<meta charset="utf-8">\n'
        f'<meta http-equiv="Content-Security-Policy" content="{CONTENT_SECURITY_POLICY}">\n'
        '<meta name="viewport" content="width=device-width, initial-scale=1">\n'
        '<meta name="color-scheme" content="light dark">\n'
        f"{stamp}<title>{escape(title)} · GALA report</title>\n<style>\n{css}</style>\n</head>\n"
        f"<body>\n<main>\n{body}\n{_GLOSSARY}\n</main>\n</body>\n</html>\n"
    )


def label_runs(runs: Sequence[Run]) -> list[str]:
    """Return the runs' names, adding the directory where names are equal."""
    names = [run.name for run in runs]
    return [run.name if names.count(run.name) == 1 else f"{run.name} ({run.directory})" for run in runs]


def _render_header(run: Run, shown: RunSnapshot, title: str = "") -> str:
    """Return a run's header with its configuration, state and summary tiles. `title` is the page heading, if any."""
    what = [
        run.algorithm,
        run.environment or "unknown environment",
        format_plural(run.num_learners, "learner"),
    ]
    if run.gossips:
        what.append(text(run.spec, "topology", "type") or "Ring")
    elif run.centre is not None:
        what[-1] = f"{run.centre} and {format_plural(run.num_learners - 1, run.role(1))}"
    preset = text(run.spec, "environment", "preset")
    if preset and get_frames_per_step(run):
        what.append(f"{preset} preset")
    when = []
    if not math.isnan(get_number(run.state, "startTime")):
        when.append(f"started {format_timestamp(get_number(run.state, 'startTime'))}")
    newest = (it for one in run.learners for it in (*one.train[-1:], *one.events[-1:], *one.evaluations[-1:]))
    if times := [time for record in newest if not math.isnan(time := get_number(record, "time"))]:
        when.append(f"last record {format_timestamp(max(times))}")
    badge = render_badge(shown.state, is_good=(verdict := get_verdict(run)) is None or verdict.look == "better")
    heading = f'<p class="kicker">GALA report</p><h1>{escape(title)}</h1>' if title else ""
    return (
        f'<header>{heading}<p class="what">{escape(" · ".join(what))}</p>'
        f'<p class="when">{badge}{escape(", ".join(when))}</p>{_render_progress(run)}</header>'
        f'<dl class="tiles">{"".join(_render_tiles(run, shown))}</dl>{"".join(_render_remarks(run))}'
    )


def _render_remarks(run: Run) -> Iterator[str]:
    if (verdict := get_verdict(run)) and verdict.fallback:
        look = "note" if verdict.look == "better" else "warning"
        yield f'<p class="{look}"><b>{escape(verdict.fallback)}</b></p>'
    if error := get_evaluation_error(run):
        yield f'<p class="warning">The final model is saved but has no score: {escape(error)}</p>'
    if network := get_network(run):
        yield render_note(f"Network: {network}")
    if (stride := max((learner.stride for learner in run.learners), default=1)) > 1:
        yield render_note(f"This run is long: its curves, ranges and time shares use one in {stride} train records.")
    yield from (render_note(f"Notice: {notice}") for notice in get_notices(run))


def _render_episode_tiles(run: Run, score: Record) -> Iterator[str]:
    """Yield the success rate and the `info` values: those of the evaluation `score`, or else of training."""
    evaluated = f"{'final' if score.get('final') else 'latest'} evaluation, greedy"
    for name, path in (("Success rate", (SUCCESS_RATE,)), *((key, (INFO, key)) for key in get_info_keys(run))):
        value, detail = get_number(score, *path), evaluated
        if math.isnan(value):
            value, detail = get_training_mean(run, *path), "latest training episodes"
        if not math.isnan(value):
            yield render_tile(name, format_percent(value) if path == (SUCCESS_RATE,) else format_score(value), detail)


def _render_progress(run: Run) -> str:
    if not (budget := get_step_budget(run)):
        return ""
    share = min(run.global_steps / budget, 1.0)
    label = f"{format_percent(share)} of {format_compact(budget)} steps"
    bar = f'<span style="width:{100 * share:.1f}%"></span>'
    return f'<div class="progress" role="img" aria-label="{escape(label)}">{bar}</div>'


def _render_tiles(run: Run, shown: RunSnapshot) -> Iterator[str]:
    scores, budget = get_latest_scores(run), get_step_budget(run)
    if verdict := get_verdict(run):
        yield render_tile(verdict.title, verdict.label, verdict.detail, f"verdict {verdict.look}")
    if get_evaluation_error(run):
        yield render_tile("Final score", "none", "the evaluation failed")
    for mode, score in scores.items():
        name = f"{'Final' if score.get('final') else 'Latest'} score{'' if run.has_trainer else f', {mode}'}"
        about = "by its trainer" if run.has_trainer else _describe_score(score)
        yield render_tile(name, format_score(get_number(score, "meanReturn")), about)
        if failed := get_integer(score, "failedEpisodes"):
            yield render_tile(f"Failed episodes, {mode}", format_count(failed), "retried with other seeds")
    if "meanReturn" in (found := get_comparison(run)):
        yield render_tile(
            "Controller", format_score(get_number(found, "meanReturn")), _describe_score({**found, "final": True})
        )
    if not scores:
        yield render_tile("Training return", format_score(get_number(shown.mean_return)), "the run's recent episodes")
    if (tally := count_simulator_restarts(run)).restarts:
        restarts = format_plural(tally.restarts, "simulator restart")
        yield render_tile("Episodes cut off", f"{tally.share:.1%}", f"in training, by {restarts}")
    yield from _render_episode_tiles(run, scores.get("greedy", {}))
    frames = get_frames_per_step(run)
    detail = [f"of {format_compact(budget)}"] if budget else []
    detail += [f"{format_compact(run.global_steps * frames)} frames"] if frames else []
    if discarded := get_integer(run.card, DISCARDED_STEPS):
        detail.append(f"{format_compact(discarded)} discarded")
    yield render_tile("Steps", format_compact(run.global_steps), " · ".join(detail))
    yield render_tile("Steps per second", format_count(get_steps_per_second(run)), "all learners, in training")
    yield render_tile("Time", format_duration(shown.wall_seconds), "")
    former = sum(learner.rank not in run.ranks for learner in run.learners)
    detail = [format_plural(sum(count_restarts(run, learner) for learner in run.learners), "restart")]
    detail += [f"{former} removed"] if former else []
    recorded = sum(learner.rank in run.ranks and bool(learner.last) for learner in run.learners)
    yield render_tile("Learners with records", f"{recorded} of {run.num_learners}", " · ".join(detail))


def _describe_score(score: Record) -> str:
    deviation, of_human = get_number(score, "stdReturn"), get_number(score, "humanNormalised")
    parts = [format_deviation(deviation, get_number(score, "meanReturn"))] if not math.isnan(deviation) else []
    parts += [format_plural(count, "episode")] if (count := get_integer(score, "episodes")) else []
    parts += filter(None, [describe_least_mean(score)])
    parts += [f"{format_percent(of_human)} of human"] if not math.isnan(of_human) else []
    parts += [f"at {format_compact(get_number(score, 'globalSteps'))}"] if not score.get("final") else []
    return " · ".join(parts)


def _render_body(run: Run, shown: RunSnapshot) -> str:
    drawn = "".join(render_figure(plot) for plot in _draw_plots(run) if plot)
    drawn = drawn or _render_empty(
        "Nothing is recorded yet. The first lines appear seconds after a learner has started."
    )
    return (
        f"{controller.render_controller(run, get_verdict(run))}{episodes.render_episodes(run)}"
        f'<section class="plots">{drawn}</section>'
        f"{tables.render_learners(run, shown)}{time_shares.render_time_shares(run)}"
        f"{tables.render_edges(run)}{tables.render_events(run)}{tables.render_spec(run)}{tables.render_origin(run)}"
    )


def _draw_plots(run: Run) -> Iterator[Plot | None]:
    seed = get_integer(run.spec, "seed")
    one_run = "One run." if seed is None else f"One run, seed {seed}."
    caption = f"{RETURN_CAPTION}. {one_run}"
    yield from (plots.plot_learners(run, title, [plots.RETURN], x, caption) for title, x in RETURN_AXES.items())
    yield plots.plot_evaluations(run)
    yield from plots.plot_episode_values(run)
    yield plots.plot_learners(run, "Throughput", [plots.THROUGHPUT], "wallSeconds", "Steps per second.")
    if run.num_learners > 1:
        if run.gossips:
            yield plots.plot_disagreement(run, compute_disagreement_bound(run))
        yield plots.plot_topology(run)
        yield plots.plot_staleness(run)
    yield from plots.plot_trainer_metrics(run)
    yield plots.plot_learners(
        run, "Losses", [plots.POLICY_LOSS, plots.VALUE_LOSS], "globalSteps",
        "Losses of the last update before each record.",
    )  # fmt: skip
    yield plots.plot_learners(
        run, "Entropy and gradients", [plots.ENTROPY, plots.GRADIENT_NORM], "globalSteps",
        "Lower entropy means less random actions. The gradient norm is measured before clipping.",
    )  # fmt: skip
    yield from plots.plot_ppo(run)
    yield learned_model.plot_errors(run)
    yield learned_model.plot_gain(run)
    yield timeline.plot_timeline(run)


def _render_comparison(runs: Sequence[Run], snapshots: Sequence[RunSnapshot], labels: Sequence[str]) -> str:
    environments = sorted({run.environment for run in runs if run.environment})
    what = " · ".join(environments[:4]) + (" · …" if len(environments) > 4 else "")
    head = f'<header><p class="kicker">GALA report</p><h1>{len(runs)} runs side by side</h1>'
    head += f'<p class="what">{escape(what)}</p></header>'
    if len(environments) > 1:
        head += '<p class="warning">These runs use different environments: their returns cannot be compared.</p>'
    table = tables.render_comparison(runs, snapshots, labels) + tables.render_seed_summary(runs)
    drawn = "".join(render_figure(plot) for plot in _draw_comparison_plots(runs, labels) if plot)
    drawn = drawn or _render_empty("None of these runs has recorded anything yet.")
    return f'{head}<section class="runs">{table}</section><section class="plots">{drawn}</section><h2>Each run</h2>'


def _draw_comparison_plots(runs: Sequence[Run], labels: Sequence[str]) -> Iterator[Plot | None]:
    frames = plots.describe_frames(*runs)
    lines = "Lines: mean over a run's learners, smoothed if long. One seed per run."
    caption = f"{RETURN_CAPTION}. One seed per run. {frames}"
    yield from (compare.plot_quantity(runs, labels, it, plots.RETURN, x, caption) for it, x in RETURN_AXES.items())
    yield compare.plot_evaluations(runs, labels, "greedy")
    yield compare.plot_evaluations(runs, labels, "sampled")
    for name, what in plots.find_trainer_metrics(*runs).items():
        yield compare.plot_quantity(
            runs, labels, name, what, "globalSteps", f"Reported by the trainers' update(). {lines}"
        )
    yield compare.plot_quantity(
        runs, labels, "Throughput", plots.THROUGHPUT, "wallSeconds",
        "Steps per second, summed over a run's active learners.",
    )  # fmt: skip
    yield compare.plot_quantity(
        runs, labels, "Relative disagreement", plots.RELATIVE_DISAGREEMENT, "globalSteps",
        f"Distance of a learner's parameters from its neighbours' messages, relative to their norm. {lines} "
        f"{frames}",
    )  # fmt: skip
    yield compare.plot_quantity(
        runs, labels, "Staleness", plots.STALENESS_UPDATES, "globalSteps",
        "Age in updates of received parameters (gossip), gradients (A3C) or rollouts (IMPALA) when used. "
        f"{lines} {frames}",
    )  # fmt: skip
    yield compare.plot_quantity(
        runs, labels, "Entropy", plots.ENTROPY, "globalSteps",
        f"Lower entropy means less random actions. {lines} {frames}",
    )  # fmt: skip


def _render_empty(message: str) -> str:
    return f'<p class="empty">{escape(message)}</p>'


_GLOSSARY = """<footer><h2>Reading this page</h2><dl>
<dt>Step</dt><dd>one action in one simulator, counted over all learners. In Atari a step is several frames, usually 4.
A custom trainer counts its own steps.</dd>
<dt>Greedy, sampled</dt><dd>scores of episodes in which the policy takes the most likely action, or samples one. A
custom trainer has a single score, listed as greedy.</dd>
<dt>Update</dt><dd>the learning from one rollout of one learner.</dd>
<dt>Mixing</dt><dd>a learner replaces its parameters x by the mean of x and its neighbours' latest messages.</dd>
<dt>Disagreement</dt><dd>‖x − m‖: the distance between a learner's parameters and its neighbours' messages when it
mixes.</dd>
<dt>ε-ball</dt><dd>the ball around the learners' mean within which synchronous gossip keeps them. It shrinks with a
better-connected topology and smaller updates.</dd>
<dt>Of human</dt><dd>(score − random) / (human − random), for the Atari games that have published scores.</dd>
</dl><p class="note">The page "Reading a report" in GALA's manual explains each figure and table.</p></footer>"""
