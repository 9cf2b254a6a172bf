"""A resume leaves out the steps that other code or other kwargs have made, and keeps all others."""

import importlib
import json
import os
import shutil
import subprocess
import sys
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest
import safetensors
import safetensors.numpy

from cells import run_cell
from gala.errors import UsageError
from gala.formats.notices import Kind
from gala.pickled import code_file
from gala.spec import RunSpec
from gala_worker.algorithms.replay.learner import ReplayLearner
from gala_worker.algorithms.replay.storage import parts
from gala_worker.callbacks import Context, LearnerParts
from gala_worker.environments.pool.simulators import PooledSimulators
from gala_worker.system.identity import reads, record
from gala_worker.system.notices import Channel
from gala_worker.system.user_code import packages
from gala_worker.training.callbacks import Callbacks
from gala_worker.training.simulator_watch import choose_limits
from replay_runs import act_greedily, list_learners, make_run

pytestmark = pytest.mark.slow

FILES = {
    "aim_task.py": """
import importlib
import gymnasium, numpy as np
from aim_parts.goal import TARGET

class Aim(gymnasium.Env):
    observation_space = action_space = gymnasium.spaces.Box(-1, 1, (1,), np.float32)

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.weight = importlib.import_module("aim_" + "plugin").WEIGHT
        return self.np_random.uniform(-1, 1, 1).astype(np.float32), {}

    def step(self, action):
        import aim_late
        reward = aim_late.BEST + importlib.import_module("aim_" + "bonus").BONUS
        reward -= self.weight * (float(action[0]) - TARGET) ** 2
        return self.np_random.uniform(-1, 1, 1).astype(np.float32), reward, True, False, {}
""",
    "aim_parts/__init__.py": "",
    "aim_parts/goal.py": "TARGET = -0.5",
    "aim_plugin.py": "WEIGHT = 4",
    "aim_late.py": "BEST = 1",
    "aim_bonus.py": "BONUS = 0",
    "aim_wrapper.py": "from gymnasium import Wrapper",
    "aim_controller.py": "def act(observation):\n    return [0.0]",
    "aim_callback.py": """
class Quiet:
    def __init__(self, level=0):
        self.level = level

    def on_start(self, learner):
        pass

class Scale(Quiet):
    def training_rewards(self, learner, transitions, rewards):
        return self.level * rewards

class Harden(Quiet):
    def on_start(self, learner):
        learner.set_attr("action_space", learner.get_attr("action_space"))
""",
}
ENVIRONMENT = {"id": "aim_task:Aim", "wrappers": [{"id": "aim_wrapper:Wrapper"}]}


def forget_modules():
    for name in [each for each in sys.modules if each.startswith("aim_")]:
        del sys.modules[name]
    importlib.invalidate_caches()


@pytest.fixture(autouse=True)
def _project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    monkeypatch.setattr(reads, "_found", {})
    Path("aim_parts").mkdir()
    for name, content in FILES.items():
        Path(name).write_text(content)
    yield
    forget_modules()


def make_parts(learner):
    telemetry, simulators = SimpleNamespace(), learner.agent.simulators
    return LearnerParts(
        algorithm=learner.algorithm, counters=learner.counters, telemetry=telemetry, simulators=simulators
    )


@contextmanager
def start(environment=(), experience=None, callbacks=(("Quiet", 0),), **hyper):
    """Yield a new process's run, its learner, and a function that returns its notices on stored steps."""
    forget_modules()
    reads._found.clear()
    listed = [{"id": f"aim_callback:{name}", "kwargs": {"level": level}} for name, level in callbacks]
    spec = {"environment": ENVIRONMENT | dict(environment), "callbacks": listed, "experience": experience}
    spec["policy"] = {"hiddenSizes": [16], "critic": {"hiddenSizes": [32, 32]}}
    kinds, folder = (Kind.STALE_STEPS, Kind.EXPERIENCE_LOST), Path("second" if experience else "run").absolute()
    run, begin = make_run("", 10**6, hyper=hyper, spec=spec, folder=folder), ReplayLearner.begin

    def begin_with_callbacks(algorithm, stepper, counters):
        (hooks := Callbacks(run.plan.spec)).start(make_parts(*run.learners))
        stepper.hooks = replace(
            stepper.hooks, training_rewards=hooks.compute_rewards if hooks.changes_rewards else None
        )
        begin(algorithm, stepper, counters)

    with Channel() as channel, mock.patch.object(ReplayLearner, "begin", begin_with_callbacks), run:
        yield run, list_learners(run)[0], lambda: [each.message for each in channel.pending if each.kind in kinds]


