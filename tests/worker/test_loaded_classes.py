"""The classes of a model that is loaded in the process that has trained it."""

import copy
import gc
import io
import sys
import threading
import weakref
from functools import partial
from types import ModuleType

import gymnasium
import numpy as np
import pytest
import torch

from gala import names
from gala.pickled import code_file
from gala.spec import parse
from gala_worker.evaluation.spaces_probe import get_spaces
from gala_worker.inference.prediction import Predictor, TrainerPredictor

SCRIPT = """
import enum, json
from torch import nn
WIDTH, BODY = 8, None
class Kind(enum.Enum):
    A = 1
    def width(self): return WIDTH
class Net(nn.Module):
    def __init__(self, body=None):
        super().__init__()
        self.body = body or BODY
    def width(self): return WIDTH + Kind.A.width()
    def describe(self): return json.later
def make(width):
    global WIDTH
    WIDTH = width
    return Net()
"""


@pytest.fixture
def script(monkeypatch):
    monkeypatch.setitem(sys.modules, "script", module := ModuleType("script"))
    exec(SCRIPT, vars(module))
    return module


@pytest.fixture
def store(tmp_path, monkeypatch, script):
    monkeypatch.setenv(code_file.ENV_CODE_FILE, str(file := tmp_path / code_file.FILE))
    return lambda **objects: file.write_bytes(code_file.pack([dict([each]) for each in objects.items()], [script]))


def test_an_unchanged_class_is_the_callers_own_also_after_use_and_keeps_its_globals(script, store, monkeypatch):
    script.BODY = np.ones((300, 300), order="F")
    store(Net=script.Net)
    torch.save(code_file.find_object("Net")(), io.BytesIO())
    monkeypatch.setitem(sys.modules, "json.later", ModuleType("json.later"))
    assert code_file.find_object("Net") is script.Net
    script.WIDTH = 1
    assert script.Net().width() == 2


def test_after_a_change_the_model_has_the_trained_code_and_the_caller_the_new(script, store):
    loaded = []
    for script.WIDTH, later in ((8, threading.Lock()), (256, 1)):
        store(Net=script.Net, Same=script.Net)
        script.WIDTH = later
        loaded.append(code_file.find_object("Net"))
        assert loaded[-1] is code_file.find_object("Same")
    assert [each().width() for each in (*loaded, script.Net)] == [16, 512, 2]


def test_a_factory_makes_the_callers_class_and_shares_its_globals(script, store):
    store(make=partial(script.make, width=3))
    made = code_file.find_object("make")()
    assert (type(made), made.width()) == (script.Net, 6)


def test_a_model_never_shares_the_callers_weights(script, store):
    store(Net=partial(script.Net, body=(body := torch.nn.Linear(1, 1))))
    made = code_file.find_object("Net")()
    assert (type(made), made.body is body) == (script.Net, False)
    script.BODY = body
    store(Net=script.Net)
    assert code_file.find_object("Net")().body is not body


def test_a_local_class_is_not_kept_alive(store):
    class Local:
        width = 3

    store(Local=Local)
    reference = weakref.ref(Local)
    del Local
    gc.collect()
    assert (reference(), code_file.find_object("Local").width) == (None, 3)


NETWORK = """
import torch
SIGN, CALLS = 1.0, 0
def signed(values): return SIGN * values
class Net(torch.nn.Linear):
    def __init__(self, space):
        super().__init__(3, 8)
        self.kind, self.function = Kind.A, signed
        self.register_forward_hook(lambda module, inputs, output: output + SIGN)
    def forward(self, values): return self.function(super().forward(values)) * (2 if self.kind is Kind.A else 3)
class Trainer:
    def __init__(self, task): self.model = Net(None)
    def update(self, progress): return 1
    def evaluate(self): return 0
    def act(self, observation, deterministic): return self.model(torch.as_tensor(observation)).sum().item()
class Counter(Trainer):
    def act(self, observation, deterministic):
        global CALLS
        return (CALLS := CALLS + 1)
"""
OBSERVATION = np.ones(3, np.float32)


@pytest.fixture
def build(script, store):
    def build(name):
        store(**{name: getattr(script, name)})
        named, env = f"gala.pickled:{name}", gymnasium.make("Pendulum-v1")
        spec = {"policy": {"network": named}} if name == "Net" else {"algorithm": "GALA", "trainer": {"id": named}}
        spec["environment"] = {"id": "Pendulum-v1"}
        spec = parse(
            {"apiVersion": names.API_VERSION, "kind": names.KIND, "metadata": {"name": "t"}, "spec": spec}
        ).spec
        return Predictor(spec, get_spaces(env)) if name == "Net" else TrainerPredictor(spec, env)

    exec(NETWORK, vars(script))
    return build


@pytest.mark.parametrize("name", ["Net", "Trainer"])
def test_a_model_predicts_as_before_when_the_caller_assigns_a_global(script, build, name):
    model = build(name)
    network = model.policy.trunk.body if name == "Net" else model.trainer.model
    network.bias.data += 1  # weights are loaded after the build
    before, twin = model.predict(OBSERVATION)[0], copy.deepcopy(model)
    script.SIGN = 0.0
    assert model.predict(OBSERVATION)[0] == twin.predict(OBSERVATION)[0] == before
    assert (type(network), network(torch.ones(3)).any()) == (script.Net, False)
    network.bias.data += 1
    assert model.predict(OBSERVATION)[0] != twin.predict(OBSERVATION)[0] == before


def test_a_model_that_cannot_be_pickled_keeps_its_globals_and_the_callers_edits(script, build):
    script.threading = threading
    exec("class Net(Net):\n def __init__(s, x): super().__init__(x); s.lock = threading.Lock()", vars(script))
    model = build("Trainer")
    model.trainer.model.bias = torch.nn.Parameter(torch.full((8,), 5.0))
    before = model.predict(OBSERVATION)[0]
    del script.SIGN
    assert (model.predict(OBSERVATION)[0], hasattr(script, "SIGN")) == (before, False)


def test_a_model_may_assign_a_global_itself_and_the_caller_an_equal_value(script, build):
    model = build("Counter")
    assert [model.predict(OBSERVATION)[0] for _ in range(3)] == [1, 2, 3]
    script.SIGN = float("1")
    assert model.predict(OBSERVATION)[0] == script.CALLS == 4
