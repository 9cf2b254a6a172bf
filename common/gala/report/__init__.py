"""`gala report`: writes a self-contained HTML page about one run, several runs or an experiment.

    read, thinning, clock, experiment  run and experiment directories -> records on a shared wall-clock
    metrics, events, comparison, facts records -> the account that the dashboard shares; no numpy
    verdict                            a card -> the verdict and the limits in words, for the dashboard too
    stamp                              tells the dashboard that a report is out of date
    series, energy, hardware           records -> drawable curves and further numbers
    disagreement_bound                 the epsilon-ball's bound from a run's metrics
    render/                            building blocks for SVG, HTML and formatted numbers
    run_figures/                       plots and tables of runs
    page                               the HTML page

`gala.studies` draws an experiment's figures and page from these parts.
matplotlib is imported only when a report is written, so that all other commands work without it.
"""

from __future__ import annotations

import contextlib
import importlib.util
import os
from collections.abc import Sequence
from pathlib import Path

from gala.errors import UsageError, describe_installation, translate_read_errors
from gala.formats.experiment_index import INDEX_FILE
from gala.report.clock import load_run
from gala.support import atomic
from gala.support.safe_json import json_file


def write(run_dirs: Sequence[Path], output: Path) -> Path:
    """Write the report on `run_dirs` to the HTML file `output`. Several runs are compared side by side.

    For an experiment directory, the plots, tables and numbers are also written to its figures/ directory.

    The runs may be in progress or have crashed. An existing file is replaced atomically, so a browser never loads a
    partial page.

    Returns:
        The path that was written.

    Raises:
        UsageError: no directory is given, a directory is not a run, an experiment is given with other directories,
            matplotlib is missing or fails to import, or the files cannot be written.
    """
    if not run_dirs:
        raise UsageError("gala report: give at least one run directory, such as runs/pong")
    experiments = [directory for directory in run_dirs if is_experiment(directory)]
    if experiments and len(run_dirs) > 1:
        raise UsageError(f"{experiments[0]} is an experiment; pass it to gala report without other directories")
    runs = [] if experiments else [load_run(directory) for directory in run_dirs]
    if importlib.util.find_spec("matplotlib") is None:
        raise UsageError(f"gala report needs matplotlib for its plots; {describe_installation('report')}")
    try:
        importlib.import_module("matplotlib")
    except (ImportError, OSError) as error:  # a broken installation, or no writable cache directory
        raise UsageError(f"gala report needs matplotlib for its plots, but importing it failed: {error}") from error
    if experiments:
        return _write_experiment(experiments[0], output)
    from gala.report import page  # imports matplotlib
    from gala.run_folder.snapshot import read_snapshot

    _write_file(output, page.render_runs(runs, [read_snapshot(run) for run in runs]))
    return output


def is_experiment(directory: Path) -> bool:
    """Return whether `directory` contains an experiment.json.

    Raises: UsageError if the directory cannot be read.
    """
    with translate_read_errors(directory):
        return (directory / INDEX_FILE).is_file()


def _write_experiment(directory: Path, output: Path) -> Path:
    """Write an experiment's page and its figures/ directory."""
    from gala.report.experiment import read_experiment
    from gala.studies import page
    from gala.studies.figures.registry import draw_figures
    from gala.studies.files import FIGURES_DIRECTORY, SUMMARY_FILE, find_obsolete_files, render_files

    experiment = read_experiment(directory)
    sections = draw_figures(experiment)
    figures = directory / FIGURES_DIRECTORY
    old = list(find_obsolete_files(json_file(figures / SUMMARY_FILE), sections))
    for name, content in render_files(experiment, sections):
        _write_file(figures / name, content)
    for name in old:
        with contextlib.suppress(OSError):
            (figures / name).unlink()
    _write_file(output, page.render_experiment(experiment, sections))
    return output


def _write_file(output: Path, content: str) -> None:
    try:
        output = Path(os.path.realpath(output))  # replace a symlink's target, never the link
        atomic.make_folder(output.parent)
        if output.is_dir():
            raise IsADirectoryError(21, "it is a folder; give the name of an HTML file")
        if output.exists() and not output.is_file():
            raise FileExistsError(17, "it is a device or a pipe; give the name of an HTML file")
        # JSON strings can contain lone surrogates, which UTF-8 cannot encode.
        atomic.replace(output, content.encode(errors="replace"), durable=False)
    except OSError as error:
        raise UsageError(f"{output}: the report cannot be written: {error.strerror or error}") from error
