"""Evaluation of a policy: which episodes count, and their returns."""

from __future__ import annotations

import threading
from contextlib import closing
from typing import Any

import numpy as np
import pytest
import torch
from ale_py.vector_env import AtariVectorEnv
from torch import nn

from gala import scores
from gala.spec import Environment
from gala_worker.backends.cpu.cache.convolution import ConvolutionCache
from gala_worker.environments import Transition, make_simulators
from gala_worker.evaluation.checks import loops
from gala_worker.evaluation.episodes import EvaluationInterrupted, evaluate
from gala_worker.evaluation.model_player import CACHE_STEPS
from gala_worker.evaluation.results.progress import EvaluationProgress
from gala_worker.evaluation.results.result import EvaluationResult
from scripted_simulators import Scripted, policy_for, spec

pytestmark = pytest.mark.usefixtures("one_compute_thread")


def score(simulators: Any, episodes: int, **options: Any) -> EvaluationResult:
    arguments = {"environment_id": "X-v0", "mode": "greedy", "seed": 0} | options
    return evaluate(policy_for(simulators), simulators, episodes=episodes, **arguments)


def test_short_episodes_are_not_preferred() -> None:
    """Taking the first four episodes to end would give four of one step, a mean of 1."""
    result = score(Scripted([[1], [100], [1], [100]]), episodes=4)
    assert result.returns == (1.0, 100.0, 1.0, 100.0)
    assert result.mean_return == 50.5


def test_every_simulator_runs_its_quota_of_episodes() -> None:
    result = score(Scripted([[2, 3, 4], [5, 6, 7]]), episodes=5)
    assert result.returns == (2.0, 3.0, 4.0, 5.0, 6.0)
    assert result.episode_steps == (2, 3, 4, 5, 6)


def test_a_simulator_is_dismissed_after_its_quota() -> None:
    simulators = Scripted([[2, 3], [20], [4]])
    score(simulators, episodes=4)
    assert simulators.dismissals == [(4, [False, False, True]), (6, [True, False, True]), (20, [True, True, True])]


@pytest.mark.slow
def test_dismissed_atari_simulators_are_neither_emulated_nor_evaluated(monkeypatch: pytest.MonkeyPatch) -> None:
    emulated, seen = [], []
    send, forward = AtariVectorEnv.send, ConvolutionCache.forward
    monkeypatch.setattr(AtariVectorEnv, "send", lambda env, actions: emulated.extend(actions) or send(env, actions))
    monkeypatch.setattr(
        ConvolutionCache, "forward", lambda cache, x, slot: seen.append(len(x)) or forward(cache, x, slot)
    )
    with closing(make_simulators(Environment(id="ALE/Breakout-v5"), 3, for_evaluation=True)) as simulators:
        steps = score(simulators, episodes=3, mode="sampled").episode_steps
    assert len(emulated) == sum(seen) == sum(steps) < 3 * max(steps)


def test_the_step_that_only_resets_neither_scores_nor_counts_nor_ends() -> None:
    result = score(Scripted([[3, 3, 3]]), episodes=3)
    assert result.episode_steps == (3, 3, 3)


def test_an_automatic_step_can_score_and_end_an_episode() -> None:
    result = score(Scripted([[3, 4]], invalid_at=[3]), episodes=2)
    assert result.returns == (3.0, 4.0)


def test_a_time_limit_ends_an_episode() -> None:
    assert score(Scripted([[5]], truncate=True), episodes=2).returns == (5.0, 5.0)


def test_an_endless_episode_is_cut() -> None:
    result = score(Scripted([[10**9], [2]]), episodes=2, max_episode_steps=50)
    assert result.episode_steps == (50, 2)


def test_an_episode_is_not_cut_before_the_environments_limit() -> None:
    result = score(Scripted([[60], [2]], limit=60, truncate=True), episodes=2, max_episode_steps=50)
    assert result.episode_steps == (60, 2)


def test_progress_excludes_resets_and_steps_beyond_the_quota() -> None:
    seen: list[EvaluationProgress] = []
    score(Scripted([[2, 2], [1, 9]]), episodes=3, on_progress=seen.append)
    assert [(progress.ended, progress.steps) for progress in seen] == [(0, 0), (1, 2), (2, 3), (2, 3), (2, 4), (3, 5)]
    assert [progress.score for progress in seen] == [0, 2, 3, 3, 4, 5]


def test_a_stopped_evaluation_ends_at_once() -> None:
    stop = threading.Event()
    stop.set()
    with pytest.raises(EvaluationInterrupted):
        score(Scripted([[10**9]]), episodes=1, stop=stop)


