"""`gala tensorboard`: TensorBoard on localhost, over a temporary copy of a run's event files that is kept current."""

from __future__ import annotations

import functools
import importlib
import importlib.util
import re
import tempfile
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, Final
from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

from gala import names, storage
from gala.errors import GalaError, RunError, UsageError
from gala.formats import live_files
from gala.processes.signals import Interrupts
from gala.remote import fetch
from gala.remote.client import RemoteCluster
from gala.remote.files import live, stored
from gala.remote.view import RunView
from gala.support.page_token import REFUSAL, PageToken

REFRESH_SECONDS: Final = 5.0
"""Interval between downloads, and between TensorBoard's reads of the files."""
HOST: Final = "127.0.0.1"
_EVENT_FILES: Final = f"learner-*/{names.TENSORBOARD_DIRECTORY}/*"
_EVENT_PATH: Final = re.compile(rf"learner-\d+/{names.TENSORBOARD_DIRECTORY}/events[^/]+")

Echo = Callable[[str], None]
Update = Callable[[Path], bool]
"""Downloads the new events into a folder, and returns whether more may follow. Raises GalaError or OSError."""


def check_installation() -> None:
    """Raise UsageError if TensorBoard is not installed."""
    if importlib.util.find_spec("tensorboard") is None:
        raise UsageError("gala tensorboard needs TensorBoard; install it with: pip install tensorboard")


def show_folder(folder: Path, *, port: int | None, echo: Echo, update: Update | None = None) -> int:
    """Serve the events in a folder until a stop signal, and return its exit code. `update` adds to them meanwhile.

    Raises: GalaError, also if the first download fails. Later failures are reported and retried.
    """
    is_active, last_problem = update is not None and _try_update(update, folder), ""
    with Interrupts() as interrupts:
        _start_server(folder, port, echo)
        while not interrupts.received:
            interrupts.wait(REFRESH_SECONDS)
            try:
                if update is not None and is_active and not interrupts.received:
                    is_active, last_problem = _try_update(update, folder), ""
            except GalaError as error:
                if str(error) != last_problem:
                    echo(f"{error}; retrying")
                last_problem = str(error)
        return interrupts.exit_code


def show_downloads(update: Update, *, port: int | None, echo: Echo) -> int:
    """Like `show_folder`, for the events that `update` downloads."""
    with tempfile.TemporaryDirectory(prefix="gala-tensorboard-") as scratch:
        return show_folder(Path(scratch), port=port, echo=echo, update=update)


def follow_uri(uri: str) -> Update:
    """Return the `Update` for a run in a storage. Raises: GalaError if there is none."""
    uri, _ = stored.split_run_uri(uri)
    stored.read_record(uri)

    def update(folder: Path) -> bool:
        _download_stored_events(uri, folder)
        return True  # even a finished run may be trained further

    return update


class ClusterEvents:
    """Downloads the events of a run in a cluster: from its learners, and those that no learner serves from its storage.

    The learners come first because they are ahead of the storage, and need no credentials for it.
    """

    def __init__(self, cluster: RemoteCluster, run: RunView, echo: Echo) -> None:
        self._cluster = cluster
        self._run = run
        self._echo = echo
        self._has_read_storage = False
        self._note_once = functools.cache(echo)

    def update(self, folder: Path) -> bool:
        """See `Update`."""
        document = self._cluster.find(self._run.name)
        run = RunView.from_document(document or {})
        if run.uid != self._run.uid:
            self._echo(f"{self._run.name} was deleted; its curves so far stay on show")
            return False
        if run.ended:
            self._download_ended(run, folder)
            self._echo(f"{run.name} has ended ({run.state})")
            return False
        try:
            outcome = live.download_live(self._cluster, run, folder, include=live_files.is_event_file)
        except UsageError as error:  # the user may not forward ports, but may be able to read the storage
            if not run.storage_uri or self._download_stored(run, folder):
                raise
            self._note_once(f"{error}; reading the storage instead")
            return True
        problem = None
        # The storage also has the events of learners that have left.
        if run.storage_uri and (outcome.missing or not self._has_read_storage):
            problem = self._download_stored(run, folder)
            self._has_read_storage = True
        if problem or not run.storage_uri:
            for line in outcome.describe_missing():
                self._note_once(f"{line}; retrying")
        return True

    def _download_stored(self, run: RunView, folder: Path) -> GalaError | None:
        try:
            stored.check_identity(run)
            _download_stored_events(run.storage_uri, folder)
        except GalaError as error:
            return stored.explain_failure(run, error)
        return None

    def _download_ended(self, run: RunView, folder: Path) -> None:
        """Complete the curves from the storage or from the pod that serves the results."""
        try:
            if not run.storage_uri:
                with tempfile.TemporaryDirectory(prefix="gala-results-") as scratch:
                    content = Path(scratch, "content")
                    fetch.download_served(self._cluster, run, content, echo=lambda line: None)
                    for file in content.glob(_EVENT_FILES):
                        target = folder / file.relative_to(content)
                        _append(target, file.read_bytes()[_size(target) :])
            elif problem := self._download_stored(run, folder):
                raise problem
        except GalaError as error:
            if not _has_events(folder):
                raise
            self._echo(f"warning: the end of the curves may be missing: {error}")
        if not _has_events(folder):
            raise UsageError(f"{run.name} has ended ({run.state}) and has left no TensorBoard events")


