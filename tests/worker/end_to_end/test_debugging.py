"""A user's code under a debugger, and with the habits of any Python program."""

import gzip
import json
import os
import signal
import subprocess
import sys
import threading
import traceback
from pathlib import Path

import pytest
import yaml
from gymnasium.envs.classic_control import CartPoleEnv

import gala
from gala import names
from gala.errors import GalaError
from gala.formats.notices import Kind, read_notices
from gala.run_folder.rundir import RunDirectory
from gala_worker.observability import monitor

pytestmark = pytest.mark.processes

SCRIPT = Path(__file__).parents[2] / "support/environments/research_script.py"


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("PYTHONBREAKPOINT", raising=False)


def run_script(*options, typed="", environment=None, **fields):
    """Run `gala run` on `research_script`, with `typed` as its input."""
    spec = {
        "algorithm": "GALA-A2C",
        "environment": {"id": "research_script:Signs", "simulators": 2, **(environment or {})},
        "learners": 1,
        "totalSteps": 200,
        "evaluation": {"episodes": 2},
        "worker": {"gpus": 0},
        **fields,
    }
    document = {"apiVersion": names.API_VERSION, "kind": names.KIND, "metadata": {"name": "t"}, "spec": spec}
    Path("run.yaml").write_text(yaml.safe_dump(document))
    return subprocess.run(
        [sys.executable, "-P", "-m", "gala", "run", "run.yaml", *options],
        input=typed,
        env=os.environ | {"PYTHONPATH": os.pathsep.join([str(SCRIPT.parent), os.environ.get("PYTHONPATH", "")])},
        capture_output=True,
        text=True,
        check=False,
    )


def test_pdb_steps_through_an_environment_and_a_network():
    line = next(number for number, text in enumerate(SCRIPT.read_text().splitlines(), 1) if ".tanh()" in text)
    typed = f"p 'clock', self.clock\ntbreak {SCRIPT}:{line}\ncontinue\np 'input', observations.shape\ncontinue\n"

    done = run_script(
        "--debug",
        typed=typed,
        algorithm="GALA-PPO",
        hyperparameters={"rolloutLength": 32, "epochs": 1, "minibatches": 2},
        environment={"kwargs": {"vectorization_mode": "async"}, "independent": True, "processes": 2},
        policy={"network": "research_script:network"},
        learners=4,
        topology={"peers": 2},
        runPolicy={"minLearners": 3},
    )

    assert done.returncode == 0, done.stderr
    assert "('clock', 10)" in done.stdout
    assert "('input', torch.Size([2, 1]))" in done.stdout
    card = json.loads(Path("runs/t/final/card.json").read_text())
    assert (card["learners"], card["evaluation"]["greedy"]["episodes"]) == (1, 2)
    assert card["spec"]["environment"]["kwargs"] == {"vectorization_mode": "async"}
    assert "seeded" in Path("runs/t/learner-0/log.txt").read_text()


def test_an_actor_is_debugged_beside_its_server_and_quitting_stops_the_run():
    done = run_script("--debug", typed="p 'rank', os.environ['GALA_RANK']\nquit\n", algorithm="A3C", learners=4)
    assert (done.returncode, "('rank', '1')" in done.stdout) == (128 + signal.SIGINT, True), done.stderr
    assert gala.TrainingRun("runs/t").state == "stopped"


class Faulty(CartPoleEnv):
    """Calls `on_step` with the number of its steps, or with 0 in its constructor."""

    on_step = None

    def __init__(self):
        super().__init__()
        self.steps = 0
        Faulty.on_step(0)

    def step(self, action):
        self.steps += 1
        Faulty.on_step(self.steps)
        return super().step(action)


def train(monkeypatch, on_step, **options):
    monkeypatch.setattr(Faulty, "on_step", on_step)
    environment = {"id": f"{__name__}:Faulty", "simulators": 1}
    settings = {"name": "t", "total_steps": 10**9, "worker": {"gpus": 0}, "progress": False, "debug": True}
    monkeypatch.setattr("gala.api.training.check_settings", lambda *arguments: [])  # `on_step` is one
    return gala.train(environment=environment, algorithm="GALA-A2C", **settings, **options)


