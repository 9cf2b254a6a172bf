"""A model that is loaded in the process that has trained it plays as trained, and passes for the script's classes."""

import copy
import gc
import inspect
import io
import pickle
import sys
import weakref
from functools import partial, singledispatch
from types import ModuleType

import cloudpickle
import gymnasium
import numpy as np
import pytest
import torch

import gala
from gala import names
from gala.pickled import code_file
from gala.pickled._originals import PinnedGlobals
from gala.spec import parse
from gala_worker.checkpointing.model_file import StoredModel, save_model
from gala_worker.evaluation.spaces_probe import get_spaces
from gala_worker.inference.prediction import Predictor, TrainerPredictor
from gala_worker.model.flat import FlatState

SCRIPT = """
import abc, argparse, dataclasses, enum, functools, typing, torch
from torch import nn
SIGN, CALLS, TABLE, ARGS, BODY = 1.0, 0, {"sign": 1.0}, argparse.Namespace(sign=1.0), nn.Linear(3, 8)
def make_pair(cell=1.0):
    def assign(value):
        nonlocal cell
        cell = value
    return lambda: cell, assign
read_cell, assign_cell = make_pair()
def signed(values, factor=1): return SIGN * factor * values
def hook(module, inputs, output): return output * SIGN
class Kind(enum.Enum):
    A, B = 1, 2
class Signed(enum.Enum):
    A = 1
    def __init__(self, value): self.factor = value
    def sign(self): return torch.tensor(abs(self.factor))
class Shown(enum.Enum):
    A = 1
    @property
    def sign(self): return Kind.A.value
class Following(enum.Enum):
    A = 1
    @property
    def sign(self): return signed(1)
def make_following(space): return nn.Linear(3, 8 * Following.A.value)
class Block(enum.Enum):
    FAST = enum.member(functools.partial(max, 0))
    def __reduce_ex__(self, protocol): return type(self), (self.value,)  # as some versions of Python do
    def __deepcopy__(self, memo): return self
class Axis(enum.Flag):
    X, Y = 1, 2
class Fault(ValueError):
    def __init__(self, code): super().__init__(f"code {code}")
class SensorFault(Fault): pass
FEATURES = []
class Guarded(nn.Linear):
    def __init__(self, space):
        super().__init__(3, 8)
        self.members = [Kind.A, Signed.A, Shown.A, Block.FAST, Axis.X | Axis.Y]
    def forward(self, values):
        if (values > 100).any(): raise SensorFault(999)
        FEATURES[:] = [super().forward(values) * (1 if self.members[1] is Signed.A else 0)]
        return FEATURES[0]
class Level(enum.IntEnum):
    HIGH = 2
class Pair(typing.NamedTuple):
    first: int
class Sized(typing.Protocol):
    width: int
@dataclasses.dataclass(frozen=True, slots=True)
class Config:
    width: int
    def sign(self): return SIGN
class Base(nn.Module, abc.ABC):
    def forward(self, values): return self.layer(values) * SIGN
class Net(Base):
    sign = 1.0
    def __init__(self, space):
        super().__init__()
        self.layer, self.function = nn.Linear(3, 8), functools.partial(signed, factor=2)
        self.kind, self.config, self.others = Kind.A, Config(8), [Level.HIGH, Pair(1), Config, Sized]
        self.layer.register_forward_hook(hook)
    def forward(self, values):
        signs = TABLE["sign"] * ARGS.sign * read_cell() * self.sign * self.__class__.sign
        signs *= dataclasses.replace(self.config).sign() * (1 if self.kind is Kind.A else 0)
        signs *= Signed.A.sign() * Shown.A.sign
        return self.function(super().forward(values)) * signs
def make_stock(space):
    layer = nn.Linear(3, 8)
    layer.register_forward_hook(hook), layer.register_forward_hook(functools.partial(hook))
    return nn.Sequential(layer)
class Choice(enum.Enum):
    NET = enum.member(Net)
def make_choice(space): return Choice.NET.value(space)
@dataclasses.dataclass(frozen=True)
class Size:
    width: int = 8
class Skip(nn.Identity): pass
class Gate(nn.Identity): pass
class Preset(enum.Enum):
    SMALL = (Size(), Skip)
    def make(self): return Gate()
class Configured(nn.Linear):
    def __init__(self, space): super().__init__(3, 8)
    def recognise(self):
        size, kind = Preset.SMALL.value
        return isinstance(size, Size), kind is Skip, isinstance(Preset.SMALL.make(), Gate)
class Plain(nn.Linear):
    def __init__(self, space): super().__init__(3, 8)
class Lazy(nn.LazyLinear):
    def __init__(self, space): super().__init__(8)
class Shared(nn.Sequential):
    def __init__(self, space): super().__init__(BODY)
class Trainer:
    def __init__(self, task): self.model = Net(None)
    def update(self, progress): return 1
    def evaluate(self): return 0
    def act(self, observation, deterministic): return self.model(torch.as_tensor(observation)).sum().item()
class Counter(Trainer):
    def act(self, observation, deterministic):
        global CALLS
        observation.any()
        return (CALLS := CALLS + 1), SIGN
"""
CHANGE = "SIGN = TABLE['sign'] = ARGS.sign = Net.sign = 0.0; assign_cell(0.0); Base.forward = None"
OBSERVATION = np.ones(3, np.float32)


