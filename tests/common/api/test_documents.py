"""The arguments of `gala.train`: their conversion to a document, pickled classes, and bad input."""

import collections
import copy
import functools
import subprocess
import sys
import threading

import gymnasium
import numpy as np
import pytest
from gymnasium.envs.classic_control import CartPoleEnv

import gala
from gala import names, spec
from gala.api.documents import build_document
from gala.errors import SimulatorError, SpecError, UsageError
from gala.pickled import code_file
from gala.run_folder.rundir import RunDirectory

HEAD = "apiVersion: gala.dev/v1alpha1\nkind: GalaRun\nmetadata: {name: stored}\n"


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv(code_file.ENV_CODE_FILE, str(tmp_path / code_file.FILE))


def parse(source=None, **fields):
    return spec.parse(build_document(source, fields).data)


def store(tmp_path, **fields):
    """Write the code file as the launcher does, and return the environment's section."""
    document = build_document(None, fields)
    (tmp_path / code_file.FILE).write_bytes(document.files[code_file.FILE])
    return spec.parse(document.data).spec.environment


def resolve(name):
    return code_file.find_object(name.removeprefix("gala.pickled:"))


@pytest.mark.slow
def test_importing_gala_loads_no_third_party_package():
    program = (
        "import sys; before = set(sys.modules); import gala; print(gala.__version__);"
        "print(*{name.partition('.')[0] for name in set(sys.modules) - before} - sys.stdlib_module_names);"
        "gala.train, gala.load; print(*{'torch', 'gymnasium', 'gala_worker'} & set(sys.modules))"
    )
    output = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout
    version, imported, heavy = output.splitlines()
    assert (version[0].isdigit(), imported, heavy) == (True, "gala", "")


def test_a_path_a_document_a_spec_and_keywords_give_the_same_spec(tmp_path):
    (tmp_path / "run.yaml").write_text(HEAD + "spec: {environment: {id: CartPole-v1}, policy: {hiddenSizes: [8]}}")
    expected = spec.load("run.yaml")
    assert (
        parse("run.yaml") == parse(tmp_path / "run.yaml") == parse(expected) == parse(expected.document()) == expected
    )
    assert parse({"environment": {"id": "CartPole-v1"}, "policy": {"hiddenSizes": [8]}}).spec == expected.spec
    assert parse(environment="CartPole-v1", policy={"hidden_sizes": (np.int64(8),)}).spec == expected.spec


def test_keywords_are_merged_into_the_source_without_changing_it():
    source = {"environment": {"id": "CartPole-v1", "kwargs": {"sutton_barto_reward": True}}, "seed": 3}
    before = copy.deepcopy(source)
    run = parse(source, environment={"simulators": 2}, total_steps=7)
    assert (run.spec.environment.simulators, run.spec.total_steps, run.spec.seed) == (2, 7, 3)
    assert run.spec.environment.kwargs == {"sutton_barto_reward": True}
    assert source == before


def test_a_run_without_a_name_gets_a_new_one_every_time():
    first, second = (parse(environment="ALE/Pong-v5").metadata.name for _ in range(2))
    assert first.startswith("pong-v5-")
    assert first != second


def test_an_importable_class_is_named_and_not_pickled():
    wrappers = [gymnasium.wrappers.FlattenObservation]
    document = build_document(None, {"environment": {"id": CartPoleEnv, "wrappers": wrappers}})
    environment = spec.parse(document.data).spec.environment
    assert environment.id == "gymnasium.envs.classic_control.cartpole:CartPoleEnv"
    assert environment.wrappers[0].id.endswith(":FlattenObservation")
    assert document.files == {}


def test_kwargs_that_are_not_json_arrive_unchanged(tmp_path):
    kwargs = {"size": (8, 8), "prices": np.arange(100_000.0), "level": 2}
    environment = store(tmp_path, environment={"id": collections.OrderedDict, "kwargs": kwargs})
    received = resolve(environment.id)(**environment.kwargs)
    assert environment.kwargs == {"level": 2}
    assert (received["size"], received["prices"][-1]) == ((8, 8), 99_999)


