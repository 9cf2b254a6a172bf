"""Runs take turns under a real ResourceQuota. The test plays the kubelet; the pods' HTTP server is the real one."""

import contextlib
import hashlib
import random
import secrets
import sys

import pytest
from aiohttp import web

from bare_api_server import wait_until
from gala import cli, names, spec
from gala.hosts import credentials
from gala.plan import plan
from gala_worker.results.archive import Archive
from gala_worker.results.server import PipelineStatus, ResultsServer
from gala_worker.system.network.access import Access
from gala_worker.system.network.certificate import RunCertificate
from gala_worker.system.network.loop_thread import LoopThread


class FinishedLearner(ResultsServer):
    """A learner that has made the final model."""

    rank = 0

    async def _get_status(self, request):
        results = self._results.status()
        return web.json_response(results | {"rank": self.rank, "state": "finished", "results": results})


class Run:
    """A run of two learners with default policies, whose model has `size` random bytes."""

    def __init__(self, namespace, folder, stack, loop, name, size):
        self.namespace, self.folder, self.stack, self.loop, self.name = namespace, folder / name, stack, loop, name
        body = {"algorithm": "PPO", "learners": 2, "totalSteps": 256, "environment": {"id": "CartPole-v1"}}
        body["checkpoint"] = {"volume": {"ephemeral": True}}  # so that the copy is the only one
        document = {"apiVersion": names.API_VERSION, "kind": names.KIND, "metadata": {"name": name}, "spec": body}
        self.uid = namespace.create(document).checked()["metadata"]["uid"]
        self.model, self.model_file = random.Random(name).randbytes(size), self.folder / "final/model.safetensors"
        self.model_file.parent.mkdir(parents=True)
        self.model_file.write_bytes(self.model)
        credentials.provide(self.folder / ".tls")
        self.results = PipelineStatus(plan(spec.parse(document), uid=self.uid))
        card = {"globalSteps": 256, "averaged": [0, 1], "learners": 2, "evaluation": {"greedy": {"meanReturn": 9.5}}}
        self.results.mark_ready(card, hashlib.sha256(self.model).hexdigest(), Archive(self.folder))

    def start_pod(self, suffix):
        ip = ".".join(["127", *(str(1 + secrets.randbelow(250)) for _ in range(3))])
        access = Access(
            token_file=self.folder / "token",
            operator_file=self.folder / f"digest-{suffix}",
            certificate=RunCertificate(self.folder / ".tls", "any"),
        )
        server = (ResultsServer if suffix == "results" else FinishedLearner)(
            f"{ip}:{names.PORT_HTTP}", self.results, access=access
        )
        server.rank = suffix
        self.loop.run(server.start())
        self.stack.callback(lambda: self.loop.run(server.stop()))
        self.namespace.start_pod(f"{self.name}-{suffix}", ip=ip)

    def finish(self):
        """Let the learners finish; return the rank that made the model."""
        for rank in (0, 1):
            self.start_pod(rank)
        return int(self.wait(lambda status: status.get("finalModel") and status["results"]["host"])[-1])

    def wait(self, condition):
        """Wait for a condition of the status, and meanwhile mount the digests of the operator's tokens."""

        def check(run):
            for pod in self.namespace.items("pods", f"{names.LABEL_RUN}={self.name}"):
                digest = pod["metadata"]["annotations"][names.ANNOTATION_OPERATOR_DIGEST]
                (self.folder / f"digest-{pod['metadata']['name'].split('-')[1]}").write_text(digest)
            return condition(run.get("status", {}))

        return self.namespace.wait("galaruns", self.name, check, 120)

    def wait_failure(self, part):
        return self.wait(lambda status: part in str(found := status["results"].get("copyFailure")) and found)

    def retry_copy(self):
        patch = {"status": {"results": {"copyFailure": {"time": "2020-01-01T00:00:00Z"}}}}
        self.namespace.patch("galaruns", f"{self.name}/status", patch).checked()


def set_quota(namespace, **hard):
    namespace.patch("resourcequotas", "team", {"spec": {"hard": hard}}).checked()
    namespace.wait("resourcequotas", "team", lambda quota: hard.items() <= quota["status"].get("hard", {}).items())


