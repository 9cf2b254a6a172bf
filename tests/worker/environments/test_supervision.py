"""Simulator processes that crash, raise, hang or start late, and what they leave behind."""

import os
import signal
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from unittest import mock

import numpy as np
import psutil
import pytest
import torch

from collectors import build_collector, collect_segment
from gala.errors import SimulatorError
from gala.processes.supervisor import build_worker_environment
from gala.spec import Environment, Policy
from gala_worker.algorithms.updates.returns import compute_targets
from gala_worker.environments import make_simulators
from gala_worker.environments.check import check_environment
from gala_worker.environments.creation.readiness import allow_waiting
from gala_worker.environments.pool import process
from gala_worker.environments.pool.failures import HEALTHY_STEPS, RestartBudget
from gala_worker.environments.pool.process import Limits
from gala_worker.environments.pool.simulators import PooledSimulators
from gala_worker.model import make_policy
from waiting import PATIENCE_SECONDS

LIMITS = Limits(step_seconds=PATIENCE_SECONDS, start_seconds=PATIENCE_SECONDS, max_restarts=10)
CAUSES = {
    "signal": "SIGSEGV",
    "exit": "code 9",
    "timeout": "stepTimeoutSeconds",
    "exception": "RuntimeError: wheel",
    "bug": "KeyError",
    "outage": "ConnectionResetError",
}


@pytest.fixture(autouse=True)
def _finds_environments(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "support/environments")


@pytest.fixture
def start(tmp_path):
    """Return a function that starts a pool, whose `restarts` lists them. No process may outlive the test."""
    made, before = [], set(psutil.Process().children())

    def start(num, name="Cue", *, on_wait=lambda awaited: None, threads=None, **limits):
        kwargs = {"folder": str(tmp_path)} if name == "Cue" else {}
        fields = {"simulators": num, "processes": num, "threadsPerProcess": threads, "kwargs": kwargs}
        environment, restarts = Environment.model_validate({"id": f"fragile:{name}", **fields}), []
        options = {"resets_at_once": True, "on_wait": on_wait, "on_restart": restarts.append}
        made.append(PooledSimulators(environment, replace(LIMITS, **limits), seed=5, first_index=0, **options))
        made[-1].restarts = restarts
        return made[-1]

    yield start
    for simulators in made:
        simulators.close()
    assert set(psutil.Process().children()) <= before


def repeat_cues(observations):
    return observations[:, :4].argmax(1)


@pytest.mark.slow
@pytest.mark.parametrize("fault", CAUSES)
def test_a_failed_simulator_is_restarted_alone_with_its_settings_and_its_episode_is_not_scored(start, tmp_path, fault):
    simulators = start(2, step_seconds=2.0 if fault == "timeout" else PATIENCE_SECONDS)
    simulators.set_attr("level", [3, 4])
    simulators.call("set_level", 7)
    rows = simulators.step(repeat_cues(simulators.reset(0))).observations
    (tmp_path / f"{fault}-1").touch()
    (late := tmp_path / "late-1").write_text("always")
    for _ in range(9):  # the other goes on, although the restart cannot succeed yet
        step = simulators.step(repeat_cues(rows))
        rows = step.observations
        assert (step.lost.tolist(), step.valid.tolist()) == ([False, True], [True, False])
        assert (step.rewards.tolist(), step.starts[1], step.truncated[1]) == ([1, 0], True, False)
    assert [(each.simulator, each.return_) for each in simulators.pop_episodes()] == [(0, 5), (0, 5)]
    late.unlink()
    assert simulators.get_attr("level") == (7, 7)
    step = simulators.step(repeat_cues(rows))
    assert (step.lost[1], *step.observations[1, -2:]) == (True, 7, 0), "the stale action is not executed"
    for _ in range(5):
        step = simulators.step(repeat_cues(step.observations))
    assert [each.return_ for each in simulators.pop_episodes() if each.simulator == 1] == [5]
    [(name, _, failure, *_)] = simulators.restarts
    assert (name, failure.kind, CAUSES[fault] in failure.cause) == ("simulator 1", fault, True)
    assert ("fragile.py" in failure.traceback) == (fault in ("exception", "bug", "outage"))


