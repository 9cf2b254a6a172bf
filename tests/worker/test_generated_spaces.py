"""Generated spaces and masks: every action is in its space and legal, and training, `gala.load` and ONNX agree."""

import functools
import operator
import random
from contextlib import closing
from types import SimpleNamespace

import gymnasium
import numpy as np
import pytest
import torch
from gymnasium import spaces
from gymnasium.vector import AutoresetMode, SyncVectorEnv
from gymnasium.vector.utils import concatenate, create_empty_array

import gala
from batched_environments import make_collector
from gala import spec
from gala.errors import SimulatorError
from gala_worker.checkpointing import model_file
from gala_worker.environments import make_simulators
from gala_worker.environments.check import sample_actions
from gala_worker.environments.spaces.masks import MaskChecker
from gala_worker.environments.spaces.observations import walk_space
from gala_worker.model import make_policy
from gala_worker.model.flat import FlatState
from run_documents import with_spec

INTEGERS = (np.int8, np.uint8, np.int16, np.uint16, np.int32, np.uint32, np.int64, np.uint64)
FORMS = ("method", "info", "entry", "vector info", "same-step info", "vector call", "vector batch", "none")


def draw_space(rng, depth=2):
    kind, dtype = rng.randrange(10 if depth == 2 else 7 if depth else 5), rng.choice(INTEGERS)
    shape = rng.choice([(1,), (2,), (3,), (2, 2)])
    start = rng.choice([0, 1, 123, -3 if np.iinfo(dtype).min else 0])
    if kind == 0:
        return spaces.Discrete(rng.randint(1, 4), start=start, dtype=dtype)
    if kind == 1:
        sizes = np.reshape(rng.choices([1, 2, 3, 4], k=np.prod(shape)), shape)
        return spaces.MultiDiscrete(sizes, dtype, start=np.full(shape, start))
    if kind == 2:
        return spaces.MultiBinary(shape)
    if kind == 3:
        return spaces.Box(start, start + 3, rng.choice([(), shape]), dtype)
    if kind == 4:
        dtype = rng.choice([np.float16, np.float32, np.float64])
        return spaces.Box(dtype(rng.choice([-0.1, -2])), dtype(0.3), rng.choice([(), shape]), dtype)
    parts = [draw_space(rng, depth - 1) for _ in range(rng.randint(1, 3))]
    keys = rng.sample(["sail", "rudder", "gear", "arm", 7], len(parts))
    return spaces.Tuple(parts) if kind in (5, 7) else spaces.Dict(list(zip(keys, parts, strict=True)))


def map_space(function, space, as_dict=dict, as_tuple=tuple, keys=()):
    """Apply a function to each leaf and its keys. Dicts are reversed."""
    if isinstance(space, spaces.Dict):
        return as_dict([(k, map_space(function, space[k], as_dict, as_tuple, (*keys, k))) for k in [*space][::-1]])
    if isinstance(space, spaces.Tuple):
        return as_tuple(map_space(function, part, as_dict, as_tuple, (*keys, i)) for i, part in enumerate(space))
    return function(space, keys)


def at(tree, keys):
    return functools.reduce(operator.getitem, keys, tree)


def map_choices(function, sizes, join=tuple):
    return join(map_choices(function, each, join) for each in sizes) if np.ndim(sizes) else function(int(sizes))


def get_sizes(space):
    return space.n if isinstance(space, spaces.Discrete) else space.nvec


def draw_mask(rng, space, _):
    if isinstance(space, spaces.Box):
        return None
    if isinstance(space, spaces.MultiBinary):
        mask = rng.integers(3, size=space.shape, dtype=np.int8)
        return mask if 2 in mask else 2 * mask  # a mask needs a 2 to force anything on
    return map_choices(lambda n: np.int8((rng.random(n) < 0.3) | (np.arange(n) == rng.integers(n))), get_sizes(space))


def make_mask_space(space, _):
    if isinstance(space, spaces.Box | spaces.MultiBinary):
        return spaces.Box(0, 2, space.shape, np.int8)
    return map_choices(spaces.MultiBinary, get_sizes(space), spaces.Tuple)


def flatten(mask):
    return np.concatenate([flatten(each) for each in mask]) if isinstance(mask, tuple) else mask.ravel()


def stack(masks):
    return tuple(map(stack, zip(*masks, strict=True))) if isinstance(masks[0], tuple) else np.stack(masks)


