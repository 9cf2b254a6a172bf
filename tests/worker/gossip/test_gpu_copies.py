"""Exchanges of a vector on a GPU: the machine's, or else the fake one."""

import pytest
import torch

import fake_cuda
from doubles.fleet import small_plan
from doubles.network import MemoryNetwork
from gala_worker.gossip.history import History
from gala_worker.gossip.peer import GossipPeer
from gpu_process import on_fake_gpu, on_gpu

pytestmark = [pytest.mark.gpu, pytest.mark.usefixtures("gpu_processes")]

PERIOD = 0.01
CASES = [(False, {}), (True, {}), (True, {"precision": "bfloat16"}), (False, {"mixing": "push-sum"})]


def run_ring(device, is_shared, gossip):
    """Return the vectors of three learners, of which one pauses, their statistics, and the waits in their exchanges."""
    plan, network, waits = small_plan(learners=3, gossip=gossip), MemoryNetwork(), []
    network.shares_memory = is_shared
    vectors = [torch.zeros(8, device=device) for _ in plan.ranks]
    gpu = vectors[0].device if device == "cuda" else None
    peers = [
        GossipPeer(rank, plan, "gpu", 8, transport=network.transport(rank), incarnation=1, num_parameters=6, gpu=gpu)
        for rank in plan.ranks
    ]

    def update(rank, count):
        network.schedule(PERIOD * (8 if (rank, count) == (1, 5) else 1), lambda: update(rank, count + 1))
        vectors[rank][rank::3] += 1 + count / 7
        peers[rank].history.add_update(1, plan, 0.0, update_steps=1000)
        before = fake_cuda.count_host_waits()
        peers[rank].exchange(vectors[rank], version=count, steps=count)
        waits.append(fake_cuda.count_host_waits() - before)

    def poll(peer):
        network.schedule(peer.relay.poll(), lambda: poll(peer))

    for rank, peer in enumerate(peers):
        peer.start()
        peer.history = History(rank, {})
        network.schedule(0.0, peer.join)
        network.schedule(PERIOD * (1 + rank / 5), lambda rank=rank: update(rank, 1))
        poll(peer)
    network.advance(20 * PERIOD)
    return torch.stack(vectors).cpu(), [peer.stats() for peer in peers], waits


@pytest.mark.parametrize(("is_shared", "gossip"), CASES)
@on_gpu
def test_a_ring_on_a_gpu_gives_the_results_of_one_on_the_cpu(is_shared, gossip):
    (found, stats, _), (expected, expected_stats, _) = (run_ring(each, is_shared, gossip) for each in ("cuda", "cpu"))
    torch.testing.assert_close(found, expected)
    for one, other in zip(stats, expected_stats, strict=True):
        assert one.mixes == other.mixes > 5
        assert one.disagreement == pytest.approx(other.disagreement, rel=1e-4)


@pytest.mark.parametrize(("is_shared", "gossip"), CASES)
@on_fake_gpu
def test_an_exchange_never_waits_for_the_gpu(is_shared, gossip):
    _, stats, waits = run_ring("cuda", is_shared, gossip)
    assert all(each.mixes > 5 for each in stats)
    assert not any(waits)
