"""Environments as people write them: ids, wrappers, vector entry points, seeds, videos, and the check."""

from __future__ import annotations

import json
import random
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import gymnasium
import numpy as np
import pytest
import torch
from gymnasium import spaces
from gymnasium.vector import AutoresetMode, SyncVectorEnv

from gala.errors import SimulatorError
from gala.spec import Environment, RunSpec
from gala_worker.environments import make_simulators
from gala_worker.environments.check import check_environment, check_in_subprocess
from gala_worker.environments.rendering import make_rendered_simulator
from toy_environments import LENGTH, Count, step

pytestmark = pytest.mark.usefixtures("registered_environments")


def describe(name: str = "mine:Env", wrappers: Any = None, **kwargs: Any) -> Environment:
    return Environment.model_validate({"id": name, "kwargs": kwargs, "wrappers": wrappers})


@pytest.fixture
def start() -> Iterator[Any]:
    """Return a factory of two simulators that have been reset, and their first observations."""
    made = []

    def start(*arguments: Any, seed: int = 0, **options: Any) -> Any:
        made.append(make_simulators(describe(*arguments, **options), 2, seed=seed))
        return made[-1], made[-1].reset(seed).copy()

    yield start
    for simulators in made:
        simulators.close()


def showing(space: Any, *observations: Any, ends: str = "") -> type:
    """Return an environment that shows the observations in turn, and then ends as `ends` says or repeats the last."""

    class Showing(gymnasium.Env):
        observation_space, action_space = space, spaces.Discrete(2)

        def reset(self, *, seed=None, options=None):
            self.left = list(observations)
            return self.left.pop(0), {}

        def step(self, action):
            shown = self.left.pop(0) if self.left else observations[-1]
            return shown, 1, not self.left and ends == "terminated", not self.left and ends == "truncated", {}

    return Showing


@pytest.mark.parametrize("mode", ["sync", "async"])
@pytest.mark.parametrize("creator", [Count, lambda length: Count(length=length)])
def test_a_class_or_function_needs_no_registration(mine, start, creator, mode) -> None:
    mine.Taxi = creator  # Gymnasium has an environment of this name
    simulators, _ = start("mine:Taxi", length=9, max_episode_steps=2, vectorization_mode=mode)
    assert step(simulators, 2).truncated.all()
    assert simulators.max_episode_steps == 2


@pytest.mark.parametrize(("name", "limit"), [("CartPole", 500), ("Blackjack", None)])
def test_an_id_without_a_version_is_the_newest(start, name, limit) -> None:
    simulators, _ = start(name)
    assert (simulators.max_episode_steps, simulators.action_space) == (limit, spaces.Discrete(2))


def test_a_misspelt_class_is_answered_with_an_id_that_works(mine) -> None:
    mine.Count = Count
    with pytest.raises(SimulatorError, match=r"use mine:Count$") as caught:
        check_environment(describe("mine:Cuont"))
    check_environment(describe(str(caught.value).split()[-1]))


def test_wrappers_apply_in_order_with_their_kwargs(mine, start) -> None:
    mine.Env, mine.add = Count, lambda env, x: gymnasium.wrappers.TransformReward(env, lambda reward: reward + x)
    wrappers = [
        {"id": "ClipReward", "kwargs": {"max_reward": 2}},
        {"id": "mine:add", "kwargs": {"x": 5}},
        {"id": "gymnasium.wrappers.ReshapeObservation", "kwargs": {"shape": [2, 1]}},
        {"id": "TimeLimit", "kwargs": {"max_episode_steps": 2}},
    ]
    simulators, _ = start(wrappers=wrappers)
    assert step(simulators).rewards.tolist() == [7, 7]
    assert simulators.max_episode_steps == 2


@pytest.mark.parametrize(
    ("wrapper", "expected"),
    [
        ("ClipRewrd", r"wrappers\[0\].id: .*did you mean ClipReward"),
        ("TimeLimit", r"wrappers\[0\]: TimeLimit cannot be applied .*max_episode_steps"),
        ("gymnasium.wrappers.vector:ClipReward", r"wrappers\[0\]: ClipReward wraps vector environments"),
    ],
)
def test_a_faulty_wrapper_is_named(wrapper, expected) -> None:
    with pytest.raises(SimulatorError, match=expected):
        check_environment(describe("GalaCount-v0", [{"id": wrapper}]))


