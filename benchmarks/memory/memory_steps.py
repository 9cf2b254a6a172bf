"""Measure the steps that GALA-PPO with a GRU and sb3-contrib's RecurrentPPO need for a score on tasks of POPGym.

    python benchmarks/memory/memory_steps.py [--rows FILE] [--tasks ...] [--contenders ...] [--seeds 1 2 3]
        [--release NAME]

One evaluator plays the same greedy episodes with every model, whenever its steps have grown by a tenth. A run ends at
the goal or at its cap. Each run appends a line of JSON to the file, and runs that it has already are skipped. Requires
`pip install -e '.[benchmark]' sb3-contrib popgym`.
"""

from __future__ import annotations

import argparse
import itertools
import sys
import time
from collections.abc import Callable, Generator
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Any, Final

import gymnasium
import numpy as np
import torch

from gala.spec import parse
from gala_worker.evaluation.episodes import make_evaluation_policy
from gala_worker.model.flat import FlatState

sys.path.extend(str(Path(__file__).parents[1] / folder) for folder in ("ppo", "shared", "zoo"))

from defaults import read_rows
from ppo_contenders import print_result
from virtual_run import VirtualRun

ROWS: Final = Path(__file__).parents[1] / "results/memory/steps.jsonl"
GOALS: Final = {"PositionOnlyCartPoleEasy": 0.9, "RepeatFirstEasy": 0.5, "RepeatPreviousEasy": 0.25}
"""The best return is 1 on each task."""
TEST_SEEDS: Final = range(1000, 1016)
SIMULATORS: Final = 16
SHORT_ROLLOUTS: Final[dict[str, Any]] = {
    "rolloutLength": 16,
    "epochs": 4,
    "minibatches": 2,
    "learningRate": 3e-3,
    "learningRateSchedule": "constant",
    "discount": 0.98,
    "gaeLambda": 0.8,
}
"""They cost a third of the defaults' CPU time for a step. The last two are the RL Zoo's for CartPoleNoVel-v1."""
ZOO_POLICY: Final = {"recurrent": True, "hiddenSizes": [64], "activation": "relu", "initialization": "torch"}
ZOO: Final = SHORT_ROLLOUTS | {"rolloutLength": 32, "epochs": 20, "minibatches": 1, "learningRate": 1e-3}
"""With eight simulators, these two are RL Baselines3 Zoo's CartPoleNoVel-v1 (hyperparams/ppo_lstm.yml), less decay."""
RECURRENT_PPO: Final = "RecurrentPPO"
CONTENDERS: Final[dict[str, dict[str, Any]]] = {
    "one learner": {},
    "one learner, independent": {"environment": {"independent": True}},
    "four learners": {"learners": 4, "totalSteps": 80_000},
    "no memory": {"policy": {}},
    RECURRENT_PPO: {"policy": ZOO_POLICY, "hyperparameters": SHORT_ROLLOUTS | {"learningRate": 1e-2}},
    f"{RECURRENT_PPO}, Zoo": {"policy": ZOO_POLICY, "hyperparameters": ZOO, "environment": {"simulators": 8}},
    "one learner, defaults": {"hyperparameters": {}, "totalSteps": 8192},
    "two learners, defaults": {"hyperparameters": {}, "learners": 2, "totalSteps": 65_536},
}
"""The changes to the spec of `build_spec`. Runs with the default hyperparameters have no goal."""

Act = Callable[[Any, Any], tuple[Any, Any]]
"""Maps observations [B, D] and a state, which is None at the start, to greedy actions [B] and the next state."""
Training = Generator[tuple[int, Act]]
"""Yields the steps so far and the policy, whenever it is to be scored."""


def build_spec(task: str, contender: str, seed: int) -> dict[str, Any]:
    """Return a contender's spec. Its `totalSteps` is the cap."""
    changes = CONTENDERS[contender]
    environment = {"id": f"popgym:popgym-{task}-v0", "simulators": SIMULATORS} | changes.get("environment", {})
    shared = {"learners": 1, "totalSteps": 40_000, "policy": {"recurrent": True}, "hyperparameters": SHORT_ROLLOUTS}
    return {"algorithm": "GALA-PPO", "seed": seed, **shared, **changes, "environment": environment}


def make_simulator(spec: dict[str, Any]) -> gymnasium.Env[Any, Any]:
    """Create the task with float32 vectors as observations. A card is one-hot, as GALA encodes it by itself."""
    simulator: gymnasium.Env[Any, Any] = gymnasium.make(spec["environment"]["id"])
    simulator = gymnasium.wrappers.FlattenObservation(simulator)
    simulator = gymnasium.wrappers.DtypeObservation(simulator, np.float32)
    vars(simulator)["owed_seconds"] = 0.0  # for `VirtualSimulators`
    return simulator


