"""The site that MkDocs builds from docs/."""

from __future__ import annotations

import io
import json
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from dashboard_page import open_page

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


@pytest.fixture
def url(site: Path) -> Iterator[str]:
    """The address of a web server with the site."""
    command = [sys.executable, "-u", "-m", "http.server", "--bind", "127.0.0.1", "--directory", site, "0"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as server:
        try:
            yield re.findall(r"http://[\d.:]+/", server.stdout.readline())[0]
        finally:
            server.terminate()


def test_a_reader_switches_colours_navigates_and_searches_without_another_host(url: str) -> None:
    """Scripts can load what the files do not name. `open_page` fails on a request to any other address."""
    from PIL import Image
    from playwright.sync_api import expect

    with open_page(url) as page:
        page.goto(f"{url}guide/start/")

        def measure_diagram_brightness() -> int:
            picture = Image.open(io.BytesIO(page.locator('img[src$="ring.svg"]').screenshot()))
            return picture.convert("L").getpixel((20, 20))

        assert measure_diagram_brightness() > 200
        page.get_by_title("Switch to dark mode").click()
        expect(page.locator("body")).to_have_attribute("data-md-color-scheme", "slate")
        assert measure_diagram_brightness() < 50

        navigation = page.get_by_role("navigation", name="Navigation")
        architecture = navigation.locator('a[href$="ARCHITECTURE/"]')
        expect(architecture).to_be_hidden()
        navigation.locator("label.md-nav__link", has_text="About").click()
        architecture.click()
        page.wait_for_url(f"{url}repository/ARCHITECTURE/")

        page.get_by_role("textbox", name="Search").press_sequentially("learnersPerPod")
        expect(page.locator('.md-search-result a[href*="galarun/"]').first).to_be_visible()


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
    assert "reference/status/#podsready" in {
        entry["location"] for entry in index["docs"] if "OOMKilled" in entry["text"]
    }


def test_links_to_files_outside_docs_lead_to_copies(site: Path) -> None:
    copy = "repository/common/gala/spec/run.py.txt"
    assert f'href="../{copy.removeprefix("repository/")}"' in (site / "repository/ARCHITECTURE/index.html").read_text()
    assert (site / copy).read_text() == (ROOT / "common/gala/spec/run.py").read_text()
    assert 'href="../ARCHITECTURE/' in (site / "repository/CONTRIBUTING/index.html").read_text()


def test_no_list_table_or_code_block_is_shown_as_running_text(site: Path) -> None:
    """MkDocs is stricter than GitHub: it needs a blank line before a list or table, and four spaces to nest."""
    for page in site.rglob("*.html"):
        prose = re.sub(r"<(pre|script)\b.*?</\1>", "", page.read_text(), flags=re.DOTALL)
        assert not re.findall(r"(?m)^ *(?:<p>)?(?:[-*] |1\. |\|.*\|$|```).*", prose), page.relative_to(site)
