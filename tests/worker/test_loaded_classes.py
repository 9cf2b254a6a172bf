"""The classes of a model that is loaded in the process that has trained it."""

import gc
import io
import sys
import threading
import weakref
from functools import partial
from types import ModuleType

import numpy as np
import pytest
import torch

from gala import names
from gala.pickled import code_file
from gala.spec import parse
from gala_worker.evaluation.spaces_probe import get_spaces
from gala_worker.inference.prediction import Predictor, TrainerPredictor
from network_cases import Bit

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
SIGN = 1.0
def signed(values): return SIGN * values
class Net(torch.nn.Linear):
    def __init__(self, space): super().__init__(1, 8)
    def forward(self, values): return signed(super().forward(values))
class Trainer:
    def __init__(self, task): self.model = Net(None)
    def update(self, progress): return 1
    def evaluate(self): return 0
    def act(self, observation, deterministic): return SIGN + self.model(torch.as_tensor(observation)).sum().item()
"""


@pytest.mark.parametrize("has_trainer", [False, True])
def test_a_model_predicts_as_before_when_the_caller_assigns_a_global(script, store, has_trainer):
    exec(NETWORK, vars(script))
    store(Net=script.Net, Trainer=script.Trainer)
    spec = {"environment": {"id": "network_cases:Bit"}}
    trainer = {"algorithm": "GALA", "trainer": {"id": "gala.pickled:Trainer"}}
    spec |= trainer if has_trainer else {"policy": {"network": "gala.pickled:Net"}}
    spec = parse({"apiVersion": names.API_VERSION, "kind": names.KIND, "metadata": {"name": "t"}, "spec": spec}).spec
    model = TrainerPredictor(spec, Bit()) if has_trainer else Predictor(spec, get_spaces(Bit()))
    network = model.trainer.model if has_trainer else model.policy.trunk.body
    observation = np.ones(1, np.float32)
    before = model.predict(observation)[0]
    script.SIGN = float("1")  # another object with the same value
    assert (model.predict(observation)[0], type(network)) == (before, script.Net)
    script.SIGN = -1.0
    assert model.predict(observation)[0] == before
    assert torch.equal((own := script.Net(None))(torch.zeros(1)), -own.bias)
