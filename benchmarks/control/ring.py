"""Compare a ring of two GALA-MB learners with one learner, by the clock, on a costly simulator.

    PYTHONPATH=benchmarks python -m control.ring [--seeds 1] [--rows FILE]

The simulator is the Cessna, and a sleep in each step stands for its cost. Each learner has one, in its own process.
The clock runs from the first step of the training to the last. The model is scored as in `control.measure`.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, Final

import gala

sys.path.extend(str(Path(__file__).parents[1] / folder) for folder in ("sac", "shared"))

from ppo_contenders import print_result

from control.measure import UNSCORED, describe_environment, name_commit
from control.race import FIRST_INDEX
from control.scenarios import Step, has_failed, play
from control.table import ROWS, compute_lead, get_controllers, read_rows
from control.tasks import TASKS, Training

TASK: Final = "cessna"
STEP_SECONDS: Final = 0.1
RUNS: Final = ((1, 2000), (2, 2000), (2, 4000))
"""The learners, and the steps of all of them: the ring gets the same steps, and then the same time."""


class Costly(Training):
    """Sleeps in each step of a training, and appends its time and whether it has failed to the file `log`."""

    def __init__(self, log: str, simulator_index: int = FIRST_INDEX) -> None:
        super().__init__(TASK)
        self._log, self._trains = Path(log), simulator_index >= FIRST_INDEX

    def step(self, action: Any) -> Step:
        result = super().step(action)
        if self._trains:
            time.sleep(STEP_SECONDS)  # the simulator's cost
            with self._log.open("a") as stream:
                print(json.dumps([time.time(), has_failed(result)]), file=stream)
        return result


def measure(learners: int, steps: int, seed: int) -> dict[str, Any]:
    """Train, and return the `seconds`, the `gain` over the controller, and the machine's `load` average at the end."""
    with tempfile.TemporaryDirectory() as folder:
        log, env = Path(folder) / "steps", TASKS[TASK].make()
        costly = {"id": "control.ring:Costly", "kwargs": {"log": str(log)}, "independent": True}
        run = gala.train(
            algorithm="GALA-MB",
            environment=describe_environment(TASK, correction=True) | costly,
            learners=learners,
            total_steps=steps,
            seed=seed,
            evaluation=UNSCORED,
            output=folder,
            progress=False,
        )
        times, failures = zip(*map(json.loads, log.read_text().splitlines()), strict=True)
        returns = play(env, gala.load(run.path, env, trained=True).predict, TASKS[TASK].episodes)
    return {
        "seconds": round(times[steps - 1] - times[0]),
        "gain": round(compute_lead(returns, get_controllers(read_rows(ROWS))[TASK]), 3),
        "failures": sum(failures),
        "load": round(os.getloadavg()[0], 1),
        "returns": returns,
    }


def main() -> None:
    """Make the runs, and print each result."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--seeds", nargs="+", type=int, default=[1])
    parser.add_argument("--rows", type=Path, default=ROWS.with_name("ring.jsonl"), help="each run is appended to it")
    options, commit = parser.parse_args(), name_commit()
    os.environ["PYTHONPATH"] = str(Path(__file__).parents[1].resolve())
    for seed, (learners, steps) in itertools.product(options.seeds, RUNS):
        run = {"learners": learners, "steps": steps, "seed": seed}
        print_result(run | measure(**run) | {"commit": commit}, options.rows)


if __name__ == "__main__":
    main()
