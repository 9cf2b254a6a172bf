"""`policy.pretrained` replaces nothing that the new run declares, unless a notice says so."""

import re

import pytest
import safetensors.torch
import torch
from gymnasium import spaces

from gala.spec import RunSpec
from gala_worker.checkpointing.declared import start_from
from gala_worker.checkpointing.model_file import save_model
from gala_worker.environments.spaces.adapters import SpaceAdapter
from gala_worker.model import make_policy
from gala_worker.model.actor import read_tensors
from gala_worker.model.flat import FlatState
from gala_worker.training.fresh_policy import FreshPolicy
from network_cases import BIT, model_of, train

pytestmark = pytest.mark.usefixtures("one_compute_thread")

VERSIONED, WEIGHT = "encoder_cases:Versioned", "encoders.of_observation.body.0.weight"
ALGORITHMS = pytest.mark.parametrize("algorithm", ["GALA-PPO", "GALA-SAC"])


def encoder(name="Versioned", **kwargs):
    return {"encoders": [{"id": f"encoder_cases:{name}", "kwargs": kwargs}]}


@pytest.fixture
def start(tmp_path):
    """Starts a run from the last one's model, and returns the policy, and its tensors before and after."""
    file = tmp_path / "model.safetensors"

    def start(policy, seed=1, algorithm="GALA-PPO"):
        spec = RunSpec.model_validate(
            {"environment": {"id": "A-v0"}, "algorithm": algorithm, "seed": seed, "policy": policy}
        )
        adapter = SpaceAdapter(BIT, spaces.Box(-1, 1, (2,)), raw=spec.policy.needs_raw_rows)

        def build(seed, spec=spec):
            return make_policy(
                adapter.observation_space, adapter.action_space, spec.policy, seed=seed, algorithm=algorithm
            )

        made = build(seed)
        flat = FlatState(made, made.gossiped_buffers())
        before = flat.tensors()
        if file.exists():
            start_from(str(file), flat, spec, lambda seed, spec: read_tensors(build(seed, spec)))
        else:
            flat.trainable += 0.25  # its training
        save_model(file, flat.tensors(), flat.schema.hash, spec, {}, description=flat.schema.description)
        return made, before, flat.tensors()

    return start


def list_changed(one, other):
    return [name for name in one if not torch.equal(one[name], other[name])]


@ALGORITHMS
@pytest.mark.parametrize("by_kwargs", [True, False], ids=["other kwargs", "other weights at the source"])
def test_an_encoder_keeps_its_own_weights(start, caplog, monkeypatch, algorithm, by_kwargs):
    monkeypatch.setenv("VERSION", "0")
    model = start(encoder(), algorithm=algorithm)[2]
    monkeypatch.setenv("VERSION", "0" if by_kwargs else "1")
    _, own, loaded = start(encoder(version=1) if by_kwargs else encoder(), algorithm=algorithm)
    assert WEIGHT in list_changed(own, model)
    assert not list_changed(loaded, {name: (own if name.startswith("encoders.") else model)[name] for name in own})
    assert f"encoders[0]: {VERSIONED} keeps its own weights" in caplog.text


@ALGORITHMS
@pytest.mark.parametrize(
    "policy",
    [
        {"initialization": "torch"},
        encoder(version=0),
        encoder(),
        {"network": VERSIONED, "kwargs": {"is_frozen": True}},
    ],
    ids=["mlp", "fixed encoder", "random encoder", "random frozen network"],
)
def test_a_run_that_declares_nothing_else_gets_the_whole_model_under_any_seed(start, caplog, policy, algorithm):
    model = start(policy, 1, algorithm)[2]
    assert not list_changed(start(policy, 2, algorithm)[2], model)
    assert not caplog.text


@pytest.mark.parametrize("first", [{}, {"version": 0}], ids=["same kwargs", "other kwargs"])
def test_random_weights_give_way_to_the_models_with_a_notice(start, caplog, monkeypatch, first):
    """A constructor builds only the architecture where it has no model hub."""
    monkeypatch.setenv("VERSION", "0")
    model = start(encoder(**first))[2]
    monkeypatch.delenv("VERSION")
    assert not list_changed(start(encoder())[2], model)
    assert "draws its weights from the run's seed, so it takes those of" in caplog.text


@pytest.mark.parametrize("name", ["Batched", "Renamed"])
def test_an_encoder_whose_download_is_switched_off_gets_the_models_weights(start, caplog, name):
    model = start(encoder("Batched", batch_size=8, version=0))[2]
    assert not list_changed(start(encoder(name, batch_size=8))[2], model)
    assert "draws its weights from the run's seed" in caplog.text


def test_another_class_keeps_its_random_weights(start, caplog, monkeypatch):
    monkeypatch.setenv("VERSION", "0")
    model = start(encoder("Batched", batch_size=8))[2]
    monkeypatch.delenv("VERSION")
    _, own, loaded = start(encoder("Renamed", batch_size=8))
    assert torch.equal(loaded[WEIGHT], own[WEIGHT])
    assert WEIGHT in list_changed(loaded, model)
    assert "keeps its own weights" in caplog.text


