"""The files in an experiment's figures/ directory, which are meant to be committed to a repository.

figures/<section>.svg      each plot with title, legend and caption; those of an earlier report are removed
figures/tables.md          the tables in Markdown
figures/summary.json       the numbers behind every plot
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from gala.report.experiment import Experiment
from gala.report.read import Record
from gala.report.render.section import FigureSection, Table, slugify
from gala.report.render.svg_file import render_svg_file
from gala.support.safe_json import mapping

FIGURES_DIRECTORY: Final = "figures"
SUMMARY_FILE: Final = "summary.json"
TABLES_FILE: Final = "tables.md"


def render_files(experiment: Experiment, sections: Sequence[FigureSection]) -> Iterator[tuple[str, str]]:
    """Yield (name within figures/, content) for each file."""
    for section in sections:
        yield f"{section.name}.svg", render_svg_file(section.plot)
    yield TABLES_FILE, render_tables(experiment, sections)
    yield SUMMARY_FILE, _dump_json(build_summary(experiment, sections))


def find_obsolete_files(earlier: Record, sections: Sequence[FigureSection]) -> Iterator[str]:
    """Yield the names of SVGs that are in the `earlier` summary.json but not among `sections`."""
    names = {section.name for section in sections}
    # The name is used as a path, so accept only valid section names.
    yield from (f"{name}.svg" for name in mapping(earlier, "figures") if name not in names and slugify(name) == name)


def build_summary(experiment: Experiment, sections: Sequence[FigureSection]) -> dict[str, Any]:
    """Return the numbers behind every plot as plain JSON; unknown values are null."""
    return {
        "format": 1,
        "experiment": experiment.name,
        "scale": experiment.scale,
        "runs": [
            {"name": entry.name, "state": entry.state, "algorithm": entry.algorithm, "environment": entry.environment,
             "seed": entry.seed}
            for entry in experiment.entries
        ],
        "figures": {
            section.name: {
                "title": section.plot.title, "caption": section.plot.caption, "numbers": to_json_value(section.numbers)
            }
            for section in sections
        },
    }  # fmt: skip


def _dump_json(document: Mapping[str, Any]) -> str:
    """Serialise `document` with indentation, but keep each list of numbers on one line."""
    shown = json.dumps(document, indent=1, allow_nan=False)
    return re.sub(r"\[[\s\d.,eE+\-nul]*\]", lambda match: "".join(match[0].split()), shown) + "\n"


def to_json_value(value: object) -> Any:
    """Convert `value` to JSON types, with floats rounded to five digits and NaN and infinities as None."""
    text = json.dumps(value, default=str)
    return json.loads(text, parse_float=lambda each: float(f"{float(each):.5g}"), parse_constant=lambda each: None)


def render_tables(experiment: Experiment, sections: Sequence[FigureSection]) -> str:
    """Return all tables as one Markdown document."""
    parts = [f"# {_escape_markdown(experiment.name)}"]
    for section in sections:
        if section.table is not None:
            parts.append(f"## {_escape_markdown(section.plot.title)}\n\n{render_markdown_table(section.table)}")
    return "\n\n".join(parts) + "\n"


def render_markdown_table(table: Table) -> str:
    """Return a table in GitHub Markdown, followed by its note."""
    rows = [table.head, ("---",) * len(table.head), *table.rows]
    shown = "\n".join("| " + " | ".join(_escape_markdown(cell) for cell in row) + " |" for row in rows)
    return f"{shown}\n\n{_escape_markdown(table.note)}" if table.note else shown


def _escape_markdown(words: str) -> str:
    """Escape plain text for Markdown and collapse it to one line."""
    flat = " ".join(words.split())
    for mark in ("\\", "|", "<", "`", "*", "_", "["):
        flat = flat.replace(mark, f"\\{mark}")
    return flat
