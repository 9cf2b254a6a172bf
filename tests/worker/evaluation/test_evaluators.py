"""The device that a standalone evaluator chooses."""

import pytest
import torch

from doubles.fleet import small_plan
from gala.spec import Environment
from gala_worker.evaluation.evaluators import make_standalone_evaluator


@pytest.mark.usefixtures("one_compute_thread")
def test_the_final_evaluation_of_a_policy_does_not_initialise_the_cuda_driver(monkeypatch: pytest.MonkeyPatch) -> None:
    spec = small_plan(learners=1).spec.model_copy(update={"environment": Environment(id="CartPole-v1")})
    assert spec.worker.gpus == 1
    monkeypatch.setattr(torch.cuda, "is_available", lambda: pytest.fail("forking simulators is unsafe after this call"))
    make_standalone_evaluator(spec, 1).close()


@pytest.mark.usefixtures("one_compute_thread")
@pytest.mark.parametrize(("index", "expected"), [(0, ["made"]), (3, ["cuda:3", "made"])])
def test_a_scene_is_made_with_the_learners_gpu_as_the_current_device(monkeypatch, index, expected):
    spec = small_plan(learners=1).spec.model_copy(update={"environment": Environment(id="CartPole-v1")})
    calls = []
    monkeypatch.setattr("gala_worker.evaluation.evaluators.configure_torch", lambda device: calls.append(str(device)))
    monkeypatch.setattr("gala_worker.evaluation.evaluators.Player", lambda *_, **__: calls.append("made"))
    make_standalone_evaluator(spec, 1, device=torch.device("cuda", index))
    assert calls == expected
