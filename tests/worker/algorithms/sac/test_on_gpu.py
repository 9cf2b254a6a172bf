"""GALA-SAC on a GPU: it trains, its gradient is the CPU's, and a gradient step does not make the host wait."""

import tempfile
from pathlib import Path
from unittest import mock

import pytest
import torch

import fake_cuda
import sac_cases
from gala.report.read import read_run
from gala.spec import Policy
from gala_worker.algorithms.sac.step import SAC
from gala_worker.gpu_check import model_checks
from gala_worker.model import make_policy
from gpu_process import on_fake_gpu, on_gpu
from network_cases import events

pytestmark = [pytest.mark.slow, pytest.mark.gpu, pytest.mark.usefixtures("gpu_processes")]


@pytest.mark.parametrize(
    ("observations", "policy"),
    [
        ("vector", {}),
        ("packed", {"critic": {"ignored": ["camera"]}}),
        ("dict", {"encoders": [{"id": "encoder_cases:Doubler", "key": "speed"}], "headSizes": [8]}),
    ],
)
@on_fake_gpu
def test_a_learner_trains_and_resumes_and_its_gradient_steps_do_not_wait(observations, policy):
    step, waits = SAC.step, []

    def count_waits(*arguments):
        before = fake_cuda.count_host_waits()
        norm = step(*arguments)
        waits.append(fake_cuda.count_host_waits() - before)
        return norm

    with tempfile.TemporaryDirectory() as name, mock.patch.object(SAC, "step", count_waits):
        for steps in (sac_cases.STEPS, sac_cases.STEPS + 16):
            sac_cases.train(
                Path(name), observations, policy=policy, worker={"gpus": 1, "cudaGraphs": True}, totalSteps=steps
            )
        last, (resumed,) = read_run(Path(name)).learners[0].last, events(Path(name), "resumed")
    assert (resumed["device"], last["bufferSteps"], last["skippedUpdates"]) == ("cuda:0", steps, 0)
    assert [each > 0 for each in waits] == [False, False, True, True, False, False]  # a capture, and its check


def measure_difference(**policy):
    made = make_policy(sac_cases.VECTOR, sac_cases.ACTIONS["box"], Policy(**policy), seed=1, algorithm="GALA-SAC")
    observations = torch.randn(4, 8, 3, generator=torch.Generator().manual_seed(1))
    return model_checks.measure_difference(made, observations, torch.device("cuda"), torch.float32)


@pytest.mark.parametrize("activation", ["tanh", "elu"])  # the hand-written backward pass, and autograd's
@on_gpu
def test_the_gradient_is_that_of_the_cpu(activation):
    assert measure_difference(activation=activation) < 0.05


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
