"""The site that MkDocs builds from docs/."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The built site. A broken link or anchor, or a page that the navigation lacks, fails the build."""
    folder = tmp_path_factory.mktemp("site")
    command = [sys.executable, "-m", "mkdocs", "build", "--strict", "--site-dir", folder]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return folder


def test_nothing_is_loaded_from_another_host(site: Path) -> None:
    loads = re.compile(r"""(?:\bsrc=|<link [^>]*href=|url\(|@import )["']?([^"')\s]+)""")
    addresses = {
        address
        for kind in ("html", "css", "svg")
        for file in site.rglob(f"*.{kind}")
        for address in loads.findall(file.read_text())
    }
    assert "_site/site.css" in addresses
    assert not {address for address in addresses if re.match(r"(https?:)?//", address)}


def test_the_search_index_has_the_sections_of_the_pages(site: Path) -> None:
    index = json.loads((site / "search/search_index.json").read_text())
    assert "status/#podsready" in {entry["location"] for entry in index["docs"] if "OOMKilled" in entry["text"]}


def test_links_to_files_outside_docs_lead_to_copies(site: Path) -> None:
    copy = "repository/common/gala/spec/run.py.txt"
    assert f'href="../{copy}"' in (site / "architecture/index.html").read_text()
    assert (site / copy).read_text() == (ROOT / "common/gala/spec/run.py").read_text()
    assert 'href="../../architecture/' in (site / "repository/CONTRIBUTING/index.html").read_text()


def test_no_list_table_or_code_block_is_shown_as_running_text(site: Path) -> None:
    """MkDocs is stricter than GitHub: it needs a blank line before a list or table, and four spaces to nest."""
    for page in site.rglob("*.html"):
        prose = re.sub(r"<(pre|script)\b.*?</\1>", "", page.read_text(), flags=re.DOTALL)
        assert not re.findall(r"(?m)^ *(?:<p>)?(?:[-*] |1\. |\|.*\|$|```).*", prose), page.relative_to(site)
