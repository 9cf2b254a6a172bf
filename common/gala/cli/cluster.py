"""The cluster commands: `gala submit | status | logs | fetch | tensorboard`, also available as `kubectl gala ...`."""

from __future__ import annotations

import contextlib
import os
import re
import shlex
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from gala.cli.options import DEFAULT_OUTPUT, File, Learners, Name, Output, Overrides, collect_overrides
from gala.errors import GalaError, UsageError

if TYPE_CHECKING:
    from gala.remote.client import RemoteCluster

app = typer.Typer()

SECONDS_PER_UNIT: Final = {"": 1, "s": 1, "m": 60, "h": 3600, "d": 86_400}

Run = Annotated[str, typer.Argument(metavar="RUN", help="Name of a run in the cluster, or a folder such as runs/pong.")]
Namespace = Annotated[
    str | None,
    typer.Option("--namespace", "-n", metavar="NAME", help="Namespace. Default: the document's or the context's."),
]
Context = Annotated[str | None, typer.Option(metavar="NAME", help="Kubeconfig context. Default: the current one.")]
Kubeconfig = Annotated[
    str | None, typer.Option(metavar="FILE", help="Kubeconfig file. Default: $KUBECONFIG or ~/.kube/config.")
]
Timeout = Annotated[
    str | None, typer.Option(metavar="TIME", help="Wait at most this long (90, 30m, 2h), then exit with 124.")
]


@app.command()
def submit(
    file: File,
    overrides: Overrides = None,
    learners: Learners = None,
    name: Name = None,
    wait: Annotated[bool, typer.Option("--wait", help="Wait until the run ends.")] = False,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Wait and show the live table.")] = False,
    timeout: Timeout = None,
    force: Annotated[
        bool, typer.Option("--force", help="Delete an earlier run of this name, also in --output. Its storage is kept.")
    ] = False,
    namespace: Namespace = None,
    context: Context = None,
    kubeconfig: Kubeconfig = None,
    output: Annotated[
        Path | None, typer.Option(metavar="FOLDER", help="Wait, and download the results to FOLDER/NAME.")
    ] = None,
    summary_json: Annotated[
        str | None, typer.Option(metavar="FILE", help="Wait, and write a summary as JSON; - is stdout.")
    ] = None,
    summary_markdown: Annotated[
        str | None, typer.Option(metavar="FILE", help="Wait, and append a summary as Markdown; - is stdout.")
    ] = None,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Print the manifests, code included, and contact no cluster.")
    ] = False,
    upload_code: Annotated[
        bool,
        typer.Option("--upload-code", help="With --dry-run: upload code that is too large for Secrets to the storage."),
    ] = False,
    no_code: Annotated[bool, typer.Option("--no-code", help="Ship no files; an existing run keeps its code.")] = False,
) -> None:
    """Train in a cluster that has the operator installed.

    The files of spec.code, and local modules that the document names, are shipped with it.

    Submitting again updates an active run; for example, --learners N resizes its ring without restarting the other
    learners. Exit codes with --wait or --follow: 0 succeeded, 1 failed, 2 rejected, 124 timed out. Ctrl-C stops
    watching; the run continues.

    With metadata.generateName and no name, every submit creates a new run. Its name is the first word printed.
    """
    from gala.remote import code
    from gala.remote.deliveries import Deliveries, wait_and_deliver
    from gala.remote.submit import get_namespace, read_document, submit_run
    from gala.remote.watch import wait_for_warnings

    seconds = _parse_timeout(timeout)
    deliveries = Deliveries(output=output, json=summary_json, markdown=summary_markdown, force=force)
    waits = wait or follow or seconds is not None or deliveries.is_requested
    if dry_run and (waits or force):
        raise UsageError(
            "--dry-run submits nothing, so it takes no --wait, --follow, --timeout, --force, --output or --summary-*"
        )
    if upload_code and (no_code or not dry_run):
        raise UsageError(
            "--upload-code requires --dry-run, without --no-code; otherwise large code is uploaded unasked"
        )
    note = partial(typer.echo, err=True)
    document = read_document(file, collect_overrides(overrides, learners, name))
    namespace = namespace or get_namespace(document)
    bundle = None if no_code else code.pack_document(document, file)
    if dry_run:
        typer.echo(
            code.render_manifests(
                document, bundle, namespace=namespace, upload=upload_code, no_code=no_code, echo=note
            ),
            nl=False,
        )
        return
    cluster = _connect(kubeconfig, context, namespace)
    deliveries.check(cluster, document["metadata"].get("name"))
    submitted, message = submit_run(cluster, document, force=force, bundle=bundle, no_code=no_code, echo=note)
    typer.echo(message, err=deliveries.uses_stdout)
    for warning in wait_for_warnings(cluster, submitted):
        note(f"warning: {warning}")
    if waits:
        raise typer.Exit(wait_and_deliver(cluster, submitted, deliveries, table=follow, timeout_seconds=seconds))
    typer.echo(f"watch it with: gala status {submitted.name} --follow{cluster.cli_flags}")


