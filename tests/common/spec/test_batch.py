"""The run's simulators and batch: each learner's part, the warnings, and the way through documents and plans."""

import json

import pytest

from gala import spec
from gala.formats.mode import Batch
from gala.placement import memory
from gala.plan import BASE_FEATURE, RunPlan, plan
from gala.spec.batch import Seen
from gala.spec.checks.changes import changed_common_fields
from gala.spec.checks.former_defaults import keep_former_defaults
from gala.spec.mode import Marks, ModeFacts, choose_mode

FIELD = "spec.hyperparameters.stepsPerUpdate"
UNSET = {"simulators": None, "stepsPerUpdate": None}


def parse(learners=4, algorithm="GALA-PPO", simulators=16, total=10**7, environment=(), **hyper):
    fields = {"algorithm": algorithm, "learners": learners, "totalSteps": total}
    fields |= {"environment": {"id": "CartPole-v1", "simulators": simulators, **dict(environment)}}
    fields |= {"hyperparameters": {"stepsPerUpdate": 2048, "learningRate": 1e-3} | hyper}
    return spec.parse({"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": "t"}, "spec": fields})


def find_mode(run, began=None, **traits):
    return choose_mode(run.spec, ModeFacts(**{"seen": Seen(1, True)} | traits), began).mode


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
        (UNSET | {"learners": 1}, (128, 32, 2048), ""),
        (UNSET | {"learners": 3}, (114, 11, 2052, 32 / 3 / 11), ""),
        (UNSET | {"learners": 8}, (128, 4, 2048), ""),
        (UNSET | {"learners": 8, "algorithm": "PPO"}, (128, 32, 2048), ""),
        (UNSET | {"learners": 32, "total": 100_000}, (64, 1, 2048), ""),
        (UNSET | {"rolloutLength": 8, "minibatches": 8}, (8, 2, 128), ""),
        (UNSET | {"environment": {"totalSimulators": 64}}, (128, 8, 8192), ""),
        (UNSET | {"environment": {"id": "ALE/Pong-v5"}}, None, ""),
        ({"simulators": None, "stepsPerUpdate": 512}, (32, 2, 512), ""),
        ({"stepsPerUpdate": None}, (32, 8, 2048), ""),
        ({"stepsPerUpdate": None, "simulators": 2}, (128, 4, 1024), ""),
        ({"stepsPerUpdate": None, "simulators": 4, "algorithm": "PPO"}, (128, 32, 2048), ""),
    ],
)
def test_each_learner_gets_its_part_or_the_run_says_why_not(fields, batch, warning):
    run = parse(**fields)
    for each in (run, spec.parse(run.document()), RunPlan.from_json(plan(run).to_json())):
        assert each.spec == run.spec
        assert ((found := find_mode(each).batch) and found[:4]) == (batch and Batch(*batch)[:4])
    assert [line.startswith(FIELD) and warning in line for line in spec.list_warnings(run)] == [True] * bool(warning)


@pytest.mark.parametrize(
    ("fields", "simulators"),
    [
        ({"learners": 1}, 16),
        ({"learners": 3}, 6),
        ({"learners": 32}, 1),
        ({"algorithm": "GALA-A2C"}, 16),
        ({"environment": {"id": "ALE/Pong-v5"}}, 16),
        ({"environment": {"id": "ALE/Pong-v5"}, "stepsPerUpdate": 2048}, 4),
        ({"algorithm": "IMPALA", "environment": {"totalSimulators": 12}}, 4),
    ],
)
def test_the_learners_divide_the_simulators(fields, simulators):
    assert parse(**UNSET | fields).spec.environment.simulators == simulators


@pytest.mark.parametrize("algorithm", ["GALA-PPO", "PPO"])
@pytest.mark.parametrize("fields", [{}, {"stepsPerUpdate": None, "total": 100_000}], ids=str)
def test_long_episodes_keep_one_learners_rollout_and_ranks_their_number_of_minibatches(algorithm, fields):
    run = parse(8, algorithm, **fields)
    short, long = (find_mode(run, seen=Seen(length, True)).batch for length in (4, 40))
    assert (short.rollout_length, long.rollout_length) == (16, 128)
    assert long.minibatches == short.minibatches * (1 if algorithm == "PPO" else 8)


def test_a_batch_with_all_simulators_keeps_its_size_despite_long_episodes():
    run = parse(8, simulators=None, environment={"totalSimulators": 128})
    assert find_mode(run, seen=Seen(40, True)).batch[:3] == (16, 4, 2048)


@pytest.mark.parametrize("began", [UNSET, {"stepsPerUpdate": None, "rolloutLength": 128}, {}], ids=str)
def test_a_run_continues_with_the_simulators_and_the_batch_that_it_began_with(began):
    started = RunPlan.from_json(plan(parse(4, **began)).to_json()).spec
    document = parse(8, simulators=None, stepsPerUpdate=started.hyperparameters.steps_per_update)
    kept = keep_former_defaults(document, started)
    assert kept.document()["spec"] == started.model_dump(mode="json", by_alias=True) | {"learners": 8}


def test_other_learners_do_not_make_another_run_but_other_simulators_do():
    assert not spec.changed_immutable_fields(parse(2, **UNSET), parse(8, **UNSET))
    other = parse(2, **UNSET, environment={"totalSimulators": 32})
    assert spec.changed_immutable_fields(parse(2, **UNSET), keep_former_defaults(other, parse(2, **UNSET).spec))


@pytest.mark.parametrize(
    ("fields", "gain"),
    [
        ({"learners": 1}, 1),
        ({"learners": 4}, 2),
        ({"learners": 16}, 1e-3 / 3e-4),
        ({"learningRate": 3e-3}, 1),
        ({"algorithm": "PPO"}, 1),
    ],
)
def test_a_ring_that_shares_the_batch_raises_a_low_rate(fields, gain):
    assert find_mode(parse(**UNSET | {"learningRate": None} | fields)).batch.rate_weight == pytest.approx(gain)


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
    assert json.loads(plan(parse(**UNSET)).to_json())["features"] == [BASE_FEATURE, "environment.totalSimulators"]
    assert json.loads(plan(parse(1, **UNSET)).to_json())["features"] == [BASE_FEATURE]


def test_the_warning_about_few_updates_counts_the_runs_batch_and_names_the_field():
    assert not spec.list_warnings(parse(total=20_480))
    for fields, updates, remedy in (
        ({"total": 8000}, 4, FIELD),
        ({"total": 8000} | UNSET, 4, "rolloutLength"),
        ({"total": 20_480, "stepsPerUpdate": None, "rolloutLength": 128}, 3, "totalSimulators"),
    ):
        [warning] = spec.list_warnings(parse(**fields))
        assert f"{updates} updates" in warning
        assert remedy in warning


def test_the_memory_estimate_has_the_learners_longest_rollout():
    sizes = memory.Sizes(rows=16, observation_bytes=100, parameters=10)
    runs = parse(1), parse(4), parse(4, discount=0.5)
    one, four, short = (memory.estimate_tensors(run.spec, 0, sizes)[-1] for run in runs)
    assert (one.size, one.size, four.field) == (four.size, 4 * short.size, FIELD)
