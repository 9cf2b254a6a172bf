"""Diagnostics recording: the report can read it back, and a disk error does not stop training."""

from __future__ import annotations

import logging
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from doubles.fleet import small_plan
from gala.formats import diagnostics as names
from gala.report.read import read_run
from gala.spec import parse
from gala.studies.analysis.traces import MixedMessage, read_traces
from gala_worker.gossip.diagnostics import DiagnosticsRecorder, open_diagnostics


def mixing(
    *messages: tuple[int, int, int], weight: float | None = 1 / 3, own_version: int | None = None
) -> SimpleNamespace:
    """Build a mixing from (rank, incarnation, version) tuples. Only the last message can be late."""
    peers, incarnations, versions = zip(*messages, strict=True)
    weights, own_versions = [weight] * len(peers), [*[None] * (len(peers) - 1), own_version]
    return SimpleNamespace(
        peers=peers, incarnations=incarnations, versions=versions, weights=weights, own_versions=own_versions
    )


def recorder(
    run_dir: Path,
    *,
    incarnation: int = 7,
    every: int = 2,
    max_snapshots: int = 200,
    mixing: str = "average",
    rank: int = 0,
) -> DiagnosticsRecorder:
    spec = small_plan(learners=2, gossip={"mixing": mixing}).spec
    settings = spec.diagnostics.model_copy(update={"every_updates": every, "max_snapshots": max_snapshots})
    return DiagnosticsRecorder(
        spec.model_copy(update={"diagnostics": settings}), run_dir / f"learner-{rank}", rank, incarnation
    )


def snapshots(directory: Path) -> list[int]:
    return sorted(int(path.stem.rpartition("-")[2]) for path in directory.glob("snapshot-*.safetensors"))


def vector(value: float) -> torch.Tensor:
    return torch.full((3,), value)


def test_records_are_read_back(tmp_path: Path) -> None:
    diagnostics = recorder(tmp_path)
    diagnostics.start(4, vector(0.5))
    for version in range(5, 9):
        mixed = mixing((1, 9, version - 1), (2, 8, 3), own_version=version - 1) if version % 2 else None
        diagnostics.update(version, version / 10, mixed)
        if diagnostics.is_due(version):
            diagnostics.snapshot(version, vector(version), vector(-version))
    diagnostics.close()
    (trace,) = read_traces(read_run(tmp_path))[0]
    assert (trace.incarnation, trace.version, trace.last_version) == (7, 4, 8)
    assert (trace.wire, trace.mixing) == ("float32", "average")
    assert trace.norms == (0.5, 0.6, 0.7, 0.8)
    assert trace.mixed[0] == (MixedMessage(1, 4, 1 / 3, 9), MixedMessage(2, 3, 1 / 3, 8), MixedMessage(0, 4, -1 / 3, 7))
    assert trace.mixed[1] == ()
    np.testing.assert_array_equal(trace.start.parameters(), [0.5] * 3)
    assert sorted(trace.snapshots) == [6, 8]
    np.testing.assert_array_equal(trace.snapshots[6].parameters(), [6.0] * 3)
    np.testing.assert_array_equal(trace.snapshots[6].gradient(), [-6.0] * 3)


def test_a_snapshot_copies_its_tensors(tmp_path: Path) -> None:
    diagnostics = recorder(tmp_path, every=1)
    parameters, gradient = vector(1.0), vector(2.0)
    diagnostics.start(0, parameters)
    diagnostics.update(1, 0.1, None)
    diagnostics.snapshot(1, parameters, gradient)
    parameters.fill_(9.0)
    gradient.fill_(9.0)
    diagnostics.close()
    (trace,) = read_traces(read_run(tmp_path))[0]
    np.testing.assert_array_equal(trace.start.parameters(), [1.0] * 3)
    np.testing.assert_array_equal(trace.snapshots[1].parameters(), [1.0] * 3)
    np.testing.assert_array_equal(trace.snapshots[1].gradient(), [2.0] * 3)


def test_the_interval_doubles_when_there_are_too_many_snapshots(tmp_path: Path) -> None:
    diagnostics = recorder(tmp_path, every=2, max_snapshots=4)
    diagnostics.start(0, vector(0.0))
    for version in range(1, 41):
        diagnostics.update(version, 0.1, None)
        if diagnostics.is_due(version):
            diagnostics.snapshot(version, vector(version), vector(0.0))
    diagnostics.close()
    directory = tmp_path / "learner-0" / names.DIRECTORY
    assert diagnostics._interval == 16
    assert snapshots(directory) == [16, 32]


