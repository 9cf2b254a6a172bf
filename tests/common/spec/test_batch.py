"""`hyperparameters.stepsPerUpdate`: each learner's part, the warnings, and the way through documents and plans."""

import json

import pytest

from gala import spec
from gala.formats.mode import Batch
from gala.placement import memory
from gala.plan import RunPlan, plan
from gala.spec.checks.changes import changed_common_fields
from gala.spec.mode import Marks, Traits, choose_mode

FIELD = "spec.hyperparameters.stepsPerUpdate"


def parse(learners=4, algorithm="GALA-PPO", simulators=16, total=10**7, **hyper):
    fields = {"algorithm": algorithm, "learners": learners, "totalSteps": total}
    fields |= {"environment": {"id": "CartPole-v1", "simulators": simulators}}
    fields |= {"hyperparameters": {"stepsPerUpdate": 2048} | hyper}
    return spec.parse({"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": "t"}, "spec": fields})


def find_mode(run, began=None, **traits):
    return choose_mode(run.spec, Traits(**traits), began).mode


@pytest.mark.parametrize(
    ("fields", "batch", "warning"),
    [
        ({"learners": 1}, (128, 32, 2048), ""),
        ({"learners": 3}, (43, 11, 2064, 32 / 3 / 11), ""),
        ({"learners": 8}, (16, 4, 2048), ""),
        ({"simulators": 2}, (256, 8, 2048), ""),
        ({"simulators": 2, "stepsPerUpdate": 512}, (64, 2, 512), ""),
        ({"minibatches": 8}, (32, 2, 2048), ""),
        ({"minibatches": 1}, (32, 1, 2048, 0.25), ""),
        ({"rollingWindow": False}, (32, 32, 2048), ""),
        ({"algorithm": "PPO"}, (32, 32, 2048), ""),
        ({"algorithm": "PPO", "simulators": 1, "learners": 64}, (32, 4, 2048), ""),
        ({"learners": 16}, (16, 4, 4096), "4,096 steps instead of 2,048"),
        ({"learners": 1, "simulators": 1, "stepsPerUpdate": 10**5}, (16_384, 32, 16_384), "at most 16,384"),
        ({"rolloutLength": 128}, None, "rolloutLength is set"),
        ({"rolloutLength": None}, (32, 8, 2048), ""),
        ({"algorithm": "GALA-A2C"}, None, "no effect with algorithm GALA-A2C"),
        ({"algorithm": "IMPALA"}, None, "no effect with algorithm IMPALA"),
        ({"stepsPerUpdate": None, "rolloutLength": 64}, None, ""),
    ],
)
def test_each_learner_gets_its_part_or_the_run_says_why_not(fields, batch, warning):
    run = parse(**fields)
    for each in (run, spec.parse(run.document()), RunPlan.from_json(plan(run).to_json())):
        assert each.spec == run.spec
        assert ((found := find_mode(each).batch) and found[:4]) == (batch and Batch(*batch)[:4])
    assert [line.startswith(FIELD) and warning in line for line in spec.list_warnings(run)] == [True] * bool(warning)


def test_the_mode_shows_the_derived_values():
    shown = find_mode(parse()).to_json()
    assert (shown["rolloutLength"], shown["minibatches"], shown["stepsPerUpdate"]) == (32, 8, 2048)
    assert all(part in shown["description"] for part in ("2,048 steps", "rollouts of 32", "8 minibatches"))


def test_the_steps_of_all_agents_in_a_game_count():
    assert find_mode(parse(), rows=32).batch == Batch(16, 8, 2048, horizon=64)


def test_images_get_the_window_unless_the_run_began_without():
    assert find_mode(parse(), sees_images=True).update == "window"
    assert find_mode(parse(), Marks(window=False, independent=False), sees_images=True).update == "rollouts"


def test_scaling_changes_no_field_that_synchronous_ranks_share():
    assert not changed_common_fields(parse(2, "PPO"), parse(8, "PPO"))
    assert changed_common_fields(parse(2, "PPO"), parse(2, "PPO", rolloutLength=128))


def test_an_older_worker_refuses_the_plan():
    assert json.loads(plan(parse()).to_json())["features"] == ["hyperparameters.stepsPerUpdate"]


def test_the_warning_about_few_updates_counts_the_runs_batch_and_names_the_field():
    assert not spec.list_warnings(parse(total=20_480))
    for run, updates in ((parse(total=8000), 4), (parse(total=20_480, stepsPerUpdate=None, rolloutLength=128), 3)):
        [warning] = spec.list_warnings(run)
        assert f"{updates} updates" in warning
        assert FIELD in warning


def test_the_memory_estimate_has_the_learners_own_rollout():
    sizes = memory.Sizes(rows=16, observation_bytes=100, parameters=10)
    one, four = (memory.estimate_tensors(parse(learners).spec, 0, sizes)[-1] for learners in (1, 4))
    assert (one.size, four.field) == (4 * four.size, FIELD)
