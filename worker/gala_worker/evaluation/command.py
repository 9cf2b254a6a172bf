"""`gala evaluate`, which evaluates a run's model and prints the scores.

It evaluates the final model or, while the run is unfinished or has been extended, the average of the learners' newest
checkpoints. With --best it evaluates the best intermediate model. A run's controller then plays the same episodes.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import json
import math
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from rich.console import Console
from rich.table import Table

from gala import names, scores
from gala.errors import MAX_SHOWN_VALUE, RunError, UsageError, translate_read_errors
from gala.formats import comparison, simulator_restarts, worker_status
from gala.run_folder.summaries import format_evaluation
from gala.support import safe_json
from gala_worker.evaluation.results.progress import ProgressCallback, throttle
from gala_worker.system.lifecycle.entrypoint import run_command
from gala_worker.system.lifecycle.slow_imports import exit_on_ctrl_c

if TYPE_CHECKING:
    from gala.spec import RunSpec
    from gala_worker.evaluation.evaluators import Evaluator
    from gala_worker.evaluation.results.outcomes import EpisodeId, PlayedEpisode
    from gala_worker.evaluation.results.result import EvaluationResult, Mode
    from gala_worker.evaluation.video import Video

RUNS_DIR = Path(names.RUNS_DIRECTORY)
EPISODES: Final = 10
MAX_ROWS: Final = 100
"""A scene plays more episodes than were asked for. Beyond this many, only their mean is printed."""
PROGRESS_SECONDS: Final = 0.25


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command and return its exit code."""
    options = _parser().parse_args(arguments)
    return run_command(lambda: _evaluate(options))


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m gala_worker.evaluate", description="Evaluate a run's model and print its scores."
    )
    parser.add_argument("run", metavar="RUN", type=Path, help="a run's folder, or its name below runs/")
    parser.add_argument("--episodes", type=_parse_positive, metavar="N", help=f"episodes to run (default: {EPISODES})")
    parser.add_argument("--best", action="store_true", help="evaluate the best intermediate model, not the last one")
    parser.add_argument("--sampled", action="store_true", help="sample actions from the policy (default: greedy)")
    parser.add_argument(
        "--seed", type=_parse_seed, metavar="N", help="seed of the episodes (default: that of the final evaluation)"
    )
    parser.add_argument("--video", type=Path, metavar="FILE", help="record one more episode as .gif or .mp4")
    parser.add_argument("--json", action="store_true", help="print JSON instead of a table")
    return parser


def _parse_positive(text: str) -> int:
    return _parse_int(text, 1, sys.maxsize)


def _parse_seed(text: str) -> int:
    return _parse_int(text, 0, names.MAX_SEED)


def _parse_int(text: str, low: int, high: int) -> int:
    with contextlib.suppress(ValueError):
        if low <= (number := int(text)) <= high:
            return number
    raise argparse.ArgumentTypeError(f"must be a whole number from {low} to {high}, got {text[:MAX_SHOWN_VALUE]!r}")