PAIR = spaces.Box(0, 9, (2,))
BYTES = spaces.Box(0, 255, (2,), np.uint8)
NESTED = spaces.Dict(arm=spaces.Tuple([PAIR, spaces.Discrete(2)]))


@pytest.mark.parametrize(
    ("space", "observation", "seen"),
    [
        (BYTES, np.array([0.0, 255.0]), [0, 255]),
        (PAIR, [[1, 2]], [1, 2]),
        (spaces.Box(0, 9, (1,)), 3, [3]),
        (spaces.Discrete(2), np.array([1.0]), [0, 1]),
        (NESTED, {"arm": [[1, 2], True], "extra": None}, [1, 2, 0, 1]),
        (spaces.Dict(at=PAIR, task=spaces.Text(5)), {"at": (1, 2), "task": "go"}, [1, 2]),
    ],
)
@pytest.mark.parametrize("mode", ["sync", "async"])
def test_observations_are_converted_to_their_space(mine, start, space, observation, seen, mode) -> None:
    mine.Env = showing(space, observation)
    simulators, first = start(vectorization_mode=mode)
    assert first[0].tolist() == step(simulators).observations[0].tolist() == seen


@pytest.mark.parametrize(
    ("space", "good", "bad", "expected", "remedy"),
    [
        (spaces.Discrete(2), 1, 2, r"observation 2 is not in Discrete\(2\)", spaces.Discrete(2, start=1)),
        (spaces.Discrete(2), 0, -1, r"observation -1 is not in", spaces.Discrete(2, start=-1)),
        (spaces.MultiDiscrete([2]), [1], [2], r"\[2\] is not in Multi", spaces.MultiDiscrete([2], start=[1])),
        (BYTES, [0, 1], [0, 300], "from 0 to 300, .*uint8", spaces.Box(0, 300, (2,), np.float32)),
        (PAIR, [0, 1], None, r"observation None, .*shape \[2\]", None),
        (NESTED, {"arm": ([0, 0], 0)}, {"arm": ([0], 0)}, r"\['arm'\]\[0\] of shape \[1\], .*\[2\]", None),
        (NESTED, {"arm": ([0, 0], 0)}, {"arm": ([0, 0], 5)}, r"\['arm'\]\[1\] 5 is not in Discrete\(2\)", None),
        (NESTED, {"arm": ([0, 0], 0)}, {"leg": 0}, r"keys \['leg'\], .*keys \['arm'\]", None),
    ],
)
def test_an_observation_outside_its_space_is_named(mine, start, space, good, bad, expected, remedy) -> None:
    mine.Env = showing(space, *[good] * 50, bad)
    simulators, _ = start()
    with pytest.raises(SimulatorError, match=expected):
        step(simulators, 50)
    mine.Env = showing(space, good, bad)
    with pytest.raises(SimulatorError, match=expected):
        check_environment(describe())
    mine.Env = showing(space, good) if remedy is None else showing(remedy, good, bad)
    check_environment(describe())


def test_a_box_value_outside_its_bounds_is_one_warning(mine, start, caplog) -> None:
    mine.Env = showing(PAIR, [0, 9.5])
    assert step(start()[0], 3).observations[0].tolist() == [0, 9.5]
    assert caplog.text.count("9.5, outside Box") == 1


@pytest.mark.parametrize(("last", "ends"), [(None, "terminated"), (None, "truncated"), ("over", "terminated")])
def test_a_terminal_observation_may_be_anything(mine, start, last, ends) -> None:
    mine.Env = showing(PAIR, [1, 2], last, ends=ends)
    transition = step(start()[0])
    assert getattr(transition, ends).all()
    assert transition.observations[0].tolist() == [1, 2]


def test_a_reward_is_one_number_in_any_form(mine, start) -> None:
    mine.Env = lambda size: gymnasium.wrappers.TransformReward(Count(), lambda reward: np.full(size, reward))
    assert step(start(size=1)[0]).rewards.tolist() == [10, 10]
    with pytest.raises(SimulatorError, match=r"reward of shape \[2\]"):
        step(start(size=2)[0])


