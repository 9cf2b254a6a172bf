"""The report and the printed summary of a run's folder, with the commands to try next."""

from __future__ import annotations

import contextlib
import importlib.util
import os
import shlex
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

from gala import names, scores
from gala.algorithms import ALGORITHMS
from gala.display.table import format_duration
from gala.errors import NEW_RUN, describe_installation
from gala.formats import comparison, host_records, limits, model_card, worker_status
from gala.formats.ring_split import name_learners
from gala.formats.simulator_restarts import RestartTally
from gala.run_folder.rundir import RunDirectory, read_last_train_record
from gala.spec import Evaluation, GalaRun, add_name_suffix
from gala.spec.evaluation import MAX_EPISODES
from gala.storage import run_uri
from gala.support.arguments import is_python
from gala.support.cores import available_cores
from gala.support.safe_json import array, count, items, json_file, mapping, number, text

MIN_SKIPS_FOR_WARNING = 20
"""The skipped exchanges needed to report a learner that never mixed. With fewer, it may have started near the end."""


def import_report() -> None:
    """Import what `write_report` needs, which takes as long as drawing a short run. That function reports errors."""
    with contextlib.suppress(Exception):
        importlib.import_module("gala.report.page")


def write_report(directory: Path) -> tuple[Path | None, str]:
    """Write report.html. Return its path, or None and the reason: a failed report must not fail the run."""
    if importlib.util.find_spec("matplotlib") is None:
        return (
            None,
            f"needs the [report] extra; {describe_installation('report')}; then gala report {format_path(directory)}",
        )
    try:
        from gala import report

        return report.write([directory], directory / names.REPORT_FILE), ""
    except Exception as error:
        resume_command = f"gala report {format_path(directory)} tries again"
        return None, f"could not be written ({type(error).__name__}: {error}); {resume_command}"


def format_summary(
    directory: RunDirectory,
    run: GalaRun,
    source: Path | None,
    wall_seconds: float,
    report: tuple[Path | None, str],
    next_steps: bool = True,
) -> list[str]:
    """Return the lines that are printed after a successful run.

    Args:
        source: the document's path as the user gave it; None if it does not fully define the run.
        next_steps: end with commands to try next.
    """
    return [
        *format_outcome(directory, wall_seconds),
        _format_report(*report),
        *([f"  {'stored':<15} {run_uri(run.spec.storage.uri, run.metadata.name)}"] if run.spec.storage else []),
        *_format_hosts(directory),
        *_format_skipped(directory, run.spec.learners),
        *_format_unmixed(directory, run),
        *(_format_next_steps(directory, run, source) if next_steps else []),
    ]


def format_outcome(directory: RunDirectory, wall_seconds: float) -> list[str]:
    """Return the first lines of `format_summary`, which need no report: the steps, the scores and the models."""
    steps = count(json_file(directory.card_file), "globalSteps") or 0
    reached = f"{directory.path.name} has reached {steps:,} steps in {format_duration(wall_seconds)}."
    return [reached, *format_models(directory)]


def _format_next_steps(directory: RunDirectory, run: GalaRun, source: Path | None) -> list[str]:
    name = add_name_suffix(directory.path.name, "more")
    path, more = (shlex.quote(format_path(each)) for each in (directory.path, directory.path.with_name(name)))
    if run.spec.environment.corrected and run.spec.trainer is None:
        return ["Next:", *_advise_on_correction(directory, run, path)]
    learners = min(2 * run.spec.learners, available_cores(), names.MAX_LEARNERS)
    if learners > run.spec.learners:
        options, change = ["--learners", str(learners)], f"{learners} learners"
    else:
        options, change = ["--set", f"spec.seed={(run.spec.seed + 1) % (names.MAX_SEED + 1)}"], "another seed"
        source = None  # the stored document also has the --learners of this run
    return [
        "Next:",
        *suggest_evaluation(directory, run.spec.environment.id, has_trainer=run.spec.trainer is not None),
        f"  {build_run_command(directory, '--name', name, *options, source=source)}",
        f"      train again with {change}, keeping this run",
        f"  gala report {path} {more}",
        "      compare both runs on one page",
        f"  tensorboard --logdir {path}",
        "      browse every learner's metrics",
    ]


