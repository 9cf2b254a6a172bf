"""Train six public tasks with the defaults of GALA-PPO and of Stable-Baselines3's PPO, for equal numbers of steps.

    python benchmarks/ppo/defaults.py [--rows FILE] [--tasks ...] [--contenders ...] [--seeds 1 2 3] [--steps N]

Each run appends a line of JSON to the file, and runs that it has already are skipped. The table at the end is made from
all its rows. One evaluator plays the same episodes with every model, and with random actions. Requires
`pip install -e '.[benchmark]' 'gymnasium[box2d,mujoco]' minigrid minatar`, and under two CPU hours.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import statistics
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import gymnasium
import torch
from gymnasium import wrappers

import gala

sys.path.append(str(Path(__file__).parents[1] / "simulators"))  # for `HELD_OUT`


DOOR_KEY: Final = "minigrid:MiniGrid-DoorKey-5x5-v0"
TASKS: Final = (
    "Acrobot-v1",  # discrete actions
    "Pendulum-v1",  # continuous actions
    "FrozenLake-v1",  # discrete observations, random transitions
    DOOR_KEY,  # a Dict with a small image, a sparse reward
    "LunarLander-v3",  # Box2D
    "Hopper-v5",  # MuJoCo
)
HELD_OUT: Final = ("InvertedPendulum-v5", "minatar_breakout:MinAtar-Breakout-v0")
"""Further tasks for `more_learners.py`, which had no part in any tuning. The second has images."""
ROWS: Final = Path(__file__).parents[1] / "results/defaults.jsonl"
STEPS: Final = 100_000
STABLE_BASELINES3, RANDOM = "Stable-Baselines3", "random"
CONTENDERS: Final = (RANDOM, STABLE_BASELINES3, "GALA-1")
TEST_SEEDS: Final = range(10_000, 10_030)

Policy = Callable[[Any, bool], Any]
"""Maps an observation, and whether to act greedily, to an action."""


def make_environment(task: str, contender: str) -> gymnasium.Env[Any, Any]:
    """Create a task. Stable-Baselines3 refuses MiniGrid's mission text, so it gets the other entries as a vector."""
    env = gymnasium.make(task)
    if (task, contender) == (DOOR_KEY, STABLE_BASELINES3):
        flat: gymnasium.Env[Any, Any] = wrappers.FlattenObservation(
            wrappers.FilterObservation(env, ["direction", "image"])
        )
        return flat
    return env


def train(contender: str, task: str, seed: int, steps: int, env: gymnasium.Env[Any, Any]) -> Policy:
    """Train with nothing but the task, the steps and the seed."""
    if contender == RANDOM:
        env.action_space.seed(seed)
        return lambda observation, greedy: env.action_space.sample()
    model: Any
    if contender == STABLE_BASELINES3:
        from stable_baselines3 import PPO

        model = PPO("MlpPolicy", make_environment(task, contender), seed=seed, device="cpu").learn(steps)
    else:
        with tempfile.TemporaryDirectory() as folder:
            run = gala.train(
                algorithm="GALA-PPO",
                environment=task,
                total_steps=steps,
                seed=seed,
                output=folder,
                progress=False,
            )
            model = gala.load(run.path, env)
    return lambda observation, greedy: model.predict(observation, deterministic=greedy)[0]


def score(policy: Policy, env: gymnasium.Env[Any, Any], *, greedy: bool) -> float:
    """Return the mean return on `TEST_SEEDS`."""
    torch.manual_seed(0)
    total, is_discrete = 0.0, isinstance(env.action_space, gymnasium.spaces.Discrete)
    for seed in TEST_SEEDS:
        observation, is_over = env.reset(seed=seed)[0], False
        while not is_over:
            action = policy(observation, greedy)
            observation, reward, terminated, truncated, _ = env.step(int(action) if is_discrete else action)
            total, is_over = total + float(reward), terminated or truncated
    return round(total / len(TEST_SEEDS), 3)


def measure(contender: str, task: str, seed: int, steps: int) -> dict[str, Any]:
    """Train and evaluate one model. The CPU time includes GALA's start and its own evaluations."""
    with make_environment(task, contender) as env:
        before = sum(os.times()[:4])
        policy = train(contender, task, seed, steps, env)
        seconds = round(sum(os.times()[:4]) - before)
        scores = {"greedy": score(policy, env, greedy=True), "sampled": score(policy, env, greedy=False)}
    return {"task": task, "contender": contender, "seed": seed, "steps": steps, "cpuSeconds": seconds, **scores}


def read_rows(file: Path) -> list[dict[str, Any]]:
    """Return the rows of a file, which may not exist yet."""
    return [json.loads(line) for line in file.read_text().splitlines()] if file.exists() else []


def format_table(rows: list[dict[str, Any]], key: str) -> str:
    """Return a Markdown table of the mean of `key` over the seeds, and its range."""

    def format_cell(task: str, contender: str) -> str:
        values = [row[key] for row in rows if (row["task"], row["contender"]) == (task, contender)]
        if not values:
            return ""
        digits = 2 if max(map(abs, values)) <= 1 and key != "cpuSeconds" else 0
        return "{:,.{n}f} ({:,.{n}f} to {:,.{n}f})".format(statistics.mean(values), min(values), max(values), n=digits)

    lines = [[key, *CONTENDERS], ["---"] * (1 + len(CONTENDERS))]
    lines += [[task.rpartition(":")[2], *(format_cell(task, each) for each in CONTENDERS)] for task in TASKS]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def main() -> None:
    """Make the missing runs, and print the tables."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--rows", type=Path, default=ROWS)
    parser.add_argument("--tasks", nargs="+", choices=(*TASKS, *HELD_OUT), default=TASKS)
    parser.add_argument("--contenders", nargs="+", choices=CONTENDERS, default=CONTENDERS)
    parser.add_argument("--seeds", nargs="*", type=int, default=[1, 2, 3])
    parser.add_argument("--steps", type=int, default=STEPS)
    options = parser.parse_args()
    torch.set_num_threads(1)

    def select_rows() -> list[dict[str, Any]]:
        return [row for row in read_rows(options.rows) if row["steps"] == options.steps]

    for seed, task, contender in itertools.product(options.seeds, options.tasks, options.contenders):
        if all((row["seed"], row["task"], row["contender"]) != (seed, task, contender) for row in select_rows()):
            line = json.dumps(measure(contender, task, seed, options.steps))
            print(line, flush=True)
            with options.rows.open("a") as file:
                print(line, file=file)
    print(*(format_table(select_rows(), key) for key in ("greedy", "sampled", "cpuSeconds")), sep="\n\n")


if __name__ == "__main__":
    main()
