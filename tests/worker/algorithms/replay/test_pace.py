"""Timing does not change the number of gradient steps, nor whose steps they learn from."""

import itertools
import re
import shutil

import numpy as np
import pytest
from gymnasium import spaces

from doubles.simulators import VirtualSimulators
from gala import names
from gala.formats.notices import Kind
from gala.spec.learning import FIRST_STEPS
from gala_worker.algorithms.replay.pace import EXCHANGE_STEPS, MAX_OWED_ROUNDS
from gala_worker.system.notices import Channel
from replay_runs import Tape, list_learners, make_run, replace_gradients

pytestmark = pytest.mark.slow


def count_gradient_steps(run):
    return np.array([each.pace.made for each in list_learners(run)])


def take_time(run, seconds):
    """Let each rank's gradient steps take these virtual seconds."""
    replace_gradients(run, lambda rank, batch: run._sleep(seconds[rank]))


@pytest.mark.parametrize(
    ("learners", "simulators", "independent", "seconds", "ratio"),
    [
        (1, 1, False, [1], 0.3),
        (1, 32, False, [1], 2),
        (1, 4, True, [1, 1, 2, 9], 0.3),
        (4, 2, False, [1], 0.5),
        (4, 2, True, [1, 2, 1, 1, 1, 1, 6, 6], 0.5),
        (8, 2, False, [1], 0.25),
    ],
)
def test_every_learner_makes_the_gradient_steps_of_the_whole_run(learners, simulators, independent, seconds, ratio):
    steps, timing = FIRST_STEPS + (128 if learners == 1 else 512), {"seconds": seconds, "spread": 0.5}
    options = {"learners": learners, "simulators": simulators, "independent": independent, "kwargs": timing}
    with make_run("Tape", steps, hyper={"gradientStepsPerStep": ratio}, **options) as run:
        replace_gradients(run)
        run.train()
        assert steps <= run.steps < 1.15 * steps  # news of the last steps takes time
        assert (count_gradient_steps(run) >= int(ratio * (steps - FIRST_STEPS))).all()
        assert (count_gradient_steps(run) <= ratio * (run.steps - FIRST_STEPS)).all()
        assert not any(each.pace.dropped for each in list_learners(run))


@pytest.mark.parametrize(("total", "first"), [(100_000, 768), (4096, 512), (1000, 256)])
def test_larger_actions_are_explored_for_longer_unless_the_run_is_short(monkeypatch, total, first):
    monkeypatch.setattr(Tape, "action_space", spaces.Box(2.0, 6.0, (3,)))
    with make_run("Tape", total, simulators=16) as run:
        replace_gradients(run)
        run.train(800)
        assert count_gradient_steps(run) == run.steps - first


@pytest.mark.parametrize(("independent", "seconds"), [(True, 1.0), (False, 1.8)])
def test_independent_simulators_step_while_the_learner_learns(independent, seconds):
    spec = {"environment": {"processes": 4}}
    with make_run("Tape", FIRST_STEPS + 80, independent=independent, spec=spec) as run:
        take_time(run, [0.2])
        run.train(FIRST_STEPS)
        began = run.network.now
        run.train()
        assert count_gradient_steps(run) == 80
        assert (run.network.now - began) / 20 == pytest.approx(seconds, rel=0.1)


@pytest.fixture
def _timeouts(monkeypatch):
    """Let a wait for `VirtualSimulators` end without a step after a second, as that for real ones does sooner."""
    receive = VirtualSimulators.receive

    def receive_in_time(simulators, seconds):
        if simulators._ends.min() <= simulators._now() + 1:
            return receive(simulators, seconds)
        return simulators._sleep(1)

    monkeypatch.setattr(VirtualSimulators, "receive", receive_in_time)


@pytest.mark.usefixtures("_timeouts")
def test_a_learner_learns_from_the_rings_steps_while_its_own_simulator_is_busy():
    tapes = [[Tape() for _ in range(4)] for _ in range(2)]
    with make_run("Tape", 10_000, learners=2, independent=True, make_environments=tapes.__getitem__) as run:
        replace_gradients(run)
        run.train(FIRST_STEPS + 50)
        for tape in tapes[1]:
            tape.seconds = 1000
        run.network.advance(3)
        own, before = run.learners[1].counters.steps, count_gradient_steps(run)
        run.network.advance(30)
        assert run.learners[1].counters.steps == own
        np.testing.assert_allclose(count_gradient_steps(run) - before, 4 * 30, atol=2 * EXCHANGE_STEPS)


def test_a_learner_that_falls_behind_holds_its_simulators_back():
    with make_run("Tape", FIRST_STEPS + 80, independent=True, kwargs={"seconds": [0.1]}) as run:
        owed = []

        def learn_slowly(rank, batch):
            run._sleep(1.0)
            owed.append(run.steps - FIRST_STEPS - len(owed))

        replace_gradients(run, learn_slowly)
        run.train()
        assert len(owed) == 80 <= run.network.now
        assert max(owed) <= 4


@pytest.mark.parametrize(("independent", "is_control"), [(False, False), (True, False), (False, True)])
def test_the_learner_with_the_fastest_cpu_does_not_make_all_the_steps(monkeypatch, independent, is_control):
    if is_control:
        monkeypatch.setattr("gala_worker.algorithms.replay.pace.MAX_TURN_ROUNDS", 1000)
    options = {"learners": 3, "simulators": 4, "independent": independent, "kwargs": {"seconds": [0.01]}}
    with make_run("Tape", 10_000, **options) as run:
        take_time(run, [1.0, 1.1, 1.2])
        run.train(FIRST_STEPS + 200)
        before = [each.counters.steps for each in run.learners]
        run.train(FIRST_STEPS + 600)
        steps = np.subtract([each.counters.steps for each in run.learners], before)
        assert steps.min() < 0.1 * steps.sum() if is_control else steps.min() > 0.18 * steps.sum()


