"""`gala evaluate`, which evaluates a run's model and prints the scores.

It evaluates the final model or, while the run is unfinished or has been extended, the average of the learners' newest
checkpoints. With --best it evaluates the best intermediate model. A run's controller plays the same episodes.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import json
import math
import os
import secrets
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from rich.console import Console
from rich.table import Table

from gala import names, scores
from gala.errors import MAX_SHOWN_VALUE, CheckpointError, RunError, UsageError, translate_read_errors
from gala.formats import comparison, simulator_restarts, worker_status
from gala.run_folder.summaries import describe_judgement, format_evaluation
from gala.spec.evaluation import FINAL_EPISODES
from gala.support import safe_json
from gala_worker.evaluation.final.verdict import bound_score
from gala_worker.evaluation.results.progress import throttle
from gala_worker.evaluation.settings import apply_settings
from gala_worker.system.lifecycle.entrypoint import run_command
from gala_worker.system.lifecycle.slow_imports import exit_on_ctrl_c

if TYPE_CHECKING:
    from gala.plan import RunPlan
    from gala.spec import RunSpec
    from gala_worker.evaluation.evaluators import Evaluator
    from gala_worker.evaluation.results.result import EvaluationResult, Mode, Results
    from gala_worker.evaluation.video import Video

RUNS_DIR = Path(names.RUNS_DIRECTORY)
MAX_ROWS: Final = 100
"""A scene plays more episodes than were asked for. Beyond this many, only their mean is printed."""
PROGRESS_SECONDS: Final = 0.25
NEW_SEEDS: Final = 10**9


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command and return its exit code."""
    options = _parser().parse_args(arguments)
    return run_command(lambda: _evaluate(options))


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m gala_worker.evaluate", description="Evaluate a run's model and print its scores."
    )
    positive, seed = functools.partial(_parse_int, 1, sys.maxsize), functools.partial(_parse_int, 0, names.MAX_SEED)
    parser.add_argument("run", metavar="RUN", type=Path, help="a run's folder, or its name below runs/")
    parser.add_argument("--episodes", type=positive, metavar="N", help="episodes to run (default: the run's)")
    parser.add_argument("--best", action="store_true", help="evaluate the best intermediate model, not the last one")
    parser.add_argument("--trained", action="store_true", help="use the trained correction in any case")
    parser.add_argument("--sampled", action="store_true", help="sample actions from the policy (default: greedy)")
    seeds = parser.add_mutually_exclusive_group()
    seeds.add_argument("--seed", type=seed, metavar="N", help="seed of the episodes (default: a new one)")
    seeds.add_argument("--replay", action="store_true", help="use the seed of the final evaluation")
    parser.add_argument("--set", action="append", default=[], metavar="PATH=VALUE", help="change kwargs or limits")
    parser.add_argument("--fail-if-worse", action="store_true", help="exit with 1 where failIfWorse fails a run")
    parser.add_argument("--video", type=Path, metavar="FILE", help="record one more episode as .gif or .mp4")
    parser.add_argument("--json", action="store_true", help="print JSON instead of a table")
    return parser


def _parse_int(low: int, high: int, text: str) -> int:
    with contextlib.suppress(ValueError):
        if low <= (number := int(text)) <= high:
            return number
    raise argparse.ArgumentTypeError(f"must be a whole number from {low} to {high}, got {text[:MAX_SHOWN_VALUE]!r}")


