"""Where a learner with a GPU computes, and what its user's code meets there."""

from pathlib import Path

import pytest
import torch

import gpu_users
from gala.errors import SimulatorError, UsageError
from gala.formats.notices import Kind, read_notices
from gala.processes.restarts import count_failure
from gala_worker.learner.worker import Worker
from gala_worker.system.config import WorkerConfig
from gala_worker.system.hardware import device
from gpu_process import HAS_REAL_GPU, on_gpu, stop_all
from pod_access import IN_POD
from worker_harness import WorkerHarness

pytestmark = [pytest.mark.gpu, pytest.mark.usefixtures("gpu_processes")]

LAMP = {"id": "gala_worker.gpu_check.lamp:Lamp", "simulators": 2}


def train(folder: Path, *, in_cluster=False, worker=None, **fields):
    """Train one learner for eight updates in this process. Return the learner, its /status and its last record."""
    folder.mkdir(exist_ok=True)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(device, "_selection", device.DeviceSelection())
        patch.setattr("gala_worker.learner.worker.check_in_subprocess", lambda spec, rank, **_: None)
        patch.setattr(Worker, "_hand_over", lambda *_: None)  # a pod would wait to be collected
        harness = WorkerHarness(folder, patch)
        fields = {"totalSteps": 80, "hyperparameters": {"rolloutLength": 5}} | fields
        harness.write_plan(learners=1, worker={"gpus": 1} | (worker or {}), **fields)
        paths = {"plan_file": folder / "plan.json", "output_dir": folder / "led"}
        made = Worker(WorkerConfig(rank=0, threads=1, incarnation=1, hold_seconds=in_cluster, access=IN_POD, **paths))
        assert made.run()
    return made.learner, made.learner.monitor.status(), harness.records("train")[-1]


@on_gpu
def _train_a_small_mlp(tmp_path):
    _, status, record = train(tmp_path, in_cluster=True)
    assert (status["device"], status["gpuProblem"]) == ("cpu", "")
    assert status["mode"]["description"].endswith("CPU (the network is too small to gain from the GPU)")
    assert "spec.worker.gpus to 0" in dict(read_notices(status))[Kind.GPU_NOT_NEEDED]
    assert record.get("gpuUtilization") is None
    assert not (torch._C._cuda_hasPrimaryContext(0) if HAS_REAL_GPU else torch.cuda.is_initialized())


def test_a_small_mlp_creates_no_cuda_context_and_its_pod_is_told(tmp_path):
    stop_all()  # it needs a process that has not used the GPU
    _train_a_small_mlp(tmp_path=tmp_path)


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"worker": {"cudaGraphs": True}}, "GPU with CUDA graphs"),
        ({"worker": {"cudaGraphs": False}, "environment": LAMP}, "GPU, eager (spec.worker.cudaGraphs is false)"),
        ({"policy": {"network": "gpu_users:MovedByHand"}}, "only with spec.worker.cudaGraphs: true)"),
        ({"policy": {"network": "gpu_users:MovedByHand"}, "worker": {"cudaGraphs": True}}, "GPU with CUDA graphs"),
    ],
)
@on_gpu
def test_the_mode_line_follows_the_field_and_the_network(tmp_path, fields, expected):
    with pytest.MonkeyPatch.context() as patch:  # its second copy would be built in a process without the stand-in
        patch.setattr("gala_worker.training.policy.fresh_policy.FreshPolicy.ask", lambda *_: None)
        _, status, _ = train(tmp_path, in_cluster=True, **fields)
    assert status["mode"]["description"].endswith(expected)
    assert status["device"] == "cuda:0"
    assert Kind.GPU_NOT_NEEDED not in dict(read_notices(status))


@on_gpu
def test_a_tensor_that_is_left_on_the_cpu_is_refused_with_the_remedy(tmp_path):
    with pytest.raises(SimulatorError, match=r"LeftOnCpu mixes tensors.*register_buffer") as caught:
        train(tmp_path, policy={"network": "gpu_users:LeftOnCpu"})
    assert caught.value.exit_code == 2


@on_gpu
def test_a_simulator_on_the_gpu_has_the_arithmetic_that_it_would_have_alone(tmp_path):
    gpu_users.seen.clear()
    _, status, _ = train(tmp_path, environment={"id": "gpu_users:NotingLamps", "simulators": 2})
    assert status["mode"]["description"].endswith("GPU with CUDA graphs")
    assert set(gpu_users.seen) == {(False, True, False, False, True)}, "torch's defaults"
    assert not gpu_users.read_arithmetic()[-1], "the learner itself flushes denormal numbers"


@pytest.mark.parametrize("more", [{}, {"processes": 1}, {"kwargs": {"vectorization_mode": "async"}}], ids=str)
def test_a_simulator_has_denormal_numbers_in_every_process(tmp_path, more):
    environment = {"id": "gpu_users:Denormals", "simulators": 2} | more
    assert train(tmp_path, worker={"gpus": 0}, environment=environment)[2]["meanReturn"] == 10


@on_gpu
def test_a_seed_gives_the_same_convolutional_network_twice(tmp_path):
    fields = {"environment": LAMP, "policy": {"network": "nature-32"}, "precision": "float32"}
    one, other = (train(tmp_path / name, seed=3, **fields)[0]._agent.flat.vector for name in "ab")
    assert one.is_cuda
    assert torch.equal(one, other)


@pytest.mark.parametrize(
    "fields",
    [{"environment": LAMP}, {"algorithm": "GALA", "trainer": {"id": "examples.spirals:Spirals"}}],
    ids=["images", "trainer"],
)
def test_a_pod_that_needs_its_gpu_and_cannot_use_it_fails_the_run(tmp_path, monkeypatch, fields):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setattr(device, "_diagnose_missing_cuda", lambda: "the driver is too old; upgrade it")
    with pytest.raises(UsageError, match=r"too old; upgrade it; or set spec\.worker\.gpus to 0") as caught:
        train(tmp_path, in_cluster=True, **fields)
    error = caught.value
    assert count_failure(0, error.exit_code, was_healthy=False, has_trained=True, message=str(error)).is_final(6)


@pytest.mark.parametrize("in_cluster", [False, True])
def test_an_unusable_gpu_that_is_not_needed_is_no_problem(tmp_path, monkeypatch, caplog, in_cluster):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setattr(device, "_has_nvidia_driver", lambda: True)
    _, status, _ = train(tmp_path, in_cluster=in_cluster)
    assert (status["gpuProblem"], Kind.GPU_NOT_NEEDED in dict(read_notices(status))) == ("", in_cluster)
    assert "computing on the CPU" not in caplog.text


@on_gpu
def test_atari_trains_on_the_cpu_beside_a_gpu_that_the_build_has_no_kernels_for(tmp_path):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(device, "_try_kernel", lambda gpu: "no kernels")
        _, status, record = train(tmp_path, environment={"id": "ALE/Pong-v5", "simulators": 2})
    assert (status["device"], status["gpuProblem"], record["updates"]) == ("cpu", "no kernels", 8)
