"""The comparison of the final model's sampled score with the last training episodes."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from gala.formats.notices import Kind, read_notices
from gala.plan import Address, plan
from gala.spec import parse
from gala_worker.evaluation.final import agreement
from gala_worker.evaluation.final.agreement import check_modes, disagrees
from gala_worker.evaluation.results.result import EvaluationResult
from gala_worker.finalize import finalize
from gala_worker.learner.worker import Worker
from gala_worker.observability.episode_summaries import LastEpisodes
from gala_worker.system.config import WorkerConfig
from ports import free_ports

pytestmark = pytest.mark.usefixtures("one_compute_thread")

ROLLOUT = 10


def fires(training: Any, final: Any, *, final_steps: int = 10, **changes: Any) -> bool:
    """Compare with one learner that has played short episodes at a steady level, unless `changes` say otherwise."""
    learner = LastEpisodes(training, float(np.mean(training)), 100, 10)._replace(**changes)
    result = EvaluationResult(environment_id="e", mode="sampled", returns=tuple(final), episode_steps=(final_steps,))
    return disagrees([learner], result, ROLLOUT)


@pytest.mark.parametrize(
    ("training", "final"),
    [
        pytest.param([10] * 50 + [9] + [10] * 49, [5, 3, 7, 4, 6, 5, 5, 8, 3, 5], id="a model at chance"),
        pytest.param([20] * 100, [1, 19, 4, 12, 7, 20, 16, 9, 14, 6], id="shortened episodes"),
        pytest.param([1, 1, 1, 1, 0] * 20, [0] * 10, id="no more successes"),
        pytest.param([-200, -210] * 50, [-150] * 10, id="an easier task"),
    ],
)
def test_a_score_outside_the_spread_is_reported(training, final) -> None:
    assert fires(training, final)


@pytest.mark.parametrize(
    ("training", "final", "changes"),
    [
        pytest.param([500] * 100, [495] * 10, {}, id="no spread"),
        pytest.param([0, 20] * 50, [4] * 1000, {}, id="within the spread"),
        pytest.param([10] * 100, [0], {}, id="one final episode"),
        pytest.param([10] * 3, [0] * 10, {}, id="three training episodes"),
        pytest.param([10] * 100, [0] * 10, {"per_simulator": 1}, id="only the short episodes have ended"),
        pytest.param([10] * 100, [20] * 10, {"earlier_return": 6}, id="improving from window to window"),
        pytest.param([10] * 80 + [16] * 20, [24] * 10, {}, id="improving within the window"),
        pytest.param([10] * 80 + [4] * 20, [0] * 10, {}, id="a fall that the training shows"),
        pytest.param([10] * 100, [20] * 10, {"per_simulator": 4, "mean_steps": 90}, id="few episodes"),
        pytest.param([10] * 100, [20] * 10, {"per_simulator": 10}, id="few updates"),
        pytest.param([10] * 100, [500] * 10, {"final_steps": 500}, id="long episodes are still under way"),
        pytest.param(([4200] * 9 + [800]) * 10, [800] * 10, {"mean_steps": 700}, id="a policy that swings"),
        pytest.param([10] * 100, [float("nan")] * 10, {}, id="no score"),
    ],
)
def test_a_difference_that_a_healthy_run_can_have_is_not(training, final, changes) -> None:
    assert not fires(training, final, **changes)


@pytest.mark.parametrize(
    "draw",
    [
        lambda rng, num: rng.normal(size=num),
        lambda rng, num: (rng.random(num) < 0.02) * 1.0,
        lambda rng, num: rng.lognormal(0, 2, num),
    ],
)
def test_samples_of_one_distribution_agree(draw: Callable[..., Any]) -> None:
    rng = np.random.default_rng(0)
    assert not any(fires(draw(rng, num), draw(rng, 10)) for num in (10, 100) for _ in range(200))


@pytest.mark.parametrize(
    ("first", "second", "expected"), [((4, 0), (0, 4), 1 / 70), ((3, 1), (1, 3), 17 / 70), ((0, 4), (3, 97), 1)]
)
def test_the_exact_test_is_fishers(first, second, expected) -> None:
    flags = [np.repeat([True, False], counts) for counts in (first, second)]
    assert agreement._test_exactly(*flags) == pytest.approx(expected)


def train_and_finalize(folder: Path, kwargs: dict[str, Any], **fields: Any) -> dict[str, str]:
    """Run one learner on `Wages` in this process, and return the card's notices by kind."""
    spec = {
        "environment": {"id": "drifting_task:Wages", "simulators": 4, "kwargs": kwargs},
        "learners": 1,
        "totalSteps": 600,
        "worker": {"gpus": 0},
        **fields,
    }
    run = parse({"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": "t"}, "spec": spec})
    gossip, http = (f"127.0.0.1:{port}" for port in free_ports(2))
    (folder / "plan.json").write_text(plan(run, uid="u", address=lambda _: Address(gossip=gossip, http=http)).to_json())
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(torch, "set_num_threads", lambda threads: None)
        config = WorkerConfig(rank=0, plan_file=folder / "plan.json", output_dir=folder, threads=1, incarnation=1)
        assert Worker(config).run()
        card = finalize(folder)
    assert card["evaluation"]["sampled"]["meanReturn"] == 2
    assert json.loads((folder / "final" / "card.json").read_text()) == card
    return dict(read_notices(card))


def callback(name: str) -> dict[str, Any]:
    return {"callbacks": [{"id": f"drifting_task:{name}"}]}


@pytest.mark.slow
@pytest.mark.parametrize("fields", [{}, callback("Reader"), {"evaluation": {"kwargs": {"raise_after": 12}}}])
def test_a_run_reports_that_its_simulators_have_drifted_from_the_evaluations(tmp_path, fields) -> None:
    message = train_and_finalize(tmp_path, {"raise_after": 12}, **fields)[Kind.SCORE_DIFFERS]
    assert all(part in message for part in ("2 ± 0 over 10", "6 ± 0", "environment keeps state"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kwargs", "fields"),
    [({}, {}), ({}, callback("Promoter")), ({"wage": 3}, {"evaluation": {"kwargs": {"wage": 1}}})],
)
def test_a_run_that_agrees_or_has_another_task_on_purpose_has_no_notice(tmp_path, kwargs, fields) -> None:
    assert Kind.SCORE_DIFFERS not in train_and_finalize(tmp_path, kwargs, **fields)


@pytest.mark.parametrize(
    ("greedy", "sampled", "is_told"),
    [
        ([1] + [0] * 9, [0.85] * 10, True),
        ([20, 18, -2, 17, 2], [18, 17, 19, 20, 16], True),
        ([500] * 10, [300] * 10, False),
        ([90] * 10, [100] * 10, False),
        ([0, 0, 0, 1, 1], [0, 0, 1, 1, 1], False),
        ([0], [1], False),
    ],
)
def test_a_much_better_sampled_score_is_told_with_the_way_to_play_it(greedy, sampled, is_told):
    results = (
        EvaluationResult(environment_id="e", mode=mode, returns=tuple(returns), episode_steps=(1,) * len(returns))
        for mode, returns in (("greedy", greedy), ("sampled", sampled))
    )
    assert ["deterministic=False" in notice.message for notice in check_modes(*results)] == [True] * is_told
