"""GALA-MB's pieces, each against a slow implementation of its formula."""

import copy

import numpy as np
import pytest
import torch
from gymnasium.spaces import Box

from gala.spec import Policy
from gala_worker.algorithms.model_based import fitting, imagination, segments, trust
from gala_worker.algorithms.model_based.actuator import Actuator
from gala_worker.algorithms.optimizers.averaged import AveragedAdam
from gala_worker.algorithms.replay.steps.buffer import ReplayBuffer, Steps
from gala_worker.backends.cpu.backend import CpuBackend
from gala_worker.environments.creation.control.correction import ACTION_KEY, Correction
from gala_worker.environments.spaces.packing import Entry, join_entries
from gala_worker.model import make_policy
from gala_worker.model.networks.world import MEMBERS, WorldPredictor

pytestmark = pytest.mark.usefixtures("one_compute_thread")
OWN, ACTIONS = Box(-9, 9, (2,)), Box(np.float32([0, -3]), np.float32([2000, 1]))
SPACE = join_entries({key: Entry((key,), box, box) for key, box in (("observation", OWN), (ACTION_KEY, ACTIONS))})
REACH, COUNT = 0.4, 6


class Case:
    """A correcting policy with a random model, and random segments, all in float64."""

    def __init__(self):
        self.generator = torch.Generator().manual_seed(0)
        actions = Box(-REACH, REACH, (2,))
        self.policy = make_policy(SPACE, actions, Policy(hiddenSizes=(8,)), seed=1, algorithm="GALA-MB")
        SPACE.seed(0)
        self.rows = torch.from_numpy(np.stack([SPACE.sample() for _ in range(64)]))
        self.policy.observe(self.rows)
        self.states = self.policy.prepare(self.rows).double()
        self.world = self.policy.double().world
        for each in self.policy.parameters():
            each.data += 0.03 * self.draw(*each.shape)
        self.actuator = Actuator(self.policy, SPACE, REACH)
        self.actuator.follow_statistics()
        shape = (1 + segments.LENGTH, COUNT)
        states = self.states[: shape[0] * COUNT].unflatten(0, shape)
        following, true = states + 0.1 * self.draw(*states.shape), torch.ones(shape, dtype=torch.bool)
        folds = torch.arange(COUNT).expand(shape)
        numbers = states, following, self.draw(*shape, 2).tanh(), 5 + self.draw(*shape)
        self.segments = segments.Segments(*numbers, numbers[2][..., :0], ~true, true, true, folds)
        fitting.follow_scales(self.world, self.segments, self.actuator)

    def draw(self, *shape):
        return torch.randn(shape, generator=self.generator, dtype=torch.float64)

    def make_examples(self, **changes):
        examples = fitting.make_examples(
            WorldPredictor(self.world, learns=False), self.segments._replace(**changes), self.actuator
        )
        return examples.select(torch.arange(COUNT).expand(MEMBERS, -1))

    def differentiate(self, **changes):
        loss = fitting.compute_loss(self.world, self.make_examples(**changes), self.actuator)
        return torch.autograd.grad(loss, [self.world.dynamics.linear, self.world.outcomes.biases[-1]])

    def imagine(self):
        made = imagination.Imagination(self.world, self.actuator, 0.9)
        made.follow_rewards(torch.tensor([-1e5, 1e5]))
        return made


@pytest.fixture
def case():
    return Case()


def apply_for_real(case, state, output):
    """Return the action that the simulator gets and the controller's, with -1 and 1 for the bounds."""
    mean, variance = (each.numpy()[2:] for each in case.policy.normalisation.moments[1:])
    advised = mean + state[2:] * np.sqrt(variance)
    wide = Box(ACTIONS.low.astype(float), ACTIONS.high.astype(float), dtype=np.float64)
    applied = Correction(OWN, wide, REACH).apply(advised, REACH * output)
    return [2 * (each - wide.low) / (wide.high - wide.low) - 1 for each in (applied, advised)]


