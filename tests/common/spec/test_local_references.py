"""Settings that are valid in a user's file, but name files that no pod can reach."""

from __future__ import annotations

from typing import Any

import pytest

from gala import spec
from gala.errors import SpecError
from run_documents import with_spec

BUNDLE = {"sha256": "0" * 64}
CLAIM = {"persistentVolumeClaim": {"claimName": "shared"}}


def find_paths(**fields: Any) -> list[str]:
    return [problem.path for problem in spec.find_local_references(spec.validate(with_spec(**fields)))]


@pytest.mark.parametrize(
    ("fields", "paths"),
    [
        ({"code": {"path": "."}}, ["spec.code.path"]),
        ({"code": {"requirements": ["minigrid"]}}, []),
        ({"code": {"path": ".", "bundle": BUNDLE | {"configMapName": "a"}}}, []),
        ({"code": {"bundle": BUNDLE}}, ["spec.code.bundle"]),
        ({"code": {"bundle": BUNDLE}, "storage": {"uri": "s3://runs"}}, []),
        ({"storage": {"uri": "file:///home/me/runs"}}, ["spec.storage.uri"]),
    ],
)
def test_code_must_be_packed_and_storage_reachable(fields: dict[str, Any], paths: list[str]) -> None:
    assert find_paths(**fields) == paths


@pytest.mark.parametrize(
    ("folder", "source", "mount", "accepted"),
    [
        ("/data", CLAIM, {}, True),
        ("/data/runs/", CLAIM, {"mountPath": "/data/"}, True),
        ("/database", CLAIM, {}, False),
        ("/data/../tmp", CLAIM, {}, False),
        ("/data/scratch/runs", CLAIM, {}, False),
        ("/data", CLAIM, {"readOnly": True}, False),
        ("/data", {"persistentVolumeClaim": {"claimName": "shared", "readOnly": True}}, {}, False),
        ("/data", {"emptyDir": {}}, {}, False),
        ("/data", {"nfs": {"server": "a", "path": "/"}}, {}, True),
        ("/data", {"nfs": {"server": "a", "path": "/", "readOnly": True}}, {}, False),
        ("/data", {"csi": {"driver": "a"}}, {}, False),
        ("/var/lib/gala", CLAIM, {"mountPath": "/var/lib"}, False),
    ],
)
def test_a_folder_is_storage_only_on_a_writable_existing_claim(
    folder: str, source: dict[str, Any], mount: dict[str, Any], accepted: bool
) -> None:
    pod = {
        "volumes": [{"name": "a", **source}, {"name": "b", "emptyDir": {}}],
        "volumeMounts": [{"name": "a", "mountPath": "/data", **mount}, {"name": "b", "mountPath": "/data/scratch"}],
    }
    paths = find_paths(storage={"uri": f"file://{folder}"}, worker={"podTemplate": {"spec": pod}})
    assert paths == ([] if accepted else ["spec.storage.uri"])


def test_a_bad_requirement_is_reported_by_validation_alone() -> None:
    document = with_spec(code={"requirements": ["--upgrade"]})
    with pytest.raises(SpecError, match=r"spec\.code\.requirements\[0\]"):
        spec.validate(document)
    assert spec.find_local_references(spec.parse(document)) == []


@pytest.mark.parametrize(
    "use",
    [
        {"storage": {"uri": "s3://runs"}},
        {"policy": {"pretrained": "s3://runs/pong"}},
        {"algorithm": "GALA-SAC", "experience": [{"run": "s3://runs/first"}]},
    ],
)
def test_a_written_out_credential_is_refused_only_with_object_storage_and_never_quoted(use: dict[str, Any]) -> None:
    worker = {"env": [{"name": "AWS_SECRET_ACCESS_KEY", "value": "hidden"}]}
    assert find_paths(worker=worker) == []
    with pytest.raises(SpecError) as caught:
        spec.validate(with_spec(worker=worker, **use))
    (problem,) = spec.find_local_references(spec.parse(with_spec(worker=worker, **use)))
    assert problem.path == "spec.worker.env[0].value"
    assert str(caught.value) == str(problem)
    assert "hidden" not in str(problem)
