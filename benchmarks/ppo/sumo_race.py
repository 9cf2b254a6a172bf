"""Train the traffic light of examples/traffic.py with GALA-PPO and Stable-Baselines3, with and without crashes.

    python benchmarks/ppo/sumo_race.py [--seeds 1 2 3] [--stretches 0 7] [--output FILE]

Both have the example's settings and 16 SUMO servers. With crashes, a random server is killed 5 s after the first step
and then every 30 s. Stable-Baselines3 then ends, and is started again from the checkpoint of its last update. A stretch
of 7 makes each step sleep for seven times its CPU time, as if 16 slower cores ran the simulators.
The clock runs from the first step until the last 16 training episodes reach `THRESHOLD`. The final score is that of
greedy actions on the same 16 episodes. Requires `pip install -e '.[benchmark,traffic]'`, Linux and idle cores.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import multiprocessing
import os
import random
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final

import psutil
import yaml

ROOT: Final = Path(__file__).resolve().parents[2]
sys.path.append(str(ROOT))

from examples.traffic import Junction as Junction  # noqa: E402 it needs the line above

from gala.processes import descendants  # noqa: E402

GALA, STABLE_BASELINES3 = "GALA-PPO", "Stable-Baselines3"
THRESHOLD: Final = -8.0
"""Just above the score of `serve_more_cars`."""
FIRST_KILL_SECONDS, KILL_SECONDS = 5.0, 30.0
TEST_SEEDS: Final = range(10_000, 10_016)

Policy = Callable[[Any, int], Any]
"""Maps an observation and the number of its step to an action."""


class TimedJunction(Junction):
    """Appends the times of its first step and of each episode's end to a log, and stretches its steps."""

    def __init__(self, log: str, stretch: float) -> None:
        super().__init__()
        self._log, self._stretch, self._return, self._has_stepped = Path(log), stretch, 0.0, False

    def step(self, action: Any) -> Any:
        if not self._has_stepped:
            self._has_stepped = True
            self._write(None)
        self._return, before = self._return if self.seconds else 0.0, self._count_cpu_seconds()
        result = super().step(action)
        time.sleep(self._stretch * (self._count_cpu_seconds() - before))
        self._return += result[1]
        if result[3]:
            self._write(self._return)
        return result

    def _count_cpu_seconds(self) -> float:
        if not self._stretch or self._server is None:
            return 0.0
        return time.process_time() + int(Path(f"/proc/{self._server.pid}/schedstat").read_text().split()[0]) / 1e9

    def _write(self, value: float | None) -> None:
        if "GALA_RANK" in os.environ:  # not the check before training, nor the final evaluation
            with self._log.open("a") as file:
                file.write(json.dumps([time.time(), value]) + "\n")


def read_example() -> dict[str, Any]:
    """Return the example's GalaRun."""
    document: dict[str, Any] = yaml.safe_load((ROOT / "examples/traffic.yaml").read_text())
    return document


