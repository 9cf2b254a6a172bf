"""Print docs/reference/commands.md, the commands with their arguments and options. `make manifests` runs it."""

from __future__ import annotations

import inspect
import sys
from typing import Any, Final

import typer

from gala.cli import app

CLUSTER_OPTIONS: Final = ("--namespace", "--context", "--kubeconfig")


def render() -> str:
    """Return the page."""
    program: Any = typer.main.get_command(app)
    parts = ["# Commands and options", "Generated from `common/gala/cli`; edit that, then run `make manifests`."]
    shared = [_render_row(each) for each in program.commands["submit"].params if each.opts[0] in CLUSTER_OPTIONS]
    for name, command in program.commands.items():
        parts += [f"## gala {name}", inspect.cleandoc(command.help)]
        rows = [_render_row(each) for each in command.params if not getattr(each, "hidden", False)]
        if own := [row for row in rows if row not in shared]:
            parts.append(_render_table(own))
        if own != rows:
            parts.append("It also takes [the cluster's options](#the-clusters-options).")
    parts += ["## The cluster's options", _render_table(shared)]
    return "\n\n".join(parts) + "\n"


def _render_table(rows: list[str]) -> str:
    return "\n".join(["| argument | meaning |", "|---|---|", *rows])


def _render_row(parameter: Any) -> str:
    value = "" if getattr(parameter, "is_flag", False) else parameter.metavar or parameter.name.upper()
    names = ", ".join(parameter.opts) if parameter.param_type_name == "option" else ""
    meaning = (parameter.help or "").replace("|", "\\|")
    return f"| `{f'{names} {value}'.strip()}` | {meaning} |"


if __name__ == "__main__":
    sys.stdout.write(render())
