"""Projects and their requirements on the way to a pod: what is found, what is skipped, and what is refused."""

import re
import sys
from pathlib import Path

import pytest

from gala import spec
from gala.code import bundle, pod_checks, requirements
from gala.code.manifest import Manifest
from gala.code.packing import pack_run
from gala.errors import SpecError
from user_project import write_document, write_files, write_wheel

PACKAGE = {"src/maze_rl/__init__.py": "", "src/maze_rl/env.py": ""}
NAME = '[project]\nname = "Maze_RL"\n'
DYNAMIC = NAME + 'dynamic = ["dependencies"]\n'
POETRY = '[tool.poetry]\nname = "maze-rl"\n[tool.poetry.dependencies]\npython = "^3.11"\n'
SETUP = "from setuptools import setup\n"


def pack(folder, module="maze_rl.env", **fields):
    file = write_document(folder, environment={"id": f"{module}:Maze"}, **fields)
    return pack_run(spec.load(file).spec, file, for_pods=True)


def describe(folder, **fields):
    return bundle.read_manifest(pack(folder, **fields).data)


def pack_needs(folder, text, **fields):
    write_files(folder, PACKAGE | {"needs.txt": text})
    return pack(folder, code={"path": ".", "requirementsFile": "needs.txt"}, **fields)


def list_installed(folder, text):
    """Return the lines that a pod would give to pip."""
    described = bundle.read_manifest(pack_needs(folder, text).data)
    wanted = requirements.collect(spec.Code(requirementsFile="needs.txt"), folder, described)
    return [line.render(folder) for line in (*wanted.lines, *(line for line, _ in wanted.projects))]


@pytest.mark.parametrize("code", [{}, {"code": {"path": "."}}], ids=["modules", "folder"])
@pytest.mark.parametrize(
    "files",
    [
        {"pyproject.toml": "\ufeff" + NAME.replace("\n", "\r\n") + 'dependencies = ["a>=1", "b"]'},
        {"pyproject.toml": NAME + 'dependencies = ["a>=1", "maze-rl[x]"]\noptional-dependencies = {x=["b"], y=["c"]}'},
        {
            "pyproject.toml": DYNAMIC + '[tool.setuptools.dynamic]\ndependencies = {file = ["in.txt"]}',
            "in.txt": "a>=1  # why\nb",
        },
        {
            "pyproject.toml": DYNAMIC + '[tool.hatch.metadata.hooks.requirements_txt]\nfiles = ["in.txt"]',
            "in.txt": "a>=1\nb",
        },
        {"pyproject.toml": POETRY + 'a = ">=1"\nb = "*"\nc = {version = "*", optional = true}'},
        {
            "pyproject.toml": "[tool.ruff]",
            "setup.cfg": "[metadata]\nname=maze-rl\n[options]\ninstall_requires=\n a>=1\n b",
        },
        {"setup.cfg": "[metadata]\nname = maze-rl\n[options]\ninstall_requires = file: in.txt", "in.txt": "a>=1\nb"},
        {"setup.py": SETUP + "NEEDS = ['a>=1', 'b']\nsetup(name='maze_rl', install_requires=NEEDS, author=find())"},
    ],
    ids=["static", "own extra", "setuptools", "hatch", "poetry", "setup.cfg", "setup.cfg with a file", "setup.py"],
)
def test_a_projects_dependencies_and_its_src_folder_are_found(project, files, code):
    expected = Manifest(import_paths=("src",), dependencies=("a>=1", "b"), projects={"maze-rl": ""})
    assert describe(write_files(project, PACKAGE | files), **code) == expected


