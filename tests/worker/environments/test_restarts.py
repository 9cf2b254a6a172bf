"""Simulator restarts: finished steps, new seeds, and the callbacks' calls."""

import contextlib
import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import torch
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from collectors import build_collector, collect_segment
from gala.spec import Environment, Policy
from gala_worker.environments.pool import failures
from gala_worker.environments.pool.calls import MAX_LISTED
from gala_worker.environments.pool.process import Limits
from gala_worker.environments.pool.simulators import PooledSimulators
from gala_worker.model import make_policy
from gala_worker.system.notices import Channel
from waiting import PATIENCE_SECONDS

pytestmark = pytest.mark.slow

ENVIRONMENTS = Path(__file__).parents[2] / "support/environments"
DISCOUNT = 0.5


@pytest.fixture
def start(monkeypatch):
    monkeypatch.syspath_prepend(ENVIRONMENTS)

    def start(name, num=1, processes=1, *, at_once=True, kwargs=None, **limits):
        environment = Environment(id=f"restarting:{name}", simulators=num, processes=processes, kwargs=kwargs or {})
        limits = Limits(step_seconds=PATIENCE_SECONDS, start_seconds=PATIENCE_SECONDS, max_restarts=100, **limits)
        options = {"resets_at_once": at_once, "keeps_last": True, "on_restart": (restarts := []).append}
        pool = PooledSimulators(environment, limits, seed=5, first_index=0, **options)
        stack.callback(pool.close)
        return pool, restarts

    with contextlib.ExitStack() as stack:
        yield start


@pytest.mark.parametrize("processes", [4, 2])
@pytest.mark.parametrize(("independent", "at_once"), [(False, False), (False, True), (True, True)])
def test_every_finished_step_reaches_the_learner_once_and_no_seed_repeats(
    start, tmp_path, processes, independent, at_once
):
    kwargs = {"folder": str(tmp_path), "plan": f"{processes} {independent} {at_once}"}
    pool, _ = start("Ledger", 4, processes, at_once=at_once, kwargs=kwargs)
    policy = make_policy(pool.observation_space, pool.action_space, Policy(), seed=0)
    options = {"clip_rewards": False, "compute_type": torch.float32, "seed": 5}
    collector = build_collector(
        pool, policy, rollout_length=8, record=True, observe=False, discount=DISCOUNT, **options
    )
    learned = [[] for _ in range(4)]

    def read(kind, row):
        entries = map(json.loads, (tmp_path / str(row)).read_text().splitlines())
        return [rest for first, *rest in entries if first == kind]

    def list_faults():
        return {what for row in range(4) for (what,) in read("fault", row)}

    while min(map(len, learned)) < 15 or list_faults() != {"step", "reset", "call"}:
        rollout = collect_segment(collector, 24, independent=independent).rollout
        for t, row in rollout.valid.nonzero().tolist():
            target = rollout.rewards[t, row] + DISCOUNT * rollout.values[t + 1, row] * ~rollout.terminated[t, row]
            learned[row].append((rollout.recording.outcomes.rewards[t, row], float(target)))
        pool.call("poke")  # it also waits for the steps and restarts in progress

    episodes, seeds = pool.pop_episodes(), []
    for row in range(4):
        steps = read("step", row)
        assert 0 <= len(steps) - len(learned[row]) <= independent, "one step may be under way"
        for (line, end, _), (reward, target) in zip(steps, learned[row], strict=False):
            with torch.no_grad():
                value = float(policy(torch.tensor([[float(line)]]), None).value)
            assert (reward, target) == (line, pytest.approx(line + DISCOUNT * value * (end != "terminated"), abs=1e-3))
        assert [each.return_ for each in episodes if each.simulator == row] == [total for _, end, total in steps if end]
        seeds += [(kind, seed) for kind in ("create", "reset") for (seed,) in read(kind, row) if seed is not None]
    assert len(set(seeds)) == len(seeds) > 8


def test_a_vector_environments_last_step_outlives_its_reset(start):
    pool, restarts = start("wrecks", 2)
    pool.reset(0)
    *_, step = (pool.step(np.array([1, 0])) for _ in range(5))
    assert (step.rewards.tolist(), step.valid.all(), step.last_observations) == ([-10, 1], True, {0: [5], 1: [5]})
    assert [(each.return_, each.success) for each in pool.pop_episodes()] == [(-10, False), (1, True)]
    assert [each.cut_episodes for each in restarts] == [0]


@pytest.mark.parametrize("at_once", [False, True])
@pytest.mark.parametrize(
    ("breaks", "penalty", "returns", "cut"),
    [("step", None, [1], 2), ("step", 7, [1, -7], 1), ("reset", 7, [1, -10], 1)],
)
def test_only_the_simulator_that_fails_in_a_step_gets_the_penalty(start, at_once, breaks, penalty, returns, cut):
    if breaks == "reset" and not at_once:  # the third has ended its episode before the resets begin
        returns, cut = [*returns, 1], 0
    pool, restarts = start("Road", 3, at_once=at_once, kwargs={"breaks": breaks, "risk": 1.0}, penalty=penalty)
    pool.reset(0)
    rewards = sum(pool.step(np.array([0, 1, 0])).rewards.copy() for _ in range(6))
    assert [(each.return_, each.steps) for each in pool.pop_episodes()] == [(each, 5) for each in returns]
    assert (rewards[rewards != 0].tolist(), [each.cut_episodes for each in restarts]) == (returns, [cut])