@pytest.mark.timeout(400, func_only=True)
def test_runs_take_turns_and_keep_their_models(api_namespace, tmp_path, monkeypatch, capfd):
    namespace, log, loop = api_namespace, tmp_path / "operator.log", LoopThread()
    monkeypatch.setenv("KUBECONFIG", str(namespace.kubeconfig))
    namespace.create({"apiVersion": "v1", "kind": "ResourceQuota", "metadata": {"name": "team"}}).checked()
    with contextlib.ExitStack() as stack:
        stack.callback(loop.stop)
        stack.enter_context(namespace.server.run_controllers("resourcequota"))
        set_quota(namespace, pods="2", secrets="3")  # the credentials of two runs, and one part

        def submit(name, size):
            return Run(namespace, tmp_path / "pods", stack, loop, name, size)

        with namespace.run_operator(log):
            a = submit("a", 1_500_000)
            host = a.finish()
            namespace.finish_pod(f"a-{1 - host}")
            a.start_pod("results")
            a.wait(lambda status: status["finalModel"]["location"] == "pod/a-results")
            namespace.finish_pod(f"a-{host}")

            a.model_file.write_bytes(a.model[::-1])
            b = submit("b", 1000)
            assert a.wait_failure("sha256")["reason"] == "Unreadable"
            a.model_file.write_bytes(a.model)
            a.retry_copy()
            assert a.wait_failure("secrets=3")["reason"] == "Refused"
            b.wait(lambda status: "a-results" in status["message"] and "secrets=3" in status["message"])
        assert len(namespace.items("secrets", "gala.dev/results-of=a")) == 1, "the next attempt continues after it"
        assert "deletionTimestamp" not in namespace.get("pods", "a-results")["metadata"]

        set_quota(namespace, secrets="20")
        a.retry_copy()
        with namespace.run_operator(log):
            parts = a.wait(lambda status: status["finalModel"].get("archive"))["secrets"]
            stored = [each["metadata"] for each in namespace.items("secrets", "gala.dev/results-of=a")]
            assert [(each["name"], each["ownerReferences"][0]["uid"]) for each in stored] == [
                (name, a.uid) for name in parts
            ]
            namespace.wait("pods", "a-results", lambda pod: "deletionTimestamp" in pod["metadata"])
            namespace.remove_pod("a-results")

            # The results of b are copied from the learner that made them.
            wait_until("b has its pods", lambda: namespace.get("pods", "b-0") and namespace.get("pods", "b-1"))
            b.finish()
            c = submit("c", 8_100_000)
            b.wait(lambda status: status["results"].get("hostReleaseTime") and status["finalModel"]["archive"])
            for rank in (0, 1):
                namespace.finish_pod(f"b-{rank}")

            host = c.finish()
            d = submit("d", 1000)
            c.wait_failure("TooLarge")
            d.wait(lambda status: f"c-{host}" in status["message"] and "8 MB" in status["message"])
            assert "deletionTimestamp" not in namespace.get("pods", f"c-{host}")["metadata"]
    assert "Traceback" not in log.read_text()

    def fetch(name):
        monkeypatch.setattr(sys, "argv", ["gala", "fetch", name, "--output", str(tmp_path / "runs")])
        with pytest.raises(SystemExit) as end:
            cli.main()
        return int(end.value.code or 0), capfd.readouterr().err

    for run in (a, b):
        code, err = fetch(run.name)
        assert code == 0, err
        assert (tmp_path / "runs" / run.name / "final/model.safetensors").read_bytes() == run.model
    assert not namespace.items("configmaps", names.LABEL_RESULTS)

    # The same copy as 0.8.0 stored it.
    for name in parts:
        data = namespace.get("secrets", name)["data"]
        namespace.create({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "binaryData": data})
        namespace.delete("secrets", name).checked()
    archive = {"format": 1, "secrets": None, "configMaps": parts}
    namespace.patch("galaruns", "a/status", {"status": {"finalModel": {"archive": archive}}}).checked()
    (model := tmp_path / "runs/a/final/model.safetensors").unlink()
    assert (fetch("a")[0], model.read_bytes()) == (0, a.model)
    namespace.delete("configmaps", parts[1]).checked()
    code, err = fetch("a")
    assert (code, parts[1] in err) == (2, True)
    for field, value in (("sha256", "0" * 64), ("format", 3)):
        namespace.patch("galaruns", "b/status", {"status": {"finalModel": {"archive": {field: value}}}}).checked()
        code, err = fetch("b")
        assert (code != 0, f"archive.{field}" in err) == (True, True)
