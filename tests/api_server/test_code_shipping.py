"""Shipping of code by `gala submit`, against a real API server and, for large bundles, a real S3 server."""

from __future__ import annotations

import base64
import hashlib
import random
import sys
from pathlib import Path

import pytest

from bare_api_server import wait_until
from gala import cli, spec, storage
from gala.code import bundle
from gala.remote import code
from user_project import build_document, write_document, write_files

LARGE = code.MAX_SECRET_BYTES + 1


@pytest.fixture
def namespace(api_namespace, monkeypatch):
    monkeypatch.setenv("KUBECONFIG", str(api_namespace.kubeconfig))
    return api_namespace


@pytest.fixture
def submit(namespace, monkeypatch, tmp_path, capfd):
    """A function that runs `gala submit` in a folder with maze.py and `noise` random bytes; keywords set the spec."""
    folder = write_files(tmp_path / "project", {"maze.py": "import rules", "rules.py": ""})
    monkeypatch.chdir(folder)

    def run(*arguments, noise=0, **fields):
        if noise:
            write_files(folder, {"noise": random.Random(0).randbytes(noise)})
            fields["code"] = {"path": "."}
        write_document(folder, **{"worker": {"gpus": 0}, "checkpoint": {"volume": {"size": "1Gi"}}, **fields})
        monkeypatch.setattr(sys, "argv", ["gala", "submit", "galarun.yaml", *arguments])
        with pytest.raises(SystemExit) as end:
            cli.main()
        return int(end.value.code or 0), *capfd.readouterr()

    return run


def get_run(namespace):
    return namespace.get("galaruns", "maze")


def get_section(namespace):
    return spec.parse(get_run(namespace)).spec.code.bundle


def read_secrets(namespace):
    """Return the run's bundle, after checking it against the run's hash."""
    section = get_section(namespace)
    parts = [namespace.get("secrets", name) for name in section.object_names]
    assert all(part["immutable"] for part in parts)
    data = b"".join(base64.b64decode(part["data"][section.name_part(index)]) for index, part in enumerate(parts))
    assert hashlib.sha256(data).hexdigest() == section.sha256
    return data


def test_a_named_module_is_shipped_unasked_in_a_secret_of_the_run(submit, namespace, tmp_path):
    status, out, err = submit()
    assert (status, out.split()[0]) == (0, "maze")
    assert "maze.py, rules.py" in err
    bundle.unpack(read_secrets(namespace), tmp_path / "out")
    assert (tmp_path / "out/maze.py").read_text() == "import rules"
    [secret] = namespace.items("secrets", code.LABEL_CODE)
    assert [owner["uid"] for owner in secret["metadata"]["ownerReferences"]] == [get_run(namespace)["metadata"]["uid"]]

    namespace.delete("secrets", secret["metadata"]["name"]).checked()
    repaired = submit()[1]
    assert repaired.startswith("maze updated")
    assert "code was missing" in repaired
    assert read_secrets(namespace)
    assert submit()[1].startswith("maze unchanged")
    assert submit("--set", "metadata.labels.team=a")[1].startswith("maze updated")


def test_a_role_without_secrets_submits_a_run_that_asks_for_no_code(submit, namespace, monkeypatch, tmp_path):
    namespace.kubectl("create", "serviceaccount", "ci")
    namespace.kubectl("create", "role", "ci", "--verb=get,create,patch", "--resource=galaruns")
    namespace.kubectl("create", "rolebinding", "ci", "--role=ci", f"--serviceaccount={namespace.name}:ci")
    token = namespace.kubectl("create", "token", "ci").stdout.strip()
    kubeconfig = namespace.server.write_kubeconfig(tmp_path / "ci", namespace=namespace.name, token=token)
    monkeypatch.setenv("KUBECONFIG", str(kubeconfig))
    wait_until("the role is in force", lambda: "secrets" in submit(code={"path": "."})[2])
    assert get_run(namespace) is None

    status, _, err = submit()
    assert status == 0
    assert all(part in err for part in ("warning: no code is shipped", "secrets"))
    assert "code" not in get_run(namespace)["spec"]


def test_code_in_a_config_map_stays_there_until_the_run_is_suspended(submit, namespace):
    submit()
    earlier = {"secretName": None, "configMapName": "maze-code"}
    namespace.patch("galaruns", "maze", {"spec": {"code": {"bundle": earlier}}}).checked()
    assert submit()[0] == 0
    assert get_section(namespace).config_map_name == "maze-code"
    namespace.patch("galaruns", "maze/status", {"status": {"state": "Suspended"}}).checked()
    assert submit()[0] == 0
    assert read_secrets(namespace)


def test_a_run_that_mounts_its_modules_gets_no_bundle(submit, namespace):
    worker = {"gpus": 0, "env": [{"name": "PYTHONPATH", "value": "/code"}]}
    assert submit(algorithm="GALA-PPO", worker=worker)[::2] == (0, "")
    assert "code" not in get_run(namespace)["spec"]