def test_a_restart_adds_a_trace_and_shares_the_snapshot_limit(tmp_path: Path) -> None:
    for incarnation, first in ((1, 0), (2, 6)):
        diagnostics = recorder(tmp_path, incarnation=incarnation, every=1, max_snapshots=6)
        diagnostics.start(first, vector(first))
        for version in range(first + 1, first + 7):
            diagnostics.update(version, 0.1, None)
            if diagnostics.is_due(version):
                diagnostics.snapshot(version, vector(version), vector(1.0))
        diagnostics.close()
    traces = read_traces(read_run(tmp_path))[0]
    assert [(trace.incarnation, trace.version, trace.last_version) for trace in traces] == [(1, 0, 6), (2, 6, 12)]
    assert snapshots(tmp_path / "learner-0" / names.DIRECTORY) == [2, 4, 6, 8, 10, 12]


def test_a_new_interval_keeps_the_snapshots_of_an_earlier_incarnation(tmp_path: Path) -> None:
    for every, first, last in ((2, 0, 4), (5, 4, 4)):
        diagnostics = recorder(tmp_path, every=every, incarnation=every)
        diagnostics.start(first, vector(0.0))
        for version in range(first + 1, last + 1):
            diagnostics.update(version, 0.1, None)
            if diagnostics.is_due(version):
                diagnostics.snapshot(version, vector(version), vector(0.0))
        diagnostics.close()
    assert snapshots(tmp_path / "learner-0" / names.DIRECTORY) == [2, 4]


def test_every_update_has_to_be_measured_and_recorded(tmp_path: Path) -> None:
    diagnostics = recorder(tmp_path)
    diagnostics.start(0, vector(0.0))
    with pytest.raises(ValueError, match="measure_update"):
        diagnostics.update(1, None, None)
    diagnostics.update(1, 0.1, None)
    with pytest.raises(ValueError, match="version 3 follows 1"):
        diagnostics.update(3, 0.1, None)
    diagnostics.close()


def test_push_sum_weights_are_not_made_up(tmp_path: Path) -> None:
    diagnostics = recorder(tmp_path, mixing="push-sum")
    diagnostics.start(0, vector(0.0))
    diagnostics.update(1, 0.1, mixing((1, 1, 1), weight=None))
    diagnostics.close()
    (trace,) = read_traces(read_run(tmp_path))[0]
    assert trace.mixing == "push-sum"
    assert np.isnan(trace.mixed[0][0].weight)


def test_a_disk_error_is_logged_once_and_ends_the_trace(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    diagnostics = recorder(tmp_path, every=1)
    diagnostics.start(0, vector(0.0))
    obstacle = tmp_path / "learner-0" / names.DIRECTORY / names.snapshot_file(7, 2)
    obstacle.mkdir()  # no file can replace it
    with caplog.at_level(logging.WARNING):
        for version in range(1, 5):
            diagnostics.update(version, 0.1, None)
            diagnostics.snapshot(version, vector(version), vector(version))
    obstacle.rmdir()
    assert caplog.text.count("cannot write diagnostics") == 1
    (trace,) = read_traces(read_run(tmp_path))[0]
    assert (len(trace.norms), list(trace.snapshots)) == (2, [1])


def test_a_run_without_diagnostics_has_none(tmp_path: Path) -> None:
    def spec(**diagnostics: object) -> object:
        environment = {"id": "CartPole-v1", "simulators": 1}
        document = {
            "apiVersion": "gala.dev/v1alpha1",
            "kind": "GalaRun",
            "metadata": {"name": "x"},
            "spec": {"algorithm": "GALA-A2C", "learners": 4, "environment": environment, "diagnostics": diagnostics},
        }
        return parse(document).spec

    options = {"rank": 0, "incarnation": 1}
    assert open_diagnostics(spec(), tmp_path, **options) is None  # type: ignore[arg-type]
    on = open_diagnostics(spec(everyUpdates=5), tmp_path, **options)  # type: ignore[arg-type]
    assert on is not None
    assert [version for version in range(1, 11) if on.is_due(version)] == [5, 10]
