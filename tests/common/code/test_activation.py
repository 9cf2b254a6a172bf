"""Using a run's code on this machine, with the real pip and a local package index."""

import importlib.util
import json
import os
import shutil
import sys
from importlib import metadata
from pathlib import Path

import pytest

from gala import spec
from gala.code import bundle, requirements
from gala.code.activation import ENV_DIRECTORY, ENV_PACKAGES, list_own_import_path, prepare_local, select
from gala.errors import UsageError
from ports import free_ports
from scripted_server import Response, serve
from user_project import build_document, write_buildable, write_document, write_files, write_wheel


def prepare(folder, said=None, **fields):
    file = write_document(folder, **fields)
    return prepare_local(spec.load(file), file, echo=(said if said is not None else []).append)


def store(project, run_dir, source, **code):
    """Return the spec of a run in `run_dir` whose maze.py was `source`."""
    prepared = prepare(write_files(project, {"maze.py": source}), code={"path": ".", **code})
    write_files(run_dir, prepared.files)
    return prepared.run.spec


def test_a_run_without_code_and_storage_is_left_as_it_is(project):
    prepared = prepare(write_files(project, {"maze.py": ""}))
    assert (prepared.run.spec.code, prepared.files, prepared.environment) == (None, {}, {})


def test_a_run_with_storage_keeps_its_modules_and_works_in_the_users_folder(project, tmp_path):
    prepared = prepare(write_files(project, {"maze.py": ""}), storage={"uri": (tmp_path / "bucket").as_uri()})
    assert list(prepared.files) == [f"code/{prepared.run.spec.code.bundle.sha256}.tar.gz"]
    assert prepared.environment[ENV_DIRECTORY] == str(project)


def test_a_run_in_the_users_folder_says_nothing_about_packing_but_warnings(project, tmp_path):
    said = []
    write_files(project, {"maze.py": "", "requirements.txt": "", ".env": ""})
    prepare(project, said, code={"requirements": ["numpy"]})
    code = store(project, tmp_path / "run", "").code.model_dump(mode="json")
    assert said == []
    prepare(write_files(project, {".galaignore": "!nothing"}), said, code={"path": "."})
    prepare(tmp_path / "run", said, code=code)
    assert [line.split()[:2] for line in said] == [["warning:", "!nothing"], ["code:", "as"]]


def test_the_document_in_a_run_folder_uses_the_bundle_beside_it(project, tmp_path):
    code = store(project, tmp_path / "run", "VERSION = 1").code.model_dump(mode="json")
    folder = Path(prepare(tmp_path / "run", code=code).environment[ENV_DIRECTORY])
    assert folder.is_relative_to(tmp_path / "cache")
    assert (folder / "maze.py").read_text() == "VERSION = 1"
    with pytest.raises(UsageError, match=r"remove spec\.code\.bundle"):
        prepare(project, code=code)


def test_each_stored_run_gets_its_own_code_and_leaves_none_for_the_next(project, tmp_path):
    specs = [store(project, tmp_path / f"run-{version}", f"VERSION = {version}") for version in (0, 1)]
    assert select(tmp_path / "run-1", specs[1]) == project  # it still has the same files
    write_files(project, {"maze.py": "VERSION = 2"})
    for version in (0, 1):
        assert select(tmp_path / f"run-{version}", specs[version]) != project
        assert version == importlib.import_module("maze").VERSION
        assert os.environ[ENV_DIRECTORY] in set(sys.path) - set(list_own_import_path())
    prepare(project)
    assert not [entry for entry in sys.path if entry.startswith(str(tmp_path))]
    assert ENV_DIRECTORY not in os.environ
    assert "maze" not in sys.modules


def test_another_version_that_is_already_imported_is_reported(project, tmp_path):
    stored = store(project, tmp_path / "run", "VERSION = 1")
    sys.path.append(str(write_files(project, {"maze.py": "VERSION = 2"})))
    importlib.import_module("maze")
    said = []
    select(tmp_path / "run", stored, echo=said.append)
    assert [line.split(",")[0] for line in said] == [f"warning: maze is already imported from {project / 'maze.py'}"]


