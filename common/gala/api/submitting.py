"""`gala.submit`: `gala submit` as a function, and `ClusterRun`, the handle that it returns."""

from __future__ import annotations

import contextlib
import math
import os
import signal
import sys
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any, Self

from rich.console import Console

from gala import names, spec
from gala.api.documents import build_document
from gala.api.progress_callback import prepare_callback, warn
from gala.api.runs import TrainingRun
from gala.api.script_settings import check_settings
from gala.display.console import print_line
from gala.errors import NotFoundError, RunError, SpecError, UsageError, require_extra
from gala.remote import code, fetch, logs, watch
from gala.remote.client import RemoteCluster
from gala.remote.submit import get_namespace, prepare_document, submit_run
from gala.remote.summary import RunSummary, summarise_run
from gala.remote.view import RunView
from gala.support.arguments import spell_for_python
from gala.support.safe_json import count

PathLike = str | os.PathLike[str]


class ClusterRun:
    """A run in a cluster. It trains on when this object or this program is gone.

    The handle belongs to one run: it never acts on a later run of the same name. All methods raise GalaError.
    """

    @spell_for_python()
    def __init__(
        self, name: str, *, namespace: str | None = None, context: str | None = None, kubeconfig: PathLike | None = None
    ) -> None:
        """Open an existing run, in the cluster that kubectl would use with these options."""
        if not isinstance(name, str) or not name:
            raise UsageError(f"gala.ClusterRun: name must be the name of a run, got {name!r:.80}")
        cluster = _connect(kubeconfig, context, namespace)
        self._attach(cluster, RunView.from_document(cluster.get(name)))

    def _attach(
        self,
        cluster: RemoteCluster,
        run: RunView,
        output: PathLike = names.RUNS_DIRECTORY,
        progress: bool = True,
        callback: Callable[[ClusterRun], object] | None = None,
    ) -> Self:
        self.name, self.namespace, self.uid = run.name, cluster.namespace, run.uid
        self._cluster, self._last = cluster, run
        self._output, self._progress, self._callback = Path(output).absolute(), progress, callback
        return self

    def __repr__(self) -> str:
        return f"ClusterRun({self.name!r}, namespace={self.namespace!r})"

    def status(self) -> RunSummary:
        """Return the run's present `state`, `steps`, `score`, `model_uri` and more."""
        return summarise_run(self._read(), datetime.now(UTC))

    def wait(self, timeout: float | None = None) -> RunSummary:
        """Wait until the run has succeeded, and return its status.

        Raises:
            GalaError: the run has failed, was refused or was deleted, or `timeout` seconds have passed (its
                `exit_code` is then 124, and the run continues).
            KeyboardInterrupt: after Ctrl-C. The run continues.
        """
        if timeout is not None and (not isinstance(timeout, int | float) or math.isnan(timeout) or timeout < 0):
            raise UsageError(f"wait: timeout must be a number of seconds, at least 0, or None, got {timeout!r:.80}")
        exit_code = watch.watch_run(
            self._cluster,
            self.name,
            uid=self.uid,
            console=Console(quiet=not self._progress),
            table=True,
            timeout_seconds=timeout,
            on_poll=self._on_poll,
            next_steps=False,
        )
        if exit_code == 0:
            return summarise_run(self._last, datetime.now(UTC))
        received = signal.Signals(exit_code - 128)
        if received is signal.SIGINT:
            raise KeyboardInterrupt(f"{self.name} continues in the cluster")
        signal.raise_signal(received)  # the watch has only delayed it; by default it ends the program
        raise RunError(f"the wait for {self.name} was stopped by {received.name}; the run continues")

    def finish(self) -> None:
        """End the run soon, with its final model and score. Returns at once; does nothing once the run has ended.

        This sets `spec.runPolicy.finishAtSteps`.
        """
        run = self._read()
        steps = max(1, count(run.status, "steps") or 0)
        if not run.ended and steps < (count(run.spec, "runPolicy", "finishAtSteps") or math.inf):
            self._cluster.patch_spec(self.name, self.uid, {"runPolicy": {"finishAtSteps": steps}})

    def logs(self, rank: int | str | None = None, *, tail: int | None = None) -> str:
        """Return the logs so far: of one learner, of the `"results"` pod, or of all pods with labelled lines.

        Args:
            tail: only this many lines from the end of each log.
        """
        if tail is not None and (not isinstance(tail, int) or tail < 0):
            raise UsageError(f"logs: tail must be a number of lines, at least 0, or None, got {tail!r:.80}")
        self._read()
        lines: list[str] = []
        selected = None if rank is None else str(rank)
        logs.show_logs(self._cluster, self.name, rank=selected, tail=tail, write=lines.append, note=_note)
        return "".join(f"{line}\n" for line in lines)

    @spell_for_python()
    def fetch(self, output: PathLike | None = None, *, force: bool = False) -> TrainingRun:
        """Download what the run has so far, as `gala fetch` does, and return the local run.

        A run with storage can also be fetched after it has been deleted.

        Args:
            output: the parent folder of run folders. Default: that of `gala.submit`.
            force: replace a different local run of this name.
        """
        parent = self._output if output is None else _check_output("fetch", output)
        echo = partial(print_line, Console(quiet=not self._progress))
        try:
            run = self._read()
        except NotFoundError:
            if not self._last.storage_uri:
                raise
            return TrainingRun(fetch.fetch_deleted_run(self._last, output=parent, force=force, echo=echo))
        return TrainingRun(fetch.fetch_known_run(self._cluster, run, output=parent, force=force, echo=echo))

    def delete(self) -> None:
        """Delete the run, if it still exists, with its pods and its own volumes. Its storage is not touched."""
        with contextlib.suppress(NotFoundError):
            self._read()  # `fetch` needs the storage that the operator has chosen
        self._cluster.delete(self.name, self.uid)

    def _read(self) -> RunView:
        run = RunView.from_document(self._cluster.get(self.name))
        if run.uid != self.uid:
            raise NotFoundError(f"{self.name} was deleted; another run has taken its name")
        self._last = run
        return run

    def _on_poll(self, run: RunView) -> None:
        self._last = run
        if self._callback is not None:
            self._callback(self)