@pytest.mark.slow
@pytest.mark.parametrize("independent", [False, True])
def test_a_cut_off_episode_is_bootstrapped_and_its_lost_step_is_not_learned_from(start, tmp_path, independent):
    simulators = start(1)
    policy = make_policy(simulators.observation_space, simulators.action_space, Policy(), seed=0)
    options = {"clip_rewards": False, "compute_type": torch.float32, "seed": 0}
    faults = iter([None, None, tmp_path / "signal-0"])
    collector = build_collector(simulators, policy, rollout_length=6, record=True, discount=0.9, **options)
    sent = simulators.send
    simulators.send = lambda actions: ((file := next(faults, None)) and file.touch(), sent(actions))
    rollout = collect_segment(collector, 6, independent=independent).rollout
    assert (rollout.valid[:, 0].tolist(), rollout.num_steps) == ([True, True, False, True, True, True], 5)
    steps = rollout.rewards, rollout.values, rollout.terminated, rollout.truncated
    for gae_lambda in (None, 0.7):
        found = compute_targets(*steps, discount=0.9, gae_lambda=gae_lambda).returns[:2]
        before = rollout.rewards[:2], rollout.values[:3], rollout.terminated[:2], rollout.truncated[:2]
        torch.testing.assert_close(found, compute_targets(*before, discount=0.9, gae_lambda=gae_lambda).returns)
    assert rollout.values[2].abs() > 1e-4, "so that a termination would have given other returns"


@pytest.mark.slow
@pytest.mark.parametrize(("fault", "limit", "restarts"), [("bug", 10, 2), ("signal", 10, 2), ("signal", 0, 0)])
def test_a_simulator_that_never_works_ends_with_its_cause(start, tmp_path, caplog, fault, limit, restarts):
    simulators = start(1, max_restarts=limit)
    (tmp_path / f"{fault}-0").write_text("always")
    actions = repeat_cues(simulators.reset(0))
    with pytest.raises(RuntimeError, match=r"simulator 0 .*(KeyError.*fragile\.py|SIGSEGV)") as error:
        [simulators.step(actions) for _ in range(10)]
    assert (len(simulators.restarts), "maxRestarts" in str(error.value)) == (restarts, restarts > 0)
    assert ("Traceback" in caplog.text) == (fault == "bug")


@pytest.mark.parametrize(
    ("kind", "steps", "episodes", "is_tolerated"),
    [
        *((kind, HEALTHY_STEPS, 0, True) for kind in CAUSES),
        *((kind, 20, 1, True) for kind in CAUSES),
        *((kind, steps, 0, False) for kind in CAUSES for steps in (0, 20)),
    ],
)
def test_the_rate_of_restarts_is_limited_by_the_progress_between_them(kind, steps, episodes, is_tolerated):
    budget, delays = RestartBudget(10), []
    budget.add_step(ends_episode=True)
    while len(delays) < 30 and (delay := budget.add_failure(kind)) is not None:
        delays.append(delay)
        for step in range(steps):
            budget.add_step(ends_episode=step < episodes)
    assert (len(delays) == 30) == is_tolerated
    assert (max(delays) > 1) == (not steps)


@pytest.mark.parametrize("has_penalty", [False, True])
@pytest.mark.parametrize(("kind", "restarts"), [("exception", 10), ("bug", 10), ("outage", 30), ("signal", 30)])
def test_an_exception_at_the_end_of_every_long_episode_is_not_tolerated_for_ever(kind, restarts, has_penalty):
    budget, delays = RestartBudget(10), []
    for _ in range(30):
        for _ in range(HEALTHY_STEPS + 50):
            budget.add_step(ends_episode=False)
        delays.append(budget.add_failure(kind, ends_episode=has_penalty))
    assert delays.count(0.0) == restarts


