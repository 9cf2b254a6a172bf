"""The momentum weight of GALA-A2C and GALA-PPO: its default, after scaling, and after resuming."""

import json
import math
from contextlib import ExitStack

import pytest
import torch

from gala.plan import Address, plan
from gala.spec import parse
from gala_worker.algorithms.updates.scales import SCALES
from gala_worker.checkpointing import checkpoint
from gala_worker.checkpointing.checkpoint import DAMPED_MOMENTUM, MOMENTUM, OUTER_MOMENTUM, OUTER_RULE
from gala_worker.checkpointing.state import capture
from ports import hold_port
from ranks import Rank

NONE = {"hyperparameters": {"momentumWeight": 0}}


@pytest.fixture
def make_plan():
    with ExitStack() as stack:
        ports = {}

        def address(rank):
            if rank not in ports:
                ports[rank] = hold_port(stack)
            return Address(gossip=f"127.0.0.1:{ports[rank]}", http="no:1")

        def make(epoch=0, **spec):
            document = {
                "apiVersion": "gala.dev/v1alpha1",
                "kind": "GalaRun",
                "metadata": {"name": "ring"},
                "spec": {
                    "algorithm": "GALA-A2C",
                    "environment": {"id": "CartPole-v1", "simulators": 2},
                    "learners": 4,
                    **spec,
                },
            }
            return plan(parse(document), epoch=epoch, uid="u", address=address)

        yield make


@pytest.fixture
def train(make_plan, loop_thread):
    """Run rank 0 without its peers for three updates; return its parameters and its serialised state."""

    def run(*, resumes=None, scale_to=None, **spec):
        learner = Rank(make_plan(**spec), 0, loop_thread)
        try:
            learner.algorithm.open()
            if resumes is not None:
                # Without the advantages' scales, only the momentum can make it differ from a new learner.
                learner.algorithm.resume({name: it for name, it in resumes.tensors.items() if name != SCALES})
            learner.begin()
            if scale_to is not None:
                learner.algorithm.set_plan(make_plan(epoch=1, **{**spec, "learners": scale_to}))
            for _ in range(3):
                learner.step()
            return capture(learner.flat, learner.algorithm.checkpoint_tensors(), learner.counters)
        finally:
            learner.close()

    return run


def is_same(one, other):
    return torch.equal(one.tensors["vector"], other.tensors["vector"])


@pytest.mark.parametrize(("learners", "weight"), [(1, 0), (2, math.sqrt(2) - 1), (9, 2), (100, 7)])
def test_the_default_weight_follows_the_number_of_learners(train, learners, weight):
    default = train(learners=learners)
    assert is_same(default, train(learners=learners, hyperparameters={"momentumWeight": weight}))
    assert not is_same(default, train(learners=learners, hyperparameters={"momentumWeight": weight + 0.1}))


@pytest.mark.parametrize(("before", "after"), [(1, 9), (9, 4), (4, 1)])
def test_the_weight_follows_a_run_that_is_scaled(train, before, after):
    scaled = train(learners=before, scale_to=after)
    assert is_same(scaled, train(learners=after))
    assert not is_same(scaled, train(learners=before))


def test_plain_average_is_the_papers_algorithm_unless_a_weight_is_set(train):
    paper = train(gossip={"mixing": "plain-average"})
    assert is_same(paper, train(**NONE))
    assert DAMPED_MOMENTUM not in paper.tensors
    assert is_same(train(gossip={"mixing": "plain-average"}, hyperparameters={"momentumWeight": 1}), train())


def ppo(**hyperparameters):
    return {
        "algorithm": "GALA-PPO",
        "hyperparameters": {"rolloutLength": 4, "epochs": 1, "rollingWindow": False, **hyperparameters},
    }


@pytest.mark.parametrize(("learners", "weight"), [(1, 0), (9, 2), (100, 3)])
def test_the_default_weight_of_ppo_follows_the_number_of_learners(train, learners, weight):
    default = train(learners=4, scale_to=learners, **ppo())
    assert is_same(default, train(learners=learners, **ppo(momentumWeight=weight)))
    assert not is_same(default, train(learners=learners, **ppo(momentumWeight=weight + 0.1)))


