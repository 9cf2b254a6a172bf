"""`gala.train`: `gala run` as a function."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from typing import Any

from rich.console import Console

from gala import local, names, spec
from gala.api.documents import Document, build_document
from gala.api.loading import build_import_environment
from gala.api.progress_callback import prepare_callback, warn
from gala.api.renewal import renew_code
from gala.api.runs import TrainingRun
from gala.api.script_settings import check_settings
from gala.display.console import create_console, print_line
from gala.errors import (
    FinishedError,
    GalaError,
    RunError,
    SpecError,
    UsageError,
    require_training,
    translate_read_errors,
)
from gala.local.job_commands import JobCommand
from gala.pickled import code_file
from gala.processes.signals import is_submitits
from gala.run_folder.rundir import RunDirectory
from gala.support.arguments import spell_for_python


@spell_for_python()
def train(
    source: str | os.PathLike[str] | Mapping[str, Any] | spec.GalaRun | None = None,
    /,
    *,
    name: str | None = None,
    output: str | os.PathLike[str] = names.RUNS_DIRECTORY,
    force: bool = False,
    overrides: Sequence[str] = (),
    progress: bool = True,
    callback: Callable[[TrainingRun], object] | None = None,
    debug: bool = False,
    **fields: Any,
) -> TrainingRun:
    """Train on this machine, and return the finished run.

        gala.train("galarun.yaml", seed=2)
        gala.train(environment=MyEnv, learners=2, total_steps=100_000, hyperparameters={"learning_rate": 1e-3})

    Args:
        source: a GalaRun's file, or the document or only its `spec` as a dict.
        name: the run's name. A stopped run of this name is resumed. Default: the document's, or else a new one.
        output: the parent folder of run folders.
        force: remove an earlier run of this name and start over.
        overrides: assignments such as `spec.learners=8`. They are applied last.
        progress: show the progress and the scores, in a terminal or a notebook.
        callback: called with the run about once a second. It may end the run with `run.finish()`. If it raises, the
            run is stopped after a checkpoint and the exception propagates.
        debug: run one learner and its simulators in this process, for a debugger or a profiler. There are no restarts
            or time limits, and an exception of your code propagates as it is.
        fields: fields of the spec, in snake_case or camelCase, merged into `source`. The environment, a wrapper, the
            network, the trainer and `callbacks` may be given as a class or a function.

    Raises:
        GalaError: the arguments are invalid, or the run has failed.
        KeyboardInterrupt: after Ctrl-C, once the learners have written their checkpoints.
    """
    if names.ENV_OUTPUT_DIR in os.environ:  # otherwise every learner would start a run, and its learners too
        raise UsageError(
            f"gala.train was called inside a run ({names.ENV_OUTPUT_DIR} is set), probably by a module that the "
            'learners import; put the call under `if __name__ == "__main__":`'
        )
    watch = prepare_callback("gala.train", callback)
    if not isinstance(output, str | os.PathLike):
        raise UsageError(f"gala.train: output must be a folder's path, got {output!r:.80}")
    require_training("gala.train")
    read = cache(lambda: build_document(source, fields, name=name, overrides=overrides))
    console = create_console() if progress else Console(quiet=True)
    given = source if isinstance(source, str | os.PathLike) else read().data
    command = JobCommand([given, name, overrides, fields], Path(output))
    if recalled := command.recall(lambda: read().data, partial(print_line, console)):
        document, run = Document(data=recalled.data, asked=(), files={}, objects={}), recalled.run
        with suppress(GalaError):  # the file may be gone
            document = replace(read(), data=recalled.data)
        document = replace(document, files=recalled.files or document.files)
    else:
        document, run = read(), spec.parse(read().data)
    generated_name = spec.with_generated_name(document.data) is not document.data
    directory = RunDirectory(Path(output, run.metadata.name))
    if not recalled:
        with translate_read_errors(directory.path):
            if force or not directory.has_results():  # a run that has trained with such values must remain resumable
                spec.check_new_document(document.data)
                if document.credentials:
                    raise SpecError(document.credentials)
        if not generated_name:
            command.record(document.data, run, force=force)
    # `local.start` would pass the document to a live launcher and return at once.
    if directory.is_live(wait=True, report=partial(print_line, console)):
        raise UsageError(
            f"run {run.metadata.name} is already running in {directory.path}; stop it, or use another name"
        )
    for warning in check_settings(run.spec, document.files):
        warn(warning)
    try:
        with code_file.use_originals(document.objects if debug else {}):
            code = local.start(
                run,
                output=Path(output),
                force=force,
                asked=document.asked,
                console=console,
                generated_name=generated_name,
                environment=build_import_environment(),
                files=document.files,
                on_progress=None if watch is None else lambda _: watch(TrainingRun(directory.path)),
                next_steps=False,
                debug=debug,
                relative_to=Path(source) if isinstance(source, str | os.PathLike) else None,
            )
    except FinishedError:  # so its settings are the script's; a run that trains on gets the script's code anyway
        with translate_read_errors(directory.path):
            is_renewed = renew_code(TrainingRun(directory.path), document.files)
        if not is_renewed and not (recalled and recalled.has_begun):  # a requeued job has completed this call
            raise
        code = 0
    if code == 0:
        return TrainingRun(directory.path)
    received = signal.Signals(code - 128)
    if received is signal.SIGINT:
        raise KeyboardInterrupt(f"gala.train with name={run.metadata.name!r} and without force resumes the run")
    if is_submitits(received):  # it would store an exception as the result of a job that may come back
        while os.environ.get("SUBMITIT_EXECUTOR") == "slurm":  # Slurm does not requeue a job that has ended by itself
            signal.pause()
        raise SystemExit(code)
    signal.raise_signal(received)  # the launcher has only delayed it; by default it ends the program
    raise RunError(f"run {run.metadata.name} was stopped by {received.name}")