def _evaluate(options: argparse.Namespace) -> None:
    with exit_on_ctrl_c():
        from gala_worker.environments.check import check_controller
        from gala_worker.environments.creation.registry import with_simulator_seed
        from gala_worker.evaluation import video
        from gala_worker.evaluation.evaluators import Player, make_standalone_evaluator
        from gala_worker.evaluation.final.controller import compare
        from gala_worker.evaluation.models import loading
        from gala_worker.evaluation.scheduling.choice import takes_simulator_seed
        from gala_worker.evaluation.scheduling.scheduler import EvaluationContext
        from gala_worker.evaluation.scheduling.slots import derive_seed
    if options.video is not None:
        video.check_path(options.video)
        options.video = options.video.absolute()  # an environment may change the working directory
    mode: Mode = "sampled" if options.sampled else "greedy"
    run_dir = _find_run_dir(options.run).absolute()
    plan = _apply_options(stored := loading.open_plan(run_dir), options)
    loading.enter_code_folder()
    spec, final_seed = plan.spec, loading.evaluation_seed(plan)
    card = safe_json.json_file(run_dir / names.FINAL_DIRECTORY / names.CARD_FILE)
    played = safe_json.count(card, "evaluation", "greedy", "episodes") if mode == "greedy" else None
    usual = max((each for each in FINAL_EPISODES if each <= (played or 0)), default=spec.evaluation.usual_episodes)
    episodes, seed = options.episodes or spec.evaluation.episodes or usual, options.seed
    if seed is None:
        seed = final_seed if options.replay or spec.trainer else secrets.randbelow(NEW_SEEDS)
    creation_seed = None if seed == final_seed else derive_seed(seed, 0)
    context = EvaluationContext(on_wait=functools.cache(_print_wait), creation_seed=creation_seed)
    endless_steps = loading.find_endless_steps(run_dir, plan)
    printed: dict[str, Any] = {}
    with _print_only_json(printed) if options.json else contextlib.nullcontext(), contextlib.ExitStack() as stack:
        # In harder conditions a sound controller may saturate at every step, so it must fail in the run's own too.
        refusal = spec.trainer is None and check_controller(spec) and check_controller(stored.spec)
        evaluator = make_standalone_evaluator(spec, episodes, endless_steps=endless_steps, context=context)
        stack.enter_context(evaluator)
        try:
            load = loading.load_best if options.best else loading.load_newest
            source = load(evaluator, run_dir, plan, trained=options.trained)
        except CheckpointError as error:
            if spec.evaluation_environment.kwargs == stored.spec.evaluation_environment.kwargs:
                raise
            raise UsageError(f"--set: the kwargs must give the same spaces as in the training: {error}") from error
        results = _play(evaluator, spec, mode, seed)
        result, training = _check_score(results["model"], card, plan), safe_json.mapping(card, comparison.TRAINING)
        judged = (
            compare(spec, result, results.get("controller"), refusal or "", training) if spec.trainer is None else {}
        )
        printed |= {"run": plan.run_name, "environment": result.environment_id, "source": source.words, "seed": seed}
        printed |= {"settings": options.set} | result.document(by_episode=True) | judged
        printed |= bound_score(training, result.returns)
        if standing := source.standing:
            printed |= {"isController": standing.guard.blocks_all, "warnings": standing.warnings}
            sys.stderr.writelines(f"warning: {each}\n" for each in standing.warnings)
        if not options.json:
            _print_scores(plan.run_name, source.words, result, max(episodes, MAX_ROWS))
            repeat = [("seed", f"--seed {seed} plays these episodes again")] if spec.trainer is None else []
            lines = [*(("setting", each) for each in options.set), *repeat, *describe_judgement(judged)]
            lines += [("mean return", words)] if (words := comparison.describe_least_mean(printed)) else []
            lines += [("model", standing.words)] if standing and not standing.guard.blocks_all else []
            sys.stdout.writelines(f"{label}: {words}\n" for label, words in lines)
        if options.video is not None:
            assert isinstance(evaluator, Player)
            evaluator.close()  # the video makes another simulator, and a licence may allow only one
            takes_seed = takes_simulator_seed(spec.evaluation_environment)
            filmed = with_simulator_seed(spec, creation_seed if takes_seed else None)
            made = video.record_video(evaluator.policy, filmed, options.video, mode=mode, seed=seed)
            score = made.result and made.result.mean_return
            printed["video"] = {"path": str(made.path), "seconds": made.seconds, "return": score}
            if not options.json:
                _print_video(made)
    if (least := spec.evaluation.min_return) is not None and result.mean_return < least:
        raise RunError(f"spec.evaluation.minReturn: the mean return is {result.mean_return:g}, below {least:g}")
    if unmet := spec.evaluation.describe_unmet(judged):
        raise RunError(f"spec.{unmet}")


