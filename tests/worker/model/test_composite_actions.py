"""Dict and Tuple actions: their conversion, their distribution, and their masks."""

from contextlib import closing

import numpy as np
import pytest
import torch
from gymnasium import spaces
from gymnasium.vector import VectorEnv
from torch import distributions

from batched_environments import describe, make_collector
from gala.errors import SimulatorError
from gala.spec import Policy
from gala_worker.backends.cpu import numpy_mlp
from gala_worker.environments import make_simulators
from gala_worker.environments.check import sample_actions
from gala_worker.environments.spaces.adapters import SpaceAdapter
from gala_worker.environments.spaces.masks import MaskChecker
from gala_worker.environments.spaces.tensors import DeviceAdapter, map_leaves, select_action
from gala_worker.model import make_policy

VECTOR = spaces.Box(-1, 1, (3,))
MIXED = spaces.Dict(
    arm=spaces.Tuple([spaces.Box(2, 4, (2, 1)), spaces.MultiBinary(2)]),
    count=spaces.Box(0, 9, (), np.int32),
    gear=spaces.Discrete(3, start=-1),
    tools=spaces.MultiDiscrete([2, 4]),
)
CHOICES = spaces.Tuple([spaces.Discrete(2), spaces.Dict(one=spaces.Discrete(3))])
NUMBERS = spaces.Dict(left=spaces.Box(0, 1, (2,)), right=spaces.Box(-5, 5, (1,), np.float64))


def build(space, **options):
    adapter = SpaceAdapter(VECTOR, space, **options)
    return adapter, make_policy(adapter.observation_space, adapter.action_space, Policy(), seed=1)


@pytest.mark.parametrize(("space", "is_numpy"), [(MIXED, False), (CHOICES, True), (NUMBERS, True)])
def test_sampled_actions_are_in_the_space_and_only_mixed_kinds_need_torch(space, is_numpy):
    adapter, policy = build(space)
    sampled = policy.actions.sample(policy(torch.randn(50, 3)).parameters, torch.Generator().manual_seed(1))
    batch = adapter.convert_actions(policy.actions.to_environment(sampled))
    actions = [select_action(batch, index) for index in range(50)]
    assert all(map_leaves(np.asarray, action) in space for action in actions)
    assert len(set(map(repr, actions))) > 5
    assert policy.actions.contains(sampled.numpy())
    assert numpy_mlp.is_supported(policy, torch.float32) == is_numpy


def test_the_mixed_distribution_is_the_product_of_torchs():
    product = build(MIXED)[1].actions
    parameters = torch.randn(4, 5, product.num_parameters, generator=torch.Generator().manual_seed(1))
    actions = product.sample(parameters)
    *logits, switches, mean, log_std = parameters.split([3, 2, 4, 2, 3, 3], -1)
    parts = [*(distributions.Categorical(logits=each[..., None, :]) for each in logits)]
    parts += [distributions.Bernoulli(logits=switches), distributions.Normal(mean, log_std.exp())]
    pairs = zip(parts, actions.split([1, 1, 1, 2, 3], -1), strict=True)
    torch.testing.assert_close(product.log_prob(parameters, actions), sum(p.log_prob(a).sum(-1) for p, a in pairs))
    torch.testing.assert_close(product.entropy(parameters), sum(part.entropy().sum(-1) for part in parts))


@pytest.mark.parametrize(
    ("space", "mask", "flat"),
    [
        (MIXED, {"gear": [0, 1, 0]}, [0, 1, 0, 1, 1, 1, 1, 1, 1]),
        (MIXED, {"tools": ([1, 0], [0, 0, 0, 1]), "arm": None}, [1, 1, 1, 1, 0, 0, 0, 0, 1]),
        (MIXED, [0, 1, 0, 1, 0, 0, 0, 0, 1], [0, 1, 0, 1, 0, 0, 0, 0, 1]),
        (CHOICES, (None, {"one": [0, 0, 1]}), [1, 1, 0, 0, 1]),
        (spaces.Tuple([VECTOR, spaces.Discrete(2)]), (None, [1, 0]), [1, 0]),
        (spaces.Tuple([VECTOR, spaces.Discrete(2)]), (0, 1), [0, 1]),
    ],
)
def test_a_mask_is_flat_or_has_the_structure_of_the_actions(space, mask, flat):
    checker, flat = MaskChecker("env", space), flat + [1] * 4 * (space is MIXED)
    assert checker.convert_one(mask).tolist() == flat
    assert checker.convert_any(mask, 2).tolist() == [flat] * 2


@pytest.mark.parametrize(
    ("mask", "named"), [({"gears": [1, 1, 1]}, "'gears'"), ({"gear": [1, 1]}, "3 options of 'gear'")]
)
def test_a_mask_with_a_wrong_key_or_length_is_refused(mask, named):
    with pytest.raises(SimulatorError, match=named):
        MaskChecker("env", MIXED).convert_one(mask)