@app.command()
def status(
    run: Annotated[
        str | None, typer.Argument(metavar="[RUN]", help="Run to show in detail. Default: list all runs.")
    ] = None,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Show the live table until RUN ends.")] = False,
    timeout: Timeout = None,
    all_namespaces: Annotated[
        bool, typer.Option("--all-namespaces", "-A", help="List the runs of all namespaces.")
    ] = False,
    namespace: Namespace = None,
    context: Context = None,
    kubeconfig: Kubeconfig = None,
) -> None:
    """List the runs in a cluster, or show one in detail.

    With --follow, wait until the run ends and exit with the same codes as submit. RUN may also be a run's folder,
    such as runs/NAME.
    """
    from gala.remote import view
    from gala.remote.availability import check_availability
    from gala.run_folder.snapshot import format_status

    seconds = _parse_timeout(timeout)
    if run is not None and (folder := _parse_folder(run)) is not None:
        if follow or seconds is not None:
            raise UsageError("--follow and --timeout are for a cluster; follow a folder with gala dashboard")
        typer.echo(format_status(folder))
        return
    cluster = _connect(kubeconfig, context, namespace)
    if run is None:
        if follow or seconds is not None:
            raise UsageError("--follow and --timeout need the name of a run")
        runs = [view.RunView.from_document(item) for item in cluster.list_runs(all_namespaces=all_namespaces)]
        if runs:
            now = cluster.now()
            typer.echo(view.format_list(runs, now, namespaces=all_namespaces), nl=False)
            for listed in runs:
                for warning in () if listed.ended else listed.list_warnings(now).values():
                    typer.echo(f"warning: {listed.name}: {warning}", err=True)
        else:
            typer.echo("no runs" + ("" if all_namespaces else f" in namespace {cluster.namespace}"))
    elif follow or seconds is not None:
        _watch(cluster, run, table=follow, seconds=seconds)
    else:
        found = view.RunView.from_document(cluster.get(run))
        now = cluster.now()
        availability = check_availability(cluster, found).describe(found, now, cluster.cli_flags)
        typer.echo(view.format_details(found, now, cluster.cli_flags, availability), nl=False)


@app.command()
def logs(
    run: Run,
    rank: Annotated[
        str | None,
        typer.Argument(
            metavar="[RANK]", help="A learner's rank, or 'results'. Default: all pods, with prefixed lines."
        ),
    ] = None,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Stream the logs until the run ends.")] = False,
    tail: Annotated[
        int | None, typer.Option(metavar="N", min=0, help="Show only the last N lines of each log.")
    ] = None,
    namespace: Namespace = None,
    context: Context = None,
    kubeconfig: Kubeconfig = None,
    previous: Annotated[
        bool, typer.Option("--previous", "-p", help="Show the end of the log of each learner's last failure.")
    ] = False,
) -> None:
    """Print the logs of a run in a cluster, or in a local folder."""
    from gala.remote import crash_logs
    from gala.remote.logs import follow_logs, select_pods, show_logs
    from gala.remote.view import RunView
    from gala.run_folder import logs as folder_logs

    select_pods(rank)  # refuses an invalid rank
    if previous and follow:
        raise UsageError("--previous shows processes that have ended, so it takes no --follow")
    note = partial(typer.echo, err=True)
    show_crashes = partial(folder_logs.show_crashes, name=run, rank=rank, tail=tail, write=typer.echo, note=note)
    try:
        if (folder := _parse_folder(run)) is not None:
            if previous:
                show_crashes(folder_logs.read_crashes(folder))
            else:
                folder_logs.show_logs(folder, rank=rank, tail=tail, follow=follow, write=typer.echo)
            return
        with _suggesting_folder("logs", run):
            cluster = _connect(kubeconfig, context, namespace)
            if previous:
                show_crashes(crash_logs.read_crashes(RunView.from_document(cluster.get(run))))
            else:
                show = follow_logs if follow else show_logs
                show(cluster, run, rank=rank, tail=tail, write=typer.echo, note=note)
    except KeyboardInterrupt:
        raise typer.Exit(130) from None


