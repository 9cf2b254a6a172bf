"""`SpaceAdapter`: images, discrete observations, integer actions, and a caller's observations."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from gymnasium import spaces

from gala.errors import SimulatorError
from gala.spec import Policy
from gala_worker.environments.spaces.adapters import SpaceAdapter
from gala_worker.environments.spaces.observations import MAX_ONE_HOT
from gala_worker.environments.spaces.packing import PackedSpace
from gala_worker.model import make_policy

TWO = spaces.Discrete(2)
RNG = np.random.default_rng(0)


def network_for(adapter: SpaceAdapter) -> str:
    return make_policy(adapter.observation_space, TWO, Policy(), seed=0).summary.name


@pytest.mark.parametrize("dtype", [np.uint8, np.float32, np.float64, np.int64])
@pytest.mark.parametrize(
    ("shape", "planes"),
    [
        ((2, 36, 40, 3), lambda x: [x[t, :, :, c] for t in range(2) for c in range(3)]),
        ((2, 3, 36, 40), lambda x: [x[t, c] for t in range(2) for c in range(3)]),
        ((36, 40, 3, 2), lambda x: [x[:, :, c, t] for c in range(3) for t in range(2)]),
        ((4, 36, 40, 1), lambda x: list(x[..., 0])),
        ((4, 36, 40), list),
        ((36, 40, 3), lambda x: [x[:, :, c] for c in range(3)]),
        ((36, 40), lambda x: [x]),
    ],
)
def test_images_and_stacks_become_channels(shape: tuple[int, ...], planes: Any, dtype: Any) -> None:
    adapter = SpaceAdapter(spaces.Box(0, 255, shape, dtype), TWO)
    image = RNG.integers(256, size=shape).astype(dtype)
    (row,), _ = adapter.convert_input(image)
    assert row.dtype == (np.uint8 if dtype == np.uint8 else np.float32)
    assert np.array_equal(row, planes(image))
    assert row in adapter.observation_space


@pytest.mark.parametrize(("low", "high"), [(0, 1), (0, 255), (-1, 1), (-np.inf, np.inf)])
@pytest.mark.parametrize("in_dict", [False, True])
def test_float_images_get_convolutions_and_keep_every_value(low: float, high: float, in_dict: bool) -> None:
    camera, image = spaces.Box(low, high, (36, 36, 1)), RNG.random((36, 36, 1), np.float32) / 1000
    others = {"map": spaces.Box(0, 255, (5, 5), np.uint8), "speed": spaces.Box(0, 1)}
    adapter = SpaceAdapter(spaces.Dict(camera=camera, **others) if in_dict else camera, TWO)
    observation = {"camera": image, "map": np.ones((5, 5)), "speed": [0.5]} if in_dict else image
    (row,), _ = adapter.convert_input(observation)
    space = adapter.observation_space
    assert np.array_equal(space.largest_image(row) if isinstance(space, PackedSpace) else row, [image[..., 0]])
    assert network_for(adapter) == "nature-32"


@pytest.mark.parametrize(
    "space",
    [
        spaces.Box(-np.inf, np.inf, (5, 5)),
        spaces.Box(-np.inf, np.inf, (15, 13)),
        spaces.Box(-np.inf, np.inf, (100, 6)),
        spaces.Box(-np.inf, np.inf, (4, 15, 13)),
        spaces.Box(0, np.tile(np.arange(1, 41, dtype=np.float32), (40, 1))),
    ],
    ids=lambda space: str(space.shape),
)
def test_a_table_of_floats_stays_a_vector(space: spaces.Box) -> None:
    assert SpaceAdapter(space, TWO).observation_space.shape == (space.low.size,)


@pytest.mark.parametrize("space", [spaces.Box(0, 1, (40, 40, 3)), spaces.Box(0, 255, (2, 40, 40, 3), np.uint8)])
def test_conventions_1_flatten_stacks_and_float_images(space: spaces.Box) -> None:
    image = space.sample()
    (row,), _ = SpaceAdapter(space, TWO, conventions=1).convert_input(image)
    assert row.dtype == np.float32
    assert np.array_equal(row, image.reshape(-1))


def test_a_terminal_float_image_is_replaced_with_zeros() -> None:
    images = np.full((2, 20, 20), np.nan, np.float32)
    rows = SpaceAdapter(spaces.Box(0, 1, (20, 20)), TWO).convert_observations(images, None, np.array([True, False]))
    assert not rows[0].any()
    assert np.isnan(rows[1]).all()
    assert np.isnan(images).all()


def test_a_frame_is_the_newest_image_in_bytes() -> None:
    stack = np.zeros((2, 20, 20, 3), np.float32)
    stack[1, 3, 4] = 0.0, 0.1, 0.5
    adapter = SpaceAdapter(spaces.Box(0, np.inf, stack.shape), TWO, masked=True)
    frame = adapter.extract_frame(adapter.convert_input(stack, [1, 1])[0][0])
    assert (frame.shape, frame.dtype, frame[3, 4].tolist()) == ((20, 20, 3), np.uint8, [0, 51, 255])
    assert SpaceAdapter(TWO, TWO).extract_frame(np.zeros(2, np.float32)) is None


def test_a_large_discrete_is_one_hot() -> None:
    (row,), _ = SpaceAdapter(spaces.MultiDiscrete([2, MAX_ONE_HOT]), TWO).convert_input([1, 5000])
    assert (len(row), np.flatnonzero(row).tolist()) == (2 + MAX_ONE_HOT, [1, 5002])


def test_a_huge_discrete_has_a_short_and_unique_encoding() -> None:
    values = [0, 1, 1023, 1024, 1025, 2**20, 10**9 - 1]
    rows, _ = SpaceAdapter(spaces.Discrete(10**9), TWO).convert_input(values)
    assert rows.shape == (len(values), 1024 + 1024 + 954)
    assert len(np.unique(rows, axis=0)) == len(values)


@pytest.mark.parametrize(
    ("space", "batch", "expected"),
    [
        (TWO, np.array([0, 2]), r"observation 2 is not in Discrete\(2\)"),
        (TWO, np.array([0, -1]), r"observation -1 is not in Discrete\(2\)"),
        (spaces.Discrete(2, start=1), np.array([1, 0]), r"observation 0 is not in Discrete\(2, start=1\)"),
        (spaces.MultiDiscrete([2, 3]), np.array([[0, 0], [2, 0]]), r"observation \[2, 0\] is not in MultiDiscrete"),
        (spaces.Dict(cell=TWO), {"cell": np.array([0, 5])}, r"observation 5 \(key 'cell'\) is not in"),
    ],
)
def test_a_value_outside_a_discrete_space_is_an_error_unless_terminal(space: Any, batch: Any, expected: str) -> None:
    adapter = SpaceAdapter(space, TWO)
    for terminated in (None, np.array([True, False])):
        with pytest.raises(SimulatorError, match=expected):
            adapter.convert_observations(batch, None, terminated)
    assert adapter.convert_observations(batch, None, np.array([False, True]))[0, 0] == 1


@pytest.mark.parametrize(
    ("space", "expected"),
    [
        (spaces.Box(-1, 3, (2, 2), np.int32), [[-1, 1], [2, 3]]),
        (spaces.Box(0, 255, (4,), np.uint8), [0, 1, 2, 255]),
        (spaces.Box(0, 1, (4,), np.bool_), [False, True, True, True]),
        (spaces.Box(0, np.iinfo(np.int64).max, (4,), np.int64), [0, 1, 2, 2**63 - 1024]),
    ],
)
def test_integer_box_actions_are_rounded_and_clipped(space: spaces.Box, expected: list[Any]) -> None:
    adapter = SpaceAdapter(TWO, space)
    assert (adapter.action_space.shape, adapter.action_space.dtype) == ((4,), np.float32)
    (action,) = adapter.convert_actions(np.float32([[-7.0, 0.6, 2.4, 1e30]]))
    assert (action.tolist(), action.dtype) == (expected, space.dtype)


def test_a_caller_passes_one_observation_or_a_batch_with_or_without_text() -> None:
    adapter = SpaceAdapter(spaces.Dict(cell=TWO, mission=spaces.Text(9), speed=spaces.Box(0, 9, (1,))), TWO)
    one = {"cell": 1, "mission": "go", "speed": [3.0]}
    for given, size, is_batch in ((one, 1, False), ([one] * 2, 2, True), ({"cell": [1], "speed": [[3]]}, 1, True)):
        rows, found = adapter.convert_input(given)
        assert (rows.tolist(), rows.dtype, found) == ([[0, 1, 3]] * size, np.float32, is_batch)
    for parts in ([spaces.Text(9), TWO], [TWO]):
        assert SpaceAdapter(spaces.Tuple(parts), TWO).convert_input(("go", 1))[0].tolist() == [[0, 1]]


@pytest.mark.parametrize(
    ("mask", "expected"),
    [
        ([1, 0], [[1, 0], [1, 0]]),
        ([[1, 0], [0, 1]], [[1, 0], [0, 1]]),
        (np.eye(2, dtype=np.bool_), [[1, 0], [0, 1]]),
        ([np.array([True, False]), np.array([False, True])], [[1, 0], [0, 1]]),
    ],
)
def test_a_caller_passes_one_mask_or_one_per_observation(mask: Any, expected: list[Any]) -> None:
    rows, _ = SpaceAdapter(TWO, TWO, masked=True).convert_input([0, 1], mask)
    assert rows[:, 2:].tolist() == expected


@pytest.mark.parametrize(
    ("observation", "mask", "expected"),
    [
        ({"cell": 0, "speed": [1, 2]}, [1, 1], r"\['speed'\] must have shape \[1\], .* got \[2\]"),
        ({"cell": 0}, [1, 1], r"the keys \['cell', 'speed'\], got the keys \['cell'\]"),
        (({"cell": 0, "speed": [1]}, {}), [1, 1], "must be a dictionary"),
        ({"cell": [0, 1], "speed": [1]}, [1, 1], "a batch of 2 and no batch axis"),
        ({"cell": None, "speed": [1]}, [1, 1], "must consist of numbers, got None"),
        ({"cell": 0.5, "speed": [1]}, [1, 1], "must consist of whole numbers"),
        ({"cell": 2, "speed": [1]}, [1, 1], r"not in Discrete\(2\)"),
        ({"cell": 0, "speed": [1]}, None, "trained with action masks; pass the mask"),
        ({"cell": 0, "speed": [1]}, [1, 1, 1], r"must have shape \[2\] .* got shape \[3\]"),
        ({"cell": 0, "speed": [1]}, [0, 0], "allows no action"),
        ({"cell": 0, "speed": [1]}, [0, -np.inf], "the value -inf"),
    ],
)
def test_a_callers_mistake_is_a_value_error(observation: Any, mask: Any, expected: str) -> None:
    adapter = SpaceAdapter(spaces.Dict(cell=TWO, speed=spaces.Box(0, 9, (1,))), TWO, masked=True)
    with pytest.raises(ValueError, match=expected):
        adapter.convert_input(observation, mask)


def test_a_mask_for_a_policy_without_masks_is_refused() -> None:
    with pytest.raises(ValueError, match="trained without action masks"):
        SpaceAdapter(TWO, TWO).convert_input(0, [1, 0])
