"""Ranks whose role is in `worker.cpuRoles` do not ask for a GPU."""

import pytest

from gala.plan import plan
from gala_worker.learner import worker
from gala_worker.system.config import WorkerConfig
from gala_worker.system.hardware import device
from local_run import a_run


@pytest.mark.parametrize(
    ("algorithm", "role", "expected"), [("IMPALA", "actor", [True, False]), ("A3C", "server", [False, True])]
)
def test_a_cpu_role_has_no_gpu_and_no_complaint_about_one(tmp_path, monkeypatch, algorithm, role, expected):
    monkeypatch.setattr(device, "_selection", device.current_selection())  # restored afterwards
    monkeypatch.setattr(worker, "configure_torch", lambda chosen: None)
    run = a_run(algorithm=algorithm, learners=2, worker={"gpus": 1, "cpuRoles": [role]})
    (tmp_path / "plan.json").write_text(plan(run).to_json())
    asked = []
    for rank in (0, 1):
        worker.Worker(
            WorkerConfig(rank=rank, plan_file=tmp_path / "plan.json", output_dir=tmp_path, threads=1, incarnation=1)
        )
        asked.append(device.current_selection() != device.DeviceSelection())
    assert asked == expected
