"""`policy.pretrained` replaces nothing that the new run declares, unless a notice says so."""

import functools

import pytest
import safetensors.torch
import torch
from gymnasium import spaces

from encoder_cases import Trace, Versioned
from gala.pickled import code_file
from gala.spec import RunSpec
from gala_worker.checkpointing.declared import start_from
from gala_worker.checkpointing.model_file import StoredModel, save_model
from gala_worker.environments.spaces.adapters import SpaceAdapter
from gala_worker.model import make_policy
from gala_worker.model.actor import read_tensors
from gala_worker.model.flat import FlatState
from gala_worker.training.policy.fresh_policy import FreshPolicy
from network_cases import BIT, model_of, train

pytestmark = pytest.mark.usefixtures("one_compute_thread")

VERSIONED, WEIGHT = "encoder_cases:Versioned", "encoders.of_observation.body.0.weight"
ALGORITHMS = pytest.mark.parametrize("algorithm", ["GALA-PPO", "GALA-SAC"])


DECAY = "memory.body.decay"


def encoder(name="Versioned", source=None, **kwargs):
    return {"encoders": [{"id": f"encoder_cases:{name}", "kwargs": kwargs, "weightsFrom": source}]}


def memory(decay, held_as, source=None):
    kwargs = {"decay": decay, "held_as": held_as}
    return {"memory": {"id": "encoder_cases:Trace", "kwargs": kwargs, "weightsFrom": source}}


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
        save_model(file, StoredModel.create(flat.schema, flat.tensors(), {}), spec)
        return made, before, flat.tensors()

    return start


def list_changed(one, other):
    return [name for name in one if not torch.equal(one[name], other[name])]


@ALGORITHMS
@pytest.mark.parametrize(
    ("second", "is_own", "notice"),
    [
        pytest.param(encoder(), False, "declared as in that run", id="a new revision at the source"),
        pytest.param(encoder(version=1), True, "keeps its own weights", id="other kwargs"),
        pytest.param(encoder(source="constructor"), True, "", id="same, overridden"),
        pytest.param(encoder(version=1, source="pretrained"), False, "", id="other, overridden"),
    ],
)
def test_an_encoder_keeps_its_own_weights_if_it_is_declared_otherwise(
    start, caplog, monkeypatch, algorithm, second, is_own, notice
):
    monkeypatch.setenv("VERSION", "0")
    model = start(encoder(), algorithm=algorithm)[2]
    monkeypatch.setenv("VERSION", "1")
    _, own, loaded = start(second, algorithm=algorithm)
    assert WEIGHT in list_changed(own, model)
    assert not list_changed(loaded, {name: (own if is_own and "encoders." in name else model)[name] for name in own})
    assert (notice in caplog.text, bool(caplog.text)) == (True, bool(notice))
    if notice:
        assert f"set spec.policy.encoders[0].weightsFrom: {'pretrained' if is_own else 'constructor'}" in caplog.text


@pytest.mark.parametrize(
    "bind",
    [functools.partial, lambda make, **kwargs: lambda first: make(first, **kwargs)],
    ids=["partial", "lambda"],
)
def test_kwargs_that_no_model_records_do_not_pass_for_the_same(start, caplog, monkeypatch, tmp_path, bind):
    monkeypatch.setenv(code_file.ENV_CODE_FILE, str(file := tmp_path / code_file.FILE))
    policy, results = {"encoders": [{"id": "gala.pickled:Eye"}], "memory": {"id": "gala.pickled:Trace"}}, []
    for version in (0, 1):
        parts = {"Eye": bind(Versioned, version=version), "Trace": bind(Trace, decay=0.2, held_as="trained")}
        file.write_bytes(code_file.pack([parts]))
        results.append(start(policy))
    (_, _, model), (_, own, loaded) = results
    assert {WEIGHT, DECAY} <= set(list_changed(own, model))
    assert not list_changed(loaded, {name: (own if "encoders." in name else model)[name] for name in own})
    assert "spec.policy.encoders[0]: keeps its own weights" in caplog.text


@pytest.mark.parametrize("held_as", ["buffer", "frozen", "trained"])
@pytest.mark.parametrize("decay", [0.95, 0.0])
def test_a_memory_keeps_what_its_other_kwargs_set_and_all_else_that_it_has_learned(start, caplog, held_as, decay):
    model = start(memory(0.2, held_as))[2]
    loaded = start(memory(decay, held_as), seed=2)[2]
    if (held_as, decay) == ("trained", 0):  # like a bias
        assert not list_changed(loaded, model)
        assert "spec.policy.memory: takes the weights of spec.policy.pretrained" in caplog.text
    else:
        assert (list_changed(loaded, model), loaded[DECAY].item()) == ([DECAY], pytest.approx(decay))
        assert f"spec.policy.memory: keeps its own weights ({DECAY})" in caplog.text
    assert "spec.policy.network" not in caplog.text


@pytest.mark.parametrize("held_as", ["buffer", "frozen"])
def test_a_memory_that_is_declared_alike_gets_the_models_constants(start, caplog, monkeypatch, held_as):
    model = start(memory(0.2, held_as))[2]
    monkeypatch.setenv("DECAY", "0.5")
    assert not list_changed(start(memory(0.2, held_as))[2], model)
    assert f"differ from its own ({DECAY}), since it is declared as in that run" in caplog.text


