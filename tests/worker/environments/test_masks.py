"""Action masks and episode infos, from the environment to the policy's rows and to `Episode`."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace
from typing import Any

import gymnasium
import numpy as np
import pytest
import torch
from gymnasium import spaces

from collectors import build_collector
from ended_run import make_plan
from gala.errors import SimulatorError
from gala.spec import Environment, Policy
from gala_worker.environments import Episode, make_simulators
from gala_worker.environments.spaces.adapters import SpaceAdapter
from gala_worker.environments.spaces.masks import sample_legal_actions
from gala_worker.environments.spaces.packing import MaskedSpace
from gala_worker.environments.vector import EPISODES_BEFORE_WARNING
from gala_worker.model import make_policy
from gala_worker.training.agent import Agent
from masked_environments import FORMS, SEATS, FarWall, NativeSeats, ScriptedInfos, Seats
from toy_environments import Make, step

CPU = torch.device("cpu")


@pytest.fixture(autouse=True)
def register(registered_environments: None, one_compute_thread: None) -> None:
    gymnasium.register("GalaSeats-v0", entry_point=Seats, vector_entry_point=NativeSeats)
    gymnasium.register("GalaScripted-v0", entry_point=ScriptedInfos)


def masks(*rows: Any) -> list[dict[str, Any]]:
    return [{} if row is None else {"action_mask": row} for row in rows]


@pytest.mark.parametrize("mode", ["sync", "async", "vector_entry_point"])
@pytest.mark.parametrize("pairs", [False, True])
@pytest.mark.parametrize("form", FORMS)
def test_a_new_policy_takes_only_legal_actions(make: Make, form: str, pairs: bool, mode: str) -> None:
    simulators = make("GalaSeats-v0", form=form, pairs=pairs, vectorization_mode=mode)
    space = simulators.observation_space
    assert isinstance(space, MaskedSpace)
    assert (space.inner.shape, space.mask_size) == ((1,), SEATS + 3 * pairs)  # the mask entry is no observation
    policy = make_policy(space, simulators.action_space, Policy(), seed=0)
    options = {"rollout_length": 4 * SEATS, "clip_rewards": False, "compute_type": torch.float32}
    collector = build_collector(simulators, policy, seed=3, **options)
    collector.collect()
    assert collector.stepper.simulators.pop_episodes() == [Episode(SEATS - 1.0, SEATS - 1)] * 8


def test_the_rows_hold_the_observation_and_the_mask(make: Make) -> None:
    simulators = make("GalaScripted-v0", num=1, infos=masks([1, 0], [False, True], [0, 0]))
    assert simulators.reset(0).tolist() == [[0, 1, 0]]
    assert step(simulators).observations.tolist() == [[0, 0, 1]]


def test_an_illegal_action_does_not_reach_the_environment(make: Make) -> None:
    simulators = make("GalaScripted-v0", infos=masks([0, 1], [1, 1]))
    simulators.reset(0)
    with pytest.raises(ValueError, match="simulator 1 forbids the action 0"):
        simulators.step(np.array([1, 0]))
    assert simulators.step(np.array([1, 1])).terminated.all()


@pytest.mark.parametrize("truncates", [False, True])
@pytest.mark.parametrize("last", [[0, 0], None, [1, 1, 1]])
def test_the_last_mask_of_an_episode_may_be_anything(make: Make, last: Any, truncates: bool) -> None:
    simulators = make("GalaScripted-v0", num=1, infos=masks([1, 0], last), truncates=truncates)
    simulators.reset(0)
    assert step(simulators).observations.tolist() == [[0, 1, 1]]
    assert step(simulators).observations.tolist() == [[0, 1, 0]]


@pytest.mark.parametrize(
    ("infos", "nvec", "expected"),
    [
        (masks([1, 0], [0, 0], [1, 1]), None, "allows no action, although .* end the episode"),
        (masks([0, 0], [1, 1]), None, "allows no action"),
        (masks([1, 0, 0, 0, 0], [1] * 5), [2, 3], r"allows no action for choice 1 of MultiDiscrete\(\[2 3\]\)"),
        (masks([1, 0], None, [1, 1]), None, "only sometimes: it was missing from a later call; return it from every"),
        (masks(None, [1, 0], [1, 1]), None, r"only sometimes: it was missing from the first reset\(\)"),
        (masks([1, 0], [1, 0, 1], [1, 1]), None, r"mask.*3"),
    ],
)
def test_an_unusable_mask_is_an_error(make: Make, infos: list[Any], nvec: Any, expected: str) -> None:
    simulators = make("GalaScripted-v0", infos=infos, nvec=nvec)
    with pytest.raises(SimulatorError, match=expected):  # noqa: PT012 - either call may find it
        simulators.reset(0)
        step(simulators)


def test_a_mask_entry_must_fit_the_actions() -> None:
    space = spaces.Dict(x=spaces.Discrete(2), action_mask=spaces.MultiBinary(3))
    with pytest.raises(SimulatorError, match=r"must have shape \[4\] .*Discrete\(4\), got .*MultiBinary\(3\)"):
        SpaceAdapter(space, spaces.Discrete(4))
    adapter = SpaceAdapter(space, spaces.Box(-1, 1, (3,)))
    assert (adapter.masked, adapter.observation_space.shape) == (False, (5,))


def test_a_mask_entry_may_have_one_part_per_choice_and_is_combined_with_other_masks() -> None:
    parts = spaces.Tuple([spaces.MultiBinary(2), spaces.Box(0, 1, (3,))])
    adapter = SpaceAdapter(spaces.Dict(x=spaces.Box(0, 9), action_mask=parts), spaces.MultiDiscrete([2, 3]))
    observation = {"x": [7], "action_mask": ([1, 1], [0.0, 1.0, 1.0])}
    assert adapter.convert_input(observation)[0].tolist() == [[7, 1, 1, 0, 1, 1]]
    assert adapter.convert_input(observation, ([0, 1], [1, 1, 0]))[0].tolist() == [[7, 0, 1, 0, 1, 0]]


@pytest.mark.parametrize(("form", "size"), [("method", 1), ("info", 1), ("entry", 1 + SEATS)])
def test_conventions_1_ignore_masks(form: str, size: int) -> None:
    environment = Environment(id="GalaSeats-v0", kwargs={"form": form}).with_conventions(1)
    with closing(make_simulators(environment, 2)) as simulators:
        assert not isinstance(simulators.observation_space, MaskedSpace)
        assert simulators.reset(0).shape == (2, size)


def test_random_play_for_image_statistics_is_legal() -> None:
    plan = make_plan()
    environment = Environment(id="GalaSeats-v0", simulators=1, kwargs={"form": "info", "camera": True})
    spec = plan.spec.model_copy(update={"environment": environment, "policy": Policy(normalize_images=True)})
    with closing(Agent(replace(plan, spec=spec), plan.learner(0), device=CPU, threads=1)) as agent:
        before = agent.flat.vector.clone()
        agent.calibrate(lambda: None)
        assert not torch.equal(agent.flat.vector, before)
        assert agent.network.name == "nature-32"


def test_random_legal_actions_cover_all_legal_ones() -> None:
    legal = np.tile(np.array([1, 0, 1, 0, 1], np.bool_), (100, 1))
    actions = sample_legal_actions(legal, spaces.MultiDiscrete([3, 2]), np.random.default_rng(0))
    assert set(map(tuple, actions.tolist())) == {(0, 1), (2, 1)}


@pytest.fixture
def play() -> Any:
    """Return a function that plays scripted episodes with the info keys `distance` and `fuel`."""

    def play(infos: list[dict[str, Any]], mode: str = "sync", episodes: int = 1) -> list[Episode]:
        kwargs = {"infos": infos, "vectorization_mode": mode}
        environment = Environment(id="GalaScripted-v0", kwargs=kwargs, info_keys=("distance", "fuel"))
        with closing(make_simulators(environment, 1)) as simulators:
            simulators.reset(0)
            step(simulators, episodes * len(infos))
            return simulators.pop_episodes()

    return play


@pytest.mark.parametrize("mode", ["sync", "async"])
def test_an_episode_holds_success_and_the_named_numbers_of_its_last_step(play: Any, mode: str) -> None:
    infos = [{}, {"is_success": True, "distance": 9, "fuel": 5}, {"is_success": False, "distance": 2.5, "other": 1}]
    assert play(infos, mode) == [Episode(0.0, 2, success=False, info={"distance": 2.5})]
    assert play([{}, {"is_success": 1.0, "fuel": 0}], mode) == [Episode(0.0, 1, success=True, info={"fuel": 0.0})]


def test_an_info_key_that_never_appears_is_reported_once(play: Any, caplog: pytest.LogCaptureFixture) -> None:
    episodes = play([{}, {"distance": 1}], episodes=EPISODES_BEFORE_WARNING + 2)
    assert episodes[0].success is None
    (message,) = [line for line in caplog.messages if "infoKeys" in line]
    assert "fuel" in message
    assert "distance" not in message


def test_the_statistics_of_float_images_leave_terminal_observations_out() -> None:
    gymnasium.register("GalaFarWall-v0", entry_point=FarWall)
    plan = make_plan()
    spec = plan.spec.model_copy(update={"environment": Environment(id="GalaFarWall-v0", simulators=1)})
    with closing(Agent(replace(plan, spec=spec), plan.learner(0), device=CPU, threads=1)) as agent:
        agent.calibrate(lambda: None)
        statistics = agent._acting.policy.trunk.normalisation
    assert statistics.mean.item() == pytest.approx(1000.5, abs=0.01)
    assert statistics.deviation.item() == pytest.approx(12**-0.5, abs=0.01)