def run_member(ensemble, member, *inputs):
    first, second, head, linear, *biases = (
        each.detach().numpy()[member] for each in (*ensemble.hidden, ensemble.head, ensemble.linear, *ensemble.biases)
    )
    hidden = inputs = np.concatenate(inputs)
    for weight, bias in zip((first, second), biases, strict=False):
        hidden = hidden @ weight + bias[0]
        hidden = hidden / (1 + np.exp(-hidden))
    return hidden @ head + inputs @ linear + biases[2][0]


def play_slowly(case, starts, member, row):
    """Return one rollout's discounted return, less that of the usual reward for ever."""
    world, scales = case.world, [each.numpy() for each in case.world.scales]
    change_size, effort_mean, effort_size, reward_mean, reward_size = scales
    state, *before = (
        it[0, member, row].numpy() for it in (starts.states, starts.efforts_before, starts.changes_before)
    )
    total, weight = 0.0, 1.0
    for _ in range(30):
        output = case.policy.compute_means(torch.from_numpy(state)[None])[0].tanh().detach().numpy()
        applied, advised = apply_for_real(case, state, output)
        effort = (np.concatenate([applied, applied - advised]) - effort_mean) / effort_size
        before = effort, run_member(world.dynamics, member, state, effort, *before).clip(-10, 10)
        state = state + before[1] * change_size
        reward, logit = run_member(world.outcomes, member, state, *before)
        reward += run_member(world.rewards, member, state, *before)[0]
        total += weight * (np.sinh(reward) + reward_mean / reward_size)
        weight *= 0.9 / (1 + np.exp(logit - 8))
    usual = reward_mean / reward_size / (1 - 0.9)
    value = usual + float(world.value_offset) + 10 * run_member(world.values, member, state)[0]
    return total + weight * value - usual


@pytest.fixture
def in_float64(monkeypatch):
    """Takes the policy head's conversion to float32 out."""
    monkeypatch.setattr(torch, "float32", torch.float64)


def test_the_imagined_action_is_the_one_that_the_simulator_gets(case):
    outputs = case.draw(64, 2).tanh()
    efforts = case.actuator.apply(case.states, case.actuator.compute_change(outputs)).numpy()
    applied, advised = np.swapaxes(
        [apply_for_real(case, *it) for it in zip(case.states.numpy(), outputs.numpy(), strict=True)], 0, 1
    )
    assert efforts == pytest.approx(np.concatenate([applied, applied - advised], 1), abs=1e-6)
    assert advised == pytest.approx(2 * (case.rows.numpy()[:, 2:] - ACTIONS.low) / [2000, 4] - 1, abs=1e-5)
    assert 0 < (np.abs(applied) == 1).mean() < 0.5


def test_a_rollouts_return_and_its_gradient_are_those_of_the_formula(case, in_float64):
    case.world.outcomes.biases[-1].data[..., 1] = 5  # one episode in twenty ends at each step
    case.world.value_offset += 3
    starts, bias = case.make_examples(), case.policy.policy_head.bias
    returns = case.imagine().play(starts, case.policy.compute_means).returns[:, 0]
    for member, row in ((0, 0), (3, 4)):
        assert returns[member, row].item() == pytest.approx(play_slowly(case, starts, member, row), rel=1e-6)
    (slope,), ends = torch.autograd.grad(returns[3, 4], bias), []
    for step in (1e-5, -2e-5):
        bias.data[1] += step
        ends.append(play_slowly(case, starts, 3, 4))
    assert slope[1].item() == pytest.approx((ends[0] - ends[1]) / 2e-5, rel=1e-3)


def test_a_comparison_has_the_gains_of_separate_rollouts(case, in_float64):
    imagined, starts, act = case.imagine(), case.make_examples(), case.policy.compute_means
    played, gains, _ = imagined.compare(starts, act, 1.0, 0.5)
    whole, half, bare = (imagined.play(starts, lambda states, k=k: k * act(states)).returns for k in (1, 0.5, 0))
    assert torch.allclose(played.returns, whole)
    assert torch.allclose(gains, torch.stack((whole - bare, half - bare), 2)[:, 0] / imagined.horizon)
    assert gains.abs().min() > 0