@pytest.mark.slow
def test_greedy_takes_the_likeliest_action_and_sampled_varies_with_the_seed_only() -> None:
    simulators = Scripted([[400]])
    policy = policy_for(simulators)

    def actions(mode: str, seed: int) -> np.ndarray:
        evaluate(policy, simulators, environment_id="X-v0", episodes=1, mode=mode, seed=seed)
        return np.concatenate(simulators.actions)

    output = policy(torch.arange(400.0)[:, None])
    assert np.array_equal(actions("greedy", 0), output.parameters.argmax(-1).numpy())
    assert np.array_equal(actions("sampled", 1), actions("sampled", 1))
    assert not np.array_equal(actions("sampled", 1), actions("sampled", 2))
    assert set(actions("sampled", 1)) == {0, 1}


@pytest.mark.slow
def test_actions_match_the_plain_forward_pass_over_several_atari_episodes(monkeypatch: pytest.MonkeyPatch) -> None:
    environment = Environment(id="ALE/Breakout-v5", kwargs={"max_num_frames_per_episode": 150})
    with closing(make_simulators(environment, 2, for_evaluation=True)) as simulators:
        policy, logged_logits = policy_for(simulators, recurrent=True), []
        mode = policy.actions.mode
        monkeypatch.setattr(policy.actions, "mode", lambda logits: logged_logits.append(logits) or mode(logits))
        result = evaluate(policy, simulators, environment_id=environment.id, episodes=4, mode="greedy", seed=1)
        assert len(logged_logits) > 3 * CACHE_STEPS
        ends = torch.tensor(result.episode_steps).view(2, 2).sum(1) + 1  # the step between two episodes only resets
        observations, starts, state = simulators.reset(1), np.ones(2, np.bool_), None
        for t, logits in enumerate(logged_logits):
            expected, _, state = policy(torch.as_tensor(observations), state, torch.as_tensor(starts))
            torch.testing.assert_close(logits[t < ends], expected.detach()[t < ends], rtol=0, atol=1e-7)
            step = simulators.step(mode(logits).numpy())
            observations, starts = step.observations, step.starts


def test_the_recurrent_state_is_reset_for_every_episode() -> None:
    """All episodes look the same, so a policy whose state is reset acts the same in each."""
    simulators = Scripted([[7]])
    policy = policy_for(simulators, recurrent=True)
    with torch.no_grad():
        for parameter in policy.parameters():
            parameter.copy_(torch.randn(parameter.shape, generator=torch.Generator().manual_seed(4)))
    states = []
    policy.memory.register_forward_hook(lambda _module, _inputs, state: states.append(state.clone()))
    evaluate(policy, simulators, environment_id="X-v0", episodes=3, mode="greedy", seed=0)
    # An episode has 7 steps, plus one unused forward pass on the terminal observation.
    first, second = states[0:7], states[8:15]
    assert all(torch.equal(a, b) for a, b in zip(first, second, strict=True))
    assert not torch.equal(states[0], states[1])


def test_the_recurrent_state_lasts_for_a_whole_episode() -> None:
    simulators = Scripted([[3]])
    policy = policy_for(simulators, recurrent=True)
    advance, states, starting = policy._apply_memory, [policy.initial_state(1)], []

    def spy(features: torch.Tensor, state: Any, starts: Any, sequences: Any) -> Any:
        assert torch.equal(state, states[-1])
        starting.append(bool(starts))
        outputs, state = advance(features, state, starts, sequences)
        states.append(state)
        return outputs, state.clone()

    policy._apply_memory = spy
    evaluate(policy, simulators, environment_id="X-v0", episodes=2, mode="greedy", seed=0)
    assert starting == [True, False, False, False, True, False, False]


def test_the_same_seed_gives_the_same_episodes_in_a_real_environment() -> None:
    simulators = make_simulators(spec().environment, 2, for_evaluation=True)
    policy = policy_for(simulators)
    first, again, other = (
        evaluate(policy, simulators, environment_id="CartPole-v1", episodes=4, mode="sampled", seed=seed)
        for seed in (7, 7, 8)
    )
    simulators.close()
    assert first == again
    assert first.returns != other.returns
    assert first.episode_steps == tuple(int(value) for value in first.returns)


@pytest.mark.slow
def test_the_episode_log_does_not_grow_across_evaluations() -> None:
    simulators = make_simulators(spec().environment, 2, for_evaluation=True)
    policy = policy_for(simulators)

    def logged(evaluations: int) -> int:
        for _ in range(evaluations):
            evaluate(policy, simulators, environment_id="CartPole-v1", episodes=4, mode="greedy", seed=7)
        return len(simulators.pop_episodes())

    assert logged(1) == logged(3) >= 4
    simulators.close()


@pytest.mark.slow
def test_atari_returns_match_the_simulators_episode_log() -> None:
    """Raw returns of complete episodes, across lost lives and the FIRE that follows them."""
    simulators = make_simulators(spec("ALE/Breakout-v5").environment, 2, for_evaluation=True)
    policy = policy_for(simulators)
    result = evaluate(policy, simulators, environment_id="ALE/Breakout-v5", episodes=2, mode="sampled", seed=3)
    logged = {(episode.return_, episode.steps) for episode in simulators.pop_episodes()}
    simulators.close()
    assert set(zip(result.returns, result.episode_steps, strict=True)) <= logged
    assert result.human_normalised == pytest.approx((result.mean_return - 1.7) / 28.8)