def count_kept(**options):
    with start(**options) as (_, learner, _):
        return len(learner.experience.buffer)


def play(steps, **options):
    with start(**options) as (run, _, _):
        run.train(run.steps + steps)
        run.save()


@pytest.mark.parametrize("file", [each for each in FILES if each != "aim_callback.py"])
def test_a_resume_leaves_out_the_steps_from_before_an_edit_and_names_the_file(file):
    environment = {"controller": {"id": "aim_controller:act", "correction": True}}
    play(40, environment=environment)
    Path(file).write_text(f"{FILES[file]}\nEDITED = True")
    play(8, environment=environment)
    with start(environment) as (_, learner, notices):
        (notice,) = notices()
        assert len(learner.experience.buffer) == 8
    assert f"leaves out 40 stale steps, which were stored before a change of {file}; " in notice
    assert "dropStaleSteps=false keeps them" in notice


def test_one_field_keeps_the_steps_after_a_harmless_edit():
    play(40)
    Path("aim_late.py").write_text("BEST = 1\nUNUSED = 2")
    with start(dropStaleSteps=False) as (_, learner, notices):
        assert (len(learner.experience.buffer), notices()) == (40, [])


def test_a_file_that_is_gone_is_not_taken_for_unchanged():
    play(40)
    Path("aim_bonus.py").unlink()
    assert count_kept() == 0


def test_a_project_keeps_its_steps_in_another_folder(tmp_path_factory, monkeypatch):
    play(40, callbacks=[("Scale", 1)])
    moved = shutil.move(Path.cwd(), tmp_path_factory.mktemp("elsewhere"))
    monkeypatch.chdir(moved)
    monkeypatch.syspath_prepend(moved)
    assert count_kept(callbacks=[("Scale", 1)]) == 40


def test_the_stale_steps_of_a_recorded_run_are_left_out_too():
    play(40)
    Path("aim_bonus.py").write_text("BONUS = 1")
    with pytest.raises(UsageError, match=r"run was recorded with another aim_bonus.py.*dropStaleSteps=false"):
        count_kept(experience=[{"run": "run"}])
    play(8)
    with start(experience=[{"run": "run"}]) as (_, learner, notices):
        (notice,) = notices()
        assert learner.experience.recorded.size == 8
    assert notice.startswith("spec.experience[0]: run: the run leaves out 40 stale")
    with start(experience=[{"run": "run"}], dropStaleSteps=False) as (_, learner, notices):
        assert (learner.experience.recorded.size, notices()) == (48, [])


def test_comments_and_the_code_that_makes_no_steps_may_change():
    play(40)
    Path("aim_parts/goal.py").write_text("# The goal\nTARGET = (-0.5)\n")
    Path("aim_callback.py").write_text(f"{FILES['aim_callback.py']}\nEDITED = True")
    with start(callbacks=[("Quiet", 2)]) as (_, learner, notices):
        assert (len(learner.experience.buffer), notices()) == (40, [])


@pytest.mark.parametrize(
    ("before", "after", "kept"),
    [
        ([("Scale", -1)], [("Scale", 1)], 0),
        ([("Scale", 1), ("Quiet", 1)], [("Quiet", 2), ("Scale", 1)], 40),
        ([], [("Scale", 2)], 0),
        ([("Scale", 2)], [], 40),  # the environment's own rewards are stored too
        ([("Harden", 1)], [("Harden", 2)], 0),
        ([("Harden", 1)], [("Harden", 1)], 40),
        ([("Harden", 1)], [], 0),
    ],
)
def test_a_callback_counts_with_its_kwargs_if_it_changes_rewards_or_simulators(before, after, kept):
    play(40, callbacks=before)
    assert count_kept(callbacks=after) == kept


def install(version):
    """Put a library on the path as `pip install --target` does."""
    files = {"aim_lib/__init__.py": f"def draw():\n    import aim_lib.large\n# {version}", "aim_lib/large.py": ""}
    files["aim_lib.dist-info/METADATA"] = f"Name: aim-lib\nVersion: {version}\n"
    files["aim_lib.dist-info/RECORD"] = "".join(f"{name},,\n" for name in files)
    for name, content in files.items():
        Path("libs", name).parent.mkdir(parents=True, exist_ok=True)
        Path("libs", name).write_text(content)
    packages.list_distributions.cache_clear()
    for cached in (record._identify_library, reads._list_installed, reads.is_of_project):
        cached.cache_clear()


