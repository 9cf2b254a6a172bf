"""The end of `gala run`: a subprocess averages and evaluates the final model."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from gala import names
from gala.errors import RunError
from gala.local.process import WorkerProcess
from gala.processes.guarded import describe_signal_exit
from gala.processes.signals import Interrupts
from gala.run_folder.rundir import RunDirectory
from gala.run_folder.summaries import format_path
from gala.support.safe_json import json_object, text

FINALIZE_LOG = "finalize.log"
PROGRESS_PREFIX = '{"event": "playing"'
"""The prefix that tells the evaluation's progress lines from an environment's output."""


def finalize(
    directory: RunDirectory,
    command: Sequence[str],
    environment: Mapping[str, str],
    interrupts: Interrupts,
    on_progress: Callable[[str], None],
    resume_command: str,
) -> bool:
    """Average and evaluate the final model in a subprocess. Return False if the user interrupted it.

    `on_progress` is called several times a second with the latest progress text, which is empty at first. An exception
    from it ends the evaluation. `resume_command` is quoted in the error message.

    Raises: RunError if the evaluation fails.
    """
    log, card = directory.path / FINALIZE_LOG, directory.card_file
    earlier = card.stat().st_mtime_ns if card.exists() else None
    process = WorkerProcess([*command, str(directory.path)], environment, log)
    progress = ""

    def has_model() -> bool:
        return card.exists() and card.stat().st_mtime_ns != earlier

    try:
        while (code := process.exit_code()) is None:
            progress = text(json_object(process.last_line(PROGRESS_PREFIX)), "words") or progress
            on_progress(progress)
            interrupts.wait(0.1)
            if interrupts.received:  # the signal may have arrived before this function was called
                return False
    finally:
        process.kill()
        process.wait()
    # A simulator's library may call exit(0).
    if code != 0 or not has_model():
        last_line = process.last_line() if code > 0 else ""  # otherwise it is only a progress line
        why = last_line or (f"it {describe_signal_exit(code)}" if code < 0 else f"exit code {code}")
        saved = f"the model is in {format_path(card.with_name(names.MODEL_FILE))}; " if has_model() else ""
        raise RunError(
            f"training has ended, but the evaluation of the final model has failed: {why}; see {format_path(log)}; "
            f"{saved}{resume_command} tries again"
        )
    return True
