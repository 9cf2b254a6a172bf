"""Arguments and options that several commands share."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from gala import names
from gala.errors import UsageError

DEFAULT_OUTPUT: Final = Path(names.RUNS_DIRECTORY)

File = Annotated[Path, typer.Argument(metavar="FILE", help="A GalaRun document (YAML).")]
OptionalFile = Annotated[
    Path | None, typer.Argument(metavar="[FILE]", help=f"A GalaRun document. Default: {names.SPEC_FILE}.")
]


def _set_option(example: str) -> Any:
    text = f"Override a field, such as {example}; may be repeated."
    return typer.Option("--set", metavar="PATH=VALUE", help=text)


Overrides = Annotated[list[str] | None, _set_option("spec.learners=8")]
EvaluationOverrides = Annotated[list[str] | None, _set_option("spec.evaluation.kwargs.rain=1.0")]
ExperimentOverrides = Annotated[list[str] | None, _set_option("spec.base.totalSteps=1000")]
Learners = Annotated[int | None, typer.Option(help="Short for --set spec.learners=N.", metavar="N")]
Output = Annotated[Path, typer.Option(help="Parent folder of run folders.", metavar="FOLDER")]
Name = Annotated[str | None, typer.Option(help="Override the name, to keep several runs of one file.", metavar="NAME")]


def find_default_file() -> Path:
    """Return the document for a command without FILE. Raises: UsageError if the working directory has none."""
    if not os.path.lexists(names.SPEC_FILE):
        raise UsageError(f"no FILE is given and there is no {names.SPEC_FILE} here; gala init writes one")
    return Path(names.SPEC_FILE)


def collect_overrides(overrides: list[str] | None, learners: int | None, name: str | None) -> list[str]:
    """Return --set, --learners and --name as one list of document overrides."""
    short = [] if learners is None else [f"spec.learners={learners}"]
    # Quote the name so that 123 or on stays a string. Do not escape to ASCII: JSON would write 😀 as a surrogate
    # pair, which YAML reads as two separate characters.
    short += [] if name is None else [f"metadata.name={json.dumps(name, ensure_ascii=False)}"]
    return [*(overrides or []), *short]