def _advise_on_correction(directory: RunDirectory, run: GalaRun, path: str) -> list[str]:
    found = mapping(json_file(directory.card_file), comparison.KEY)
    episodes, verdict = count(found, "pairedEpisodes") or 0, comparison.get_verdict(found)
    steps = {f"gala evaluate {path} --trained": "play the comparison again, after you have mended its cause"}
    if verdict == comparison.BETTER:
        steps = {
            f"gala evaluate {path}": "compare again; --set spec.evaluation.kwargs.NAME=VALUE changes the plant",
            f"gala export {path} model.onnx": "write the correction for use without GALA",
        }
    elif verdict != comparison.INCOMPLETE:
        longer = build_run_command(directory, "--set", f"spec.totalSteps={2 * run.spec.total_steps}")
        steps = {longer: "train on for as long again, and compare anew"}
        if verdict == comparison.UNDECIDED and (number(found, "difference") or 0) > 0 and 10 * episodes <= MAX_EPISODES:
            more = build_run_command(directory, "--set", f"spec.evaluation.episodes={10 * episodes}")
            steps = {more: "decide on more episodes, without further training", **steps}
    return [line for command, words in steps.items() for line in (f"  {command}", f"      {words}")]


def suggest_evaluation(directory: RunDirectory, environment_id: str, *, has_trainer: bool) -> list[str]:
    """Return a `gala evaluate` command that suits the run and a line that explains it; nothing if none does."""
    path = shlex.quote(format_path(directory.path))
    if has_trainer:
        has_best = (directory.path / names.BEST_DIRECTORY / names.MODEL_FILE).exists()
        return [f"  gala evaluate {path} --best", "      score the best intermediate model"] if has_best else []
    if ":" in environment_id:  # a custom environment may not support rendering
        return [f"  gala evaluate {path} --episodes 100", "      score the final policy in more episodes"]
    video = shlex.quote(format_path(directory.path / "video.gif"))  # the dashboard shows it from there
    return [f"  gala evaluate {path} --video {video}", "      watch the final policy play"]


def build_run_command(directory: RunDirectory, *options: str, source: Path | None = None) -> str:
    """Return a `gala run` command with the same output folder, for `source` or else the run's stored document."""
    folder = format_path(directory.path.parent)
    document = format_path(directory.spec_file) if source is None else os.fspath(source)
    where = [] if folder == names.RUNS_DIRECTORY else ["--output", folder]
    return shlex.join(["gala", "run", document, *options, *where])


def build_resume_command(directory: RunDirectory, run: GalaRun, is_same: bool) -> str:
    """Return the command that resumes the run. `is_same`: the original command neither undoes a change nor restarts."""
    if is_python():
        return f"gala.train with name={directory.path.name!r} and without force"
    if is_same:
        return "the same command"
    return build_run_command(
        directory, *(("--set", "spec.runPolicy.suspend=false") if run.spec.run_policy.suspend else ())
    )


def format_results(directory: RunDirectory, report: tuple[Path | None, str]) -> list[str]:
    """Return the lines that list a finished run's scores, models and report."""
    return [*format_models(directory), _format_report(*report)]


def _format_report(path: Path | None, reason: str) -> str:
    return f"  {'report':<15} {format_path(path) if path else reason}"


def format_models(directory: RunDirectory) -> list[str]:
    """Return the lines that list the scores and the models in a run's card."""
    final = directory.path / names.FINAL_DIRECTORY
    card = json_file(directory.card_file)
    results = {mode: result for mode, result in mapping(card, "evaluation").items() if isinstance(result, dict)}
    lines = [
        f"  {'final score' if _is_trainer_score(result) else mode + ' policy':<15} {format_evaluation(result)}"
        for mode, result in results.items()
    ]
    if partial := mapping(card, model_card.PARTIAL):
        planned = f"{count(partial, 'plannedEpisodes') or 0:,} were planned"
        lines.append(f"  {text(partial, 'mode') + ' policy':<15} partial: {format_evaluation(partial)}; {planned}")
    elif unscored := describe_missing_score(card):
        lines.append(f"  {'no score':<15} {unscored}")
    lines += (f"  {label:<15} {words}" for label, words in describe_judgement(card))
    if restarts := RestartTally.read(card).describe():
        lines.append(f"  {'restarts':<15} {restarts}")
    lines += _format_failed_episodes(results.values())
    return [*lines, f"  {'final model':<15} {format_path(final / names.MODEL_FILE)}", *_format_best(directory)]