@pytest.mark.parametrize("reset", [lambda self, seed=None: draw(self, seed), lambda self: draw(self, None)])
def test_reset_needs_neither_options_nor_seed(mine, start, reset) -> None:
    mine.Env = type("Env", (Count,), {"reset": reset})
    first, again = (start(max_episode_steps=5)[1] for _ in range(2))
    assert first.tolist() == again.tolist()
    assert first[0, 0] != first[1, 0]


def draw(env: Any, seed: int | None) -> Any:
    gymnasium.Env.reset(env, seed=seed)
    return env.np_random.random(2), {}


@pytest.mark.parametrize("limit", [-1, 5])
@pytest.mark.parametrize(
    "old", [{"reset": lambda self: np.zeros(2)}, {"step": lambda self, action: (np.zeros(2), 0.0, False, {})}]
)
def test_the_old_gym_api_is_named(mine, old, limit) -> None:
    mine.Env = type("Env", (Count,), old)
    with pytest.raises(SimulatorError, match=r"old Gym API.*terminated, truncated"):
        check_environment(describe(max_episode_steps=limit))


def test_a_module_written_for_gym_works_after_the_remedy(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(sys.modules, "gym", None)
    text = "import gym\ngym.register('Ported-v0', 'toy_environments:Count')\n"
    (tmp_path / "ported.py").write_text(text)
    with pytest.raises(SimulatorError, match="replace `import gym` with `import gymnasium as gym`"):
        check_environment(describe("ported:Ported-v0"))
    (tmp_path / "ported.py").write_text(text.replace("import gym", "import gymnasium as gym"))
    check_environment(describe("ported:Ported-v0"))
    del sys.modules["ported"]


def test_an_id_registered_with_gym_is_named(mine, monkeypatch) -> None:
    monkeypatch.setitem(sys.modules, "gym.envs.registration", SimpleNamespace(registry={"Old-v0": None}))
    with pytest.raises(SimulatorError, match=r"registered with gym, not with .*gymnasium"):
        check_environment(describe("mine:Old-v0"))


@pytest.mark.parametrize(
    ("mode", "options"),
    [
        (mode, options)
        for mode in AutoresetMode
        for options in ({}, {"vectorization_mode": "async"}, {"max_episode_steps": 9})
        if options or mode is not AutoresetMode.SAME_STEP  # as one batch it has no dummy steps; see test_batched
    ],
)
def test_a_vector_entry_point_gives_the_same_steps_in_every_autoreset_mode(start, mode, options) -> None:
    def create(num_envs):
        return SyncVectorEnv([lambda: Count(truncates=True)] * num_envs, copy=False, autoreset_mode=mode)

    gymnasium.register("GalaVectorOnly-v0", vector_entry_point=create)
    native, single = start("GalaVectorOnly-v0", **options)[0], start("GalaCount-v0", truncates=True)[0]
    for _ in range(3 * LENGTH):
        got, expected = step(native), step(single)
        for field in ("observations", "rewards", "terminated", "truncated", "valid", "starts"):
            assert getattr(got, field).tolist() == getattr(expected, field).tolist()
    assert native.pop_episodes() == single.pop_episodes() != []


class Masked(Count):
    """`Count` that accepts only the action `steps % 2`, and reports its success."""

    def action_masks(self):
        return [self.steps % 2 == 0, self.steps % 2 == 1]

    def step(self, action):
        assert action == self.steps % 2
        return *super().step(action)[:4], {"is_success": True, "action_mask": self.action_masks()}


@pytest.mark.parametrize("mode", [AutoresetMode.NEXT_STEP, AutoresetMode.SAME_STEP])
def test_a_vector_entry_point_passes_masks_and_success_on(mine, start, mode) -> None:
    class Env(SyncVectorEnv):
        def __init__(self, num_envs):
            super().__init__([Masked] * num_envs, autoreset_mode=mode)

        def action_masks(self):
            return np.array(self.call("action_masks"))

    mine.Env = Env
    simulators, _ = start()
    for _ in range(2 * LENGTH + 1):
        simulators.step(simulators.action_masks.argmax(1))
    assert [episode.success for episode in simulators.pop_episodes()] == [True] * 4


def test_the_check_takes_only_legal_actions(mine, caplog) -> None:
    mine.Env = Masked
    check_environment(describe())
    assert not caplog.text


class Drawing(Count):
    """`Count` that observes the global RNGs, in its constructor and at each reset."""

    observation_space = spaces.Box(0, 1, (4,))

    def __init__(self):
        super().__init__()
        self.layout = np.random.rand()

    def observe(self):
        return [self.layout, random.random(), np.random.rand(), torch.rand(()).item()]


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["sync", "async"])
def test_global_rngs_differ_between_simulators_and_repeat_with_the_seed(mine, start, mode) -> None:
    mine.Env = Drawing

    def play(seed):
        simulators, first = start(vectorization_mode=mode, seed=seed)
        return np.stack([first, step(simulators).observations])

    first, again, other = play(1), play(1), play(100)
    assert (first == again).all()
    assert (first[:, 0] != first[:, 1]).all()
    assert (first != other).all()
    assert first[0, 0, 3] != torch.rand((), generator=torch.Generator().manual_seed(1)), "the learner's stream"