def list_checks(cap: int) -> list[int]:
    """Return the steps at which a model is scored."""
    checks = (round(2000 * 1.1**power) for power in itertools.count())
    return [*itertools.takewhile(lambda steps: steps < cap, checks), cap]


def score(act: Act, simulators: list[gymnasium.Env[Any, Any]]) -> float:
    """Return the mean return on `TEST_SEEDS`, which have a simulator each."""
    observations = [each.reset(seed=seed)[0] for each, seed in zip(simulators, TEST_SEEDS, strict=True)]
    running, state, total = set(range(len(simulators))), None, 0.0
    while running:
        actions, state = act(np.stack(observations), state)
        for index in list(running):
            observations[index], reward, terminated, truncated, _ = simulators[index].step(actions[index])
            total += float(reward)
            if terminated or truncated:
                running.remove(index)
    return total / len(simulators)


def train_recurrent_ppo(spec: dict[str, Any]) -> Training:
    """Train with the spec's hyperparameters, and normalised observations and rewards."""
    from stable_baselines3.common.env_util import make_vec_env
    from stable_baselines3_run import make_model, wrap_normalisation

    run = parse({"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": "run"}, "spec": spec}).spec
    simulators = make_vec_env(partial(make_simulator, spec), run.environment.simulators, seed=run.seed)
    model = make_model(run, normalised := wrap_normalisation(run, simulators))

    def act(observations: Any, state: Any) -> tuple[Any, Any]:
        actions, state = model.predict(normalised.normalize_obs(observations), state, deterministic=True)
        return actions, state

    for steps in list_checks(run.total_steps):
        if steps > model.num_timesteps:
            model.learn(steps - model.num_timesteps, reset_num_timesteps=False)
            yield model.num_timesteps, act


def train_gala(spec: dict[str, Any]) -> Training:
    """Train in virtual time. The policy is the mean of the learners."""

    def make_environments(rank: int) -> list[Any]:
        return [make_simulator(spec) for _ in range(SIMULATORS)]

    is_independent = spec["environment"].get("independent")
    with VirtualRun(spec, make_environments=make_environments if is_independent else None) as run:
        policy = make_evaluation_policy(run.plan.spec, run.learners[0].agent.simulators)
        flat = FlatState(policy, policy.gossiped_buffers())

        def act(observations: Any, state: Any) -> tuple[Any, Any]:
            starts = torch.full((len(observations),), state is None)
            state = policy.initial_state(len(observations)) if state is None else state
            with torch.no_grad():
                output = policy(policy.encode(observations), state, starts)
                return policy.actions.to_environment(policy.actions.mode(output.parameters)), output.state

        for steps in list_checks(spec["totalSteps"]):
            if steps > run.steps:  # else a whole rollout has passed this check too
                run.train(steps if steps < spec["totalSteps"] else np.inf)
                flat.vector.copy_(run.average())
                yield run.steps, act


def measure(task: str, contender: str, seed: int) -> dict[str, Any]:
    """Return the steps of all learners until the goal, which are None for a miss, and the curve of steps and scores."""
    began, spec = time.process_time(), build_spec(task, contender, seed)
    goal = GOALS[task] if spec["hyperparameters"] else None
    curve: list[tuple[int, float]] = []
    reached: int | None = None
    training = train_recurrent_ppo(spec) if contender.startswith(RECURRENT_PPO) else train_gala(spec)
    with ExitStack() as stack:
        simulators = [stack.enter_context(make_simulator(spec)) for _ in TEST_SEEDS]
        for steps, act in stack.enter_context(closing(training)):
            curve.append((steps, round(mean := score(act, simulators), 2)))
            if goal is not None and mean >= goal:
                reached = steps
                break
    return {"goal": goal, "steps": reached, "cpu_seconds": round(time.process_time() - began), "curve": curve}


def main() -> None:
    """Make the missing runs, and print each."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--rows", type=Path, default=ROWS)
    parser.add_argument("--tasks", nargs="+", choices=list(GOALS), default=list(GOALS))
    parser.add_argument("--contenders", nargs="+", choices=list(CONTENDERS), default=list(CONTENDERS)[:5])
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    parser.add_argument("--release", default="0.8.0", help="the version of GALA, for the rows")
    options = parser.parse_args()
    torch.set_num_threads(1)
    # These two only save CPU time.
    torch.set_flush_denormal(True)
    torch.distributions.Distribution.set_default_validate_args(False)
    for seed, task, contender in itertools.product(options.seeds, options.tasks, options.contenders):
        run = {"task": task, "contender": contender, "release": options.release, "seed": seed}
        if not any(run.items() <= row.items() for row in read_rows(options.rows)):
            print_result(run | measure(task, contender, seed), options.rows)


if __name__ == "__main__":
    main()
