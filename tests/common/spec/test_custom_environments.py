"""The fields for custom environments, Python spellings in kwargs, and the limit on a document's expanded size."""

import json

import pytest
import yaml

from checked_files import check_files
from gala import spec
from gala.errors import SpecError
from gala.plan import RunPlan, plan
from gala.spec.parsing import loader

HEAD = "apiVersion: gala.dev/v1alpha1\nkind: GalaRun\nmetadata: {name: a}\nspec:\n"
EXPERIMENT = "apiVersion: gala.dev/v1alpha1\nkind: GalaExperiment\nmetadata: {name: a}\nspec:\n  matrix: {seed: [1]}\n"


def read(text):
    return loader.parse(f"{HEAD}  {text}", "run.yaml")


def with_kwargs(text):
    return read(f"environment: {{id: 'a:B', kwargs: {text}}}")


@pytest.mark.parametrize("id_", ["pkg.game:Game", "game:make_env", "CartPole", "PongNoFrameskip-v4", "ALE/Pong-ram-v5"])
def test_ids_as_people_type_them_are_accepted(id_):
    assert spec.validate(read(f"environment: {{id: '{id_}'}}")).spec.environment.id == id_


@pytest.mark.parametrize(
    ("text", "has_new_field"),
    [
        ("environment: {id: a}", False),
        ("environment: {id: a, wrappers: [], infoKeys: []}\n  evaluation: {kwargs: {}}", False),
        ("environment: {id: a, wrappers: [{id: 'b:C', kwargs: {d: null}}]}", True),
        ("environment: {id: a, infoKeys: [fuel]}", True),
        ("environment: {id: a}\n  evaluation: {kwargs: {split: test}}", True),
    ],
)
def test_a_plan_has_only_the_optional_fields_that_are_in_use(text, has_new_field):
    planned = plan(spec.parse(read(text)))
    stored = json.loads(planned.to_json())
    new_keys = stored["spec"]["environment"].keys() - {"id", "simulators", "totalSimulators", "preset", "kwargs"}
    assert (bool(new_keys) or "kwargs" in stored["spec"]["evaluation"]) == has_new_field
    assert RunPlan.from_json(planned.to_json()) == planned
    assert planned.with_conventions(1).to_json() == planned.to_json()


def test_evaluation_kwargs_are_laid_over_the_environments_and_keep_its_conventions():
    run = spec.parse(read("environment: {id: a, kwargs: {size: 3, split: train}}\n  evaluation: {kwargs: {split: b}}"))
    environment = run.spec.with_conventions(1).evaluation_environment
    assert (environment.kwargs, environment.conventions) == ({"size": 3, "split": "b"}, 1)
    assert (run.spec.environment.kwargs["split"], run.spec.environment.conventions) == ("train", 2)


@pytest.mark.parametrize(
    ("field", "path"),
    [
        (f"infoKeys: {[f'k{i}' for i in range(17)]}", "infoKeys"),
        ("infoKeys: ['']", "infoKeys[0]"),
        ("wrappers: [{id: 'a b'}]", "wrappers[0].id"),
        ("wrappers: [TimeLimit]", "wrappers[0]"),
    ],
)
def test_a_bad_new_field_is_refused_at_its_path(field, path):
    with pytest.raises(SpecError) as caught:
        spec.parse(read(f"environment: {{id: a, {field}}}"))
    assert [problem.path for problem in caught.value.problems] == [f"spec.environment.{path}"]


@pytest.mark.parametrize(
    ("kwargs", "remedy"),
    [
        ("{a: None}", "write null"),
        ("{a: (8, 8)}", "write [8, 8]"),
        ("{a: (3, 8, 8), b: 1}", "write [3, 8, 8]"),
        ("{a: (8, 8, 8), b: 1}", "write [8, 8, 8]"),
        ("{a: (b, b, b)}", "write [b, b, b]"),
        ("{a: (8,8)}", "write [8, 8]"),
        ("{a: [(1, 2)]}", "write [1, 2]"),
        ("{a: {b: [None]}}", "write null"),
        ("{a: np.inf}", "finite number"),
        ("{a: dict(b=1)}", "write a mapping"),
    ],
)
def test_python_spellings_are_refused_with_the_yaml_spelling(kwargs, remedy):
    with pytest.raises(SpecError) as caught:
        spec.validate(with_kwargs(kwargs))
    (problem,) = caught.value.problems
    assert problem.path.startswith("spec.environment.kwargs.a")
    assert remedy in problem.remedy


@pytest.mark.parametrize("path", ["environment.kwargs.a", "evaluation.kwargs.a", "policy.kwargs.a"])
def test_python_spellings_in_overrides_are_refused(path):
    data = loader.override(read("environment: {id: a}"), [f"spec.{path}=(8, None)"])
    with pytest.raises(SpecError, match=r"write \[8, null\]"):
        spec.check_new_document(data)


def test_python_spellings_in_wrappers_and_experiments_are_refused(tmp_path):
    with pytest.raises(SpecError, match=r"wrappers\[0\]\.kwargs\.a"):
        spec.validate(read("environment: {id: a, wrappers: [{id: B, kwargs: {a: None}}]}"))
    file = tmp_path / "experiment.yaml"
    file.write_text(EXPERIMENT + "  base: {environment: {id: 'a:B', kwargs: {a: None}}}")
    assert "write null" in str(check_files([file])[str(file)])


def test_quoted_text_is_accepted_and_stays_quoted_when_written():
    text = "{a: 'None', b: '(8, 8)', c: (x) marks the spot, d: '1e3'}\n"
    run = spec.validate(loader.override(with_kwargs(text), ["spec.runPolicy.cleanPodPolicy=None"]))
    assert spec.validate(loader.parse(loader.dump(run.document()), "galarun.yaml")) == run


def test_a_stored_run_with_python_spellings_still_opens_as_plain_text():
    stored = yaml.safe_dump(with_kwargs("{size: (8, 8), limit: None}"))
    kwargs = spec.parse(loader.parse(stored, "galarun.yaml")).spec.environment.kwargs
    assert kwargs == {"size": "(8", "8)": None, "limit": "None"}
    assert type(kwargs["limit"]) is str


@pytest.mark.parametrize("use", ["*text", "{*text : 1}"])
def test_long_text_that_is_aliased_many_times_is_refused(use):
    text = f"{{a: &text {'x' * 20_000}, b: [{', '.join([use] * 60)}]}}"
    with pytest.raises(SpecError, match="more than 1,048,576 characters"):
        with_kwargs(text)
    with pytest.raises(SpecError, match="more than 1,048,576 characters"):
        loader.override(with_kwargs("{}"), [f"spec.environment.kwargs={text}"])


def test_overrides_that_exceed_the_limit_only_together_are_refused():
    value = f"[&text {'x' * 20_000}, {', '.join(['*text'] * 30)}]"
    data = loader.override(with_kwargs("{}"), [f"spec.environment.kwargs.a={value}"])
    with pytest.raises(SpecError, match="more than 1,048,576 characters"):
        loader.override(data, [f"spec.environment.kwargs.b={value}"])


def test_an_experiment_may_not_multiply_a_large_run():
    run = {"environment": {"kwargs": {"a": [0] * 10_000}}}
    loader.check_size(run, "spec.matrix", copies=99)
    with pytest.raises(SpecError, match=r"spec\.matrix: makes 100 runs .* more than 1,000,000 in all"):
        loader.check_size(run, "spec.matrix", copies=100)