def test_code_changes_only_while_no_learner_runs(submit, namespace, tmp_path):
    with namespace.run_operator(tmp_path / "operator.log"):
        submit()
        namespace.wait("pods", "maze-0")
        first = get_section(namespace)
        Path("rules.py").write_text("PRIZE = 2")
        status, _, err = submit(learners=5)
        assert status == 2
        assert all(part in err for part in ("error: spec.code: ", "--no-code", "suspend"))
        assert submit("--no-code", learners=5)[0] == 0
        assert (get_section(namespace), get_run(namespace)["spec"]["learners"]) == (first, 5)
        assert submit(runPolicy={"suspend": True})[0] == 0
        assert get_section(namespace).sha256 != first.sha256
        assert read_secrets(namespace)


@pytest.mark.parametrize("noise", [code.PART_BYTES - 1000, code.MAX_SECRET_BYTES - 1000], ids=["whole", "split"])
def test_plain_kubectl_applies_the_printed_manifests(submit, namespace, noise):
    environment = {"id": "maze:Maze", "kwargs": {"texts": ["1e3", "y", "on", "0o7", "2024-01-01", "größe"]}}
    status, out, _ = submit("--dry-run", noise=noise, environment=environment)
    assert (status, get_run(namespace)) == (0, None)
    namespace.kubectl("apply", "-f", "-", stdin=out)
    assert len(read_secrets(namespace)) > noise
    assert get_run(namespace)["spec"]["environment"]["kwargs"] == environment["kwargs"]
    assert submit("--dry-run", noise=noise, environment=environment)[1] == out


def test_a_large_bundle_goes_through_the_storage(submit, namespace, s3):
    store, fields = storage.open_store(f"{s3.uri}/maze"), {"noise": LARGE, "storage": {"uri": s3.uri}}
    status, out, err = submit("--dry-run", **fields)
    assert (status, out, store.list()) == (2, "", {})
    assert "--upload-code" in err
    status, out, _ = submit("--dry-run", "--upload-code", **fields)
    [path] = store.list()
    assert (status, "Secret" in out) == (0, False)
    store.delete(path)

    assert submit(**fields)[0] == 0
    assert get_section(namespace).object_names == ()
    assert hashlib.sha256(store.read(path)).hexdigest() == get_section(namespace).sha256
    store.delete(path)
    assert [submit(**fields)[1].split()[1] for _ in range(2)] == ["updated", "unchanged"]


def test_a_large_bundle_goes_through_the_operators_default_storage(submit, namespace, s3, tmp_path):
    with namespace.run_operator(tmp_path / "operator.log", DEFAULT_STORAGE_URI=s3.uri):
        assert submit(noise=LARGE)[0] == 0
    stored = storage.open_store(f"{s3.uri}/{namespace.name}/maze").list()
    assert list(stored) == [bundle.locate(get_section(namespace).sha256)]


def test_a_large_bundle_without_any_storage_is_refused_and_leaves_no_run(submit, namespace, tmp_path):
    with namespace.run_operator(tmp_path / "operator.log"):
        status, _, err = submit(noise=LARGE)
    assert status == 2
    assert all(part in err for part in ("at most 900.0 KiB", "spec.storage.uri"))
    assert "deletionTimestamp" in get_run(namespace)["metadata"]  # no garbage collector runs here


def test_force_deletes_the_old_run_only_for_a_good_new_one(submit, namespace, s3):
    submit()
    old = get_run(namespace)["metadata"]
    for fields in ({}, {"storage": {"uri": "s3://no-such-bucket"}}):
        assert submit("--force", noise=LARGE, **fields)[0] == 2
    assert submit("--force", "--no-code", code={"requirements": ["numpy<2"]})[0] == 2

    rule = {"expression": "object.spec.seed != 13", "message": "unlucky seed"}
    match = {"apiGroups": ["gala.dev"], "apiVersions": ["*"], "operations": ["CREATE"], "resources": ["galaruns"]}
    constraints = {
        "resourceRules": [match],
        "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": namespace.name}},
    }
    for plural, fields in {
        "validatingadmissionpolicies": {"matchConstraints": constraints, "validations": [rule]},
        "validatingadmissionpolicybindings": {"policyName": namespace.name, "validationActions": ["Deny"]},
    }.items():
        body = {"metadata": {"name": namespace.name}, "spec": fields}
        namespace.server.request("POST", f"/apis/admissionregistration.k8s.io/v1/{plural}", body).checked()
    probe = build_document("probe", seed=13)
    wait_until("the policy applies", lambda: not namespace.create(probe, dry_run=True).ok)
    status, _, err = submit("--force", seed=13)
    assert (status, "unlucky seed" in err) == (2, True)
    assert get_run(namespace)["metadata"] == old

    with namespace.server.run_controllers("garbagecollector"):
        assert submit("--force", seed=14)[0] == 0
        wait_until("the old code is deleted", lambda: len(namespace.items("secrets", code.LABEL_CODE)) == 1)
    assert get_run(namespace)["metadata"]["uid"] != old["uid"]
    assert read_secrets(namespace)
