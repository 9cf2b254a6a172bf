"""GALA-MB on a GPU: it trains, its gradients are the CPU's, and the host waits only at the start of a round."""

import tempfile
from pathlib import Path
from unittest import mock

import pytest
import torch

import fake_cuda
import sac_cases
from gala.report.read import read_run
from gala.spec import Policy
from gala_worker.algorithms.model_based.rule import ModelBasedRule
from gala_worker.gpu_check import model_checks
from gala_worker.model import make_policy
from gala_worker.system.hardware.device import choose_device, configure_torch
from gpu_process import on_fake_gpu, on_gpu
from network_cases import events

pytestmark = [pytest.mark.slow, pytest.mark.gpu, pytest.mark.usefixtures("gpu_processes")]
OVEN = {"id": "controlled_plants:Oven", "controller": {"id": "controlled_plants:proportional", "correction": True}}
LIMITED = {
    "environment": OVEN | {"id": "corrected_run:MeteredOven", "simulators": 16},
    "evaluation": {"everySteps": None, "episodes": 2, "limits": [{"key": "power", "atMost": 1300}]},
}


@pytest.mark.parametrize(
    "fields", [{}, {"environment": OVEN | {"simulators": 16}}, LIMITED], ids=["alone", "correcting", "limited"]
)
@on_fake_gpu
def test_a_learner_trains_and_resumes_and_waits_only_when_a_round_begins(fields):
    step, waits = ModelBasedRule.step, []

    def count_waits(*arguments):
        before = fake_cuda.count_host_waits()
        norms = step(*arguments)
        waits.append(fake_cuda.count_host_waits() > before)
        return norms

    fields = fields | {"algorithm": "GALA-MB", "worker": {"gpus": 1, "cudaGraphs": True}}
    fields["hyperparameters"] = {"gradientStepsPerStep": 0.0625, "rolloutLength": 1}
    with tempfile.TemporaryDirectory() as name, mock.patch.object(ModelBasedRule, "step", count_waits):
        for steps in (sac_cases.STEPS, sac_cases.STEPS + 16):
            sac_cases.train(Path(name), totalSteps=steps, **fields)
        last, (resumed,) = read_run(Path(name)).learners[0].last, events(Path(name), "resumed")
    assert (resumed["device"], last["gradientSteps"], last["skippedUpdates"]) == ("cuda:0", 3, 0)
    assert waits == [True, False, True]


def measure_difference():
    made = make_policy(sac_cases.VECTOR, sac_cases.ACTIONS["box"], Policy(), seed=1, algorithm="GALA-MB")
    generator = torch.Generator().manual_seed(1)
    for each in made.parameters():  # the outputs of an untrained model depend on none of its layers
        each.data += 0.02 * torch.randn(each.shape, generator=generator)
    observations = torch.randn(model_checks.COMPARED_STEPS, 4, 3, generator=generator)
    configure_torch(device := choose_device(0, 1))
    return model_checks.measure_difference(made, observations, device, torch.float32)


@on_gpu
def test_the_gradients_are_those_of_the_cpu():
    assert measure_difference() < 0.05


@on_fake_gpu
def test_the_gpu_check_finds_a_wrong_kernel():
    dispatch, faults = fake_cuda._DispatchMode.__torch_dispatch__, []

    def dispatch_wrongly(self, func, types, args=(), kwargs=None):
        result = dispatch(self, func, types, args, kwargs)
        if func.overloadpacket is torch.ops.aten.bmm and fake_cuda._on_gpu(args[0]):
            faults.append(result.neg_())
        return result

    with mock.patch.object(fake_cuda._DispatchMode, "__torch_dispatch__", dispatch_wrongly):
        assert measure_difference() > 0.5
    assert faults