@pytest.mark.parametrize(
    "files",
    [
        {"pyproject.toml": NAME + '[tool.setuptools.packages.find]\nwhere = ["lib"]'},
        {"pyproject.toml": NAME + '[tool.setuptools]\npackage-dir = {"" = "./lib/"}'},
        {"pyproject.toml": NAME + '[tool.poetry]\npackages = [{include = "maze_rl", from = "lib"}]'},
        {"pyproject.toml": NAME + '[tool.hatch.build.targets.wheel]\npackages = ["lib/maze_rl"]'},
        {"pyproject.toml": NAME + '[tool.pdm.build]\npackage-dir = "lib"'},
        {"setup.cfg": "[options]\npackage_dir =\n  =lib"},
        {"setup.py": SETUP + "setup(package_dir={'maze_rl': 'lib/maze_rl'})"},
    ],
)
def test_a_declared_source_folder_is_found(project, files):
    assert describe(write_files(project, {"lib/maze_rl/env.py": "", **files})).import_paths == ("lib",)


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ('"^1.2.3"', "a>=1.2.3,<2"),
        ('"^0.2.3"', "a>=0.2.3,<0.3"),
        ('"~1.2.3"', "a>=1.2.3,<1.3"),
        ('"1.2.*"', "a==1.2.*"),
        ('">= 1, < 3"', "a>=1,<3"),
        ('{version = "1", extras = ["x"], python = "<3.12"}', "a[x]==1 ; python_version < '3.12'"),
        ('[{url = "https://x/a.zip", platform = "linux"}]', "a @ https://x/a.zip ; sys_platform == 'linux'"),
        ('"^1 || ^2"', "-e ."),
    ],
)
def test_poetrys_dependencies_become_pips(project, given, expected):
    write_files(project, PACKAGE | {"pyproject.toml": f"{POETRY}a = {given}"})
    assert describe(project, code={"path": "."}).dependencies == (expected,)


@pytest.mark.parametrize("source", ['{path = "libs/a"}', "{workspace = true}"])
def test_a_local_source_of_uv_is_not_taken_from_an_index(project, source):
    text = f'{NAME}dependencies = ["a"]\n[tool.uv]\nsources.a = {source}\nworkspace.members = ["libs/*"]'
    write_files(project, {"pyproject.toml": text, "libs/a/pyproject.toml": '[project]\nname="a"\ndependencies=["b"]'})
    assert list_installed(project, "") == ["b", "./libs/a"]


@pytest.mark.parametrize(
    "files",
    [
        {"pyproject.toml": DYNAMIC},
        {"setup.py": SETUP + "setup(install_requires=open('in.txt').readlines())"},
        {"setup.py": SETUP + "NEEDS = []\nNEEDS.append('a')\nsetup(install_requires=NEEDS)"},
        {"setup.py": SETUP + "setup(**arguments)"},
    ],
)
def test_computed_dependencies_are_left_to_a_build_of_the_shipped_folder(project, files):
    assert describe(write_files(project, PACKAGE | files), code={"path": "."}).dependencies == ("-e .",)
    assert any("are computed, and not installed; set spec.code.path" in note for note in pack(project).notes)


def test_a_folder_without_a_project_is_packed_as_by_earlier_releases(project):
    files = {"maze.py": b"", "src/a.py": b"", "pyproject.toml": b"[tool.ruff]", "setup.py": b"print()"}
    assert pack(write_files(project, files), "maze", code={"path": "."}).data == bundle.pack(files)


def test_a_src_folder_that_is_imported_as_a_package_stays_off_the_import_path(project):
    assert not describe(write_files(project, {"src/env.py": "", "pyproject.toml": NAME}), module="src.env").import_paths


@pytest.mark.parametrize("text", ["[project", NAME + "dependencies = 3", POETRY + "a = 3", "project = 1"])
def test_an_invalid_project_is_refused_unless_galaignore_lists_it(project, text):
    write_files(project, PACKAGE | {"pyproject.toml": text})
    with pytest.raises(SpecError, match=r"pyproject\.toml: is not a valid project file.*\.galaignore"):
        pack(project)
    assert describe(write_files(project, {".galaignore": "pyproject.toml"})) == Manifest(import_paths=("src",))


def test_a_project_is_found_around_the_document_and_by_this_interpreters_path(project, tmp_path, monkeypatch):
    files = PACKAGE | {"pyproject.toml": NAME + 'dependencies = ["a"]', "conf/notes": ""}
    monkeypatch.chdir(write_files(project, files) / "conf")
    expected = describe(project / "conf")
    assert (expected.import_paths, expected.dependencies) == (("src",), ("a",))
    assert describe(project, code={"path": "src"}).dependencies == ("a",)

    monkeypatch.chdir(elsewhere := write_files(tmp_path / "elsewhere", {"notes": ""}))
    assert pack(elsewhere) is None
    sys.path.append(str(project / "src"))
    assert describe(elsewhere) == expected
    assert pack(elsewhere, worker={"image": "mine"}) is None
    assert pack(elsewhere, code={"requirements": ["maze-rl"]}) is None


