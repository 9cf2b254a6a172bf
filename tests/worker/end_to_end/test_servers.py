"""Real runs on simulators that are servers: late ones, crashing ones, and ones that evaluations must leave alone."""

import contextlib
import json

import psutil
import pytest

from environments.fragile import LENGTH, World
from run_documents import lasting

pytestmark = [pytest.mark.processes, pytest.mark.learning, pytest.mark.timeout(600)]

SETTINGS = {"epochs": 4, "minibatches": 1, "rolloutLength": 16, "learningRate": 3e-3, "discount": 0.5}


def make_run(name, client, worlds, **evaluation):
    environment = {"id": client, "simulators": 2, "independent": True, "kwargs": {"ports": [w.port for w in worlds]}}
    evaluation |= {"everySteps": 1000, "episodes": 8, "maxTimeShare": 1}
    fields = {"environment": environment, "hyperparameters": SETTINGS, "evaluation": evaluation}
    return lasting(name, algorithm="GALA-PPO", learners=1, **fields)


@pytest.fixture
def make_worlds():
    with contextlib.ExitStack() as stack:
        yield lambda *drops: [stack.enter_context(World(drops_every=each)) for each in drops]


def test_a_run_waits_for_its_servers_survives_their_crashes_and_evaluates_on_its_own(live_run, make_worlds):
    worlds = make_worlds(0, 400, 0)
    run = live_run(make_run("servers", "threads_at_import:ThreadedClient", worlds, servers=1, stopAtReturn=LENGTH))
    run.until(lambda: (run.directory / "plan.json").exists(), "it has a plan")
    run.until(lambda: "ConnectionRefusedError" in run.status(0).get("complaint", ""), "the status names the wait")
    run.until(lambda: "waiting up to 1800 s for simulator 0" in run.log.read_text(), "so does the command")
    for world in worlds:
        world.open()
    run.until(lambda: run.status(0).get("simulatorRestarts"), "a simulator is restarted")
    assert run.process.wait(500) == 0, run.log.read_text()
    greedy = run.card()["evaluation"]["greedy"]
    crashed = greedy.get("crashedEpisodes", 0)  # the second world may also drop one of the final episodes
    assert (crashed <= 1, greedy["returns"].count(LENGTH)) == (True, 8 - crashed)
    assert [world.most_clients for world in worlds] == [1, 1, 1]
    restart = run.events(0, "simulator-restart")[0]
    assert (restart["simulators"], restart["failure"]) == ([1], "outage")
    assert len(run.events(0, "started")) == 1
    assert "SimulatorRaised" in run.card()["noticeKinds"]


def test_no_evaluation_drives_the_trainings_servers(live_run, make_worlds):
    for world in (worlds := make_worlds(0, 0)):
        world.open()
    document = make_run("shared", "fragile:Client", worlds)
    document["spec"]["totalSteps"] = 2500
    run = live_run(document)
    assert run.process.wait(500) == 0, run.log.read_text()
    assert [world.most_clients for world in worlds] == [1, 1]
    assert ["spec.evaluation.servers" in text for text in run.card()["notices"] if "127.0.0.1" in text] == [True]


def test_a_run_that_needs_periodic_scores_must_have_servers_for_them(live_run, make_worlds):
    for world in (worlds := make_worlds(0, 0)):
        world.open()
    run = live_run(make_run("refused", "fragile:Client", worlds, patience=3))
    assert run.process.wait(500) == 2
    assert "set spec.evaluation.servers" in run.log.read_text()


def test_a_crash_in_the_learners_process_names_the_field_and_leaves_no_server(live_run, tmp_path):
    (tmp_path / "owner.py").write_text(f"""if True:
        import subprocess, fragile
        class Owner(fragile.Cue):
            def __init__(self):
                super().__init__(crash_every=100)
                server = subprocess.Popen(["sleep", "600"], start_new_session=True)
                print(server.pid, file=open({json.dumps(str(tmp_path / "pids"))}, "a"), flush=True)
    """)
    document = lasting("owner", environment={"id": "owner:Owner", "simulators": 1}, learners=1)
    document["spec"]["runPolicy"] = {"backoffLimit": 0}
    run = live_run(document, env={"PYTHONPATH": str(tmp_path)})
    assert run.process.wait(500) == 1
    assert "SIGSEGV; with spec.environment.processes" in run.log.read_text()
    pids = [int(pid) for pid in (tmp_path / "pids").read_text().split()]
    assert len(pids) == 2, "the check's and the learner's"
    for pid in pids:
        with contextlib.suppress(psutil.NoSuchProcess):
            assert psutil.Process(pid).status() == psutil.STATUS_ZOMBIE


def test_two_simulators_on_one_server_are_refused_until_the_user_allows_that(live_run, make_worlds):
    (world,) = make_worlds(0)
    world.open()
    document = make_run("crowded", "fragile:Client", [world, world])
    document["spec"]["totalSteps"] = 200
    run = live_run(document)
    assert run.process.wait(500) != 0
    assert "spec.supervision.sharedServers" in run.log.read_text()
    document["spec"]["supervision"] = {"sharedServers": True}
    run = live_run(document)
    assert run.process.wait(500) == 0, run.log.read_text()
