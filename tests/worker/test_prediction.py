"""`gala.load` and `predict`: stored runs, single and batched observations, masks, recurrent state and bad input."""

import json
import shutil
import sys
from pathlib import Path
from types import SimpleNamespace

import gymnasium
import numpy as np
import pytest
from gymnasium import spaces

import gala
from gala import spec
from gala.errors import CheckpointError, SimulatorError, UsageError
from gala_worker.checkpointing import model_file
from gala_worker.environments.spaces.adapters import SpaceAdapter
from gala_worker.model import make_policy
from gala_worker.model.flat import FlatState
from gala_worker.players import evaluation_seed, open_plan

STORED = Path(__file__).parents[1] / "compatibility/runs-f04ae67"
VECTOR = spaces.Box(-1, 1, (3,))


@pytest.fixture
def save(tmp_path):
    """A function that writes an untrained model for two spaces, and returns its path and a stand-in environment."""

    def write(observation_space, action_space, conventions=2, **policy):
        fields = {"environment": {"id": "nowhere:Env"}, "policy": policy}
        document = {"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": "a"}, "spec": fields}
        run = spec.parse(document).spec.with_conventions(conventions)
        adapter = SpaceAdapter(observation_space, action_space, conventions=conventions)
        network = make_policy(
            adapter.observation_space, adapter.action_space, run.policy, seed=99, conventions=conventions
        )
        flat = FlatState(network, network.gossiped_buffers())
        path = tmp_path / "model.safetensors"
        model_file.save_model(path, model_file.StoredModel.create(flat.schema, flat.tensors(), {}), run)
        return path, SimpleNamespace(observation_space=observation_space, action_space=action_space)

    return write


def play(model, env, seed):
    observation, _ = env.reset(seed=seed)
    total, state, ended = 0.0, None, False
    while not ended:
        action, state = model.predict(observation, state)
        observation, reward, terminated, truncated, _ = env.step(action)
        total, ended = total + reward, terminated or truncated
    return total


@pytest.mark.parametrize(("name", "file"), [("finished", ""), ("finished", "final/model.safetensors"), ("stopped", "")])
def test_a_model_of_the_first_release_plays_its_stored_score(name, file):
    plan = open_plan(STORED / name)
    env = gymnasium.make(plan.spec.environment.id, **plan.spec.environment.kwargs)
    expected = json.loads((STORED / "scores.json").read_text())[name]["greedy"][0]
    assert play(gala.load(STORED / name / file, env), env, evaluation_seed(plan)) == expected


@pytest.mark.slow
def test_the_environment_is_not_created_in_the_callers_process(tmp_path, monkeypatch):
    shutil.copy(STORED / "lamp.py", tmp_path)
    shutil.copytree(STORED / "images", tmp_path / "runs/images")
    monkeypatch.chdir(tmp_path)
    monkeypatch.delitem(sys.modules, "lamp", raising=False)
    model = gala.load("images")
    assert "lamp" not in sys.modules
    assert model.observation_space.shape == (36, 36, 3)
    assert model.predict(model.observation_space.sample())[0] in spaces.Discrete(2)


@pytest.mark.parametrize(
    ("observation_space", "action_space"),
    [
        (spaces.Discrete(4, start=2), spaces.Discrete(3, start=-1)),
        (spaces.Box(0, 255, (40, 40, 3), np.uint8), spaces.MultiDiscrete([2, 3])),
        (spaces.Dict(place=VECTOR, mission=spaces.Text(5)), spaces.Box(2, 3, (2, 2))),
        (spaces.Tuple([VECTOR, spaces.Discrete(2)]), spaces.MultiBinary(3)),
    ],
)
def test_a_batch_gets_the_actions_of_its_single_observations(save, observation_space, action_space):
    model = gala.load(*save(observation_space, action_space))
    batch_space = gymnasium.vector.utils.batch_space(observation_space, 3)
    batch_space.seed(0)
    batch = batch_space.sample()
    singles = [model.predict(each)[0] for each in gymnasium.vector.utils.iterate(batch_space, batch)]
    assert all(action in action_space for action in singles)
    np.testing.assert_allclose(model.predict(batch)[0], singles, rtol=1e-5)


def test_only_a_deterministic_prediction_repeats_itself(save):
    model, batch = gala.load(*save(VECTOR, spaces.Discrete(2))), np.ones((200, 3))
    assert len(set(model.predict(batch)[0])) == 1
    assert set(model.predict(batch, None, False)[0]) == {0, 1}


