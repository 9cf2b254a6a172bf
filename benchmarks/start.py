"""Measure the CPU time that workers spend at startup.

    python benchmarks/start.py [--rounds 10] [--learners N ...] [--json]

Reports the CPU seconds (user and system) of three fresh processes: `import torch`, all of a worker's imports, and the
same without garbage collection, as the worker's entry point does it (`gala_worker.system.lifecycle.slow_imports`). With
`--learners`, it reports those of a whole `gala run` of 2,000 CartPole steps instead, with and without the fork server.
The cases run in turn, so that noise affects all alike.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

WORKER: Final = "import gala_worker.learner.worker"
PROGRAMS: Final = {
    "torch alone": "import torch",
    "a worker": WORKER,
    "without collection": (
        "from gala_worker.system.lifecycle.slow_imports import without_garbage_collection as quiet\nwith quiet():\n    "
        + WORKER
    ),
}
RUN: Final = """
apiVersion: gala.dev/v1alpha1
kind: GalaRun
metadata: {name: start}
spec: {environment: {id: CartPole-v1}, totalSteps: 2000, worker: {gpus: 0}}
"""


def list_runs(learners: list[int], folder: Path) -> dict[str, list[str]]:
    """Return the commands of the short runs by name. They write to `folder`."""
    (folder / "run.yaml").write_text(RUN)
    run = [sys.executable, "-P", "-m", "gala", "run", str(folder / "run.yaml"), "--output", str(folder), "--force"]
    return {
        f"{count} {how}": ["env", f"GALA_FORK_SERVER={switch}", *run, "--learners", str(count)]
        for count in learners
        for how, switch in (("not forked", 0), ("forked", 1))
    }


def measure_cpu_seconds(command: list[str]) -> float:
    """Run `command` and return the CPU seconds of its process and of all that this has waited for.

    Raises:
        CalledProcessError: the command failed.
    """
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL)
    _, status, usage = os.wait4(process.pid, 0)
    process.returncode = os.waitstatus_to_exitcode(status)
    if process.returncode != 0:
        raise subprocess.CalledProcessError(process.returncode, process.args)
    return usage.ru_utime + usage.ru_stime


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--rounds", type=int, default=10, help="default: %(default)s")
    parser.add_argument("--learners", type=int, nargs="+", metavar="N", help="measure whole runs of these sizes")
    parser.add_argument("--json", action="store_true", help="print one JSON object instead of the table")
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error(f"--rounds: must be at least 1, got {options.rounds}")
    commands = {name: [sys.executable, "-P", "-c", code] for name, code in PROGRAMS.items()}
    measure_cpu_seconds(commands["a worker"])  # warm the file cache
    with tempfile.TemporaryDirectory() as folder:
        commands = list_runs(options.learners, Path(folder)) if options.learners else commands
        seconds: dict[str, list[float]] = {name: [] for name in commands}
        for _ in range(options.rounds):
            for name, command in commands.items():
                seconds[name].append(measure_cpu_seconds(command))
    medians = {name: statistics.median(values) for name, values in seconds.items()}
    if options.json:
        print(json.dumps({"rounds": options.rounds, "cpuSeconds": seconds}))
        return
    for name, median in medians.items():
        part = "" if options.learners else f"{median / medians['a worker']:.2f} of a worker's"
        print(f"{name:<20} {median:6.2f} s CPU   {part}   {min(seconds[name]):.2f} to {max(seconds[name]):.2f}")


if __name__ == "__main__":
    main()