def test_a_library_on_the_path_is_known_by_its_version_and_not_read(monkeypatch):
    install("1.0")
    monkeypatch.syspath_prepend(Path("libs").absolute())
    Path("aim_plugin.py").write_text("import aim_lib.large\nWEIGHT = 4")
    Path("aim_parts/__init__.py").write_text("import aim_lib")
    with mock.patch.object(record.modules, "_parse", wraps=record.modules._parse) as parse:
        play(40)
    assert {call.args[0].parent.name for call in parse.call_args_list} == {Path.cwd().name, "aim_parts"}
    (code,) = (parts.read_record(each).code for each in Path("run").glob("*/replay/*"))
    assert {name: text for name, text in code.items() if "lib" in name} == {"package aim-lib": "1.0"}
    assert count_kept() == 40
    install("1.1")
    assert count_kept() == 0


def store_as_in_0_8_0():
    for path in Path("run").glob("*/replay/*"):
        steps, stored = parts.read_part(path)
        text = json.dumps(
            {key: value for key, value in stored._asdict().items() if key not in ("callbacks", "has_data")}
        )
        metadata = {"format": "gala-replay/2", "record": text, "checksum": parts._compute_checksum(text, steps[:9])}
        safetensors.numpy.save_file(dict(zip(steps._fields, steps[:9], strict=False)), path, metadata)


def test_an_older_record_with_an_empty_file_is_whole():
    assert not FILES["aim_parts/__init__.py"]
    play(40)
    store_as_in_0_8_0()
    with start() as (_, learner, notices):
        assert (len(learner.experience.buffer), notices()) == (40, [])
    assert count_kept(dropStaleSteps=True) == 40


def test_steps_whose_older_record_lacks_a_callback_or_a_file_of_data_are_left_out():
    play(40, callbacks=[("Scale", -1)])
    store_as_in_0_8_0()
    assert [count_kept(callbacks=[("Scale", -1)], dropStaleSteps=each) for each in (None, False)] == [0, 40]
    shutil.rmtree("run")
    read_with("pathlib.Path('aim_weight.csv').read_text()")
    play(40)
    with mock.patch.object(
        parts.PartRecord,
        "_asdict",
        lambda it: {
            "spaces": it.spaces,
            "made": it.made,
            "code": {name: text for name, text in it.code.items() if "csv" not in name},
        },
    ):
        store_as_in_0_8_0()
    with start() as (_, learner, notices):
        assert len(learner.experience.buffer) == 0
        assert "aim_weight.csv (or an earlier GALA did not record it)" in notices()[0]


def read_with(expression):
    """Let the simulator evaluate an expression at each reset."""
    Path("aim_weight.csv").write_text("4")
    Path("aim_by_path.py").write_text("4")
    lines = ["import importlib.util, numpy, os, pathlib, runpy, sqlite3, subprocess", "def __getattr__(name):"]
    lines += ["    if name != 'WEIGHT': raise AttributeError(name)", f"    {expression}", "    return 4"]
    Path("aim_plugin.py").write_text("\n".join(lines))


@pytest.mark.parametrize(
    ("expression", "file"),
    [
        ("numpy.loadtxt('aim_' + 'weight.csv')", "aim_weight.csv"),
        ("pathlib.Path(__file__).with_name('aim_weight.csv').read_text()", "aim_weight.csv"),
        ("runpy.run_path('aim_by_path.py')", "aim_by_path.py"),
        (
            "(it := importlib.util.spec_from_file_location('x', 'aim_by_path.py')).loader.get_code('x')",
            "aim_by_path.py",
        ),
        ("sqlite3.connect('aim_weight.csv').close()", "aim_weight.csv"),
        ("sqlite3.connect('file:aim_weight.csv?mode=ro', uri=True).close()", "aim_weight.csv"),
        ("open('aim_weight.csv', 'r+').close()", "aim_weight.csv"),
        ("subprocess.check_output(['cat', 'aim_weight.csv'])", "aim_weight.csv"),
    ],
)
def test_whatever_the_simulator_has_read_counts(expression, file):
    read_with(expression)
    play(8)
    Path(file).touch()
    assert count_kept() == 8
    Path(file).write_text("5")
    with start() as (_, learner, notices):
        assert len(learner.experience.buffer) == 0
        assert f"before a change of {file}; " in notices()[0]


