"""`gala init`: write a template's galarun.yaml, and its Python module if it has one, into the current folder.

The templates are the repository's examples/*.yaml, which the wheel carries as gala/templates.
"""

from __future__ import annotations

import re
import sys
from pathlib import Path
from typing import Annotated, Final

import typer

from gala import names
from gala.errors import MAX_SHOWN_VALUE, UsageError

DEFAULT_TEMPLATE: Final = "cartpole"
EXPERIMENT: Final = "experiment"
"""The template of a GalaExperiment. It is kept beside this module, since all examples are GalaRuns."""
SLURM: Final = "slurm"
"""The template of a batch file, likewise."""
STARTERS: Final = (DEFAULT_TEMPLATE, "custom", "pendulum", "racetrack", "quickstart")
"""The templates that `--list` shows first: the smallest, a user's environment, continuous actions, GALA-SAC, Atari."""
_SAC_NOTE: Final = "this is a custom trainer to adapt; gala init racetrack writes a run of the built-in GALA-SAC"
_PACKAGE: Final = Path(__file__).parents[1]
_FOOTER: Final = f"""
# gala run {names.SPEC_FILE}        trains; Ctrl-C stops after a checkpoint, and the same command resumes
# gala validate {names.SPEC_FILE}   checks this file
# gala crd --reference         lists every field, with its default and bounds
"""


def init(
    template: Annotated[
        str,
        typer.Argument(
            metavar="[TEMPLATE]", help="An example, `custom` for a custom environment, `experiment` or `slurm`."
        ),
    ] = DEFAULT_TEMPLATE,
    list_templates: Annotated[
        bool, typer.Option("--list", help="List the templates instead, beginning with five for a first run.")
    ] = False,
) -> None:
    """Write a commented galarun.yaml into the current folder.

    A template with a custom environment, network or trainer also writes its Python module. `experiment` writes a
    sweep as experiment.yaml, and `slurm` a batch file as gala.sbatch. No file is overwritten.
    """
    others = {EXPERIMENT: ("gala experiment", f"{EXPERIMENT}.yaml"), SLURM: ("sbatch", "gala.sbatch")}
    templates = find_templates() | {name: Path(__file__).with_name(file) for name, (_, file) in others.items()}
    if list_templates:
        _print_list(templates)
        return
    if template not in templates:
        raise UsageError(f"there is no template {template[:MAX_SHOWN_VALUE]!r}; choose one of {', '.join(templates)}")
    file, is_run = templates[template], template not in others
    files = render_template(file) if is_run else {file.name: file.read_text(encoding="utf-8")}
    if template == SLURM and not Path(names.SPEC_FILE).exists():
        files |= render_template(templates[DEFAULT_TEMPLATE])
    _write_new_files(files)
    typer.echo(f"wrote {' and '.join(files)} from the template {template}; gala init --list shows the others")
    if template == "sac":
        typer.echo(f"note: {_SAC_NOTE}")
    typer.echo("Next:")
    typer.echo(f"  gala run {names.SPEC_FILE}" if is_run else f"  {' '.join(others[template])}")


def find_templates() -> dict[str, Path]:
    """Return the templates' documents by name, from the installed package or else from the checkout."""
    for folder in (_PACKAGE / "templates", _PACKAGE.parents[1] / "examples"):
        if files := sorted(folder.glob("*.yaml"), key=lambda file: file.stem):
            return {file.stem: file for file in files}
    raise UsageError(f"this installation has no templates in {_PACKAGE / 'templates'}; install GALA again")


def render_template(document: Path) -> dict[str, str]:
    """Return a template's files by name, with references to the checkout replaced."""
    text = document.read_text(encoding="utf-8")
    files = {names.SPEC_FILE: text + _FOOTER}
    for module in re.findall(r"\bexamples\.(\w+):", text):
        files[f"{module}.py"] = document.with_name(f"{module}.py").read_text(encoding="utf-8")
    return {name: _remove_checkout_paths(content, document.name) for name, content in files.items()}


def _print_list(templates: dict[str, Path]) -> None:
    """Print one line for each template. Only a terminal gets headings, since programs take each line's first word."""
    width = max(map(len, templates))
    groups = {"To begin with:": STARTERS, "\nOthers:": tuple(name for name in templates if name not in STARTERS)}
    for heading, group in groups.items():
        if sys.stdout.isatty():
            typer.echo(heading)
        for name in group:
            lines = templates[name].read_text(encoding="utf-8").splitlines()
            title = next(line for line in lines if not line.startswith("#!"))
            typer.echo(f"{name:<{width}}  {title.removeprefix('# ')}")


def _remove_checkout_paths(text: str, document: str) -> str:
    text = re.sub(r"\bexamples[./]", "", text.replace(f"examples/{document}", names.SPEC_FILE))
    return re.sub(r"\bdocs/", "GALA's docs/", text)


def _write_new_files(files: dict[str, str]) -> None:
    """Write all files or none. Raises: UsageError if one exists or cannot be written."""
    written: list[Path] = []
    for name, content in files.items():
        try:
            with Path(name).open("x", encoding="utf-8") as file:
                written.append(Path(name))
                file.write(content)
        except OSError as error:
            for path in written:
                path.unlink()
            if isinstance(error, FileExistsError):
                raise UsageError(f"{name} exists already; rename it, or run gala init in another folder") from error
            raise UsageError(f"{name} cannot be written: {error.strerror}; run gala init in another folder") from error
