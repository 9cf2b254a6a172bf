"""`gala submit`, `status` and `fetch` against real API servers."""

from __future__ import annotations

import re
import secrets
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from pathlib import Path

import pytest
import yaml

from bare_api_server import CRD_FILE, CRDS, wait_until
from conda_forge import NEWEST_KUBERNETES
from gala import cli, names
from gala.errors import UsageError
from gala.remote import fetch, watch
from gala.remote.client import RemoteCluster

VOLUME = {"volume": {"size": "1Gi"}}
EVICTED = "The final model is lost: pod pole-results was evicted, and the run has no volume."


@pytest.fixture(autouse=True)
def without_operator(monkeypatch):
    monkeypatch.setattr(watch, "DEFAULT_STORAGE_SECONDS", 0.0)


def document(metadata=None, **fields):
    defaults = {"environment": {"id": "CartPole-v1"}, "learners": 2, "worker": {"gpus": 0}, "checkpoint": VOLUME}
    head = {"apiVersion": names.API_VERSION, "kind": names.KIND, "metadata": metadata or {"name": "pole"}}
    return {**head, "spec": {"algorithm": "GALA-PPO"} | defaults | fields}


def with_kwargs(**kwargs):
    return document(environment={"id": "CartPole-v1", "kwargs": kwargs})


def now():
    return datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def condition(kind, status, reason, message=""):
    return {"type": kind, "status": status, "reason": reason, "message": message, "lastTransitionTime": now()}


def set_status(namespace, name="pole", **status):
    namespace.patch("galaruns", f"{name}/status", {"status": {"observedGeneration": 1, **status}}).checked()


def succeed(namespace, *conditions, name="pole"):
    model = {"meanReturn": 500.0, "location": f"pod/{name}-results"}
    set_status(namespace, name, state="Succeeded", completionTime=now(), finalModel=model, conditions=conditions)


