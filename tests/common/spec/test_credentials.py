"""A credential in `kwargs` is refused in a new run, and hidden in what a stored run publishes."""

import functools
import json
from pathlib import Path

import pytest

import gala
from gala import spec
from gala.errors import SpecError
from gala.report.comparison import flatten
from gala.report.run_figures.tables import redact_secrets
from gala.spec.credentials import find_credentials, hide_credentials
from gala.spec.parsing import loader

KEY = "9f86d081884c7d659a2feaa0"


def make_document(**fields):
    fields = {"algorithm": "GALA-PPO", "environment": {"id": "sim:Sim"}, **fields}
    return {"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": "sim"}, "spec": fields}


@pytest.mark.parametrize(
    "kwargs",
    [
        {"api_key": "abc"},
        {"apiKey": "abc"},
        {"SIM_PASSWORD": "hunter"},
        {"password": 123456},
        {"token": "my-own-token"},
        {"client_secret": "abc"},
        {"key": KEY},
        {"wandb_key": KEY},
        {"bot_token": f"12:{KEY}"},
        {"auth": ["me", "hunter"]},
        {"auth": "me:hunter"},
        {"anything": "hf_" + "x" * 34},
        {"model": "hf_" + "x1" * 17},
        {"sim_token": "qX3-vT9_bLm2-Zr8Kc_w4Ny"},
        {"client": {"headers": {"X-API-Key": "abc"}}},
        {"headers": [f"Authorization: Bearer {KEY}"]},
        {"servers": ["tcp://sim:1", "redis://:hunter@sim:2"]},
        {"url": "https://me:hunter@sim.example/v1"},
        {"url": f"https://{KEY}@sim.example/v1"},
        {"url": "wss://sim.example/v1?level=2&access_token=abc"},
        {"url": f"https://sim.example/map?X-Amz-Signature={KEY}"},
        {"database": "host=sim user=me password=hunter"},
        {"arguments": ["--fast", "--api-key", "abc"]},
    ],
    ids=str,
)
def test_a_credential_is_recognised(kwargs):
    assert len(find_credentials({"kwargs": kwargs})) == 1
    assert find_credentials(hide_credentials({"labels": kwargs})) == []


@pytest.mark.parametrize(
    "kwargs",
    [
        {"max_tokens": 1_000_000, "token_ids": [101, 1_000_000], "tokens": ["red", "blue"], "use_auth_token": True},
        {"key": "position", "keys": ["a", "b"], "observation_key": "robot0_eye_in_hand_image", "rng_key": 12345678},
        {"pad_token": "[PAD]", "eos_token": "<|endoftext|>", "token": "X", "tokenizer": "org/all-MiniLM-L6-v2"},
        {"secret": "elephant", "password": [1, 0, 1], "password_length": 8, "prompt": "Say the password: now"},
        {"api_key": None, "password": "", "access_key": "${SIM_KEY}", "api_key_variable": "SIM_KEY"},
        {"private_key": "/home/Me/.ssh/id", "credentials": "account.json", "token": "/run/secrets/token"},
        {"url": "http://sim:8000/a@b?key=position&max_tokens=5", "host": "ssh://robot@arm", "auth": "kerberos"},
        {"mask_token": "<extra_id_0>", "stop_token": "end_of_the_conversation", "goal_token": "door_2"},
        {"revision": KEY, "cache_key": KEY, "public_key": KEY, "object_key": f"maps/{KEY}"},
    ],
    ids=lambda kwargs: next(iter(kwargs)),
)
def test_ordinary_arguments_are_no_credentials(kwargs):
    assert hide_credentials({"kwargs": kwargs}) == {"kwargs": kwargs}
    assert find_credentials({"kwargs": kwargs}) == []


def test_no_example_has_a_credential():
    files = [*(Path(__file__).parents[3] / "examples").glob("*.yaml")]
    assert files
    assert [problem for file in files for problem in find_credentials(loader.read(file))] == []


PART = {"id": "sim:Part", "kwargs": {"api_key": KEY}}


@pytest.mark.parametrize(
    ("path", "fields"),
    [
        ("environment", {"environment": PART}),
        ("environment.wrappers[0]", {"environment": {"id": "sim:Sim", "wrappers": [PART]}}),
        ("environment.controller", {"environment": {"id": "sim:Sim", "controller": PART}}),
        ("callbacks[0]", {"callbacks": [PART]}),
        ("trainer", {"algorithm": "GALA", "trainer": PART}),
        ("evaluation", {"evaluation": {"kwargs": PART["kwargs"]}}),
        ("policy", {"policy": {"network": "sim:Part", "kwargs": PART["kwargs"]}}),
    ],
)
def test_a_new_run_is_refused_and_a_stored_one_opens_and_hides_it(path, fields):
    document = make_document(**fields)
    for check in (spec.validate, spec.check_new_document):
        with pytest.raises(SpecError, match="environment variable") as refusal:
            check(document)
        assert [problem.path for problem in refusal.value.problems] == [f"spec.{path}.kwargs.api_key"]
        assert KEY not in str(refusal.value)
    assert spec.find_cluster_problems(run := spec.parse(document))
    assert KEY in json.dumps(stored := run.document()["spec"])
    assert KEY not in json.dumps([redact_secrets(stored), flatten(stored)])


@pytest.mark.parametrize("start", [gala.train, functools.partial(gala.submit, kubeconfig="absent")])
@pytest.mark.parametrize(
    ("kwargs", "path"),
    [({"auth": ("me", KEY)}, "auth[1]"), ({"config": {"api_key": KEY, "size": (8, 8)}}, "config.api_key")],
)
def test_a_credential_in_kwargs_that_are_pickled_is_refused_too(tmp_path, monkeypatch, start, kwargs, path):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(SpecError, match="must not hold a credential") as refusal:
        start(environment={"id": dict, "kwargs": kwargs})
    assert [problem.path for problem in refusal.value.problems] == [f"spec.environment.kwargs.{path}"]
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("fields", [{"kwargs": [PART["kwargs"]]}, {"kwargs": f"api_key={KEY}"}, {"wrappers": PART}])
def test_the_error_of_a_misplaced_credential_does_not_quote_it(fields):
    with pytest.raises(SpecError, match=r"must be a (mapping|list)") as refusal:
        spec.parse(make_document(environment={"id": "sim:Sim", **fields}))
    assert KEY[:8] not in str(refusal.value)


def test_a_factor_of_an_experiment_is_refused_too():
    with pytest.raises(SpecError, match=r"api_key\[0\]: must not hold a credential"):
        spec.check_new_document({"spec": {"matrix": {"environment.kwargs.api_key": [KEY]}}})