@pytest.mark.parametrize(
    ("declared", "repeated", "omitted"),
    [([True] * 3, "abc", ""), (["x", "y", "x"], "bc", ""), ([True, False, False], "a", "bc"), ([None] * 3, "c", "ab")],
)
def test_calls_are_repeated_as_declared_and_on_their_side_of_a_reset(start, declared, repeated, omitted):
    pool, restarts = start("Town")
    pool.call("tell", "outdated", repeat_on_restart="setting")
    pool.reset(0)
    pool.call("tell", "first", repeat_on_restart="setting")
    with Channel() as channel:
        for word, repeat in zip("abc", declared, strict=True):
            pool.call("tell", word, repeat_on_restart=repeat)
    assert [each.kind for each in channel.pending] == ["UndeclaredCall"] * (None in declared)
    assert pool.step(np.array([1])).lost.all()
    assert pool.get_attr("history") == (["reset", "first", "reset", *repeated, "reset"],), "the first looks for masks"
    [restart] = restarts
    assert restart.repeated == [f"tell('{word}')" for word in ("first", *repeated)]
    assert restart.omitted == [f"tell('{word}')" for word in omitted]


def crash(pool):
    os.kill(pool.get_attr("pid")[0], signal.SIGKILL)


CHANGES = ["load_map", "set_weather", "map", "weather", "spawn", "reset", "crash"]


@settings(max_examples=15, suppress_health_check=list(HealthCheck))
@given(st.lists(st.sampled_from(CHANGES), min_size=4, max_size=12), st.booleans())
@example(["reset", "load_map", "set_weather"], True)
@example(["reset", "load_map", "set_weather"], False)
@example(["weather", "reset", "map", "weather"], True)
@example(["weather", "map", "reset", "crash", "map", "weather", "map", "weather", "map"], True)
def test_a_restarted_simulator_has_the_state_of_one_that_never_crashed(start, monkeypatch, changes, is_declared):
    monkeypatch.setattr(failures, "UNPROVEN_RESTARTS", 100)
    monkeypatch.setattr(failures, "MAX_DELAY_SECONDS", 0.0)
    (pool, restarts), twin = start("City"), sys.modules["restarting"].City()
    with contextlib.closing(pool):
        for value, change in enumerate(["set_weather", *changes, "compare", "crash", "compare"], 1):
            if change == "crash":
                crash(pool)
            elif change == "compare":
                assert pool.get_attr("state") == (twin.state(),)
            elif change == "reset":
                pool.reset(value)
                twin.reset()
            elif change in ("map", "weather"):
                pool.set_attr(change, value)
                setattr(twin, change, value)
            elif change != "spawn" or hasattr(twin, "age"):
                pool.call(change, value, repeat_on_restart=change == "spawn" or (change if is_declared else None))
                getattr(twin, change)(value)
        assert len(restarts) == changes.count("crash") + 1
        assert restarts[-1].repeated[:MAX_LISTED] == pool.get_attr("calls")[0][:MAX_LISTED]


@pytest.mark.parametrize(("declared", "expected"), [(True, [2, 4, 6]), ("report", [6])])
def test_a_repeated_call_reads_the_attributes_that_it_first_read(start, declared, expected):
    pool, restarts = start("City")
    for weather in range(1, 8):
        pool.set_attr("weather", weather)
        if weather % 2 == 0:
            pool.call("report", repeat_on_restart=declared)
    crash(pool)
    assert pool.get_attr("calls") == ([f"weather {each}" for each in expected],)
    assert (pool.get_attr("weather"), len(restarts)) == ((7,), 1)


def test_the_first_reset_gets_a_settings_latest_value_if_the_earlier_one_has_become_invalid(start, tmp_path):
    (pool, restarts), file = start("City"), tmp_path / "forecast"
    file.write_text("1")
    pool.call("set_weather", str(file), repeat_on_restart="weather")
    pool.reset(0)
    pool.call("spawn", 2, repeat_on_restart=True)
    pool.call("set_weather", 5, repeat_on_restart="weather")
    file.unlink()
    crash(pool)
    assert (pool.get_attr("state"), len(restarts)) == (((0, 5, [2]),), 1)


def test_a_fork_server_starts_with_a_long_tmpdir(tmp_path):
    (folder := tmp_path / ("x" * 100)).mkdir()
    program = """if True:
        import multiprocessing, tempfile
        from gala_worker.environments.creation.registry import prepare_start_method
        from gala_worker.system.user_code import fork_safety
        fork_safety.is_fork_safe = lambda: False
        context = multiprocessing.get_context(method := prepare_start_method())
        context.set_forkserver_preload([])
        context.Process(target=print, args=(method, tempfile.gettempdir())).start()"""
    found = subprocess.check_output(
        [sys.executable, "-c", program], env=os.environ | {"TMPDIR": str(folder)}, text=True
    )
    assert found == f"forkserver {folder}\n"


def test_a_fork_of_a_process_with_a_fork_server_starts_its_own():
    program = """if True:
        import multiprocessing, os
        from gala_worker.environments.creation.registry import prepare_start_method
        from gala_worker.system.user_code import fork_safety
        fork_safety.is_fork_safe = lambda: False

        def say(word):
            context = multiprocessing.get_context(prepare_start_method())
            context.set_forkserver_preload([])
            (process := context.Process(target=print, args=(word,))).start()
            process.join()

        say("parent")
        if os.fork() == 0:
            say("fork")
            os._exit(0)
        os.wait()"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True).split() == ["parent", "fork"]