@pytest.mark.parametrize(("fails_at", "error"), [(0, KeyError("map")), (50, FileNotFoundError("map"))])
def test_the_caller_gets_the_original_exception_once_and_its_process_as_it_was(monkeypatch, fails_at, error):
    def describe_process():
        variables = {name for name in os.environ if name.startswith("GALA_")}
        return variables, Path.cwd(), [*sys.argv], signal.getsignal(signal.SIGINT), threading.current_thread().daemon

    def on_step(steps):
        if steps == fails_at:
            failures.append(steps)
            raise error

    failures, before = [], describe_process()
    with pytest.raises(type(error)) as raised:
        train(monkeypatch, on_step)

    assert (raised.value, failures, describe_process()) == (error, [fails_at], before)
    assert traceback.extract_tb(error.__traceback__)[-1].name == "on_step"
    assert gala.TrainingRun("runs/t").state == "failed"
    assert (RunDirectory(Path("runs/t")).saved_steps() > 0) == (fails_at > 0)


def test_a_network_that_asks_for_a_text_is_told_of_the_wrapper(capsys):
    policy = {"network": "encoder_cases:WantsText", "raw_observations": True}
    with pytest.raises((KeyError, GalaError), match="remark"):
        gala.train(environment="encoder_cases:NestedOrders", algorithm="GALA-PPO", debug=True, policy=policy)
    assert "gala_worker.text:Tokenize" in "".join(capsys.readouterr())


@pytest.mark.parametrize(("debug", "trains"), [(True, False), (False, False), (False, True)])
def test_a_notice_just_before_an_exception_reaches_the_terminal_and_the_log(capsys, debug, trains):
    policy = {"network": "notifying:Doomed", "kwargs": {"trains": trains}}
    spec = {"learners": 1, "worker": {"gpus": 0}, "run_policy": {"backoff_limit": 0}, "policy": policy}
    with pytest.raises((KeyError, GalaError), match="order"):
        gala.train(environment="CartPole-v1", algorithm="GALA-PPO", name="t", debug=debug, **spec)
    assert "".join(capsys.readouterr()).count("notice: this explains the error") == 1
    assert "this explains the error" in Path("runs/t/learner-0/log.txt").read_text()
    assert ('"started"' in Path("runs/t/learner-0/metrics.jsonl").read_text()) == trains


def test_a_pause_is_no_hang_and_ctrl_c_stops_after_a_checkpoint(monkeypatch):
    def exit_on_hang(heartbeat):
        heartbeats.append(heartbeat)
        return original(heartbeat)

    def on_step(steps):
        if steps == 50:
            with monkeypatch.context() as patch:
                patch.setattr(heartbeats[0], "_clock", lambda: 1e12)
                errors.append(heartbeats[0].health_error())
            signal.raise_signal(signal.SIGINT)

    heartbeats, errors, seen, original = [], [], [], monitor.exit_on_hang
    monkeypatch.setattr(monitor, "exit_on_hang", exit_on_hang)
    with pytest.raises(KeyboardInterrupt):
        train(monkeypatch, on_step, callback=lambda run: seen.append(run.state))

    assert (errors, seen[0], gala.TrainingRun("runs/t").state) == ([None], "running", "stopped")
    assert RunDirectory(Path("runs/t")).saved_steps() > 0


def test_an_active_run_is_not_shrunk_for_debugging():
    directory = RunDirectory(Path("runs/t"))
    assert directory.acquire()
    try:
        done = run_script("--debug")
    finally:
        directory.release()
    assert (done.returncode, "--debug" in done.stderr, "--name" in done.stderr) == (2, True, True)


def test_a_module_has_its_arguments_logging_files_and_exit_handlers_and_its_breakpoint_names_the_option():
    done = run_script()

    assert done.returncode == 0, done.stderr
    sides = list(Path("side").iterdir())
    assert len(sides) == 3, "the check, the learner and the final evaluation"
    for side in sides:
        episodes = (side / "episodes.csv").read_text()
        assert episodes.startswith("episode\n")
        assert gzip.decompress((side / "episodes.gz").read_bytes()).decode() == episodes
        assert (side / "debug.log").read_text().count("episode\n") == episodes.count("\n")
        assert (side / "exited").exists()
    log = Path("runs/t/learner-0/log.txt").read_text()
    assert ("seeded" in log, log.splitlines()[-1]) == (True, names.CLEAN_EXIT_MESSAGE)
    notice = dict(read_notices(json.loads(Path("runs/t/final/card.json").read_text())))[Kind.BREAKPOINT_SKIPPED]
    assert all(part in notice for part in (f"{SCRIPT}:", "--debug"))
    assert (notice in done.stdout, "restart" in done.stdout) == (True, False)
