"""Copies, precision, pinned buffers, threads and subprocesses on a GPU: the machine's, or else the fake one."""

import os
import sys
from dataclasses import replace
from pathlib import Path

import gymnasium
import numpy as np
import pytest
import torch

from collectors import backend_of, build_collector
from doubles.fleet import small_plan
from gala.spec import Environment, Hyperparameters, Policy
from gala_worker.algorithms.a2c.rule import A2C
from gala_worker.backends.cpu.cache.rollout import ActivationCache
from gala_worker.environments import make_simulators
from gala_worker.model import make_policy
from gala_worker.model.flat import FlatState
from gala_worker.system.hardware.device import choose_device, configure_torch, current_selection, settle_device
from gala_worker.training.agent import Agent
from gpu_process import on_gpu

pytestmark = [pytest.mark.gpu, pytest.mark.usefixtures("gpu_processes")]

T, B = 3, 4
IMAGES = gymnasium.spaces.Box(0, 255, (4, 84, 84), np.uint8)


def gradient(device: str, dtype: torch.dtype) -> torch.Tensor:
    """Return the gradient of a synthetic loss on synthetic images, which are the same on every device."""
    policy = make_policy(IMAGES, gymnasium.spaces.Discrete(6), Policy(), seed=1).to(device)
    flat = FlatState(policy, policy.gossiped_buffers())
    tape = ActivationCache(policy, T, B, dtype)
    images = torch.randint(0, 255, (T, B, 4, 84, 84), dtype=torch.uint8, generator=torch.Generator().manual_seed(1))
    tape.begin()
    for t in range(T):
        tape.act(images[t].to(device), torch.zeros(B, dtype=torch.bool, device=device))
    parameters, values = tape.replay()
    flat.differentiate(parameters.square().mean() + values.square().mean())
    assert flat.gradient.device.type == device
    return flat.gradient.cpu()


@pytest.mark.parametrize(("dtype", "tolerance"), [(torch.float32, 0.01), (torch.bfloat16, 0.1)])
@on_gpu
def test_the_gradient_on_a_gpu_is_the_one_on_the_cpu(dtype: torch.dtype, tolerance: float) -> None:
    reference = gradient("cpu", torch.float32)
    assert float((gradient("cuda", dtype) - reference).norm() / reference.norm()) < tolerance


@pytest.mark.slow
@on_gpu
def test_a_learner_on_a_gpu_makes_updates_that_are_finite() -> None:
    device = torch.device("cuda")
    simulators = make_simulators(Environment(id="ALE/Pong-v5"), B)
    policy = make_policy(simulators.observation_space, simulators.action_space, Policy(), seed=1).to(device)
    flat = FlatState(policy, policy.gossiped_buffers())
    before = flat.vector.clone()
    algorithm = A2C(policy, flat, Hyperparameters(), backend_of(policy))
    collector = build_collector(
        simulators,
        policy,
        rollout_length=T,
        clip_rewards=True,
        compute_type=torch.bfloat16,
        seed=1,
    )
    for _ in range(3):
        algorithm.update(collector.collect(), 0.0)
    simulators.close()
    assert flat.vector.is_cuda
    assert bool(torch.isfinite(flat.vector).all())
    assert not torch.equal(flat.vector, before)


@on_gpu
def test_a_usable_gpu_is_chosen_without_a_problem() -> None:
    assert str(settle_device(choose_device(0, 1))) == "cuda:0"
    assert current_selection().gpu_problem == ""


@pytest.mark.parametrize(("device", "expected"), [("cuda", 1), ("cpu", 2)])
@on_gpu
def test_an_image_policy_on_a_gpu_gets_one_torch_thread(device: str, expected: int) -> None:
    plan = small_plan(learners=1)
    spec = plan.spec.model_copy(update={"environment": Environment(id="ALE/Pong-v5", simulators=1)})
    agent = Agent(replace(plan, spec=spec), plan.learner(0), device=torch.device(device), threads=2)
    agent.close()
    assert (agent.flat.vector.device.type, agent.threads) == (device, expected)


@on_gpu
def test_a_batched_outer_product_needs_no_compiler() -> None:
    device = choose_device(0, 1)
    configure_torch(device)
    product = torch.bmm(torch.full((1, 2, 1), 2.0, device=device), torch.full((1, 1, 2), 3.0, device=device))
    assert product.is_cuda
    assert product.tolist() == [[[6.0, 6.0], [6.0, 6.0]]]


CUSTOM_MODULE = """
import os, threading
import gymnasium
from gymnasium.envs.classic_control import CartPoleEnv

UNPICKLABLE = threading.Lock()

def make():
    with UNPICKLABLE:
        return gymnasium.wrappers.TransformReward(gymnasium.make("Inner-v0"), lambda reward: float(os.getppid()))

gymnasium.register("Inner-v0", entry_point=CartPoleEnv)
gymnasium.register("Outer-v0", entry_point=lambda: UNPICKLABLE and make())
"""


@pytest.mark.slow
@pytest.mark.parametrize("for_evaluation", [False, True])
@pytest.mark.parametrize("registered_by", ["module", "caller"])
@on_gpu
def test_async_simulators_are_not_forked_from_a_process_that_uses_cuda(
    tmp_path: Path, registered_by: str, for_evaluation: bool
) -> None:
    """Each simulator's reward is the pid of its parent."""
    configure_torch(settle_device(choose_device(0, 1)))
    if registered_by == "module":
        (tmp_path / "custom_environments.py").write_text(CUSTOM_MODULE)
        os.chdir(tmp_path)
        sys.modules.pop("custom_environments", None)
        environment_id = "custom_environments:Outer-v0"
    else:
        environment_id = "Parent-v0"
        gymnasium.register(
            environment_id,
            lambda: gymnasium.wrappers.TransformReward(gymnasium.make("CartPole-v1"), lambda _: float(os.getppid())),
        )
    environment = Environment(id=environment_id, kwargs={"vectorization_mode": "async"})
    simulators = make_simulators(environment, 2, for_evaluation=for_evaluation)
    try:
        simulators.reset(0)
        parents = set(simulators.step(np.zeros(2, np.int64)).rewards.tolist())
    finally:
        simulators.close()
    assert parents.isdisjoint({0, os.getpid(), os.getppid()})
