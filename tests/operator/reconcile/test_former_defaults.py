"""An upgrade of the operator does not change the hyperparameters of a run that has started."""

import dataclasses
import json

import pytest

from gala import names


def applied_epsilon(actions):
    (config_map,) = [manifest for manifest in actions.apply if manifest["kind"] == "ConfigMap"]
    return json.loads(config_map["data"]["plan.json"])["spec"]["hyperparameters"]["rmsPropEpsilon"]


def test_a_new_run_has_the_present_default(scene):
    run = scene(algorithm="A3C").start()
    run.edit(totalSteps=777)
    assert applied_epsilon(run.step()) == 8e-4


def test_a_run_of_an_older_operator_keeps_the_former_default_until_it_sets_the_field(scene):
    run = scene(algorithm="A3C", hyperparameters={"rmsPropEpsilon": 0.1}).start()
    # That operator made the same ConfigMap for a document without the field.
    assert names.ANNOTATION_DEFAULTS not in run.children["ConfigMap/pong-plan"].annotations
    document = {**run.run.document, "spec": {**run.run.document["spec"], "hyperparameters": {}}}
    run.run = dataclasses.replace(run.run, document=document)
    assert not run.step().apply
    run.edit(totalSteps=777)
    assert applied_epsilon(run.step()) == 0.1
    run.edit(hyperparameters={"rmsPropEpsilon": 8e-4})
    assert applied_epsilon(run.step()) == 8e-4


def test_learners_are_told_which_changed_defaults_are_unset_if_they_may_resume_a_stored_run(scene):
    spec = {"algorithm": "GALA-PPO", "environment": {"id": "Hopper-v5"}, "hyperparameters": {"epochs": 4}}
    run = scene(**spec, storage={"uri": "s3://runs"}).start()
    run.edit(totalSteps=777)
    actions = run.step()
    (config_map,) = [manifest for manifest in actions.apply if manifest["kind"] == "ConfigMap"]
    hyperparameters = json.loads(config_map["data"]["plan.json"])["spec"]["hyperparameters"]
    assert (hyperparameters["epochs"], hyperparameters["clipRange"]) == (4, 0.2)
    unset = {"learning_rate", "value_coefficient", "entropy_coefficient", "minibatches", "clip_range"}
    assert set(config_map["data"][names.UNSET_FILE].split()) == unset


def applied_spec(actions):
    (config_map,) = [manifest for manifest in actions.apply if "plan.json" in manifest.get("data", ())]
    return json.loads(config_map["data"]["plan.json"])["spec"]


def test_scaling_leaves_each_learner_its_simulators(scene):
    run = scene(algorithm="PPO", environment={"id": "Hopper-v5"}, learners=2).start()
    run.edit(learners=4)
    spec = applied_spec(run.step())
    assert (spec["learners"], spec["environment"]["simulators"], spec["environment"]["totalSimulators"]) == (4, 8, 16)


@pytest.mark.parametrize("suspend", [False, True])
def test_a_scaled_run_keeps_its_simulators_when_its_plan_is_lost(scene, suspend):
    run = scene(algorithm="PPO", environment={"id": "Hopper-v5"}, learners=1).start()
    run.edit(learners=3)
    before = applied_spec(run.step())
    run.edit(runPolicy={"suspend": suspend})
    run.step()
    del run.children["ConfigMap/pong-plan"]
    run.edit(runPolicy={})
    assert applied_spec(run.step()) == before
    assert before["environment"]["simulators"] == run.status["simulators"] == 16


def test_a_run_that_is_scaled_before_its_start_divides_its_simulators_anew(scene):
    run = scene(algorithm="PPO", environment={"id": "Hopper-v5"}, learners=1, runPolicy={"suspend": True})
    run.step()
    run.edit(learners=4, runPolicy={})
    assert applied_spec(run.step())["environment"]["simulators"] == 4


def test_the_learners_of_an_older_operators_run_each_keep_their_batch(scene):
    environment = {"id": "Hopper-v5", "simulators": 16}
    run = scene(algorithm="PPO", environment=environment, hyperparameters={"rolloutLength": 128}).start()
    run.edit(hyperparameters={})  # that operator made the same ConfigMap for such a document
    assert not run.step().apply
    run.edit(totalSteps=777)
    assert applied_spec(run.step())["hyperparameters"]["rolloutLength"] == 128
    del run.children["ConfigMap/pong-plan"]
    assert applied_spec(run.step())["hyperparameters"]["rolloutLength"] == 128