def test_a_missing_or_changed_bundle_is_refused(project, tmp_path):
    stored = store(project, tmp_path / "run", "")
    [file] = (tmp_path / "run/code").iterdir()
    file.write_bytes(file.read_bytes() + b"!")
    with pytest.raises(UsageError, match="is not the run's code"):
        select(tmp_path / "run", stored)
    file.unlink()
    with pytest.raises(UsageError, match="is missing"):
        select(tmp_path / "run", stored)


def test_requirements_that_are_met_need_no_installation(project):
    said = []
    wanted = ["torch>=2", "pydantic", "maze-prizes; python_version < '3'"]
    assert not prepare(project, said, code={"requirements": wanted}).environment[ENV_PACKAGES]
    assert not said


@pytest.mark.processes
def test_missing_requirements_are_installed_once_and_beside_the_installed_torch(project, tmp_path):
    write_files(project, {"requirements.txt": "\ufeffmaze-prizes==1.0  # pinned\r\n"})
    stored = store(project, tmp_path / "run", "from maze_prizes import PRIZE", requirementsFile="requirements.txt")
    assert not list(metadata.distributions(name="maze-prizes"))
    shutil.rmtree(tmp_path / "index")
    said = []
    select(tmp_path / "run", stored, echo=said.append)
    assert not said
    assert importlib.import_module("maze").PRIZE == 1.5
    assert [each.name for each in metadata.distributions(path=[os.environ[ENV_PACKAGES]])] == ["maze-prizes"]


@pytest.mark.processes
def test_a_requirement_that_needs_another_torch_fails_with_pips_reason(project):
    with pytest.raises(UsageError, match=r"old-maze 1\.0 depends on torch==1\.0.*never replaced") as error:
        prepare(project, code={"requirements": ["old-maze"]})
    assert "\n" not in str(error.value)
    assert len(str(error.value)) <= requirements.MAX_MESSAGE


@pytest.mark.processes
def test_a_failure_shows_no_credentials_of_the_index(project):
    os.environ["PIP_INDEX_URL"] = f"http://sesame:s%40same@127.0.0.1:{free_ports(1)[0]}/simple?key=sesame"
    expected = r"127\.0\.0\.1:\d+ does not respond.*No matching distribution found for maze-prizes"
    with pytest.raises(requirements.IndexUnavailableError, match=expected) as error:
        prepare(project, code={"requirements": ["maze-prizes"]})
    assert "same" not in str(error.value)


@pytest.mark.processes
def test_a_failed_build_is_a_mistake_and_shows_its_last_lines(project):
    backend = "def get_requires_for_build_wheel(config_settings):\n    raise SystemExit('no compiler here')"
    write_files(project, build_package("[]") | {"package/backend.py": backend})
    with pytest.raises(UsageError, match="no compiler here"):
        prepare(project, code={"path": ".", "requirements": ["./package"]})


@pytest.mark.processes
def test_a_missing_build_tool_is_named_with_the_remedy(project):
    error = "error: command 'swig' failed: No such file or directory"  # the words of setuptools
    backend = f"def get_requires_for_build_wheel(config_settings):\n    raise SystemExit({error!r})"
    write_files(project, build_package("[]") | {"package/backend.py": backend})
    with pytest.raises(UsageError, match="must be compiled with swig: install that"):
        prepare(project, code={"path": ".", "requirements": ["./package"]})


@pytest.mark.processes
def test_an_outage_is_recognised_while_build_requirements_are_installed(project):
    write_files(project, build_package('["maze-prizes"]'))
    with serve(lambda request: Response(429)) as index:
        os.environ["PIP_INDEX_URL"] = index.url
        with pytest.raises(requirements.IndexUnavailableError, match="responds with 429") as error:
            prepare(project, code={"path": ".", "requirements": ["./package"]})
    assert error.value.exit_code == 1


