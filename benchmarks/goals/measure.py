"""Make the missing runs of the comparison of hindsight replay, and print its table.

    PYTHONPATH=benchmarks python -m goals.measure [--tasks ...] [--contenders ...] [--seeds 1 2 3] [--rows FILE]

Each run appends a line of JSON to the file. benchmarks/results/goals.md lists the packages that it needs.
"""

from __future__ import annotations

import argparse
import copy
import itertools
import json
import subprocess
import tempfile
from pathlib import Path
from typing import Any, Final

import torch
from control.table import read_rows

import gala
from goals.table import format_table
from goals.tasks import TASKS, Checks, Training

ROWS: Final = Path(__file__).parents[1] / "results/goals/runs.jsonl"
HINDSIGHT: Final = {"hindsight": True}
ZOO: Final = {"gamma": 0.95, "learning_rate": 1e-3, "batch_size": 256}
CONTENDERS: Final[dict[str, dict[str, dict[str, Any]]]] = {
    "reach": {
        "GALA-SAC": {"hyperparameters": HINDSIGHT},
        "GALA-SAC, ring of two": {"hyperparameters": HINDSIGHT, "learners": 2},
        "GALA-SAC, no hindsight": {},
        "SB3, tuned": {
            "gamma": 0.95,
            "learning_rate": 3e-3,
            "batch_size": 128,
            "tau": 0.05,
            "ent_coef": "auto_0.1",
            "policy_kwargs": {"net_arch": [128, 128]},
            "normalise": ["observations"],
        },
        "SB3, zoo": {
            **ZOO,
            "learning_starts": 1000,
            "policy_kwargs": {"net_arch": [64, 64]},
            "normalise": ["observations", "rewards"],
        },
        "SB3, defaults": {},
    },
    "push": {
        "GALA-SAC": {"hyperparameters": HINDSIGHT},
        "SB3, small zoo": {
            **ZOO,
            "tau": 0.05,
            "ent_coef": "auto_0.1",
            "policy_kwargs": {"net_arch": [128, 128, 128]},
            "normalise": ["observations"],
        },
    },
}
"""By task and name, the arguments of `measure_gala` or `measure_sb3`."""


class CheckingCallback:
    """Checks a learner's policy, and writes its results to a file in `folder`."""

    def __init__(self, task: str, folder: str) -> None:
        self._task, self._folder = task, Path(folder)

    def on_start(self, learner: Any) -> None:
        if not hasattr(self, "_checks"):  # a learner that takes a neighbour's state starts again
            self._checks = Checks(self._task)

    def on_update(self, learner: Any) -> None:
        if self._checks.is_due(learner.steps):
            self._checks.make(learner.steps, learner.snapshot().predict)
            (self._folder / f"{learner.rank}.json").write_text(json.dumps(self._checks.result))
            if self._checks.is_solved and learner.rank == 0:
                learner.finish()


def measure_gala(task: str, seed: int, learners: int = 1, simulators: int = 1, **spec: Any) -> dict[str, Any]:
    """Train GALA-SAC. Return the checks of rank 0, and the CPU time of all learners."""
    with tempfile.TemporaryDirectory() as folder:
        gala.train(
            algorithm="GALA-SAC",
            environment={"id": "goals.tasks:Training", "kwargs": {"task": task}, "simulators": simulators},
            learners=learners,
            total_steps=TASKS[task].limit,
            seed=seed,
            callbacks=[{"id": "goals.measure:CheckingCallback", "kwargs": {"task": task, "folder": folder}}],
            evaluation={"everySteps": 0, "episodes": 1},  # its score is not used
            output=folder,
            debug=learners == 1,
            progress=False,
            **spec,
        )
        results = [json.loads(Path(folder, f"{rank}.json").read_text()) for rank in range(learners)]
    return {"checks": results[0]["checks"], "cpu_seconds": round(sum(each["cpu_seconds"] for each in results), 1)}


def measure_sb3(task: str, seed: int, normalise: Any = (), **arguments: Any) -> dict[str, Any]:
    """Train Stable-Baselines3's SAC with hindsight, and one gradient step for each step."""
    from stable_baselines3 import SAC, HerReplayBuffer
    from stable_baselines3.common.vec_env import DummyVecEnv, VecNormalize

    torch.set_num_threads(1)
    vector = VecNormalize(
        DummyVecEnv([lambda: Training(task)]),
        norm_obs="observations" in normalise,
        norm_reward="rewards" in normalise,
        gamma=arguments.get("gamma", 0.99),
    )
    model = SAC(
        "MultiInputPolicy",
        vector,
        replay_buffer_class=HerReplayBuffer,
        replay_buffer_kwargs={"goal_selection_strategy": "future", "n_sampled_goal": 4},
        buffer_size=2 * TASKS[task].limit,  # it never fills
        seed=seed,
        device="cpu",
        **copy.deepcopy(arguments),
    )
    checks = Checks(task)

    def check(*_: Any) -> bool:
        if checks.is_due(model.num_timesteps):
            checks.make(model.num_timesteps, lambda each: model.predict(vector.normalize_obs(each), deterministic=True))
        return not checks.is_solved

    model.learn(TASKS[task].limit, check)
    vector.close()
    return checks.result


def main() -> None:
    """Make the missing runs, and print the table."""
    names = list(dict.fromkeys(itertools.chain(*CONTENDERS.values())))
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--rows", type=Path, default=ROWS)
    parser.add_argument("--tasks", nargs="+", choices=list(TASKS), default=list(TASKS))
    parser.add_argument("--contenders", nargs="+", choices=names, default=names)
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    options = parser.parse_args()
    describe = ["git", "describe", "--always", "--dirty", "--abbrev=8", "--exclude=*"]
    commit = subprocess.check_output(describe, cwd=Path(__file__).parent, text=True).strip()
    for seed, task, name in itertools.product(options.seeds, options.tasks, options.contenders):
        run = {"task": task, "contender": name, "seed": seed}
        if name in CONTENDERS[task] and not any(run.items() <= row.items() for row in read_rows(options.rows)):
            print(run, flush=True)
            measure: Any = measure_gala if name.startswith("GALA") else measure_sb3
            row = run | {"commit": commit} | measure(task, seed, **CONTENDERS[task][name])
            with options.rows.open("a") as stream:
                print(json.dumps(row), file=stream)
    print(format_table(read_rows(options.rows)))


if __name__ == "__main__":
    main()
