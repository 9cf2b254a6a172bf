"""GALA-MB's limits and the loudness of its exploration: the rules, and the way of the peaks to the learner."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch

from gala.formats.limits import Bound
from gala_worker.algorithms.model_based import exploration, fitting, limits, segments
from gala_worker.algorithms.replay.steps.buffer import ReplayBuffer, Steps
from gala_worker.model.networks.world import MEMBERS, World
from gala_worker.system.hardware.backend import Backend
from gala_worker.system.notices import Channel
from replay_runs import VirtualRun

pytestmark = pytest.mark.usefixtures("one_compute_thread")
NOISE, LOUDEST = 0.2, np.exp(1.2)


def explore(respond, periods=60, bounds=(), steps_left=10**6):
    """Return the rule, the loudness at each turn of five steps, and the steps.

    `respond` maps the noise [5] and the positions to the rewards, the terminations and the peaks.
    """
    rule, rng = exploration.Exploration(bounds, 1, NOISE), np.random.default_rng(0)
    buffer, heard = ReplayBuffer(10**5, 10**5, 1), []
    for turn in range(50 + 16 * periods):
        noise, positions = rule.loudness * NOISE * rng.normal(size=5), (5 * turn + np.arange(5)) % 40
        rewards, terminated, *peaks = (np.broadcast_to(each, 5) for each in respond(noise, positions))
        known = {"actions": noise[:, None], "rewards": rewards, "terminated": terminated, "positions": positions}
        known["peaks"] = np.reshape(peaks, (-1, 5)).T
        buffer.add(Steps(**dict.fromkeys(Steps._fields, np.zeros(5)) | known))
        if turn >= 50:
            rule.follow(buffer, rng, steps_left)
            heard.append(rule.loudness)
    return rule, np.array(heard), buffer.steps


def test_a_plant_that_bears_all_gets_quiet_periods_and_loud_ones():
    _, heard, _ = explore(lambda noise, positions: (1.0, False))
    assert heard[0] == 0.1
    assert (heard[16:160] / heard[:144]).max() == pytest.approx(1.5)
    assert 0.27 < heard[200:].min() < 0.5 < 2 < heard[200:].max() <= LOUDEST


@pytest.mark.parametrize(("quiet", "loud", "left_out"), [(480, 1000, 480), (480, 900, 0), (0, 900, 0), (900, 0, 0)])
def test_quiet_periods_are_left_out_once_the_others_are_twice_as_many(quiet, loud, left_out):
    sizes = NOISE * np.repeat([0.1, 1.0], [quiet, loud])[:, None]
    flags = exploration.Exploration((), 1, NOISE).find_outgrown(
        sizes * np.random.default_rng(0).normal(size=(quiet + loud, 2))
    )
    assert np.flatnonzero(flags).tolist() == [*range(left_out)]


def test_no_segment_begins_with_a_step_that_is_left_out():
    _, _, steps = explore(lambda noise, positions: (0.0, False), periods=2)
    numbers = np.arange(steps.size, dtype=np.float32)[:, None]
    buffer = ReplayBuffer(10**5, 10**5, 1)
    buffer.add(
        steps._replace(
            observations=numbers, next_observations=numbers, terminated=numbers[:, 0] < 0, has_next=numbers[:, 0] >= 0
        )
    )
    experience = SimpleNamespace(buffer=buffer, recorded=None, hindsight=None, rng=np.random.default_rng(0))
    policy, neighbours = (
        SimpleNamespace(device=torch.device("cpu"), prepare=torch.clone),
        {"buffer": segments.Neighbours()},
    )
    firsts = segments.draw(experience, neighbours, 2000, policy, (-1, 1), numbers[:, 0] < 100).states[1]
    assert (firsts.min(), firsts.max()) == (100, steps.size - 1)


def test_the_last_period_is_quiet():
    assert explore(lambda noise, positions: (1.0, False), steps_left=79)[1].max() == 0.1


@pytest.mark.parametrize(("usual", "last"), [(1.0, 1.0), (1.0, -20.0), (-1.0, -20.0)])
def test_early_and_bad_ends_keep_it_down(usual, last):
    _, heard, steps = explore(lambda noise, positions: (np.where(noise > 0.3, last, usual), noise > 0.3))
    assert 1 <= steps.terminated.sum() <= 7  # 450 without the rule
    assert 0.2 < np.median(heard) < 0.7


@pytest.mark.parametrize(("usual", "last"), [(-1.0, -1.0), (1.0, 100.0)])
def test_good_ends_do_not(usual, last):
    assert explore(lambda noise, positions: (np.where(noise > 0.3, last, usual), noise > 0.3))[1].max() > 3


def test_an_end_that_always_comes_at_the_same_step_does_not():
    assert explore(lambda noise, positions: (1.0, positions == 39))[1].max() > 3


def test_it_stops_growing_before_a_limit_is_broken():
    rule, heard, steps = explore(lambda noise, positions: (1.0, False, noise), bounds=[Bound("v", 1, 0.3)])
    assert (steps.peaks.max() < 0.3, rule.caution) == (True, 1)
    assert 0.2 < np.median(heard) < 0.5


def test_the_controllers_own_breaches_are_no_mishaps_but_longer_ones_are():
    bounds = [Bound("v", 1, 0.5)]
    rule, heard, _ = explore(lambda noise, positions: (1.0, False, 1.0 * (positions < 4)), bounds=bounds)
    assert (heard.max() > 3, rule.caution) == (True, 1)
    _, heard, _ = explore(lambda noise, at: (1.0, False, 1.0 * ((at < 4) | (abs(noise) > 0.1))), bounds=bounds)
    assert heard.max() < 1.2


def make_model():
    actuator = SimpleNamespace(apply=lambda states, change: change.expand(*change.shape[:-1], 2))
    world = World(1, 1)
    world.scales.effort_size.fill_(1)
    return limits.LimitModel(world, actuator, [Bound("v", 1, 1.0)], Backend(torch.device("cpu"), torch.float32))


@pytest.mark.parametrize(
    ("gust", "drift", "least", "most"), [(0, 0, 0, 0.05), (0.1, 0, 0.15, 0.3), (0, 0.05, 0.25, 0.4)]
)
def test_the_margin_covers_gusts_at_the_highest_values_and_the_error_of_several_steps(gust, drift, least, most):
    """The untrained world predicts no change, so it misses the drift. Only a tenth of the states have gusts."""
    generator, shape = torch.Generator().manual_seed(0), (segments.LENGTH, 2048)
    is_high = torch.arange(shape[1]) % 10 == 0
    states = torch.rand(shape[1], generator=generator) * 0.1 + is_high + drift * torch.arange(shape[0])[:, None]
    peaks = (states + gust * is_high * torch.randn(shape, generator=generator))[..., None]
    one, two, yes = torch.zeros(*shape, 1), torch.zeros(*shape, 2), torch.ones(shape, dtype=torch.bool)
    folds = torch.randint(segments.FOLDS, shape, generator=generator)
    examples = fitting.Examples(states[..., None], one, one, two, two, one, one[..., 0], ~yes, yes, yes, folds)
    model = make_model()
    for _ in range(4):
        allowance = model.fit(examples, peaks, np.random.default_rng(0), 1.0)
    assert least < float(allowance.margin * peaks.std()) < most


def charge(*peaks, floor=-9.0, lasts=1.0):
    """Return the first player's cost in units of `COST`, for a bound of 1 and a margin of 0.2."""
    model = make_model()
    model._network.linear.data[:, 0, 0] = 1  # the peak is the first input
    inputs = torch.zeros(MEMBERS, 1, len(peaks), 4)
    inputs[..., 0] = torch.tensor(peaks)
    allowance = limits.Allowance(*torch.tensor([[1.0], [0.2], [floor], [0.5]]))
    return model.charge(inputs, torch.full(inputs.shape[:3], lasts), allowance, len(peaks))[0, 0, 0] / limits.COST