def select_bundle(run_dir, files, **code):
    packed = bundle.PackedBundle(data=bundle.pack(files))
    write_files(run_dir, {bundle.locate(packed.sha256): packed.data})
    return select(run_dir, spec.parse(build_document(code={"bundle": {"sha256": packed.sha256}, **code})).spec)


def test_a_bundle_without_a_manifest_installs_nothing_of_its_project(tmp_path):
    files = {
        "pyproject.toml": b'[project]\nname = "a"\ndependencies = ["absent"]',
        "maze.py": b"",
        "src/maze_b.py": b"",
    }
    assert select_bundle(tmp_path / "run", files, path=".")
    assert importlib.import_module("maze")
    assert not importlib.util.find_spec("maze_b")


@pytest.mark.parametrize("content", [b'{"version": 2}', b"{", b'{"projects": {"../a": "1"}}'])
def test_a_manifest_of_a_later_release_or_a_damaged_one_is_refused(tmp_path, content):
    with pytest.raises(UsageError, match="damaged or from a newer GALA"):
        select_bundle(tmp_path / "run", {".gala-bundle.json": content})


def test_version_1_of_the_manifest_is_read(tmp_path):
    content = b'{"version": 1, "importPaths": ["lib"], "dependencies": ["pydantic"], "projects": {"maze-rl": ""}}'
    select_bundle(tmp_path / "run", {".gala-bundle.json": content, "lib/maze.py": b"A = 1"})
    assert (importlib.import_module("maze").A, metadata.version("maze-rl")) == (1, "0+unknown")


@pytest.mark.parametrize("line", ["-e .", "pydantic @ git+https://example.invalid/a.git"])
def test_a_projects_path_or_url_is_not_installed_again(tmp_path, line):
    content = json.dumps({"dependencies": [line], "projects": {"pydantic": ""}})
    select_bundle(tmp_path / "run", {".gala-bundle.json": content.encode()})
    assert not os.environ[ENV_PACKAGES]
    assert metadata.version("pydantic").startswith("2.")


def test_a_local_run_imports_from_the_users_own_src_folder_without_a_code_section(project, tmp_path):
    prepared = prepare(write_files(project, {"pyproject.toml": '[project]\nname = "a"', "src/maze.py": ""}))
    select(write_files(tmp_path / "run", prepared.files), prepared.run.spec)
    assert importlib.import_module("maze").__file__ == str(project / "src/maze.py")


def test_a_local_run_that_can_import_its_module_ignores_the_project(project):
    write_files(project, {"pyproject.toml": '[project]\nname = "a"\ndependencies = ["absent"]', "src/maze.py": ""})
    sys.path.append(str(project / "src"))
    assert prepare(project).run.spec.code is None


@pytest.mark.processes
def test_an_editable_project_that_names_gala_is_installed_with_what_nested_files_ask_for(project, tmp_path):
    needs = ["gala-rl @ git+https://example.invalid/gala.git", "maze-doors"]
    write_buildable(project, "maze-rl", "", needs, f'[project]\nname = "maze-rl"\ndependencies = {needs}')
    for version in ("1.0", "2.0"):
        write_wheel(project / "needs/wheels", "maze-doors", version)
    files = {"needs/all.txt": "--no-index -f wheels\r\n-c pins.txt\r\n-e .\r\n", "needs/pins.txt": "maze-doors<2"}
    stored = store(write_files(project, files), tmp_path / "run", "", requirementsFile="needs/all.txt")
    select(tmp_path / "run", stored)
    assert (metadata.version("maze-rl"), metadata.version("maze-doors")) == ("1.0", "1.0")


def build_package(requires):
    system = f'[build-system]\nrequires = {requires}\nbuild-backend = "backend"\nbackend-path = ["."]'
    return {"package/pyproject.toml": system}
