"""pyproject.toml sets the version, and every copy of it is current."""

import re
import tomllib
from pathlib import Path

import yaml

ROOT = Path(__file__).parents[2]
VERSION = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]


def test_the_chart_has_the_version():
    chart = yaml.safe_load((ROOT / "charts/gala-operator/Chart.yaml").read_text())
    assert (chart["version"], chart["appVersion"]) == (VERSION, VERSION), "run `make manifests`"


def test_the_changelogs_newest_release_is_the_version():
    headings = re.findall(r"^## (\S+)", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)
    assert headings[headings[0] == "Unreleased"] == VERSION


def test_the_commands_of_the_manual_tag_the_images_with_the_version():
    """The chart looks for that tag."""
    pages = [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("charts/*/README.md")]
    found = {
        (page.name, tag)
        for page in pages
        for tag in re.findall(r"gala-(?:operator|worker):(\d+\.\d+\.\d+)", page.read_text())
    }
    assert {tag for _, tag in found} == {VERSION}, found