@pytest.mark.parametrize(
    "line",
    [
        "gala-rl==0.0.1",
        "gala_rl[worker,cluster] @ git+https://example.invalid/gala.git@a2f1c27c",
        "Gala.RL @ file:///home/me/gala",
        "gala @ git+ssh://git@example.invalid/gala.git@f04ae67",
        "-e git+https://example.invalid/gala.git@a2f1c27c#egg=gala_rl",
        "-e git+ssh://git@example.invalid/a.git@1#egg=gala_rl&subdirectory=gala",
        "# Editable install with no version control (gala-rl==0.1.0)\r\n-e /home/me/gala",
        "# Editable Git install (gala-rl==0.1.0) with either a deleted local remote or invalid URI:\n# 'x'\n-e /gala",
        "/home/me/gala_rl-0.1.0-py3-none-any.whl",
        "pkg_resources==0.0.0",
        "maze-rl==0.1",
        "-e git+https://example.invalid/maze.git@1#egg=maze_rl",
        "# Editable Git install with no remote (maze-rl==0.1)\n-e /home/me/maze",
    ],
)
def test_pip_freezes_lines_for_gala_and_for_the_shipped_project_are_skipped(project, line):
    write_files(project, {"pyproject.toml": NAME, "frozen/in.txt": f"a==1\n{line}\nb==2"})
    assert list_installed(project, "-r frozen/in.txt") == ["a==1", "b==2"]


def test_an_extra_of_gala_that_the_image_lacks_is_kept(project):
    assert list_installed(project, "gala-rl[worker,mujoco] @ git+https://example.invalid/a") == ["gala-rl[mujoco]"]


def test_a_file_with_hashes_gets_no_further_lines(project):
    write_files(project, {"pyproject.toml": NAME + 'dependencies = ["a"]'})
    text = "-e .\n# a comment \\\na==1 \\\n  --hash=sha256:00\ngala-rl==0.1.0 \\\r\n  --hash=sha256:11\n"
    assert list_installed(project, text) == ["a==1   --hash=sha256:00", "-e ."]


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("-r {project}/pins.txt", "must be a file in.*relative path"),
        *((line, "names a path that is not shipped") for line in ("-e ../a", "libs/a", "a.tar.gz", "a @ file:../a")),
        ("-e src", "that pip cannot install"),
        ("numpy=1.26.4=py311", "must be a pip requirement"),
        *(
            (line, r"contradicts numpy>=2\.0, which GALA needs")
            for line in ("NumPy<2", "numpy==1.*", "numpy~=1.26", "numpy<2;platform_system=='Linux'", "-c pins.txt")
        ),
        ("gymnasium[box2d]==0.29.1 --hash=sha256:00", "contradicts gymnasium>="),
        ("torch==2.1.0+cpu", "contradicts torch>="),
        ("a==1\na>1", "contradicts a==1"),
    ],
)
def test_a_line_that_cannot_work_in_a_pod_is_refused(project, line, expected):
    write_wheel(project / "wheels", "a", "1")
    write_files(project, {".gitignore": "*.whl", "wheels/README": "", "pins.txt": "numpy==1.26.4"})
    with pytest.raises(SpecError, match=f"requirementsFile: .*{expected}"):
        pack_needs(project, line.replace("{project}", str(project)))


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        *(
            (line, "names an absolute path.*relative path")
            for line in (
                "-e /opt/simulator",
                "--editable=/opt/simulator",
                "/opt/a-1-py3-none-any.whl ; sys_platform == 'linux'",
                "~/simulator",
                r"-e C:\code\simulator",
                "file:///opt/simulator#egg=a",
                "a @ git+file:///opt/a",
                "--no-index --find-links /opt/wheels",
                "-f file:///opt/wheels",
                "--extra-index-url file:///opt/index",
                "-r file:///opt/more.txt",
                "-e {project}",
            )
        ),
        ("six @ file:///croot/six_1/work", "write six==VERSION"),
        *((line, "names a folder that is not shipped") for line in ("-f wheels", "-f ../wheels", "--find-links=none")),
        ("a @ git+https://example.invalid/a.git", "needs git.*archive"),
    ],
)
def test_a_line_that_cannot_work_in_the_stock_image_is_warned_of(project, line, expected):
    write_wheel(project / "wheels", "a", "1")
    write_files(project, {".gitignore": "*.whl", "wheels/README": ""})
    notes = pack_needs(project, line.replace("{project}", str(project))).notes
    assert any(re.match(f"warning: .*requirementsFile: .*{expected}", note) for note in notes), notes


