"""`python -m gala_worker.tracking TRACKER RUN_DIR` sends what a tracker lacks of a run.

With --follow it keeps sending until its standard input has a line or ends, and then sends the rest. Its standard output
has the messages for the user, one JSON object a line: `text`, and `isProblem`.

Exit codes: 0 all is sent; 1 the tracker did not take it; 2 usage error.
"""

from __future__ import annotations

import argparse
import json
import os
import select
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from gala import names
from gala.errors import GalaError, UsageError, require_extra
from gala.plan import RunPlan
from gala.processes.trackers import TITLES
from gala.spec.code import URL_CREDENTIALS
from gala_worker.tracking.base import Source, TrackerRun
from gala_worker.tracking.reporter import Reporter

POLL_SECONDS: Final = 2.0
RETRY_SECONDS: Final = 15.0
KEEP_RUNNING_SECONDS: Final = 30.0
"""In a cluster, the longest that a run shows as ended because one of its learners has."""
CLIENT_DEFAULTS: Final = {
    "MLFLOW_HTTP_REQUEST_MAX_RETRIES": "0",  # with its own retries, one request can take minutes
    "MLFLOW_HTTP_REQUEST_TIMEOUT": "10",
    "MLFLOW_SUPPRESS_PRINTING_URL_TO_STDOUT": "true",
    "MLFLOW_DISABLE_TELEMETRY": "true",
    "WANDB_ERROR_REPORTING": "false",
}
"""Variables that apply unless the user has set them."""


def open_run(tracker: str, source: Source) -> TrackerRun:
    """Find or create the tracker's run. Only its own client is imported.

    Raises: UsageError if the client or a setting is missing; anything that the client raises.
    """
    require_extra(tracker, f"spec.tracking.{tracker}")
    if tracker == "mlflow":
        from gala_worker.tracking.mlflow_run import MlflowRun

        return MlflowRun(source)
    from gala_worker.tracking.wandb_run import WandbRun

    return WandbRun(source)


def report(
    tracker: str, source: Source, plan_file: Path, *, wait: Callable[[float], bool], say: Callable[[str, bool], None]
) -> bool:
    """Send the run until it ends, through any number of outages. Return whether the tracker has all of it.

    Args:
        wait: waits for at most so many seconds, and returns whether the run has ended.
        say: receives a message, and whether it is a problem.

    Raises: UsageError, see `open_run`.
    """
    title, reporter, url, has_complained = TITLES[tracker], None, "", False
    # The first rank gets a head start, so that learners rarely create a run at the same time.
    is_last = wait(POLL_SECONDS * min(source.rank or 0, 3))
    kept_running = time.monotonic()
    while True:
        was_open = reporter is not None
        try:
            if reporter is None:
                run = open_run(tracker, source)
                reporter = Reporter(source, run)
                reporter.send_settings(source.plan)
                if not (is_last := is_last or wait(0)):
                    run.mark_running()
                if has_complained or url != run.url:
                    say(f"{title}: {run.url}", False)
                url = run.url
            reporter.send_curves(is_last=is_last)
            if is_last:
                reporter.send_settings(_read_plan(plan_file, source.plan))
                reporter.send_result()
                return True
            if source.rank is not None and time.monotonic() >= kept_running + KEEP_RUNNING_SECONDS:
                run.keep_running()
                kept_running = time.monotonic()
            has_complained = False
            is_last = wait(POLL_SECONDS)
        except UsageError:
            raise
        except Exception as error:  # the clients raise their own errors, and those of their libraries
            reporter = None
            if was_open:  # the connection may be stale, or the run a duplicate that was deleted
                continue
            cause = " ".join(f"{type(error).__name__}: {error}".split())[:300]
            if is_last or not has_complained:
                say(f"{title} cannot be updated{'' if is_last else '; training continues'}: {cause}", True)
            if is_last:
                return False
            has_complained, is_last = True, wait(RETRY_SECONDS)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command and return its exit code."""
    options = _parser().parse_args(arguments)
    messages = os.fdopen(os.dup(sys.stdout.fileno()), "w")
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())  # the clients print too
    for name, value in CLIENT_DEFAULTS.items():
        os.environ.setdefault(name, value)

    def say(message: str, is_problem: bool) -> None:
        message = URL_CREDENTIALS.sub("****", message)
        line = json.dumps({"text": message, "isProblem": is_problem}) if options.follow else message
        try:
            print(line, file=messages, flush=True)
        except BrokenPipeError:  # the parent was killed, which is no reason not to send its last records
            os.dup2(sys.stderr.fileno(), messages.fileno())

    def wait(seconds: float) -> bool:
        return not options.follow or bool(select.select([sys.stdin], [], [], seconds)[0])

    try:
        plan_file = options.plan or options.run_dir / names.PLAN_FILE
        plan = _read_plan(plan_file)
        if plan.spec.tracking is None or options.tracker not in plan.spec.tracking.trackers:
            raise UsageError(f"run {plan.run_name} has no spec.tracking.{options.tracker}")
        source = Source(
            plan=plan,
            run_dir=options.run_dir.absolute(),
            rank=options.rank,
            incarnation=options.incarnation,
            is_in_cluster=options.in_cluster,
        )
        return 0 if report(options.tracker, source, plan_file, wait=wait, say=say) else 1
    except GalaError as error:
        say(str(error), True)
        return error.exit_code
    except KeyboardInterrupt:
        return 130


def _read_plan(file: Path, earlier: RunPlan | None = None) -> RunPlan:
    """Read a plan, or return `earlier` if the file no longer has one of that run. Raises: GalaError without it."""
    try:
        plan = RunPlan.from_json(file.read_text(encoding="utf-8"))
    except (OSError, ValueError, GalaError) as error:
        if earlier is None:
            raise UsageError(f"{file} cannot be read: {error}; name a run's folder") from error
        return earlier
    return plan if earlier is None or plan.run_uid == earlier.run_uid else earlier


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m gala_worker.tracking", description="Send a run to the tracker that its spec.tracking names."
    )
    parser.add_argument("tracker", choices=list(TITLES))
    parser.add_argument("run_dir", metavar="RUN_DIR", type=Path, help="the run's folder")
    parser.add_argument(
        "--follow", action="store_true", help="keep sending until the standard input has a line or ends"
    )
    parser.add_argument("--plan", type=Path, help="the plan's file, if it is not in the folder")
    parser.add_argument("--in-cluster", action="store_true", help="other processes report the same run")
    parser.add_argument("--rank", type=int, help="send only this learner's records")
    parser.add_argument("--incarnation", type=int, help="send only the records of this process of the learner")
    return parser


if __name__ == "__main__":
    sys.exit(main())
