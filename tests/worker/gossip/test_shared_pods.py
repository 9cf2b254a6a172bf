"""Learners in a cluster share memory with those of their pod, and with no others."""

import pytest

from gala.plan import Address, plan
from local_run import a_run

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("per_pod", "shared"), [(1, set()), (3, {(0, 1), (1, 2), (3, 4)})])
def test_only_the_edges_between_pods_cross_the_network(ring, per_pod, shared):
    made = ring(5, one_machine=False)
    run = a_run(learners=5, worker={"learnersPerPod": per_pod})
    made.plan = plan(run, uid="run", address=lambda rank: Address(gossip=made.address(rank), http="unused:1"))
    made.connect()
    made.run()
    made.assert_all_mix(range(5))
    edges = {
        (sender, rank): edge.session
        for rank, peer in made.peers.items()
        for sender, edge in peer._neighbours.in_peers.edges.items()
        if edge.session is not None
    }
    mappers = {edge: session._mapper for edge, session in edges.items() if session._mapper}
    assert {edge for edge, mapper in mappers.items() if mapper.view.cache_info().currsize} == shared
