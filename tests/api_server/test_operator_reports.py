"""The operator on a real API server: refusals, evictions, devices and queue labels. Tests play kubelet and learner."""

import json
import secrets
import threading
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from bare_api_server import wait_until
from fake_shared_pod import FakeSharedPod
from gala.formats.pod_status import LearnerState
from gala.remote.summary import summarise_run
from gala.remote.view import RunView, format_details, format_list

KUEUE = {"kueue.x-k8s.io/queue-name": "team-a", "kueue.x-k8s.io/priority-class": "low"}
MISSPELT = {"nodeAffinity": {"requiredDuringScheduling": {"nodeSelectorTerms": []}}}


@pytest.fixture
def log(api_namespace, tmp_path):
    """Run the operator, and return the path of its log."""
    with api_namespace.run_operator(tmp_path / "operator.log"):
        yield tmp_path / "operator.log"
    assert "Traceback" not in (tmp_path / "operator.log").read_text()


@pytest.fixture
def learner():
    """Serve the learner's /status on a loopback address of this test; return the address and the mutable answer."""
    answer = {"run": "pole", "rank": 0, "state": "training"}

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200)
            self.end_headers()
            self.wfile.write(json.dumps(answer).encode())

        def log_message(self, *arguments):
            """Keep the test's output clean."""

    ip = ".".join(["127", *(str(1 + secrets.randbelow(250)) for _ in range(3))])
    with ThreadingHTTPServer((ip, 7071), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield ip, answer
        server.shutdown()


def create_run(namespace, name="pole", labels=None, **spec):
    spec = {"environment": {"id": "CartPole-v1"}, "learners": 1, **spec}
    metadata = {"name": name, "labels": labels or {}}
    namespace.create(
        {"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": metadata, "spec": spec}
    ).checked()


def wait_condition(namespace, type_, reason, name="pole"):
    def find(run):
        conditions = run.get("status", {}).get("conditions", [])
        return next((each for each in conditions if (each["type"], each["reason"]) == (type_, reason)), None)

    return namespace.wait("galaruns", name, find)


def wait_event(namespace, reason):
    return wait_until(reason, lambda: next((e for e in namespace.items("events") if e["reason"] == reason), None))


@pytest.mark.usefixtures("log")
def test_a_gpu_run_in_a_queue_reports_its_unused_gpu_and_an_eviction(api_namespace, learner):
    ip, answer = learner
    create_run(api_namespace, labels=KUEUE | {"app": "a"}, worker={"gpus": 1}, runPolicy={"backoffLimit": 0})
    answer["uid"] = api_namespace.get("galaruns", "pole")["metadata"]["uid"]
    pod = api_namespace.start_pod("pole-0", ip=ip)
    assert KUEUE.items() <= pod["metadata"]["labels"].items()
    assert "app" not in pod["metadata"]["labels"]
    assert {"key": "nvidia.com/gpu", "operator": "Exists", "effect": "NoSchedule"} in pod["spec"]["tolerations"]

    answer |= {"device": "cpu", "gpuProblem": "no NVIDIA driver was found"}
    assert "no NVIDIA driver" in wait_condition(api_namespace, "GPUsInUse", "GPUUnused")["message"]
    assert wait_event(api_namespace, "GPUUnused")["type"] == "Warning"
    assert api_namespace.get("galaruns", "pole")["status"]["learnerStatuses"][0]["device"] == "cpu"

    # Without a grace period the pod is gone at once. No controller runs here that would compute the budget, so the
    # eviction is allowed only for a pod that is not ready.
    api_namespace.start_pod("pole-0", ip=ip, ready=False)
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "pole-0"}}
    eviction["deleteOptions"] = {"gracePeriodSeconds": 0}
    api_namespace.server.request("POST", api_namespace.path("pods", "pole-0", "eviction"), eviction).checked()
    assert "EvictionByEvictionAPI" in wait_condition(api_namespace, "PodsReady", "Disrupted")["message"]
    assert "EvictionByEvictionAPI" in wait_event(api_namespace, "LearnerDisrupted")["message"]
    (entry,) = api_namespace.get("galaruns", "pole")["status"]["learnerStatuses"]
    assert (entry["failures"], entry["lastDisruption"]["podUID"]) == (0, pod["metadata"]["uid"])
    api_namespace.wait("pods", "pole-0", lambda found: found["metadata"]["uid"] != pod["metadata"]["uid"])


def test_unknown_fields_and_pod_groups_are_refused_in_the_status(api_namespace, log):
    create_run(api_namespace, "misspelt", worker={"affinity": MISSPELT})
    create_run(api_namespace, "group", labels={"kueue.x-k8s.io/pod-group-name": "all"})
    for name, words in (("misspelt", "requiredDuringScheduling"), ("group", "pod-group-name")):
        assert words in wait_condition(api_namespace, "Accepted", "InvalidSpec", name)["message"]
    assert api_namespace.items("pods") == []

    # A run that has started is not validated again: here the API server refuses the field.
    create_run(api_namespace)
    wait_condition(api_namespace, "Accepted", "Valid")
    api_namespace.patch("galaruns", "pole", {"spec": {"worker": {"affinity": MISSPELT}}}).checked()
    api_namespace.wait("galaruns", "pole", lambda run: run["status"]["observedGeneration"] == 2)
    api_namespace.remove_pod("pole-0")
    assert "requiredDuringScheduling" in wait_condition(api_namespace, "PodsReady", "Refused")["message"]
    wait_until("three attempts", lambda: log.read_text().count("creating Pod pole-0") >= 4)
    assert log.read_text().count("retrying with back-off") == 1
    assert api_namespace.items("pods") == []
    api_namespace.patch("galaruns", "pole", {"spec": {"worker": {"affinity": None}}}).checked()
    api_namespace.wait("pods", "pole-0")


