"""Runs whose simulators are sidecars or other servers: what their status says, and where their model is evaluated."""

import dataclasses

import pytest

from gala.formats.notices import Notice
from gala_operator.kube.parse import parse_pod, parse_run
from gala_operator.manifests import kueue
from gala_operator.observed import ResultsProgress

SIDECAR = {"name": "world", "image": "sim:1", "restartPolicy": "Always"}
QUEUE = {"kueue.x-k8s.io/queue-name": "team"}


def with_sidecar(**fields):
    return {"gpus": 0, "podTemplate": {"spec": {"initContainers": [SIDECAR | fields]}}}


@pytest.mark.parametrize(
    ("is_sidecar", "state", "seconds", "words"),
    [
        (False, {"state": {"running": {}}, "started": True}, 61, "init container world, which is still running"),
        (True, {"state": {"running": {}}, "started": False}, 61, "sidecar world, which has not passed"),
        (True, {"state": {"waiting": {}}, "lastState": {"terminated": {"exitCode": 3}}}, 0, "exit code 3"),
    ],
)
def test_a_pod_that_waits_for_a_container_names_it(scene, is_sidecar, state, seconds, words):
    metadata = {"name": "pong-0", "uid": "u", "labels": {"gala.dev/role": "actor-learner", "gala.dev/rank": "0"}}
    spec = {"initContainers": [SIDECAR if is_sidecar else {"name": "world"}]}
    status = {"phase": "Pending", "initContainerStatuses": [{"name": "world", **state}]}
    awaited = parse_pod({"metadata": metadata, "spec": spec, "status": status}).awaited_container
    run = scene(learners=1)
    run.step()
    run.pod(0, phase="Pending", ready=False, waiting_reason="PodInitializing", awaited_container=awaited)
    run.step(after=seconds)
    assert words in run.status["message"]
    assert "kubectl logs pong-0 -c world" in run.status["message"]


def test_the_status_shows_the_wait_for_a_server_and_then_the_restarts(scene):
    run = scene(learners=1).create()
    run.answer(0, state="starting", complaints=(Notice("SimulatorNotReady", "waiting up to 1800 s for simulator 0"),))
    run.step(after=20)
    assert "for simulator 0" in run.status["message"]
    run.pod(0, ready=True)
    run.answer(0, simulator_restarts=2, last_simulator_failure="simulator 1 was killed by SIGSEGV")
    run.step(after=60)
    assert "complaints" not in run.status
    assert (run.entry(0)["simulatorRestarts"], run.entry(0)["lastSimulatorFailure"][-7:]) == (2, "SIGSEGV")


def test_the_message_counts_the_episodes_that_were_cut_off(scene):
    run = scene(evaluation={"minReturn": 38}).start().finish()
    run.answer_results()
    failures = {"restarts": 30, "cutEpisodes": 30, "endedEpisodes": 70}
    card = {"evaluation": {"greedy": {"meanReturn": 40}}, "simulatorFailures": failures}
    run.results = dataclasses.replace(run.results, card=card)
    run.step()
    assert "30 of 100 training episodes" in run.condition("Succeeded")["message"]


def test_a_learner_evaluates_with_its_sidecars_so_that_no_pod_keeps_them(scene):
    run = scene(learners=1, worker=with_sidecar()).start()
    run.answer(0, state="finished", results=ResultsProgress(pod_uid="uid-pong-0", state="idle"))
    assert (run.step().create, run.status["results"]["host"]) == ((), "pong-0")


def test_a_queue_admits_a_pod_for_its_sidecars_resources(scene):
    runs = [scene(worker=with_sidecar(resources={"limits": {"nvidia.com/gpu": gpus}})) for gpus in (1, 2)]
    first, second = (run.step().create[0] for run in runs)
    assert first["metadata"]["annotations"][kueue.ROLE] != second["metadata"]["annotations"][kueue.ROLE]
    assert [each["key"] for each in first["spec"]["tolerations"]] == ["nvidia.com/gpu"]


def test_a_runs_labels_reach_its_objects_and_those_of_its_queue_only_its_learners(scene):
    others = {"app": "web", "argocd.argoproj.io/instance": "x", "applyset.kubernetes.io/part-of": "x"}
    shared, run = {"team": "robots", "app.kubernetes.io/part-of": "x"}, scene(checkpoint={"volume": {"size": "1Gi"}})
    parsed = parse_run({"metadata": {"name": "a", "namespace": "b", "uid": "c", "labels": shared | others | QUEUE}})
    run.run = dataclasses.replace(run.run, labels=parsed.labels, shared_labels=parsed.shared_labels)
    actions = run.decide()
    run.start()
    for rank in range(3):
        run.answer(rank, state="finished")
    [results] = run.step().create
    for manifest in (*actions.apply, *actions.create, results):
        labels = manifest["metadata"]["labels"]
        assert (labels.items() >= shared.items(), labels.keys() & others) == (True, set())
        assert (labels.items() >= QUEUE.items()) == (manifest in actions.create)
    second = kueue.put_in_queue(results, run.run, "denied: every pod needs the label kueue.x-k8s.io/queue-name")
    assert second["metadata"]["labels"].items() >= QUEUE.items()
    assert kueue.put_in_queue(results, run.run, "exceeded quota: team, requested: pods=1") is None
