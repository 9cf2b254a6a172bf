"""GALA-MB has what the replay learner gives GALA-SAC: simulators that do not wait, and a ring that can be resized."""

from functools import partial

import pytest

from gala.spec.learning import FIRST_STEPS
from replay_runs import list_learners, make_run

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_compute_thread")]
MB = {"algorithm": "GALA-MB", "policy": {"hiddenSizes": [8]}}


@pytest.mark.parametrize(("independent", "seconds"), [(True, 1.0), (False, 1.8)])
def test_independent_simulators_step_while_it_learns(independent, seconds):
    """The learning takes 0.8 s for each second of the simulators, as in GALA-SAC's test, but in fewer steps."""
    options = {"hyper": {"gradientStepsPerStep": None}, "spec": MB | {"environment": {"processes": 4}}}
    with make_run("Tape", FIRST_STEPS + 80, independent=independent, **options) as run:
        (learner,) = list_learners(run)

        def step_slowly(step, *arguments):
            norms = step(*arguments)
            run._sleep(0.2 / learner.rule.default_ratio)
            return norms

        learner.rule.step = partial(step_slowly, learner.rule.step)
        run.train(FIRST_STEPS)
        began = run.network.now
        run.train()
        assert learner.pace.made == pytest.approx(80 * learner.rule.default_ratio, abs=1)
        assert (run.network.now - began) / 20 == pytest.approx(seconds, rel=0.1)


def test_a_new_learner_takes_the_rings_model_and_a_remaining_one_takes_the_steps_of_those_that_left(tmp_path):
    def resume(learners):
        hyper = {"gradientStepsPerStep": 0.01}
        return make_run("Tape", 10_000, learners=learners, hyper=hyper, spec=MB, folder=tmp_path)

    def get_dynamics(learner):
        return learner.agent._acting.policy.world.dynamics.linear.detach().clone()

    with resume(1) as run:
        run.train(800)
        run.save()
        learned = get_dynamics(run.learners[0])
    with resume(2) as run:
        assert not get_dynamics(run.learners[1]).any()
        run.network.run_until(lambda: get_dynamics(run.learners[1]).any(), 100)
        assert (get_dynamics(run.learners[1]) - learned).norm() < 0.1 * learned.norm()
        run.train(1600)
        run.save()
        made = run.steps
        assert all(each.pace.made for each in list_learners(run))
    with resume(1) as run:
        run.train(run.steps + 200)
        (learner,) = list_learners(run)
        assert learner.pace.made
        assert learner.experience.count_in_use() >= made