def describe_judgement(results: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Return the labelled lines of the controller's score, the limits and the verdict, from a card or a final model."""
    found = mapping(results, comparison.KEY)
    lines = [("controller", f"{format_evaluation(found)} ({text(found, 'id')})")] if "meanReturn" in found else []
    lines += (("limit", limits.describe(row)) for row in items(results, limits.KEY))
    lines += [("training", comparison.describe_training(results)), *comparison.list_price(found)]
    lines += [("verdict", comparison.describe(found)), ("delivered", comparison.describe_model(found))] if found else []
    return [each for each in lines if each[1]]


def describe_missing_score(card: Mapping[str, Any]) -> str:
    """Return a sentence on why the final model has no score; empty if it has one."""
    reason = " ".join(text(card, worker_status.EVALUATION_ERROR).split())
    return f"the final model is saved, but has no score: {reason}" if reason else ""


def _format_failed_episodes(results: Collection[Mapping[str, Any]]) -> list[str]:
    """Return a line that counts the evaluation episodes that raised an error and quotes the first, if there are any."""
    failed = sum(count(result, "failedEpisodes") or 0 for result in results)
    if not failed:
        return []
    errors = (" ".join(text(failure, "error").split()) for result in results for failure in items(result, "failures"))
    first = next(errors, "")
    what = "1 evaluation episode failed and was" if failed == 1 else f"{failed:,} evaluation episodes failed and were"
    return [f"  {'retried':<15} {what} retried with another seed" + (f": {first}" if first else "")]


def _format_best(directory: RunDirectory) -> list[str]:
    """Return a line for the best intermediate model, if the card says that it beats the final one."""
    best = mapping(json_file(directory.card_file), "best")
    if not best:
        return []
    model = directory.path / names.BEST_DIRECTORY / names.MODEL_FILE
    evaluation = mapping(best, "evaluation")
    at = f"at {count(best, 'globalSteps') or 0:,} steps"
    return [f"  {'best model':<15} {format_evaluation(evaluation)}, {at}: {format_path(model)}"]


def _format_hosts(directory: RunDirectory) -> list[str]:
    """Return a line with each host's training return, if there are several."""
    lines = []
    for host in items(json_file(directory.card_file), host_records.CARD_KEY):
        mean, learners = number(host, worker_status.MEAN_RETURN), name_learners(array(host, "ranks"))
        result = "no training episode has ended" if mean is None else f"training return {mean:.4g}"
        lines.append(f"  {'host':<15} {text(host, 'name')} ({learners}): {result}")
    return lines if len(lines) > 1 else []


def _format_skipped(directory: RunDirectory, learners: int) -> list[str]:
    """Return a line that counts the skipped updates in the learners' last records, if there are any."""
    skipped = updates = 0
    folders = []
    for folder in map(directory.learner, range(learners)):
        record = read_last_train_record(folder / names.METRICS_FILE)
        if lost := count(record, "skippedUpdates") or 0:
            skipped += lost
            updates += count(record, "updates") or 0
            folders.append(folder)
    if not skipped:
        return []
    why = f"rewards, observations or gradients were not finite or too large; see {_log_pattern(folders)}"
    return [f"  {'skipped':<15} {skipped:,} of {updates:,} updates, because {why}"]


def _format_unmixed(directory: RunDirectory, run: GalaRun) -> list[str]:
    """Return a line about learners that never mixed, and were averaged with others."""
    learners = run.spec.learners
    if learners == 1 or not ALGORITHMS[run.spec.algorithm].gossips:
        return []
    folders, averaged = [], array(json_file(directory.card_file), "averaged") or range(learners)
    for folder in (directory.learner(rank) for rank in range(learners) if rank in averaged and len(averaged) > 1):
        gossip = mapping(read_last_train_record(folder / names.METRICS_FILE), "gossip")
        if count(gossip, "mixes") == 0 and (count(gossip, "skips") or 0) >= MIN_SKIPS_FOR_WARNING:
            folders.append(folder)
    if not folders:
        return []
    what = "never mixed in a neighbour's parameters since their last start, so the final model may be poor"
    return [f"  {'no gossip':<15} {len(folders)} of {learners} learners {what}; see {_log_pattern(folders)}"]


def _log_pattern(folders: Sequence[Path]) -> str:
    """Return one path or glob pattern for these learners' logs."""
    return format_path((folders[0] if len(folders) == 1 else folders[0].with_name("learner-*")) / names.LOG_FILE)


def format_path(path: Path) -> str:
    """Format a path for display: relative if it is inside the working directory, with slashes, as shells take it."""
    try:
        return path.relative_to(Path.cwd()).as_posix()
    except ValueError, FileNotFoundError:  # FileNotFoundError: the working directory was removed
        return path.as_posix()


def check_min_return(directory: RunDirectory, min_return: float | None, resume_command: str) -> str | None:
    """Return an error message if the final model has no score, or one below `evaluation.minReturn`; else None."""
    card = json_file(directory.card_file)
    if (score := number(card, "evaluation", "greedy", "meanReturn")) is None:
        why = describe_missing_score(card) or "the final model is saved, but has no score: its return is not finite"
        return why if NEW_RUN in why else f"{why.rstrip('.')}; {resume_command} tries again"
    if min_return is None or score >= min_return:
        return None
    return (
        f"spec.evaluation.minReturn: the final model's mean return is {score:g}, below {min_return:g}; "
        f"{resume_command} with a larger spec.totalSteps continues training"
    )


def check_gates(directory: RunDirectory, evaluation: Evaluation, resume_command: str) -> str | None:
    """Return an error message if the final model does not meet `failIfWorse` or `failIfLimitBroken`, else None."""
    if not (unmet := evaluation.describe_unmet(card := json_file(directory.card_file))):
        return None
    found, remedy = mapping(card, comparison.KEY), f"{resume_command} with a larger spec.totalSteps continues training"
    if evaluation.fail_if_worse and comparison.get_verdict(found) == comparison.INCOMPLETE:
        remedy = f"{resume_command} evaluates it again"
    elif comparison.BROKEN_LIMITS in found or not evaluation.fail_if_worse or comparison.passes(found):
        remedy = limits.REMEDY
    return f"spec.{unmet}; {remedy}"


def _is_trainer_score(result: Mapping[str, Any]) -> bool:
    """Return whether the score comes from a custom trainer's `evaluate` rather than from episodes."""
    return result.get("meanEpisodeSteps", 0) is None


def format_info(result: Mapping[str, Any]) -> str:
    """Return the `info` values of an evaluation record, each after a comma."""
    info = mapping(result, worker_status.INFO)
    return "".join(f", {key} {value:.4g}" for key in info if (value := number(info, key)) is not None)


def format_evaluation(result: Mapping[str, Any]) -> str:
    """Return an evaluation record in one line, such as `mean return 18.0 ± 2.4 over 5 episodes`."""
    mean = number(result, "meanReturn")
    if mean is None and _is_trainer_score(result):
        return "unknown: the trainer's evaluate() returned no finite number"
    if mean is None:
        return "mean return unknown: the environment returned non-finite rewards"
    if _is_trainer_score(result):
        return f"{mean:g}"
    line = f"mean return {scores.format_score(mean, number(result, 'stdReturn'))}"
    if (episodes := count(result, "episodes")) is not None:
        line += " in 1 episode" if episodes == 1 else f" over {episodes} episodes"
    if result.get("humanNormalised") is not None:
        line += f" ({result['humanNormalised']:.0%} of human)"
    if (success := number(result, worker_status.SUCCESS_RATE)) is not None:
        line += f", success {success:.0%}"
    line += format_info(result)
    if least := comparison.describe_least_mean(result):
        line += f"; it {least}"
    if crashed := count(result, "crashedEpisodes"):
        line += f"; the simulator failed in {crashed:,} of them"
    if cut := count(result, "cutEpisodes"):
        line += f"; {cut:,} did not end and {'was' if cut == 1 else 'were'} cut off"
    return line
