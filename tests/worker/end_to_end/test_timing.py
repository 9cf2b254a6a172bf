"""Real runs on slow simulators and learners: their shares, their progress and their episodes."""

import pytest

from run_documents import lasting

pytestmark = [pytest.mark.processes, pytest.mark.learning, pytest.mark.timeout(600)]


def make_run(task, *, simulators, total_steps, hyperparameters, kwargs=None, **spec):
    environment = {"id": f"timed_tasks:{task}", "simulators": simulators, "independent": True, "kwargs": kwargs or {}}
    usual = {
        "algorithm": "GALA-PPO",
        "environment": environment,
        "learners": 1,
        "totalSteps": total_steps,
        "hyperparameters": hyperparameters,
        "evaluation": {"everySteps": 0, "episodes": 10, "kwargs": {"scale": 0}},
    }
    return lasting(task.lower(), **usual | spec)


def finish(run):
    assert run.process.wait(500) == 0, run.log.read_text()


def test_a_slow_learner_of_a_custom_trainer_keeps_its_share_of_the_model(live_run):
    """It makes a ninth of the steps, and has a fifth of the model. With the relay it would have a twentieth."""
    run = live_run(
        lasting("shards", algorithm="GALA", trainer={"id": "timed_tasks:Shards"}, learners=3, totalSteps=400)
    )
    assert run.process.wait(500) == 0, run.log.read_text()
    steps = [run.records(rank, "train")[-1]["steps"] for rank in range(3)]
    assert steps[1] < 0.6 * max(steps)
    assert run.card()["evaluation"]["greedy"]["meanReturn"] > steps[1] / sum(steps)
    assert "mode: custom trainer, mixing average, no relay" in run.log.read_text()


def test_progress_shows_within_an_update_and_a_ring_ends_at_its_total(live_run):
    """A step of the four simulators takes 0.4 s, so a learner's first update would end after 26 s."""
    document = make_run("Counter", simulators=4, total_steps=600, hyperparameters={"rolloutLength": 64}, learners=3)
    document["spec"]["environment"]["independent"] = False
    document["spec"]["callbacks"] = [{"id": "timed_tasks:LogsProgress"}]
    run = live_run(document)

    def shows_progress(rank):
        status = run.status(rank)
        keys = ("steps", "stepsPerSecond", "episodes", "meanReturn", "inPeers")
        return all(map(status.get, keys)) and (status["updates"], status["mode"]["update"]) == (0, "window")

    run.until(lambda: all(map(shows_progress, range(3))), "all show progress before their first update")
    finish(run)
    records = [run.records(rank, "train") for rank in range(3)]
    assert 600 <= sum(each[-1]["steps"] for each in records) <= 600 + 3 * 2 * 4, "two steps of each learner"
    for first, *_ in records:
        assert {"policyLoss", "meanReturn"} <= first.keys()
        assert (first["updates"], first["measures"]["before"] < first["measures"]["after"]) == (1, True)


def test_a_whole_rollout_in_progress_shows_its_steps_but_a_stop_does_not_count_them(live_run):
    document = make_run("Counter", simulators=2, total_steps=10**6, hyperparameters={"rolloutLength": 4096})
    document["spec"]["environment"]["independent"] = False
    run = live_run(document)
    keys = ("pendingSteps", "stepsPerSecond", "meanReturn")
    run.until(lambda: all(map(run.status(0).get, keys)), "the rollout shows")
    assert run.status(0)["globalSteps"] == 0
    assert run.stop() == 130, run.log.read_text()
    assert run.events(0, "stopped")[0]["globalSteps"] == 0


def test_every_episode_reaches_on_rollout_and_no_record_repeats_the_return_from_before_a_resume(live_run):
    settings = {"rolloutLength": 8, "epochs": 2, "minibatches": 2}
    callbacks = [{"id": "timed_tasks:CountsEpisodes"}]
    options = {"simulators": 4, "hyperparameters": settings, "kwargs": {"scale": 0.05}, "callbacks": callbacks}
    run = live_run(make_run("Counter", total_steps=600, **options))
    finish(run)
    before = run.records(0, "train")
    assert before[-1]["measures"] == dict.fromkeys(("inRollout", "inUpdate"), before[-1]["episodes"])
    assert 600 / 5 - 4 <= before[-1]["episodes"] <= 600 / 5 + 4
    assert before[-1]["meanReturn"] == pytest.approx(1)

    resumed = live_run(make_run("Counter", total_steps=900, **options), "--output", str(run.directory.parent))
    assert resumed.process.wait(500) == 0, resumed.log.read_text()
    after = run.records(0, "train")[len(before) :]
    assert {record["meanReturn"] and round(record["meanReturn"], 3) for record in after} - {None} == {2}