def assert_legal(space, action, mask):
    for keys, part in walk_space(space):
        value = np.asarray(at(action, keys))
        assert value in part
        assert value.dtype == part.dtype
        if mask is None or isinstance(part, spaces.Box):
            continue
        if isinstance(part, spaces.MultiBinary):
            assert ((at(mask, keys) == 2) | (at(mask, keys) == value)).all()
        else:
            assert all(at(mask, (*keys, *index))[option] for index, option in np.ndenumerate(value - part.start))


class Generated(gymnasium.Env):
    """Asserts that its actions are legal, and keeps the last one with the observation and the mask before it."""

    def __init__(self, case):
        rng = random.Random(case)
        self.seen, self.action_space, self.form = draw_space(rng), draw_space(rng), FORMS[case % len(FORMS)]
        if all(isinstance(part, spaces.Box) for _, part in walk_space(self.action_space)):
            self.form = "none"
        self.observation_space = self.seen
        if self.form == "entry":
            entry = map_space(make_mask_space, self.action_space, spaces.Dict, spaces.Tuple)
            self.observation_space = spaces.Dict(seen=self.seen, action_mask=entry)
        if self.form == "method":
            self.action_masks = lambda: self.mask

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        if seed is not None:
            self.seen.seed(seed)
        return self.observe()

    def observe(self):
        self.shown, self.mask = self.seen.sample(), None
        if self.form != "none":
            self.mask = map_space(functools.partial(draw_mask, self.np_random), self.action_space)
            assert_legal(self.action_space, self.action_space.sample(self.mask), self.mask)  # Gymnasium agrees
        if self.form == "entry":
            entry = map_space(
                lambda part, keys: (
                    np.ones(part.shape, np.int8) if isinstance(part, spaces.Box) else at(self.mask, keys)
                ),
                self.action_space,
            )
            self.shown = {"seen": self.shown, "action_mask": entry}
        return self.shown, {"action_mask": self.mask} if "info" in self.form else {}

    def step(self, action):
        assert_legal(self.action_space, action, self.mask)
        self.last = self.shown, self.mask, action
        ended = self.np_random.random() < 0.3
        shown, info = self.observe()
        return shown, 0.0, ended, False, {} if ended else info


def make_vector(num_envs, case):
    form = FORMS[case % len(FORMS)]
    mode = AutoresetMode.SAME_STEP if "same" in form else AutoresetMode.NEXT_STEP
    env = SyncVectorEnv([functools.partial(Generated, case)] * num_envs, autoreset_mode=mode)

    def gather(part, keys):
        return None if isinstance(part, spaces.Box) else stack([at(each.mask, keys) for each in env.envs])

    if form == "vector batch" and not isinstance(env.single_action_space, spaces.MultiDiscrete):
        env.action_masks = lambda: map_space(gather, env.single_action_space)
    elif "info" not in form:
        env.action_masks = lambda: env.get_attr("mask")
    return env


@pytest.fixture
def played(case, monkeypatch):
    """Random, sampled and then greedy steps of a policy with large weights."""
    entry = {"vector_entry_point": make_vector} if " " in FORMS[case % len(FORMS)] else {"entry_point": Generated}
    monkeypatch.setitem(gymnasium.registry, "Drawn-v0", gymnasium.envs.registration.EnvSpec("Drawn-v0", **entry))
    run = spec.parse(with_spec(environment={"id": "Drawn-v0", "kwargs": {"case": case}})).spec
    with closing(make_simulators(run.environment, 1 + case % 3, seed=case)) as simulators:
        policy = make_policy(simulators.observation_space, simulators.action_space, run.policy, seed=case)
        torch.nn.init.normal_(policy.policy_head.weight, std=0.2, generator=torch.Generator().manual_seed(case))
        make_collector(simulators, policy, 5).collect()
        simulators.step(sample_actions(simulators, np.random.default_rng(case)))
        parameters = policy(torch.tensor(simulators.reset(case))).parameters
        greedy = policy.actions.mode(parameters)
        (policy.actions.log_prob(parameters, greedy) + policy.actions.entropy(parameters)).sum().backward()
        assert policy.policy_head.weight.grad.abs().max() < 100
        simulators.step(policy.actions.to_environment(greedy))
        envs = [layer for layer in simulators.list_layers() if isinstance(layer, Generated)]
    shown, masks, actions = zip(*(env.last for env in envs), strict=True)
    batch = concatenate(envs[0].observation_space, shown, create_empty_array(envs[0].observation_space, len(envs)))
    rows = simulators.observation_space
    return SimpleNamespace(
        run=run, policy=policy, rows=rows, env=envs[0], shown=shown, batch=batch, masks=masks, actions=actions
    )


