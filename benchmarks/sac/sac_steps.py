"""Measure the steps that GALA-SAC, Stable-Baselines3's SAC and GALA-PPO need for a score, each with its defaults.

    python benchmarks/sac/sac_steps.py [--rows FILE] [--tasks ...] [--contenders ...] [--seeds 1 2 3] [--steps N]

One evaluator plays the same five greedy episodes with every model, whenever its steps have grown by a quarter. A run
ends at the goal, or at its contender's cap. With `--steps` it makes that many steps, whatever its score. Each run
appends a line of JSON to the file, and runs that it has already are skipped. The table at the end is made from all its
rows. Requires `pip install -e '.[benchmark,mujoco]' 'gymnasium[box2d]'`, and about two CPU hours.
"""

from __future__ import annotations

import argparse
import itertools
import math
import statistics
import sys
import time
from collections.abc import Callable, Generator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any, Final

import gymnasium
import numpy as np
import torch

from gala_worker.evaluation.episodes import make_evaluation_policy
from gala_worker.model.flat import FlatState

sys.path.extend(str(Path(__file__).parents[1] / folder) for folder in ("ppo", "shared"))

from defaults import STABLE_BASELINES3, read_rows
from ppo_contenders import print_result
from virtual_run import VirtualRun

ROWS: Final = Path(__file__).parents[1] / "results/sac/steps.jsonl"
GOALS: Final = {
    "Pendulum-v1": -277.0,
    "InvertedPendulum-v5": 900.0,
    "Reacher-v5": -7.0,
    "HalfCheetah-v5": 300.0,
    # These four had no part in the choice of GALA-SAC's defaults.
    "InvertedDoublePendulum-v5": 1000.0,
    "Hopper-v5": 500.0,
    "Pusher-v5": -45.0,
    "LunarLanderContinuous-v3": 0.0,
}
"""Early scores, far below the best ones, since Stable-Baselines3's gradient steps are costly."""
GALA_SAC, GALA_PPO = "GALA-SAC", "GALA-PPO"
CAPS: Final = {GALA_SAC: 16_000, STABLE_BASELINES3: 8_000, GALA_PPO: 128_000}
TEST_SEEDS: Final = range(1000, 1005)

Act = Callable[[Any], Any]
"""Maps observations [B, D] to greedy actions [B, A]."""
Training = Generator[tuple[int, Act]]
"""Yields the steps so far and the policy, whenever it is to be scored."""


def list_checks(cap: int) -> list[int]:
    """Return the steps at which a model is scored: three for each doubling from 500 on, and the cap."""
    checks = (round(500 * 2 ** (third / 3)) for third in itertools.count())
    return [*itertools.takewhile(lambda steps: steps < cap, checks), cap]


def score(act: Act, simulators: list[gymnasium.Env[Any, Any]]) -> float:
    """Return the mean return on `TEST_SEEDS`, which have a simulator each."""
    running = {each: each.reset(seed=seed)[0] for each, seed in zip(simulators, TEST_SEEDS, strict=True)}
    total = 0.0
    while running:
        for simulator, action in zip(list(running), act(np.stack(list(running.values()))), strict=True):
            running[simulator], reward, terminated, truncated, _ = simulator.step(action)
            total += float(reward)
            if terminated or truncated:
                del running[simulator]
    return total / len(simulators)


def train_stable_baselines3(task: str, seed: int, cap: int) -> Training:
    """Train its SAC on one simulator."""
    from stable_baselines3 import SAC

    model = SAC("MlpPolicy", task, seed=seed, device="cpu")
    for steps in list_checks(cap):
        model.learn(steps - model.num_timesteps, reset_num_timesteps=False)
        yield model.num_timesteps, lambda observations: model.predict(observations, deterministic=True)[0]