@spell_for_python()
def submit(
    source: PathLike | Mapping[str, Any] | spec.GalaRun | None = None,
    /,
    *,
    name: str | None = None,
    output: PathLike = names.RUNS_DIRECTORY,
    force: bool = False,
    overrides: Sequence[str] = (),
    progress: bool = True,
    callback: Callable[[ClusterRun], object] | None = None,
    namespace: str | None = None,
    context: str | None = None,
    kubeconfig: PathLike | None = None,
    **fields: Any,
) -> ClusterRun:
    """Start a run in a cluster, with its code, and return its handle without waiting.

        run = gala.submit(environment=MyEnv, learners=8, total_steps=10_000_000)
        run.wait()
        model = run.fetch().model

    Args:
        source, overrides, fields: as for `gala.train`.
        name: the run's name. An active run of this name is updated. Default: the document's, or else a new one.
        output: the parent folder for `ClusterRun.fetch`.
        force: delete an earlier run of this name first.
        progress: say what is shipped, and show the progress in `ClusterRun.wait`. Warnings are always printed.
        callback: called with the handle about once a second during `ClusterRun.wait`. It may end the run with
            `run.finish()`. If it raises, the exception propagates and the run continues.
        namespace, context, kubeconfig: as for kubectl. The namespace defaults to the document's or the context's.

    Raises:
        GalaError: the arguments are invalid, or the cluster refuses the run.
    """
    if names.ENV_OUTPUT_DIR in os.environ:
        raise UsageError(
            f"gala.submit was called inside a run ({names.ENV_OUTPUT_DIR} is set), probably by a module that the "
            'learners import; put the call under `if __name__ == "__main__":`'
        )
    on_poll = prepare_callback("gala.submit", callback)
    _check_output("gala.submit", output)
    require_extra("cluster", "gala.submit")
    built = build_document(source, fields, name=name, overrides=overrides, caller="gala.submit")
    if built.credentials:
        raise SpecError(built.credentials)
    document = prepare_document(built.data)
    for warning in check_settings(spec.parse(document).spec, built.files, in_cluster=True):
        warn(warning)
    bundle = code.pack_document(document, _find_origin(source, document), built.files)
    cluster = _connect(kubeconfig, context, namespace or get_namespace(document))
    echo = partial(print_line, Console(quiet=not progress))
    run, message = submit_run(cluster, document, force=force, bundle=bundle, echo=echo)
    echo(message)
    for warning in watch.wait_for_warnings(cluster, run):
        warn(warning)
    return ClusterRun.__new__(ClusterRun)._attach(cluster, run, output, progress, on_poll)


def _find_origin(source: object, document: Mapping[str, Any]) -> Path | None:
    """Return the file beside which the run's modules are: its document, or else the script that has imported them."""
    if isinstance(source, str | os.PathLike):
        return Path(source)
    script = getattr(sys.modules.get("__main__"), "__file__", None)
    # The paths in spec.code are relative to the working directory, like all other arguments.
    return Path(script) if script and document["spec"].get("code") is None else None


def _connect(kubeconfig: PathLike | None, context: str | None, namespace: str | None) -> RemoteCluster:
    file = None if kubeconfig is None else os.fspath(kubeconfig)
    return RemoteCluster.connect(kubeconfig=file, context=context, namespace=namespace)


def _check_output(caller: str, output: object) -> Path:
    if not isinstance(output, str | os.PathLike):
        raise UsageError(f"{caller}: output must be a folder's path, got {output!r:.80}")
    return Path(output)


def _note(line: str) -> None:
    sys.stderr.write(f"{line}\n")