@pytest.mark.parametrize(
    "expression",
    [
        "print(1, file=(it := open('aim_log.txt', 'a'))); it.close(); pathlib.Path('aim_log.txt').read_text()",
        "(it := pathlib.Path('aim_log.txt')).exists() and it.read_text(); numpy.savetxt('a', [1]); os.replace('a', it)",
        "numpy.savetxt('aim_log.txt', numpy.random.rand(1))",
        "os.path.exists('aim_logs') or os.makedirs('aim_logs/a'); numpy.savetxt('aim_log.txt', [1])",
        "(it := sqlite3.connect('aim_log.txt')).execute(f'pragma user_version={os.urandom(3)[0]}'); it.close()",
        "subprocess.run('date +%N > aim_log.txt', shell=True); pathlib.Path('aim_log.txt').read_text()",
    ],
)
def test_a_log_of_the_simulator_does_not_count(expression):
    read_with(expression)
    play(8)
    play(8)
    assert Path("aim_log.txt").stat().st_size > 0
    assert count_kept() == 16


@pytest.mark.parametrize("expression", ["os.path.exists('aim_new.txt')", "pathlib.Path('aim_new.txt').is_file()"])
def test_an_optional_file_that_appears_counts(expression):
    read_with(expression)
    play(8)
    assert count_kept() == 8
    Path("aim_new.txt").touch()
    assert count_kept() == 0


def test_a_new_file_in_a_folder_that_the_simulator_lists_counts():
    read_with("os.makedirs('levels', exist_ok=True); [*pathlib.Path('levels').glob('*.txt')]")
    Path("levels").mkdir()
    play(8)
    assert count_kept() == 8
    Path("levels/new.txt").touch()
    assert count_kept() == 0


@pytest.mark.learning
def test_a_corrected_reward_is_learned_and_the_files_of_the_stale_steps_stay():
    hyper = {"learningRate": 0.005, "minibatchSteps": 32}
    play(500, **hyper)
    files = {each: each.read_bytes() for each in Path("run").glob("*/replay/*")}
    Path("aim_parts/goal.py").write_text("TARGET = 0.5")
    with start(**hyper) as (run, learner, notices):
        assert act_greedily(run, [[0.0]]) < -0.3
        run.train(1000)
        run.save()
        assert act_greedily(run, [[0.0]]) == pytest.approx(0.5, abs=0.1)
        assert (len(learner.experience.buffer), run.learners[0].counters.lost) == (500, 0)
        assert ["leaves out 500 stale steps" in each and "goal.py" in each for each in notices()] == [True]
    assert files.items() < {each: each.read_bytes() for each in Path("run").glob("*/replay/*")}.items()
    assert count_kept(dropStaleSteps=False) == 1000


def test_a_callback_names_its_tasks_and_only_the_present_ones_steps_are_used():
    def set_task(run, name):
        Context("aim_callback:Quiet", make_parts(*run.learners)).set_task(name)

    with start() as (run, learner, notices):
        for name, steps, kept in [
            ("easy", 40, 0),
            ("easy", 44, 40),
            ("hard", 64, 0),
            ("easy", 72, 44),
            ("hard", 76, 20),
        ]:
            set_task(run, name)
            assert len(learner.experience.buffer) == kept
            run.train(steps)
        run.save()
        assert ["leaves out 44 stale steps" in each for each in notices()] == [True]
        with pytest.raises(ValueError, match="set_task: the name must be"):
            set_task(run, 2)
    with start() as (run, learner, _):
        assert (len(learner.experience.buffer), run.learners[0].counters.lost) == (24, 0)
    assert count_kept(dropStaleSteps=False) == 24
    assert {parts.read_record(each).task for each in Path("run").glob("*/replay/*")} == {"easy", "hard"}