def _try_update(update: Update, folder: Path) -> bool:
    try:
        return update(folder)
    except OSError as error:
        raise RunError(f"the events cannot be written to {folder}: {error.strerror or error}") from error


def _download_stored_events(uri: str, folder: Path) -> None:
    """Download what the event files in the storage have beyond those in `folder`."""
    listed = storage.RunFiles(storage.open_store(uri))
    for path, file in list(listed.files.items()):
        if _EVENT_PATH.fullmatch(path) and file.size > (offset := _size(folder / path)):
            _append(folder / path, listed.read(path, offset) or b"")


def _append(path: Path, content: bytes) -> None:
    """Extend an event file. TensorBoard may keep it open, so it is never replaced."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("ab") as file:
        file.write(content)


def _size(path: Path) -> int:
    return path.stat().st_size if path.exists() else 0


def _has_events(folder: Path) -> bool:
    return any(folder.glob(_EVENT_FILES))


def _start_server(folder: Path, port: int | None, echo: Echo) -> None:
    """Start TensorBoard on threads that end with this process. Without `port`, it takes a free one from 6006 on."""
    program = importlib.import_module("tensorboard.program")  # an optional dependency without type information
    token, listen = PageToken(), program.create_port_scanning_werkzeug_server
    server = program.TensorBoard(server_class=lambda app, flags: listen(_guard(app, token), flags))
    # A restarted learner begins a new file, whose predecessor may still arrive from the storage: hence multifile.
    options = ["--logdir", str(folder), "--host", HOST, "--load_fast", "false", "--reload_multifile", "true"]
    options += ["--reload_multifile_inactive_secs", "-1", "--reload_interval", f"{REFRESH_SECONDS:g}"]
    server.configure(["tensorboard", *options, *([] if port is None else ["--port", str(port)])])
    try:
        url = server.launch()
    except (program.TensorBoardServerException, OSError) as error:
        reason = getattr(error, "msg", error)
        raise UsageError(f"TensorBoard cannot start: {reason}; choose another --port") from error
    echo(f"TensorBoard is at {url}?token={token.value} (Ctrl-C stops it)")


def _guard(app: WSGIApplication, token: PageToken) -> WSGIApplication:
    """Return `app` for the holders of the token only."""

    def guarded(request: WSGIEnvironment, respond: StartResponse) -> Iterable[bytes]:
        cookie = token.admit(*(request.get(key, "") for key in ("QUERY_STRING", "HTTP_HOST", "HTTP_COOKIE")))
        if cookie is None:
            respond("401 Unauthorized", [("Content-Type", "text/plain")])
            return [f"{REFUSAL}\n".encode()]

        def respond_with_cookie(status: str, headers: list[tuple[str, str]], error: Any = None) -> Any:
            return respond(status, [*headers, ("Set-Cookie", cookie)], error)

        return app(request, respond_with_cookie)

    return guarded