def _apply_options(plan: RunPlan, options: argparse.Namespace) -> RunPlan:
    """Return the plan with the settings of the command line. Raises: UsageError if one would have no effect."""
    from gala_worker.evaluation.evaluators import require_policy

    for name in ("episodes", "sampled", "seed", "video", "fail_if_worse"):
        if getattr(options, name) is not None and getattr(options, name) is not False:
            require_policy(plan, f"--{name.replace('_', '-')}")
    if options.episodes and any(each.strip().startswith("spec.evaluation.episodes") for each in options.set):
        raise UsageError("--episodes: spec.evaluation.episodes is set too; give only one of them")
    return apply_settings(plan, options.set + ["spec.evaluation.failIfWorse=true"] * options.fail_if_worse)


def _play(evaluator: Evaluator, spec: RunSpec, mode: Mode, seed: int) -> Results:
    """Return the results of the model and of its controller, if any. After Ctrl-C, print the model's so far."""
    from gala_worker.evaluation.final.pairing import OnEpisode, play_episodes
    from gala_worker.evaluation.match import MatchListener
    from gala_worker.evaluation.results.result import EndedEpisodes
    from gala_worker.evaluation.scheduling.episode_list import PlayRequest

    so_far, is_paired = EndedEpisodes(spec.environment.id, mode), bool(spec.environment.controller) and not spec.trainer
    with Console(stderr=True).status("evaluating") as status:  # shown on terminals only
        show = throttle(PROGRESS_SECONDS, lambda progress: status.update(progress.description))

        def play(request: PlayRequest, on_episode: OnEpisode) -> Results:
            return evaluator.play(request, MatchListener(None, show, on_episode))

        try:
            return play_episodes(play, evaluator.restart, evaluator.layout, mode, seed, so_far.add, is_paired=is_paired)
        except KeyboardInterrupt:
            if model := so_far.summarise().get("model"):
                sys.stderr.write(f"interrupted; the partial score is: {format_evaluation(model.document())}\n")
            raise


def _check_score(result: EvaluationResult, card: Mapping[str, Any], plan: RunPlan) -> EvaluationResult:
    """Print the result's problems, and return it without the crashes that the training excuses. Raises: RunError."""
    if (safe_json.count(card, "globalSteps") or 0) >= plan.total_steps:
        result = result.excuse_crashes(safe_json.number(card, simulator_restarts.KEY, simulator_restarts.CHANCE_RATE))
    sys.stderr.writelines(f"warning: {problem}\n" for problem in result.describe_problems().values())
    if math.isfinite(result.mean_return):
        return result
    if plan.spec.trainer is not None:
        raise RunError(f"{plan.run_name} has no score: its trainer's evaluate() returned a non-finite number")
    raise RunError(
        f"{plan.run_name} has no score: {result.environment_id} returned a non-finite reward "
        f"in {sum(not math.isfinite(score) for score in result.returns)} of {len(result.returns)} episodes"
    )


@contextlib.contextmanager
def _print_only_json(document: dict[str, Any]) -> Iterator[None]:
    """Send what simulators print to stderr. Then print the document unless it is empty, even after an error."""
    stdout = os.dup(1)
    os.dup2(2, 1)
    try:
        with contextlib.redirect_stdout(sys.stderr):
            yield
    finally:
        os.dup2(stdout, 1)
        os.close(stdout)
        sys.stdout.write(json.dumps(document) + "\n" if document else "")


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
