"""A learner tells the operator that its environment needs a GPU."""

import pytest

from gala.formats.notices import EVENT_KIND, Kind
from gpu_process import on_gpu
from worker_harness import WorkerHarness

pytestmark = [pytest.mark.gpu, pytest.mark.slow, pytest.mark.usefixtures("gpu_processes")]


@pytest.mark.parametrize("device", ["cpu", "cuda"])
@pytest.mark.parametrize("name", ["batched_environments:Echo", "intrusive_environments:HiddenGpu"])
@on_gpu
def test_only_an_environment_on_the_gpu_is_reported(name, device, tmp_path):
    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setattr(
            "gala_worker.learner.worker.check_in_subprocess", lambda spec, rank, **_: None
        )  # it takes seconds on a GPU
        harness = WorkerHarness(tmp_path, monkeypatch)
        environment = {"id": name, "simulators": 2, "kwargs": {"device": device}}
        harness.write_plan(learners=1, environment=environment, worker={"gpus": 1})
        harness.run(lambda *_: harness.worker.stop(), hold=1)
    kinds = [event.get(EVENT_KIND) for event in harness.events()]
    assert (Kind.ENVIRONMENT_ON_GPU in kinds) == (device == "cuda")
    assert (Kind.GPU_NOT_NEEDED in kinds) == (device == "cpu")