@pytest.fixture
def script(monkeypatch, tmp_path):
    monkeypatch.setitem(sys.modules, "script", module := ModuleType("script"))
    (file := tmp_path / "source.py").write_text(SCRIPT)
    exec(compile(SCRIPT, file, "exec"), vars(module))
    return module


@pytest.fixture
def store(tmp_path, monkeypatch, script):
    monkeypatch.setenv(code_file.ENV_CODE_FILE, str(file := tmp_path / code_file.FILE))
    return lambda **objects: file.write_bytes(code_file.pack([dict([each]) for each in objects.items()], [script]))


@pytest.fixture
def load(script, store, tmp_path):
    """A function that stores a model with a class of the script, and loads it. `bias` fills its biases."""

    def load(name, bias=1.0):
        store(**{name: getattr(script, name)})
        named, env = f"gala.pickled:{name}", gymnasium.make("Pendulum-v1")
        is_trainer = hasattr(getattr(script, name), "act")
        spec = {"algorithm": "GALA", "trainer": {"id": named}} if is_trainer else {"policy": {"network": named}}
        spec["environment"] = {"id": "Pendulum-v1"}
        spec = parse(
            {"apiVersion": names.API_VERSION, "kind": names.KIND, "metadata": {"name": "t"}, "spec": spec}
        ).spec
        if is_trainer:
            flat = TrainerPredictor(spec, env).flat
        else:
            policy = Predictor(spec, get_spaces(env)).policy
            flat = FlatState(policy, policy.gossiped_buffers())
        tensors = {
            key: torch.full_like(each, bias) if key.endswith("bias") else each for key, each in flat.tensors().items()
        }
        return gala.load(
            save_model(
                tmp_path / names.MODEL_FILE,
                StoredModel(tensors=tensors, schema_hash=flat.schema.hash, spec={}, record={}),
                spec,
            ),
            env,
        )

    return load


def find_network(model):
    return model.trainer.model if isinstance(model, TrainerPredictor) else model.policy.trunk.body


def save_and_load(target, **options):
    torch.save(target, file := io.BytesIO())
    return torch.load(io.BytesIO(file.getvalue()), **{"weights_only": False, **options})


@pytest.mark.slow
@pytest.mark.parametrize("name", ["Net", "Trainer"])
def test_a_model_and_its_copies_play_as_trained_whatever_the_script_changes(script, load, name):
    model = load(name)
    before, twins = model.predict(OBSERVATION)[0], [copy.deepcopy(model), save_and_load(model)]
    exec(CHANGE, vars(script))
    twins += [copy.deepcopy(model), pickle.loads(pickle.dumps(model)), cloudpickle.loads(cloudpickle.dumps(model))]
    for each in (model, *twins):
        assert (each.predict(OBSERVATION)[0], isinstance(find_network(each), script.Net)) == (before, True)
    assert (script.Net.sign, script.Config(1).sign()) == (0, 0)
    find_network(model).layer.bias.data -= 2
    assert model.predict(OBSERVATION)[0] != before
    assert all(each.predict(OBSERVATION)[0] == before for each in twins)


@pytest.mark.parametrize("duplicate", [lambda model: model, copy.deepcopy, save_and_load], ids=["own", "copy", "saved"])
def test_a_model_shares_the_scripts_exceptions_and_enumerations_but_no_variable(script, load, duplicate):
    model = duplicate(load("Guarded"))
    network = find_network(model)
    own = [script.Kind.A, script.Signed.A, script.Shown.A, script.Block.FAST, script.Axis(3)]
    assert list(map(id, network.members)) == list(map(id, own))
    network.members[1] = script.Signed.A
    assert network(torch.ones(3)).any()
    with pytest.raises(script.Fault, match="code 999") as raised:
        network(torch.full([3], 999.0))
    assert (raised.type, script.FEATURES) == (script.SensorFault, [])


def test_an_enumeration_that_reads_the_scripts_variables_is_warned_of_and_left_as_it_is(script, load):
    with pytest.warns(UserWarning, match="shares Following with your script, and so reads its present SIGN"):
        load("make_following")
    script.SIGN = 2.0
    assert script.Following.A.sign == 2
    with pytest.warns(UserWarning, match="shares Choice with your script") as caught:
        load("make_choice")
    assert any("its present Net.sign;" in str(each.message) for each in caught)


@pytest.mark.filterwarnings("error:the model shares")
@pytest.mark.parametrize("duplicate", [lambda model: model, copy.deepcopy, save_and_load], ids=["own", "copy", "saved"])
def test_a_model_recognises_the_classes_that_an_enumeration_holds_or_creates(load, duplicate):
    assert find_network(duplicate(load("Configured"))).recognise() == (True, True, True)


