"""Each learner's device in the status, and the condition GPUsInUse."""

from gala.formats.worker_status import TimeShares
from simulated_cluster import STATUS, check

PROBLEM = "the driver supports CUDA 12.2, and this torch needs 13.0"


def gpu_events(actions):
    return [(event.type, event.message) for event in actions.events if event.reason == "GPUUnused"]


def test_an_unused_gpu_is_reported_once_with_its_cause(scene):
    run = scene(worker={"gpus": 1}).start()
    run.answer(0, device="cuda:0")
    assert gpu_events(run.step()) == []
    assert run.condition("GPUsInUse")["status"] == "True"
    run.answer(1, device="cpu", gpu_problem=PROBLEM)
    actions = run.step()
    condition = run.condition("GPUsInUse")
    assert (condition["status"], condition["reason"]) == ("False", "GPUUnused")
    assert condition["message"].startswith("pong-1")
    assert PROBLEM in condition["message"]
    assert gpu_events(actions) == [("Warning", condition["message"])]
    assert [run.entry(rank).get("device") for rank in range(3)] == ["cuda:0", "cpu", None]
    check(dict(run.status), STATUS)
    run.answer(2, device="cpu", gpu_problem=PROBLEM)
    assert gpu_events(run.step()) == []
    assert "2 of 3" in run.condition("GPUsInUse")["message"]


def test_devices_are_remembered_for_learners_that_were_not_polled_but_not_across_pods(scene):
    run = scene(worker={"gpus": 1}).start()
    run.answer(1, device="cpu", gpu_problem=PROBLEM)
    run.step()
    run.progress.clear()
    run.answer(0, device="cuda:0")
    run.step(after=100)
    assert (run.entry(1)["gpuProblem"], run.condition("GPUsInUse")["status"]) == (PROBLEM, "False")
    del run.pods["pong-1"]
    run.step()
    assert not {"device", "gpuProblem"} & set(run.entry(1))
    assert run.condition("GPUsInUse")["status"] == "True"


def test_nothing_is_claimed_for_images_that_report_no_device_or_runs_without_gpus(scene):
    assert scene(worker={"gpus": 1}).start().condition("GPUsInUse") == {}
    run = scene(worker={"gpus": 0}).start()
    run.answer(0, device="cpu")
    run.step()
    assert (run.entry(0)["device"], run.condition("GPUsInUse")) == ("cpu", {})


def test_nothing_is_claimed_for_learners_that_need_no_gpu(scene):
    run = scene(worker={"gpus": 1}).start()
    run.answer(0, device="cpu")
    run.step()
    assert (run.entry(0)["device"], run.condition("GPUsInUse")) == ("cpu", {})


def test_a_role_that_is_meant_for_the_cpu_has_no_unused_gpu(scene):
    run = scene(algorithm="IMPALA", worker={"gpus": 1, "cpuRoles": ["actor"]}).start()
    run.answer(0, device="cuda:0")
    run.answer(1, device="cpu", gpu_problem="no NVIDIA driver was found")
    run.step()
    assert (run.condition("GPUsInUse")["reason"], "gpuProblem" in run.entry(1)) == ("InUse", False)


def test_a_gpu_that_would_starve_is_reported_once(scene):
    run = scene(worker={"gpus": 1, "resources": {"requests": {"cpu": "100m"}}})
    assert [event.type for event in run.step().events if event.reason == "GPUStarved"] == ["Warning"]
    assert "100m" in run.condition("CPUSufficient")["message"]
    assert "GPUStarved" not in [event.reason for event in run.step().events]
    run.edit(worker={"gpus": 1})
    run.step()
    assert run.condition("CPUSufficient") == {}


def test_time_shares_are_rounded_and_are_written_only_with_new_steps(scene):
    run = scene().start()
    run.answer(0, steps=200, time_shares=TimeShares(0.6123, 0.1, 0.2468, 0.0004), gpu_utilization=0.4321)
    run.step(after=60)
    assert run.entry(0)["timeShares"] == {"simulators": 0.61, "acting": 0.1, "learning": 0.25, "gossip": 0.0}
    assert (run.entry(0)["gpuUtilization"], "timeShares" in run.entry(1)) == (0.43, False)
    before = run.status
    run.answer(0, steps=200, time_shares=TimeShares(0.1, 0.1, 0.1, 0.7), gpu_utilization=0.1)
    run.step(after=60)
    assert run.status == before
    run.answer(0, steps=200, global_steps=400, time_shares=TimeShares(0.1, 0.1, 0.1, 0.7))
    run.step()
    assert run.entry(0)["timeShares"]["gossip"] == 0.7


def test_the_traffic_is_that_of_the_learners_that_work(scene):
    run = scene().start()
    run.answer(0, sent_bytes_per_second=36_612)
    run.answer(1, sent_bytes_per_second=1000)
    run.answer(2, sent_bytes_per_second=5000, state="stopping")
    run.step(after=100)
    assert [run.entry(rank)["sentBytesPerSecond"] for rank in range(3)] == [36_600, 1000, 0]
    assert run.status["sentBytesPerSecond"] == 37_600
    check(dict(run.status), STATUS)