@pytest.mark.parametrize(
    ("second", "notice"),
    [
        ({"kwargs": {"is_frozen": True, "version": 1}}, "network: has other kwargs"),
        ({}, "network: has other frozen weights (trunk.body.0.weight)"),
        ({"initialization": "torch"}, "initialization: has no effect"),
    ],
)
def test_what_the_model_replaces_is_named(start, caplog, monkeypatch, second, notice):
    policy = {"network": VERSIONED, "kwargs": {"is_frozen": True}}
    monkeypatch.setenv("VERSION", "0")
    model = start(policy)[2]
    monkeypatch.setenv("VERSION", "1")
    assert not list_changed(start(policy | second)[2], model)
    assert notice in caplog.text


@ALGORITHMS
def test_another_initial_log_std_takes_effect_and_the_means_stay(start, caplog, algorithm):
    def predict(policy):
        return policy(torch.tensor([[0.0], [1.0]])).parameters.split(2, 1)

    means, deviations = predict(start({}, algorithm=algorithm)[0])
    policy, own, _ = start({"initialLogStd": -2}, algorithm=algorithm)
    expected = own["log_std"] if "log_std" in own else own["policy_head.bias"][2:]
    assert not torch.allclose(deviations, expected)
    torch.testing.assert_close(predict(policy), (means, expected.expand(2, 2)))
    assert not caplog.text


@ALGORITHMS
@pytest.mark.parametrize("second", [{}, {"initialLogStd": -2}])
def test_learned_deviations_stay_if_no_other_value_is_set(start, caplog, algorithm, second):
    model = start({"initialLogStd": -2}, algorithm=algorithm)[2]
    assert not list_changed(start(second, algorithm=algorithm)[2], model)
    assert ("initialLogStd: has no effect" in caplog.text) == bool(second)


def test_a_file_of_own_weights_says_what_it_replaces(start, caplog, tmp_path):
    given = {WEIGHT: torch.ones(4, 1), "log_std": torch.ones(2)}
    safetensors.torch.save_file(given, tmp_path / "model.safetensors")
    assert not list_changed(given, start(encoder(version=0) | {"initialLogStd": -2, "normalizeObservations": False})[2])
    assert "replaces spec.policy.initialLogStd" in caplog.text
    assert "1 of them replace the weights of spec.policy.encoders" in caplog.text


@pytest.mark.parametrize(
    ("first", "second", "is_own"),
    [
        pytest.param(encoder(version=0), encoder(version=0), False, id="same"),
        pytest.param(encoder(version=0), encoder(version=0, is_frozen=True), False, id="harmless kwarg"),
        pytest.param(*(encoder("Batched", version=0, batch_size=n) for n in (8, 64)), False, id="required kwarg"),
        pytest.param(*(encoder("Batched", version=0, batch_size=n) for n in "ab"), False, id="required text"),
        pytest.param(*(encoder(name, batch_size=8) for name in ("Batched", "Renamed")), False, id="renamed and random"),
        pytest.param(*(encoder(name, batch_size=8, version=0) for name in ("Batched", "Renamed")), True, id="subclass"),
        pytest.param(encoder(version=0), encoder(version=1), True, id="other number"),
        pytest.param(encoder(version="0"), encoder(version="1"), True, id="other text"),
    ],
)
def test_an_encoder_that_got_its_weights_from_a_file_passes_them_on(start, caplog, tmp_path, first, second, is_own):
    given, policy = {WEIGHT: torch.ones(4, 1)}, {"pretrained": "model.safetensors", "normalizeObservations": False}
    safetensors.torch.save_file(given, tmp_path / "model.safetensors")
    start(policy | first)
    _, own, loaded = start(policy | second)
    assert torch.equal(loaded[WEIGHT], (own if is_own else given)[WEIGHT])
    assert re.search("keeps its own weights" if is_own else "takes (the weights|those) of spec.policy", caplog.text)


@pytest.mark.slow
def test_a_learner_trains_with_the_declared_encoder_and_records_the_notice(tmp_path, monkeypatch):
    monkeypatch.setattr(FreshPolicy, "start", lambda self: None)
    monkeypatch.setattr(FreshPolicy, "ask", lambda self, question: None)
    first = model_of(train(tmp_path / "first", "Bit", 128, policy=encoder(version=0)))
    second = train(tmp_path / "second", "Bit", 128, policy=encoder(version=1) | {"pretrained": str(first)})
    torch.manual_seed(1)
    assert torch.equal(safetensors.torch.load_file(model_of(second))[WEIGHT], torch.nn.Linear(1, 4).weight)
    assert "keeps its own weights" in (second / "learner-0/metrics.jsonl").read_text()