@pytest.mark.parametrize(
    ("peaks", "options", "cost"),
    [
        ((0.7,), {}, 0),
        ((1.1,), {}, 0.3),
        ((0.9, 0.1), {}, 0.1),
        ((0.9, 0.95), {}, 0),  # no nearer than the controller
        ((3.0, 3.0), {}, 0.2),  # a breach of the controller's is made smaller by the margin
        ((2.7, 3.0), {}, 0),
        ((1.1,), {"floor": 1.05}, 0.05),
        ((1.1,), {"lasts": 0.0}, 0),
    ],
)
def test_the_cost_of_a_step(peaks, options, cost):
    assert charge(*peaks, **options).item() == pytest.approx(cost, abs=1e-6)


def make_spec(steps, *declared, environment=(), **controller):
    controller = {"id": "plants_at_risk:plan", "kwargs": controller, "correction": True}
    spec = {"algorithm": "GALA-MB", "learners": 1, "totalSteps": steps, "evaluation": {"limits": list(declared)}}
    spec["hyperparameters"] = {"gradientStepsPerStep": 0.01}
    return spec | {"environment": {"id": "plants_at_risk:Basin", "controller": controller, **dict(environment)}}


def read_steps(run):
    return run.learners[0].algorithm.experience.buffer.steps


@pytest.mark.slow
@pytest.mark.parametrize("environment", [{"simulators": 3}, {"simulators": 4, "processes": 2, "independent": False}])
def test_each_step_has_its_own_peaks(environment):
    with VirtualRun(make_spec(120, {"key": "level", "atLeast": -1, "atMost": 1}, environment=environment)) as run:
        run.train()
        steps = read_steps(run)
        assert (steps.positions == 19).any()
        assert steps.peaks == pytest.approx(steps.next_observations[:, :1] * [-1, 1, 0])


@pytest.mark.slow
def test_stored_peaks_follow_their_names_and_a_new_limit_has_none(tmp_path):
    lower, upper = {"key": "level", "atLeast": -1}, {"key": "level", "atMost": 1}
    with VirtualRun(make_spec(1000, upper), folder=tmp_path) as run:
        run.train(40)
        run.save()
        stored = read_steps(run).peaks.copy()
    with VirtualRun(make_spec(1000, lower | {"atMost": 2}), folder=tmp_path) as run:
        assert np.isnan(read_steps(run).peaks[:, 0]).all()
        assert (read_steps(run).peaks[:, 1:] == stored).all()
        run.train(400)
        assert run.average().isfinite().all()
        assert all(each.isfinite().all() for each in run.learners[0].algorithm.rule._allowance)


@pytest.mark.slow
@pytest.mark.parametrize("gives_nan", [False, True])
def test_a_controller_that_fails_costs_the_episode_and_becomes_a_limit(gives_nan):
    with Channel() as channel, VirtualRun(make_spec(400, bound=0.11, gives_nan=gives_nan)) as run:
        run.train()
        steps, allowance = read_steps(run), run.learners[0].algorithm.rule._allowance
        failed = steps.peaks[:, 0] == 1
        assert failed.any()
        assert (failed == (abs(steps.next_observations[:, 0]) > 0.11))[steps.positions < 19].all()
        assert not steps.terminated.any()
        assert not steps.positions[1:][failed[:-1]].any()
    assert allowance is not None
    assert ["failed in the training" in each.message for each in channel.pending] == [True]
