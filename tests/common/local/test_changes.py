"""Detection and description of changes to a run's document."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from gala.errors import RunError
from gala.local.admission import amend
from gala.plan import plan
from gala.run_folder.changes import IMMUTABLE, changed_fields, describe_changes
from gala.run_folder.rundir import RunDirectory, RunRecord
from gala.spec import RunSpec
from gala.spec.parsing import schema as spec_schema
from local_run import a_run


def test_immutable_fields_match_the_crd() -> None:
    def fixed(schema: dict[str, Any], path: str) -> Iterator[str]:
        if any("oldSelf" in rule["rule"] for rule in schema.get("x-kubernetes-validations", ())):
            yield path
        else:
            for name, field in schema.get("properties", {}).items():
                yield from fixed(field, f"{path}.{name}")

    # A run folder may move to another storage.
    assert set(fixed(spec_schema.plain(RunSpec), "spec")) == {*IMMUTABLE, "spec.storage.uri"}


def test_changes_are_keyed_by_path() -> None:
    old, new = a_run(policy={"hiddenSizes": [8, 8]}), a_run(policy={"hiddenSizes": [8]}, learners=5)
    assert changed_fields(old, new) == {"spec.learners": (3, 5), "spec.policy.hiddenSizes": ([8, 8], [8])}


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ({}, {"wind": None}, "wind unset -> null"),
        ({"wind": None}, {}, "wind null -> unset"),
        ({"wind": 1}, {"wind": True}, "wind 1 -> True"),
        ({"wind": [0]}, {"wind": [False]}, "wind [0] -> [False]"),
        ({"a.b": 1}, {"a": {"b": 1}}, "a.b 1 -> unset"),
        ({"a": {"b": 1}}, {"a": 1}, "a {'b': 1} -> 1"),
        ({"a": {"x": 1, "y": 2}, "b": [{"x": 1, "y": 2}]}, {"b": [{"y": 2, "x": 1}], "a": {"y": 2, "x": 1}}, ""),
    ],
)
def test_environment_kwargs_are_compared_strictly(old: dict[str, Any], new: dict[str, Any], expected: str) -> None:
    before, after = (a_run(environment={"id": "CartPole-v1", "kwargs": kwargs}) for kwargs in (old, new))
    changes = describe_changes(changed_fields(before, after))
    assert changes.startswith(f"spec.environment.kwargs.{expected}") if expected else not changes


def test_a_change_on_a_full_disk_reports_the_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    directory, run = RunDirectory(tmp_path), a_run()
    directory.write_run(run)
    directory.write_plan(plan(run))
    directory.write_record(RunRecord(uid="uid", state="running", start_time=1.0))

    def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(RunDirectory, "write_run", full)
    with pytest.raises(RunError, match=r"galarun.yaml cannot be written: No space left on device; the run continues"):
        amend(directory, a_run(learners=4), force=False, asked=())
