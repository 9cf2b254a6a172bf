"""The dashboard, in Chromium, watches a ring of real learners whose node is drained."""

import pytest
from playwright.sync_api import expect

from dashboard_page import find_learner, open_page, serve_dashboard, wait_for_edges
from live_cluster import TIMEOUT_SECONDS


@pytest.mark.usefixtures("operator")
def test_the_dashboard_shows_a_lost_learner_and_its_bypass(cluster, namespace, slow_pole, tmp_path):
    namespace.apply(slow_pole("pole", learners=3))
    namespace.wait_condition("pole", "RingFormed", "Formed")
    namespace.wait_state("pole", "Running")
    node = namespace.get("pods", "pole-0")["spec"]["nodeName"]
    first = "--pod-selector=gala.dev/run=pole,gala.dev/rank=0"
    here = ("--kubeconfig", str(cluster.kubeconfig), "-n", namespace.name)
    with serve_dashboard(*here, cwd=tmp_path, env=cluster.environment) as url, open_page(url) as page:
        page.get_by_role("link", name="pole").click()
        wait_for_edges(page, used={"0-1", "1-2", "2-0"})
        expect(find_learner(page, 0)).to_have_attribute("aria-label", f"Learner 0: training, on {node}")
        try:
            cluster.kubectl("drain", node, first, "--delete-emptydir-data", f"--timeout={TIMEOUT_SECONDS:g}s")
            namespace.wait_condition("pole", "PodsReady", "Unschedulable")
            wait_for_edges(page, used={"1-2"}, bypass={"2-1"})
            expect(find_learner(page, 0)).to_have_attribute("aria-label", "Learner 0: lost, bypassed")
            expect(page.locator("#events")).to_contain_text("Learner 2 now sends to learner 1")  # from its metrics
            expect(page.locator("#events")).to_contain_text("pole-0")  # from the operator's Events
            expect(page.locator("#plot canvas")).to_be_visible()
            find_learner(page, 2).click()
            expect(page.locator("#log-2")).to_contain_text(namespace.kubectl("logs", "pole-2", "--tail=1").strip())
        finally:
            cluster.kubectl("uncordon", node)
        assert namespace.wait_state("pole", "Running")["ready"] == "3/3"
        wait_for_edges(page, used={"0-1", "1-2", "2-0"})