def _evaluate(options: argparse.Namespace) -> None:
    with exit_on_ctrl_c():
        from gala_worker.environments.creation.registry import with_simulator_seed
        from gala_worker.evaluation import video
        from gala_worker.evaluation.choice import takes_simulator_seed
        from gala_worker.evaluation.evaluators import Player, make_standalone_evaluator, require_policy
        from gala_worker.evaluation.models.loading import (
            enter_code_folder,
            evaluation_seed,
            find_endless_steps,
            load_best,
            load_newest,
            open_plan,
        )
        from gala_worker.evaluation.results.result import EvaluationResult
        from gala_worker.evaluation.scheduling.scheduler import Context
        from gala_worker.evaluation.scheduling.slots import derive_seed
    if options.video is not None:
        video.check_path(options.video)
        options.video = options.video.absolute()  # an environment may change the working directory
    mode: Mode = "sampled" if options.sampled else "greedy"
    run_dir = _find_run_dir(options.run).absolute()
    plan = open_plan(run_dir)
    enter_code_folder()
    for option, is_given in (
        ("--episodes", options.episodes is not None),
        ("--sampled", options.sampled),
        ("--seed", options.seed is not None),
        ("--video", options.video is not None),
    ):
        if is_given:
            require_policy(plan, option)
    episodes = options.episodes or EPISODES
    seed = evaluation_seed(plan) if options.seed is None else options.seed
    creation_seed = None if seed == evaluation_seed(plan) else derive_seed(seed, 0)
    context = Context(on_wait=functools.cache(_print_wait), creation_seed=creation_seed)
    endless_steps = find_endless_steps(run_dir, plan)
    ended: dict[EpisodeId, PlayedEpisode] = {}
    with make_standalone_evaluator(plan.spec, episodes, endless_steps=endless_steps, context=context) as evaluator:
        source = (load_best if options.best else load_newest)(evaluator, run_dir, plan).words
        play = functools.partial(evaluator.evaluate, mode=mode, seed=seed)
        if isinstance(evaluator, Player):
            play = functools.partial(play, on_episode=lambda episode: ended.update({episode.id: episode}))
        try:
            with _show_progress("") as on_progress:
                result = play(on_progress=on_progress)
        except KeyboardInterrupt:
            if ended:
                so_far = EvaluationResult.from_outcomes(plan.spec.environment.id, mode, list(ended.values()))
                sys.stderr.write(f"interrupted; the partial score is: {format_evaluation(so_far.document())}\n")
            raise
        card = safe_json.json_file(run_dir / names.FINAL_DIRECTORY / names.CARD_FILE)
        if (safe_json.count(card, "globalSteps") or 0) >= plan.total_steps:
            result = result.excuse_crashes(
                safe_json.number(card, simulator_restarts.KEY, simulator_restarts.CHANCE_RATE)
            )
        sys.stderr.writelines(f"warning: {problem}\n" for problem in result.describe_problems().values())
        if not math.isfinite(result.mean_return):
            if plan.spec.trainer is not None:
                raise RunError(f"{plan.run_name} has no score: its trainer's evaluate() returned a non-finite number")
            raise RunError(
                f"{plan.run_name} has no score: {result.environment_id} returned a non-finite reward "
                f"in {sum(not math.isfinite(score) for score in result.returns)} of {len(result.returns)} episodes"
            )
        if not options.json:
            _print_scores(plan.run_name, source, result, max(episodes, MAX_ROWS))
        recording, compared = None, {}
        try:
            if plan.spec.environment.controller is not None and plan.spec.trainer is None:
                settings = {"endless_steps": endless_steps, "creation_seed": creation_seed}
                compared[comparison.KEY] = found = _compare(plan.spec, evaluator, result, episodes, seed, settings)
                if not options.json:
                    _print_comparison(found)
            if options.video is not None:
                assert isinstance(evaluator, Player)
                evaluator.close()  # the video makes another simulator, and a licence may allow only one
                takes_seed = takes_simulator_seed(plan.spec.evaluation_environment)
                spec = with_simulator_seed(plan.spec, creation_seed if takes_seed else None)
                recording = video.record_video(evaluator.policy, spec, options.video, mode=mode, seed=seed)
        finally:  # print the scores even if the recording fails
            if options.json:
                sys.stdout.write(
                    json.dumps(_make_json(plan.run_name, source, seed, result, recording) | compared) + "\n"
                )
            elif recording is not None:
                _print_video(recording)


@contextlib.contextmanager
def _show_progress(prefix: str) -> Iterator[ProgressCallback]:
    with Console(stderr=True).status("evaluating") as status:  # shown on terminals only
        yield throttle(PROGRESS_SECONDS, lambda progress: status.update(prefix + progress.description))


