"""`gala experiment`: a thin wrapper around `gala.experiment`, with the local or the cluster backend."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from gala.cli.cluster import Context, Kubeconfig, Namespace
from gala.cli.options import DEFAULT_OUTPUT, ExperimentOverrides, Name, Output, collect_overrides
from gala.errors import SpecError, UsageError, require_training, translate_read_errors


def experiment(
    file: Annotated[Path, typer.Argument(metavar="FILE", help="A GalaExperiment document (YAML).")],
    small: Annotated[bool, typer.Option("--small", help="Use the small scale, for a machine without a GPU.")] = False,
    toy: Annotated[
        bool, typer.Option("--toy", help="Use the toy scale, which is meant for tests.", hidden=True)
    ] = False,
    listing: Annotated[bool, typer.Option("--list", help="List the runs and their progress; start nothing.")] = False,
    jobs: Annotated[
        int | None,
        typer.Option(min=1, metavar="N", help="Concurrent runs. Default: 1 locally, as many as fit in a cluster."),
    ] = None,
    force: Annotated[
        bool, typer.Option("--force", help="Restart runs that were made with a different definition.")
    ] = False,
    overrides: ExperimentOverrides = None,
    name: Name = None,
    output: Output = DEFAULT_OUTPUT,
    in_cluster: Annotated[
        bool, typer.Option("--cluster", help="Run in a cluster that has the operator installed.")
    ] = False,
    keep: Annotated[
        bool, typer.Option("--keep", help="With --cluster: do not delete runs after fetching them.")
    ] = False,
    namespace: Namespace = None,
    context: Context = None,
    kubeconfig: Kubeconfig = None,
) -> None:
    """Train a matrix of runs defined by one document.

    The matrix has a run for every combination of algorithm, environment, seed and so on. Finished runs are skipped, so
    the same command resumes an interrupted experiment. Ctrl-C stops local runs after a checkpoint; runs in a cluster
    continue. `gala report` draws the figures.
    """
    from gala.display.console import create_console, print_line
    from gala.experiment import definition, matrix, runner
    from gala.experiment.backend import ExperimentBackend
    from gala.experiment.folder import ExperimentFolder
    from gala.experiment.machine import LocalBackend
    from gala.experiment.table import format_listing
    from gala.spec import check_new_document, find_cluster_problems
    from gala.spec.parsing import loader

    if small and toy:
        raise UsageError("--small and --toy: choose one")
    if listing and in_cluster:
        raise UsageError("--list shows only the local folder; for runs in a cluster use gala status")
    if not in_cluster and (keep or namespace or context or kubeconfig):
        raise UsageError("--keep, --namespace, --context and --kubeconfig require --cluster")
    data = loader.override(loader.read(file), collect_overrides(overrides, None, name))
    expansion = matrix.expand(definition.parse(data), "small" if small else "toy" if toy else "full")
    folder = ExperimentFolder(output / expansion.index.name)
    if listing:
        runner.load_statuses(expansion, folder)
        typer.echo(format_listing(expansion.index), nl=False)
        return
    is_as_written = file.is_file() and not (overrides or name)  # a pipe can be read only once
    text = loader.read_text(file) if is_as_written else loader.dump(data)
    with translate_read_errors(folder.path):
        if force or not any(folder.run_directory(run.name).has_results() for run in expansion.runs):
            check_new_document(data)  # runs that have trained with such values must remain resumable
    console = create_console()
    backend: ExperimentBackend
    if in_cluster:
        from gala.remote.client import RemoteCluster
        from gala.remote.experiments import ClusterBackend

        problems = [problem for planned in expansion.runs for problem in find_cluster_problems(planned.run)]
        if problems:
            raise SpecError(list({str(problem): problem for problem in problems}.values()))
        cluster = RemoteCluster.connect(kubeconfig=kubeconfig, context=context, namespace=namespace)
        backend = ClusterBackend(cluster, folder, jobs=jobs, keep=keep, echo=partial(print_line, console))
        backend.pack_code(expansion.runs, file)
    else:
        require_training("gala experiment")
        backend = LocalBackend(folder, jobs=jobs or 1, file=file)
    raise typer.Exit(runner.run_experiment(expansion, folder, backend, console=console, force=force, definition=text))
