"""A score whose episodes have missed the training's rare losses gets a lower end that covers the truth."""

import json

import gymnasium
import numpy as np
import pytest

import gala
from gala.run_folder.summaries import format_evaluation
from gala.spec import RunSpec
from gala_worker.environments import Episode
from gala_worker.evaluation.final.verdict import bound_score
from gala_worker.observability import mishaps


def summarise(returns):
    tally = mishaps.Mishaps(RunSpec.model_validate({"environment": {"id": "a:B"}}), {})
    tally.add([Episode(each, 20) for each in returns], 0.9)
    return mishaps.add_up([tally.to_json()]) | {
        mishaps.QUARTILES: np.quantile(returns[-100:], [0.25, 0.5, 0.75]).tolist()
    }


@pytest.mark.parametrize(("episodes", "skips"), [(10, 20), (20, 20), (50, 7), (100, 20), (200, 2)])
def test_the_bound_covers_a_gamble_with_odds_of_one_in_a_thousand(episodes, skips):
    rng, misses, bounded = np.random.default_rng(0), 0, 0
    for _ in range(100):
        training, final = ((skips - 3000.0 * rng.binomial(skips, 0.001, size)).tolist() for size in (1500, episodes))
        found = bound_score(summarise(training), final).get("leastMeanReturn")
        low = np.mean(final) - 2 * np.std(final) / episodes**0.5 if found is None else found
        misses, bounded = misses + (low > -2 * skips), bounded + (found is not None)
    assert bounded >= 8
    assert misses <= 16


@pytest.mark.parametrize(
    ("training", "final"),
    [
        ([20.0] * 1500, [20.0] * 10),
        ([-3000.0] * 5 + [20.0] * 1500, [-3000.0] + [20.0] * 99),
        ([100.0] * 5 + [500.0] * 1500, [500.0] * 100),
        (np.random.default_rng(0).normal(0, 50, 1500).tolist(), [3.0] * 10),
    ],
)
def test_there_is_none_without_losses_or_if_they_are_met_or_small(training, final):
    assert bound_score(summarise(training), final) == {}


@pytest.mark.parametrize(
    ("first", "second", "is_bounded"),
    [
        ([10.0] * 20 + [-50_000.0] + [10.0] * 9, [10.0] * 30, True),
        (([10.0] * 99 + [-50_000.0]) * 9, [10.0] * 900, False),
        ([-5000.0] * 40, [10.0] * 40, False),
    ],
    ids=["one early loss", "a risk that the policy has given up", "an earlier policy"],
)
def test_a_loss_of_the_first_half_counts_unless_the_second_shows_it_to_be_past(first, second, is_bounded):
    tally = mishaps.Mishaps(RunSpec.model_validate({"environment": {"id": "a:B"}}), {})
    for progress, returns in ((0.3, first), (0.9, second)):
        for each in returns:
            tally.add([Episode(each, 20)], progress)
    assert (
        bool(bound_score(mishaps.add_up([tally.to_json()]) | {mishaps.QUARTILES: [10.0] * 3}, [10.0] * 10))
        == is_bounded
    )


def test_the_lower_returns_of_a_task_before_its_edit_are_no_losses():
    record, spec = {}, RunSpec.model_validate({"environment": {"id": "a:B"}})
    for returns in ([1.0] * 30, [9.0] * 300):
        tally = mishaps.Mishaps(spec, record)
        tally.add([Episode(each, 20) for each in returns], 0.9)
        record = tally.to_json()
    assert bound_score(mishaps.add_up([record]) | {mishaps.QUARTILES: [9.0] * 3}, [9.0] * 5) == {}


@pytest.mark.processes
@pytest.mark.learning
def test_a_real_run_says_so(tmp_path):
    class Press(gymnasium.Env):
        """Every step earns 1, and costs 3,000 once in 1,000 times. An episode is worth -40."""

        observation_space, action_space = gymnasium.spaces.Box(0, 1, (1,)), gymnasium.spaces.Discrete(2)

        def reset(self, *, seed=None, options=None):
            super().reset(seed=seed)
            self.parts = 0
            return np.float32([0]), {}

        def step(self, action):
            self.parts += 1
            pay = 1.0 - 3000 * (self.np_random.random() < 0.001)
            return np.float32([self.parts / 20]), pay, self.parts == 20, False, {}

    run = gala.train(environment=Press, total_steps=12_000, evaluation={"episodes": 5}, output=tmp_path, progress=False)
    score = json.loads((run.path / "final/card.json").read_text())["evaluation"]["greedy"]
    assert score["leastMeanReturn"] < -40 < score["meanReturn"] == 20
    for text in (format_evaluation(score), (run.path / "report.html").read_text()):
        assert "may be as low as -1,332" in text
