"""The manual: its commands are well-formed, and its links, paths and Python names exist.

tests/cluster/test_documentation.py runs the cluster commands.
"""

from __future__ import annotations

import ast
import importlib.util
import pkgutil
import re
import runpy
import shlex
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import typer

from gala.cli import app
from gala.formats.notices import Kind

ROOT = Path(__file__).parents[2]
DOCUMENTS = ["README.md", "CONTRIBUTING.md", "ARCHITECTURE.md", "RELEASING.md", "SECURITY.md", "tests/README.md"]
DOCUMENTS += ["charts/gala-operator/README.md", "tests/cluster/node/README.md"]
DOCUMENTS += sorted(
    str(path.relative_to(ROOT))
    for folder in ("docs", "benchmarks", "common", "operator", "worker")
    for path in (ROOT / folder).rglob("*.md")
)
WITH_HISTORY = ("docs/admin/upgrading.md", "common/gala/formats/README.md")
TARGETS = set(re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE))


def blocks(document: str, language: str = r"\w*") -> list[str]:
    text = (ROOT / document).read_text()
    return re.findall(rf"^```(?:{language})\n(.*?)^```", text, re.MULTILINE | re.DOTALL)


def commands(document: str, program: str) -> Iterator[list[str]]:
    """Yield the arguments of every line in a shell block that calls `program`."""
    for block in blocks(document, r"bash|sh|text|"):
        for line in block.replace("\\\n", " ").splitlines():
            # Optional arguments are in brackets, and explanations in a second column.
            plain = re.split(r"\s{3,}", re.sub(r"[\[\]]", "", line.strip()))[0]
            if plain.startswith(f"{program} "):
                yield shlex.split(plain, comments=True)[1:]


@pytest.mark.parametrize("document", DOCUMENTS)
def test_every_bash_block_is_bash(document: str) -> None:
    for block in blocks(document, "bash"):
        done = subprocess.run(["bash", "-n"], input=block, capture_output=True, text=True, check=False)
        assert done.returncode == 0, f"{block}\n{done.stderr}"


@pytest.mark.parametrize("document", DOCUMENTS)
def test_every_gala_command_has_the_subcommand_and_the_options_that_it_names(document: str) -> None:
    program: Any = typer.main.get_command(app)
    subcommands = program.commands
    for words in commands(document, "gala"):
        if words[0].startswith("-"):
            continue
        assert words[0] in subcommands, words
        known = {option for each in subcommands[words[0]].params for option in each.opts + each.secondary_opts}
        used = {word.split("=")[0] for word in words[1:] if word.startswith("-")}
        assert used <= known | {"--help"}, words


@pytest.mark.parametrize("document", DOCUMENTS)
def test_every_make_target_exists(document: str) -> None:
    for words in commands(document, "make"):
        assert next(word for word in words if "=" not in word) in TARGETS, words
    assert set(re.findall(r"`make ([a-z-]+)", (ROOT / document).read_text())) <= TARGETS


