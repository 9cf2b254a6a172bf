"""Train the examples of a release on several releases, at a small size, and print their scores.

    python benchmarks/releases/compare.py [--commits 0b7c6418 HEAD] [--seeds 1] [--only CASE ...] [--rows FILE]

The examples are those of `--examples`, as a user of that release has them. Every release runs from its source, with
this interpreter's libraries. Runs that have a row are not repeated. Requires `make install-integrations`.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any, Final

HERE: Final = Path(__file__).parent
ROWS: Final = Path("releases.jsonl")
STEPS: Final = {
    "cartpole": 100_000,
    "cartpole-a2c": 60_000,
    "cartpole-a3c": 60_000,
    "cartpole-impala": 100_000,
    "cartpole-ppo": 100_000,
    "cartpole-sync-ppo": 60_000,
    "curiosity": 150_000,
    "curriculum": 500_000,
    "custom": 20_000,
    "custom-network": 50_000,
    "lander": 150_000,
    "memory": 30_000,
    "mujoco": 60_000,
    "pendulum": 100_000,
    "batched": 300_000,
    "multi-agent": 60_000,
    "reviews": 160,
    "sac": 16_000,
    "self-play": 30_000,
    "spirals": 300_000,
    "instructions": 30_000,
    "traffic": 20_000,
}
WITHOUT_ASYNC: Final = ("batched", "multi-agent", "reviews", "sac", "self-play", "spirals", "instructions", "traffic")
"""Batched or independent simulators, wrapped text, games of several agents, and custom trainers."""
# So few steps show no score. With synchronous gossip, equal computations give equal parameters.
ATARI: Final = ("totalSteps=3200", "gossip.maxStaleness=0", "evaluation.episodes=1", "evaluation.stopAtReturn=null")
SHORT_EPISODES: Final = "environment.kwargs.max_num_frames_per_episode=2000"
TWO_CORRIDORS: Final = ("environment.id=sharded:TwoCorridors", "evaluation.kwargs.is_mixed=true", "totalSteps=30000")
ASYNC: Final = "environment.kwargs.vectorization_mode=async"
SAC: Final = ("algorithm=GALA-SAC", "hyperparameters=null", "environment.simulators=2", "totalSteps=4000")
CASES: Final = {
    **{name: (name, f"totalSteps={steps}") for name, steps in STEPS.items()},
    **{f"{name}-async": (name, f"totalSteps={STEPS[name]}", ASYNC) for name in STEPS if name not in WITHOUT_ASYNC},
    "custom-sharded": ("custom", *TWO_CORRIDORS),
    "custom-sharded-async": ("custom", *TWO_CORRIDORS, ASYNC),
    "pendulum-sac": ("pendulum", *SAC, "learners=1"),
    "pendulum-sac-ring": ("pendulum", *SAC),
    "racetrack": ("racetrack", "totalSteps=1000", "evaluation.episodes=4"),
    "reviews-seeded": ("reviews", "totalSteps=160", "trainer.id=seeded_reviews:SeededReviews"),
    "spirals-full": ("spirals",),
    "spirals-slow": ("spirals", "trainer.id=sharded:SlowSpirals", "totalSteps=200000"),
    **{name: (name, *ATARI, SHORT_EPISODES) for name in ("atari", "breakout", "pong", "quickstart")},
}
"""By name: the example, and the fields that are changed."""


def git(*arguments: str) -> bytes:
    """Return the output of a git command in this repository."""
    return subprocess.run(["git", *arguments], cwd=HERE.parents[1], capture_output=True, check=True).stdout


def extract(commit: str, folder: Path, *paths: str) -> None:
    """Write these paths of a commit into a new folder."""
    folder.mkdir()
    subprocess.run(["tar", "-x"], input=git("archive", commit, *paths), cwd=folder, check=True)


def train(case: str, seed: int, source: Path, work: Path) -> dict[str, Any]:
    """Run a case in `work` with the release in `source`. Return its scores, or the end of its error message."""
    example, *fields = CASES[case]
    options = [f"--set=spec.{field}" for field in (*fields, f"seed={seed}")]
    command = [sys.executable, "-m", "gala", "run", f"examples/{example}.yaml", "--name=case", "--force", *options]
    path = os.pathsep.join(str(source / package) for package in ("common", "worker"))
    variables = os.environ | {"PYTHONPATH": path, "PYTHONDONTWRITEBYTECODE": "", "HF_HUB_DISABLE_TELEMETRY": "1"}
    ended = subprocess.run(command, cwd=work, env=variables, capture_output=True, text=True, check=False)
    if ended.returncode:
        return {"error": ended.stderr.strip().replace(str(work.parent), "")[-300:]}
    card = json.loads((work / "runs/case/final/card.json").read_text())
    records = map(json.loads, (work / "runs/case/learner-0/metrics.jsonl").read_text().splitlines())
    last = [record for record in records if record["kind"] == "train"][-1]
    scores = {
        mode: round(found["meanReturn"], 3) for mode, found in card["evaluation"].items() if isinstance(found, dict)
    }
    return scores | {"steps": last["globalSteps"], "parameterNorm": last["parameterNorm"]}


def read_rows(path: Path) -> dict[tuple[str, str, int], dict[str, Any]]:
    """Return the rows of a file, which may not exist yet, by case, commit and seed."""
    rows = map(json.loads, path.read_text().splitlines() if path.exists() else ())
    return {(row["case"], row["commit"], row["seed"]): row for row in rows}


def format_table(path: Path, commits: list[str]) -> str:
    """Return the greedy score of each seed; for Atari, the norm of the parameters."""
    rows = sorted(read_rows(path).items())
    lines = [["case", *commits], ["---"] * (1 + len(commits))]
    for case, (_, *fields) in CASES.items():
        key, form = ("parameterNorm", ".6f") if SHORT_EPISODES in fields else ("greedy", ".4g")
        cells = ([row for name, row in rows if name[:2] == (case, commit)] for commit in commits)
        lines.append(
            [case, *(", ".join(format(row[key], form) if key in row else "error" for row in it) for it in cells)]
        )
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def main() -> None:
    """Make the missing runs, and print the table."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--commits", nargs="+", default=["0b7c6418", "HEAD"])
    parser.add_argument("--examples", default="0b7c6418", metavar="COMMIT")
    parser.add_argument("--seeds", type=int, nargs="+", default=[1])
    parser.add_argument("--only", nargs="+", default=list(CASES), choices=list(CASES), metavar="CASE")
    parser.add_argument("--rows", type=Path, default=ROWS)
    options = parser.parse_args()
    commits = [git("rev-parse", "--short=8", each).decode().strip() for each in options.commits]
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        extract(options.examples, folder / "work", "examples")
        for module in ("sharded.py", "seeded_reviews.py"):
            shutil.copy(HERE / module, folder / "work")
        for commit in commits:
            extract(commit, folder / commit, "common", "worker", "examples")
        for seed, case, commit in itertools.product(options.seeds, options.only, commits):
            if (case, commit, seed) not in read_rows(options.rows):
                row = {"case": case, "commit": commit, "seed": seed} | train(
                    case, seed, folder / commit, folder / "work"
                )
                with options.rows.open("a") as file:
                    print(json.dumps(row), file=file)
    print(format_table(options.rows, commits))


if __name__ == "__main__":
    main()
