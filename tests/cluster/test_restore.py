"""A run that is restored while it trains, while it is suspended and after its end, with the chart's permissions."""

import sys


def test_a_restored_run_keeps_its_pod_then_its_checkpoint_and_then_its_results(
    namespace, slow_pole, deployed, until, tmp_path
):
    def restore(*, with_pods=True):
        spec = namespace.get("galaruns", "pole")["spec"]
        namespace.delete("galarun", "pole", "--cascade=orphan")
        assert "ownerReferences" not in namespace.get("persistentvolumeclaims", "pole-0")["metadata"]
        if not with_pods:
            namespace.delete("pods,secrets", "--selector=gala.dev/run=pole")
        namespace.apply(run | {"spec": spec})

    deployed()
    run = slow_pole("pole", learners=1, checkpoint={"volume": {"size": "1Gi"}})
    namespace.apply(run)
    steps = until("it trains", lambda: namespace.status("pole").get("steps"))
    before = namespace.incarnations("pole")
    restore()
    until("it trains on", lambda: namespace.status("pole").get("steps", 0) > steps)
    assert namespace.incarnations("pole") == before

    namespace.patch("pole", runPolicy={"suspend": True})
    namespace.wait_state("pole", "Suspended")
    restore(with_pods=False)
    namespace.patch("pole", runPolicy={"suspend": False})
    namespace.wait_state("pole", "Running")
    assert namespace.start_event("pole-0")["globalSteps"] > steps

    [ended] = namespace.finish("pole")
    namespace.wait("pods", "pole-0", lambda pod: pod["status"]["phase"] == "Succeeded")
    restore(with_pods=False)
    assert namespace.wait_succeeded("pole")["finalModel"] == ended["finalModel"]
    namespace.wait("pods", "pole-results", lambda pod: pod["status"]["phase"] == "Running")
    namespace.wait_condition("pole", "ModelAvailable", "Served")
    namespace.cluster.run(
        sys.executable, "-m", "gala", "fetch", "pole", "-n", namespace.name, "--output", str(tmp_path)
    )
    assert (tmp_path / "pole/final/model.safetensors").exists()
    assert list(namespace.pods("pole")) == ["pole-results"]
    namespace.delete("galarun", "pole")
    namespace.wait_gone("pole")
