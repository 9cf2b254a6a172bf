"""A run says so if its evaluations take more steps than its training."""

from pathlib import Path

import pytest

from ended_run import Run
from gala.plan import plan
from gala.spec import parse
from gala_worker import finalize
from gala_worker.system.notices import Channel

KIND = "EvaluationCostsMoreThanTraining"


@pytest.fixture(autouse=True)
def notices(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "support/environments")
    with Channel() as channel:
        yield channel.pending


def describe(steps, environment, **evaluation):
    spec = {"environment": {"id": "compared_tasks:Endless", "simulators": 4} | environment}
    spec |= {"learners": 1, "totalSteps": steps, "evaluation": evaluation}
    return plan(parse({"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": "t"}, "spec": spec}))


@pytest.mark.slow
@pytest.mark.usefixtures("one_compute_thread")
def test_the_final_evaluation_says_so_once_it_sees_long_episodes(tmp_path, monkeypatch):
    monkeypatch.setattr(finalize, "PROGRESS_SECONDS", 0.0)
    Run(tmp_path, describe(100, {}, episodes=2, kwargs={"length": 60})).export(0, global_steps=100)
    lines = []
    card = finalize.finalize(tmp_path, progress=lines.append)
    first = next(line["words"] for line in lines if "spec.evaluation.episodes" in line.get("words", ""))
    assert first.startswith("final model, greedy")
    assert (card["noticeKinds"], "took 240 steps" in card["notices"][0]) == ([KIND], True)
