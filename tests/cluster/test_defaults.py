"""The chart's default storage and default resources, for a run that names neither and whose learners share pods."""

import pytest


@pytest.mark.timeout(600, func_only=True)
def test_a_run_gets_the_charts_storage_and_requests_and_a_drain_takes_one_of_its_pods(
    namespace, deployed, bucket, slow_pole, until
):
    storage = (f"storage.uri={bucket.uri}/gala", f"storage.secretName={bucket.secret_name}")
    deployed(*storage, "worker.defaultResources.cpuPerLearner=100m")
    namespace.apply(slow_pole("pole", learners=3, worker={"learnersPerPod": 2, "resources": {}}))
    status = namespace.wait_state("pole", "Running")

    pods = namespace.pods("pole")
    assert sorted(pods) == ["pole-0", "pole-2"]
    for pod in pods.values():
        assert pod["status"]["qosClass"] == "Burstable"
        assert pod["spec"]["containers"][0]["resources"] == {"requests": {"cpu": "200m", "memory": "1536Mi"}}

    assert status["storage"] == {"uri": f"{bucket.uri}/gala/{namespace.name}", "secretName": bucket.secret_name}
    logs = {f"learner-{rank}/log.txt" for rank in range(3)}
    until("every learner's log is stored", lambda: logs == set(bucket.fetch(f"gala/{namespace.name}/pole", *logs)))

    budget = namespace.wait(
        "poddisruptionbudgets", "pole", lambda found: found["status"]["currentHealthy"] == 2 and found["status"]
    )
    assert (budget["expectedPods"], budget["disruptionsAllowed"]) == (2, 1)