def test_a_huge_gain_counts_little_and_a_loss_in_full():
    gains = torch.tensor([0.01, 100, -100]).view(1, 3, 1)
    assert trust.count_gains(gains).tolist() == pytest.approx([0.01, trust.MAX_GAIN, -100], rel=1e-3)
    assert trust.count_gains(torch.full((4, 1, 8), 100.0)).item() > 90  # unless all gains are huge


def test_a_member_learns_nothing_from_its_held_out_steps(case):
    for gradient in case.differentiate(folds=torch.full_like(case.segments.folds, 2)):
        assert gradient.flatten(1).any(1).tolist() == [True, True, False, True]


def test_a_missing_next_observation_teaches_the_dynamics_nothing(case):
    known = case.segments.has_following.clone()
    known[-1] = False
    invented = torch.where(known[..., None], case.segments.following, case.segments.states)
    assert all(
        map(
            torch.equal,
            *(case.differentiate(has_following=known, following=it) for it in (invented, case.segments.following)),
            strict=False,
        )
    )
    assert not torch.equal(case.differentiate(following=invented)[0], case.differentiate()[0])


def test_the_loss_of_rewards_is_least_at_their_mean_however_skewed(case):
    rewards, outcomes = torch.ones_like(case.segments.rewards), case.world.outcomes
    rewards[2, 5] = -2000
    for each in (outcomes.head, outcomes.linear, *case.world.rewards.parameters()):
        each.data.zero_()
    slopes = []
    for factor in (1.01, 0.99):
        outcomes.biases[-1].data[..., 0] = fitting.compress_rewards(factor * rewards[1:].mean(), case.world.scales)
        slopes.append(case.differentiate(rewards=rewards, folds=case.segments.folds + MEMBERS)[1][0, 0, 0])
    assert slopes[0] < 0 < slopes[1]


def test_a_rare_penalty_moves_the_expected_reward_but_not_the_typical_one(case):
    rewards, world = torch.full_like(case.segments.rewards, 6), case.world
    rewards[2, 5] = -2000
    for each in world.parameters():
        each.data.zero_()
    examples = case.make_examples(rewards=rewards, folds=case.segments.folds + MEMBERS)
    loss = fitting.compute_loss(world, examples, case.actuator)
    typical, expected = torch.autograd.grad(loss, (world.rewards.biases[-1], world.outcomes.biases[-1]))
    assert typical[0, 0, 0] < 0 < expected[0, 0, 0]  # the model predicts about 5 for both


def test_an_untrained_model_has_the_error_1_and_an_exact_one_0(case):
    for each in case.world.parameters():
        each.data.zero_()
    model = WorldPredictor(case.world, learns=False)
    assert fitting.measure_errors(model, case.make_examples()) == pytest.approx(torch.ones(2, 2), abs=0.03)
    case.world.dynamics.biases[-1].data += 1
    drifting = case.make_examples(following=case.segments.states + case.world.scales.change_size)
    assert fitting.measure_errors(model, drifting)[0].tolist() == pytest.approx([0, 0], abs=1e-9)


def test_the_true_mean_of_a_gamble_is_no_worse_than_an_untrained_model(case):
    rewards = torch.full_like(case.segments.rewards, 5)
    rewards[1:, 5] = 500
    for each in case.world.parameters():
        each.data.zero_()
    case.world.outcomes.biases[-1].data[..., 0] = fitting.compress_rewards(rewards[1:].mean(), case.world.scales)
    errors = fitting.measure_errors(WorldPredictor(case.world, learns=False), case.make_examples(rewards=rewards))
    assert errors[1].tolist() == pytest.approx([1, 1], abs=0.03)


