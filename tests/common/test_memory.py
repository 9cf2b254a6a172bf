"""The limit of a process's memory, and the warnings about a run that is too large for an unknown machine."""

import json

import pytest

from gala.placement import memory
from gala.support.cgroups import find_free_memory, find_memory_limit
from local_run import a_run

PONG = {"environment": {"id": "ALE/Pong-v5", "simulators": 4096}, "hyperparameters": {"rolloutLength": 16_384}}


@pytest.mark.parametrize(
    ("cgroup", "files", "limit"),
    [
        ("0::/a/b", {"a/b/memory.max": "max\n"}, 9 * 1024),
        ("0::/a/b", {"a/b/memory.max": "5000\n", "a/memory.max": "3000\n"}, 3000 + 1024),
        ("4:memory:/of/the/host\n3:cpu:/", {"memory/memory.limit_in_bytes": "2000\n"}, 2000 + 1024),
        ("4:memory:/", {"memory/memory.limit_in_bytes": f"{2**63 - 4096}\n"}, 9 * 1024),
    ],
)
def test_the_limit_is_the_least_of_the_machine_and_the_cgroups_with_swap(tmp_path, cgroup, files, limit):
    assert find_memory_limit(tmp_path, tmp_path) is None
    for name, text in {"meminfo": "MemTotal:  8 kB\nSwapTotal:  1 kB\n", "self/cgroup": cgroup, **files}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert find_memory_limit(tmp_path, tmp_path) == limit


V1_STAT = "rss 9\nshmem 400\ntotal_rss 900\ntotal_shmem 500\n"
"""The totals include the cgroup's own amounts."""


@pytest.mark.parametrize(
    ("cgroup", "files", "free"),
    [
        ("0::/", {"memory.max": "max\n", "memory.stat": "anon 1000\n"}, 8 * 1024),
        ("0::/", {"memory.max": "5000\n", "memory.stat": "anon 1000\nfile 3000\nshmem 500\nanon_thp 9\n"}, 3500),
        ("4:memory:/", {"memory/memory.limit_in_bytes": "5000", "memory/memory.stat": V1_STAT}, 3600),
    ],
)
def test_free_memory_is_the_limit_less_what_cannot_be_reclaimed(tmp_path, cgroup, files, free):
    assert find_free_memory(tmp_path, tmp_path) is None
    for name, text in {"meminfo": "MemAvailable:  8 kB\n", "self/cgroup": cgroup, **files}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert find_free_memory(tmp_path, tmp_path) == free


@pytest.mark.parametrize(
    ("fields", "parts"),
    [
        (PONG, ("spec.hyperparameters.rolloutLength: ", "1.9 TB", "spec.environment.simulators")),
        ({"policy": {"hiddenSizes": [65_536] * 2}}, ("spec.policy.hiddenSizes: ", "103.1 GB")),
        ({"learners": 1024, "topology": {"type": "Complete"}}, ("spec.topology: ", "1,023", "Exponential has 10")),
        (
            {"policy": {"hiddenSizes": [8192] * 2}, "worker": {"gpus": 0, "resources": {"limits": {"memory": "1Gi"}}}},
            ("spec.policy.hiddenSizes: ", "1.6 GB", "limits.memory is 1Gi"),
        ),
    ],
)
def test_validate_warns_with_the_estimate_and_the_field(gala, tmp_path, monkeypatch, fields, parts):
    monkeypatch.setattr("gala.cli.validation._look_up_ids", lambda ids: {})  # it starts a process
    (tmp_path / "run.yaml").write_text(json.dumps(a_run(**fields).document()))
    code, out, err = gala("validate", "run.yaml")
    assert code == 0
    assert all(part in " ".join((out + err).split()) for part in parts), out + err


@pytest.mark.parametrize(
    "fields",
    [
        {"environment": {"id": "ALE/Pong-v5", "simulators": 256}, "policy": {"hiddenSizes": [65_536] * 2}},
        {"learners": 1024, "topology": {"type": "Exponential"}},
        {"learners": 1024, "algorithm": "A2C"},
    ],
)
def test_a_large_run_that_fits_gets_no_warning(fields):
    assert memory.list_warnings(a_run(**fields).spec) == []
