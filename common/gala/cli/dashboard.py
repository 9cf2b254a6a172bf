"""`gala dashboard`."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Annotated

import typer

from gala.cli.cluster import Context, Kubeconfig, Namespace
from gala.cli.options import DEFAULT_OUTPUT
from gala.errors import GalaError, UsageError


def dashboard(
    folders: Annotated[
        list[Path] | None, typer.Argument(metavar="[FOLDER]...", help="Runs, or folders of runs. Default: runs.")
    ] = None,
    port: Annotated[
        int | None, typer.Option(metavar="N", min=0, max=65_535, help="Port. Default: the first free one from 7080.")
    ] = None,
    no_browser: Annotated[bool, typer.Option("--no-browser", help="Only print the address.")] = False,
    no_cluster: Annotated[bool, typer.Option("--no-cluster", help="Show only this machine's runs.")] = False,
    namespace: Namespace = None,
    context: Context = None,
    kubeconfig: Kubeconfig = None,
) -> None:
    """Show local and cluster runs on a live page in the browser.

    The live page has each run's ring, curves, events, logs and results. It only reads, and listens only on localhost.
    """
    import tempfile
    import threading
    import webbrowser

    from gala.dashboard.cluster import ClusterSource
    from gala.dashboard.folders import FolderSource
    from gala.dashboard.model import RunSource
    from gala.dashboard.server import listen
    from gala.processes.signals import Interrupts
    from gala.remote.client import RemoteCluster

    names_cluster = bool(namespace or context or kubeconfig)
    if no_cluster and names_cluster:
        raise UsageError("--no-cluster takes no --namespace, --context or --kubeconfig")
    for folder in folders or ():
        if not folder.is_dir():
            raise UsageError(f"there is no folder {folder}; give a run's folder, or one that contains runs")
    sources: dict[str, RunSource] = {"local": FolderSource(folders or [DEFAULT_OUTPUT])}
    note = ""
    # Downloads may still be writing into it at the end.
    with tempfile.TemporaryDirectory(prefix="gala-dashboard-", ignore_cleanup_errors=True) as scratch:
        try:
            if not no_cluster:
                cluster = RemoteCluster.connect(kubeconfig=kubeconfig, context=context, namespace=namespace)
                sources["cluster"] = ClusterSource(cluster, Path(scratch))
        except GalaError as error:
            if names_cluster:
                raise
            note = str(error)
        with listen(sources, port, note) as server, Interrupts() as interrupts:
            threading.Thread(target=server.serve_forever, args=(0.1,), name="dashboard", daemon=True).start()
            typer.echo(f"The dashboard is at {server.url}?token={server.token.value} (Ctrl-C stops it)")
            if not no_browser and sys.stdout.isatty() and _has_desktop():
                url = f"{server.url}?token={server.token.issue_single_use()}"
                threading.Thread(target=webbrowser.open, args=(url,), daemon=True).start()  # it may block
            while not interrupts.received:
                interrupts.wait(60)
            server.shutdown()
    raise typer.Exit(interrupts.exit_code)


def _has_desktop() -> bool:
    """Without one, `webbrowser` would start a text browser in this terminal."""
    return sys.platform in ("darwin", "win32") or any(map(os.environ.get, ("DISPLAY", "WAYLAND_DISPLAY", "BROWSER")))
