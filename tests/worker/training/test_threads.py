"""The number of torch threads of a small CNN."""

from dataclasses import replace

import gymnasium
import numpy as np
import pytest
import torch

from gala.formats.conventions import LATEST
from gala.plan import Address, plan
from gala.spec import parse
from gala_worker.training.agent import Agent
from run_documents import lasting


class Blank(gymnasium.Env):
    action_space = gymnasium.spaces.Discrete(2)

    def __init__(self, side):
        self.observation_space = gymnasium.spaces.Box(0, 255, (side, side, 3), np.uint8)

    def reset(self, *, seed=None, options=None):
        return self.observation_space.low.copy(), {}


@pytest.mark.slow
@pytest.mark.parametrize(("side", "expected"), [(10, 1), (16, 2)])
def test_a_small_cnn_has_one_thread_up_to_ten_pixels_a_side(monkeypatch, side, expected):
    monkeypatch.setitem(gymnasium.registry, "Blank-v0", gymnasium.envs.registration.EnvSpec("Blank-v0", Blank))
    run = parse(lasting("blank", environment={"id": "Blank-v0", "kwargs": {"side": side}, "simulators": 2}))
    made = plan(run, epoch=0, uid="uid-1", address=lambda rank: Address(gossip="127.0.0.1:1", http="127.0.0.1:2"))
    made = replace(made, spec=made.spec.with_conventions(LATEST))
    agent = Agent(made, made.learner(0), device=torch.device("cpu"), threads=2)
    agent.close()
    assert (agent.sees_images, agent.threads) == (True, expected)