@pytest.mark.parametrize("deterministic", [True, False])
def test_masks_are_obeyed(save, deterministic):
    masks = np.eye(4, dtype=np.int8)
    model = gala.load(*save(VECTOR, spaces.Discrete(4)))
    assert model.predict(np.ones((4, 3)), None, deterministic, action_masks=masks)[0].tolist() == [0, 1, 2, 3]
    model = gala.load(*save(spaces.Dict(place=VECTOR, action_mask=spaces.MultiBinary(4)), spaces.Discrete(4)))
    assert model.predict({"place": np.ones((4, 3)), "action_mask": masks}, None, deterministic)[0].tolist() == [
        0,
        1,
        2,
        3,
    ]


def test_a_forgotten_mask_is_a_warning(save):
    path, env = save(VECTOR, spaces.Discrete(4))
    env.action_masks = lambda: [True] * 4
    with pytest.warns(UserWarning, match="action_masks="):
        gala.load(path, env).predict(np.ones(3))


def test_the_recurrent_state_is_carried_and_reset(save):
    model, batch = gala.load(*save(VECTOR, spaces.Discrete(2), recurrent=True)), np.ones((2, 3))
    _, first = model.predict(batch)
    _, second = model.predict(batch, first, episode_start=[True, False])
    np.testing.assert_array_equal(second[0], first[0])
    assert not np.allclose(second[1], first[1])
    with pytest.raises(UsageError, match=r"state must have shape \[1, 64\], got \[2, 64\]"):
        model.predict(batch[0], first)


def test_a_model_keeps_its_conventions(save):
    wide = spaces.Box(-1e6, 1e6, (1,))
    old, new = (gala.load(*save(VECTOR, wide, conventions)).predict(np.ones(3))[0] for conventions in (1, 2))
    np.testing.assert_allclose(old, new * 1e6, rtol=1e-3)


@pytest.mark.parametrize(
    ("observation", "words"),
    [(np.ones(4), r"shape \[3\].*got \[4\]"), ((np.ones(3), {}), "only the observation"), ([np.nan] * 3, "NaN")],
)
def test_a_bad_observation_is_a_gala_error_and_a_value_error(save, observation, words):
    with pytest.raises(gala.GalaError, match=words) as raised:
        gala.load(*save(VECTOR, spaces.Discrete(2), normalizeObservations=False)).predict(observation)
    assert isinstance(raised.value, ValueError)


@pytest.mark.slow
def test_what_cannot_be_loaded_is_refused(save, tmp_path):
    path, env = save(VECTOR, spaces.Box(-1, 1, (1,)))
    for arguments, error, words in [
        ([tmp_path / "away"], UsageError, "there is no"),
        ([None], UsageError, "got None"),
        ([__file__], CheckpointError, "not a model file"),
        ([path, "CartPole-v1"], UsageError, "instance"),
        ([path], SimulatorError, r"no module 'nowhere'.*gala.load\(path, env\)"),
        ([path, gymnasium.make("CartPole-v1")], CheckpointError, "does not fit"),
        ([path, gymnasium.make("Pendulum-v1")], CheckpointError, "action bounds"),
    ]:
        with pytest.raises(error, match=words):
            gala.load(*arguments)
    with pytest.raises(UsageError, match="best=True"):
        gala.load(path, env, best=True)


BOAT = spaces.Dict(sail=spaces.Discrete(3), rudder=spaces.Discrete(3))


@pytest.mark.parametrize(
    ("actions", "policy"),
    [(VECTOR, {}), (BOAT, {}), (VECTOR, {"headSizes": [4], "critic": {"hiddenSizes": [5]}})],
)
def test_a_model_has_todays_format_and_plays(save, actions, policy):
    path, env = save(VECTOR, actions, **policy)
    assert b'"gala-model/8"' in path.read_bytes()
    assert gala.load(path, env).predict([0, 0, 0])[0] in actions


def test_actions_that_cannot_be_matched_by_key_are_refused(save):
    path, env = save(VECTOR, BOAT)
    renamed = spaces.Dict(sail=spaces.Discrete(3), oar=spaces.Discrete(3))
    with pytest.raises(CheckpointError, match=r"actions are not those.*rudder.*oar"):
        gala.load(path, SimpleNamespace(observation_space=VECTOR, action_space=renamed))
    path.write_bytes(path.read_bytes().replace(b'"actions"', b'"unknown"'))
    with pytest.warns(UserWarning, match="does not record the order"):
        gala.load(path, env)
