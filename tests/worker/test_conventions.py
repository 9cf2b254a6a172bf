"""A run's conventions as a worker finds them, and the conventions and action bounds in a model file."""

import math

import pytest
import safetensors.torch
import torch

from gala.errors import CheckpointError, UsageError
from gala.formats import conventions
from gala.plan import plan
from gala.spec import parse
from gala_worker import plan_file
from gala_worker.checkpointing import model_file
from gala_worker.model.flat import FlatState, ModelDescription


def make_plan(uid="a", **policy):
    spec = {"environment": {"id": "CartPole-v1"}, "policy": policy}
    document = {"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": "a"}, "spec": spec}
    return plan(parse(document), uid=uid)


def make_flat(low=(-1.0,), high=(1.0,)):
    module = torch.nn.Linear(2, 1)
    module.model_description = ModelDescription(network={"parameters": 3}, action_low=low, action_high=high)
    return FlatState(module)


def save(path, flat, version=2):
    spec = make_plan().spec.with_conventions(version)
    return model_file.save_model(path, model_file.StoredModel.create(flat.schema, flat.tensors(), {}), spec)


def test_only_a_marked_run_has_the_current_conventions(tmp_path):
    path = tmp_path / "plan.json"
    path.write_text(make_plan().to_json())
    assert plan_file.read(path).spec.environment.conventions == 1
    conventions.mark_new_run(tmp_path)
    assert plan_file.read(path).spec.environment.conventions == 2


@pytest.mark.parametrize(
    ("text", "words"),
    [("{", "damaged"), ('{"format": 1}', "damaged"), ('{"format": 1, "conventions": 6}', "upgrade GALA")],
)
def test_unusable_conventions_are_refused_and_not_guessed(tmp_path, text, words):
    (tmp_path / "conventions.json").write_text(text)
    with pytest.raises(UsageError, match=words):
        conventions.read(tmp_path)


def test_a_run_keeps_its_pretrained_models_conventions_after_the_file_is_replaced(tmp_path):
    model, mount, output = tmp_path / "model.safetensors", tmp_path / "mount", tmp_path / "output"
    conventions.mark_new_run(mount)

    def open_run(uid):
        (mount / "plan.json").write_text(make_plan(uid, pretrained=str(model)).to_json())
        return plan_file.PlanFile(mount / "plan.json", 0, output_dir=output).plan

    save(model, make_flat(), version=1)
    assert open_run("a").spec.environment.conventions == 1
    save(model, make_flat(), version=2)
    assert open_run("a").spec.environment.conventions == 1
    assert open_run("a later run on the same volume").spec.environment.conventions == 2


def test_a_model_file_holds_its_conventions_network_and_bounds(tmp_path):
    flat = make_flat((-math.inf, 0.0), (0.5, math.inf))
    model = model_file.load_model(save(tmp_path / "model", flat))
    assert (model.conventions, model.description) == (2, flat.schema.description)


@pytest.mark.parametrize("version", range(2, 8))
def test_a_model_of_an_earlier_format_is_read(tmp_path, version):
    content = save(path := tmp_path / "model", flat := make_flat()).read_bytes()
    assert model_file.FORMAT.encode() in content
    path.write_bytes(content.replace(model_file.FORMAT.encode(), b"gala-model/%d" % version))
    assert model_file.load_model(path).description == flat.schema.description


def test_a_model_of_a_newer_format_is_refused_with_the_remedy(tmp_path):
    safetensors.torch.save_file(make_flat().tensors(), tmp_path / "model", metadata={"format": "gala-model/99"})
    with pytest.raises(CheckpointError, match=r"gala-model/99.*upgrade"):
        model_file.load_model(tmp_path / "model")


def test_a_pretrained_model_is_loaded_only_under_its_action_bounds(tmp_path):
    trained, same = make_flat(), make_flat()
    path = str(save(tmp_path / "model", trained))
    model_file.load_pretrained(path, same, make_plan().spec)
    assert torch.equal(same.vector, trained.vector)
    with pytest.raises(UsageError, match=r"\[-1\] to \[1\].*\[-1\] to \[10\]"):
        model_file.load_pretrained(path, make_flat(high=(10.0,)), make_plan().spec)


def test_the_refusal_shows_the_dimension_that_differs(tmp_path):
    path = str(save(tmp_path / "model", make_flat((0.0,) * 20, (1.0,) * 20)))
    with pytest.raises(UsageError, match=r"\[\.\.\., 1\].*\[\.\.\., 7\]"):
        model_file.load_pretrained(path, make_flat((0.0,) * 20, (1.0,) * 19 + (7.0,)), make_plan().spec)
