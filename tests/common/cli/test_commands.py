"""The `gala` command as a user sees it: output, exit codes and one-line errors."""

from __future__ import annotations

import io
import json
import os
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
import yaml
from typer.main import get_command
from typer.testing import CliRunner

from gala import cli
from gala.plan import RunPlan
from remote_cluster import Gala

PAPER = Path(__file__).parents[3] / "benchmarks" / "paper"
EXAMPLES = Path(__file__).parents[3] / "examples"
ZOO = PAPER.parent / "zoo"


def write(path: Path, **spec: object) -> str:
    document = {"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": "pole"}}
    path.write_text(yaml.safe_dump({**document, "spec": {"environment": {"id": "CartPole-v1"}, **spec}}))
    return str(path)


def test_help_lists_every_command_with_a_sentence(gala: Gala) -> None:
    code, out, _ = gala("--help")
    assert code == 0
    for command in (
        "init",
        "run",
        "validate",
        "plan",
        "evaluate",
        "export",
        "report",
        "crd",
        "submit",
        "status",
        "logs",
        "fetch",
    ):
        line = next(line for line in out.splitlines() if line.split()[:1] == [command])
        assert len(line.split()) > 4


def test_no_summary_is_cut_off_at_80_columns(gala: Gala, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    out = gala("--help")[1]
    assert max(map(len, out.splitlines())) <= 80
    listed = dict(line.split(maxsplit=1) for line in out.partition("Commands:\n")[2].partition("\n\n")[0].splitlines())
    commands = get_command(cli.app).commands
    assert listed == {name: command.help.partition("\n\n")[0] for name, command in commands.items()}


def test_the_version_is_the_installed_one(gala: Gala) -> None:
    project = tomllib.loads((EXAMPLES.parent / "pyproject.toml").read_text())["project"]
    assert gala("--version") == (0, f"gala {project['version']}\n", "")


def test_help_imports_nothing_heavy() -> None:
    heavy = ("pydantic", "yaml", "torch", "numpy", "matplotlib", "grpc", "kubernetes")
    code = "import sys\nfrom gala import cli\ntry: cli.app(['--help'])\nexcept SystemExit: pass\n"
    code += f"sys.exit(str([m for m in {heavy} if m in sys.modules]))"
    ended = subprocess.run([sys.executable, "-P", "-c", code], capture_output=True, text=True, check=False)
    assert ended.stderr == "[]\n"


@pytest.mark.slow
def test_valid_documents_are_valid(gala: Gala) -> None:
    files = [str(path) for folder in (EXAMPLES, ZOO) for path in sorted(folder.glob("*.yaml"))]
    code, out, err = gala("validate", *files)
    assert (code, err) == (0, "")
    assert out.splitlines() == [f"{file}: valid" for file in files]


def test_validate_lists_every_problem_of_every_file(gala: Gala, tmp_path: Path) -> None:
    good = write(tmp_path / "good.yaml", algorithm="GALA-PPO")
    bad = write(tmp_path / "bad.yaml", learners=-3, algorithm="TRPO")
    code, out, err = gala("validate", good, bad, "missing.yaml")
    assert code == 2
    assert out == f"{good}: valid\n"
    first, second, third = sorted(err.splitlines())
    assert first.startswith(f"{bad}: spec.algorithm: ")
    assert second.startswith(f"{bad}: spec.learners: must be at least 1, got -3")
    assert third.startswith("missing.yaml: ")


def test_validate_checks_each_file_with_the_overrides(gala: Gala, tmp_path: Path) -> None:
    environment = {"id": "mine:Game"}  # which no process looks up
    good = write(tmp_path / "good.yaml", environment=environment, algorithm="GALA-PPO")
    bad = write(tmp_path / "bad.yaml", environment=environment, algorithm="GALA-PPO", learners=-3)
    assert gala("validate", good, bad, "--set", "spec.learners=2") == (0, f"{good}: valid\n{bad}: valid\n", "")
    for override, problem in (("spec.learners=0", "spec.learners: must be at least 1"), ("8", "8: is not an override")):
        code, out, err = gala("validate", good, "--set", "spec.seed=2", "--set", override)
        assert (code, out, err.startswith(f"{good}: {problem}")) == (2, "", True), err


@pytest.mark.slow
def test_validate_judges_experiments_by_all_their_runs(gala: Gala, tmp_path: Path) -> None:
    files = sorted(str(path) for path in PAPER.glob("*.yaml"))
    code, out, err = gala("validate", *files)
    assert (code, err) == (0, "")
    assert out.splitlines() == [f"{file}: valid" for file in files]
    document = yaml.safe_load((PAPER / "curves.yaml").read_text())
    document["spec"]["matrix"]["algorithm"] = ["GALA-A2C", "A4C"]
    bad = tmp_path / "bad.yaml"
    bad.write_text(yaml.safe_dump(document))
    code, out, err = gala("validate", str(bad))
    assert (code, out) == (2, "")
    assert "A4C" in err
    code, _, err = gala("validate", str(PAPER / "curves.yaml"), "--set", "spec.matrix.algorithm=[GALA-A2C, A5C]")
    assert (code, "A5C" in err) == (2, True)


def test_plan_shows_the_ring(gala: Gala, tmp_path: Path) -> None:
    file = write(tmp_path / "pole.yaml", learners=3)
    code, out, _ = gala("plan", file)
    assert code == 0
    assert "Ring of 3: beta = 0.5000" in out
    assert out.splitlines()[-1].split()[:4] == ["2", "actor-learner", "0", "1"]


def test_plan_as_json_is_what_workers_read(gala: Gala, tmp_path: Path) -> None:
    _, out, _ = gala("plan", write(tmp_path / "pole.yaml"), "--json", "--learners", "2", "--name", "on")
    plan = RunPlan.from_json(out)
    assert (plan.run_name, plan.ranks) == ("on", (0, 1))


def test_an_invalid_name_is_quoted_as_given(gala: Gala, tmp_path: Path) -> None:
    file = write(tmp_path / "pole.yaml")
    for name in ("😀", "pölé"):
        code, out, err = gala("plan", file, "--name", name)
        assert (code, out) == (2, "")
        assert err.startswith("error: metadata.name: must consist of lower-case letters")
        assert err.endswith(f", got '{name}'\n")
    code, out, err = gala("plan", file, "--set", r'metadata.name="\ud800"')
    assert (code, out) == (2, "")
    assert err == "error: metadata.name: must be valid Unicode text without unpaired surrogates, got '\\ud800'\n"


def test_options_override_the_file(gala: Gala, tmp_path: Path) -> None:
    arguments = ["--set", "spec.learners=5", "--set", "spec.topology.type=Complete"]
    _, out, _ = gala("plan", write(tmp_path / "pole.yaml", learners=3), *arguments, "--json")
    document = json.loads(out)
    assert len(document["learners"]) == 5
    assert document["learners"][0]["outPeers"] == [1, 2, 3, 4]


BROKEN = {
    "wrong enum": "spec: {environment: {id: CartPole-v1}, algorithm: TRPO}",
    "negative number": "spec: {environment: {id: CartPole-v1}, learners: -3}",
    "unknown field": "spec: {environment: {id: CartPole-v1}, lerners: 3}",
    "missing env id": "spec: {environment: {}}",
    "duplicate key": "spec: {environment: {id: CartPole-v1}, learners: 3, learners: 4}",
    "wrong kind": "spec: {environment: {id: CartPole-v1}}\nkind: Deployment",
    "not yaml": "spec: [",
    "not a mapping": "- spec",
    "empty": "",
}


@pytest.mark.parametrize("body", BROKEN.values(), ids=BROKEN.keys())
@pytest.mark.parametrize("command", ["run", "plan"])
def test_a_broken_document_costs_one_line_and_exit_code_2(gala: Gala, tmp_path: Path, command: str, body: str) -> None:
    file = tmp_path / "broken.yaml"
    kind = "" if "kind" in body or not body.startswith("spec: {") else "kind: GalaRun\n"
    head = "apiVersion: gala.dev/v1alpha1\nmetadata: {name: pole}\n" if body.startswith("spec: {") else ""
    file.write_text(head + kind + body)
    code, out, err = gala(command, str(file))
    assert (code, out) == (2, "")
    assert len(err.splitlines()) == 1, err
    assert err.startswith("error: ")
    assert list(tmp_path.iterdir()) == [file]


@pytest.mark.parametrize("command", ["run", "plan"])
def test_an_unreadable_document_is_a_usage_error(gala: Gala, monkeypatch: pytest.MonkeyPatch, command: str) -> None:
    name = "x" * 300
    assert gala(command, name) == (2, "", f"error: {name}: cannot be read (File name too long)\n")

    def locked(path: Path, *_: object, **__: object) -> None:
        raise PermissionError(13, "Permission denied", str(path))

    monkeypatch.setattr(Path, "open", locked)
    monkeypatch.setattr(Path, "stat", locked)
    assert gala(command, "locked.yaml") == (2, "", "error: locked.yaml: cannot be read (Permission denied)\n")


def test_a_removed_working_directory_is_reported(gala: Gala, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = write(tmp_path / "pole.yaml")
    gone = tmp_path / "gone"
    gone.mkdir()
    monkeypatch.chdir(gone)
    gone.rmdir()
    for output in ("runs", str(tmp_path / "runs")):
        expected = f"error: {output}/pole: the working directory has been removed; cd to another one\n"
        assert gala("run", file, "--output", output) == (2, "", expected)


@pytest.mark.parametrize("command", [("evaluate", "nothing"), ("report", "nothing")])
def test_a_missing_run_is_named_in_the_error(gala: Gala, command: tuple[str, ...]) -> None:
    code, _, err = gala(*command)
    assert code == 2
    assert err == "error: nothing is not a run: no run.json in nothing or in runs/nothing\n"


@pytest.mark.usefixtures("exec_command")
@pytest.mark.parametrize("command", ["evaluate", "report"])
def test_an_empty_run_name_is_rejected(gala: Gala, tmp_path: Path, command: str) -> None:
    (tmp_path / "run.json").touch()  # an empty path would resolve to this folder
    assert gala(command, "") == (2, "", "error: the name of a run is empty\n")


@pytest.mark.parametrize("command", ["evaluate", "report"])
def test_an_unreadable_run_is_a_usage_error(gala: Gala, monkeypatch: pytest.MonkeyPatch, command: str) -> None:
    for name in ("x" * 300, f"there/{'x' * 300}"):
        code, out, err = gala(command, name)
        assert (code, out) == (2, "")
        assert len(err.splitlines()) == 1
        assert err.startswith(f"error: {name}")

    def locked(path: Path, **_: object) -> bool:
        raise PermissionError(13, "Permission denied", str(path))

    monkeypatch.setattr(Path, "exists", locked)
    assert gala(command, "locked") == (2, "", "error: locked: cannot be read: Permission denied\n")


@pytest.fixture
def exec_command(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> list[str]:
    """Replace `os.execv` with a stub that records its arguments and exits with 3, and create the run runs/pole."""
    (tmp_path / "runs/pole").mkdir(parents=True)
    (tmp_path / "runs/pole/run.json").touch()
    command: list[str] = []

    def become(program: str, arguments: list[str]) -> None:
        assert program == arguments[0]
        command.extend(arguments)
        raise SystemExit(3)

    monkeypatch.setattr(os, "execv", become)
    return command


def test_evaluate_execs_the_evaluator_with_its_options(gala: Gala, exec_command: list[str]) -> None:
    """The process is replaced, so that signals reach the evaluator."""
    code, _, _ = gala("evaluate", "pole", "--episodes", "3", "--video", "a.gif", "--best", "--sampled", "--seed", "7")
    assert code == 3
    expected = "-P -m gala_worker.evaluate --episodes=3 --video=a.gif --best --sampled --seed=7 -- runs/pole"
    assert exec_command == [sys.executable, *expected.split()]


def test_export_execs_the_exporter_with_its_options(gala: Gala, exec_command: list[str]) -> None:
    assert gala("export", "pole", "-pole.onnx", "--best")[0] == 2  # parsed as an option
    assert gala("export", "--best", "--", "pole", "-pole.onnx")[0] == 3
    assert exec_command[1:] == ["-P", "-m", "gala_worker.export", "--best", "--", "runs/pole", "-pole.onnx"]


def test_names_with_a_leading_dash_are_not_passed_on_as_options(
    gala: Gala, exec_command: list[str], tmp_path: Path
) -> None:
    (tmp_path / "-pole").mkdir()
    (tmp_path / "-pole/run.json").touch()
    gala("evaluate", "--video", "-a.gif", "--", "-pole")
    assert exec_command[4:] == ["--video=-a.gif", "--", "-pole"]


@pytest.mark.parametrize(
    ("seed", "bound"), [("-1", "0"), (str(2**31), "2147483647"), ("99999999999999999999", "2147483647")]
)
def test_a_seed_out_of_range_is_rejected(monkeypatch: pytest.MonkeyPatch, seed: str, bound: str) -> None:
    monkeypatch.setattr(os, "execv", lambda *_: pytest.fail("the evaluator was started"))
    ended = CliRunner().invoke(cli.app, ["evaluate", "pole", "--seed", seed])
    assert ended.exit_code == 2
    (expected,) = [line for line in ended.output.splitlines() if line.startswith("Error: ")]
    assert "--seed" in expected
    assert bound in expected


def test_a_misspelt_option_is_a_usage_error() -> None:
    ended = CliRunner().invoke(cli.app, ["run", "--lerners", "3"])
    assert ended.exit_code == 2
    assert "Traceback" not in ended.output


@pytest.mark.slow
def test_the_crd_is_the_committed_one(gala: Gala) -> None:
    code, out, _ = gala("crd")
    assert code == 0
    assert out == (EXAMPLES.parent / "crds/galarun.yaml").read_text()


@pytest.mark.slow
@pytest.mark.parametrize("arguments", [("crd",), ("--help",), ("plan", "cartpole.yaml"), ("validate", "cartpole.yaml")])
def test_a_full_output_device_is_a_one_line_error(arguments: tuple[str, ...]) -> None:
    with Path("/dev/full").open("w") as full:
        command = [sys.executable, "-P", "-m", "gala", *arguments]
        done = subprocess.run(command, stdout=full, stderr=subprocess.PIPE, text=True, cwd=EXAMPLES, check=False)
    assert (done.returncode, done.stderr) == (1, "error: the output cannot be written: No space left on device\n")


def test_an_unencodable_character_is_printed_as_a_question_mark(
    gala: Gala, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write(tmp_path / "β ± 1.yaml", algorithm="GALA-PPO")
    written = io.BytesIO()
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(written, encoding="iso-8859-1"))
    assert gala("validate", "β ± 1.yaml") == (0, "", "")
    assert written.getvalue() == "? ± 1.yaml: valid\n".encode("iso-8859-1")


def test_an_unencodable_character_is_printed_as_a_question_mark_in_the_c_locale() -> None:
    program = "from gala.support import streams; streams.prepare(); print('1 \\xb1 2')"
    done = subprocess.run(
        [sys.executable, "-P", "-c", program],
        env={**os.environ, "LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"},
        capture_output=True, check=False,
    )  # fmt: skip
    assert (done.returncode, done.stdout) == (0, b"1 ? 2\n")


@pytest.mark.slow
def test_closed_standard_streams_are_reserved() -> None:
    """Otherwise the next file to be opened would get the descriptor of the closed stream."""
    program = "from gala.support import streams; import os, sys; streams.prepare(); print(os.open('/dev/null', 0) > 2)"
    done = subprocess.run(
        ["bash", "-c", '"$0" -P -c "$1" >&- 2>&-; exec "$0" -P -m gala crd >&-', sys.executable, program],
        stderr=subprocess.PIPE, text=True, check=False,
    )  # fmt: skip
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.slow
def test_without_a_file_the_commands_use_galarun_yaml(gala: Gala, tmp_path: Path) -> None:
    for command in ("run", "validate", "plan"):
        code, _, error = gala(command)
        assert (code, "gala init" in error) == (2, True)
    write(tmp_path / "galarun.yaml", runPolicy={"suspend": True})
    assert gala("validate")[:2] == (0, "galarun.yaml: valid\n")
    assert gala("plan")[1].startswith("pole: ")
    assert "spec.runPolicy.suspend" in gala("run")[2]


@pytest.mark.slow
def test_no_help_text_assumes_the_source_tree(gala: Gala) -> None:
    for command in [[], *([name] for name in get_command(cli.app).commands)]:
        out = gala(*command, "--help")[1]
        assert not [word for word in ("examples/", "docs/", "make install", "checkout") if word in out], command