@pytest.mark.parametrize(
    "files",
    [
        {"pyproject.toml": NAME + 'dependencies = ["numpy<2"]'},
        {"pyproject.toml": POETRY + 'numpy = "^1.26"'},
        {"needs.txt": "-e libs/a", "libs/a/setup.py": SETUP + "setup(install_requires=['numpy<2'])"},
        {"needs.txt": ".[old]", "pyproject.toml": NAME + 'optional-dependencies.old = ["numpy<2"]'},
    ],
)
def test_a_projects_pin_is_checked_too(project, files):
    with pytest.raises(SpecError, match="contradicts numpy"):
        pack_needs(write_files(project, files), files.get("needs.txt", ""))


def test_lines_that_can_work_in_a_pod_pass_without_a_warning(project):
    write_wheel(project / "wheels", "a", "1")
    lines = """
        numpy<2 ; sys_platform == "darwin"
        numpy<2 ; python_version < "3.9"
        pywin32 @ file:///C:/a ; os_name == "nt"
        numpy<=2
        pydantic>2.12,<2.12.1
        gymnasium~=1.0
        torch>=2
        old>=1.0.*
        -f wheels
        --find-links https://example.invalid/wheels --pre
        wheels/a-1-py3-none-any.whl
        b @ https://example.invalid/b.zip
        c @ ${WHEELS}/c.zip
        --find-links /data/wheels
    """
    volume = {"volumes": [{"name": "a", "emptyDir": {}}], "volumeMounts": [{"name": "a", "mountPath": "/data"}]}
    [note] = pack_needs(project, lines, worker={"podTemplate": {"spec": volume}}).notes
    assert note.startswith("pods install what they lack of: numpy<2")


def test_what_depends_on_an_unknown_image_is_a_warning(project):
    notes = pack_needs(project, "-e /opt/a\ngit+https://x/b\ntorch==2.11.0", worker={"image": "mine"}).notes
    found = [re.match(r"warning: \S+ (\w+ \w+)", note)[1] for note in notes[1:]]
    assert found == ["names an", "needs git", "must allow"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("module", "needs", "expected"),
    [
        ("absent", "", "module absent is not shipped.*check the name"),
        ("absent", "pathspec", "module absent is not shipped"),
        ("_pytest.env", "", "add pytest to spec.code.requirements"),
    ],
)
def test_a_module_that_the_stock_image_lacks_is_warned_of(project, module, needs, expected):
    assert re.search(f"warning: .*{expected}", "\n".join(pack_needs(project, needs, module=module).notes))


def test_a_module_that_its_shipped_package_lacks_is_refused(project):
    with pytest.raises(SpecError, match=r"module maze_rl\.typo is not shipped.*check the name"):
        pack_needs(project, "unknown", module="maze_rl.typo")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("module", "needs", "warned"),
    [("mini_grid.a", "Mini-Grid", []), ("pluggy", "pytest", []), ("yaml", "", []), ("a", "unknown", ["a"])],
)
def test_a_module_that_a_requirement_or_the_image_may_provide_passes(project, module, needs, warned):
    assert re.findall(r"module (\S+) is not", " ".join(pack_needs(project, needs, module=module).notes)) == warned


@pytest.mark.slow
def test_an_import_that_no_pod_could_make_is_warned_of(project):
    source = "import os, numpy, inflection, PIL.Image, rules\ntry:\n    import optional\nexcept ImportError: ..."
    notes = pack(write_files(project, {"maze.py": source, "rules.py": ""}), "maze").notes
    assert re.findall(r"warning: spec.code: module (\S+) is not", " ".join(notes)) == ["inflection"]


def test_the_checks_know_the_dockerfiles_image():
    root = Path(__file__).parents[3]
    [locked] = re.findall(r"lock worker .*", (root / "locks" / "update.sh").read_text())
    assert set(pod_checks.IMAGE_EXTRAS) == set(re.findall(r"--extra ([\w-]+)", locked))
    text = (root / "Dockerfile").read_text()
    assert f"BASE_IMAGE=python:{pod_checks.IMAGE_MARKERS['python_version']}-" in text
