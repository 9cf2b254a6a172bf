"""The files, commands and programs of docs/guide and docs/algorithms.

`python` and `bash` blocks are run. `py` blocks are fragments, and `sh` blocks install, build or open a browser.
"""

import re
from collections.abc import Callable
from pathlib import Path

PROJECT = Path(__file__).parents[3]
_LINKS = re.findall(r"\(((?:guide|algorithms)/([\w-]+)\.md)\)", (PROJECT / "docs/index.md").read_text())
PAGES = {name: (PROJECT / "docs" / path).read_text() for path, name in _LINKS}
"""In the order in which they are read."""
_BLOCK = re.compile(r"(?:Save this as `(\S+)`(?:(?!^```).)*)?^```(\w+)\n(.*?)^```", re.MULTILINE | re.DOTALL)
FILES = {name: content for text in PAGES.values() for name, _, content in _BLOCK.findall(text) if name}


def list_blocks(page: str, *languages: str) -> list[tuple[str, str]]:
    """Return the language and the content of a page's blocks, except those that are saved as files."""
    return [(kind, content) for name, kind, content in _BLOCK.findall(PAGES[page]) if kind in languages and not name]


def shorten(text: str) -> str:
    """Return a file or a block whose runs make 2,000 steps and need no score."""
    text = re.sub(r"(total_steps=|totalSteps[:=] ?)[\d_]+", r"\g<1>2000", text)
    text = re.sub(r"minReturn: [-\d.]+", "minReturn: -1000000", text)
    text = text.replace("gala run galarun.yaml", "gala run galarun.yaml --set spec.totalSteps=2000")
    text = text.replace("seed: [1..4]", "seed: [1..2]")
    return text.replace("self.steps == 1000:", "self.steps == 200:")  # the simulator that crashes


def write_folder(parent: Path, edit: Callable[[str], str] = str) -> Path:
    """Create the reader's folder with the files that the guide says to save, beside a checkout, and return it."""
    (parent / "gala-rl").symlink_to(PROJECT)
    (folder := parent / "chase").mkdir()
    for name, content in FILES.items():
        (folder / name).write_text(edit(content))
    return folder
