"""An upgrade of the operator does not change the hyperparameters of a run that has started."""

import dataclasses
import json

import pytest

from action_names import deleted, made
from gala import names
from gala.algorithms import NEEDS_VECTORS, TOO_FEW_STEPS
from run_documents import CORRECTION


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


def refuse_images(run, per_pod=1):
    if per_pod == 1:
        run.fail(0, exit_code=2, termination_message=f"{NEEDS_VECTORS}, but they are a camera; use GALA-SAC")
    else:
        run.pod(0, ready=False)
        run.supervise(1, "failed", exit_code=2, restarts=1, failures=1, message=NEEDS_VECTORS)


@pytest.mark.parametrize(("per_pod", "pods"), [(1, ["pong-0", "pong-1"]), (2, ["pong-0"])])
def test_a_correction_whose_learner_finds_images_starts_over_with_sac(scene, per_pod, pods):
    run = scene(**CORRECTION, learners=2, worker={"learnersPerPod": per_pod, "gpus": 0})
    del run.run.document["spec"]["algorithm"]
    assert applied_spec(run.step())["algorithm"] == run.status["algorithm"] == "GALA-MB"
    for rank in range(0, 2, per_pod):
        run.pod(rank, ready=False)
    refuse_images(run, per_pod)
    assert not run.step().delete  # the choice is recorded first
    actions = run.step()
    assert applied_spec(actions)["algorithm"] == run.status["algorithm"] == "GALA-SAC"
    assert deleted(actions) == pods
    run.pods.clear()
    run.supervisors.clear()  # the new pods have the same uids here
    assert made(run.step()) == pods
    run.start()
    assert (run.status["state"], run.status["algorithm"], run.status["epoch"]) == ("Running", "GALA-SAC", 0)
    assert not any(entry["failures"] for entry in run.status["learnerStatuses"])


def test_a_run_that_names_its_algorithm_fails_on_images(scene):
    run = scene(**CORRECTION, algorithm="GALA-MB", learners=1)
    run.step()
    refuse_images(run)
    run.step()
    assert (run.status["state"], run.status["algorithm"]) == ("Failed", "GALA-MB")
    assert "use GALA-SAC" in run.status["message"]


def test_a_run_that_names_no_algorithm_keeps_the_one_that_it_began_with(scene):
    run = scene(**CORRECTION, algorithm="GALA-SAC").start()
    del run.run.document["spec"]["algorithm"]
    assert not run.step().apply
    assert (run.status["state"], run.status["algorithm"]) == ("Running", "GALA-SAC")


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


def offers_sac(actions):
    return any(names.PREFERS_SAC_FILE in manifest.get("data", ()) for manifest in actions.apply)


def test_a_small_budget_starts_over_with_sac_if_its_learner_finds_continuous_actions(scene):
    small = {"environment": {"id": "Pendulum-v1"}, "totalSteps": 2000, "learners": 1}
    assert not offers_sac(scene(**small, algorithm="GALA-PPO").step())
    run = scene(**small)
    del run.run.document["spec"]["algorithm"]
    assert offers_sac(run.step())
    run.pod(0, ready=False)
    run.fail(0, exit_code=2, termination_message=f"{TOO_FEW_STEPS}; use GALA-SAC")
    run.step()
    actions = run.step()
    assert applied_spec(actions)["algorithm"] == run.status["algorithm"] == "GALA-SAC"
    assert (deleted(actions), offers_sac(actions)) == (["pong-0"], False)


def test_a_small_run_that_has_trained_is_not_offered_sac(scene):
    run = scene(environment={"id": "Pendulum-v1"}, totalSteps=2000, learners=1)
    del run.run.document["spec"]["algorithm"]
    run.step()
    run.status["steps"] = 100
    actions = run.step()
    assert (applied_spec(actions)["algorithm"], offers_sac(actions)) == ("GALA-PPO", False)
