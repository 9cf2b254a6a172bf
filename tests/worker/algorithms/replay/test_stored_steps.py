"""The buffer has the environment's own steps, in its units, and drawing from it changes nothing."""

import numpy as np
import pytest
import torch

from gala.formats.notices import Kind
from gala.spec.learning import FIRST_STEPS
from gala_worker.algorithms.sac.rule import SacRule
from gala_worker.system.notices import Channel
from replay_runs import Tape, list_learners, make_run, take_minibatch

pytestmark = pytest.mark.slow

FEW = {"gradientStepsPerStep": 0.1}
PROCESSES = {"spec": {"environment": {"processes": 4}}}
UNEVEN = {"independent": True, "kwargs": {"seconds": [1, 1, 2, 5], "spread": 0.7}}
CRASHING = {"kwargs": {"spread": 0.7, "crash_rate": 0.04}}


@pytest.fixture(autouse=True)
def _clear_the_log():
    Tape.clear()


def read_numbers(observations):
    assert (observations[:, 0] == -observations[:, 1]).all()
    return observations[:, 0].astype(int).tolist()


def assert_equals_the_log(steps, *, missing):
    """Assert that the steps are those of the log, but for at most `missing`."""
    before = read_numbers(steps.observations)
    assert len(set(before)) == steps.size >= len(Tape.log) - missing
    actions, rewards, after, terminated, truncated = map(
        np.array, zip(*(Tape.log[each] for each in before), strict=True)
    )
    assert min(terminated.sum(), truncated.sum()) >= 10
    np.testing.assert_allclose(4 + 2 * steps.actions[:, 0], actions, atol=1e-5)
    np.testing.assert_array_equal(steps.rewards, rewards)
    np.testing.assert_array_equal(steps.environment_rewards, rewards)
    np.testing.assert_array_equal(steps.terminated, terminated)
    np.testing.assert_array_equal(read_numbers(steps.next_observations[~terminated]), after[~terminated])
    np.testing.assert_array_equal(steps.has_next, ~terminated)
    ids, places = (dict(zip(before, each.tolist(), strict=True)) for each in (steps.episodes, steps.positions))
    for number, following, has_ended in zip(before, after, terminated | truncated, strict=True):
        if not has_ended and following in ids:
            assert (ids[following], places[following]) == (ids[number], places[number] + 1)
    continued = {each.after for each in Tape.log.values()}
    assert all(places[number] == 0 for number in set(before) - continued)
    assert len({(ids[number], places[number]) for number in before}) == steps.size


@pytest.mark.parametrize(
    ("task", "options"),
    [
        pytest.param("Tape", {}, id="lockstep"),
        pytest.param("Tape", UNEVEN, id="independent"),
        pytest.param("Tape", CRASHING | PROCESSES, id="lockstep-crashing"),
        pytest.param("Tape", CRASHING | {"independent": True}, id="independent-crashing"),
        pytest.param("DictTape", {}, id="dict"),
        pytest.param("DictTape", UNEVEN, id="dict-independent"),
        pytest.param("make_tapes", {"kwargs": {"mode": "NEXT_STEP"}}, id="batched-next-step"),
        pytest.param("make_tapes", {"kwargs": {"mode": "SAME_STEP"}}, id="batched-same-step"),
        pytest.param("make_game", {}, id="game"),
        pytest.param("make_game", {"independent": True}, id="game-independent"),
    ],
)
def test_the_stored_steps_equal_the_environments_log(task, options):
    with make_run(task, FIRST_STEPS + 40, hyper=FEW, **options) as run:
        Tape.log.clear()
        run.train()
        (learner,), is_independent = list_learners(run), options.get("independent", False)
        assert run.learners[0].algorithm.mode.stepping == ("independent" if is_independent else "lockstep")
        assert learner.pace.made >= 4
        assert len(learner.experience.buffer) == run.steps
        assert_equals_the_log(
            learner.experience.buffer.steps, missing=is_independent * len(learner.experience.buffer.moves)
        )  # under way
    assert set(Tape.crashes) == ({"step", "reset"} if "crash_rate" in options.get("kwargs", {}) else set())


def test_a_crash_with_a_penalty_is_stored_as_a_termination_with_that_cost():
    spec = {"supervision": {"failurePenalty": 3}}
    with make_run("Tape", 200, independent=True, spec=spec, **CRASHING) as run:
        run.train()
        steps = list_learners(run)[0].experience.buffer.steps
    has_crashed = ~np.isin(read_numbers(steps.observations), list(Tape.log))
    assert 0 < has_crashed.sum() <= Tape.crashes.count("step") <= has_crashed.sum() + 4
    assert steps.terminated[has_crashed].all()
    assert (steps.rewards[has_crashed] == -3).all()


def test_the_statistics_count_each_observation_once_however_many_minibatches_are_drawn():
    def measure(ratio):
        Tape.clear()
        with make_run("Tape", FIRST_STEPS + 40, hyper={"gradientStepsPerStep": ratio}) as run:
            run.train()
            moments = torch.hstack(tuple(run.learners[0].agent._acting.policy.normalisation.moments))
            return list_learners(run)[0].pace.made, run.steps, moments

    (none, steps, without), (many, _, moments) = measure(0.001), measure(2)
    assert (none, many) == (0, 80)
    assert moments[0] == steps
    assert torch.equal(moments, without)


