"""How an episode of any task is chosen, played and judged."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, SupportsFloat

import gymnasium as gym

Env = gym.Env[Any, Any]
Step = tuple[Any, SupportsFloat, bool, bool, dict[str, Any]]
Predict = Callable[[Any, Any], tuple[Any, Any]]
"""Maps an observation and a state, which is None at the start of an episode, to the action and the next state."""
FIRST_TRAINING_SCENARIO: Final = 1_000_000
"""A scenario is the seed of a reset. Those below this one are reserved for scores."""
SUCCESS: Final = "is_success"


def has_failed(step: Step) -> bool:
    """Return whether a step is a failure: a termination whose info does not say `SUCCESS`."""
    return bool(step[2] and not step[4].get(SUCCESS))


def play(env: Env, predict: Predict, episodes: int) -> list[float]:
    """Return the returns of the scenarios 0 to `episodes` - 1."""
    return [round(play_episode(env, predict, scenario), 4) for scenario in range(episodes)]


def play_episode(env: Env, predict: Predict, scenario: int) -> float:
    """Return the return of a scenario."""
    observation, state, total = env.reset(seed=scenario)[0], None, 0.0
    while True:
        action, state = predict(observation, state)
        observation, reward, terminated, truncated, _ = env.step(action)
        total += float(reward)
        if terminated or truncated:
            return total