def test_a_far_slower_cpu_drops_gradient_steps_and_says_so():
    with Channel() as channel, make_run("Tape", FIRST_STEPS + 400, learners=2, simulators=2) as run:
        take_time(run, [0.03, 2.0])
        run.train()
        fast, slow = list_learners(run)
        assert fast.pace.dropped == 0 < slow.pace.dropped
    (message,) = (each.message for each in channel.pending if each.kind == Kind.GRADIENT_STEPS_DROPPED)
    made, owed = map(
        int, re.search(r"learner 1 has made only (\d+) of its (\d+) .*gradientStepsPerStep", message).groups()
    )
    assert 0 < made <= slow.pace.made
    assert 0 < owed - made <= slow.pace.dropped


def test_a_stop_ends_a_long_series_of_gradient_steps():
    with make_run("Tape", FIRST_STEPS + 4, hyper={"gradientStepsPerStep": 1000}) as run:
        replace_gradients(run)
        (learner,) = list_learners(run)
        object.__setattr__(learner.setup, "stopping", lambda: learner.pace.made >= 10)
        run.train()
        assert learner.pace.made == 10


def test_a_slow_simulator_keeps_its_share_of_the_minibatches():
    timing = {"seconds": [1, 1, 3, 12], "spread": 0.3}
    with make_run("Tape", FIRST_STEPS, independent=True, kwargs=timing) as run:
        run.train()
        buffer = list_learners(run)[0].experience.buffer
    assert np.bincount(buffer.steps.simulators)[3] < 0.05 * len(buffer)
    drawn = buffer.sample(20_000, np.random.default_rng(0))
    np.testing.assert_allclose(np.bincount(drawn.simulators) / drawn.size, 0.25, atol=0.02)


@pytest.mark.usefixtures("_timeouts")
@pytest.mark.parametrize("independent", [False, True])
def test_a_learner_with_slow_simulators_keeps_most_of_its_share_of_the_model(independent):
    """Each rank's gradient moves one parameter of its own, by the learning rate at every step."""
    options = {"learners": 3, "simulators": 2, "spec": {"gossip": {"peerTimeoutSeconds": 120}}}
    options["hyper"] = {"learningRateSchedule": "constant"}
    tapes = [[Tape(seconds=[seconds], spread=0.3) for _ in range(2)] for seconds in (2, 2, 10)]
    with make_run(
        "Tape", FIRST_STEPS + 400, independent=independent, make_environments=tapes.__getitem__, **options
    ) as run:

        def push(rank, batch):
            run.learners[rank].agent.flat.gradient[rank] = -1
            run._sleep(0.03)

        replace_gradients(run, push)
        before = run.average()
        run.train()
        moved = (run.average() - before)[:3]
        assert run.learners[2].counters.steps < 0.1 * run.steps
        assert moved[2] > 0.2 * moved.sum()
        assert 0.8 < moved.sum() / (400 * run.plan.spec.hyperparameters.learning_rate) < 1.5  # one learner's is 1


def resume(folder, *, loses_buffer):
    """Return the steps in the buffer at each gradient step after a resume, and the steps before it."""
    with make_run("Tape", 10_000, folder=folder, hyper={"gradientStepsPerStep": 0.001}) as run:
        run.train(2 * FIRST_STEPS)
        run.save()
        steps = run.steps
    if loses_buffer:
        shutil.rmtree(folder / names.learner_directory(0) / names.REPLAY_DIRECTORY)
    with make_run("Tape", 10_000, folder=folder) as run:
        sizes = []
        replace_gradients(run, lambda rank, batch: sizes.append(len(list_learners(run)[0].experience.buffer)))
        run.train(steps + 20 + loses_buffer * steps // 2)
        return sizes, steps


def test_a_resumed_learner_does_not_make_up_for_earlier_steps(tmp_path):
    sizes, steps = resume(tmp_path, loses_buffer=False)
    assert sizes == [size for size in range(steps + 4, steps + 21, 4) for _ in range(4)]


def test_a_resumed_learner_without_its_buffer_refills_it_first_and_owes_nothing_for_that(tmp_path):
    with Channel() as channel:
        sizes, steps = resume(tmp_path, loses_buffer=True)
    assert Kind.EXPERIENCE_LOST in [each.kind for each in channel.pending]
    assert sizes[0] == steps // 2
    assert max(len(list(group)) for _, group in itertools.groupby(sizes)) <= 4 + EXCHANGE_STEPS


def test_a_learner_that_returns_to_a_ring_owes_little_for_its_absence_and_is_not_called_slow(tmp_path):
    options = {"learners": 2, "simulators": 2, "folder": tmp_path / "run"}
    own, old = tmp_path / "run" / names.learner_directory(1), tmp_path / "old"
    with make_run("Tape", 10_000, hyper={"gradientStepsPerStep": 0.1}, **options) as run:
        replace_gradients(run)
        run.train(800)
        run.save()
        shutil.copytree(own, old)
        run.train(1000)
        run.save()
    shutil.rmtree(own)
    old.rename(own)
    with make_run("Tape", 10_000, **options) as run:
        replace_gradients(run)
        run.network.advance(10)
        stayed, returned = list_learners(run)
        assert run.learners[1].counters.global_steps > 1000
        assert 0 < returned.pace.made <= stayed.pace.made + MAX_OWED_ROUNDS * 4 + EXCHANGE_STEPS
        assert returned.pace.dropped == 0