def train_gala(algorithm: str, task: str, seed: int, cap: int) -> Training:
    """Train one learner in virtual time. The cap is its `totalSteps`, and so the end of its schedules."""
    spec = {"algorithm": algorithm, "environment": {"id": task}, "learners": 1, "totalSteps": cap, "seed": seed}
    with VirtualRun(spec) as run:
        policy = make_evaluation_policy(run.plan.spec, run.learners[0].agent.simulators)
        flat = FlatState(policy, policy.gossiped_buffers())

        def act(observations: Any) -> Any:
            with torch.no_grad():
                output = policy(policy.encode(observations.astype(np.float32)))
                return policy.actions.to_environment(policy.actions.mode(output.parameters))

        for steps in list_checks(cap):
            if steps > run.steps:  # else a whole rollout has passed this check too
                run.train(steps)
                flat.vector.copy_(run.average())
                yield run.steps, act


def measure(contender: str, task: str, seed: int, cap: int, goal: float | None) -> dict[str, Any]:
    """Return the steps until the goal, which are None for a miss, and the curve of steps and scores."""
    began = time.process_time()
    curve: list[tuple[int, float]] = []
    reached: int | None = None
    is_ours = contender != STABLE_BASELINES3
    training = train_gala(contender, task, seed, cap) if is_ours else train_stable_baselines3(task, seed, cap)
    with ExitStack() as stack:
        simulators = [stack.enter_context(gymnasium.make(task)) for _ in TEST_SEEDS]
        for steps, act in stack.enter_context(closing(training)):
            curve.append((steps, round(mean := score(act, simulators), 1)))
            if goal is not None and mean >= goal:
                reached = steps
                break
    return {"steps": reached, "cpu_seconds": round(time.process_time() - began), "curve": curve}


def format_table(rows: list[dict[str, Any]]) -> str:
    """Return a Markdown table of each seed's thousands of steps, and of the ratios of the medians.

    A miss counts as the cap, so a ratio with a missed median is a bound.
    """
    lines = [["thousands of steps", "goal", *CAPS, *(f"share of {name}'s" for name in list(CAPS)[1:])]]
    lines.append(["---"] * len(lines[0]))
    for task, goal in GOALS.items():
        cells: list[str] = []
        medians: list[tuple[float, bool]] = []
        for name, cap in CAPS.items():
            found = [row for row in rows if [row[key] for key in ("task", "contender", "cap")] == [task, name, cap]]
            steps = [row["steps"] for row in sorted(found, key=lambda row: row["seed"]) if row["goal"] == goal]
            cells.append(", ".join(f"{each / 1000:.1f}" if each else "miss" for each in steps))
            median = statistics.median(each or math.inf for each in steps) if steps else math.nan
            medians.append((cap, True) if median == math.inf else (median, False))
        (ours, is_our_miss), *rivals = medians
        for theirs, is_their_miss in rivals:
            bound = "over " * is_our_miss + "under " * is_their_miss
            is_unknown = math.isnan(ours / theirs) or (is_our_miss and is_their_miss)
            cells.append("" if is_unknown else f"{bound}{ours / theirs:.2f}")
        lines.append([task, f"{goal:,.0f}", *cells])
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def main() -> None:
    """Make the missing runs, and print the table."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--rows", type=Path, default=ROWS)
    parser.add_argument("--tasks", nargs="+", choices=list(GOALS), default=list(GOALS))
    parser.add_argument("--contenders", nargs="+", choices=list(CAPS), default=list(CAPS))
    parser.add_argument("--seeds", nargs="*", type=int, default=[1, 2, 3])
    parser.add_argument("--steps", type=int, help="make this many steps, without a goal")
    options = parser.parse_args()
    torch.set_num_threads(1)
    # These two only save Stable-Baselines3 CPU time.
    torch.set_flush_denormal(True)
    torch.distributions.Distribution.set_default_validate_args(False)
    for seed, task, contender in itertools.product(options.seeds, options.tasks, options.contenders):
        goal, cap = (None, options.steps) if options.steps else (GOALS[task], CAPS[contender])
        run = {"task": task, "contender": contender, "seed": seed, "goal": goal, "cap": cap}
        if not any(run.items() <= row.items() for row in read_rows(options.rows)):
            print_result(run | measure(contender, task, seed, cap, goal), options.rows)
    print(format_table(read_rows(options.rows)))


if __name__ == "__main__":
    main()