def test_the_check_refuses_an_exception_only_if_no_step_ever_ends(mine) -> None:
    def fail(self, action):
        if failures:
            raise failures.pop()
        return Count.step(self, action)

    closed = []
    mine.Env = type("Env", (Count,), {"step": fail, "close": lambda self: closed.append(self)})
    failures = [OSError("no server")] * 2
    check_environment(describe())
    assert len(closed) == 3
    failures = [OSError("no server")] * 3
    with pytest.raises(SimulatorError, match=r"OSError: no server \(.*test_creation.py"):
        check_environment(describe())


def test_the_check_in_a_subprocess_covers_evaluation_and_changes_nothing_here(mine) -> None:
    mine.Env = Count
    document = {"environment": {"id": "mine:Env"}, "learners": 1, "totalSteps": 10}
    before = random.getstate()
    check_in_subprocess(RunSpec.model_validate(document))
    assert random.getstate() == before
    with pytest.raises(SimulatorError, match=r"^spec.evaluation.kwargs: .*colour"):
        check_in_subprocess(RunSpec.model_validate(document | {"evaluation": {"kwargs": {"colour": 1}}}))


@pytest.mark.slow
@pytest.mark.fresh_interpreters
def test_the_check_as_a_command_answers_in_json_without_torch(tmp_path: Path) -> None:
    (tmp_path / "noisy.py").write_text("import sys\nprint('torch' in sys.modules)\n")
    spec = json.dumps({"environment": {"id": "noisy:Env"}, "learners": 1, "totalSteps": 10})
    command = [sys.executable, "-m", "gala_worker.environments.check"]
    done = subprocess.run(command, input=spec, text=True, capture_output=True, cwd=tmp_path, check=False)
    assert (done.returncode, done.stderr) == (2, "False\n")
    assert "noisy.py neither registers nor defines it" in json.loads(done.stdout)["error"]


class Painting(Count):
    """`Count` that renders its step count, but whose constructor takes no `render_mode`."""

    def render(self):
        return np.full((4, 6, 3), self.steps, np.uint8) if self.render_mode == "rgb_array" else None


class PaintingVector(SyncVectorEnv):
    def __init__(self, num_envs, mode):
        super().__init__([Count] * num_envs, autoreset_mode=mode)

    def render(self):
        return np.full((1, 4, 6, 3), self.envs[0].steps, np.uint8) if self.render_mode == "rgb_array" else None


@pytest.mark.parametrize(
    ("creator", "kwargs"),
    [(Painting, {}), (PaintingVector, {"mode": "NextStep"}), (PaintingVector, {"mode": "SameStep"})],
)
def test_an_environment_without_a_render_mode_parameter_is_recorded(mine, creator, kwargs) -> None:
    mine.Env = creator
    simulator = source = make_rendered_simulator(describe(**kwargs))
    simulator.reset(0)
    step(simulator, 2)
    assert source.frame().tolist() == np.full((4, 6, 3), 2).tolist()
    simulator.close()
