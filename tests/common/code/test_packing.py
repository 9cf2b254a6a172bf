"""The choice of the files that are packed for a run."""

import functools
import os
import subprocess

import pytest

from cells import run_cell
from gala import spec
from gala.api.documents import build_document
from gala.code import bundle
from gala.code.packing import pack_run
from gala.errors import SpecError, UsageError
from user_project import write_document, write_files

PRIVATE_KEY = "-----BEGIN " + "PRIVATE KEY-----\nMIIEvQ\n"


def pack(folder, **fields):
    file = write_document(folder, **fields)
    return pack_run(spec.load(file).spec, file)


def test_the_ignore_rules_are_those_of_git(project):
    top = "\ufeff*.log\r\n!keep.log\r\n/top.txt\r\nbuild/\r\nmaps/*\r\n!maps/small\r\ndeep/**\r\n!deep/keep\r\n"
    top += "**/x/y\r\n\\#hash\r\n\\!bang\r\n# comment\r\nspace  \r\na/**/z\r\n[bc]?.tmp\r\n/src/outer\r\n"
    inner = {"sub/.gitignore": "!build/\n!*.log\n/own\n", "only/.gitignore": "*\n!*/\n!*.py\n"}
    paths = "a.log keep.log top.txt sub/top.txt build/a lib/build sub/build/a sub/b.log sub/own sub/in/own own maps/big"
    paths += " maps/small/a deep/a deep/keep x/y q/x/y/z #hash !bang space a/z a/b/c/z a/b/c/d b1.tmp d1.tmp only/a.py"
    paths += " only/a.txt only/d/b.py only/d/b.txt src/outer src/inner src/a.log private.txt"
    write_files(project, {".gitignore": top, **inner, **dict.fromkeys(paths.split(), "")})
    git = ["git", "-c", "core.excludesFile=/dev/null"]
    subprocess.run([*git, "init", "-q"], check=True)
    write_files(project, {".git/info/exclude": "private.txt\n"})
    listed = subprocess.run([*git, "ls-files", "-oz", "--exclude-standard"], check=True, capture_output=True, text=True)
    expected = sorted(name for name in listed.stdout.split("\0") if name and not name.endswith(".gitignore"))
    assert 10 < len(expected) < len(paths.split()) - 10
    assert list(pack(project, code={"path": "."}).files) == expected
    assert pack(project, code={"path": "src"}).files == ("inner",)
    assert pack(project, code={"path": "build"}).files == ("a",)  # an ignored folder that is named itself


def test_what_is_left_out_is_reported_with_its_reason(project, tmp_path):
    kept = ("maze.py", "secrets.py", ".env.example", "tokenizer.json", "env/__init__.py", "lib/runs/a.py")
    secrets = (".env", ".env.local", "tls.key", "id_rsa", "aws_credentials.csv", "kubeconfig", "conf/secrets.yaml")
    write_files(project, dict.fromkeys((*kept, *secrets), ""))
    others = ("runs/a/x", "out/b/plan.json", "out/b/run.json", "py/pyvenv.cfg", ".git/HEAD", "__pycache__/a.pyc")
    write_files(project, dict.fromkeys((*others, ".aws/config", "big.npz"), "") | {".gitignore": "*.npz"})
    write_files(project, {"account.json": PRIVATE_KEY.replace("\n", "\\n"), "../outside.txt": ""})
    links = {"inside": "maze.py", "out.txt": tmp_path / "outside.txt", "up": "..", "loop": ".", "alias": ".env"}
    for name, target in (links | {"broken": "nowhere", "self": "self"}).items():
        (project / name).symlink_to(target)
    os.mkfifo(project / "pipe")

    packed = pack(project, code={"path": "."})
    assert sorted(packed.files) == sorted((*kept, "inside"))
    assert packed.left_out == {
        **dict.fromkeys((*secrets, ".aws/", "account.json", "alias"), "looks like a secret"),
        **dict.fromkeys(("runs/", "out/b/"), "run folder"),
        **dict.fromkeys(("out.txt", "up/"), "link that leaves the folder"),
        **dict.fromkeys(("loop/", "broken", "self"), "broken or circular link"),
        "py/": "virtual environment",
        "big.npz": "in .gitignore",
        "pipe": "not a regular file",
    }
    assert "left out (virtual environment): py/" in packed.describe()


def test_galaignore_overrides_git_and_the_guess_about_secrets(project):
    rules = {".gitignore": "*.npz\n!.env\n", ".galaignore": "!level.npz\n!door.key\ndocs/\n"}
    write_files(project, rules | dict.fromkeys(("level.npz", "door.key", "docs/a.md", ".env"), ""))
    assert pack(project, code={"path": "."}).files == ("door.key", "level.npz")


def test_editing_the_document_keeps_the_hash(project):
    write_files(project, {"maze.py": ""})
    assert pack(project, code={"path": "."}, learners=2).sha256 == pack(project, code={"path": "."}, learners=3).sha256


def test_named_modules_come_with_what_they_import(project):
    shipped = {
        "maze.py": "\ufeffimport os, numpy, rules\r\ndef f():\r\n    from space.deep import a\r\nE = 'entry:Env'\r\n",
        "rules.py": "import maze, importlib\nimportlib.import_module('dynamic')\n'\\d'",
        "space/deep/a.py": "from . import b\nfrom ..c import x",
        "space/deep/b.py": "def broken(:",
        **dict.fromkeys(("space/c.py", "entry.py", "dynamic.py", "wrap.py", "nets/__init__.py", "nets/big.py"), ""),
        "nets/weights.txt": "",
    }
    others = dict.fromkeys(("other.py", "space/unused.py", "os.py", "requirements.txt"), "")
    write_files(project, shipped | others | {".gitignore": "rules.py"})
    environment = {"id": "maze:Maze-v0", "wrappers": [{"id": "wrap.Clip"}, {"id": "TimeLimit"}]}
    packed = pack(project, environment=environment, policy={"network": "nets.big:Net"})
    assert sorted(packed.files) == sorted(shipped)
    assert packed.folder == project
    assert [note.split()[0] for note in packed.notes] == ["only", "requirements.txt"]