@pytest.mark.processes
def test_a_module_that_only_a_simulator_process_imports_is_recorded():
    spec = RunSpec.model_validate(
        {"algorithm": "GALA-SAC", "environment": ENVIRONMENT | {"simulators": 1, "processes": 1}}
    )
    sources = record.CodeRecord(spec)
    reads.watch()
    assert "aim_plugin.py" not in sources.read()
    simulators = PooledSimulators(spec.environment, choose_limits(spec), import_seed=0, seed=0, first_index=0)
    try:
        simulators.reset(0)
        unread = {"aim_controller.py", "aim_callback.py", "aim_bonus.py", "aim_late.py"}
        assert sources.read().keys() == FILES.keys() - unread
        simulators.step(np.zeros((1, 1), np.float32))
        assert "aim_bonus.py" in sources.read()
    finally:
        simulators.close()
    assert sys.modules.keys().isdisjoint({"aim_plugin", "aim_bonus"})


SCRIPT = """
import dataclasses, enum, functools, json, os, pathlib, sys
import gymnasium, numpy as np, pandas, torch
from gala.pickled import code_file
from gala_worker.system.identity.objects import PickledHash
CELL = '''
class Settings:
    pass
SETTINGS, CYCLE, RNG = Settings(), [{{'a', 'b'}}], np.random.default_rng()
SETTINGS.target = {target}
CYCLE.append(CYCLE)
class Mode(enum.Enum):
    EASY, HARD = 1, 2
@dataclasses.dataclass
class Limits:
    high: float = {high}
    pick: object = lambda: 0
from {paths} import join
WALLS, ROUTE = {{{wall}, ('a', 'b')}}, [left := [0], right := [1], {last}]
def pay(action):
    return sum({factor} * (each - SETTINGS.target) for each in action), CYCLE, RNG, WALLS, ROUTE, join
class Aim(dict):
    space, mode, weights = gymnasium.spaces.Box(0, {bound}), Mode({mode}), torch.full((2,), {weight})
    def step(self, action):
        return super().get(0), pay(action), Limits()
KWARGS = dict(shape={shape}, prices=pandas.DataFrame(dict(a=[1.0, {price}], b=['x', 'y'])), gaps={gaps})
'''
SOUND = dict(target=0.5, factor=4, high=1.0, bound=1, mode=1, weight=1, shape=(1,), price=2, gaps=(None, 1))
EDITS = dict(target=-0.5, factor=5, high=2.0, bound=2, mode=2, weight=2, shape=(2,), price=3, gaps=(1, None))
SOUND |= dict(wall=(1, 2), paths="posixpath", last="left")
EDITS |= dict(wall=(2, 1), paths="ntpath", last="right")
os.environ[code_file.ENV_CODE_FILE] = "code.pkl"
for padding, edit in enumerate([{}, {}, *({key: value} for key, value in EDITS.items())]):
    (cell := pathlib.Path(f"cell-{padding}")).write_text("\\n" * padding + CELL.format(**SOUND | edit))
    exec(compile(cell.read_text(), cell, "exec"))
    pathlib.Path("code.pkl").write_bytes(code_file.pack([{"Aim": functools.partial(Aim, **KWARGS)}]))
    print(PickledHash("Aim").text)
"""


def test_a_scripts_class_is_told_by_its_code_its_globals_and_its_kwargs():
    def list_hashes(seed):
        variables = os.environ | {"PYTHONHASHSEED": seed}
        return subprocess.check_output([sys.executable, "-c", SCRIPT], env=variables).split()

    first, moved, *edited = found = list_hashes("1")
    assert first == moved
    assert len({first, *edited}) == 13
    assert list_hashes("2") == found


def test_the_hashes_that_0_9_0_stored_for_a_scripts_classes_are_still_compared(monkeypatch):
    root = Path(__file__).parents[3]
    (stored,) = (parts.read_record(each).code for each in root.glob("compatibility/runs-4e63e45e/*/*/replay/*"))
    example = (root.parent / "README.md").read_text().partition("```python\n")[2].partition("\nrun = ")[0]
    monkeypatch.setenv(code_file.ENV_CODE_FILE, "code.pkl")
    for text, changes in ((example, set()), (example.replace("0.6 *", "0.7 *"), {"the script's Drone"})):
        names = run_cell(text, {"__name__": "__main__"})
        Path("code.pkl").write_bytes(code_file.pack([{name: names[name]} for name in ("Drone", "linear")]))
        sources = record.CodeRecord(RunSpec.model_validate({"environment": {"id": "gala.pickled:Drone"}}))
        sources.read()
        assert sources.list_changes(stored) == changes
