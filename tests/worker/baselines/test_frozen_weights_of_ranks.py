"""A rank whose constructor gives other frozen weights than the run's, as after a change on a model hub."""

import contextlib
from contextlib import nullcontext

import pytest
import torch

from gala.errors import SimulatorError
from gala.plan import Address, plan
from gala.spec import parse
from gala_worker.checkpointing.frozen_weights import hash_tensors
from ports import hold_port
from ranks import Rank
from synchronous_ranks import Synchronous, run_concurrently
from worker_harness import WorkerHarness

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_compute_thread")]
POLICY = {"network": "network_cases:frozen"}


@pytest.fixture
def stack(loop_thread):
    with contextlib.ExitStack() as stack:
        yield stack


def make_plan(stack, algorithm, **spec):
    spec |= {"algorithm": algorithm, "environment": {"id": "CartPole-v1", "simulators": 2}, "policy": POLICY}
    spec |= {"learners": 2, "gossip": {"peerTimeoutSeconds": 120}}
    addresses = [Address(gossip=f"127.0.0.1:{hold_port(stack)}", http="unused:1") for _ in range(2)]
    document = {"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": "t"}, "spec": spec}
    return plan(parse(document), address=addresses.__getitem__)


@pytest.mark.parametrize(
    ("algorithm", "hyperparameters"), [("A2C", {}), ("PPO", {"rolloutLength": 8, "epochs": 1, "minibatches": 1})]
)
def test_a_synchronous_rank_gets_the_runs_weights(stack, loop_thread, tmp_path, algorithm, hyperparameters):
    made = make_plan(stack, algorithm, hyperparameters=hyperparameters)
    two = [Synchronous(made, rank, loop_thread, tmp_path, seed=rank) for rank in range(2)]
    stack.callback(run_concurrently, *(rank.close for rank in two))
    first, second = (hash_tensors(rank.flat.list_frozen()) for rank in two)
    assert first != second
    run_concurrently(*(lambda rank=rank: rank.train(2) for rank in two))
    assert [hash_tensors(rank.flat.list_frozen()) for rank in two] == [first, first]


@pytest.mark.parametrize("algorithm", ["A3C", "IMPALA"])
@pytest.mark.parametrize(("factor", "differs"), [(1 + 1e-6, False), (1.1, True)], ids=["rounding", "other"])
def test_an_actor_with_other_weights_is_refused(stack, loop_thread, algorithm, factor, differs):
    made = make_plan(stack, algorithm)
    server, actor = two = [Rank(made, rank, loop_thread) for rank in range(2)]
    next(iter(actor.flat.list_frozen().values())).data.mul_(factor)
    for rank in two:
        stack.callback(rank.close)
        rank.algorithm.open()
    server.begin()
    with pytest.raises(SimulatorError, match="learner 1 has other frozen weights") if differs else nullcontext():
        actor.begin()
        actor.until(lambda: actor.counters.steps, server)


def test_a_gossip_learner_that_catches_up_takes_the_neighbours_weights_and_stores_them_once(tmp_path, monkeypatch):
    harness, states, weights = WorkerHarness(tmp_path, monkeypatch), [], []

    def serve(algorithm, counters):
        states.append(algorithm.setup.make_state())
        weights.append(algorithm.setup.flat.tensors())
        algorithm.over = True

    def catch_up(algorithm, counters):
        weights.append(algorithm.setup.flat.tensors())
        algorithm.setup.take_state(states[0])
        serve(algorithm, counters)

    policy = {"network": "encoder_cases:Backbone"}
    harness.write_plan(environment={"id": "network_cases:Bit", "simulators": 2}, policy=policy, seed=1)
    harness.run(serve)
    first = (tmp_path / "led").rename(tmp_path / "other-disk")
    harness.write_plan(environment={"id": "network_cases:Bit", "simulators": 2}, policy=policy, seed=2)
    harness.run(catch_up)
    theirs, before, after = (each["trunk.body.2.weight"] for each in weights)
    assert (torch.equal(theirs, before), torch.equal(theirs, after)) == (False, True)
    assert [file.name for file in tmp_path.glob("led/frozen/*")] == [file.name for file in first.glob("frozen/*")] != []
