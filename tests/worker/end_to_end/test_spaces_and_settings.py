"""Whole runs with masked Dict actions, and with the remedy for a feature extractor of Stable-Baselines3."""

import gymnasium
import pytest
from gymnasium import spaces
from torch import nn

import gala
from composite_actions import Boat
from gala.errors import SpecError

pytestmark = [pytest.mark.processes, pytest.mark.slow]


def train(output, environment, **fields):
    return gala.train(
        algorithm="GALA-PPO",
        environment={"id": environment, "simulators": 8},
        learners=1,
        total_steps=2048,
        hyperparameters={"rollout_length": 16, "minibatches": 1, "learning_rate": 3e-3},
        worker={"gpus": 0},
        output=output,
        progress=False,
        **fields,
    )


def test_a_vector_environment_with_masks_by_key_trains_and_its_model_plays_with_sorted_keys(tmp_path):
    run = train(tmp_path, "composite_actions:make_boats", policy={"initial_log_std": -1}, evaluation={"parallel": True})
    assert run.score == 3
    boat = Boat()
    boat.action_space = spaces.Dict(sorted(boat.action_space.items()))
    action, _ = gala.load(run.path, boat).predict(0, action_masks=boat.reset()[1]["action_mask"])
    assert boat.step(action)[1] == 3
    card = (run.path / "final/card.json").read_text()
    assert all(f"spec.{field}: has no effect" in card for field in ("policy.initialLogStd", "evaluation.parallel"))


def test_the_remedy_for_a_linear_extractor_learns_xor(tmp_path):
    class Xor(gymnasium.Env):
        observation_space, action_space = spaces.MultiBinary(2), spaces.Discrete(2)

        def reset(self, *, seed=None, options=None):
            super().reset(seed=seed)
            self.bits = self.np_random.integers(2, size=2)
            return self.bits, {}

        def step(self, action):
            return self.bits, float(action == self.bits.sum() % 2), True, False, {}

    class Extractor(nn.Linear):
        def __init__(self, space):
            super().__init__(2, 16)

    with pytest.raises(SpecError) as refusal:
        train(tmp_path, Xor, policy_kwargs={"features_extractor_class": Extractor, "net_arch": [64, 64]})
    assert refusal.value.problems[0].remedy == "write policy={'network': Extractor, 'head_sizes': [64, 64]}"
    assert (
        train(tmp_path, Xor, policy={"network": Extractor, "head_sizes": [64, 64]}, evaluation={"episodes": 40}).score
        == 1
    )
