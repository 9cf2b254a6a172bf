"""PPO's defaults depend on what it trains on."""

import gymnasium
import pytest

from gala.algorithms import ALGORITHMS, VECTOR_PPO_DEFAULTS
from gala.errors import SpecError
from gala.spec import parse
from gala.spec.checks.advice import describe_defaults_on_images
from gala.spec.defaults import trains_on_images


def make_spec(environment="Hopper-v5", simulators=16, **spec):
    spec = {"algorithm": "GALA-PPO", "environment": {"id": environment, "simulators": simulators}, **spec}
    run = parse({"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": "a"}, "spec": spec})
    return run.spec


def read_defaults(*arguments, **spec):
    return make_spec(*arguments, **spec).hyperparameters.model_dump(include=set(VECTOR_PPO_DEFAULTS), by_alias=False)


@pytest.mark.parametrize("algorithm", ["GALA-PPO", "PPO"])
def test_images_keep_the_defaults_for_atari(algorithm):
    atari = ALGORITHMS["GALA-PPO"].former_defaults
    assert read_defaults(algorithm=algorithm) == VECTOR_PPO_DEFAULTS
    assert read_defaults("ALE/Pong-v5", algorithm=algorithm) == atari
    assert read_defaults("CarRacing-v3", algorithm=algorithm, policy={"network": "nature-32"}) == atari


@pytest.mark.parametrize(
    ("spec", "minibatches"),
    [
        ({"simulators": 4096}, 32),
        ({"simulators": 4}, 8),
        ({"simulators": 1, "hyperparameters": {"rolloutLength": 4}}, 4),
        ({"policy": {"recurrent": True}}, 4),
        ({"policy": {"memory": {"id": "lstm"}}}, 4),
    ],
)
def test_the_default_minibatches_fit_the_rollout(spec, minibatches):
    assert read_defaults(**spec)["minibatches"] == minibatches


def test_images_that_the_document_does_not_reveal_get_a_notice_unless_ppo_is_tuned():
    assert "policy.network nature-32" in describe_defaults_on_images(make_spec("CarRacing-v3"))
    for spec in ({"environment": "ALE/Pong-v5"}, {"algorithm": "A2C"}, {"hyperparameters": {"epochs": 3}}):
        assert not describe_defaults_on_images(make_spec(**spec))


def test_the_document_names_the_same_atari_games_as_the_simulators():
    from gala_worker.environments.atari import atari_ids

    forms = ("{}", "{}-v5", "{}-v1", "ALE/{}-v5", "ale_py:{}-ramNoFrameskip-v4", "{}Deterministic-v0")
    ids = {
        form.format(game)
        for game in atari_ids._games()
        for form in forms
        if form != "{}" or f"{game}-v4" in gymnasium.registry
    }
    for each in ids | set(gymnasium.registry) | {"Blackjack"}:
        assert trains_on_images({"environment": {"id": each}}) == atari_ids.is_atari(each), each


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        ({"algorithm": "A2C", "hyperparameters": {"targetKl": 0.01}}, "targetKl: must be unset except"),
        ({"hyperparameters": {"learningRateSchedule": "adaptive"}}, "must not be adaptive without"),
    ],
)
def test_a_target_kl_needs_ppo_and_an_adaptive_rate_needs_a_target(spec, message):
    with pytest.raises(SpecError, match=message):
        read_defaults(**spec)
