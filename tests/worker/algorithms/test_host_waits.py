"""Learning on a GPU makes the host wait once per update, and gives the results of the CPU."""

import math

import pytest
import torch

import fake_cuda
from collectors import build_collector
from gala.spec import Environment, Hyperparameters, Policy
from gala_worker.algorithms.a2c.rule import A2C
from gala_worker.algorithms.optimizers.adam import Adam
from gala_worker.algorithms.ppo.rolling import RollingUpdate
from gala_worker.algorithms.ppo.rule import PPO
from gala_worker.environments import make_simulators
from gala_worker.model import make_policy
from gala_worker.model.flat import FlatState
from gala_worker.model.normalisation.vectors import RunningNormalisation
from gpu_process import on_fake_gpu, on_gpu
from random_learner import NO_RING

pytestmark = [pytest.mark.slow, pytest.mark.gpu, pytest.mark.usefixtures("gpu_processes")]

T = 12


@on_fake_gpu
def test_the_stand_in_counts_waits() -> None:
    numbers, start = torch.ones(3, device="cuda"), fake_cuda.count_host_waits()
    torch.ones(3).pin_memory().to("cuda", non_blocking=True).add_(numbers)
    assert fake_cuda.count_host_waits() == start
    waits = (numbers.cpu, numbers.sum().item, numbers.tolist, lambda: numbers[numbers > 0], torch.ones(3).cuda)
    for count, wait in enumerate(waits, 1):
        wait()
        assert fake_cuda.count_host_waits() == start + count


@pytest.mark.parametrize(
    ("algorithm", "environment", "recurrent"),
    [("PPO", "CartPole-v1", False), ("PPO", "Pendulum-v1", True), ("A2C", "CartPole-v1", False)],
)
@on_fake_gpu
def test_the_host_waits_once_per_step_and_twice_per_update(algorithm: str, environment: str, recurrent: bool) -> None:
    device = torch.device("cuda")
    simulators = make_simulators(Environment(id=environment), 4)
    spaces = simulators.observation_space, simulators.action_space
    policy = make_policy(*spaces, Policy(recurrent=recurrent, normalize_observations=True), seed=1).to(device)
    flat = FlatState(policy, policy.gossiped_buffers())
    hyper = Hyperparameters(epochs=2, minibatches=3, normalize_advantages=True)
    rule = PPO(policy, flat, hyper, compute_type=torch.float32) if algorithm == "PPO" else A2C(policy, flat, hyper)
    options = {"rollout_length": T, "clip_rewards": False, "compute_type": torch.float32, "seed": 1}
    collector = build_collector(simulators, policy, record=algorithm == "PPO", **options)
    for measures in (False, False, True):  # the first rollout updates the observation statistics at every step
        start = fake_cuda.count_host_waits()
        update = rule.update(collector.collect(), 0.0, measure_update=measures)
        assert fake_cuda.count_host_waits() - start == T + 2 + measures + recurrent  # that for few columns' statistics
        assert not update.is_skipped
    simulators.close()


# With few simulators, it also reads the advantages' mean after each of the four segments.
@pytest.mark.parametrize(("environment", "count", "more"), [("CartPole-v1", 8, 0), ("Pendulum-v1", 4, 4)])
@on_fake_gpu
def test_a_rolling_update_waits_once_more_per_step(environment: str, count: int, more: int) -> None:
    device = torch.device("cuda")
    simulators = make_simulators(Environment(id=environment), count)
    policy = make_policy(simulators.observation_space, simulators.action_space, Policy(), seed=1).to(device)
    flat = FlatState(policy, policy.gossiped_buffers())
    # With this discount, no step waits for a later reward.
    hyper = Hyperparameters(rollout_length=T, epochs=4, minibatches=6, recompute_advantages=True, discount=0.5)
    ppo = PPO(policy, flat, hyper, compute_type=torch.float32)
    options = {"rollout_length": T, "clip_rewards": False, "compute_type": torch.float32, "seed": 1}
    collector = build_collector(simulators, policy, record=True, **options)
    rolling = RollingUpdate(ppo, hyper, collector)
    rolling.update(NO_RING, 0.0, independent=False)
    start, steps = fake_cuda.count_host_waits(), int(ppo.optimizer.state["optimizer.steps"])
    assert not rolling.update(NO_RING, 0.0, independent=False).is_skipped
    waits = fake_cuda.count_host_waits() - start
    assert waits == 2 * T + 4 + more + 1, waits  # the scales of each segment, and the update's KL
    assert int(ppo.optimizer.state["optimizer.steps"]) - steps == 24
    simulators.close()


@on_gpu
def test_adam_without_waits_equals_adam_on_the_cpu_and_skips_non_finite_gradients() -> None:
    gradients = torch.randn(12, 50, generator=torch.Generator().manual_seed(1))
    gradients[::2] *= 0.01  # not clipped
    gradients[0, 3], gradients[4, 7], gradients[8] = math.nan, math.inf, 1e30
    results = []
    for device in ("cpu", "cuda"):
        parameters = torch.ones(50, device=device)
        adam = Adam(parameters, epsilon=1e-5)
        norms = []
        for part in gradients.to(device).chunk(2):
            for gradient in part:
                adam.queue_step(gradient, learning_rate=0.01, max_gradient_norm=0.5)
            norms.append(adam.finish_steps())
        state = {name: tensor.cpu() for name, tensor in adam.state.items()}
        results.append({"parameters": parameters.cpu(), "norms": torch.tensor(norms), **state})
    assert int(results[1]["optimizer.steps"]) == 9
    torch.testing.assert_close(results[1], results[0], rtol=1e-4, atol=1e-8, equal_nan=True)


@on_gpu
def test_observation_statistics_without_waits_equal_those_on_the_cpu() -> None:
    batches = 100 + torch.randn(3, 6, 2, generator=torch.Generator().manual_seed(1))
    batches[0], batches[1, 1, 0], batches[2, 2, 1] = math.nan, math.inf, 1e20
    valid = torch.tensor([True, True, True, False, True, True])
    results = []
    for device in ("cpu", "cuda"):
        statistics = RunningNormalisation(2).to(device)
        statistics.track_recent()
        for batch in batches.to(device):
            statistics.update(batch[:0])
            statistics.update(batch, valid.to(device))
        results.append([each.cpu() for each in (*statistics.moments, *statistics.pop_recent())])
    assert float(results[1][0]) == 10
    torch.testing.assert_close(results[1], results[0], rtol=1e-4, atol=1e-5)