@pytest.mark.slow
def test_ppo_on_images_has_momentum_only_if_a_weight_is_set(train):
    atari = {"environment": {"id": "ALE/Pong-v5", "simulators": 1}}
    assert OUTER_MOMENTUM not in train(**atari, **ppo()).tensors
    assert train(**atari, **ppo(momentumWeight=1)).tensors[OUTER_MOMENTUM].any()


def test_ppo_that_began_without_momentum_resumes_without(train, tmp_path):
    earlier = train(**ppo(momentumWeight=0))
    resumed = train(resumes=earlier, **ppo())
    assert is_same(resumed, train(resumes=earlier, **ppo(momentumWeight=0)))
    assert not is_same(resumed, train(resumes=earlier, **ppo(momentumWeight=1)))
    assert json.loads((checkpoint.save(tmp_path, resumed) / "state.json").read_text())["features"] == []


@pytest.mark.slow
def test_ppo_resumes_with_its_average_and_the_rule_that_it_began_with(train, tmp_path):
    path = checkpoint.save(tmp_path, train(**ppo()))
    assert json.loads((path / "state.json").read_text())["features"] == [OUTER_MOMENTUM]
    earlier = checkpoint.load(path)
    assert not is_same(train(resumes=earlier, **ppo()), earlier)
    earlier.tensors[OUTER_MOMENTUM].zero_()
    assert is_same(train(resumes=earlier, **ppo()), earlier)
    earlier.tensors[OUTER_RULE][0] = 0.5
    resumed = train(resumes=earlier, **ppo())
    assert not is_same(resumed, earlier)
    assert resumed.tensors[OUTER_RULE][0] == 0.5


def test_a_run_that_began_without_momentum_resumes_without_unless_a_weight_is_set(train):
    earlier = train(**NONE)
    resumed = train(resumes=earlier)
    assert is_same(resumed, earlier)
    assert DAMPED_MOMENTUM not in resumed.tensors
    assert is_same(train(resumes=earlier, hyperparameters={"momentumWeight": 1}), train())


def test_a_resumed_learner_continues_its_average(train):
    earlier = train()
    assert not is_same(train(resumes=earlier), earlier)
    earlier.tensors[DAMPED_MOMENTUM].zero_()
    assert is_same(train(resumes=earlier), earlier)


def test_a_run_that_began_with_undamped_momentum_keeps_that_rule(train, tmp_path):
    earlier = train()
    earlier.tensors[MOMENTUM] = earlier.tensors.pop(DAMPED_MOMENTUM).zero_()
    resumed = train(resumes=checkpoint.loads(checkpoint.dumps(earlier)))
    assert not is_same(resumed, train())
    assert DAMPED_MOMENTUM not in resumed.tensors
    assert json.loads((checkpoint.save(tmp_path, resumed) / "state.json").read_text())["features"] == [MOMENTUM]


def test_an_average_of_the_wrong_shape_restarts_with_a_warning(train, caplog):
    earlier = train()
    earlier.tensors[DAMPED_MOMENTUM] = torch.ones(3)
    assert is_same(train(resumes=earlier), earlier)
    assert "the stored momentum has the shape [3]" in caplog.text


def test_a_run_of_one_learner_keeps_momentum_for_when_it_grows(train):
    assert is_same(train(resumes=train(learners=1)), train())


@pytest.mark.parametrize(("spec", "features"), [({}, [DAMPED_MOMENTUM]), (NONE, [])])
def test_only_a_checkpoint_with_momentum_lists_it(train, tmp_path, spec, features):
    state = train(**spec)
    path = checkpoint.save(tmp_path, state)
    assert json.loads((path / "state.json").read_text())["features"] == features
    for loaded in (checkpoint.load(path), checkpoint.loads(checkpoint.dumps(state))):
        torch.testing.assert_close(loaded.tensors, state.tensors, rtol=0, atol=0)