def train_stable_baselines3(folder: Path, seed: int, stretch: float) -> None:
    """Train PPO on a `SubprocVecEnv`, from the folder's checkpoint if it has one."""
    import torch
    from stable_baselines3 import PPO
    from stable_baselines3.common.vec_env import SubprocVecEnv, VecNormalize

    torch.set_num_threads(1)
    spec = read_example()["spec"]
    hyper, num, total = spec["hyperparameters"], spec["environment"]["totalSimulators"], spec["totalSteps"]
    # This shortens a restart. With the start method "fork" it would be shorter still, but a crash would hang the run.
    multiprocessing.set_forkserver_preload(["stable_baselines3", "sumo_race"])
    simulators = SubprocVecEnv([partial(TimedJunction, str(folder / "episodes"), stretch)] * num)
    size = hyper["rolloutLength"] * num
    if (folder / "model.zip").exists():
        env = VecNormalize.load(str(folder / "statistics"), simulators)
        model = PPO.load(folder / "model.zip", env)
        model.set_random_seed(seed * 100_000 + model.num_timesteps)
    else:
        env = VecNormalize(simulators, gamma=hyper["discount"])
        settings = {"n_steps": size // num, "n_epochs": hyper["epochs"], "gamma": hyper["discount"]}
        model = PPO("MlpPolicy", env, batch_size=size // hyper["minibatches"], seed=seed * 100_000, **settings)
    while model.num_timesteps < total:
        rate = hyper["learningRate"] * (1 - model.num_timesteps / total)
        model.lr_schedule = lambda progress, rate=rate: rate
        model.learn(size, reset_num_timesteps=False)
        model.save(folder / "model.zip")
        env.save(str(folder / "statistics"))


def load_policy(contender: str, folder: Path, env: Junction) -> Policy:
    """Return the greedy policy of a finished run."""
    if contender == GALA:
        import gala

        player = gala.load(folder / "traffic", env)
        return lambda observation, step: player.predict(observation, deterministic=True)[0]
    from stable_baselines3 import PPO
    from stable_baselines3.common.vec_env import DummyVecEnv, VecNormalize

    model, scales = (
        PPO.load(folder / "model.zip"),
        VecNormalize.load(str(folder / "statistics"), DummyVecEnv([lambda: env])),
    )
    return lambda observation, step: model.predict(scales.normalize_obs(observation), deterministic=True)[0]


def score(policy: Policy, env: Junction) -> float:
    """Return the mean return on `TEST_SEEDS`."""
    total = 0.0
    for seed in TEST_SEEDS:
        observation = env.reset(seed=seed)[0]
        for step in itertools.count():
            observation, reward, _, is_over, _ = env.step(policy(observation, step))
            total += reward
            if is_over:
                break
    return round(total / len(TEST_SEEDS), 2)


def make_fixed_plan(steps: int) -> Policy:
    """Return the plan that switches every so many steps. Both roads have the same demand on average."""
    return lambda observation, step: step // steps % 2


def serve_more_cars(observation: Any, step: int) -> int:
    """Give the green to the road with more cars."""
    return int(observation[3] + observation[9] > observation[0] + observation[6])


def build_command(contender: str, folder: Path, seed: int, stretch: float) -> list[str]:
    """Return the command that trains a contender in `folder`."""
    if contender == STABLE_BASELINES3:
        call = f"r.train_stable_baselines3(r.Path({str(folder)!r}), {seed}, {stretch})"
        return ["env", "GALA_RANK=0", sys.executable, "-c", f"import sumo_race as r; {call}"]
    document = read_example()
    spec, kwargs = document["spec"], {"log": str(folder / "episodes"), "stretch": stretch}
    spec["environment"] |= {"id": "sumo_race:TimedJunction", "kwargs": kwargs}
    spec |= {"seed": seed, "code": None, "evaluation": {"everySteps": 0, "episodes": 1}}
    (folder / "run.yaml").write_text(yaml.safe_dump(document))
    return [sys.executable, "-m", "gala", "run", str(folder / "run.yaml"), "--output", str(folder)]


def race(contender: str, seed: int, stretch: float, *, crashes: bool, env: Junction) -> dict[str, Any]:
    """Train one contender, and return its result."""
    with tempfile.TemporaryDirectory() as name, Path(name, "log").open("w") as log:
        folder, rng, kills, starts, began = Path(name), random.Random(seed), 0, 0, None
        command, variables = (
            build_command(contender, folder, seed, stretch),
            {"PYTHONPATH": str(ROOT / "benchmarks/ppo"), "SUMO_RACE": name},
        )
        process = None
        while process is None or process.poll() != 0:
            if process is None or process.poll() is not None:
                descendants.send_signal(descendants.list_marked("SUMO_RACE", name))
                if (starts := starts + 1) > kills + 1:
                    raise RuntimeError(f"{contender} has failed by itself:\n{(folder / 'log').read_text()}")
                process = subprocess.Popen(command, stdout=log, stderr=log, env=os.environ | variables, cwd=folder)
            time.sleep(0.1)
            began = began or (time.time() if (folder / "episodes").exists() else None)
            if crashes and began and time.time() - began >= FIRST_KILL_SECONDS + kills * KILL_SECONDS:
                with contextlib.suppress(psutil.Error, IndexError):
                    rng.choice([each for each in descendants.list_tree(process.pid) if each.name() == "sumo"]).kill()
                    kills += 1
        descendants.send_signal(descendants.list_marked("SUMO_RACE", name))
        records = sorted(map(json.loads, (folder / "episodes").read_text().splitlines()), key=lambda each: each[0])
        first, episodes = records[0][0], [each for each in records if each[1] is not None]
        windows = (episodes[end - 16 : end] for end in range(16, len(episodes) + 1))
        reached = next((each[-1][0] for each in windows if statistics.mean(v for _, v in each) >= THRESHOLD), None)
        return {
            "contender": contender,
            "stretch": stretch,
            "crashes": crashes,
            "seed": seed,
            "kills": kills,
            "seconds": reached and round(reached - first, 1),
            "training_seconds": round(episodes[-1][0] - first, 1),
            "score": score(load_policy(contender, folder, env), env),
        }


def main() -> None:
    """Run the benchmark, and print each run and then the scores of the controls."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--seeds", nargs="*", type=int, default=[1, 2, 3])
    parser.add_argument("--stretches", nargs="+", type=int, default=[0, 7])
    parser.add_argument("--output", type=Path, help="file to which each run is appended, as a line of JSON")
    options = parser.parse_args()

    def report(result: dict[str, Any]) -> None:
        print(json.dumps(result), flush=True)
        if options.output:
            with options.output.open("a") as file:
                print(json.dumps(result), file=file)

    with contextlib.closing(Junction()) as env:
        runs = itertools.product(options.seeds, options.stretches, (True, False), (GALA, STABLE_BASELINES3))
        for seed, stretch, crashes, contender in runs:
            report(race(contender, seed, stretch, crashes=crashes, env=env))
        for steps in (3, 4, 5, 6, 9):
            report({"contender": f"fixed time, {5 * steps} s each", "score": score(make_fixed_plan(steps), env)})
        report({"contender": "more cars", "score": score(serve_more_cars, env)})


if __name__ == "__main__":
    main()
