"""New goals come from a step's own future, and have the task's own rewards. Other tasks are refused by name."""

import itertools
import sys
import warnings

import numpy as np
import pytest

from gala.errors import SimulatorError, UsageError
from gala.formats.notices import Kind
from gala_worker.algorithms.replay.goals.hindsight import SHARE, Futures
from gala_worker.algorithms.replay.steps.buffer import ReplayBuffer, Steps
from gala_worker.system.notices import Channel
from goal_tasks import REAL_GOAL, Count, CrashesInTheFunction, WrongThirdRow
from replay_runs import list_learners, make_run, replace_gradients

INDEPENDENT = {"independent": True}
CRASHING = {"kwargs": {"crash_rate": 0.04}}


@pytest.fixture(autouse=True)
def _begin_counting():
    Count.numbers, Count.events, CrashesInTheFunction.calls = itertools.count(1), [], 0


def make_goal_run(task="Count", steps=300, *, wrappers=(), hyper=(), spec=(), environment=(), **options):
    listed = [{"id": name if ":" in name else f"goal_tasks:{name}"} for name in wrappers]
    environment = {"id": f"goal_tasks:{task}" if ":" not in task else task, "wrappers": listed, **dict(environment)}
    hyper = {"hindsight": True, "gradientStepsPerStep": 0.2, **dict(hyper)}
    return make_run(task, steps, hyper=hyper, spec={"environment": environment, **dict(spec)}, **options)


def draw(learner, count=4000, source=None):
    """Return drawn steps with their new goals, and their achieved goals and goals."""
    rng, hindsight = np.random.default_rng(0), learner.experience.hindsight
    if source is None:
        steps = hindsight.relabel(learner.experience.buffer.sample(count, rng), rng)
    else:
        steps = hindsight.relabel_recorded(source.select(rng.integers(source.size, size=count)), rng)
    read = hindsight._task.read
    achieved, goals = (read(steps.next_observations, key)[:, 0] for key in ("achieved_goal", "desired_goal"))
    np.testing.assert_array_equal(read(steps.observations, "desired_goal")[:, 0], goals)
    return steps, achieved, goals


def assert_goals_of_the_future(learner, *, factor=1.0, ends_at_goal=False, source=None):
    steps, achieved, goals = draw(learner, source=source)
    is_new, stored = goals != REAL_GOAL, learner.experience.buffer.steps if source is None else source
    assert SHARE - 0.06 < is_new.mean() < SHARE + 0.03
    ahead = (goals - achieved)[is_new]
    assert (goals // 100 == achieved // 100)[is_new].all()
    assert (ahead >= 0).all()
    assert set(ahead) >= set(range(6))
    assert np.isin(
        goals[is_new], learner.experience.hindsight._task.read(stored.next_observations, "achieved_goal")
    ).all()
    expected = np.where(goals == achieved, 1.0, -1e-3 * np.abs(goals - achieved))
    np.testing.assert_allclose(steps.rewards, factor * expected, rtol=1e-5)
    ends = dict(zip(zip(stored.episodes, stored.positions, strict=True), stored.terminated, strict=True))
    really_ended = np.array([ends[each] for each in zip(steps.episodes, steps.positions, strict=True)])
    assert (really_ended & is_new).any()
    np.testing.assert_array_equal(steps.terminated, really_ended | (ends_at_goal & (goals == achieved)))


def train(run):
    """Train without gradients, and return the kinds and messages of the notices."""
    with Channel() as channel, run:
        replace_gradients(run)
        run.train()
    return {each.kind: each.message for each in channel.pending}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("task", "options"),
    [
        pytest.param("Count", {}, id="lockstep"),
        pytest.param("Count", INDEPENDENT | {"learners": 2, "steps": 600}, id="independent-ring"),
        pytest.param("Count", INDEPENDENT | CRASHING, id="independent-crashing"),
        pytest.param("Count", CRASHING | {"environment": {"processes": 2}}, id="lockstep-crashing"),
        pytest.param("Count", {"steps": 1500, "hyper": {"bufferSteps": 1000}}, id="full-buffer"),
        pytest.param("CrashesInTheFunction", INDEPENDENT | {"steps": 400}, id="crashing-function"),
        pytest.param("OneAtATime", {}, id="no-batches"),
        pytest.param("WithImage", {}, id="image"),
        pytest.param("Count", {"spec": {"policy": {"rawObservations": True, "network": "goal_tasks:Raw"}}}, id="raw"),
        pytest.param("Batch", {"kwargs": {"vectorization_mode": "vector_entry_point"}}, id="batched"),
    ],
)
def test_new_goals_are_from_the_episodes_future_and_have_the_tasks_rewards(task, options):
    with make_goal_run(task, **options) as run:
        replace_gradients(run)
        run.train()
        for learner in list_learners(run):
            assert learner.pace.made > 0
            assert_goals_of_the_future(learner)
            assert_goals_of_the_future(learner)  # now with what the first call has found out about batches
            stored = learner.experience.hindsight._task.read(
                learner.experience.buffer.steps.observations, "desired_goal"
            )
            assert (stored == REAL_GOAL).all()
    if "crash_rate" in str(options) or task == "CrashesInTheFunction":
        assert "crashed" in Count.events
    else:
        assert Count.events == ["created"] * 4 * options.get("learners", 1)  # and none for the rewards


