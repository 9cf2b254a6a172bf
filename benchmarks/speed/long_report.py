"""Measure the CPU time and memory of a long run's report, and the time to read its steps.

    python benchmarks/speed/long_report.py [--days 7] [--learners 16] [--json]

The run is synthetic. Each learner has a train record every five seconds and a checkpoint every 100, and the run is
evaluated as often. Most learners' files are hard links, so a week needs 300 MB of disk. `gala report` writes the report
in a new process.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import gala
from gala import names

RECORD_SECONDS: Final = 5
CHECKPOINT_SECONDS: Final = 100
STEPS_PER_SECOND: Final = 10_000
"""Of all learners together, which gives the default million steps between checkpoints and between evaluations."""


def iter_records(seconds: int, learners: int, *, evaluates: bool) -> Iterator[dict[str, Any]]:
    """Yield one learner's records, with the fields of GALA-PPO."""
    noise = random.Random(1).random
    of_learner = ("meanReturn", "recentReturn", "meanEpisodeSteps", "updateNorm", "parameterNorm", "learningRate")
    of_update = ("policyLoss", "valueLoss", "entropy", "gradientNorm", "explainedVariance", "approxKl", "clipFraction")
    of_gossip = ("stalenessUpdates", "stalenessSeconds", "disagreement", "relativeDisagreement", "weight")
    for wall in range(RECORD_SECONDS, seconds + 1, RECORD_SECONDS):
        steps = wall * STEPS_PER_SECOND
        stamp = {"time": 1.75e9 + wall, "wallSeconds": wall, "rank": 0, "incarnation": 1, "globalSteps": steps}
        edge = {"peer": 1, "state": "live", "messages": wall, "bytes": wall * 10**6, "replaced": 0, "refused": 0}
        yield {
            "kind": "train",
            **stamp,
            **dict.fromkeys(("updates", "episodes", "cpuSeconds"), wall),
            "steps": steps // learners,
            "stepsPerSecond": STEPS_PER_SECOND / learners + noise(),
            **{name: noise() for name in (*of_learner, *of_update)},
            "timeShares": dict.fromkeys(("simulators", "acting", "learning", "gossip"), 0.24),
            "gossip": {
                "mixes": wall,
                "skips": 0,
                "seconds": wall / 50,
                **{name: noise() for name in of_gossip},
                "edges": [edge | {"direction": "in"}, edge | {"direction": "out"}],
            },
        }
        if wall % CHECKPOINT_SECONDS == 0:
            yield {"kind": "event", **stamp, "event": "checkpoint", "path": f"step-{steps:012}"}
            for mode in ("greedy", "sampled") if evaluates else ():
                returns = [noise() for _ in range(10)]
                yield {"kind": "evaluation", **stamp, "mode": mode, "meanReturn": sum(returns) / 10, "returns": returns}


def write_run(folder: Path, seconds: int, learners: int) -> None:
    """Write the run. Rank 0 has all evaluations, and the other ranks share one file."""
    spec = {"algorithm": "GALA-PPO", "learners": learners, "topology": {"type": "Ring"}}
    (folder / names.PLAN_FILE).write_text(json.dumps({"runName": "long", "spec": spec}))
    (folder / names.RUN_FILE).write_text(json.dumps({"state": "stopped"}))
    files = [folder / names.learner_directory(rank) / names.METRICS_FILE for rank in range(learners)]
    for rank, path in enumerate(files):
        path.parent.mkdir()
        if rank > 1:
            path.hardlink_to(files[1])
            continue
        with path.open("w") as file:
            file.writelines(json.dumps(each) + "\n" for each in iter_records(seconds, learners, evaluates=rank == 0))


def measure(folder: Path) -> dict[str, float]:
    """Return the costs of the run's report and of one `TrainingRun.steps`. Raises: CalledProcessError."""
    process = subprocess.Popen([sys.executable, "-P", "-m", "gala", "report", folder], stdout=subprocess.DEVNULL)
    _, status, usage = os.wait4(process.pid, 0)
    process.returncode = os.waitstatus_to_exitcode(status)
    if process.returncode != 0:
        raise subprocess.CalledProcessError(process.returncode, process.args)
    run, began = gala.TrainingRun(folder), time.process_time()
    steps = [run.steps for _ in range(20)]
    return {
        "steps": steps[0],
        "stepsCpuMilliseconds": 1000 * (time.process_time() - began) / len(steps),
        "reportCpuSeconds": usage.ru_utime + usage.ru_stime,
        "reportPeakMegabytes": usage.ru_maxrss * 1024 / 1e6,
        "pageMegabytes": (folder / names.REPORT_FILE).stat().st_size / 1e6,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--days", type=float, default=7, help="default: %(default)s")
    parser.add_argument("--learners", type=int, default=16, help="default: %(default)s")
    parser.add_argument("--json", action="store_true", help="print one JSON object instead of the table")
    options = parser.parse_args()
    if options.days <= 0 or options.learners < 1:
        parser.error(f"--days and --learners must be positive, got {options.days} and {options.learners}")
    with tempfile.TemporaryDirectory() as folder:
        write_run(Path(folder), round(options.days * 86_400), options.learners)
        costs = measure(Path(folder))
    print(json.dumps(costs) if options.json else "\n".join(f"{name:<22}{cost:>16,.1f}" for name, cost in costs.items()))


if __name__ == "__main__":
    main()
