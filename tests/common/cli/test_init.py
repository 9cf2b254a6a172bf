"""`gala init`: every template stands alone, and no file is overwritten."""

import re
import sys
from pathlib import Path

import pytest

from gala import spec
from gala.cli.init import find_templates, init
from gala.errors import UsageError
from gala.experiment import definition, matrix
from gala.spec.parsing import loader

EXAMPLES = sorted(file.stem for file in (Path(__file__).parents[3] / "examples").glob("*.yaml"))


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("template", EXAMPLES)
def test_a_template_is_valid_and_brings_the_module_that_it_names(template, tmp_path):
    init(template)
    run = spec.validate(loader.read("galarun.yaml")).spec
    custom = run.policy.network if ":" in run.policy.network else (run.trainer or run.environment).id
    module, _, name = custom.rpartition(":")
    module = "" if "." in module else module  # a package's, such as mpe2.simple_spread_v4
    assert {file.name for file in tmp_path.iterdir()} == {"galarun.yaml", *([f"{module}.py"] if module else [])}
    assert not module or f"class {name}" in Path(f"{module}.py").read_text()
    assert Path("galarun.yaml").read_text().startswith("# ")
    assert not any(re.search(r"examples[./]|make run", file.read_text()) for file in tmp_path.iterdir())


@pytest.mark.parametrize("existing", ["galarun.yaml", "corridor.py"])
def test_nothing_is_written_if_a_file_exists(existing, tmp_path):
    Path(existing).write_text("mine")
    with pytest.raises(UsageError, match=f"{existing} exists"):
        init("custom")
    assert {file.name: file.read_text() for file in tmp_path.iterdir()} == {existing: "mine"}


def test_the_experiment_is_a_sweep_with_the_default_figures(capsys):
    init("experiment")
    assert "gala experiment experiment.yaml" in capsys.readouterr().out
    index = matrix.expand(definition.parse(loader.read("experiment.yaml")), "full").index
    assert (len(index.runs), index.figures) == (9, ("curves", "scores"))


def test_an_unknown_template_is_refused_with_the_known_ones():
    with pytest.raises(UsageError, match=r"'\.\./pong'.*cartpole.*custom"):
        init("../pong")


def test_the_list_names_every_example_and_writes_nothing(capsys, tmp_path):
    init(list_templates=True)
    first = ["cartpole", "custom", "pendulum", "racetrack", "quickstart"]
    others = [*(name for name in EXAMPLES if name not in first), "experiment", "slurm"]
    assert [line.split()[0] for line in capsys.readouterr().out.splitlines()] == first + others
    assert list(find_templates()) == EXAMPLES
    assert list(tmp_path.iterdir()) == []


def test_a_terminal_gets_the_same_lines_under_two_headings(capsys, monkeypatch):
    init(list_templates=True)
    lines = capsys.readouterr().out.splitlines()
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    init(list_templates=True)
    assert capsys.readouterr().out.splitlines() == ["To begin with:", *lines[:5], "", "Others:", *lines[5:]]


def test_sac_is_the_custom_trainer_and_names_a_template_that_has_gala_sac(capsys):
    init(list_templates=True)
    (listed,) = re.findall(r"^sac .*template (\S+) .*GALA-SAC", capsys.readouterr().out, re.MULTILINE)
    init("sac")
    assert re.findall(r"gala init (\S+) writes .*GALA-SAC", capsys.readouterr().out) == [listed]
    assert spec.validate(loader.read("galarun.yaml")).spec.trainer.id == "sac:SAC"
    assert spec.validate(loader.read(find_templates()[listed])).spec.algorithm == "GALA-SAC"
