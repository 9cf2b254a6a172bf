"""examples/sac.py: its replay buffer at episode boundaries, the tensors that its learners share, and `gala.load`."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import gymnasium as gym
import numpy as np
import pytest
import torch
import yaml

import gala
from gala.errors import UsageError
from gala.spec import parse
from gala_worker.checkpointing import model_file
from gala_worker.model.flat import FlatState
from gala_worker.trainer import Task, make_trainer, seed_rngs
from network_cases import Reach, play

ROOT = Path(__file__).parents[3]
TERMINATES_AFTER, LIMIT = 3, 2


class Ends(gym.Env[np.ndarray, np.ndarray]):
    """Shows its episode's number and time. Odd episodes terminate, even ones have a time limit. Time is the reward."""

    observation_space = gym.spaces.Box(0, 2**31, (2,))
    action_space = gym.spaces.Box(-2, 2, (1,))
    episode = 0

    def reset(self, *, seed: int | None = None, options: Any = None) -> tuple[np.ndarray, dict[str, Any]]:
        self.episode = self.episode + 1 if seed is None else seed % 2  # so simulators do not end together
        self.time = 0
        return self._seen(), {}

    def step(self, action: np.ndarray) -> tuple[np.ndarray, float, bool, bool, dict[str, Any]]:
        self.time += 1
        odd = self.episode % 2 == 1
        return self._seen(), self.time, odd and self.time == TERMINATES_AFTER, not odd and self.time == LIMIT, {}

    def _seen(self) -> np.ndarray:
        return np.array([self.episode, self.time], dtype=np.float32)


@pytest.fixture
def make(monkeypatch: pytest.MonkeyPatch) -> Callable[..., tuple[Any, FlatState]]:
    """A factory of the example's trainer with its YAML settings, on two `Ends` simulators."""
    monkeypatch.chdir(ROOT)
    monkeypatch.setitem(gym.registry, "Ends-v0", gym.envs.registration.EnvSpec("Ends-v0", entry_point=Ends))

    def trainer(**kwargs: Any) -> tuple[Any, FlatState]:
        document = yaml.safe_load((ROOT / "examples/sac.yaml").read_text())
        document["spec"]["environment"] = {"id": "Ends-v0", "simulators": 2}
        document["spec"]["trainer"]["kwargs"] |= kwargs
        spec = parse(document).spec
        return make_trainer(spec, Task(rank=0, device=torch.device("cpu"), environment=spec.environment))

    return trainer


def test_the_replay_buffer_has_every_transition_and_no_reset(make: Callable[..., Any]) -> None:
    trainer, _ = make()
    told = [trainer.update(0.0) for _ in range(20)]

    rows = trainer.replay[: trainer.added]
    observation, _, reward, following, terminated = rows.split(trainer.widths, dim=1)
    assert len(rows) == sum(update["steps"] for update in told) == 40
    assert torch.equal(following, observation + torch.tensor([0.0, 1.0])), "a transition leads into another episode"
    assert torch.equal(reward, following[:, 1:])
    true_end = (following[:, 0] % 2 == 1) & (following[:, 1] == TERMINATES_AFTER)
    assert torch.equal(terminated[:, 0].bool(), true_end), "a time limit is no end, and a true end is one"
    assert {score for update in told for score in update["returns"]} == {1 + 2, 1 + 2 + 3}


def test_the_oldest_transitions_make_room(make: Callable[..., Any]) -> None:
    trainer, _ = make(memory=5)
    for _ in range(4):
        trainer.update(0.0)
    expected = trainer.replay.clone()
    trainer.update(0.0)
    assert (trainer.replay != expected).any(dim=1).tolist() == [False, False, False, True, True]


def test_learners_share_targets_and_temperature_and_learning_changes_all_that_they_share(
    make: Callable[..., Any],
) -> None:
    trainer, flat = make(warmup=2)
    before = flat.tensors()
    trainer.update(0.0)
    unchanged = [name for name, tensor in flat.tensors().items() if torch.equal(tensor, before[name])]
    assert unchanged == []
    assert {"log_temperature", "targets.0.0.weight", "targets.1.0.weight"} <= set(before)


def test_an_evaluation_runs_whole_episodes_and_leaves_the_training_simulators_alone(make: Callable[..., Any]) -> None:
    trainer, _ = make()
    trainer.update(0.0)
    seen = trainer.observation.copy()
    with torch.no_grad():
        assert list(trainer.evaluate()) == [3, 6] * 5
    assert np.array_equal(trainer.observation, seen)


@pytest.mark.learning
@pytest.mark.usefixtures("one_compute_thread")
def test_it_learns_from_a_dict_and_gala_load_plays_its_policy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(ROOT)
    document = yaml.safe_load((ROOT / "examples/sac.yaml").read_text())
    document["spec"]["environment"] = {"id": "network_cases:Reach", "simulators": 8}
    document["spec"]["trainer"]["kwargs"] |= {
        "width": 32,
        "rate": 1e-2,
        "discount": 0.5,
        "warmup": 400,
        "memory": 10**4,
    }
    spec = parse(document).spec
    trainer, flat = make_trainer(spec, Task(rank=0, device=torch.device("cpu"), environment=spec.environment))
    seed_rngs(0)
    for _ in range(500):
        trainer.update(0.0)
    path = model_file.save_model(
        tmp_path / "model.safetensors",
        model_file.StoredModel(tensors=flat.tensors(), schema_hash=flat.schema.hash, spec={}, record={}),
        spec,
    )

    model = gala.load(path)
    assert play(model, Reach()) > -2  # standing still scores -8
    batch_space = gym.vector.utils.batch_space(model.observation_space, 3)
    batch = batch_space.sample()
    singles = list(gym.vector.utils.iterate(batch_space, batch))
    expected = [model.predict(each)[0] for each in singles]
    assert all(action in Reach.action_space for action in expected)
    np.testing.assert_array_equal(model.predict(batch)[0], expected)
    np.testing.assert_array_equal(model.predict(singles)[0], expected)
    assert not np.array_equal(model.predict(batch, deterministic=False)[0], expected)
    with pytest.raises(UsageError, match="expected an observation of Dict"):
        model.predict(Reach().reset())

    monkeypatch.delattr(type(trainer), "act")
    with pytest.raises(UsageError, match=r"examples.sac:SAC cannot act.*act\(observation, deterministic\)"):
        gala.load(path)
