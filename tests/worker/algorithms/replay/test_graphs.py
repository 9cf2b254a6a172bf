"""The replay learners on a GPU: graphs give the eager run's weights, and gradient steps make the host wait rarely."""

from unittest import mock

import numpy as np
import pytest
import torch

import fake_cuda
import sac_cases
from gala_worker.algorithms.model_based import rule as model_based
from gala_worker.algorithms.sac.rule import BLOCK_MINIBATCHES, SacRule
from gala_worker.backends.cuda import graph
from gala_worker.backends.cuda.backend import CudaBackend
from gpu_learner import GpuLearner
from gpu_process import on_fake_gpu, on_gpu
from replay_runs import Tape

pytestmark = [pytest.mark.slow, pytest.mark.gpu, pytest.mark.usefixtures("gpu_processes")]

SIMULATORS = 64
"""The warm-up is then four steps of each."""
PENDULUM = {"id": "Pendulum-v1"}
OVEN = {"id": "controlled_plants:Oven", "controller": {"id": "controlled_plants:proportional", "correction": True}}
PENALTY = {"id": "replay_runs:Tape", "kwargs": {"bad_rewards": dict.fromkeys(map(str, range(540, 546)), -1e5)}}
CASES = {
    "sac": ("GALA-SAC", PENDULUM),
    "sac-controller": ("GALA-SAC", OVEN),
    "sac-penalty": ("GALA-SAC", PENALTY),
    "sac-images": ("GALA-SAC", sac_cases.make_fields("small")["environment"]),
    "mb": ("GALA-MB", PENDULUM),
    "mb-controller": ("GALA-MB", OVEN),
}


def make_fields(name, gradient_steps, simulators=SIMULATORS, rollout_length=1):
    """Return a short run with this many gradient steps in an update. GALA-MB imagines three steps."""
    algorithm, environment = CASES[name]
    hyper = {"gradientStepsPerStep": gradient_steps / simulators / rollout_length, "rolloutLength": rollout_length}
    hyper |= {"minibatchSteps": 8, "discount": 0.1}
    environment = environment | {"simulators": simulators}
    return {"algorithm": algorithm, "environment": environment, "totalSteps": 1280, "hyperparameters": hyper}


def train(name, graphs):
    """Return the weights and the optimiser's state after updates, a mix and a resume, and the mode's description."""
    is_sac, state, rates, bends = name.startswith("sac"), None, set(), []
    fields = make_fields(name, 6 if is_sac else 1) | {"worker": {"cudaGraphs": graphs}}
    fields["hyperparameters"]["learningRateSchedule"] = "settling" if is_sac else "linear"
    Tape.clear()
    for _ in range(2):
        with GpuLearner(fields, state) as learner:
            vector, algorithm = learner.agent.flat.vector, learner.algorithm
            while not algorithm.pace.made:
                learner.train(1)
            first = vector.clone()
            for update in range(5):
                if update == 4:
                    vector.lerp_(first, 0.5)
                rates.add(algorithm.step(learner.counters, measure=False).record()["learningRate"])
                bends.append(is_sac and algorithm.rule.sac.curve.is_bent)
            state = learner.save()
    assert len(rates) > 2
    assert (bends[0], bends[4]) == (False, name == "sac-penalty")
    return {"vector": vector, **algorithm.checkpoint_tensors()}, learner.agent.backend.describe()


@pytest.mark.parametrize("name", CASES)
@on_gpu
def test_graphs_give_the_eager_weights_through_a_falling_rate_a_mix_and_a_resume(name):
    replay = mock.patch.object(graph._Variant, "replay", autospec=True, side_effect=graph._Variant.replay)
    rounds = mock.patch.multiple(model_based, ROUND_STEPS=1, ROUND_SEGMENTS=128, CHECK_ROUNDS=2, CHECK_STARTS=4)
    with rounds, mock.patch.object(graph, "EAGER_CALLS", 1), replay as replays:
        (eager, switched_off), (replayed, description) = train(name, False), train(name, None)
    assert (switched_off, description) == ("GPU, eager (spec.worker.cudaGraphs is false)", "GPU with CUDA graphs")
    functions = {"mb": 2, "mb-controller": 4}.get(name, 3)  # acting, the gradient step, and blocks or comparisons
    assert len({id(call.args[0]) for call in replays.call_args_list}) >= 2 * functions
    torch.testing.assert_close(replayed, eager, rtol=0, atol=0)


def count(function):
    """Return the waits, the replays and the other operations of a call."""
    counters = fake_cuda.count_host_waits, fake_cuda.count_replays, fake_cuda.count_launches
    before = np.array([each() for each in counters])
    function()
    return (np.array([each() for each in counters]) - before).tolist()


@pytest.mark.parametrize("name", ["sac", "sac-controller"])
@on_fake_gpu
def test_an_action_a_gradient_step_and_a_block_of_sac_are_one_graph_each(name):
    steps = 4 * BLOCK_MINIBATCHES
    with (
        mock.patch.object(graph, "COMPARISON_GROWTH", 10**6),
        mock.patch.object(SacRule, "count_first_steps", return_value=steps),
        GpuLearner(make_fields(name, steps, 1, steps)) as learner,
    ):
        learner.train(3)
        waits, replays, others = count(lambda: learner.train(1))
        assert learner.agent.backend.describe() == "GPU with CUDA graphs"
    assert replays == 2 * steps + steps // BLOCK_MINIBATCHES
    of_pull = steps // CudaBackend.statistics_steps if name == "sac-controller" else 0
    assert waits <= steps + of_pull + 2  # acting; the update's norms and its count of steps
    assert others <= 30 * steps


@pytest.mark.parametrize("name", ["mb", "mb-controller"])
@on_fake_gpu
def test_a_gradient_step_of_mb_is_one_graph_and_only_a_round_waits(name):
    with mock.patch.object(graph, "COMPARISON_GROWTH", 10**6), GpuLearner(make_fields(name, 4)) as learner:
        learner.train(5)
        rule, experience = learner.algorithm.rule, learner.algorithm.experience
        waits, replays, others = count(lambda: rule.step(experience, 1e-3, 1.0))
        assert (waits, replays) == (0, 1)
        assert others <= 4 + model_based.FITS  # the arguments, and a copy of each result
        rule.note_parameters()
        assert count(lambda: rule.step(experience, 1e-3, 1.0))[0] == 1