def assert_same(played, read):
    """Compare the greedy actions of the training with `read(row, keys)`."""
    space = played.env.action_space
    for row, (expected, mask) in enumerate(zip(played.actions, played.masks, strict=True)):
        action = map_space(lambda _, keys, row=row: read(row, keys), space)
        assert_legal(space, action, mask)
        for keys, _ in walk_space(space):
            np.testing.assert_allclose(at(action, keys), at(expected, keys), atol=3e-3)


def join_masks(played, space, kind):
    parts = [keys for keys, part in walk_space(space) if isinstance(part, kind) and played.env.form != "none"]
    return np.array([flatten(tuple(at(mask, keys) for keys in parts)) for mask in played.masks]) if parts else None


@pytest.mark.parametrize("case", [*range(96), 194])
def test_a_loaded_model_acts_as_in_training_whatever_the_order_of_the_keys(played, tmp_path):
    flat, path = FlatState(played.policy, played.policy.gossiped_buffers()), tmp_path / "model.safetensors"
    model_file.save_model(path, model_file.StoredModel.create(flat.schema, flat.tensors(), {}), played.run)
    observations, actions = (
        map_space(lambda part, _: part, space, spaces.Dict, spaces.Tuple)
        for space in (played.env.observation_space, played.env.action_space)
    )
    model = gala.load(path, SimpleNamespace(observation_space=observations, action_space=actions))
    singles = [model.predict(each, action_masks=mask)[0] for each, mask in zip(played.shown, played.masks, strict=True)]
    assert_same(played, lambda row, keys: at(singles[row], keys))
    has_switches = join_masks(played, actions, spaces.MultiBinary) is not None
    masks = list(played.masks) if has_switches else join_masks(played, actions, spaces.Discrete | spaces.MultiDiscrete)
    batch, _ = model.predict(played.batch, action_masks=masks)
    assert_same(played, lambda row, keys: at(batch, keys)[row])


def test_ones_in_the_mask_of_binary_actions_force_nothing_until_it_has_a_two():
    checker = MaskChecker("Switches", spaces.MultiBinary(2))
    found = [checker.convert_one(np.int8(mask)).tolist() for mask in ([1, 0], [1, 2], [1, 0])]
    assert found == [[1, 1, 1, 0], [0, 1, 1, 1], [0, 1, 1, 0]]


def test_a_stub_is_no_mask_and_masks_that_a_vector_environment_hides_are_refused(monkeypatch):
    class Stub(Generated):
        def __init__(self):
            super().__init__(FORMS.index("none"))
            self.action_space = spaces.MultiBinary(2)

        def action_masks(self):
            raise NotImplementedError

    entries = {"entry_point": Stub, "vector_entry_point": lambda num_envs: SyncVectorEnv([Stub] * num_envs)}
    monkeypatch.setitem(gymnasium.registry, "Stub-v0", gymnasium.envs.registration.EnvSpec("Stub-v0", **entries))
    make_simulators(spec.Environment(id="Stub-v0", kwargs={"vectorization_mode": "sync"}), 2).close()
    with pytest.raises(SimulatorError, match=r"hides the action_masks.*self\.call"):
        make_simulators(spec.Environment(id="Stub-v0", kwargs={"vectorization_mode": "vector_entry_point"}), 2)


@pytest.mark.slow
@pytest.mark.parametrize("case", [0, 4, 5, 20])
def test_an_exported_model_acts_as_in_training(played):
    import onnxruntime

    from gala_worker.model.onnx_export import make_onnx, to_bytes

    space = played.env.action_space
    model = onnxruntime.InferenceSession(to_bytes(make_onnx(played.policy, played.rows, space, per_key=True)))
    entries = getattr(played.rows, "inner", played.rows).entries.values()
    inputs = {each.name: at(played.batch, entry.keys) for each, entry in zip(model.get_inputs(), entries, strict=False)}
    if (choices := join_masks(played, space, spaces.Discrete | spaces.MultiDiscrete)) is not None:
        inputs["action_mask"] = choices != 0
    assert all(len(output) == len(played.shown) for output in model.run(None, inputs))
    if (switches := join_masks(played, space, spaces.MultiBinary)) is not None:
        inputs["binary_mask"] = switches
    assert_same(played, lambda row, keys: model.run(["/".join(map(str, ("action", *keys)))], inputs)[0][row])
