"""Default requests of a run's pods, and the warning about a GPU without enough CPU."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from gala import spec
from gala.cli import validation
from gala.placement.resources import BUILT_IN, describe_gpu_starvation, resolve_resources
from run_documents import with_spec

PONG_EXAMPLE = Path(__file__).parents[2] / "examples/cluster/pong.yaml"
POLE = {"id": "CartPole-v1"}


def spec_with(environment: dict[str, Any] | None = None, algorithm: str = "GALA-A2C", **worker: Any) -> spec.RunSpec:
    """Return the spec of four learners, by default with 16 simulators of Pong and a GPU."""
    return spec.parse(
        with_spec(environment=environment or {"id": "ALE/Pong-v5"}, algorithm=algorithm, learners=4, worker=worker)
    ).spec


@pytest.mark.parametrize(
    ("run", "rank", "cpu", "memory"),
    [
        pytest.param(spec_with(), 0, "2", "2304Mi", id="Atari"),
        pytest.param(spec_with({"id": "ale_py:AsterixNoFrameskip-v4"}, gpus=0), 0, "2", "1024Mi", id="old Atari id"),
        pytest.param(spec_with(learnersPerPod=4), 0, "8", "9216Mi", id="the paper's"),
        pytest.param(spec_with(learnersPerPod=3), 3, "6", "6912Mi", id="last pod, with room to scale up"),
        pytest.param(spec_with({"id": "ALE/Pong-v5", "simulators": 256}), 0, "8", "6144Mi", id="bounded"),
        pytest.param(spec_with(POLE, gpus=0), 0, "250m", "768Mi", id="simulators in the learner's thread"),
        pytest.param(spec_with(POLE), 0, "1", "2048Mi", id="the same with a GPU"),
        pytest.param(spec_with(POLE | {"kwargs": {"vectorization_mode": "async"}}), 0, "2", "2304Mi", id="async"),
        pytest.param(spec_with(POLE | {"processes": 4}, gpus=0), 0, "500m", "832Mi", id="processes"),
        pytest.param(spec_with(POLE | {"independent": True, "processes": 4}), 0, "1500m", "2112Mi", id="independent"),
        pytest.param(spec_with(POLE, "GALA-SAC", gpus=0), 0, "1", "1257Mi", id="replay buffer"),
        pytest.param(spec_with(POLE | {"processes": 4}, "GALA-SAC"), 0, "1500m", "2601Mi", id="the same with a GPU"),
        pytest.param(spec_with(None, "IMPALA", cpuRoles=["actor"]), 0, "1", "2048Mi", id="no simulators"),
        pytest.param(spec_with(None, "IMPALA", cpuRoles=["actor"]), 1, "2", "1024Mi", id="actor on the CPU"),
    ],
)
def test_default_requests_fit_the_pods_learners(run: spec.RunSpec, rank: int, cpu: str, memory: str) -> None:
    resources = resolve_resources(run, rank, BUILT_IN)
    assert (resources.requests, resources.limits) == ({"cpu": cpu, "memory": memory}, {})


@pytest.mark.parametrize("part", ["requests", "limits"])
@pytest.mark.parametrize("name", ["cpu", "memory"])
def test_a_run_that_names_cpu_or_memory_gets_no_defaults(part: str, name: str) -> None:
    run = spec_with(resources={part: {name: "1G"}})
    assert resolve_resources(run, 0, BUILT_IN) == run.worker.resources


def test_other_resources_are_kept_and_a_default_of_zero_is_left_out() -> None:
    run = spec_with(POLE, resources={"requests": {"ephemeral-storage": "1Gi"}})
    resources = resolve_resources(run, 0, replace(BUILT_IN, cpu_per_gpu_learner="0"))
    assert resources.requests == {"memory": "2048Mi", "ephemeral-storage": "1Gi"}


@pytest.mark.parametrize(
    ("run", "parts"),
    [
        (spec_with(resources={"requests": {"cpu": "300m"}}), ("is 300m", "1 learner and 16 simulators", "least 2,")),
        (spec_with(resources={"limits": {"cpu": 7}}, learnersPerPod=4), ("is 7", "64 simulators", "least 8,")),
        (spec_with(POLE, resources={"limits": {"memory": "1Gi"}}), ("is not set", "1 learner,", "least 1,")),
        (spec_with(None, "IMPALA", resources={"requests": {"cpu": 1}}), ("16 simulators", "least 2,")),
    ],
)
def test_a_gpu_with_too_little_cpu_is_named_with_the_cpu_that_it_needs(
    run: spec.RunSpec, parts: tuple[str, ...]
) -> None:
    warning = describe_gpu_starvation(run)
    assert warning is not None
    assert warning.startswith("spec.worker.resources.requests.cpu: ")
    assert [part for part in parts if part not in warning] == []


@pytest.mark.parametrize(
    "run",
    [
        pytest.param(spec_with(learnersPerPod=8), id="defaults"),
        pytest.param(spec_with(gpus=0, resources={"requests": {"cpu": "1m"}}), id="no GPU"),
        pytest.param(spec_with(resources={"requests": {"cpu": "2000m"}}), id="just enough"),
        pytest.param(spec_with(None, "IMPALA", cpuRoles=["actor"], resources={"requests": {"cpu": 1}}), id="actors"),
        pytest.param(spec.load(PONG_EXAMPLE).spec, id="example"),
    ],
)
def test_a_gpu_with_enough_cpu_is_no_warning(run: spec.RunSpec) -> None:
    assert describe_gpu_starvation(run) is None


def test_the_warning_follows_the_operators_defaults() -> None:
    assert "is not set" in str(describe_gpu_starvation(spec_with(), None))
    assert "is 1 " in str(describe_gpu_starvation(spec_with(), replace(BUILT_IN, cpu_per_simulator="10m")))


def test_gala_validate_warns_and_still_succeeds(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(validation, "_look_up_ids", lambda _: {})  # it would start a process that imports Gymnasium
    file = tmp_path / "pong.yaml"
    file.write_text(PONG_EXAMPLE.read_text().replace("cpu: 8", "cpu: 300m"))
    assert validation.report_files([file]) == 0
    assert "warning: spec.worker.resources.requests.cpu: is 300m" in capsys.readouterr().err