def test_lambdas_get_distinct_names(tmp_path):
    environment = store(tmp_path, environment={"id": lambda: "inner", "wrappers": [lambda env: [env]]})
    assert resolve(environment.wrappers[0].id)(resolve(environment.id)()) == ["inner"]


@pytest.mark.parametrize("wanted", ["Mine-v3", "Mine", "__main__:Mine-v3"])
def test_an_id_that_only_this_process_has_registered_is_passed_on(tmp_path, monkeypatch, wanted):
    entry = gymnasium.envs.registration.EnvSpec(
        "Mine-v3",
        "gymnasium.envs.classic_control:CartPoleEnv",
        max_episode_steps=7,
        kwargs={"render_mode": "rgb_array"},
    )
    monkeypatch.setitem(gymnasium.registry, entry.id, entry)
    environment = store(tmp_path, environment=wanted)
    assert (environment.id, environment.kwargs) == ("gala.pickled:Mine_v3", {"max_episode_steps": 7})
    assert resolve(environment.id)().render_mode == "rgb_array"


@pytest.mark.parametrize(
    ("header", "words"), [(b"gala-code/1 Python 2.7\n", "for Python 2.7"), (b"gala-code/3\n", "newer GALA")]
)
def test_a_code_file_of_another_version_is_not_unpickled(tmp_path, header, words):
    (tmp_path / code_file.FILE).write_bytes(header + code_file.pack([{"Env": int}]).partition(b"\n")[2])
    with pytest.raises(SimulatorError, match=words):
        resolve("Env")


@pytest.mark.parametrize(
    ("arguments", "fields", "error", "words"),
    [
        ([], {}, SpecError, "spec.environment"),
        (["missing.yaml"], {}, SpecError, "missing.yaml: there is no such file"),
        ([CartPoleEnv], {}, UsageError, "environment="),
        ([], {"environment": CartPoleEnv()}, SpecError, "instance of CartPoleEnv.*pass the class"),
        ([], {"environment": "CartPole-v1", "learners": 0}, SpecError, "spec.learners: must be at least 1, got 0"),
        ([], {"environment": "CartPole-v1", "total_step": 5}, SpecError, "totalSteps"),
        ([], {"environment": "CartPole-v1", "total_steps": 5, "totalSteps": 6}, SpecError, "given twice"),
        ([], {"environment": "CartPole-v1", "seed": object()}, SpecError, "spec.seed: .*got object"),
        ([], {"environment": "CartPole-v1", "name": "My Run"}, SpecError, "metadata.name"),
        ([], {"environment": "CartPole-v1", "overrides": "spec.seed=1"}, UsageError, "must be a list"),
        ([], {"environment": "CartPole-v1", "callback": 3}, UsageError, "callback"),
        ([], {"environment": "X", "overrides": ["spec.environment.kwargs.a=None"]}, SpecError, "write null"),
        ([], {"environment": functools.partial(dict, lock=threading.Lock())}, SpecError, "cannot be pickled.*lock"),
    ],
)
def test_bad_arguments_are_refused_before_anything_is_written(tmp_path, arguments, fields, error, words):
    with pytest.raises(error, match=words) as raised:
        gala.train(*arguments, **fields)
    assert raised.value.exit_code == 2
    assert list(tmp_path.iterdir()) == []


def test_a_stored_document_needs_its_code_file(tmp_path):
    (tmp_path / "run.yaml").write_text(HEAD + "spec: {environment: {id: 'gala.pickled:Env'}}")
    with pytest.raises(SimulatorError, match=r"code\.pkl cannot be read"):
        gala.train("run.yaml")


def test_a_learner_cannot_start_a_run(monkeypatch):
    monkeypatch.setenv(names.ENV_OUTPUT_DIR, "runs/outer")
    with pytest.raises(UsageError, match="__main__"):
        gala.train(environment="CartPole-v1")


def test_an_active_run_is_refused(tmp_path):
    directory = RunDirectory(tmp_path / "runs/busy")
    assert directory.acquire()
    try:
        with pytest.raises(UsageError, match="already running"):
            gala.train(environment="CartPole-v1", name="busy")
    finally:
        directory.release()