@pytest.mark.slow
def test_a_new_goal_ends_the_episode_if_compute_terminated_says_so():
    with make_goal_run(kwargs={"ends_at_goal": True}) as run:
        run.train()
        assert_goals_of_the_future(*list_learners(run), ends_at_goal=True)


@pytest.mark.slow
def test_a_reward_wrapper_and_a_callbacks_setting_apply_to_new_goals():
    with make_goal_run(wrappers=["TenTimes"], independent=True) as run:
        run.train()
        (learner,) = list_learners(run)
        assert_goals_of_the_future(learner, factor=10)
        run.learners[0].agent.simulators.set_attr("slope", 1.0)
        assert (draw(learner)[2] == REAL_GOAL).all(), "the stored rewards are no longer the task's"


@pytest.mark.slow
def test_stored_and_recorded_steps_get_goals_although_their_run_had_no_hindsight(tmp_path):
    with make_goal_run(hyper={"hindsight": False}, learners=2, independent=True, folder=tmp_path) as run:
        run.train()
        run.save()
    for options in ({"folder": tmp_path}, {"spec": {"experience": [{"run": str(tmp_path)}]}}):
        with make_goal_run(steps=600, **options) as run:
            (learner,) = list_learners(run)
            steps, achieved, goals = draw(learner, source=learner.experience.recorded)
            is_new = goals != REAL_GOAL
            assert is_new.mean() > 0.6
            assert ((goals // 100 == achieved // 100) & (goals >= achieved))[is_new].all()
            assert steps.terminated.any()
            assert not steps.terminated[is_new].any(), "their last observations were not stored"


@pytest.mark.slow
@pytest.mark.parametrize("wrappers", [[], ["ActionCost"]])
def test_recorded_steps_with_other_rewards_get_a_notice(tmp_path, wrappers):
    with make_goal_run(steps=100, wrappers=wrappers, hyper={"hindsight": False}, folder=tmp_path) as run:
        run.train()
        run.save()
    options = {"spec": {"experience": [{"run": str(tmp_path)}]}, "hyper": {"dropStaleSteps": False}}
    with Channel() as channel, make_goal_run(steps=40, **options) as run:
        run.train()
    assert sum("keep their own goals" in each.message for each in channel.pending) == len(wrappers)


@pytest.mark.slow
def test_a_minari_data_set_gets_goals(tmp_path, monkeypatch):
    import minari

    monkeypatch.setenv("MINARI_DATASETS_PATH", str(tmp_path))
    env = minari.DataCollector(Count())
    for seed in range(20):
        env.reset(seed=seed)
        while not any(env.step(np.float32([0]))[2:4]):
            pass
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # Minari asks for an author
        env.create_dataset("count/zero-v0")
        env._tmp_dir.cleanup()  # `close` leaves its finaliser, which would warn in a later test
    sys.modules.pop("jax", None)  # as `forget_jax` does: this file's simulator processes would start it in this one
    with make_goal_run(spec={"experience": [{"minari": "count/zero-v0"}]}) as run:
        (learner,) = list_learners(run)
        assert_goals_of_the_future(learner, source=learner.experience.recorded)


@pytest.mark.slow
def test_a_reward_that_the_function_lacks_is_refused():
    with pytest.raises(SimulatorError, match=r"gives -0.107 where step\(\) gave -7.107.*flag for a collision"):
        train(make_goal_run(kwargs={"penalty": 7.0}))


@pytest.mark.slow
def test_the_steps_from_before_a_callbacks_change_need_not_agree():
    with make_goal_run(steps=400) as run:
        replace_gradients(run)
        run.train(100)
        (learner,) = list_learners(run)
        run.learners[0].agent.simulators.set_attr("slope", 1.0)
        learner.note_callback("curriculum:Steeper", "simulators")
        run.train()
        assert learner.experience.hindsight._check.compared >= 256


@pytest.mark.slow
@pytest.mark.parametrize("ends", [True, False])
def test_new_goals_end_the_episode_if_real_ones_do_without_compute_terminated(ends):
    with make_goal_run("Dock", kwargs={"ends": ends}) as run:
        replace_gradients(run)
        run.train()
        (learner,) = list_learners(run)
        assert learner.experience.buffer.steps.rewards.any()
        rng = np.random.default_rng(0)
        steps = learner.experience.hindsight.relabel(learner.experience.buffer.sample(1000, rng), rng)
    assert steps.rewards.mean() > 0.2
    np.testing.assert_array_equal(steps.terminated, ends & (steps.rewards == 1))


@pytest.mark.slow
def test_a_function_that_is_wrong_for_few_rows_of_some_batches_gets_single_goals():
    with make_goal_run("WrongThirdRow") as run:
        run.train()
        (learner,) = list_learners(run)
        achieved = np.arange(600.0)[:, None]
        evaluate = learner.experience.hindsight._task.evaluate
        desired = achieved + np.arange(600)[:, None] % 2
        WrongThirdRow.batches = 0
        for _ in range(2):
            evaluate(achieved, desired)
        assert WrongThirdRow.batches == 2
        desired[2] = WrongThirdRow.FAULTY
        assert evaluate(achieved, desired).rewards[2] == pytest.approx(-1e-3 * (WrongThirdRow.FAULTY - 2))


@pytest.mark.slow
def test_the_statistics_cover_new_goals_and_their_rewards():
    with make_goal_run(steps=400, kwargs={"slope": 1e-9}) as run:
        batches = []
        replace_gradients(run, lambda rank, batch: batches.append(batch))
        run.train()
    assert max(batch.actor_inputs.abs().max() for batch in batches) < 5  # and not clipped at 10
    assert 1 < max(batch.rewards.max() for batch in batches) < 4  # a quarter of the steps succeed


@pytest.mark.slow
@pytest.mark.parametrize("independent", [False, True])
@pytest.mark.parametrize(
    ("task", "wrappers", "parts"),
    [
        ("ReadsInfo", [], r"compute_reward reads info\['effort'\].*append that value"),
        ("ReadsInfos", [], "compute_reward reads each item of info.*append that value"),
        ("FarFromTheOrigin", [], r"subtract a fixed origin .* stores 5.4e\+06 in steps of 0.5"),
        ("Sparse", ["Repeat"], "wrapper Repeat makes 3 steps in one.*a compute_reward of its own"),
        ("ReadsState", [], r"\d+ of 3\d steps of .*ReadsState differ.*compute_reward gives .* where step\(\) gave"),
        ("MovingGoal", [], "desired_goal of .*MovingGoal changes in 3"),
        ("Count", ["ActionCost"], "wrapper ActionCost changes the reward.*a compute_reward of its own"),
        ("Count", ["Centimetres"], r"wrapper Centimetres changes the achieved_goal from \[\d01.\] to \[\d0100.\]"),
        ("Count", ["KnownCentimetres"], "KnownCentimetres changes the achieved_goal.*a compute_terminated of its own"),
        ("Count", ["gymnasium.wrappers:FlattenObservation"], r"needs the arrays .* got no keys.*FlattenObservation"),
        ("replay_runs:DictTape", [], "needs the arrays achieved_goal and desired_goal .* got a, b"),
    ],
)
def test_a_task_whose_new_rewards_would_be_wrong_is_refused_within_its_first_steps(task, wrappers, parts, independent):
    run = make_goal_run(task, wrappers=wrappers, independent=independent)
    with pytest.raises(SimulatorError, match=f"^spec.hyperparameters.hindsight: .*{parts}"):
        train(run)
    assert run.steps < 40


@pytest.mark.slow
def test_a_function_without_a_reward_for_a_reached_goal_is_refused():
    with pytest.raises(SimulatorError, match="gives nan or no number where achieved_goal equals desired_goal"):
        train(make_goal_run("Sparse", kwargs={"fault": "nan"}))


@pytest.mark.slow
@pytest.mark.parametrize("independent", [False, True])
@pytest.mark.parametrize(
    ("fault", "part"),
    [
        ("own goal", "the same reward for another desired_goal,"),
        ("own position", "the same reward for another achieved_goal"),
    ],
)
def test_a_fault_that_no_real_step_shows_is_refused(fault, part, independent):
    with pytest.raises(SimulatorError, match=f"{part}.*compute_terminated.*a restart would not help"):
        train(make_goal_run("Sparse", 160, kwargs={"fault": fault}, independent=independent))


@pytest.mark.slow
@pytest.mark.parametrize("independent", [False, True])
def test_a_side_effect_is_reported(independent):
    notices = train(make_goal_run("Sparse", 160, kwargs={"fault": "side effect"}, independent=independent))
    assert "Sparse.goals_reached changed" in notices[Kind.GENERAL]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("task", "wrappers"), [("AtLeast", []), ("OnATable", []), ("OnlyEnds", []), ("Sparse", ["KnownRepeat"])]
)
def test_a_sound_task_that_resembles_a_fault_is_accepted(task, wrappers):
    train(run := make_goal_run(task, 160, wrappers=wrappers))
    assert run.steps >= 160


@pytest.mark.slow
def test_a_goal_that_begins_to_move_later_is_refused():
    with pytest.raises(SimulatorError, match="a goal must last"):
        train(make_goal_run("LateMovingGoal", 160))


@pytest.mark.slow
def test_a_callback_that_changes_rewards_is_refused():
    run = make_goal_run(training_rewards=lambda transitions, rewards: rewards)
    with pytest.raises(UsageError, match=r"hindsight: a callback's training_rewards .*compute_reward"), run:
        pass


@pytest.mark.slow
def test_an_observation_that_repeats_the_goal_is_refused():
    with pytest.raises(SimulatorError, match=r"observation\['observation'\]\[0\] follows from desired_goal"):
        train(make_goal_run("ShowsTheWay", 64))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("task", "algorithm", "hindsight", "is_told"),
    [
        ("Count", "GALA-SAC", None, True),
        ("Count", "GALA-PPO", None, True),
        ("Count", "GALA-SAC", False, False),
        ("replay_runs:DictTape", "GALA-SAC", None, False),
    ],
)
def test_a_goal_task_without_hindsight_gets_a_hint(task, algorithm, hindsight, is_told):
    spec = {"algorithm": algorithm, "hyperparameters": {} if hindsight is None else {"hindsight": hindsight}}
    with Channel() as channel, make_goal_run(task, spec=spec):
        told = [each.message for each in channel.pending if each.kind == Kind.GOAL_TASK]
    assert ["GALA-SAC with spec.hyperparameters.hindsight: true" in each for each in told] == [True] * is_told