@app.command()
def fetch(
    run: Annotated[str, typer.Argument(metavar="RUN", help="Name of a run in the cluster, or its storage URI.")],
    output: Output = DEFAULT_OUTPUT,
    force: Annotated[bool, typer.Option("--force", help="Replace a different local run of this name.")] = False,
    namespace: Namespace = None,
    context: Context = None,
    kubeconfig: Kubeconfig = None,
) -> None:
    """Download a live or finished run from a cluster or storage.

    The metrics, the TensorBoard events and the final model, or the best model so far, are written to a local run
    folder, together with a report. A later fetch updates the folder and keeps the files that you have added.
    """
    from gala import storage
    from gala.remote.fetch import fetch_run, fetch_uri, suggest_next_steps

    if storage.is_uri(run):
        path = fetch_uri(run, output=output, force=force, echo=typer.echo)
    else:
        path = fetch_run(_connect(kubeconfig, context, namespace), run, output=output, force=force, echo=typer.echo)
    if lines := suggest_next_steps(path):
        typer.echo("\n".join(["Next:", *lines]))


@app.command()
def tensorboard(
    run: Annotated[
        str,
        typer.Argument(
            metavar="RUN", help="Name of a run in the cluster, a storage URI, or a folder such as runs/pong."
        ),
    ],
    port: Annotated[
        int | None, typer.Option(metavar="N", min=0, max=65_535, help="Port. Default: the first free one from 6006.")
    ] = None,
    namespace: Namespace = None,
    context: Context = None,
    kubeconfig: Kubeconfig = None,
) -> None:
    """Show a run's live curves in TensorBoard on localhost."""
    from gala import storage
    from gala.remote import curves
    from gala.remote.view import RunView

    curves.check_installation()
    if storage.is_uri(run):
        raise typer.Exit(curves.show_downloads(curves.follow_uri(run), port=port, echo=typer.echo))
    if (folder := _parse_folder(run)) is not None:
        raise typer.Exit(curves.show_folder(folder.absolute(), port=port, echo=typer.echo))
    if not run:
        raise UsageError("the name of a run is empty")
    with _suggesting_folder("tensorboard", run, UsageError):
        cluster = _connect(kubeconfig, context, namespace)
        found = RunView.from_document(cluster.get(run))
    events = curves.ClusterEvents(cluster, found, typer.echo)
    raise typer.Exit(curves.show_downloads(events.update, port=port, echo=typer.echo))


def _parse_folder(run: str) -> Path | None:
    """Return the folder that RUN names; None for a bare name. Raises: UsageError if it does not exist.

    A bare name means the cluster: a folder of that name is usually an earlier fetch, which is out of date.
    """
    if not ("/" in run or os.sep in run or run in (os.curdir, os.pardir)):
        return None
    if not Path(run).is_dir():
        raise UsageError(f"there is no folder {run}")
    return Path(run)


@contextlib.contextmanager
def _suggesting_folder(command: str, run: str, kind: type[GalaError] | None = None) -> Iterator[None]:
    """Add the command for a local folder of that name to an error. It becomes a `kind`, or keeps its exit code."""
    try:
        yield
    except GalaError as error:
        folder = next(filter(os.path.isdir, (f"{DEFAULT_OUTPUT}/{run}", f"./{run}")), None)
        if folder is None:
            raise
        advice = f"for the local folder, use: gala {command} {shlex.quote(folder)}"
        raise (kind or type(error))(f"{error}; {advice}") from error


def _watch(cluster: RemoteCluster, name: str, *, table: bool, seconds: float | None) -> None:
    from rich.console import Console

    from gala.remote import watch

    raise typer.Exit(watch.watch_run(cluster, name, console=Console(), table=table, timeout_seconds=seconds))


def _connect(kubeconfig: str | None, context: str | None, namespace: str | None) -> RemoteCluster:
    from gala.remote.client import RemoteCluster

    return RemoteCluster.connect(kubeconfig=kubeconfig, context=context, namespace=namespace)


def _parse_timeout(text: str | None) -> float | None:
    """Convert a duration such as `90`, `90s`, `30m` or `1h30m` to seconds."""
    if text is None:
        return None
    parts = re.findall(r"(\d+(?:\.\d+)?)([smhd]?)", text)
    if not parts or "".join(number + unit for number, unit in parts) != text:
        raise UsageError(f"--timeout: {text} is not a duration; use seconds or a value such as 90s, 30m or 1h30m")
    return sum(float(number) * SECONDS_PER_UNIT[unit] for number, unit in parts)
