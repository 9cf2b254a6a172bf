"""The placement of ranks in pods, and what the plan makes of it."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gala import names, spec
from gala.placement import pods
from gala.plan import plan
from run_documents import with_spec


@pytest.mark.slow
@given(learners=st.integers(1, 70), per_pod=st.integers(1, names.MAX_LEARNERS_PER_POD), added=st.integers(1, 9))
def test_every_rank_has_one_pod_and_its_own_ports_and_keeps_them(learners: int, per_pod: int, added: int) -> None:
    run, larger = (
        spec.parse(with_spec(learners=count, worker={"learnersPerPod": per_pod}))
        for count in (learners, learners + added)
    )
    members = [pods.ranks_in_pod(run.spec, first) for first in pods.first_ranks(run.spec)]
    assert [rank for ranks in members for rank in ranks] == list(range(learners))
    assert all(len(ranks) == per_pod for ranks in members[:-1])
    addresses = [learner.address for learner in plan(run).learners]
    endpoints = {endpoint for address in addresses for endpoint in (address.gossip, address.http)}
    assert len(endpoints) == 2 * learners
    assert not any(endpoint.endswith(f":{names.PORT_SUPERVISOR}") for endpoint in endpoints)
    assert [learner.address for learner in plan(larger).learners[:learners]] == addresses


@pytest.mark.parametrize(
    ("algorithm", "worker", "gpus"),
    [
        ("IMPALA", {"cpuRoles": ["actor"]}, [2, 0, 0, 0]),
        ("IMPALA", {"cpuRoles": ["actor"], "learnersPerPod": 2}, [2, 0]),
        ("A3C", {"cpuRoles": ["server"]}, [0, 2, 2, 2]),
        ("A3C", {"cpuRoles": ["server"], "learnersPerPod": 2}, [2, 2]),
        ("A3C", {}, [2, 2, 2, 2]),
    ],
)
def test_a_pod_has_gpus_if_one_of_its_roles_needs_them(algorithm: str, worker: dict[str, Any], gpus: list[int]) -> None:
    run = spec.parse(with_spec(algorithm=algorithm, worker={"gpus": 2, **worker})).spec
    assert [pods.pod_gpus(run, first) for first in pods.first_ranks(run)] == gpus
