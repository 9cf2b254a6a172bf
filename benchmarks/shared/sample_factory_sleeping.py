"""Train Sample Factory's APPO on `sleeping_simulators`, each in a process, until it is interrupted.

    python benchmarks/shared/sample_factory_sleeping.py RUN.yaml

`ppo_contenders` writes the GalaRun, which gives the hyperparameters and the simulators' arguments. The batches are
those of synchronous PPO. Run it with the interpreter of `make sample-factory`.
"""

from __future__ import annotations

import json
import multiprocessing
import sys
from pathlib import Path
from typing import Any

import gymnasium
from sample_factory.algo.utils.multiprocessing_utils import get_mp_ctx
from sample_factory.cfg.arguments import parse_full_cfg, parse_sf_args
from sample_factory.envs.env_utils import register_env
from sample_factory.train import run_rl

sys.path.append(str(Path(__file__).parents[1] / "simulators"))

from sleeping_simulators import SIMULATORS, SleepingSimulator

RUN = json.loads(Path(sys.argv[1]).read_text())["spec"]


def make_simulator(name: str, cfg: Any = None, env_config: Any = None, render_mode: Any = None) -> gymnasium.Env:
    """Create the simulator of one worker, with Sample Factory's signature."""
    given, worker = RUN["environment"]["kwargs"], env_config.worker_index if env_config else 0
    simulator = SleepingSimulator(given["task"], given["folder"], worker // SIMULATORS, given["times"])
    is_continuous = isinstance(simulator.action_space, gymnasium.spaces.Box)
    return gymnasium.wrappers.ClipAction(simulator) if is_continuous else simulator


def main() -> None:
    """Train until interrupted."""
    hyper, workers = RUN["hyperparameters"], RUN["learners"] * SIMULATORS
    is_recurrent = RUN["policy"].get("recurrent", False)
    settings = {
        "env": "sleeping",
        "train_dir": Path(RUN["environment"]["kwargs"]["folder"], "sample-factory"),
        "seed": RUN["seed"],
        "device": "cpu",
        "async_rl": True,
        "num_workers": workers,
        "num_envs_per_worker": 1,
        "worker_num_splits": 1,
        "set_workers_cpu_affinity": False,
        "decorrelate_experience_max_seconds": 0,
        "decorrelate_envs_on_one_worker": False,
        "heartbeat_reporting_interval": 10**6,  # the simulators wait for the other contenders
        "use_rnn": is_recurrent,
        "rnn_size": 64,
        "nonlinearity": "tanh",
        "adaptive_stddev": False,
        "actor_critic_share_weights": is_recurrent,
        "rollout": hyper["rolloutLength"],
        "batch_size": workers * hyper["rolloutLength"] // hyper["minibatches"],
        "num_batches_per_epoch": hyper["minibatches"],
        "num_epochs": hyper.get("epochs", 10),
        "shuffle_minibatches": True,
        "learning_rate": hyper["learningRate"],
        "gamma": hyper["discount"],
        "gae_lambda": hyper.get("gaeLambda", 0.95),
        "ppo_clip_ratio": 0.2,
        "ppo_clip_value": 1e3,
        "max_grad_norm": 0.5,
        "exploration_loss_coeff": 0,
        "value_bootstrap": True,
    }
    get_mp_ctx.mp_ctx = multiprocessing.get_context("fork")  # 64 imports of torch would take minutes
    register_env("sleeping", make_simulator)
    arguments = [f"--{name}={value}" for name, value in settings.items()] + ["--encoder_mlp_layers", "64", "64"]
    run_rl(parse_full_cfg(parse_sf_args(arguments)[0], arguments))


if __name__ == "__main__":
    main()
