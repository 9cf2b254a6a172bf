"""The runs that use GALA-PPO's rolling window, also after resuming and scaling, and two such learners in a ring."""

import json
from contextlib import ExitStack

import pytest
import torch

from gala.plan import Address, plan
from gala.spec import parse
from gala_worker.checkpointing import checkpoint
from gala_worker.checkpointing.checkpoint import OUTER_MOMENTUM, ROLLING_WINDOW
from ports import hold_port
from ranks import Rank
from waiting import eventually

RATE = 1e-5


def make_run(*, hyperparameters=(), **spec):
    hyper = {
        "rolloutLength": 8,
        "epochs": 4,
        "minibatches": 2,
        "learningRate": RATE,
        "learningRateSchedule": "constant",
    }
    usual = {"algorithm": "GALA-PPO", "environment": {"id": "CartPole-v1", "simulators": 2}, "learners": 2}
    spec = usual | spec | {"hyperparameters": hyper | dict(hyperparameters)}
    return parse({"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": "ring"}, "spec": spec})


@pytest.fixture
def start(loop_thread, tmp_path):
    """Return a function that starts a rank. Its attribute `plan` makes a plan with the same addresses."""
    with ExitStack() as stack:
        ports = [hold_port(stack) for _ in range(4)]

        def make_plan(epoch=0, **spec):
            addresses = [Address(gossip=f"127.0.0.1:{port}", http="no:1") for port in ports]
            return plan(make_run(**spec), epoch=epoch, uid="u", address=addresses.__getitem__)

        def start_rank(rank=0, *, resumes=None, **spec):
            learner = Rank(make_plan(**spec), rank, loop_thread, folder=tmp_path)
            stack.callback(learner.close)
            learner.algorithm.open()
            if resumes is not None:
                learner.algorithm.resume(resumes.tensors)
            learner.begin()
            return learner

        start_rank.plan = make_plan
        yield start_rank


def rolls(learner):
    """Make an update, and return whether it tried to exchange more than once."""
    before = learner.algorithm.stats()
    learner.algorithm.ring._pacer = FreePacer()
    learner.step()
    after = learner.algorithm.stats()
    return after.skips + after.mixes - before.skips - before.mixes > 1


class FreePacer:
    """Allows every exchange, so that their number does not depend on the machine."""

    charging = staticmethod(ExitStack)

    def is_due(self, share):
        return True

    def read_transport_clock(self):
        pass


def stop(learner):
    state = checkpoint.loads(learner.state())
    learner.close()
    return state


@pytest.mark.parametrize(
    "spec", [{}, {"gossip": {"mixing": "push-sum"}}, {"topology": {"type": "OnePeerExponential"}, "learners": 4}]
)
def test_it_is_the_default_for_several_learners(start, spec, tmp_path):
    learner = start(**spec)
    assert rolls(learner)
    assert (learner.counters.updates, learner.counters.steps) == (1, 20)  # the first steps wait for their rewards
    assert "updateKl" in learner.step().record()
    record = json.loads((checkpoint.save(tmp_path, stop(learner)) / "state.json").read_text())
    assert (record["format"], record["features"]) == ("gala-checkpoint/7", [ROLLING_WINDOW])


def test_a_setting_that_needs_whole_rollouts_keeps_them(start):
    learner = start(diagnostics={"everyUpdates": 2})
    assert not rolls(learner)
    assert ROLLING_WINDOW not in stop(learner).tensors


@pytest.mark.slow
def test_images_have_the_window_if_the_run_asks_for_it(start):
    pong = {"environment": {"id": "ALE/Pong-v5", "simulators": 1}}
    assert not rolls(start(**pong))
    learner = start(1, **pong, hyperparameters={"rollingWindow": True})
    assert rolls(learner)
    assert not learner.step().is_skipped


ASYNC = {"id": "CartPole-v1", "simulators": 2, "kwargs": {"vectorization_mode": "async"}}


@pytest.mark.slow
@pytest.mark.parametrize(("environment", "stepping"), [(ASYNC, "independent"), (ASYNC | {"kwargs": {}}, "lockstep")])
def test_a_checkpoint_keeps_the_stepping_that_the_run_began_with(start, environment, stepping):
    assert start(resumes=stop(start(environment=environment)), environment=ASYNC).algorithm.mode.stepping == stepping


@pytest.mark.slow
@pytest.mark.parametrize("began", [{"rollingWindow": False}, {"momentumWeight": 0}], ids=["0.2.0", "0.1.1"])
def test_a_run_that_began_with_whole_rollouts_keeps_them_unless_it_asks_for_the_window(start, began):
    first = start(hyperparameters=began)
    assert not rolls(first)
    earlier = stop(first)
    resumed = start(resumes=earlier)
    assert not rolls(resumed)
    assert stop(resumed).tensors.keys() == earlier.tensors.keys()
    changed = start(resumes=earlier, hyperparameters={"rollingWindow": True})
    assert rolls(changed)
    assert rolls(start(resumes=stop(changed)))


def test_a_run_that_gives_up_the_window_gets_momentum(start):
    resumed = start(resumes=stop(start()), hyperparameters={"rollingWindow": False})
    assert not rolls(resumed)
    assert stop(resumed).tensors[OUTER_MOMENTUM].any()


def test_one_learner_has_the_update_of_plain_ppo_until_the_run_grows(start):
    plain = start(learners=1, hyperparameters={"momentumWeight": 0})
    plain.step()
    expected = stop(plain).tensors["vector"]
    learner = start(learners=1)
    assert not rolls(learner)
    assert torch.equal(learner.flat.vector, expected)
    learner.algorithm.set_plan(start.plan(epoch=1, learners=4))
    assert learner.step().learning_rate == pytest.approx(4 * RATE)
    assert learner.step().learning_rate == pytest.approx(2**0.5 * RATE), "it has mixed with nobody"
    assert rolls(learner)
    learner.algorithm.set_plan(start.plan(epoch=2, learners=1))
    assert not rolls(learner)


@pytest.mark.slow
def test_learners_that_take_turns_mix_and_are_never_caught_up(start):
    """Each is a whole rollout ahead in turn, which is many exchanges."""
    pair = start(0), start(1)
    eventually(lambda: all(learner.algorithm.stats().out_peers for learner in pair))
    pair[0].until(lambda: all(learner.algorithm.stats().mixes >= 5 for learner in pair), pair[1])
    for learner in pair:
        assert not [event for event in learner.algorithm.events() if event["event"] == "caught-up"]
        assert learner.counters.uncounted == 0
        assert learner.algorithm.stats().staleness_updates <= 1
