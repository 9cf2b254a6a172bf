"""The fake GPU rejects what CUDA rejects and allows what CUDA allows."""

import os
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch

from gpu_process import on_fake_gpu

pytestmark = pytest.mark.usefixtures("gpu_processes")


def ones(*shape):
    return torch.ones(*shape, device="cuda")


def change_pinned_memory_during_upload():
    pinned = torch.zeros(4, pin_memory=True)
    uploaded = pinned.to("cuda", non_blocking=True)
    pinned.numpy()[0] = 1
    uploaded.cpu()


def mix_devices_in_a_thread():
    with ThreadPoolExecutor(1) as pool:
        pool.submit(lambda: ones(2) + torch.ones(2)).result()


REJECTED = {
    "numpy": (lambda: ones(2).numpy(), "to numpy"),
    "asarray": (lambda: np.asarray(ones(2)), "to numpy"),
    "numpy of a view": (lambda: ones(4)[1:].detach().numpy(), "to numpy"),
    "add": (lambda: ones(2) + torch.ones(2), "same device"),
    "cat": (lambda: torch.cat([ones(2), torch.ones(2)]), "same device"),
    "out": (lambda: torch.add(ones(2), 1, out=torch.ones(2)), "same device"),
    "CPU scalar in place": (lambda: torch.zeros(()).add_(ones(2).sum()), "same device"),
    "GPU index into CPU tensor": (lambda: torch.ones(3)[ones(1).long()], "same device"),
    "CPU module": (lambda: torch.nn.Linear(2, 2)(ones(1, 2)), "same device"),
    "thread": (mix_devices_in_a_thread, "same device"),
    "CPU generator": (lambda: ones(2).normal_(generator=torch.Generator()), "'cuda' device type"),
    "GPU generator": (lambda: torch.randperm(3, generator=torch.Generator("cuda")), "'cpu' device type"),
    "pin": (lambda: ones(2).pin_memory(), "cannot pin"),
    "upload race": (change_pinned_memory_during_upload, "changed during a non-blocking copy"),
    "Triton": (lambda: torch.bmm(ones(2, 3, 1), ones(2, 1, 3)), "C compiler"),
}

ALLOWED = {
    "CPU scalar": (lambda: ones(2) * torch.tensor(2.0), "cuda", [2, 2]),
    "CPU index": (lambda: ones(3)[torch.tensor([0])], "cuda", [1]),
    "copy": (lambda: torch.zeros(2).copy_(ones(2)), "cpu", [1, 1]),
    "numpy after cpu": (lambda: torch.from_numpy(ones(2).cpu().numpy()), "cpu", [1, 1]),
    "where": (lambda: torch.where(ones(2) > 0, 0.0, ones(2)), "cuda", [0, 0]),
    "generator": (lambda: ones(2).uniform_(3, 3, generator=torch.Generator("cuda")), "cuda", [3, 3]),
}


@pytest.mark.parametrize("case", REJECTED)
@on_fake_gpu
def test_it_rejects(case):
    operation, message = REJECTED[case]
    with pytest.raises((RuntimeError, TypeError), match=message):
        operation()


@pytest.mark.parametrize("case", ALLOWED)
@on_fake_gpu
def test_it_allows(case):
    operation, device, values = ALLOWED[case]
    result = operation()
    assert (result.device.type, result.tolist()) == (device, values)


@on_fake_gpu
def test_gradients_are_on_the_gpu():
    model = torch.nn.Sequential(torch.nn.Linear(3, 4), torch.nn.ReLU()).to("cuda")
    model(ones(2, 3))[:, 1:][0].sum().backward()
    assert model[0].weight.is_cuda
    assert model[0].weight.grad.is_cuda


@on_fake_gpu
def test_a_non_blocking_download_arrives_only_at_the_next_synchronisation():
    pinned = torch.zeros(4, pin_memory=True)
    pinned.copy_(ones(4), non_blocking=True)
    assert np.isnan(pinned.numpy()).all()
    torch.cuda.synchronize()
    assert pinned.tolist() == [1] * 4


@pytest.mark.slow
@on_fake_gpu
def test_a_forked_child_cannot_use_the_gpu():
    ones(1)
    if (pid := os.fork()) == 0:
        code = 0
        try:
            ones(1)
        except RuntimeError as error:
            code = 7 if "forked subprocess" in str(error) else 1
        finally:
            os._exit(code)
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 7
