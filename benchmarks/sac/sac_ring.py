"""Measure what a ring costs GALA-SAC in steps, in virtual time and on four hosts of which one is lost for a minute.

    python benchmarks/sac/sac_ring.py [--tasks ...] [--learners 1 4] [--simulators 8] [--seeds 1 2 3] [--rows FILE]
    python benchmarks/sac/sac_ring.py --hosts [--seeds 1]

The learners share the run's `--simulators`, and have the default settings. In virtual time their mean plays the greedy
episodes of `sac_steps` whenever the run's steps have grown by a twentieth. That requires `pip install -e '.[mujoco]'`.

With `--hosts`, each of four hosts has one learner with two `sleeping_simulators` of Pendulum, whose steps take 0.15 s.
One host loses its power after 30 s, and joins again a minute later. That requires root, and Debian's iproute2.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import math
import os
import shutil
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, Final

import gymnasium
import numpy as np
import torch

from gala.run_folder.rundir import read_last_train_record
from gala_worker.evaluation.episodes import make_evaluation_policy
from gala_worker.model.flat import FlatState

sys.path.extend(str(Path(__file__).parents[1] / folder) for folder in ("ppo", "shared", "simulators"))

from contenders import BENCHMARKS, Contender, LaunchPlan
from hosts_race import GALA, HOSTS, LOSS_SECONDS, RETURN_SECONDS, TASK, join
from namespace_hosts import Hosts
from ppo_contenders import INDEPENDENT, TASKS, Entry, describe_run, find_crossing, print_result, start_together
from sac_steps import TEST_SEEDS, score
from sleeping_simulators import SIMULATORS
from virtual_run import VirtualRun

ROWS: Final = Path(__file__).parents[1] / "results/sac/ring.jsonl"
GOALS: Final = {"Pendulum-v1": -277.0, "InvertedPendulum-v5": 900.0, "Reacher-v5": -6.0}
"""On Reacher, a policy that has learned only to keep still can score -7."""
TOTAL_STEPS: Final = 16_000
FIRST_CHECK, CHECK_GROWTH = 500, 1.05
END_SECONDS: Final = 210.0
PERIOD_SECONDS: Final = 30
"""That of an episode on a host, and of the mean returns in the result."""


def measure_steps(task: str, learners: int, simulators: int, seed: int) -> dict[str, Any]:
    """Return the run's steps until the task's goal, which are None for a miss, and the curve of steps and scores."""
    environment = {"id": task, "simulators": simulators // learners}
    spec = {"algorithm": "GALA-SAC", "learners": learners, "totalSteps": TOTAL_STEPS, "seed": seed}
    with VirtualRun(spec | {"environment": environment}) as run, contextlib.ExitStack() as stack:
        players = [stack.enter_context(gymnasium.make(task)) for _ in TEST_SEEDS]
        policy = make_evaluation_policy(run.plan.spec, run.learners[0].agent.simulators)
        flat, curve = FlatState(policy, policy.gossiped_buffers()), []

        @torch.no_grad()
        def act(observations: Any) -> Any:
            output = policy(policy.encode(observations.astype(np.float32)))
            return policy.actions.to_environment(policy.actions.mode(output.parameters))

        while run.steps < TOTAL_STEPS:
            run.train(max(FIRST_CHECK, CHECK_GROWTH * run.steps))
            flat.vector.copy_(run.average())
            curve.append((run.steps, round(mean := score(act, players), 1)))
            if mean >= GOALS[task]:
                return {"steps": run.steps, "curve": curve}
    return {"steps": None, "curve": curve}


def start_leader(hosts: Hosts, seed: int) -> Contender:
    """Start `gala run --listen`, with frequent checkpoints, so that the lost host has one."""
    run = describe_run(hosts.folder, Entry(TASK, INDEPENDENT, HOSTS, 0.0, seed), "even")
    run["spec"] = {key: run["spec"][key] for key in ("learners", "seed", "worker", "evaluation", "code")} | {
        "algorithm": "GALA-SAC",
        "environment": run["spec"]["environment"] | {"simulators": SIMULATORS // HOSTS},
        "totalSteps": 100_000,
        "checkpoint": {"everySeconds": 10},
        "runPolicy": {"minLearners": HOSTS},
    }
    (hosts.folder / "node0" / "run.yaml").write_text(json.dumps(run))
    shutil.copy(BENCHMARKS / "simulators/sleeping_simulators.py", hosts.folder / "node0")
    return Contender(hosts.folder, LaunchPlan([hosts.on("node0", *GALA, "run", "run.yaml", "--listen")], []))


def lose_a_host(seed: int) -> dict[str, Any]:
    """Return when the last eight training episodes reached the goal, each period's mean return, and the last counts."""
    with tempfile.TemporaryDirectory() as folder, contextlib.closing(Hosts(HOSTS, Path(folder, "hosts"))) as hosts:
        leader, victim = start_leader(hosts, seed), hosts.names[1 + seed % (HOSTS - 1)]
        for node in hosts.names[1:]:
            join(hosts, node, leader)
        began = start_together([leader], 1)
        for seconds in (LOSS_SECONDS, RETURN_SECONDS, END_SECONDS):
            time.sleep(max(0.0, began + seconds - time.time()))
            leader.check_running()
            hosts.set_link(victim, is_up=seconds != LOSS_SECONDS)
            if seconds == LOSS_SECONDS:
                hosts.kill(victim)
            elif seconds == RETURN_SECONDS:
                join(hosts, victim, leader)
        crossing, steps = find_crossing(leader, TASKS[TASK].threshold, 1)
        returns: dict[int, list[float]] = {}
        for ended_at, _, earned in np.loadtxt(hosts.folder / "episodes"):
            if not math.isnan(earned):
                returns.setdefault(PERIOD_SECONDS * math.ceil((ended_at - began) / PERIOD_SECONDS), []).append(earned)
        files = sorted(hosts.folder.glob("node0/runs/timed/learner-*/metrics.jsonl"))
        records = [read_last_train_record(file) or {} for file in files]
        return {
            "seconds": crossing and round(crossing - began, 1),
            "steps": steps,
            "returns": {until: [len(each), round(float(np.mean(each)))] for until, each in returns.items()},
            "learners": {key: [each.get(key) for each in records] for key in ("steps", "bufferSteps", "gradientSteps")},
            "load": round(os.getloadavg()[0], 1),
        }


def main() -> None:
    """Run the benchmark and print each run."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--hosts", action="store_true")
    parser.add_argument("--tasks", nargs="+", choices=list(GOALS), default=list(GOALS))
    parser.add_argument("--learners", nargs="+", type=int, default=[1, 4])
    parser.add_argument("--simulators", type=int, default=SIMULATORS, help="those of the whole run")
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    parser.add_argument("--rows", type=Path, default=ROWS, help="file to which each run is appended")
    options = parser.parse_args()
    torch.set_num_threads(1)
    for seed in options.seeds:
        if options.hosts:
            print_result({"task": TASK, "hosts": HOSTS, "seed": seed} | lose_a_host(seed), options.rows)
            continue
        for task, learners in itertools.product(options.tasks, options.learners):
            run = {"task": task, "learners": learners, "simulators": options.simulators, "seed": seed}
            print_result(run | measure_steps(**run), options.rows)


if __name__ == "__main__":
    main()