@pytest.mark.parametrize("has_processes", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_a_server_that_starts_late_is_waited_for_within_the_timeout(start, tmp_path, monkeypatch, has_processes):
    monkeypatch.setattr(process, "LATE_SECONDS", 0.0)
    (late := tmp_path / "late-0").write_text("always")
    environment, waits = Environment(id="fragile:Cue", kwargs={"folder": str(tmp_path)}), []

    def create(seconds, on_wait):
        with allow_waiting(seconds, on_wait):  # as in a learner, whose forks inherit it
            if has_processes:
                return start(1, start_seconds=seconds, on_wait=on_wait)
            return make_simulators(environment, 1, seed=5, first_index=0)

    def boot(awaited):
        if "ConnectionRefusedError" in awaited:
            waits.append(awaited)
            late.unlink(missing_ok=True)

    check_environment(environment)
    with pytest.raises((SimulatorError, TimeoutError), match=r"within 0.5 s.*startTimeoutSeconds"):
        create(0.5, lambda awaited: None)
    assert create(PATIENCE_SECONDS, boot).reset(0).shape == (1, 6)
    assert f"{PATIENCE_SECONDS:g} s" in waits[0]


@pytest.mark.slow
def test_a_creation_that_hangs_times_out_and_a_stop_ends_any_wait(start, tmp_path):
    class Stop(BaseException):
        pass

    def stop_if_hung(awaited):
        if hung and not hung[0].exists():
            raise Stop

    (tmp_path / "stuck-0").touch()
    with pytest.raises(TimeoutError, match=r"simulator 0 .* within 0.5 s.*constructor.*startTimeoutSeconds"):
        start(1, start_seconds=0.5)
    (tmp_path / "stuck-0").unlink(missing_ok=True)
    hung = []
    simulators = start(1, on_wait=stop_if_hung)
    actions = repeat_cues(simulators.reset(0))
    (tmp_path / "timeout-0").touch()
    hung.append(tmp_path / "timeout-0")
    with pytest.raises(Stop):
        simulators.step(actions)


@pytest.mark.slow
def test_a_large_value_and_a_large_answer_do_not_block_each_other(start):
    simulators = start(1, "Camera")
    simulators.set_attr("opponent", b"")
    simulators.reset(0)
    rewards = []
    for size in (1_000_000, 2_000_000):
        simulators.send(np.zeros(1, int))
        simulators.set_attr("opponent", bytes(size))
        rewards += simulators.receive_all().rewards.tolist()
    assert rewards == [0, 1_000_000]


@pytest.mark.slow
def test_descendants_end_with_their_own_simulator_and_orphans_are_reaped(start, tmp_path):
    simulators = start(2)
    actions = repeat_cues(simulators.reset(0))
    daemons = [psutil.Process(pid) for pid in simulators.call("start_daemon")]
    (tmp_path / "signal-1").touch()
    simulators.step(actions)
    assert simulators.call("count_threads") == ((1, "1"),) * 2
    assert [daemon.is_running() for daemon in daemons] == [True, False]
    assert not [each for each in daemons[0].parent().children() if each.status() == psutil.STATUS_ZOMBIE]
    simulators.close()
    assert not daemons[0].is_running()
    assert start(1, threads=2).call("count_threads") == ((2, "2"),)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("users", "field", "expected"),
    [
        ({}, None, ["1", "1"]),
        ({"OMP_NUM_THREADS": "3"}, None, ["3", None]),
        ({"OMP_NUM_THREADS": "4"}, None, ["4", None]),  # equal to the launcher's default
        ({"OPENBLAS_NUM_THREADS": "3"}, None, ["1", "3"]),
        ({"OMP_NUM_THREADS": "3", "OPENBLAS_NUM_THREADS": "3"}, 2, ["2", "2"]),
    ],
)
def test_one_thread_is_only_the_default(start, users, field, expected):
    others = {name: value for name, value in os.environ.items() if not name.endswith("_THREADS")}
    with mock.patch.dict(os.environ, others | users, clear=True):
        os.environ.update(build_worker_environment(rank=0, threads=4, incarnation=1))
        assert start(1, threads=field).call("read_thread_variables") == (expected,)


@pytest.mark.slow
@pytest.mark.parametrize(("end", "code"), [("os.kill(1, 15); time.sleep(60)", 143), ("os.kill(os.getpid(), 11)", 139)])
def test_a_containers_first_process_reaps_orphans_and_forwards_signals(end, code):
    in_namespace = ["unshare", "--user", "--map-root-user", "--pid", "--fork", "--mount-proc"]
    if subprocess.run([*in_namespace, "true"], capture_output=True, check=False).returncode:
        pytest.skip("needs a PID namespace")
    program = f"""if True:
        import os, subprocess, time
        from gala_worker.system.processes.init_process import fork_from_init
        fork_from_init()
        shell = subprocess.run("true & echo $!; exit 3", shell=True, stdout=subprocess.PIPE)
        while os.path.exists(f"/proc/{{int(shell.stdout)}}"):
            time.sleep(0.01)
        print(shell.returncode, flush=True)
        {end}"""
    command = [*in_namespace, sys.executable, "-c", program]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=PATIENCE_SECONDS)
    assert (done.returncode, done.stdout) == (code, "3\n")
    assert ("spec.environment.processes" in done.stderr) == (code == 128 + signal.SIGSEGV)
