"""GALA-PPO under the launcher: gossip with PPO as the local learner."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
import yaml

if TYPE_CHECKING:
    from conftest import LiveRun

EXAMPLES = Path(__file__).parents[3] / "examples"

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.mark.learning
def test_three_ppo_learners_reach_475_on_the_pole(live_run: Callable[..., LiveRun]) -> None:
    run = live_run(
        yaml.safe_load((EXAMPLES / "cartpole-ppo.yaml").read_text()), "--set", "spec.evaluation.stopAtReturn=475"
    )
    assert run.process.wait(500) == 0, run.log.read_text()
    assert sorted(run.card()["averaged"]) == [0, 1, 2]
    for rank in range(3):
        # Out of about thirty updates if the first evaluation ends the run; fewer for a late starter.
        assert run.records(rank, "train")[-1]["gossip"]["mixes"] > 5
    run.assert_learned(475, kept=150)


@pytest.mark.learning
def test_the_documented_state_dependent_exploration_beats_the_zoo_on_the_mountain_car(
    live_run: Callable[..., LiveRun],
) -> None:
    page = (EXAMPLES.parent / "docs/reference/networks.md").read_text()
    run = live_run(yaml.safe_load(page.partition("# car.yaml\n")[2].partition("```")[0]))
    assert run.process.wait(500) == 0, run.log.read_text()
    assert run.card()["evaluation"]["greedy"]["meanReturn"] > 88.3
    assert not [text for text in run.card()["notices"] if "environment.independent" not in text]  # that one is timed
