"""Train an off-policy algorithm of Stable-Baselines3 or SBX on the simulators of a race, until it is interrupted.

    python benchmarks/sac/sac_rivals.py RIVAL RUN.yaml

`sac_race` or `control.race` writes the GalaRun, which gives the seed and the simulators.
"""

from __future__ import annotations

import argparse
import importlib
import json
import pkgutil
import sys
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

sys.path.append(str(Path(__file__).parents[1] / "simulators"))

from crashing_simulators import CrashingSimulator, Restarting
from sleeping_simulators import SIMULATORS


class Rival(NamedTuple):
    """An algorithm, and the arguments that differ from its defaults."""

    package: str
    algorithm: str
    arguments: dict[str, Any]


TUNED_SBX: Final = "SBX SAC, tuned"
RIVALS: Final = {
    # The strongest that was found on Pendulum: it has GALA-SAC's learning rate, target rate, minibatch and critics.
    TUNED_SBX: Rival(
        "sbx",
        "SAC",
        {
            "gradient_steps": -1,
            "learning_rate": 3e-3,
            "tau": 0.05,
            "batch_size": 128,
            "ent_coef": "auto_0.1",
            "policy_kwargs": {"net_arch": [128, 128], "layer_norm": True},
        },
    ),
    "Stable-Baselines3 SAC": Rival("stable_baselines3", "SAC", {"gradient_steps": -1}),
    "SBX TQC": Rival("sbx", "TQC", {"gradient_steps": -1}),
    # A core cannot keep pace with CrossQ's wide default critics, or with DroQ's 20 gradient steps for each step.
    "SBX CrossQ": Rival("sbx", "CrossQ", {"gradient_steps": -1, "policy_kwargs": {"net_arch": [256, 256]}}),
    "SBX DroQ": Rival(
        "sbx",
        "SAC",
        {
            "gradient_steps": 2 * SIMULATORS,
            "policy_delay": 2,
            "qf_learning_rate": 1e-3,  # as SBX's README recommends
            "policy_kwargs": {"dropout_rate": 0.01, "layer_norm": True},
        },
    ),
}


def compile_update(model: Any) -> None:
    """Have JAX compile an SBX model's update before the clock starts, and leave the model untrained."""
    from stable_baselines3.common.logger import Logger

    states = model.policy, model
    before = [dict(vars(each)) for each in states]  # JAX's arrays are immutable
    model.set_logger(Logger(None, []))
    model.replay_buffer.pos = 1  # one row of zeros
    for _ in range(3):  # for each phase of a delayed policy update
        model.train(model.gradient_steps if model.gradient_steps > 0 else model.n_envs, model.batch_size)
    model.replay_buffer.reset()
    for each, attributes in zip(states, before, strict=True):
        vars(each).update(attributes)


def main() -> None:
    """Train until interrupted."""
    import torch
    from stable_baselines3.common.vec_env import SubprocVecEnv

    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("rival", choices=list(RIVALS))
    parser.add_argument("file", type=Path)
    options = parser.parse_args()
    rival, spec = RIVALS[options.rival], json.loads(options.file.read_text())["spec"]
    torch.set_num_threads(1)
    environment = spec["environment"]
    if environment["id"].startswith("crashing_simulators:"):
        make: Any = partial(Restarting, partial(CrashingSimulator, **environment["kwargs"]))
    else:
        make = partial(pkgutil.resolve_name(environment["id"]), **environment["kwargs"])
    simulators = SubprocVecEnv([make] * environment["simulators"], start_method="fork")  # before JAX has threads
    algorithm = getattr(importlib.import_module(rival.package), rival.algorithm)
    model = algorithm("MlpPolicy", simulators, seed=spec["seed"], device="cpu", **rival.arguments)
    if rival.package == "sbx":
        compile_update(model)
    model.learn(spec["totalSteps"])


if __name__ == "__main__":
    main()