@pytest.mark.parametrize(("rewarded", "size"), [(1, 1.5), (2, 1.5), (0, 0)])
def test_the_unit_of_sparse_rewards_does_not_fall_with_their_share(case, rewarded, size):
    rewards = torch.zeros_like(case.segments.rewards)
    rewards[:, :rewarded] = 3
    for each in case.world.scales:
        each.zero_()
    fitting.follow_scales(case.world, case.segments._replace(rewards=rewards), case.actuator)
    assert case.world.scales.reward_size.item() == pytest.approx(size)


def test_the_pull_rises_with_the_error_and_falls_with_the_steps():
    assert trust.compute_pull(0.0, 2000) == 5
    assert trust.compute_pull(1.0, 2000) == 20
    assert trust.compute_pull(1.0, 10_000) == pytest.approx(3.2)
    assert trust.compute_pull(float("nan"), 10_000) > 1000


@pytest.mark.parametrize(("slope", "share"), [(1, 1), (-1, 0)])
def test_a_correction_that_the_model_finds_harmful_is_taken_back(case, slope, share):
    for each in case.world.parameters():
        each.data.zero_()
    case.world.outcomes.linear.data[:, 6, 0] = slope / 10  # the reward follows the first action's change
    with torch.no_grad():
        question = case.imagine(), case.make_examples(), lambda states: 0.5 + 0 * states[..., :2]
        assert trust.choose_share(trust.rate_shares(*question)) == share
        assert trust.predict_gain(*question).sign() == slope


def test_segments_follow_an_episode_through_a_buffer_that_interleaves_and_overwrites():
    rng, buffer, neighbours = np.random.default_rng(0), ReplayBuffer(300, 300, 3), segments.Neighbours()
    episodes, positions, complete = [0, 1, 2], [0, 0, 0], 0
    for step in range(500):
        row = rng.integers(3)
        fields = dict.fromkeys(Steps._fields, np.zeros(1)) | {"episodes": episodes[row], "positions": positions[row]}
        if rng.random() > 0.05:  # otherwise a step that was not finite
            buffer.add(Steps(**{name: np.reshape(each, 1) for name, each in fields.items()}))
        episodes[row], positions[row] = (step + 3, 0) if rng.random() < 0.1 else (episodes[row], positions[row] + 1)
        if step < 400:
            continue
        stored, firsts = buffer.steps, rng.integers(len(buffer), size=8)
        found, exists = neighbours.read(stored, buffer.added, firsts)
        found, exists = Steps(*(each.reshape(8, -1) for each in found)), exists.reshape(8, -1)
        wanted = stored.positions[firsts, None] + np.arange(-1, segments.LENGTH)
        assert (found.episodes == stored.episodes[firsts, None]).all()
        assert (found.positions == wanted)[exists].all()
        assert exists[:, 1].all()
        assert (exists[:, 1:-1] >= exists[:, 2:]).all()
        keys = set(zip(stored.episodes, stored.positions, strict=True))
        whole = [all((each[0], at) in keys for at in ats) for each, ats in zip(found.episodes, wanted, strict=True)]
        complete += np.array([sum(whole), exists.all(1).sum()])
    assert complete[0] >= complete[1] > 0.95 * complete[0] > 200  # the index may lack the newest steps


def test_the_parameters_are_the_moving_average_of_torchs_adam():
    layer = torch.nn.Linear(3, 2)
    twin, inputs = copy.deepcopy(layer), torch.randn(5, 3, generator=torch.Generator().manual_seed(0))
    ours, theirs = AveragedAdam(layer.parameters(), CpuBackend(), rate=0.25), torch.optim.Adam(twin.parameters(), 0.05)
    average = twin.weight.detach().clone()
    for _ in range(8):
        ours.step(lambda: (layer(inputs) - 3).square().mean(), 0.05, 1e9)
        theirs.zero_grad()
        (twin(inputs) - 3).square().mean().backward()
        theirs.step()
        average.lerp_(twin.weight.detach(), 0.25)
    assert layer.weight.detach() == pytest.approx(average, abs=1e-5)