def start_results_pod(namespace):
    labels = {names.LABEL_RUN: "pole", names.LABEL_RUN_UID: namespace.get("galaruns", "pole")["metadata"]["uid"]}
    security = {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}, "runAsNonRoot": True}
    security["seccompProfile"] = {"type": "RuntimeDefault"}
    container = {"name": names.CONTAINER_RESULTS, "image": "worker", "securityContext": security}
    metadata = {"name": "pole-results", "labels": labels}
    namespace.create(
        {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": {"containers": [container]}}
    ).checked()
    namespace.start_pod("pole-results")


def wait_for_verdict(namespace):
    """Return the Accepted condition once the operator has reconciled the current generation."""

    def verdict(run):
        status = run.get("status", {})
        if status.get("observedGeneration") == run["metadata"]["generation"]:
            return next(each for each in status["conditions"] if each["type"] == "Accepted")
        return None

    return namespace.wait("galaruns", "pole", verdict)


@pytest.fixture
def namespace(api_namespace, monkeypatch):
    monkeypatch.setenv("KUBECONFIG", str(api_namespace.kubeconfig))
    return api_namespace


@pytest.fixture
def gala(namespace, monkeypatch, tmp_path, capfd):
    """Return a function that runs `gala` in the namespace and returns (exit code, stdout, stderr)."""
    monkeypatch.chdir(tmp_path)

    def run(*arguments):
        monkeypatch.setattr(sys, "argv", ["gala", *arguments])
        with pytest.raises(SystemExit) as end:
            cli.main()
        return int(end.value.code or 0), *capfd.readouterr()

    return run


@pytest.fixture
def submit(gala):
    def run(content, *arguments):
        Path("run.yaml").write_text(yaml.safe_dump(content))
        return gala("submit", "run.yaml", *arguments)

    return run


@pytest.fixture
def submitter_flags(namespace, tmp_path):
    """The --kubeconfig flags of the CronJob example's service account, which may access only GalaRuns."""
    for each in yaml.safe_load_all((Path(__file__).parents[2] / "examples/ci/cronjob.yaml").read_text()):
        if each["kind"] in ("ServiceAccount", "Role", "RoleBinding"):
            namespace.create(each).checked()
    server = namespace.server
    token = server.request("POST", namespace.path("serviceaccounts", "gala-submit", "token"), {"spec": {}}).checked()
    path = server.write_kubeconfig(tmp_path / "submitter", namespace=namespace.name, token=token["status"]["token"])
    check = ("kubectl", "--kubeconfig", path, "auth", "can-i", "patch", "galaruns.gala.dev")
    wait_until("the role applies", lambda: server.run(*check, check=False).returncode == 0)
    return "--kubeconfig", str(path)


class TestGenerateName:
    def test_every_submit_creates_a_run_and_prints_its_name(self, submit, namespace):
        printed = []
        for arguments in ((), (), ("--force",)):
            code, out, err = submit(document({"generateName": "pole-"}), *arguments)
            assert (code, err) == (0, "")
            printed.append(out.split()[0])
            assert re.fullmatch("pole-[a-z0-9]{5}", printed[-1])
            assert f"gala status {printed[-1]} --follow" in out
        assert sorted(printed) == [run["metadata"]["name"] for run in namespace.items("galaruns")]

    def test_a_generated_name_never_replaces_an_existing_run(self, submit, namespace, monkeypatch):
        existing = namespace.create(document({"name": "pole-bbbbb"})).checked()
        letters = iter("b" * 10 + "c" * 5)  # for the validation, the collision and the second attempt
        with monkeypatch.context() as patch:
            patch.setattr(secrets, "choice", lambda _: next(letters))
            assert submit(document({"generateName": "pole-"}), "--force")[1].startswith("pole-ccccc ")
        assert namespace.get("galaruns", "pole-bbbbb") == existing

    def test_name_overrides_it_and_updates_a_generated_run(self, submit, namespace):
        name = submit(document({"generateName": "pole-"}, totalSteps=5))[1].split()[0]
        assert submit(document({"generateName": "pole-"}), "--name", name)[1].startswith(f"{name} updated")
        [run] = namespace.items("galaruns")
        assert "totalSteps" not in run["spec"]

    @pytest.mark.parametrize("flag", ["--wait", "--follow"])
    def test_the_generated_run_is_the_one_that_is_watched(self, submit, namespace, flag):
        def finish():
            name = wait_until("the run exists", lambda: namespace.items("galaruns"))[0]["metadata"]["name"]
            succeed(namespace, name=name)
            return name

        with ThreadPoolExecutor() as pool:
            finished = pool.submit(finish)
            code, out, _ = submit(document({"generateName": "pole-"}), flag, "--timeout", "2m")
        assert code == 0
        assert f"gala fetch {finished.result()}\n" in out


class TestFields:
    @pytest.mark.parametrize("never", [None, 0])
    @pytest.mark.parametrize("update", [False, True], ids=["create", "update"])
    def test_never_survives(self, submit, namespace, never, update):
        if update:
            assert submit(document(evaluation={"everySteps": 5}, checkpoint={"everySeconds": 5}))[0] == 0
        assert submit(document(evaluation={"everySteps": never}, checkpoint={"everySeconds": never}))[0] == 0
        stored = namespace.get("galaruns", "pole")["spec"]
        assert (stored["evaluation"]["everySteps"], stored["checkpoint"]["everySeconds"]) == (never, never)

    def test_a_whole_number_may_be_written_as_a_float(self, submit, namespace):
        for total in (4e7, 1e15):
            assert submit(document(totalSteps=total, evaluation={"everySteps": 1e6, "stopAtReturn": 1.0}))[0] == 0
            assert namespace.get("galaruns", "pole")["spec"]["totalSteps"] == total

    def test_a_field_that_the_crd_lacks_is_rejected_and_not_dropped(self, namespace):
        with pytest.raises(UsageError, match=r"newField.*upgrade the operator's chart"):
            RemoteCluster.connect().apply(document(newField=1))
        assert namespace.items("galaruns") == []

    def test_a_run_that_could_never_start_is_not_submitted(self, submit, namespace):
        code, _, err = submit(document(worker={"affinity": {"nodeAffinity": {"requiredDuringScheduling": {}}}}))
        assert (code, namespace.items("galaruns")) == (2, [])
        assert "requiredDuringScheduling" in err

    @pytest.mark.parametrize(
        ("fields", "paths"),
        [
            ({"checkpoint": {}, "runPolicy": {"suspend": True}}, []),
            ({"runPolicy": {"ttlSecondsAfterFinished": 60}}, ["spec.runPolicy.ttlSecondsAfterFinished"]),
            ({"worker": {"gpus": 2}}, ["spec.worker.gpus"]),
        ],
    )
    def test_warnings_name_the_field(self, submit, fields, paths):
        code, _, err = submit(document(**fields))
        assert code == 0
        assert [line.split(": ")[:2] for line in err.splitlines()] == [["warning", path] for path in paths]

    def test_a_run_without_an_algorithm_is_told_once(self, submit):
        unnamed = document()
        del unnamed["spec"]["algorithm"]
        assert [submit(unnamed)[1].count("with algorithm GALA-") for _ in range(2)] == [1, 0]

    def test_a_volume_that_kubectl_has_set_causes_no_warning(self, submit, namespace):
        namespace.create(document()).checked()
        code, _, err = submit(document(checkpoint={"keep": 3}))
        assert (code, err) == (0, "")


def assert_rename_is_rejected(submit, namespace):
    assert submit(with_kwargs(old=1))[0] == 0
    before = namespace.get("galaruns", "pole")
    code, out, err = submit(with_kwargs(new=1), "--learners", "3")
    assert (code, out, len(err.splitlines())) == (2, "", 1)
    assert re.match("error: spec.*immutable", err)
    assert "environment" in err
    assert namespace.get("galaruns", "pole") == before


class TestUpdates:
    def test_a_renamed_kwargs_key_is_rejected_before_anything_changes(self, submit, namespace):
        assert_rename_is_rejected(submit, namespace)

    def test_an_immutable_field_that_another_manager_has_set_may_be_left_out(self, submit, namespace):
        namespace.create(document(seed=7)).checked()
        assert submit(document(), "--learners", "3")[0] == 0
        stored = namespace.get("galaruns", "pole")["spec"]
        assert (stored["seed"], stored["learners"]) == (7, 3)

    def test_a2c_hyperparameters_change_only_once_the_learners_have_stopped(
        self, submit, submitter_flags, namespace, tmp_path
    ):
        def a2c(learning_rate, *, suspend):
            return document(
                algorithm="A2C", hyperparameters={"learningRate": learning_rate}, runPolicy={"suspend": suspend}
            )

        with namespace.run_operator(tmp_path / "operator.log"):
            assert submit(a2c(0.1, suspend=False))[0] == 0
            namespace.wait("pods", "pole-0")
            namespace.patch("pods", "pole-0", {"metadata": {"finalizers": ["example.com/slow-to-stop"]}}).checked()
            assert submit(a2c(0.1, suspend=True))[0] == 0
            wait_for_verdict(namespace)
            # The CRD's rule allows this change, because the stored run is suspended.
            for flags in ((), submitter_flags):
                code, _, err = submit(a2c(0.5, suspend=False), *flags)
                assert code == 2
                assert err.startswith("error: spec.hyperparameters: ")
                assert "spec.runPolicy.suspend" in err
            assert namespace.get("galaruns", "pole")["metadata"]["generation"] == 2
            # Made in two steps, the change is not visible to `submit`; the operator's verdict decides.
            assert submit(a2c(0.5, suspend=True))[0] == 0
            code = submit(a2c(0.5, suspend=False))[0]
            assert (code, wait_for_verdict(namespace)["status"]) == (2, "False")
            assert submit(a2c(0.5, suspend=True))[0] == 0
            namespace.patch("pods", "pole-0", {"metadata": {"finalizers": None}}).checked()
            namespace.wait("galaruns", "pole", lambda run: run["status"]["state"] == "Suspended")
            assert submit(a2c(0.7, suspend=False))[0] == 0
            assert wait_for_verdict(namespace)["status"] == "True"


class TestUpdatesWithAnOlderCrd:
    """Helm does not upgrade CRDs, so a cluster may have one whose rules cannot see the keys of `kwargs`."""

    @pytest.fixture(scope="class")
    @staticmethod
    def api_server(start_api_server):
        crd = yaml.safe_load(CRD_FILE.read_text())
        fields = crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"]["properties"]
        kwargs = fields["environment"]["properties"]["kwargs"]
        del kwargs["additionalProperties"]
        kwargs["x-kubernetes-preserve-unknown-fields"] = True
        with start_api_server(NEWEST_KUBERNETES) as server:
            server.request("POST", CRDS, crd).checked()
            server.wait_for_galaruns()
            yield server

    def test_a_renamed_kwargs_key_is_rejected_before_anything_changes(self, submit, namespace):
        assert_rename_is_rejected(submit, namespace)

    def test_a_rename_that_is_already_stored_is_reported_and_can_be_undone(self, submit, namespace, tmp_path):
        with namespace.run_operator(tmp_path / "operator.log"):
            assert submit(with_kwargs(old=1))[0] == 0
            namespace.wait("pods", "pole-1")
            # Under the manager name of `gala submit`, so that a later submit can remove the key.
            RemoteCluster.connect().apply(with_kwargs(new=1))
            assert wait_for_verdict(namespace)["reason"] == "ImmutableFieldChanged"
            for content in (with_kwargs(new=1), with_kwargs(other=1)):
                code, _, err = submit(content)
                assert code == 2
                assert "immutable" in err
            assert submit(with_kwargs(old=1))[0] == 0
            assert wait_for_verdict(namespace)["status"] == "True"


class TestFinalModel:
    @pytest.fixture
    def outputs(self, gala, submit):
        """Return a function that returns the output of each command that mentions the final model."""

        def run(*commands):
            results = {
                "submit": lambda: submit(document()),
                "status": lambda: gala("status", "pole"),
                "follow": lambda: gala("status", "pole", "--follow"),
                "fetch": lambda: gala("fetch", "pole"),
            }
            codes = {"submit": 2, "status": 0, "follow": 0, "fetch": 2}
            for command in commands or results:
                code, out, err = results[command]()
                assert code == codes[command], out + err
                yield out + err

        return run

    def test_a_served_model_is_offered(self, outputs, submit, submitter_flags, namespace):
        namespace.create(document()).checked()
        start_results_pod(namespace)
        succeed(namespace, condition("ModelAvailable", "True", "Served"))
        for output in (*outputs("submit", "status", "follow"), submit(document(), *submitter_flags)[2]):
            assert "gala fetch pole" in output

    @pytest.mark.parametrize(
        ("reason", "message", "lost"),
        [("ResultGone", EVICTED, True), ("OnVolumeOnly", "The model is on claim models, and no pod serves it.", False)],
        ids=["lost", "on a volume"],
    )
    def test_the_operators_cause_is_repeated(self, outputs, namespace, reason, message, lost):
        namespace.create(document()).checked()
        succeed(namespace, condition("ModelAvailable", "False", reason, message))
        for output in outputs():
            assert message.removesuffix(".") in output
            assert ("lost" in output) == lost
            assert not re.search("gala fetch|kept|cleanPodPolicy", output)

    def test_a_loss_that_the_operator_has_noticed_is_reported(self, outputs, namespace, tmp_path):
        namespace.create(document(checkpoint={})).checked()
        ended = condition("Progressing", "False", "Completed"), condition("Succeeded", "True", "Completed")
        succeed(namespace, *ended, condition("ModelAvailable", "True", "Served"))

        def loss(run):
            return next((each for each in run["status"]["conditions"] if each["reason"] == "ResultGone"), None)

        with namespace.run_operator(tmp_path / "operator.log"):
            cause = namespace.wait("galaruns", "pole", loss)["message"]
        for output in outputs():
            assert "is lost" in output
            assert cause.removesuffix(".") in output
            assert not re.search("gala fetch|kept|cleanPodPolicy", output)

    @pytest.mark.parametrize("checkpoint", [{}, VOLUME], ids=["no volume", "volume added after the end"])
    def test_a_deleted_pod_is_noticed_while_the_operator_is_down(self, outputs, namespace, checkpoint):
        namespace.create(document(checkpoint=checkpoint)).checked()
        start_results_pod(namespace)
        succeed(namespace, condition("ModelAvailable", "True", "Served"))
        namespace.remove_pod("pole-results")
        for output in outputs("submit", "status", "fetch"):
            assert re.search("lost.*pole-results.*on no claim", output)
            assert not re.search("gala fetch|kept|cleanPodPolicy", output)

    def test_a_model_on_a_volume_is_not_lost_with_its_pod(self, outputs, namespace, monkeypatch):
        monkeypatch.setattr(fetch, "RESTORE_SECONDS", 0.0)
        namespace.create(document()).checked()
        succeed(namespace, condition("ModelAvailable", "False", "Restoring", "Pod pole-results is unschedulable."))
        for output in outputs():
            assert re.search("not served.*pole-results is unschedulable", output)
            assert "lost" not in output

    def test_a_run_that_is_being_deleted_is_not_offered(self, outputs, namespace):
        namespace.create(document()).checked()
        start_results_pod(namespace)
        succeed(namespace, condition("ModelAvailable", "True", "Served"))
        namespace.delete("galaruns", "pole", propagationPolicy="Foreground").checked()
        for output in outputs("status", "follow", "fetch"):
            assert "the run was deleted" in output
            assert "gala fetch" not in output

    def test_a_failed_run_without_a_model_is_not_offered(self, outputs, namespace):
        namespace.create(document()).checked()
        set_status(namespace, state="Failed")
        for output in outputs("submit", "fetch"):
            assert "no final model" in output
            assert not re.search("gala fetch|kept", output)

    def test_the_advice_to_fetch_names_the_ttl(self, outputs, namespace):
        namespace.create(document(runPolicy={"ttlSecondsAfterFinished": 9000})).checked()
        start_results_pod(namespace)
        succeed(namespace, condition("ModelAvailable", "True", "Served"))
        for output in outputs("submit", "status", "follow"):
            assert "ttlSecondsAfterFinished deletes the run in 2 h" in output

    def test_a_run_that_its_ttl_has_deleted_leaves_an_event(self, gala, submitter_flags, namespace, tmp_path):
        namespace.create(document(runPolicy={"ttlSecondsAfterFinished": 0})).checked()
        succeed(namespace, condition("Succeeded", "True", "Completed"))
        set_status(namespace, completionTime="2020-01-01T00:00:00Z")
        with namespace.run_operator(tmp_path / "operator.log"), namespace.server.run_controllers("garbagecollector"):
            wait_until("the run is deleted", lambda: namespace.get("galaruns", "pole") is None, 120)
            wait_until("the Event", lambda: any(event["reason"] == "Expired" for event in namespace.items("events")))
        expected = f"error: there is no run pole in namespace {namespace.name}\n"
        assert gala("status", "pole", *submitter_flags) == (2, "", expected)


def test_status_shows_each_device_and_why_a_gpu_is_unused(gala, namespace):
    namespace.create(document(worker={"gpus": 1})).checked()
    learners = [
        {"rank": 0, "state": "training", "device": "cuda:0"},
        {"rank": 1, "state": "training", "device": "cpu", "gpuProblem": "the driver is too old"},
    ]
    unused = condition("GPUsInUse", "False", "GPUUnused", "pole-1 computes on the CPU.")
    set_status(namespace, state="Running", learnerStatuses=learners, conditions=[unused])
    out = gala("status", "pole")[1]
    rows = [line.split()[:3] for line in out.splitlines()]
    assert ["0", "training", "cuda:0"] in rows
    assert ["1", "training", "cpu"] in rows
    assert "GPU is unused: pole-1 computes on the CPU" in out
    assert "learner 1: the driver is too old" in out
    assert "pole: a requested GPU is unused" in gala("status")[2]
    del learners[1]
    set_status(namespace, learnerStatuses=learners, conditions=[condition("GPUsInUse", "True", "InUse")])
    assert "unused" not in "".join(gala("status", "pole")[1:] + gala("status")[1:])


@pytest.mark.parametrize(
    "arguments", [("status",), ("status", "-A"), ("status", "pole"), ("fetch", "pole")], ids=" ".join
)
def test_an_api_that_is_not_served_is_not_read_as_no_runs(gala, monkeypatch, arguments):
    monkeypatch.setattr(names, "VERSION", "v9")
    code, out, err = gala(*arguments)
    assert (code, out) == (2, "")
    assert "CRD is not installed" in err


def test_deleting_by_an_old_uid_spares_the_run_that_has_taken_the_name(namespace):
    existing = namespace.create(document()).checked()
    RemoteCluster.connect().delete("pole", "an-earlier-uid")
    assert namespace.get("galaruns", "pole") == existing
