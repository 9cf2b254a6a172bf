"""The refusal of settings that a script makes in imported modules, which the learners never see."""

import importlib
import sys

import pytest

from gala import spec
from gala.api import script_settings
from gala.api.documents import build_document
from gala.errors import UsageError
from user_project import write_files

FILES = {
    "game.py": """
import logging, threading
from os import environ
import tuning

LOG, LOCK, NAMES, _mode, KEY = logging.getLogger("game"), threading.Lock(), {"a", "b", "c"}, 0, ""
print("imported")

def configure(mode):
    global _mode
    _mode = mode

def make_setter(level=1):
    def put(new):
        nonlocal level
        level = new
    return put

put = make_setter()

class Base:
    prize = 1.0

class Game(Base):
    target = 0
    def step(self, action):
        import lazy
""",
    "tuning.py": """
import argparse, dataclasses

@dataclasses.dataclass(slots=True)
class Physics:
    gravity: float = 9.8

PHYSICS, ARGS, WEIGHTS, LEVELS = Physics(), argparse.Namespace(size=3), {"speed": 1, "goal": {"x": 1}}, [1, 2]
""",
    "counting.py": """
import os
from gymnasium.envs.classic_control import CartPoleEnv
TARGET, CACHE, DRAWN, ENDED, CALLS = 0, {}, os.urandom(8), [0], [0]

class Pole(CartPoleEnv):
    made = 0
    def __init__(self):
        super().__init__()
        Pole.made += 1
        CACHE[os.getpid()] = 1
    def step(self, action):
        result = super().step(action)
        ENDED[0] += result[2]
        return result

def push(observation):
    CALLS[0] += 1
    return 1
""",
    "lazy.py": "DEPTH = 1",
    "unrelated.py": "VALUE = 1",
    "tables.py": "import numpy, os\nPRICES = numpy.zeros(5)\nMAP = os.environ.get('GAME_MAP'), os.getenv('GAME_UNSET')",
    "unguarded.py": "import os\nVALUE = 1\nassert 'GALA_OUTPUT_DIR' not in os.environ",
}


@pytest.fixture
def load(tmp_path, monkeypatch):
    """A function that imports the user's modules into this process, for one test."""
    monkeypatch.chdir(write_files(tmp_path, FILES))
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(script_settings, "MAX_SHOWN", 99)
    yield lambda *names: [importlib.import_module(name) for name in names]
    for file in FILES:
        sys.modules.pop(file.removesuffix(".py"), None)


def check(*, in_cluster=False, **fields):
    document = build_document(None, fields)
    run = spec.parse(document.data)
    return "\n".join(script_settings.check_settings(run.spec, document.files, in_cluster=in_cluster))


def refuse(**fields):
    with pytest.raises(UsageError, match="call importlib") as caught:
        check(**fields)
    return str(caught.value)


@pytest.mark.slow
def test_what_the_simulator_changes_by_itself_is_no_setting(load):
    (counting,) = load("counting")
    (pole := counting.Pole()).reset()
    while not pole.step(counting.push(None))[2]:
        pass
    environment = {"id": counting.Pole, "controller": {"id": counting.push}}
    assert "counting.CACHE" in check(environment=environment)
    counting.TARGET = 1
    assert "in them: counting.TARGET (1 here, 0 for them);" in refuse(environment=environment)


def test_untouched_modules_and_changes_that_no_learner_would_use_give_no_warning(load):
    game, unrelated, _ = load("game", "unrelated", "lazy")
    unrelated.VALUE = 2
    game.Game().step(0)
    assert check(environment=game.Game) == ""


@pytest.mark.slow
def test_every_kind_of_setting_is_named(load):
    game, tuning, lazy = load("game", "tuning", "lazy")
    game.Game.target, game.Base.prize, game.Game.added, game.KEY = 1, 2.5, True, "hunter2"
    game.Game.step = lambda self, action: None
    game.configure(3)
    game.put(7)
    tuning.PHYSICS.gravity, tuning.ARGS.size, tuning.WEIGHTS["goal"]["x"], lazy.DEPTH = 1.6, 4, 2, 2
    tuning.LEVELS.append(3)
    assert refuse(environment="game:Game").partition("in them: ")[2].partition(";")[0] == (
        "game.Base.prize (2.5 here, 1.0 for them), game.Game.added, game.Game.step, "
        "game.Game.target (1 here, 0 for them), game.KEY, game._mode (3 here, 0 for them), game.put, "
        "lazy.DEPTH (2 here, 1 for them), tuning.ARGS.size (4 here, 3 for them), tuning.LEVELS, "
        "tuning.PHYSICS.gravity (1.6 here, 9.8 for them), tuning.WEIGHTS['goal']"
    )


@pytest.mark.slow
def test_the_modules_behind_a_pickled_class_are_checked_and_its_own_attributes_travel(load):
    (tables,) = load("tables")

    class Lessons:
        size = 1

        def on_start(self, learner):
            learner.set_attr("prices", tables.PRICES)

    Lessons.size, tables.PRICES[3] = 2, 1.0
    assert "in them: tables.PRICES;" in refuse(environment="Pendulum-v1", callbacks=[Lessons])


@pytest.mark.slow
def test_a_library_s_environment_is_checked_too(monkeypatch):
    cartpole = importlib.import_module("gymnasium.envs.classic_control.cartpole")
    monkeypatch.setattr(cartpole.CartPoleEnv, "reset", lambda self: None)
    assert f"in them: {cartpole.__name__}.CartPoleEnv.reset;" in refuse(environment="CartPole-v1")


def test_a_module_that_the_learners_cannot_import_is_left_to_them(load):
    load("unguarded")[0].VALUE = 2
    assert check(environment="unguarded:Game") == ""


def test_variables_reach_local_learners_but_not_pods(load, monkeypatch):
    monkeypatch.setenv("GAME_MAP", "large")
    load("tables")
    monkeypatch.setattr(script_settings, "_ask_fresh", lambda *_: {})
    assert check(environment="tables:Game") == ""
    assert "read GAME_MAP from this program's environment" in check(environment="tables:Game", in_cluster=True)
    worker = {"env": [{"name": "GAME_MAP", "value": "large"}]}
    assert check(environment="tables:Game", in_cluster=True, worker=worker) == ""