@pytest.mark.parametrize("environment", ["CartPole-v1", "ALE/Pong-v5", "minigrid:MiniGrid-Empty-5x5-v0"])
def test_nothing_is_packed_without_local_modules(project, environment):
    write_files(project, {"maze.py": "", "minigrid/notes.txt": ""})
    assert pack(project, environment={"id": environment}) is None


def test_modules_are_found_in_the_working_directory_then_beside_the_document(project):
    write_files(project, {"conf/maze.py": ""})
    assert pack(project / "conf").folder == project / "conf"
    write_files(project, {"maze.py": "", "conf/data/a": ""})
    assert pack(project / "conf").folder == project
    outside_path = pack(project / "conf", code={"path": "data"})
    assert (outside_path.files, outside_path.folder) == (("a", "maze.py"), None)


def test_a_needed_module_with_a_secret_is_refused_until_it_is_allowed(project):
    write_files(project, {"maze.py": f'KEY = """{PRIVATE_KEY}"""'})
    with pytest.raises(UsageError, match=r"maze\.py, which looks like a secret.*!maze\.py"):
        pack(project)
    write_files(project, {".galaignore": "!maze.py"})
    assert pack(project).files == ("maze.py",)


def capture(how, secret):
    """Return an environment, as `gala.train` takes it, that has captured a value as a script's would."""
    script = {"__name__": "__main__", "TOKEN": secret}
    run_cell("def read_global(): return TOKEN", script)

    class Remote:
        token = secret

    return {
        "global": script["read_global"],
        "closure": lambda: secret,
        "default": lambda token=secret: None,
        "attribute": Remote,
        "partial": functools.partial(dict, headers={"x": secret.encode()}),
        "kwargs": {"id": dict, "kwargs": {"login": ("me", secret)}},
    }[how]


def pack_script(environment):
    document = build_document(None, {"environment": environment}, name="maze")
    return pack_run(spec.parse(document.data).spec, None, document.files, for_pods=True)


@pytest.mark.parametrize("how", ["global", "closure", "default", "attribute", "partial", "kwargs"])
@pytest.mark.parametrize("secret", ["hf_" + "x" * 34, "of no known format", "postgres://me:hunter2@db/maze"])
def test_a_token_that_a_script_has_captured_is_refused_until_it_is_allowed(project, monkeypatch, how, secret):
    monkeypatch.setenv("MAZE_API_KEY", "of no known format")
    monkeypatch.setenv("MAZE_LEVEL", "an ordinary value")
    for harmless in ("an ordinary value", "postgres://me:{}@db/maze", "http://me:%s@db", "http://db:80/a?b=c"):
        assert pack_script(capture(how, harmless)).files == ("code.pkl",)
    with pytest.raises(UsageError, match=r"code\.pkl, which looks like a secret.*os\.environ.*!code\.pkl") as refusal:
        pack_script(capture(how, secret))
    assert secret not in str(refusal.value)
    write_files(project, {".galaignore": "!code.pkl"})
    assert pack_script(capture(how, secret)).files == ("code.pkl",)


def test_a_requirements_file_brings_its_includes_and_wheels(project):
    files = {
        "requirements.txt": "-r more/base.txt # all\r\n--extra-index-url https://${USER}:${TOKEN}@x\r\n".encode(
            "utf-16"
        ),
        "more/base.txt": "-c ../pins.txt\n./wheels/a.whl\n",
        "pins.txt": "-r requirements.txt",
        "wheels/a.whl": "",
    }
    write_files(project, files)
    assert sorted(pack(project, code={"requirementsFile": "requirements.txt"}).files) == sorted(files)


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        ({"path": "missing"}, "spec.code.path: must be a folder"),
        ({"path": "private.txt"}, "spec.code.path: must be a folder"),
        ({"path": "empty"}, r"has no files to ship; left out: \.env"),
        ({"requirementsFile": "missing.txt"}, "requirementsFile: must be a file in"),
        ({"path": "empty", "requirementsFile": "../private.txt"}, "requirementsFile: must be a file in"),
        ({"requirementsFile": "private.txt"}, r"must not hold credentials.*https://\*\*\*\*@"),
        ({"requirements": ["a @ https://me:sesame@x/a.whl"]}, r"requirements\[0\]: must not contain credentials"),
        ({"requirements": ["a", "requirements.txt"]}, r"requirements\[1\].*requirementsFile"),
        ({"requirements": ["--index-url=x"]}, "not an option"),
        ({"requirements": ["a = 1"]}, "must be a pip requirement"),
        ({"requirements": ["./empty"]}, "not shipped"),
        ({"path": ".", "requirements": ["./../other"]}, "not shipped"),
    ],
)
def test_a_bad_section_is_refused_without_showing_credentials(project, code, expected):
    write_files(project, {"empty/.env": "", "private.txt": "-i https://me:sesame@x/simple"})
    with pytest.raises(SpecError, match=expected) as error:
        pack(project, code=code)
    assert "sesame" not in str(error.value)


def test_too_many_files_are_refused(project, monkeypatch):
    monkeypatch.setattr(bundle, "MAX_FILES", 5)
    write_files(project, {f"frames/{index}": "" for index in range(9)})
    with pytest.raises(UsageError, match=r"at most 5 files.*frames \(6\)"):
        pack(project, code={"path": "."})
