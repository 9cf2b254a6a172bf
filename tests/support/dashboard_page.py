"""`gala dashboard` as a process, and its page in real Chromium, driven by Playwright."""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from waiting import PATIENCE_SECONDS

if TYPE_CHECKING:
    from playwright.sync_api import Locator, Page

CHROMIUM = next(filter(None, map(shutil.which, ("chromium", "google-chrome", "chromium-browser"))), None)
FLAGS = (
    *("--disable-gpu", "--disable-quic", "--disable-background-networking", "--disable-component-update"),
    *("--disable-sync", "--no-first-run", "--no-proxy-server", "--disable-lcd-text"),
    "--disable-site-isolation-trials",  # the report's frame stays in the page's process, so Playwright need not attach
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",  # it reaches no other host
)


def require_chromium() -> None:
    """Skip the test if there is no Chromium; with GALA_REQUIRE_BROWSER=1, as in CI, fail it."""
    if CHROMIUM is None:
        (pytest.fail if os.environ.get("GALA_REQUIRE_BROWSER") == "1" else pytest.skip)(
            "NOT TESTED IN A BROWSER: there is no chromium on PATH; `make install-browser` installs it"
        )


@contextlib.contextmanager
def serve_dashboard(
    *arguments: str, cwd: Path, env: Mapping[str, str] | None = None, python: str | Path = sys.executable
) -> Iterator[str]:
    """Run `gala dashboard` on a free port, and yield its URL. It must end on SIGTERM, and print no error."""
    command = [python, "-P", "-m", "gala", "dashboard", "--port", "0", *arguments]
    with subprocess.Popen(
        command, cwd=cwd, env=env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as server:
        try:
            first = server.stdout.readline()
            url = re.search(r"http://\S+", first)
            assert url, first + server.stdout.read()
            yield url[0]
        finally:
            server.terminate()
            output = server.stdout.read()
            sys.stderr.write(output)
    assert (server.returncode, output) == (128 + signal.SIGTERM, "")


@contextlib.contextmanager
def open_page(url: str, *, width: int = 1280, height: int = 800) -> Iterator[Page]:
    """Yield a page at `url`. It must raise no error, break no security policy and request nothing from elsewhere."""
    require_chromium()
    from playwright.sync_api import expect, sync_playwright

    expect.set_options(timeout=1000 * PATIENCE_SECONDS)
    problems: list[str] = []
    place = url.partition("?")[0]
    with (
        sync_playwright() as playwright,
        playwright.chromium.launch(executable_path=CHROMIUM, args=FLAGS, timeout=1000 * PATIENCE_SECONDS) as browser,
    ):
        page = browser.new_page(viewport={"width": width, "height": height}, color_scheme="light")
        page.set_default_timeout(1000 * PATIENCE_SECONDS)
        page.on("pageerror", lambda error: problems.append(str(error)))
        page.on("console", lambda line: problems.append(line.text) if "Security Policy" in line.text else None)
        page.on("request", lambda it: None if it.url.startswith((place, "data:")) else problems.append(it.url))
        page.goto(url)
        try:
            yield page
        finally:
            sys.stderr.writelines(f"the page: {problem}\n" for problem in problems)
    assert not problems


def find_learner(page: Page, rank: int) -> Locator:
    """Return a learner in the picture of the ring."""
    return page.locator(f'.learner[data-rank="{rank}"]')


def wait_for_edges(page: Page, **kinds: set[str]) -> None:
    """Wait until the picture has exactly these edges, such as `used={"0-1"}, bypass={"1-0"}`."""
    from playwright.sync_api import TimeoutError

    wanted = sorted(f"{kind} {edge}" for kind, edges in kinds.items() for edge in edges)
    drawn = "[...document.querySelectorAll('.edge')].map(it => `${it.classList[1]} ${it.dataset.edge}`).sort()"
    try:
        page.wait_for_function(f"wanted => {drawn}.join() === wanted.join()", arg=wanted, polling=200)
    except TimeoutError:
        assert page.evaluate(drawn) == wanted