def test_the_global_rng_is_not_disturbed() -> None:
    torch.manual_seed(11)
    expected = torch.rand(3)
    torch.manual_seed(11)
    score(Scripted([[3]]), episodes=1, mode="sampled")
    assert torch.equal(torch.rand(3), expected)


def test_evaluation_leaves_no_gradients_and_no_changed_statistics() -> None:
    simulators = Scripted([[3]])
    policy = policy_for(simulators)
    before = nn.utils.parameters_to_vector(policy.parameters()).clone()
    buffers = {name: buffer.clone() for name, buffer in policy.named_buffers()}
    evaluate(policy, simulators, environment_id="X-v0", episodes=1, mode="greedy", seed=0)
    assert torch.equal(nn.utils.parameters_to_vector(policy.parameters()), before)
    assert all(parameter.grad is None for parameter in policy.parameters())
    assert all(torch.equal(buffer, buffers[name]) for name, buffer in policy.named_buffers())


@pytest.mark.parametrize(
    ("environment_id", "score", "expected"),
    [
        ("ALE/Pong-v5", 14.6, 1.0),
        ("ALE/Pong-v5", -20.7, 0.0),
        ("ale_py:ALE/Pong-v5", 14.6, 1.0),
        ("PongNoFrameskip-v4", 14.6, 1.0),
        ("ALE/SpaceInvaders-v5", 148.0, 0.0),
        ("ALE/BeamRider-v5", 16926.5, 1.0),
        ("ALE/Breakout-v5", 1.7 + 2 * 28.8, 2.0),
        ("ALE/Seaquest-v5", 42054.7, 1.0),
        ("ALE/Qbert-v5", 163.9, 0.0),
        ("ALE/Tetris-v5", 100.0, None),
        ("CartPole-v1", 500.0, None),
    ],
)
def test_human_normalised_scores(environment_id: str, score: float, expected: float | None) -> None:
    normalised = scores.human_normalised(environment_id, score)
    assert normalised == (None if expected is None else pytest.approx(expected))


def score_idle_breakout(mode="greedy", **kwargs):
    """Score two episodes of a policy that does nothing. Without FIRE the ball is never served."""
    kwargs = {"use_fire_reset": False, **kwargs}
    with closing(
        make_simulators(Environment(id="ALE/Breakout-v5", kwargs=kwargs), 1, for_evaluation=True)
    ) as simulators:
        policy = policy_for(simulators)
        policy.actions.to_environment = lambda actions: np.zeros(1, np.int64)
        return evaluate(policy, simulators, environment_id="X-v0", episodes=2, mode=mode, seed=0, with_info=True)


@pytest.mark.slow
@pytest.mark.parametrize("kwargs", [{}, {"difficulty": 0}], ids=["native", "python"])
def test_a_stuck_greedy_episode_is_cut_and_reported_and_the_next_one_starts_afresh(monkeypatch, kwargs) -> None:
    monkeypatch.setattr(loops, "LOOP_STEPS", 100)
    # The time limit is 200 steps. Without a reset, the second episode would reach it.
    result = score_idle_breakout(max_num_frames_per_episode=800, **kwargs)
    assert result.episode_steps == pytest.approx((110, 110), abs=10)
    assert (result.returns, result.document()["cutEpisodes"]) == ((0.0, 0.0), 2)
    assert "2 of 2 greedy evaluation episodes were stuck" in result.describe_problems()["stuck episodes"]


@pytest.mark.slow
def test_a_sampled_episode_may_leave_a_loop_and_is_not_cut(monkeypatch) -> None:
    monkeypatch.setattr(loops, "LOOP_STEPS", 20)
    result = score_idle_breakout("sampled", max_num_frames_per_episode=400)
    assert min(result.episode_steps) > 80
    assert "cutEpisodes" not in result.document()


@pytest.mark.parametrize(
    ("observe", "reward", "stuck_at"),
    [
        pytest.param(lambda step: step % 7, lambda step: 0, 7 + loops.LOOP_STEPS - 1, id="a loop"),
        pytest.param(lambda step: step % 7, lambda step: step % 900 == 0, None, id="a loop that scores"),
        pytest.param(lambda step: step // 900, lambda step: 0, None, id="long pauses"),
    ],
)
def test_only_a_loop_without_reward_counts_as_stuck(observe, reward, stuck_at) -> None:
    detector, no = loops.LoopDetector(1), np.zeros(1, np.bool_)

    def is_stuck(step):
        transition = Transition(np.array([[observe(step)]]), np.float32([reward(step)]), no, no, ~no, starts=no)
        return detector.update(transition, ~no)[0]

    assert next(filter(is_stuck, range(3 * loops.LOOP_STEPS)), None) == stuck_at
