"""Atari: lives, ends and time limits in the same step, with scripted emulators."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import numpy as np
import pytest
from ale_py.vector_env import AtariVectorEnv

from gala.spec import Environment
from gala_worker.environments import Transition, make_simulators

pytestmark = pytest.mark.slow


@pytest.fixture
def scripted(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., list[Transition]]]:
    """Return a function that plays a script of (lives, terminated, truncated), each with one entry per simulator."""

    made = ExitStack()

    def scripted(*script: Any, game: str = "Breakout") -> list[Transition]:
        num = len(np.atleast_2d(script[0]))
        simulators = make_simulators(Environment(id=f"ALE/{game}-v5"), num, threads=1)
        made.callback(simulators.close)
        simulators.reset(0)
        answers = iter(script)

        def step(self: AtariVectorEnv, actions: np.ndarray) -> tuple[Any, ...]:
            lives, terminated, truncated = np.atleast_2d(next(answers)).astype(np.int32).T.copy()
            frames, rewards = np.zeros((num, 4, 84, 84), np.uint8), np.zeros(num, np.int32)
            return frames, rewards, terminated.astype(np.bool_), truncated.astype(np.bool_), {"lives": lives}

        monkeypatch.setattr(AtariVectorEnv, "step", step)
        return [simulators.step(np.zeros(num, np.int64)) for _ in script]

    with made:
        yield scripted


def test_lives_left_at_a_time_limit_are_not_lost_in_the_next_episode(scripted: Callable[..., list[Transition]]) -> None:
    transitions = scripted((6, False, False), (6, False, True), (5, False, False), (4, False, False))
    assert [transition.terminated[0] for transition in transitions] == [False, False, False, True]
    assert [transition.truncated[0] for transition in transitions] == [False, True, False, False]


@pytest.mark.parametrize(("game", "valid"), [("Breakout", [False, False]), ("MsPacman", [False, True])])
def test_an_end_and_a_lost_life_in_one_step_do_not_hide_each_other(
    scripted: Callable[..., list[Transition]], game: str, valid: list[bool]
) -> None:
    lives = [(5, False, False), (5, False, False)]
    _, end, after = scripted(lives, [(5, True, False), (4, False, False)], [lives[0], (3, False, False)], game=game)
    assert end.terminated.all()
    assert list(after.terminated) == [False, True]
    assert list(after.valid) == valid  # only Breakout waits for FIRE
    assert after.starts.all()


def test_a_bonus_life_is_no_lost_life(scripted: Callable[..., list[Transition]]) -> None:
    assert not any(transition.terminated.any() for transition in scripted((5, False, False), (6, False, False)))


@pytest.mark.parametrize("last", [(0, True, True), (4, False, True)])
def test_an_end_in_the_last_step_before_the_time_limit_is_an_end(
    scripted: Callable[..., list[Transition]], last: tuple[int, bool, bool]
) -> None:
    transition = scripted((5, False, False), last)[-1]
    assert transition.terminated.all()
    assert not transition.truncated.any()