@pytest.mark.usefixtures("log")
def test_a_run_with_storage_and_a_shared_pod_reports_a_crash_an_outage_and_its_stored_model(api_namespace, learner):
    create_run(api_namespace, learners=2, worker={"gpus": 0, "learnersPerPod": 2}, storage={"uri": "s3://runs/lab"})
    uid = api_namespace.get("galaruns", "pole")["metadata"]["uid"]
    shares = {"simulators": 0.5, "acting": 0.1, "learning": 0.3, "gossip": 0.1}
    with FakeSharedPod("pole", uid, range(2)).serving() as pod:
        pod.states[1] = LearnerState(rank=1, state="running", ready=True, restarts=1, failures=1, exit_code=137)
        pod.answers[1] |= {"steps": 5, "timeShares": shares, "storage": {"healthy": False, "message": "timed out"}}
        api_namespace.start_pod("pole-0", ip=pod.ip)
        assert "learner 1 in pole-0" in wait_event(api_namespace, "LearnerRestarted")["message"]
        assert "timed out" in wait_event(api_namespace, "StorageUnavailable")["message"]
        entry = api_namespace.wait(
            "galaruns", "pole", lambda run: (last := run["status"]["learnerStatuses"][1]).get("steps") and last
        )
        assert (entry["pod"], entry["lastFailure"]["process"], entry["timeShares"]) == ("pole-0", 1, shares)

        for answer in pod.answers.values():
            answer["state"] = "finished"
        ip, results = learner
        results |= {"uid": uid, "state": "storing"}
        api_namespace.start_pod("pole-results", ip=ip, ready=False)
        api_namespace.wait("galaruns", "pole", lambda run: run["status"].get("results", {}).get("storing"))
        model = "s3://runs/lab/pole/final/model.safetensors"
        results |= {"state": "ready", "uri": model, "card": {"evaluation": {"greedy": {"meanReturn": 9.5}}}}
        wait_condition(api_namespace, "ModelAvailable", "Stored")
        status = api_namespace.get("galaruns", "pole")["status"]
        assert (status["state"], status["finalModel"]["uri"]) == ("Succeeded", model)
        wait_until("both releases", lambda: set(pod.posts) == {(7071, "/release"), (7073, "/release")})


def test_the_verdict_and_the_limits_reach_the_status_and_kubectl_get(api_namespace, log, learner):
    limit = {"key": "peak", "atMost": 0.95}
    environment = {"id": "CartPole-v1", "controller": {"id": "zero"}}
    evaluation = {"limits": [limit], "failIfWorse": True}
    create_run(api_namespace, environment=environment, evaluation=evaluation, storage={"uri": "s3://runs/lab"})
    uid = api_namespace.get("galaruns", "pole")["metadata"]["uid"]
    broken, kept = (
        {"worst": worst, "broken": n, "unmeasured": 0, "episodes": 20} for worst, n in ((0.984, 8), (0.9, 0))
    )
    compared = {
        "id": "zero",
        "meanReturn": 5.5,
        "verdict": "breaks limits",
        "brokenLimits": ["peak"],
        "delivered": True,
    }
    compared |= {"difference": 4.0, "differenceLow": 1.25, "differenceHigh": 6.5, "pairedEpisodes": 20}
    card = {"controller": compared, "limits": [limit | {"model": broken, "controller": kept}]}
    ip, answer = learner
    answer |= {"uid": uid, "state": "finished"}
    api_namespace.start_pod("pole-0", ip=ip)
    api_namespace.wait("pods", "pole-results", bool)
    answer |= {"state": "ready", "uri": "s3://runs/lab/pole/final/model.safetensors"}
    answer["card"] = card | {"evaluation": {"greedy": {"meanReturn": 9.5}}}
    api_namespace.start_pod("pole-results", ip=ip)
    message = wait_condition(api_namespace, "Failed", "ScoreTooLow")["message"]
    assert "failIfWorse: the trained correction breaks limits more than the controller (peak)" in message
    summary = "breaks limits +4.00 (+1.25 to +6.50), controller delivered"
    model = api_namespace.get("galaruns", "pole")["status"]["finalModel"]
    assert (model["controller"], model["limits"]) == (compared | {"summary": summary}, card["limits"])
    header, row = api_namespace.kubectl("get", "galaruns").stdout.splitlines()
    assert row[header.index("VERDICT") :].startswith(summary)
    view, now = RunView.from_document(api_namespace.get("galaruns", "pole")), datetime.now(UTC)
    assert summary in format_list([view], now)
    for shown in (format_details(view, now), summarise_run(view, now).to_markdown()):
        assert "peak at most 0.95: model worst 0.984, broken in 8 of 20 episodes; controller worst 0.9" in shown
        assert "difference +4.00, 95 % interval +1.25 to +6.50" in shown
        assert "the run's model is the controller itself" in shown