def test_the_field_decides_for_a_whole_memory(start, caplog):
    model = start(memory(0.2, "buffer"))[2]
    assert not list_changed(start(memory(0.95, "buffer", "pretrained"))[2], model)
    _, own, loaded = start(memory(0.95, "buffer", "constructor"))
    assert not list_changed(loaded, {name: (own if name.startswith("memory.") else model)[name] for name in own})
    assert (len(list_changed(loaded, model)), caplog.text) == (3, "")


def test_a_gru_is_the_same_under_both_of_its_names(start, caplog):
    model = start({"recurrent": True})[2]
    assert (list_changed(start({"memory": {"id": "gru"}})[2], model), caplog.text) == ([], "")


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
    assert len(caplog.records) == caplog.text.count("declared as in that run") == (policy == encoder())


@pytest.mark.parametrize("first", [{}, {"version": 0}], ids=["same kwargs", "other kwargs"])
def test_random_weights_give_way_to_the_models_with_a_notice(start, caplog, monkeypatch, first):
    """A constructor builds only the architecture where it has no model hub."""
    monkeypatch.setenv("VERSION", "0")
    model = start(encoder(**first))[2]
    monkeypatch.delenv("VERSION")
    assert not list_changed(start(encoder())[2], model)
    assert ("merely random" if first else "declared as in that run") in caplog.text


@pytest.mark.parametrize("name", ["Batched", "Renamed"])
def test_an_encoder_whose_download_is_switched_off_gets_the_models_weights(start, caplog, name):
    model = start(encoder("Batched", batch_size=8, version=0))[2]
    assert not list_changed(start(encoder(name, batch_size=8))[2], model)
    assert "merely random" in caplog.text


@pytest.mark.parametrize("source", [None, "constructor"])
def test_another_class_keeps_its_random_weights_only_if_the_field_says_so(start, caplog, monkeypatch, source):
    monkeypatch.setenv("VERSION", "0")
    model = start(encoder("Batched", batch_size=8))[2]
    monkeypatch.delenv("VERSION")
    _, own, loaded = start(encoder("Renamed", source, batch_size=8))
    assert WEIGHT in list_changed(own, model)
    assert torch.equal(loaded[WEIGHT], (own if source else model)[WEIGHT])
    assert ("merely random" in caplog.text) == (not source)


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
        pytest.param(encoder(version=0), encoder(version=0, source="constructor"), True, id="same, overridden"),
        pytest.param(*(encoder("Batched", version=0, batch_size=n) for n in (8, 64)), True, id="harmless kwarg"),
        pytest.param(
            encoder(version=0), encoder(version=0, is_frozen=True, source="pretrained"), False, id="overridden"
        ),
        pytest.param(*(encoder(name, batch_size=8) for name in ("Batched", "Renamed")), False, id="renamed and random"),
        pytest.param(*(encoder(name, batch_size=8, version=0) for name in ("Batched", "Renamed")), True, id="subclass"),
        pytest.param(encoder(version=0), encoder(version=1), True, id="other number"),
        pytest.param(encoder(version="0"), encoder(version="1"), True, id="other text"),
    ],
)
def test_the_same_rule_holds_for_an_encoder_that_got_its_weights_from_a_file(
    start, caplog, tmp_path, first, second, is_own
):
    given, policy = {WEIGHT: torch.ones(4, 1)}, {"pretrained": "model.safetensors", "normalizeObservations": False}
    safetensors.torch.save_file(given, tmp_path / "model.safetensors")
    start(policy | first)
    _, own, loaded = start(policy | second)
    assert torch.equal(loaded[WEIGHT], (own if is_own else given)[WEIGHT])
    if not second["encoders"][0]["weightsFrom"]:
        assert ("keeps its own weights" if is_own else "takes the weights of spec.policy") in caplog.text


def test_the_field_also_protects_an_encoder_from_a_file_of_own_weights(start, tmp_path):
    safetensors.torch.save_file({WEIGHT: torch.ones(4, 1), "log_std": torch.ones(2)}, tmp_path / "model.safetensors")
    _, own, loaded = start(encoder(version=0, source="constructor") | {"normalizeObservations": False})
    assert list_changed(own, loaded) == ["log_std"]


@pytest.mark.slow
def test_a_learner_trains_with_the_declared_encoder_and_records_the_notice(tmp_path, monkeypatch):
    monkeypatch.setattr(FreshPolicy, "start", lambda self: None)
    monkeypatch.setattr(FreshPolicy, "ask", lambda self, question: None)
    first = model_of(train(tmp_path / "first", "Bit", 128, policy=encoder(version=0)))
    second = train(tmp_path / "second", "Bit", 128, policy=encoder(version=1) | {"pretrained": str(first)})
    torch.manual_seed(1)
    assert torch.equal(safetensors.torch.load_file(model_of(second))[WEIGHT], torch.nn.Linear(1, 4).weight)
    assert "keeps its own weights" in (second / "learner-0/metrics.jsonl").read_text()


@pytest.mark.slow
def test_a_run_with_the_same_encoder_continues_with_the_models_after_its_source_has_changed(tmp_path, monkeypatch):
    monkeypatch.setattr(FreshPolicy, "start", lambda self: None)
    monkeypatch.setattr(FreshPolicy, "ask", lambda self, question: None)
    monkeypatch.setenv("VERSION", "0")
    first = model_of(train(tmp_path / "first", "Bit", 128, policy=encoder()))
    monkeypatch.setenv("VERSION", "1")
    second = train(tmp_path / "second", "Bit", 128, policy=encoder() | {"pretrained": str(first)})
    assert torch.equal(*(safetensors.torch.load_file(each)[WEIGHT] for each in (first, model_of(second))))
    assert "declared as in that run" in (second / "learner-0/metrics.jsonl").read_text()
