"""Custom trainers on a CUDA device."""

from dataclasses import replace
from pathlib import Path

import pytest
import torch

from doubles.fleet import small_plan
from gala.spec import Trainer
from gala_worker.training import custom
from gpu_process import on_gpu

pytestmark = [pytest.mark.slow, pytest.mark.gpu, pytest.mark.usefixtures("gpu_processes")]


@pytest.mark.parametrize(("device", "expected"), [("cuda", 1), ("cpu", 2)])
@on_gpu
def test_a_large_trainer_on_a_gpu_gets_one_torch_thread(device: str, expected: int) -> None:
    plan = small_plan(learners=1)
    spec = plan.spec.model_copy(update={"trainer": Trainer(id="examples.spirals:Spirals")})
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(Path(__file__).parents[3])
        patch.setattr(custom, "LARGE_MODEL_PARAMETERS", 1)
        trained = custom.CustomAgent(replace(plan, spec=spec), plan.learner(0), device=torch.device(device), threads=2)
    assert (trained.flat.vector.device.type, trained.threads) == (device, expected)
