"""`gala validate`: check files that hold a GalaRun or a GalaExperiment."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Final

import typer

from gala import spec
from gala.errors import Problem, SpecError
from gala.experiment import definition, matrix
from gala.placement import memory, resources
from gala.spec.parsing import loader
from gala.support import safe_json
from gala.support.installation import find_missing_modules

ID_FIELD: Final = "spec.environment.id"
LOOKUP_SECONDS: Final = 60.0


def report_files(paths: Sequence[str | Path], overrides: Sequence[str] = ()) -> int:
    """Print the problems or warnings of each file with `overrides`. Return the exit code, which ignores warnings."""
    exit_code = 0
    for path, result in _check_all(paths, overrides).items():
        if isinstance(result, SpecError):
            exit_code = result.exit_code
            for problem in result.problems:
                typer.echo(f"{path}: {problem}" if problem.path != path else str(problem), err=True)
        else:
            for warning in result:
                typer.echo(f"{path}: warning: {warning}", err=True)
            typer.echo(f"{path}: valid")
    return exit_code


def _check_all(paths: Sequence[str | Path], overrides: Sequence[str] = ()) -> dict[str, SpecError | list[str]]:
    """Return each file's error, or its warnings if it is valid."""
    read = {path: _read_runs(path, overrides) for path in dict.fromkeys(map(str, paths))}
    runs = [run for each in read.values() if not isinstance(each, SpecError) for run in each]
    unknown = _look_up_ids({run.spec.environment.id for run in runs if _is_built_in(run.spec)})
    return {path: each if isinstance(each, SpecError) else _check_runs(each, unknown) for path, each in read.items()}


def _read_runs(path: str, overrides: Sequence[str]) -> SpecError | list[spec.GalaRun]:
    try:
        data = loader.override(loader.read(path), overrides)
        if data.get("kind") != definition.KIND:
            return [spec.validate(data)]
        spec.check_new_document(data)
        return [planned.run for planned in matrix.expand(definition.parse(data)).runs]
    except SpecError as error:
        return error


def _check_runs(runs: Sequence[spec.GalaRun], unknown: Mapping[str, Problem]) -> SpecError | list[str]:
    """Return the error or the warnings of a file's runs. Runs of an experiment that agree are reported once."""
    found = [problem for run in runs for problem in spec.find_cluster_problems(run)]
    ids = [run.spec.environment.id for run in runs if _is_built_in(run.spec)]
    found += [unknown[each] for each in ids if each in unknown]
    if problems := {str(problem): problem for problem in found}:
        return SpecError(list(problems.values()))
    warnings: list[str | None] = []
    for run in runs:
        warnings += (
            *spec.list_warnings(run),
            resources.describe_gpu_starvation(run.spec),
            *memory.list_warnings(run.spec),
        )
    return list(dict.fromkeys(filter(None, warnings)))


def _is_built_in(run: spec.RunSpec) -> bool:
    """Return whether the environment can be looked up without importing a user's code."""
    return run.trainer is None and ":" not in run.environment.id.removeprefix("ale_py:")


def _look_up_ids(ids: Collection[str]) -> dict[str, Problem]:
    """Ask the worker, which alone imports Gymnasium, for the ids that it refuses. Without a worker there are none."""
    if not ids or find_missing_modules("worker"):
        return {}
    command = [sys.executable, "-P", "-m", "gala_worker.environments.check_ids", *sorted(ids)]
    try:
        output = subprocess.run(command, capture_output=True, timeout=LOOKUP_SECONDS, check=True).stdout
    except (OSError, subprocess.SubprocessError) as error:
        typer.echo(f"warning: {ID_FIELD} is not checked: {error}", err=True)
        return {}
    errors = safe_json.json_object(output.strip().rpartition(b"\n")[2]) or {}
    return {id_: Problem(path=ID_FIELD, message=text.removeprefix(f"{ID_FIELD}: ")) for id_, text in errors.items()}
