"""Train a GalaRun's environment and hyperparameters with Stable-Baselines3, and evaluate as `gala run` does.

    python benchmarks/zoo/stable_baselines3_run.py examples/pendulum.yaml [--set spec.seed=2] [--set ...]

Supports GALA-A2C and GALA-PPO with vector observations. All of the run's simulators are in this process. Prints one
line of JSON: the greedy policy's mean score, the mean return of the last 100 training episodes, and the CPU time.
"""

from __future__ import annotations

import argparse
import importlib
import json
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import torch
from stable_baselines3 import A2C, PPO
from stable_baselines3.common.base_class import BaseAlgorithm
from stable_baselines3.common.env_util import make_vec_env
from stable_baselines3.common.evaluation import evaluate_policy
from stable_baselines3.common.vec_env import VecEnv, VecNormalize
from torch import nn

from gala import spec
from gala.algorithms import GALA_A2C, GALA_PPO
from gala.errors import GalaError
from gala.spec.batch import derive_batch

EVALUATION_SEED = 1_000_000


def make_envs(run: spec.RunSpec, number: int, seed: int) -> VecEnv:
    """Create `number` environments without normalisation."""
    return make_vec_env(run.environment.id, number, seed=seed, env_kwargs=dict(run.environment.kwargs))


def wrap_normalisation(run: spec.RunSpec, envs: VecEnv) -> VecEnv:
    """Wrap `envs` to normalise observations and rewards if GALA's learners would."""
    hyper = run.hyperparameters
    observations, rewards = run.policy.normalize_observations is not False, hyper.normalize_rewards is not False
    if not observations and not rewards:
        return envs
    return VecNormalize(envs, norm_obs=observations, norm_reward=rewards, gamma=hyper.discount)


def make_schedule(value: float, *, decays: bool) -> Callable[[float], float]:
    """Return a constant or linearly decaying schedule. Its argument is the remaining share of the run, from 1 to 0."""
    return lambda remaining: value * remaining if decays else value


def make_model(run: spec.RunSpec, envs: VecEnv) -> BaseAlgorithm:
    """Create Stable-Baselines3's A2C or PPO with the run's hyperparameters, or sb3-contrib's RecurrentPPO."""
    hyper, exploration = run.hyperparameters, run.policy.state_dependent_exploration
    batch = derive_batch(run, run.environment.simulators)
    length = batch.rollout_length if batch else hyper.rollout_length
    shared: dict[str, Any] = {
        "learning_rate": make_schedule(hyper.learning_rate, decays=hyper.learning_rate_schedule == "linear"),
        "n_steps": length,
        "gamma": hyper.discount,
        "gae_lambda": 1.0 if hyper.gae_lambda is None else hyper.gae_lambda,
        "ent_coef": hyper.entropy_coefficient,
        "vf_coef": hyper.value_coefficient,
        "max_grad_norm": hyper.max_gradient_norm,
        "policy_kwargs": {
            "net_arch": list(run.policy.hidden_sizes),
            "activation_fn": {name.lower(): getattr(nn, name) for name in nn.modules.activation.__all__}[
                run.policy.activation.replace("_", "")
            ],
            "ortho_init": run.policy.initialization != "torch",
            "log_std_init": run.policy.initial_log_std,
        },
        "use_sde": exploration is not None,
        "sde_sample_freq": (exploration and exploration.sample_every_steps) or -1,
        "seed": run.seed,
        "device": "cpu",
    }
    if run.algorithm == GALA_A2C:
        return A2C("MlpPolicy", envs, rms_prop_eps=hyper.rms_prop_epsilon, **shared)
    make, policy = PPO, "MlpPolicy"
    if run.policy.recurrent:
        make, policy = importlib.import_module("sb3_contrib").RecurrentPPO, "MlpLstmPolicy"
        shared["policy_kwargs"]["lstm_hidden_size"] = run.policy.hidden_sizes[-1]
    return make(
        policy,
        envs,
        batch_size=length * envs.num_envs // hyper.minibatches,
        n_epochs=hyper.epochs,
        clip_range=make_schedule(hyper.clip_range, decays=hyper.clip_range_schedule == "linear"),
        normalize_advantage=hyper.normalize_advantages,
        **shared,
    )


def main() -> None:
    """Train, evaluate and print the result."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("file", type=Path)
    parser.add_argument("--set", action="append", default=[], metavar="PATH=VALUE", help="override a field of the run")
    options = parser.parse_args()
    try:
        run = spec.load(options.file, options.set).spec
    except GalaError as error:
        parser.error(str(error))
    if run.algorithm not in (GALA_A2C, GALA_PPO):
        parser.error(f"spec.algorithm must be {GALA_A2C} or {GALA_PPO}, got {run.algorithm}")
    torch.set_num_threads(1)
    envs = wrap_normalisation(run, make_envs(run, run.learners * run.environment.simulators, run.seed))
    model, began = make_model(run, envs), time.process_time()
    model.learn(run.total_steps)
    seconds = time.process_time() - began
    evaluation_envs = wrap_normalisation(run, make_envs(run, 1, EVALUATION_SEED))
    if isinstance(envs, VecNormalize) and isinstance(evaluation_envs, VecNormalize):
        evaluation_envs.training = evaluation_envs.norm_reward = False
        if envs.norm_obs:
            evaluation_envs.obs_rms = envs.obs_rms
    scores, _ = evaluate_policy(model, evaluation_envs, run.evaluation.episodes, return_episode_rewards=True)
    last = [episode["r"] for episode in model.ep_info_buffer or ()]
    result = {
        "score": round(float(np.mean(scores)), 1),
        "recentReturn": round(float(np.mean(last)), 1),
        "decisions": model.num_timesteps,
        "cpuSeconds": round(seconds),
    }
    print(json.dumps(result))


if __name__ == "__main__":
    main()
