"""A run that began with a former default keeps it, unless its document sets the field."""

import pytest

from gala.spec import parse
from gala.spec.checks.former_defaults import keep_former_defaults


def make_run(algorithm="A3C", **hyperparameters):
    spec = {"algorithm": algorithm, "environment": {"id": "CartPole-v1"}, "hyperparameters": hyperparameters}
    return parse({"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": "pole"}, "spec": spec})


def test_the_default_of_a3c_equals_that_of_a2c_for_a_summed_loss():
    a2c, a3c = make_run("A2C").spec, make_run().spec
    steps = a3c.hyperparameters.rollout_length * a3c.environment.simulators
    assert a3c.hyperparameters.rms_prop_epsilon == pytest.approx(steps * a2c.hyperparameters.rms_prop_epsilon)


@pytest.mark.parametrize(
    ("started", "given", "expected"),
    [
        (0.1, {}, 0.1),
        (0.1, {"rmsPropEpsilon": None}, 0.1),
        (0.1, {"rmsPropEpsilon": 8e-4}, 8e-4),
        (8e-4, {}, 8e-4),
        (0.05, {}, 8e-4),
    ],
)
def test_only_an_unset_field_of_a_run_with_the_former_default_keeps_it(started, given, expected):
    kept = keep_former_defaults(make_run(learningRate=0.01, **given), make_run(rmsPropEpsilon=started).spec)
    assert kept == make_run(learningRate=0.01, rmsPropEpsilon=expected)


def test_other_algorithms_return_to_their_default():
    assert keep_former_defaults(make_run("A2C"), make_run("A2C", rmsPropEpsilon=0.1).spec) == make_run("A2C")


def test_ppo_keeps_each_former_default_that_it_began_with():
    started = make_run("GALA-PPO", learningRate=2.5e-4, epochs=4, minibatches=4, clipRange=0.3).spec
    kept = keep_former_defaults(make_run("GALA-PPO", minibatches=32, clipRange=0.3), started)
    assert kept == make_run("GALA-PPO", learningRate=2.5e-4, epochs=4, minibatches=32, clipRange=0.3)
