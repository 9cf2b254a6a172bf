"""A document without an algorithm gets one that suits its task, and a run keeps the defaults that it began with."""

import pytest

from gala import spec
from gala.errors import SpecError
from gala.spec.checks.advice import list_warnings, prefers_sac
from gala.spec.checks.former_defaults import keep_former_defaults
from gala.spec.learning import DEFAULT_MODEL_GRADIENT_STEPS
from run_documents import CHOSEN_ALGORITHMS, CORRECTION, with_spec

POLE, PONG = {"id": "CartPole-v1"}, {"id": "ALE/Pong-v5"}


def parse(**fields):
    return spec.parse(with_spec(**fields))


@pytest.mark.parametrize(("fields", "algorithm"), CHOSEN_ALGORITHMS)
def test_a_run_is_the_same_as_if_it_named_the_algorithm_and_records_it(fields, algorithm):
    run = parse(**fields)
    assert run == parse(**fields, algorithm=algorithm)
    assert run.document()["spec"]["algorithm"] == algorithm


def test_a_correction_gets_few_steps_from_one_simulator_and_no_warning():
    run = parse(**CORRECTION)
    assert (run.spec.total_steps, run.spec.environment.simulators, list_warnings(run)) == (10_000, 1, [])
    several = parse(environment=CORRECTION["environment"] | {"simulators": 3}, totalSteps=5).spec
    assert (several.total_steps, several.environment.simulators) == (5, 3)


@pytest.mark.parametrize("hyperparameters", [{}, {"gradientStepsPerStep": DEFAULT_MODEL_GRADIENT_STEPS}])
def test_the_warning_of_few_steps_counts_the_gradient_steps_of_gala_mb(hyperparameters):
    assert not list_warnings(parse(**CORRECTION, totalSteps=2000, hyperparameters=hyperparameters))
    (warning,) = list_warnings(parse(**CORRECTION, totalSteps=600, hyperparameters=hyperparameters))
    assert f"fewer than {1000 * DEFAULT_MODEL_GRADIENT_STEPS:.0f} gradient steps" in warning


@pytest.mark.parametrize("began", [{"algorithm": "GALA-A2C", "learners": 4}, {"algorithm": "GALA-SAC"}, {}])
def test_a_correction_resumes_with_the_algorithm_that_it_began_with_and_its_defaults(began):
    started = parse(**CORRECTION, **began).spec
    assert keep_former_defaults(parse(**CORRECTION), started).spec == started


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, True),
        ({"totalSteps": 18_432}, True),
        ({"learners": 3, "hyperparameters": {"discount": 0.9}}, True),
        ({"totalSteps": 18_433}, False),
        ({"environment": PONG}, False),
        ({"hyperparameters": {"learningRate": 1e-3}}, False),
        ({"hyperparameters": {"epochs": 3}}, False),
        ({"hyperparameters": {"rollingWindow": False}}, False),
        ({"policy": {"recurrent": True}}, False),
        ({"policy": {"pretrained": "model.safetensors"}}, False),
    ],
    ids=str,
)
def test_sac_is_preferred_for_few_steps_unless_a_setting_is_made_for_ppo(fields, expected):
    assert prefers_sac(parse(**{"environment": POLE, "totalSteps": 2000} | fields)) == expected


def test_a_run_that_got_sac_keeps_it_with_more_steps():
    started = parse(environment=POLE, totalSteps=2000, algorithm="GALA-SAC").spec
    kept = keep_former_defaults(parse(environment=POLE, totalSteps=10**6), started)
    assert kept == parse(environment=POLE, totalSteps=10**6, algorithm="GALA-SAC")


def test_a_run_has_one_learner_unless_its_algorithm_needs_a_server():
    assert [parse(algorithm=name).spec.learners for name in (None, "PPO", "A3C", "IMPALA")] == [1, 1, 4, 4]


@pytest.mark.parametrize("fields", [{"topology": {"peers": 2}}, {"runPolicy": {"minLearners": 2}}])
def test_a_document_that_needs_several_learners_gets_four_and_so_resumes_its_run(fields):
    started = parse(environment=POLE, algorithm="GALA-A2C", learners=4, **fields).spec
    assert keep_former_defaults(parse(environment=POLE, **fields), started).spec == started


@pytest.mark.parametrize(
    ("environment", "policy", "expected"),
    [
        (PONG, {}, True),
        ({"id": "BreakoutNoFrameskip-v4"}, {"network": "nature-32", "normalizeImages": None}, True),
        (PONG, {"normalizeImages": False}, False),
        (PONG, {"network": "mine:Eyes"}, False),
        (PONG, {"network": "mlp"}, False),
        (PONG | {"kwargs": {"obs_type": "ram"}}, {}, False),
        ({"id": "CarRacing-v3"}, {}, False),
    ],
)
def test_the_screen_of_an_atari_game_is_normalised_for_the_built_in_network(environment, policy, expected):
    assert parse(environment=environment, policy=policy).spec.policy.normalize_images is expected


@pytest.mark.parametrize("environment", [POLE, PONG])
def test_a_run_that_began_with_the_former_defaults_keeps_them_and_their_hyperparameters(environment):
    former = {"algorithm": "GALA-A2C", "learners": 4, "policy": {"normalizeImages": False}}
    given = {"environment": environment, "hyperparameters": {"discount": 0.9}}
    started = parse(**given, **former).spec
    assert keep_former_defaults(parse(**given, totalSteps=7), started) == parse(**given, **former, totalSteps=7)
    assert keep_former_defaults(parse(**given, learners=1), started).spec.learners == 1


def test_a_trainer_without_an_environment_keeps_its_four_learners():
    document = {**with_spec(), "spec": {"algorithm": "GALA", "trainer": {"id": "mine:Trainer"}}}
    started = spec.parse({**document, "spec": document["spec"] | {"learners": 4}}).spec
    assert keep_former_defaults(spec.parse(document), started).spec == started


def test_a_field_that_the_document_sets_is_not_replaced():
    started, run = parse(environment=POLE, algorithm="GALA-A2C").spec, parse(environment=POLE, algorithm="GALA-PPO")
    assert keep_former_defaults(run, started) == run


def test_a_field_that_the_kept_algorithm_refuses_is_an_error():
    started = parse(environment=POLE, algorithm="GALA-A2C").spec
    with pytest.raises(SpecError, match="targetKl"):
        keep_former_defaults(parse(environment=POLE, hyperparameters={"targetKl": 0.01}), started)
