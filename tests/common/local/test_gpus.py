"""Each learner's GPU comes first in its CUDA_VISIBLE_DEVICES."""

from __future__ import annotations

import os
import shutil
import subprocess

import pytest

from gala.processes import gpus
from local_run import a_run

DRIVER = "int cuInit(int flags) { return 0; } int cuDeviceGetCount(int *count) { *count = 3; return 0; }"


def assign(rank, environment):
    return gpus.assign_gpu(a_run(learners=5).spec, rank, environment)


@pytest.fixture
def three_gpus(monkeypatch):
    monkeypatch.setattr(gpus, "_count_gpus", lambda environment: 3)


@pytest.mark.parametrize(
    ("visible", "rank", "expected"),
    [(None, 1, "1,2,0"), (None, 3, "0,1,2"), ("7, GPU-ab,4", 2, "4,7,GPU-ab"), ("5,6,7,-1,2", 4, "6,7,5")],
)
def test_the_list_is_rotated_to_the_gpu_of_the_rank(three_gpus, visible, rank, expected):
    environment = {} if visible is None else {"CUDA_VISIBLE_DEVICES": visible}
    assert assign(rank, environment) == {"CUDA_VISIBLE_DEVICES": expected, "GALA_GPU_INDEX": "0"}


@pytest.mark.parametrize(
    ("environment", "spec"),
    [
        ({"GALA_REORDER_GPUS": "0"}, {}),
        ({}, {"worker": {"gpus": 0}}),
        ({}, {"algorithm": "IMPALA", "worker": {"cpuRoles": ["actor"]}}),
        ({}, {"algorithm": "GALA", "trainer": {"id": "mine:Own"}}),
        ({}, {"environment": {"id": "mine:Scene", "kwargs": {"device": "cuda:1"}}}),
    ],
)
def test_the_order_stays_where_it_may_matter_or_no_gpu_is_used(three_gpus, environment, spec):
    assert gpus.assign_gpu(a_run(**spec).spec, 1, environment) == {}


def test_the_launcher_gives_each_worker_its_order(machine, three_gpus, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "4,5,6")
    machine.gala("--learners", "3")
    machine.wait_for_start(0, 1, 2)
    orders = [machine.events(rank)[0]["env"].get("CUDA_VISIBLE_DEVICES") for rank in range(3)]
    assert orders == [None, "5,6,4", "6,4,5"]  # rank 0 inherits the user's


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("cc"), reason="needs a C compiler for a fake driver")
def test_the_driver_counts_the_gpus(tmp_path):
    subprocess.run(["cc", "-shared", "-o", tmp_path / "libcuda.so.1", "-xc", "-"], input=DRIVER, text=True, check=True)
    environment = {name: value for name, value in os.environ.items() if name != "CUDA_VISIBLE_DEVICES"}
    assert assign(2, environment | {"LD_LIBRARY_PATH": str(tmp_path)})["CUDA_VISIBLE_DEVICES"] == "2,0,1"
    assert assign(2, environment | {"CUDA_VISIBLE_DEVICES": ""}) == {}


def test_the_place_on_the_machine_chooses_the_gpu_also_where_the_order_stays(three_gpus):
    spec = a_run(learners=6).spec
    assert [gpus.assign_gpu(spec, rank, {}, place)[gpus.VISIBLE] for place, rank in enumerate((2, 5))] == [
        "0,1,2",
        "1,2,0",
    ]
    assert gpus.assign_gpu(spec, 5, {"GALA_REORDER_GPUS": "0"}, 1) == {"GALA_GPU_INDEX": "1"}
