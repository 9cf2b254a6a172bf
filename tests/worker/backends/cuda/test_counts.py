"""The graphs, the other operations and the host's waits of a learner on a GPU."""

import math
from dataclasses import replace
from unittest import mock

import numpy as np
import pytest
import torch

import fake_cuda
from gala_worker.algorithms.optimizers.adam import Adam
from gala_worker.backends import choice
from gala_worker.backends.cpu.numpy_optimizers import NumpyAdam
from gala_worker.backends.cuda import graph
from gala_worker.environments.vector import VectorSimulators
from gala_worker.model.normalisation.vectors import RunningNormalisation
from gala_worker.system.hardware.transfer import read_numbers
from gpu_learner import DRONES, GpuLearner
from gpu_process import on_fake_gpu, on_gpu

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


def count(fields, updates=9, threads=1):
    """Return the waits, replays and other operations of the last of these updates, and the most of each in a step."""
    marks = []

    def mark():
        marks.append(np.array([fake_cuda.count_host_waits(), fake_cuda.count_replays(), fake_cuda.count_launches()]))

    with GpuLearner(fields, threads=threads) as learner, mock.patch.object(graph, "COMPARISON_GROWTH", 10**6):
        learner.train(updates - 1)
        mark()
        learner.stepper.hooks = replace(learner.stepper.hooks, between_steps=mark)
        learner.train(1)
        mark()
        assert learner.agent.backend.describe() == "GPU with CUDA graphs"
    return (marks[-1] - marks[0]).tolist(), np.diff(marks[1:-1], axis=0)


@pytest.mark.parametrize("groups", [1, 2])
@on_fake_gpu
def test_a_step_of_atari_is_one_graph_and_one_wait_and_so_is_an_update(groups) -> None:
    environment = {"id": "ALE/Pong-v5", "simulators": 2, "kwargs": {"img_height": 36, "img_width": 36}}
    with mock.patch.object(choice, "MIN_GROUP", 1):
        (waits, replays, others), steps = count({"algorithm": "GALA-A2C", "environment": environment}, 5, 3 - groups)
    assert waits == replays == 5 * groups + 1
    assert (steps[:, :2] == 1).all()
    assert others <= 12 * 5 * groups + 30


@pytest.mark.parametrize("window", [False, True])
@on_fake_gpu
def test_a_step_of_drones_has_no_wait_but_the_simulators_own(window) -> None:
    hyper = {"rolloutLength": T, "epochs": 2, "minibatches": 4, "rollingWindow": window, "discount": 0.5}
    environment = {"id": DRONES, "simulators": 8, "kwargs": {"device": "cuda"}, "infoSums": ["terms"]}
    (waits, replays, _), steps = count({"environment": environment, "hyperparameters": hyper}, 6)
    segments = 4 if window else 1
    assert sorted(steps[:, 0])[: T - segments] == [1] * (T - segments)  # the `nonzero` of `Drones.step`
    assert waits <= T + 3 * segments + 1, waits  # rewards, advantages and gradient norms; the KL
    assert replays == T + 8 + 2 * segments, replays  # actions and gradient steps; values and returns


@on_fake_gpu
def test_the_queued_steps_of_a_simulator_on_the_gpu_give_the_rollouts_and_episodes_of_immediate_ones() -> None:
    results = []
    for can_queue in (False, True):
        environment = {"id": "batched_environments:Clocks", "simulators": 3, "kwargs": {"device": "cuda"}}
        environment |= {"infoSums": ["terms.time"], "infoKeys": ["log"]}
        fields = {"environment": environment, "hyperparameters": {"rolloutLength": 7}, "policy": {"recurrent": True}}
        with mock.patch.object(VectorSimulators, "can_queue", can_queue), GpuLearner(fields) as learner:
            learner.train(3)
            assert learner.stepper.can_queue == can_queue
            results.append((learner.agent.flat.vector.cpu(), learner.stepper.simulators.pop_episodes()))
    torch.testing.assert_close(results[0][0], results[1][0], rtol=0, atol=0)
    assert results[0][1] == results[1][1]
    assert {each.info["terms.time/sum"] for each in results[1][1]} == {3, 6, 10}


@on_gpu
def test_adam_without_waits_equals_adam_on_the_cpu_and_skips_non_finite_gradients() -> None:
    gradients = torch.randn(12, 50, generator=torch.Generator().manual_seed(1))
    gradients[::2] *= 0.01  # not clipped
    gradients[0, 3], gradients[4, 7], gradients[8] = math.nan, math.inf, 1e30
    results = []
    for device in ("cpu", "cuda"):
        parameters = torch.ones(50, device=device)
        adam = (Adam if device == "cuda" else NumpyAdam)(parameters, epsilon=1e-5)
        norms = []
        for gradient in gradients.to(device):
            norms.append(adam.step(gradient.clone(), learning_rate=0.01, max_gradient_norm=0.5))
        state = {name: tensor.cpu() for name, tensor in adam.state.items()}
        results.append({"parameters": parameters.cpu(), "norms": torch.tensor(read_numbers(norms)), **state})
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
