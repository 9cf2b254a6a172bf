"""The action sampler, the environment and the network's initialisation draw from separate random streams."""

from contextlib import closing

import pytest
import torch

from batched_environments import describe, make_collector, make_spec
from gala.spec import Policy
from gala_worker.environments import make_simulators
from gala_worker.evaluation.evaluators import Player
from gala_worker.model import make_policy
from gpu_process import on_gpu


@pytest.mark.parametrize("is_global", [False, True])
def test_training_actions_are_independent_of_a_scene_that_seeds_torch(is_global):
    with closing(make_simulators(describe("intrusive_environments:Noise", is_global=is_global), 64)) as simulators:
        policy = make_policy(simulators.observation_space, simulators.action_space, Policy(), seed=1)
        rewards = make_collector(simulators, policy, 10, seed=7).collect().rewards
    assert abs(rewards.mean()) < 0.2  # 1 with the same numbers


@pytest.mark.parametrize("is_global", [False, True])
@pytest.mark.parametrize("name", ["Noise", "SingleNoise"])
def test_sampled_evaluations_are_independent_of_an_environment_that_seeds_torch(name, is_global):
    spec = make_spec({"id": f"intrusive_environments:{name}", "simulators": 1, "kwargs": {"is_global": is_global}})
    with Player(spec, 1) as player:
        assert abs(player.evaluate(mode="sampled", seed=7).mean_return) < 60  # 200 with the same numbers


@pytest.mark.gpu
@pytest.mark.slow
@pytest.mark.usefixtures("gpu_processes")
@on_gpu
def test_each_learner_keeps_the_cuda_seed_of_its_simulators():
    seeds = []
    for seed in (10, 20):
        environment = describe("batched_environments:Echo", device="cuda")
        with closing(make_simulators(environment, 2, seed=seed)) as simulators:
            make_policy(simulators.observation_space, simulators.action_space, Policy(), seed=1)
            simulators.reset(seed)
            seeds.append(torch.cuda.initial_seed())
    assert seeds[0] != seeds[1]
