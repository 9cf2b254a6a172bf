"""A model records its environment's spaces."""

import json

import numpy as np
import pytest
from gymnasium import spaces

from gala_worker.environments.spaces.stored import EnvironmentSpaces

SPACES = [
    spaces.Box(-np.inf, np.inf, (3,), np.float64),
    spaces.Box(np.float32([[0.1, -np.inf]]), np.float32([[1e30, 7]])),
    spaces.Box(0, 255, (210, 160, 3), np.uint8),
    spaces.Box(-(2**62) - 1, 5, (), np.int64),
    spaces.Box(0, 1, (2,), np.bool_),
    spaces.Discrete(5, start=-2),
    spaces.MultiDiscrete([[2, 3]], dtype=np.int32, start=[[1, 0]]),
    spaces.MultiBinary(3),
    spaces.MultiBinary([2, 2]),
]


@pytest.mark.parametrize("space", [*SPACES, spaces.Dict([("z", spaces.Tuple(SPACES)), ("a", SPACES[0])])])
def test_a_space_comes_back_from_json(space):
    text = json.dumps(EnvironmentSpaces(space, SPACES[0], True).to_json(), allow_nan=False)
    found = EnvironmentSpaces.from_json(json.loads(text))
    assert (found, str(found.observation)) == ((space, SPACES[0], True), str(space))
    assert len(text) < 1000


@pytest.mark.parametrize("space", [spaces.Text(3), type("Own", (spaces.Box,), {})(0, 1), spaces.Dict({1: SPACES[0]})])
def test_another_kind_is_not_recorded(space):
    assert EnvironmentSpaces(space, SPACES[0], False).to_json() is None
