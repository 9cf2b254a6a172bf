"""Atari ids and the rules that they stand for."""

from __future__ import annotations

import numpy as np
import pytest

from gala.errors import SimulatorError
from gala.spec import Environment
from gala_worker.environments import make_simulators
from gala_worker.environments.atari import simulators as atari
from gala_worker.environments.rendering import make_rendered_simulator


@pytest.mark.parametrize(
    ("environment_id", "expected"),
    [
        ("ALE/Pnog-v5", "did you mean ALE/Pong-v5"),
        ("ALE/space_invaders-v5", "did you mean ALE/SpaceInvaders-v5"),
        ("ALE/Combat-v5", "there is no Atari game ALE/Combat-v5"),
        ("ALE/Xyzzyx-v5", "one of Adventure, "),
    ],
)
def test_an_unknown_game_is_refused_with_the_id_to_use(environment_id: str, expected: str) -> None:
    with pytest.raises(SimulatorError) as caught:
        make_simulators(Environment.model_validate({"id": environment_id}), 1)
    assert str(caught.value).startswith("spec.environment.id: ")
    assert environment_id in str(caught.value)
    assert expected in str(caught.value)


@pytest.mark.parametrize(
    ("environment_id", "preset", "sticky", "skip"),
    [
        ("ALE/Pong", "paper", 0.0, 4),
        ("PongNoFrameskip-v4", "modern", 0.0, 4),
        ("PongNoFrameskip-v0", "paper", 0.25, 4),
        ("ale_py:Pong-v4", "paper", 0.0, (2, 5)),
        ("Pong-ram-v0", "paper", 0.25, (2, 5)),
        ("Pong", "paper", 0.0, (2, 5)),
        ("PongDeterministic-v4", "paper", 0.0, 4),
        ("SpaceInvadersDeterministic-v4", "paper", 0.0, 3),
    ],
)
def test_an_id_fixes_the_rules_of_its_name(environment_id: str, preset: str, sticky: float, skip: object) -> None:
    options = atari.resolve_options(Environment.model_validate({"id": environment_id, "preset": preset}))
    assert (options["repeat_action_probability"], options.get("frameskip", 4)) == (sticky, skip)
    assert not options["full_action_space"]


def play(environment_id: str, steps: int = 40, **kwargs: object) -> np.ndarray:
    """Return the observations [T, ...] of a fixed sequence of actions."""
    simulators = make_simulators(Environment.model_validate({"id": environment_id, "kwargs": kwargs}), 1)
    seen = [simulators.reset(1), *(simulators.step(np.array([2 + t // 8 % 2])).observations for t in range(steps))]
    assert seen[-1][0] in simulators.observation_space
    simulators.close()
    return np.concatenate(seen)


@pytest.mark.slow
def test_the_emulator_in_python_shows_what_the_native_one_shows() -> None:
    native, in_python = play("PongNoFrameskip-v4", noop_max=0), play("ALE/Pong-v5", noop_max=0, difficulty=0)
    assert np.abs(native.astype(int) - in_python).max() <= 1


@pytest.mark.slow
def test_ram_is_a_vector_and_the_difficulty_changes_the_game() -> None:
    easy, hard = play("ALE/Pong-ram-v5"), play("ALE/Pong-v5", obs_type="ram", difficulty=3)
    assert easy.shape == hard.shape == (41, 128)
    assert (easy != hard).any()


@pytest.mark.slow
def test_colour_frames_are_stacked_as_channels() -> None:
    assert play("ALE/Pong-v5", 1, grayscale=False).shape == (2, 12, 84, 84)


@pytest.mark.slow
def test_a_random_frame_skip_is_recorded_and_reaches_the_time_limit() -> None:
    kwargs = {"max_num_frames_per_episode": 120, "noop_max": 0}
    simulator = source = make_rendered_simulator(Environment.model_validate({"id": "Pong-ram-v4", "kwargs": kwargs}))
    simulator.reset(0)
    transitions = [simulator.step(np.zeros(1, np.int64)) for _ in range(61)]
    (episode,) = simulator.pop_episodes()
    assert 30 < episode.steps < 60
    assert transitions[episode.steps - 1].truncated[0]
    assert transitions[episode.steps].starts[0]
    assert (source.frame().shape, source.frames_per_second) == ((210, 160, 3), 20.0)
    simulator.close()


@pytest.mark.slow
def test_with_wrappers_a_game_is_created_without_preprocessing() -> None:
    environment = Environment.model_validate({"id": "PongNoFrameskip-v4", "wrappers": [{"id": "GrayscaleObservation"}]})
    simulators = make_simulators(environment, 1)
    assert simulators.reset(0).shape == (1, 1, 210, 160)
    simulators.close()
