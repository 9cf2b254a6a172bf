"""MkDocs hooks that take the navigation from docs/index.md, and add the files outside docs/ to which pages link.

Pages link to such files by relative paths, which work in the repository. The site does not know the repository's
address, so it carries copies under `repository/`: pages and pictures as they are, and all others as plain text.
"""

from __future__ import annotations

import posixpath
import re
from pathlib import Path
from typing import Final

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files, InclusionLevel

ROOT: Final = Path(__file__).parents[2]
LINKED_PATH: Final = re.compile(r"(?<=\]\()[\w./-]+(?=[#)])")
"""The path of an inline link, without its anchor. A URL does not match."""


def locate_on_site(path: str) -> str:
    """Return the site's source path for a file of the repository."""
    if path.startswith("docs/"):
        return path.removeprefix("docs/")
    # Web servers hide names that begin with a dot, such as .github.
    return f"repository/{path}".replace("/.", "/") + ("" if path.endswith((".md", ".svg", ".png")) else ".txt")


def rewrite_links(page: str) -> tuple[str, list[str]]:
    """Return a page's text with links for the site, and the linked files. Paths are relative to the repository.

    A link that leads to no file is left as it is, for MkDocs to report.
    """
    linked: list[str] = []

    def rewrite(link: re.Match[str]) -> str:
        path = posixpath.normpath(posixpath.join(posixpath.dirname(page), link[0]))
        if not (ROOT / path).is_file():
            return link[0]
        linked.append(path)
        return posixpath.relpath(locate_on_site(path), posixpath.dirname(locate_on_site(page)) or ".")

    return LINKED_PATH.sub(rewrite, (ROOT / page).read_text(encoding="utf-8")), linked


def on_config(config: MkDocsConfig) -> None:
    """Make each row of the first page's table of contents a section of the navigation."""
    contents = rewrite_links("docs/index.md")[0].partition("\n## Contents\n")[2]
    config.nav = [{"Overview": "index.md"}]
    for section, links in re.findall(r"^\| (.+?) \| (\[.+) \|$", contents, re.MULTILINE):
        config.nav.append({section: [{title: page} for title, page in re.findall(r"\[(.+?)\]\((.+?)\)", links)]})


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Rewrite the links of all pages, and add the files that they lead to."""
    pending = [f"docs/{page.src_uri}" for page in files.documentation_pages()]
    while pending:
        page = pending.pop()
        text, linked = rewrite_links(page)
        files.src_uris[locate_on_site(page)].content_string = text
        for path in linked:
            if (uri := locate_on_site(path)) not in files.src_uris:
                content = (ROOT / path).read_bytes()
                files.append(File.generated(config, uri, content=content, inclusion=InclusionLevel.NOT_IN_NAV))
                if path.endswith(".md"):
                    pending.append(path)
    return files
