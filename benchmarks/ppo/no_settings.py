"""Train four tasks from a file with only the task and its steps, beside Stable-Baselines3's PPO with its defaults.

    python benchmarks/ppo/no_settings.py [--rows FILE] [--tasks ...] [--contenders ...] [--seeds 11 12 13]

Each run appends a line of JSON to the file, and runs that it has already are skipped. The evaluator and the
requirements are those of `defaults.py`. All runs take under a CPU hour.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any, Final

import defaults
import gymnasium
import torch

import gala
from gala import names

ROWS: Final = Path(__file__).parents[1] / "results/no-settings.jsonl"
STEPS: Final = {"CartPole-v1": 50_000, "Acrobot-v1": 100_000, "Pendulum-v1": 100_000, "LunarLander-v3": 300_000}
OPTIONS: Final = {"GALA": [], "GALA, eight learners": ["--learners", "8"]}
CONTENDERS: Final = (defaults.STABLE_BASELINES3, *OPTIONS)


def measure(contender: str, task: str, seed: int) -> dict[str, Any]:
    """Train and evaluate one model. The CPU time of `gala run` includes its start, its evaluations and its report."""
    if contender not in OPTIONS:
        return defaults.measure(contender, task, seed, STEPS[task])
    spec = {"environment": {"id": task}, "totalSteps": STEPS[task], "seed": seed}
    document = {"apiVersion": names.API_VERSION, "kind": names.KIND, "metadata": {"name": "run"}, "spec": spec}
    with tempfile.TemporaryDirectory() as folder, gymnasium.make(task) as env:
        (Path(folder) / "galarun.yaml").write_text(json.dumps(document))
        before, command = sum(os.times()[:4]), [sys.executable, "-m", "gala", "run", *OPTIONS[contender]]
        subprocess.run(command, cwd=folder, check=True, stdout=sys.stderr)
        seconds, model = round(sum(os.times()[:4]) - before), gala.load(Path(folder) / "runs/run", env)

        def act(observation: Any, greedy: bool) -> Any:
            return model.predict(observation, deterministic=greedy)[0]

        scores = {mode: defaults.score(act, env, greedy=mode == "greedy") for mode in ("greedy", "sampled")}
    return {"task": task, "contender": contender, "seed": seed, "steps": STEPS[task], "cpuSeconds": seconds, **scores}


def format_table(rows: list[dict[str, Any]]) -> str:
    """Return a Markdown table of each seed's greedy score, and the mean CPU time."""

    def format_cell(task: str, contender: str) -> str:
        found = [row for row in rows if (row["task"], row["contender"]) == (task, contender)]
        scores = ", ".join(f"{row['greedy']:,.0f}" for row in sorted(found, key=lambda row: row["seed"]))
        return f"{scores} in {statistics.mean(row['cpuSeconds'] for row in found):.0f} s" if found else ""

    lines = [["task", "steps", *CONTENDERS], ["---"] * (2 + len(CONTENDERS))]
    lines += [[task, f"{steps:,}", *(format_cell(task, each) for each in CONTENDERS)] for task, steps in STEPS.items()]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def main() -> None:
    """Make the missing runs, and print the table."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--rows", type=Path, default=ROWS)
    parser.add_argument("--tasks", nargs="+", choices=STEPS, default=list(STEPS))
    parser.add_argument("--contenders", nargs="+", choices=CONTENDERS, default=CONTENDERS)
    parser.add_argument("--seeds", nargs="*", type=int, default=[11, 12, 13])
    options = parser.parse_args()
    torch.set_num_threads(1)
    for seed, task, contender in itertools.product(options.seeds, options.tasks, options.contenders):
        done = [(row["seed"], row["task"], row["contender"]) for row in defaults.read_rows(options.rows)]
        if (seed, task, contender) not in done:
            line = json.dumps(measure(contender, task, seed))
            with options.rows.open("a") as file:
                print(line, file=file)
    print(format_table(defaults.read_rows(options.rows)))


if __name__ == "__main__":
    main()