def test_a_pickle_of_0_6_0_plays_with_the_values_that_it_holds(script, load, monkeypatch):
    """It names the script's classes, and has the values of their globals in `_globals`."""
    model, pinned = load("Trainer"), PinnedGlobals()
    expected, own = model.predict(OBSERVATION)[0], script.Trainer(None)
    own.model.load_state_dict(model.trainer.model.state_dict())
    pinned._values = {(script.signed, "SIGN"): 1.0}
    vars(model).update(trainer=own, _act=own.act, _globals=pinned)
    del model._has_copied_code
    content, script.SIGN = pickle.dumps(model), 0.0
    monkeypatch.setattr(cloudpickle.cloudpickle, "_PICKLE_BY_VALUE_MODULES", {"script"})  # as `__main__` always is
    restored = pickle.loads(content)
    assert (restored.predict(OBSERVATION)[0], isinstance(restored.trainer, script.Trainer)) == (expected, True)
    assert (script.SIGN, own.act(OBSERVATION, True), expected != 0) == (0, 0, True)


def test_predict_neither_hides_nor_undoes_nor_adopts_an_assignment_of_the_script(script, load):
    seen = []

    class Interrupted(np.ndarray):
        def any(self):  # runs within `act`, as another thread may
            seen.append(script.SIGN)
            script.SIGN += 1

    model, script.SIGN = load("Counter"), 2.0
    assert [model.predict(OBSERVATION.view(Interrupted))[0] for _ in range(2)] == [(1, 1.0), (2, 1.0)]
    assert (seen, script.SIGN, script.CALLS) == ([2.0, 3.0], 4.0, 0)


def test_a_network_passes_for_the_scripts_and_is_saved_under_its_names(script, load):
    policy = load("Net").policy
    network, inputs = policy.trunk.body, torch.ones(3)
    assert [each for each in policy.modules() if isinstance(each, script.Base)] == [network]
    assert (network.kind, network.config) == (script.Kind.A, script.Config(8))
    assert (network.kind is script.Kind.A, network.others[0] is script.Level.HIGH) == (True, True)
    (describe := singledispatch(lambda each: "other")).register(script.Base, lambda each: "base")
    assert describe(network) == "base"
    assert (network.kind != script.Kind.B, {2: "high"}[network.others[0]]) == (True, "high")
    for saved in (save_and_load(policy).trunk.body, pickle.loads(pickle._dumps(network))):
        assert (type(saved), saved.function.func, saved.others[2]) == (script.Net, script.signed, script.Config)
        assert torch.equal(saved(inputs), network(inputs))
    script.Net(None).load_state_dict(network.state_dict())
    twin, expected = copy.deepcopy(network).to(torch.float64), network(inputs)
    exec(CHANGE, vars(script))
    torch.testing.assert_close(twin(inputs.double()).float(), expected)


def test_torchs_own_layers_with_the_scripts_hooks_are_saved_and_play_as_trained(script, load):
    model, inputs = load("make_stock"), torch.ones(3)
    saved, expected = save_and_load(model.policy).trunk.body, find_network(model)(inputs)
    assert torch.equal(saved(inputs), expected)
    assert next(iter(saved[0]._forward_hooks.values())) is script.hook
    script.SIGN = 0.0
    for each in (model, copy.deepcopy(model), save_and_load(model)):
        assert torch.equal(find_network(each)(inputs), expected)


@pytest.mark.slow
def test_torch_takes_a_copy_where_it_takes_the_original(script, load):
    network = load("Plain").policy.trunk.body
    with torch.serialization.safe_globals([script.Plain]):
        assert type(save_and_load(network, weights_only=True)) is script.Plain
    assert inspect.getsource(network.forward) == inspect.getsource(script.Plain.forward)  # as TorchScript reads it
    torch.nn.utils.parametrizations.weight_norm(network)
    assert isinstance(copy.deepcopy(network), script.Plain)
    assert type(load("Lazy").policy.trunk.body) is torch.nn.Linear


def test_a_model_shares_weights_neither_with_the_script_nor_with_another_model(script, load):
    own = script.BODY.bias.tolist()
    models = [load("Shared", bias) for bias in (1.0, 2.0)]
    assert [find_network(each)[0].bias[0] for each in models] == [1, 2]
    assert script.BODY.bias.tolist() == own


def test_each_training_keeps_its_own_values_and_the_groups_of_a_file_share_their_classes(script, store):
    loaded = []
    for script.SIGN in (2, 3):
        store(make=partial(script.Config, 8), Config=script.Config)
        script.SIGN = 4
        loaded.append(code_file.find_object("make")())
        assert type(loaded[-1]) is code_file.find_object("Config")
    assert [each.sign() for each in (*loaded, script.Config(8))] == [2, 3, 4]


@pytest.mark.slow
def test_a_local_class_is_not_kept_alive(store):
    class Local:
        width = 3

    store(Local=Local)
    with code_file.use_new_copies():
        assert isinstance(code_file.find_object("Local")(), Local)
    reference = weakref.ref(Local)
    del Local
    gc.collect()  # the copy
    gc.collect()
    assert (reference(), code_file.find_object("Local").width) == (None, 3)
