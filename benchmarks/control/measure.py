"""Make the missing runs of the comparison with controllers, and print its tables.

    PYTHONPATH=benchmarks python -m control.measure [--tasks ...] [--contenders ...] [--seeds 1 2 3] [--rows FILE]
                                                    [--steps N] [--set spec.hyperparameters.discount=0.95 ...]

Every learner has one simulator. It is checked during its training, and scored after it, with greedy actions on the
same reserved scenarios. Each run appends a line of JSON to the file. `--set` applies to GALA's runs, and like `--steps`
and the commit is recorded, so that one file can hold several trials.
Requires `pip install -e '.[control-benchmark]'`.
"""

from __future__ import annotations

import argparse
import copy
import itertools
import os
import subprocess
import sys
import tempfile
from contextlib import closing
from pathlib import Path
from typing import Any, Final

import gala

sys.path.extend(str(Path(__file__).parents[1] / folder) for folder in ("sac", "shared"))

from ppo_contenders import print_result
from sac_rivals import RIVALS, TUNED_SBX

from control.checks import CHECKS, Checks, present
from control.scenarios import play
from control.table import (
    COMPARED,
    CONTENDERS,
    CONTROLLER,
    EXPERT,
    GALA_RUNS,
    NORMALISED_SBX,
    ROWS,
    TUNED,
    print_tables,
    read_rows,
)
from control.tasks import TASKS, Counting, Training, make_controller, score
from control.tuning import measure_tuning

UNSCORED: Final = {"everySteps": 0, "episodes": 1, "kwargs": {"max_episode_steps": 2}}
"""The least `spec.evaluation`, since `play` does the scoring."""


def describe_environment(task: str, *, correction: bool) -> dict[str, Any]:
    """Return GALA's `spec.environment`. A run from scratch needs no controller, since `play` scores that."""
    environment = {"id": "control.tasks:Training", "kwargs": {"task": task}, "simulators": 1}
    if correction:
        environment["controller"] = {"id": f"control.tasks:{TASKS[task].controller.__name__}", "correction": True}
    return environment


def measure_gala(
    task: str, contender: str, env: Counting, seed: int, steps: int, settings: list[str]
) -> dict[str, Any]:
    """Train one of `GALA_RUNS`, and score the stored model."""
    (algorithm, correction), limit = GALA_RUNS[contender], TASKS[task].limit
    result: dict[str, Any] = {"checks": []}
    present.set((env, result))
    with tempfile.TemporaryDirectory() as folder:
        run = gala.train(
            algorithm=algorithm,
            environment=describe_environment(task, correction=correction),
            learners=1,
            total_steps=steps,
            seed=seed,
            callbacks=[{"id": Checks, "kwargs": {"episodes": TASKS[task].check_episodes}}],
            evaluation=UNSCORED | ({"limits": [{"key": limit[0], "atMost": limit[1]}]} if limit else {}),
            overrides=settings,
            output=folder,
            debug=True,
            progress=False,
        )
        return score(task, env, gala.load(run.path, env, trained=True).predict) | result


def measure_sbx(task: str, env: Counting, seed: int, steps: int, *, normalises: bool) -> dict[str, Any]:
    """Train the tuned SBX, if asked behind Stable-Baselines3's normalisation of observations and rewards."""
    from sbx import SAC
    from stable_baselines3.common.vec_env import DummyVecEnv, VecNormalize

    training, checks = Training(task), []
    with closing(VecNormalize(DummyVecEnv([lambda: training]), norm_obs=normalises, norm_reward=normalises)) as vector:
        model = SAC("MlpPolicy", vector, seed=seed, device="cpu", **copy.deepcopy(RIVALS[TUNED_SBX].arguments))

        def predict(observation: Any, state: Any) -> Any:
            return model.predict(vector.normalize_obs(observation), deterministic=True)

        for share in CHECKS:
            model.learn(round(share * steps) - model.num_timesteps, reset_num_timesteps=False)
            if episodes := TASKS[task].check_episodes:
                checks.append((model.num_timesteps, play(env, predict, episodes)))
        model.learn(steps - model.num_timesteps, reset_num_timesteps=False)
        return score(task, env, predict) | {"checks": checks} | training.tally


def measure(task: str, contender: str, seed: int = 0, steps: int = 0, settings: Any = ()) -> dict[str, Any]:
    """Return a run's final `score` and CPU time, and a training's `tally` and `checks` (steps, returns)."""
    began = sum(os.times()[:4])
    with closing(Counting(task)) as env:
        if contender in (CONTROLLER, EXPERT):
            result = score(task, env, make_controller(task, env, is_expert=contender == EXPERT)) | env.tally
        elif contender == TUNED:
            result = measure_tuning(task, env, seed, steps)
        elif contender in GALA_RUNS:
            result = measure_gala(task, contender, env, seed, steps, list(settings))
        else:
            result = measure_sbx(task, env, seed, steps, normalises=contender == NORMALISED_SBX)
    return result | {"cpu_seconds": round(sum(os.times()[:4]) - began)}


def name_commit() -> str:
    """Return the checkout's commit, with `-dirty` if files have changed since."""
    command = ["git", "describe", "--always", "--dirty", "--exclude=*"]
    return subprocess.run(
        command, cwd=Path(__file__).parent, capture_output=True, text=True, check=False
    ).stdout.strip()


def main() -> None:
    """Make the missing runs, and print the table."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--rows", type=Path, default=ROWS)
    parser.add_argument("--tasks", nargs="+", choices=list(TASKS), default=list(TASKS))
    parser.add_argument("--contenders", nargs="+", choices=CONTENDERS, default=COMPARED)
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    parser.add_argument("--steps", type=int, help="of each training, in place of the task's")
    parser.add_argument("--set", action="append", default=[], metavar="PATH=VALUE", help="as for gala run")
    options, commit = parser.parse_args(), name_commit()
    for seed, task, contender in itertools.product(options.seeds, options.tasks, (CONTROLLER, *options.contenders)):
        needed = {TUNED: TASKS[task].gains, EXPERT: TASKS[task].expert}.get(contender, True)
        if not needed or (contender in COMPARED and not TASKS[task].controller):
            continue
        run: dict[str, Any] = {"task": task, "contender": contender}
        if contender not in (CONTROLLER, EXPERT):
            settings = options.set if contender in GALA_RUNS else []
            run |= {"seed": seed, "steps": options.steps or TASKS[task].steps, "settings": settings}
        if not any(run.items() <= row.items() for row in read_rows(options.rows)):
            print_result(run | measure(**run) | {"commit": commit}, options.rows)
    print_tables(options.rows)


if __name__ == "__main__":
    main()