def _compare(
    spec: RunSpec, evaluator: Evaluator, result: EvaluationResult, episodes: int, seed: int, settings: dict[str, Any]
) -> dict[str, Any]:
    """Let the controller play the episodes of `result`, in an interpreter whose state the model has not changed."""
    from gala_worker.evaluation.final import controller
    from gala_worker.evaluation.process import EvaluationProcess
    from gala_worker.evaluation.results.outcomes import EvaluationFailed

    evaluator.close()  # a licence may allow only one simulator
    process = EvaluationProcess(controller.make_controller_spec(spec, episodes), **settings)
    try:
        with contextlib.closing(process), _show_progress("controller: ") as on_progress:
            played = process.evaluate(evaluator.read_tensors(), mode="greedy", seed=seed, on_progress=on_progress)
    except EvaluationFailed as error:
        return controller.compare(spec, result, None, f"the controller has no score: {error}")
    return controller.compare(spec, result, played)


def _print_comparison(found: dict[str, Any]) -> None:
    if "meanReturn" in found:
        sys.stdout.write(f"controller {found['id']}: {format_evaluation(found)}\n")
    sys.stdout.write(f"verdict: {comparison.describe(found)}\n")


def _print_wait(awaited: str) -> None:
    if awaited:
        sys.stderr.write(f"{awaited}\n")


def _find_run_dir(run: Path) -> Path:
    with translate_read_errors(run):
        if run.is_dir():
            return run
        if (RUNS_DIR / run).is_dir():
            return RUNS_DIR / run
    raise UsageError(f"there is no run {run}: neither that folder nor {RUNS_DIR / run} exists")


def _make_json(run: str, source: str, seed: int, result: EvaluationResult, recording: Video | None) -> dict[str, Any]:
    document = {"run": run, "environment": result.environment_id, "source": source, "seed": seed, **result.document()}
    if recording is not None:
        score = None if recording.result is None else recording.result.mean_return
        document["video"] = {"path": str(recording.path), "seconds": recording.seconds, "return": score}
    return document


def _print_scores(run: str, source: str, result: EvaluationResult, max_rows: int = MAX_ROWS) -> None:
    console = Console(highlight=False)
    if result.mean_episode_steps is None:  # a custom trainer reports scores without episodes
        several = f", mean of {len(result.returns)}" if len(result.returns) > 1 else ""
        line = f"[bold]{run}[/]: {result.environment_id}, {source}: score {result.mean_return:g}{several}"
        console.print(line, soft_wrap=True)
        return
    console.print(f"[bold]{run}[/]: {result.environment_id}, {source}, {result.mode} actions")
    table = Table("episode", "return", "steps", box=None)
    for column in table.columns:
        column.justify = "right"
    rows = list(zip(result.returns, result.episode_steps, strict=True))
    for number, (score, steps) in enumerate(rows if len(rows) <= max_rows else (), start=1):
        table.add_row(str(number), f"{score:g}", f"{steps:,}")
    table.add_section()
    table.add_row(
        "mean" if len(rows) <= max_rows else f"mean of {len(rows):,}",
        scores.format_score(result.mean_return, result.std_return),
        f"{result.mean_episode_steps:,.0f}",
    )
    console.print(table)
    if (success_rate := result.info_summary.get(worker_status.SUCCESS_RATE)) is not None:
        console.print(f"success rate: {success_rate:.0%}")
    for key, mean in result.info_summary.get(worker_status.INFO, {}).items():
        console.print(f"mean {key}: {math.nan if mean is None else mean:g}", markup=False)
    if result.human_normalised is not None:
        reference = scores.REFERENCE_SCORES[scores.atari_title(result.environment_id) or ""]
        console.print(
            f"human-normalised: {result.human_normalised:.2f} "
            f"(0 = random player, {reference.random:g}; 1 = human, {reference.human:g})"
        )


def _print_video(recording: Video) -> None:
    end = "longer than the video" if recording.result is None else f"return {recording.result.mean_return:g}"
    text = f"recorded: {recording.path}, {recording.seconds:.0f} s, one episode, {end}"
    Console(highlight=False).print(text, markup=False, soft_wrap=True)