def test_a_minibatch_has_the_present_statistics_and_bootstraps_all_steps_but_terminations():
    with make_run("Tape", FIRST_STEPS + 40, hyper=FEW | {"minibatchSteps": 256, "discount": 0.5}) as run:
        run.train()
        learner, statistics = list_learners(run)[0], run.learners[0].agent._acting.policy.normalisation
        learner.rule.note_refill(0)
        batch = take_minibatch(learner)
    before, after = (batch.critic_inputs * statistics.variance.sqrt() + statistics.mean).round()[:, 0].view(2, -1)
    logged = [Tape.log[int(each)] for each in before]
    assert batch.discounts.tolist() == [0.0 if each.terminated else 0.5 for each in logged]
    assert after[batch.discounts > 0].tolist() == [each.after for each in logged if not each.terminated]
    factors = batch.rewards / torch.tensor([each.reward for each in logged])
    torch.testing.assert_close(factors, factors[:1].expand(256))


def test_drawing_steps_changes_neither_the_policy_nor_the_buffer_and_gives_no_notice():
    kwargs = {"bad_rewards": {"20": -1e6}}
    with Channel() as channel, make_run("Aim", 128, hyper={"gradientStepsPerStep": 0.001}, kwargs=kwargs) as run:
        run.train()
        experience, vector = list_learners(run)[0].experience, run.average()
        stored = experience.buffer.read(0, run.steps)
        assert min(experience.draw(8, 8).rewards.min() for _ in range(50)) == -1e6
        assert torch.equal(run.average(), vector)
        np.testing.assert_equal(experience.buffer.steps, stored)
    assert not channel.pending


def test_a_time_limit_without_a_usable_last_observation_is_marked(monkeypatch):
    def step(tape, action, step=Tape.step):
        observation, reward, terminated, truncated, info = step(tape, action)
        is_spoiled = truncated and tape.number % 2
        return observation * np.float32(np.nan if is_spoiled else 1), reward, terminated, truncated, info

    monkeypatch.setattr(Tape, "step", step)
    with make_run("Tape", 200, hyper=FEW) as run:
        run.train()
        steps = list_learners(run)[0].experience.buffer.steps
    logged = [Tape.log[each] for each in read_numbers(steps.observations)]
    assert {each.after % 2 for each in logged if each.truncated} == {0, 1}
    assert steps.has_next.tolist() == [not (it.terminated or (it.truncated and it.after % 2)) for it in logged]


def test_a_rule_that_reads_terminal_observations_gets_them(monkeypatch):
    monkeypatch.setattr(SacRule, "reads_terminal", True)
    with make_run("Tape", 100, hyper=FEW) as run:
        run.train()
        steps = list_learners(run)[0].experience.buffer.steps
    assert steps.terminated.any()
    assert steps.has_next.all()
    assert read_numbers(steps.next_observations) == [Tape.log[each].after for each in read_numbers(steps.observations)]


def test_steps_with_rewards_that_are_not_finite_are_left_out_with_a_notice():
    bad = {str(number): ("nan", "-inf")[number % 3 == 0] for number in range(50, 400, 20)}
    with Channel() as channel, make_run("Tape", FIRST_STEPS + 40, kwargs={"bad_rewards": bad}) as run:
        run.train()
        spoiled = [number for number, each in Tape.log.items() if not np.isfinite(each.reward)]
        assert len(spoiled) >= 5
        assert len(list_learners(run)[0].experience.buffer) == run.steps - len(spoiled)
        assert run.average().isfinite().all()
        assert_equals_the_log(list_learners(run)[0].experience.buffer.steps, missing=len(spoiled))
    assert "a reward of simulator" in next(
        each.message for each in channel.pending if each.kind == Kind.STEPS_NOT_FINITE
    )


@pytest.mark.parametrize("independent", [False, True])
def test_the_steps_of_a_games_agents_are_drawn_alike_also_after_a_resume(tmp_path, independent):
    options = {"simulators": 2, "independent": independent, "hyper": FEW, "folder": tmp_path}
    with make_run("make_game", 60, **options) as run:
        run.train()
        before = list_learners(run)[0].experience.buffer.moves.copy()
        run.save()
    with make_run("make_game", 80, **options) as run:
        run.train()
        buffer = list_learners(run)[0].experience.buffer
        assert set(buffer.steps.simulators) == {0, 1, 3, 4}
        assert not np.ptp(np.reshape([before, buffer.moves], (4, 3)), axis=1).any()


@pytest.mark.parametrize("clips", [False, True])
def test_stored_steps_follow_a_change_of_reward_clipping(tmp_path, clips):
    with make_run("Tape", 1000, hyper={"rewardClipping": not clips}, folder=tmp_path) as run:
        run.train(20)
        run.save()
    with make_run("Tape", 1000, hyper={"rewardClipping": clips}, folder=tmp_path) as run:
        steps = list_learners(run)[0].experience.buffer.steps
    assert steps.size >= 20
    raw = [Tape.log[each].reward for each in read_numbers(steps.observations)]
    np.testing.assert_array_equal(steps.rewards, np.ones(steps.size) if clips else raw)


def test_stored_steps_keep_a_callbacks_rewards(tmp_path):
    for total in (20, 40):
        with make_run("Tape", 1000, folder=tmp_path, training_rewards=lambda transitions, rewards: -rewards) as run:
            run.train(total)
            run.save()
            steps = list_learners(run)[0].experience.buffer.steps
    assert steps.size >= 40
    np.testing.assert_array_equal(steps.rewards, -steps.environment_rewards)
