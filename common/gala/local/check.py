"""The environment check: a subprocess resets and steps the environment once, before any learner starts."""

from __future__ import annotations

import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final

from gala.errors import SimulatorError
from gala.local.process import WorkerProcess
from gala.processes.guarded import describe_signal_exit
from gala.processes.signals import Interrupts
from gala.processes.supervisor import MAX_LAST_LINE
from gala.spec import RunSpec
from gala.support.safe_json import at, json_file, text

SLOW_SECONDS: Final = 10.0
"""A check that takes longer is announced, so that the command does not look stuck."""
POLL_SECONDS: Final = 0.02


def check_environment(
    spec: RunSpec,
    command: Sequence[str],
    environment: Mapping[str, str],
    interrupts: Interrupts,
    *,
    timeout_seconds: float,
    report: Callable[[str], None],
) -> list[str]:
    """Run the check and return its warnings. Return early if a stop signal arrives.

    A check that crashes or times out proves nothing, since a simulator may need minutes to start. That is reported, and
    the learners may start.

    Raises: SimulatorError if the environment cannot be trained on.
    """
    with tempfile.TemporaryDirectory(prefix="gala-check-") as folder:
        request, verdict, log = (Path(folder, name) for name in ("spec.json", "verdict.json", "log.txt"))
        request.write_text(spec.model_dump_json(by_alias=True), encoding="utf-8")
        process = WorkerProcess(command, environment, log, stdin=request, stdout=verdict)
        try:
            code = _wait(process, interrupts, min(SLOW_SECONDS, timeout_seconds))
            if code is None and not interrupts.received and timeout_seconds > SLOW_SECONDS:
                report(f"still checking {spec.environment.id} with a reset and a few steps")
                code = _wait(process, interrupts, timeout_seconds - SLOW_SECONDS)
        finally:
            process.kill()
            process.wait()
        result, last_line = json_file(verdict), process.last_line()[:MAX_LAST_LINE]
    if interrupts.received:
        return []
    if error := text(result, "error"):  # also from a check that then hung or crashed while closing the environment
        raise SimulatorError(error)
    if isinstance(warnings := at(result, "warnings"), list):
        return [warning for warning in warnings if isinstance(warning, str)]
    if code is None:
        report(
            f"the environment check did not finish within {timeout_seconds:g} s; if the learners do not begin to train "
            "either, the environment's constructor, reset or step hangs"
        )
    else:
        cause = describe_signal_exit(code) if code < 0 else f"ended with exit code {code}"
        report(f"the environment check {cause} and gave no result" + (f" ({last_line})" if last_line else ""))
    return []


def _wait(process: WorkerProcess, interrupts: Interrupts, seconds: float) -> int | None:
    """Return the process's exit code, or None after `seconds` or a stop signal."""
    deadline = time.monotonic() + seconds
    while (code := process.exit_code()) is None and not interrupts.received and time.monotonic() < deadline:
        interrupts.wait(POLL_SECONDS)
    return code
