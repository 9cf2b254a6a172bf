"""The real `gala` command and launcher, with fake workers, a fake final evaluation and short timeouts."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from gala import cli, local
from gala.experiment import machine
from gala.run_folder import summaries
from gala.storage.writer import lease, mirror

FAKE_WORKER = (sys.executable, str(Path(__file__).with_name("fake_worker.py")))


def install(patch: Callable[[Any, str, Any], None]) -> None:
    """Put the fakes in place with `patch`, a function like `setattr`."""
    real_start = local.start

    def start(*arguments: Any, **options: Any) -> int:
        # On a busy machine one worker may start seconds after another that has finished already.
        stragglers = 0.5 if Path("fake-hurry").exists() else 60.0
        check = (sys.executable, "fake-check.py") if Path("fake-check.py").exists() else ()
        return real_start(
            *arguments,
            commands=local.Commands(worker=FAKE_WORKER, finalize=FAKE_WORKER, check=check),
            timeouts=local.SupervisorTimeouts(
                backoff_base=0.05, backoff_max=0.2, stop=5.0, leave=5.0, stragglers=stragglers, check=stragglers
            ),
            intervals=local.LauncherIntervals(tick=0.02, poll=0.1, record=0.2, line=0.1),
            **options,
        )

    patch(local, "start", start)
    patch(lease, "LeaseTimes", functools.partial(lease.LeaseTimes, renew=0.2))
    patch(mirror, "MirrorIntervals", functools.partial(mirror.MirrorIntervals, scan=0.1))
    patch(machine, "GALA", (sys.executable, __file__))
    patch(summaries, "available_cores", lambda: 8)
    patch(summaries, "write_report", lambda directory: (None, "not in this test"))


if __name__ == "__main__":
    install(setattr)
    cli.main()