def anchors(page: Path) -> set[str]:
    """Return the anchors that GitHub generates for the page's headings."""
    headings = re.findall(r"^#+ (.*)", page.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("document", DOCUMENTS)
def test_every_link_leads_to_a_file_and_to_the_heading_that_it_names(document: str) -> None:
    page = ROOT / document
    for link in re.findall(r"\]\(([^)\s]+)", page.read_text()):
        if "://" not in link:
            file, _, anchor = link.partition("#")
            target = page.parent / file if file else page
            assert target.exists(), link
            assert not anchor or anchor in anchors(target), link


def test_the_table_of_contents_links_to_every_page() -> None:
    page = ROOT / "docs/index.md"
    linked = {page.parent / link for link in re.findall(r"\]\(([\w/-]+\.md)\)", page.read_text())}
    assert set(ROOT.glob("docs/**/*.md")) - linked <= {page}


def test_the_manual_has_at_most_42_000_words() -> None:
    """Counted as by `wc -w`, without the generated reference of the GalaRun."""
    pages = set(ROOT.glob("docs/**/*.md")) - {ROOT / "docs/reference/galarun.md"}
    words = {str(page.relative_to(ROOT)): len(page.read_text().split()) for page in pages}
    assert 0 < sum(words.values()) <= 42_000, words


def read_sources() -> Iterator[str]:
    for folder in ("common", "operator", "worker", "examples", "charts", "benchmarks"):
        for suffix in ("py", "yaml", "proto", "txt"):
            yield from (path.read_text() for path in (ROOT / folder).rglob(f"*.{suffix}"))


def test_the_pages_that_messages_and_examples_name_exist() -> None:
    named = {name for text in read_sources() for name in re.findall(r"\b(?:docs|benchmarks|worker)/[\w/-]+\.md", text)}
    assert len(named) > 10
    assert not [name for name in named if not (ROOT / name).exists()]


def test_the_page_of_the_commands_is_up_to_date() -> None:
    generated = runpy.run_path(str(ROOT / "docs/_site/commands.py"))["render"]()
    assert (ROOT / "docs/reference/commands.md").read_text() == generated, "run make manifests"


def test_the_page_of_the_notices_has_the_table_of_kinds() -> None:
    page = (ROOT / "docs/reference/notices.md").read_text()
    assert set(re.findall(r"`(General|(?:GPU|[A-Z][a-z]+)[A-Z]\w+)`", page)) == set(Kind)


def test_the_source_takes_all_kinds_of_notice_from_the_table() -> None:
    files = [file for root in ("common", "operator", "worker") for file in (ROOT / root).rglob("*.py")]
    source = "".join(file.read_text() for file in files if file.parts[-2:] != ("formats", "notices.py"))
    assert [kind for kind in Kind if f"Kind.{kind.name}" not in source or f'"{kind}"' in source] == []
    assert re.findall(r"\bNotice\(\s*(?!Kind\.|kind\b|CHECKPOINT_FAILED).*", source) == []


HISTORY = {
    "a commit in place of a version": r"\b(?=[a-f]*\d)(?=\d*[a-f])(?!\d+e\d+\b)(?-i:[0-9a-f]){7,8}\b",
    "a figure or rule of another version": r"\b(?:earlier|older|previous) (?:version|release)s?\b",
    "a target that no page sets": r"\btargets?(?::| of)? \d|\(target\b|\| \*?target\*? \|"
    r"|\b(?:meets?|met|miss(?:es|ed)?|short of) (?:the|its|our|both) targets?\b",
    "a diary": r"\bused to (?:be|have|take)\b|\b(?:was|were) abandoned\b|\bissue #?\d",
}


def find_history(text: str) -> list[tuple[str, str]]:
    """Return the kind and the words of everything that belongs in the commits or in docs/admin/upgrading.md."""
    prose = " ".join(re.sub(r"^```.*?^```", "", text, flags=re.MULTILINE | re.DOTALL).split())
    return [(kind, found) for kind, pattern in HISTORY.items() for found in re.findall(pattern, prose, re.IGNORECASE)]


def test_history_is_recognised() -> None:
    text = "As of a2f1c27c, an earlier\nversion misses the target, which used to be lower."
    assert [kind for kind, _ in find_history(text)] == list(HISTORY)
    assert all(
        find_history(cited) for cited in ("1.08 (IMPALA; target 1.0)", "(target: T + 10)", "| measured | target |")
    )
    assert not find_history("A drone reaches its target after 10000000 steps, and the target network follows.")


@pytest.mark.parametrize("document", [document for document in DOCUMENTS if document not in WITH_HISTORY])
def test_a_page_describes_the_present(document: str) -> None:
    assert not find_history((ROOT / document).read_text())


@pytest.mark.parametrize("document", ["CONTRIBUTING.md", "tests/README.md", "ARCHITECTURE.md"])
def test_the_files_that_contributors_are_sent_to_exist(document: str) -> None:
    paths = re.findall(r"`((?:common|worker|operator|tests|docs)/[\w/]+(?:\.\w+)?)`", (ROOT / document).read_text())
    assert paths
    assert not [path for path in paths if not (ROOT / path).exists()]


@pytest.mark.parametrize("document", [document for document in DOCUMENTS if document not in WITH_HISTORY])
def test_the_python_names_in_a_page_exist(document: str) -> None:
    for name in set(re.findall(r"`(gala(?:_worker|_operator)?\.[\w.]+\w)`", (ROOT / document).read_text())):
        if name not in {"gala.dev", "gala.wire.v1"}:  # the API group and the protobuf package
            pkgutil.resolve_name(name)  # warnings are errors


def test_the_architecture_page_shows_exactly_the_packages_that_exist() -> None:
    tree = blocks("ARCHITECTURE.md")[0]
    shown = set()
    for root, entries in re.findall(r"^(\S+/) .*\n((?:  .*\n)+)", tree, re.MULTILINE):
        for line in entries.splitlines():
            shown |= {ROOT / root / name for name in re.split(r"\s{2,}", line.strip())[0].split(", ")}
    packages = {path.parent for path in ROOT.glob("[cow]*/gala*/*/__init__.py")}
    assert {path for path in shown if not path.is_file()} == packages


def supported_names() -> list[str]:
    """Return the dotted names in the first column of docs/python-api.md."""
    return re.findall(r"^\| `(gala[\w.]+)` \|", (ROOT / "docs/python-api.md").read_text(), re.MULTILINE)


@pytest.mark.parametrize("name", supported_names())
def test_a_supported_name_can_be_imported(name: str) -> None:
    assert pkgutil.resolve_name(name) is not None


def test_the_examples_import_only_supported_names() -> None:
    programs = [path.read_text() for path in ROOT.glob("examples/*.py")]
    programs += blocks("docs/reference/models.md", "python") + blocks("docs/reference/trainers.md", "python")
    imported = {
        f"{node.module}.{alias.name}"
        for program in programs
        for node in ast.walk(ast.parse(program))
        if isinstance(node, ast.ImportFrom) and str(node.module).startswith("gala")
        for alias in node.names
    }
    assert "gala_worker.players.Player" in imported
    supported = supported_names()
    for name in imported:
        assert any(f"{each}.".startswith(f"{name}.") for each in supported), name


def test_the_documented_entry_points_exist() -> None:
    modules = re.findall(r"`python -m ([\w.]+)`", (ROOT / "docs/python-api.md").read_text())
    assert "gala_worker" in modules
    for module in modules:
        found = importlib.util.find_spec(module)
        assert found is not None, module
        if found.submodule_search_locations:
            assert importlib.util.find_spec(f"{module}.__main__"), module
        else:
            assert '__name__ == "__main__"' in Path(str(found.origin)).read_text(), module
