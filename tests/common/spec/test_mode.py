"""The one table of a learner's modes, with the reason for each fallback and the warnings."""

import pytest

from gala.spec import list_warnings, parse
from gala.spec.mode import Marks, ModeFacts, choose_mode

ASYNC = {"id": "CartPole-v1", "kwargs": {"vectorization_mode": "async"}}
ALONE = {"id": "CartPole-v1", "independent": True}
PONG = {"id": "ALE/Pong-v5"}
DIAGNOSTICS = {"diagnostics": {"everyUpdates": 2}}
RING, FAST = "window lockstep by-steps relay", "window independent by-steps relay"
WHOLE, EXACT = "rollouts lockstep average relay", "rollouts lockstep average"
NEW, OLD = None, Marks(window=False, independent=False)


def hyper(**fields):
    return {"hyperparameters": fields}


def gossip(**fields):
    return {"gossip": fields}


def make_run(fields):
    spec = {"algorithm": "GALA-PPO", "environment": {"id": "CartPole-v1"}, "learners": 2} | fields
    spec = {name: value for name, value in spec.items() if value is not None}
    return parse({"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": "m"}, "spec": spec})


# fields, traits, marks of the checkpoint -> mode, a part of its reason, the fields that are warned of
TABLE = [
    ({}, {}, NEW, RING, None, []),
    ({"learners": 1}, {}, NEW, "rollouts lockstep", None, []),
    ({"algorithm": "GALA-A2C"}, {}, NEW, WHOLE, None, []),
    ({"algorithm": "PPO", "environment": ASYNC}, {}, NEW, "rollouts lockstep", None, []),
    ({"environment": ASYNC}, {}, NEW, FAST, None, []),
    ({"environment": ASYNC}, {"sees_images": True}, NEW, FAST, None, []),
    ({"environment": ASYNC, "learners": 1}, {}, NEW, "rollouts lockstep", None, []),
    ({"environment": ASYNC | {"independent": False}}, {}, NEW, RING, None, []),
    ({"environment": ALONE, "learners": 1}, {}, NEW, "window independent", None, []),
    ({"environment": ALONE}, {"is_debugged": True}, NEW, RING, "debugger", []),
    # Images and Atari
    ({}, {"sees_images": True}, NEW, RING, None, []),
    ({"environment": PONG}, {"sees_images": True}, NEW, WHOLE, "images", []),
    ({"environment": PONG} | hyper(rollingWindow=True), {"sees_images": True}, NEW, RING, None, []),
    ({"environment": PONG | {"independent": True}}, None, NEW, RING, "threads", ["environment.independent"]),
    ({"environment": PONG | {"processes": 2}}, None, NEW, WHOLE, "images", ["environment.processes"]),
    # Settings that need whole rollouts
    (hyper(rollingWindow=False), {}, NEW, WHOLE, "rollingWindow", []),
    (hyper(momentumWeight=0), {}, NEW, WHOLE, "momentumWeight", []),
    (hyper(rolloutLength=3, rollingWindow=True), {}, NEW, WHOLE, "below 4", ["hyperparameters.rollingWindow"]),
    (gossip(maxStaleness=5), {}, NEW, EXACT, "maxStaleness", []),
    ({"environment": ALONE, "policy": {"recurrent": True}}, {}, NEW, FAST, None, []),
    (
        {"environment": ASYNC} | gossip(everyUpdates=2),
        *({}, NEW, WHOLE, "everyUpdates", ["environment.kwargs.vectorization_mode"]),
    ),
    (DIAGNOSTICS, {}, NEW, EXACT, "diagnostics", ["diagnostics.everyUpdates"]),
    (DIAGNOSTICS | {"algorithm": "GALA-A2C"}, {}, NEW, EXACT, "diagnostics", ["diagnostics.everyUpdates"]),
    (DIAGNOSTICS | hyper(rollingWindow=False) | gossip(relay=False), {}, NEW, EXACT, "rollingWindow", []),
    # Mixing and the relay
    (gossip(mixing="push-sum"), {}, NEW, "window lockstep push-sum", "push-sum", []),
    (gossip(mixing="plain-average", relay=True), {}, NEW, "window lockstep plain-average", "plain", ["gossip.relay"]),
    ({}, {"takes_index": True}, NEW, RING, None, []),
    (gossip(relay=False), {}, NEW, "window lockstep by-steps", None, []),
    ({"algorithm": "GALA", "trainer": {"id": "a:B"}, "environment": None}, {}, NEW, "custom average", "may differ", []),
    # Resumed runs
    ({}, {}, OLD, WHOLE, "began with whole rollouts", []),
    (hyper(rollingWindow=True), {}, OLD, RING, None, []),
    ({"policy": {"recurrent": True}}, {}, OLD, WHOLE, "began with whole rollouts", []),
    ({"environment": ALONE}, {}, OLD, FAST, None, []),
    ({"environment": ASYNC}, {}, Marks(window=True, independent=False), RING, "began in lockstep", []),
    ({"environment": ASYNC}, {"sees_images": True}, Marks(window=True, independent=True), FAST, None, []),
]


@pytest.mark.parametrize(("fields", "traits", "began", "expected", "reason", "warned"), TABLE)
def test_the_mode(fields, traits, began, expected, reason, warned):
    run = make_run(fields)
    mode, _, warnings = choose_mode(
        run.spec, ModeFacts.guess(run.spec) if traits is None else ModeFacts(**traits), began
    )
    shown = mode.to_json()
    assert (
        " ".join(filter(None, [shown["update"], shown["stepping"], shown["mixing"], "relay" * shown["relay"]]))
        == expected
    )
    assert reason in shown["description"].partition("(")[2] if reason else not mode.reasons
    assert [warning.partition(":")[0] for warning in warnings] == [f"spec.{field}" for field in warned]
    assert set(warnings) <= set(list_warnings(run))


def test_learners_with_memory_that_share_a_batch_keep_the_gain_of_outer_momentum():
    fields = {"learners": 4, **hyper(stepsPerUpdate=2048, minibatches=4, learningRate=1e-3)}
    plain, remembers = (make_run(fields | {"policy": {"recurrent": each}}).spec for each in (False, True))
    assert [choose_mode(each, ModeFacts()).mode.batch.rate_weight for each in (plain, remembers)] == [1, 2]
    assert choose_mode(remembers, ModeFacts(), OLD).mode.batch.rate_weight == 1


def test_one_learner_marks_the_mode_that_it_takes_when_the_run_grows():
    alone, grown = (make_run({"environment": ASYNC, "learners": learners}).spec for learners in (1, 4))
    marks = choose_mode(alone, ModeFacts()).marks
    assert choose_mode(grown, ModeFacts(), marks).mode.stepping == "independent"