@pytest.mark.parametrize("seed", range(5))
def test_an_index_gives_each_later_step_of_the_episode_alike_and_never_a_replaced_one(seed):
    rng = np.random.default_rng(seed)

    def make(episodes, positions):
        return Steps(
            *[np.zeros(len(episodes))] * 7, np.int64(episodes), np.int32(positions), *np.zeros((2, len(episodes)))
        )

    ids = rng.integers(2**62, size=8)
    shuffled = make(ids[:6].repeat(10), np.tile(np.arange(10), 6)).select(rng.permutation(60)[:50])  # with gaps
    buffer = ReplayBuffer(50, 50, 1)
    buffer.add(shuffled)
    futures, drawn = Futures(buffer.steps), shuffled.select(np.full(3000, shuffled.positions.argmin()))
    rows, is_found = futures.choose(drawn, buffer.steps, rng)
    own = np.flatnonzero(shuffled.episodes == drawn.episodes[0])
    assert is_found.all()
    np.testing.assert_allclose(np.bincount(rows, minlength=50)[own] / 3000, 1 / len(own), atol=0.03)
    buffer.add(make(ids[6:].repeat(10), np.tile(np.arange(10), 2)))
    drawn = buffer.sample(3000, rng)
    rows, is_found = futures.choose(drawn, buffer.steps, rng)
    later = buffer.steps.select(rows)
    assert 0.2 < is_found.mean() < 0.6
    assert ((later.episodes == drawn.episodes) & (later.positions >= drawn.positions))[is_found].all()
