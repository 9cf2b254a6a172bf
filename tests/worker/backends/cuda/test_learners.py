"""Seeded learners of A2C and PPO on a GPU get the same weights with graphs as without."""

from unittest import mock

import pytest
import torch

from gala_worker.backends import choice
from gpu_learner import DRONES, GpuLearner
from gpu_process import on_gpu

pytestmark = [pytest.mark.slow, pytest.mark.gpu, pytest.mark.usefixtures("gpu_processes")]

FALLING = {"rolloutLength": 4, "learningRateSchedule": "linear", "entropyCoefficientSchedule": "linear"}
A2C = {"algorithm": "GALA-A2C", "hyperparameters": FALLING | {"momentumWeight": 1.0}}
EPOCHS = FALLING | {"epochs": 2, "minibatches": 2, "clipRangeSchedule": "linear"}
PPO = {"algorithm": "GALA-PPO", "hyperparameters": EPOCHS}
WINDOW = {"algorithm": "GALA-PPO", "hyperparameters": EPOCHS | {"rollingWindow": True, "discount": 0.5}}
CARTPOLE, PENDULUM = ({"environment": {"id": name, "simulators": 5}} for name in ("CartPole-v1", "Pendulum-v1"))
PONG = {"environment": {"id": "ALE/Pong-v5", "simulators": 2, "kwargs": {"img_height": 36, "img_width": 36}}}
ON_GPU = {"environment": {"id": DRONES, "simulators": 6, "kwargs": {"device": "cuda"}}}
CASES = {
    "a2c-pong": A2C | PONG,
    "window-drones": WINDOW | ON_GPU,
    "a2c-memory": A2C | CARTPOLE | {"policy": {"recurrent": True}},
    "ppo-pong": PPO | PONG,
    "window-pong": WINDOW | PONG,
    "ppo-memory": PPO | ON_GPU | {"policy": {"memory": {"id": "lstm"}}},
    "ppo-noise": PPO | PENDULUM | {"policy": {"stateDependentExploration": {"sampleEverySteps": 3}}},
    "ppo-adaptive": PPO
    | CARTPOLE
    | {"hyperparameters": EPOCHS | {"learningRateSchedule": "adaptive", "targetKl": 0.01}},
    "synchronous-a2c": {"algorithm": "A2C", "hyperparameters": FALLING} | CARTPOLE,
}


def train(fields, graphs):
    """Return the weights and the optimiser's state after updates, a mix and a resume, and the mode's description."""
    fields, state = fields | {"totalSteps": 1000, "worker": {"cudaGraphs": graphs}}, None
    for _ in range(2):
        with mock.patch.object(choice, "MIN_GROUP", 1), GpuLearner(fields, state) as learner:
            vector = learner.agent.flat.vector
            first = vector.clone()
            learner.train(4)
            vector.lerp_(first, 0.5)
            learner.train(2)
            state, description = learner.save(), learner.agent.backend.describe()
    assert not torch.equal(vector, first)
    assert (learner.algorithm.mode.update == "window") == ("rollingWindow" in fields["hyperparameters"])
    return {"vector": vector, **learner.algorithm.checkpoint_tensors()}, description


@pytest.mark.parametrize("name", CASES)
@on_gpu
def test_graphs_give_the_eager_weights_through_a_falling_rate_a_mix_and_a_resume(name) -> None:
    (eager, switched_off), (replayed, description) = train(CASES[name], False), train(CASES[name], None)
    assert (switched_off, description) == ("GPU, eager (spec.worker.cudaGraphs is false)", "GPU with CUDA graphs")
    torch.testing.assert_close(replayed, eager, rtol=0, atol=0)


@on_gpu
def test_a_memory_in_a_window_learns_eagerly_and_the_mode_says_so() -> None:
    with GpuLearner(WINDOW | CARTPOLE | {"policy": {"recurrent": True}}) as learner:
        learner.train(3)
        assert learner.agent.backend.describe() == (
            "GPU, partly eager (a memory's sequences in a rolling window vary in shape)"
        )
