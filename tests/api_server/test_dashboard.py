"""The page of a cluster's run, in Chromium, from a status and Events on a real API server."""

from playwright.sync_api import expect

from dashboard_page import open_page, serve_dashboard

NOTICE = "spec.environment never ends an episode"
ISOLATED = "pole-0 receives from nobody."


def test_a_notice_and_a_warning_are_shown_once_and_names_keep_their_case(api_namespace, tmp_path):
    namespace, spec = api_namespace, {"environment": {"id": "CartPole-v1"}, "learners": 2}
    kind = {"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun"}
    uid = namespace.create({**kind, "metadata": {"name": "pole"}, "spec": spec}).checked()["metadata"]["uid"]
    about = {**kind, "name": "pole", "namespace": namespace.name, "uid": uid}
    for reason, message in (("Notice", NOTICE), ("LearnerReplaced", "pole-1 is gone")):
        event = {"apiVersion": "v1", "kind": "Event", "metadata": {"name": reason.lower()}, "involvedObject": about}
        namespace.create(event | {"reason": reason, "message": message}).checked()

    def set_status(**status):
        path = namespace.path("galaruns", "pole", "status")
        namespace.server.request(
            "PATCH", path, {"status": status}, content_type="application/merge-patch+json"
        ).checked()

    ring = {"type": "RingFormed", "status": "False", "reason": "Isolated", "message": ISOLATED}
    set_status(
        state="Degraded",
        message=f"1 of 2 learners are ready. {ISOLATED}",
        notices=[NOTICE],
        conditions=[ring | {"lastTransitionTime": "2026-01-01T00:00:00Z"}],
        learnerStatuses=[{"rank": 0, "state": "training", "isolated": True}],
    )
    here = ("--kubeconfig", str(namespace.kubeconfig))
    with serve_dashboard(*here, cwd=tmp_path, env=namespace.server.environment) as url, open_page(url) as page:
        page.get_by_role("link", name="pole").click()
        expect(page.locator("#events li span")).to_have_text([NOTICE, "LearnerReplaced: pole-1 is gone"])
        warning = page.locator(".banner", has_text=ISOLATED)
        expect(warning).to_contain_text("Degraded")
        expect(warning).to_have_count(1)

        set_status(state="Running")  # whose message has no banner
        expect(warning).to_contain_text("Warning")
        expect(warning).to_contain_text(ISOLATED)