def test_an_observations_mask_entry_may_have_the_keys_of_the_actions():
    observations = spaces.Dict(seen=VECTOR, action_mask=spaces.Dict(gear=spaces.MultiBinary(3)))
    given = {"seen": np.zeros((2, 3)), "action_mask": {"gear": np.array([[1, 0, 0], [0, 1, 1]])}}
    rows, _ = SpaceAdapter(observations, MIXED).convert_input(given)
    assert rows[:, 3:].tolist() == [[1, 0, 0, *[1] * 10], [0, 1, 1, *[1] * 10]]


@pytest.mark.parametrize(("dtype", "high", "given"), [(np.float64, 0.1, 0.1), (np.int32, 3, 2.9)])
def test_actions_that_stay_on_their_device_are_clipped_and_rounded_too(dtype, high, given):
    adapter = DeviceAdapter("env", VECTOR, spaces.Box(0, high, (1,), dtype))
    assert adapter.convert_actions(torch.tensor([[given]])).item() == high


def test_an_unsupported_part_is_named():
    with pytest.raises(SimulatorError, match=r"Text.* at the key 'say'.*ActionWrapper"):
        SpaceAdapter(VECTOR, spaces.Dict(go=VECTOR, say=spaces.Text(5)))


@pytest.mark.parametrize("name", ["Gearbox", "make_gearboxes", "Convoy"])
def test_single_batched_and_multi_agent_environments_get_legal_actions(name):
    """The environments assert that."""
    with closing(make_simulators(describe(f"composite_actions:{name}"), 4, seed=1, resets_at_once=True)) as simulators:
        policy = make_policy(simulators.observation_space, simulators.action_space, Policy(), seed=1)
        assert make_collector(simulators, policy, 20).collect().rewards.sum() > 0
        rng = np.random.default_rng(1)
        assert sum(simulators.step(sample_actions(simulators, rng)).rewards.sum() for _ in range(20)) > 0


@pytest.mark.parametrize("as_given", [np.array, list])
def test_a_part_that_one_simulator_of_gymnasiums_vector_environment_omits_is_not_restricted(as_given):
    vector, infos = VectorEnv(), {}
    vector.num_envs = 2
    for index, mask in enumerate([{"gear": as_given([1, 1, 0])}, {}]):
        vector._add_info(infos, mask, index)
    checker = MaskChecker("env", spaces.Dict(gear=spaces.Discrete(3), wheel=VECTOR))
    assert checker.convert(infos, 2).tolist() == [[1, 1, 0], [1, 1, 1]]


def test_a_batched_mask_may_be_that_of_the_batched_space():
    checker = MaskChecker("env", spaces.Dict(gear=spaces.Discrete(2)))
    assert checker.convert({"gear": (np.int8([1, 1]), np.int8([0, 1]))}, 2).tolist() == [[1, 1], [0, 1]]


@pytest.mark.parametrize(
    ("mask", "flags"),
    [
        (np.int8([1, 0]), [1, 1, 1, 0]),
        (np.int8([1, 2]), [0, 1, 1, 1]),
        ([2, 0], [1, 1, 1, 0]),
        ([True, True, True, False], [1, 1, 1, 0]),
        ([True, False], [1, 1, 1, 0]),
        (np.float32([0, 1]), [1, 0, 1, 1]),
    ],
)
def test_a_mask_of_binary_actions_is_applied(mask, flags):
    checker = MaskChecker("env", spaces.Dict(mode=spaces.Discrete(2), switches=spaces.MultiBinary(2)))
    assert checker.convert_one({"mode": [0, 1], "switches": mask}).tolist() == [0, 1, *flags]


@pytest.mark.parametrize("mask", [[2, 3], "text", [True] * 3])
def test_a_mask_of_binary_actions_that_cannot_be_read_is_refused(mask):
    with pytest.raises(SimulatorError, match="for 'switches'"):
        MaskChecker("env", spaces.Dict(switches=spaces.MultiBinary(2))).convert_one({"switches": mask})
    with pytest.raises(SimulatorError, match=r"must have shape \[2\]"):
        MaskChecker("env", spaces.MultiBinary(2)).convert_one(mask)


def test_a_mask_entry_that_cannot_say_either_stays_an_observation_and_switches_no_binary_action_on():
    observations = spaces.Dict(seen=VECTOR, action_mask=spaces.MultiBinary(2))
    adapter = SpaceAdapter(observations, spaces.MultiBinary(2), environment_id="lamps")
    rows, _ = adapter.convert_input({"seen": [0, 0, 0], "action_mask": np.int8([1, 0])})
    assert rows.tolist() == [[0, 0, 0, 1, 0, 1, 1, 1, 0]]


def test_binary_actions_may_have_a_mask_only_sometimes_if_the_first_reset_has_one():
    def collect(is_in_reset):
        environment = describe("composite_actions:Lamps").with_kwargs(is_in_reset=is_in_reset)
        with closing(make_simulators(environment, 2, seed=1)) as simulators:
            policy = make_policy(simulators.observation_space, simulators.action_space, Policy(), seed=1)
            return make_collector(simulators, policy, 2).collect().actions

    assert [bool(each.any()) for each in collect(True)] == [False, True]
    with pytest.raises(SimulatorError, match="missing from the first reset"):
        collect(False)
