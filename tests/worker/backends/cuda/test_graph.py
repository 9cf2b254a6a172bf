"""A step function on a GPU: it is replayed only if that gives the results of its code."""

import pytest
import torch

import fake_cuda
from gala_worker.algorithms.updates.returns import Targets
from gala_worker.backends.cuda.backend import CudaBackend
from gala_worker.system.hardware.transfer import download, read_numbers
from gpu_process import on_fake_gpu, on_gpu

pytestmark = [pytest.mark.slow, pytest.mark.gpu, pytest.mark.usefixtures("gpu_processes")]

GPU = torch.device("cuda", 0)
GRAPHS = "GPU with CUDA graphs"


class Total:
    """Adds rate x the inputs to a sum. Its subclasses break the rules of a step function."""

    def __init__(self):
        self.backend, self.sum, self.rate, self.runs = CudaBackend(GPU), torch.zeros(3, device=GPU), 0.0, 0
        self.step = self.backend.compile(self.add, "the sum")

    def add(self, inputs, rate):
        self.runs += 1
        return self.sum.add_(inputs * rate).sum()

    def train(self):
        results = []
        for call in range(1, 13):
            self.rate = float(call)
            results.append(self.step(torch.tensor([1.0, 2.0, call]), self.rate))
        assert self.sum.tolist() == [78, 156, 650]
        assert read_numbers(results) == [sum(3 * it + it**2 for it in range(1, call + 1)) for call in range(1, 13)]
        return self.backend.describe()


class FrozenNumber(Total):
    def add(self, inputs, rate):
        return super().add(inputs, self.rate)


class ReboundTensor(Total):
    def __init__(self):
        super().__init__()
        step = self.step
        self.step = lambda inputs, rate: (
            setattr(self, "factor", torch.full((), rate, device=GPU)),
            step(inputs, rate),
        )[1]

    def add(self, inputs, rate):
        return super().add(inputs, self.factor)


class Waits(Total):
    def add(self, inputs, rate):
        return super().add(inputs, float(rate))


class Uploads(Total):
    def add(self, inputs, rate):
        return super().add(inputs, torch.tensor([self.rate]).pin_memory().to(GPU, non_blocking=True))


class Synchronises(Total):
    def add(self, inputs, rate):
        torch.cuda.current_stream().synchronize()
        return super().add(inputs, rate)


@on_gpu
def test_a_function_is_replayed_with_new_inputs_and_numbers() -> None:
    total = Total()
    assert total.train() == GRAPHS
    assert total.runs == 2 + 3 + 2  # eager; watched, captured and made; compared before replays 1 and 8


@pytest.mark.parametrize(
    ("kind", "reason"),
    [
        ("FrozenNumber", "the graph of the sum gave another result than its code"),
        ("ReboundTensor", "the graph of the sum gave another result than its code"),
        ("Waits", "the sum needs the host at test_graph.py:"),
        ("Uploads", "the sum needs the host at test_graph.py:"),
        ("Synchronises", "the sum could not be captured: CUDA error"),
    ],
)
@on_gpu
def test_a_function_that_breaks_a_rule_stays_eager_with_the_right_results(kind, reason) -> None:
    assert globals()[kind]().train().startswith(f"GPU, partly eager ({reason}")
    assert torch.randn(2, device=GPU).isfinite().all()
    assert Total().train() == GRAPHS


@on_fake_gpu
def test_without_the_comparison_the_stand_in_would_replay_the_frozen_number() -> None:
    total = FrozenNumber()
    total.step._compare = lambda variant, values: True
    with pytest.raises(AssertionError):
        total.train()
    assert total.sum.tolist()[0] == 1 + 2 + 3 * 10


@on_gpu
def test_random_numbers_are_those_of_the_eager_calls() -> None:
    results = []
    for backend in (CudaBackend(GPU, obstacle="asked"), CudaBackend(GPU)):
        generator = torch.Generator(GPU).manual_seed(1)

        def draw(like, generator=generator):
            return torch.empty_like(like).normal_(generator=generator)

        step = backend.compile(draw, "drawing", generator=generator)
        results.append(torch.cat([step(torch.zeros(size)) for size in [4, 5] * 8]))
    assert backend.describe() == GRAPHS
    assert len(results[0].unique()) == 72
    assert torch.equal(*results)


@on_gpu
def test_held_tensors_stay_in_place_and_larger_ones_get_new_graphs() -> None:

    backend, held = CudaBackend(GPU), None
    step = backend.compile(lambda index: held.returns[index], "reading")
    for number, length in enumerate([9, 10, 7, 9, 9, 40, 9, 40, 40, 40, 40]):
        values = torch.arange(length, device=GPU) + 100.0 * number
        held = backend.hold(Targets(values, -values), held, any_length=True)
        assert step(torch.tensor([length - 1])).item() == length - 1 + 100 * number
    assert backend.describe() == GRAPHS


@on_fake_gpu
def test_tensors_of_all_types_are_downloaded_with_one_wait() -> None:
    dtypes = torch.bool, torch.float64, torch.uint8, torch.bfloat16, torch.int64
    tensors = [torch.arange(6).view(2, 3).to(dtype).cuda().T for dtype in dtypes]
    tensors += [tensors[1], torch.ones(2), tensors[4][0, 1], tensors[4][:0]]
    start, arrays = fake_cuda.count_host_waits(), download(tensors)
    assert fake_cuda.count_host_waits() == start + 1
    assert [each.tolist() for each in arrays] == [each.tolist() for each in tensors]
