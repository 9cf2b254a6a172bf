"""`gala logs`: the interleaved logs of a run's pods, including pods that replace others.

The learners of a shared pod have one log, in which the supervisor begins their lines with `[learner N] `. The logs
of learners whose pods are gone come from the run's storage, if it has one.
"""

from __future__ import annotations

import collections
import functools
import itertools
import math
import queue
import re
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, TypeGuard

from gala.errors import GalaError, NotFoundError, RunError, UnreachableError, UsageError
from gala.names import LOG_FILE, MAX_LEARNERS
from gala.remote.client import UNREACHABLE_SECONDS, Pod, RemoteCluster
from gala.remote.files import stored
from gala.remote.view import RunView
from gala.run_folder import logs as folder_logs
from gala.support.safe_json import count, text

RESULTS: Final = "results"
POLL_SECONDS: Final = 1.0
"""Interval between checks for new pods while following."""
SETTLE_SECONDS: Final = 5.0
"""Time for a pod's exit to show in its status. A pod that still runs this long after its log ended was disconnected."""
MAX_LINES: Final = 4 * MAX_LEARNERS
"""Limit on queued lines. When it is reached the readers block, so a pager left open for hours costs no memory."""
_LEARNER_LINE: Final = re.compile(r"\[learner (\d{1,4})\] ?")
_LEARNER_MENTION: Final = re.compile(r"\blearner (\d{1,4})\b")

Write = Callable[[str], None]


def select_pods(rank: str | None, pod_capacity: int = 1) -> Callable[[Pod], bool]:
    """Return a predicate for the pods that the RANK argument selects: one learner's, `results`, or all if None.

    Raises: UsageError if the argument is invalid.
    """
    if rank is None:
        return lambda pod: True
    if rank == RESULTS:
        return lambda pod: pod.rank is None
    if not (rank.isascii() and rank.isdigit() and int(rank) < MAX_LEARNERS):
        raise UsageError(f"invalid rank {rank}: use 0 to {MAX_LEARNERS - 1}, or results for the results pod")
    return lambda pod: pod.rank is not None and pod.rank <= int(rank) < pod.rank + pod_capacity


@dataclass(frozen=True, kw_only=True, slots=True)
class _LineFilter:
    """Selects and labels the lines of one pod's log."""

    pod: Pod
    rank: str | None
    """The RANK argument."""
    pod_capacity: int

    @property
    def _is_shared(self) -> bool:
        return self.pod_capacity > 1 and self.pod.rank is not None

    @property
    def drops_lines(self) -> bool:
        """Whether the log has lines of other learners too, so that the server cannot count a tail."""
        return self._is_shared and self.rank is not None

    def apply(self, lines: Iterable[str]) -> Iterator[str]:
        """Yield the lines to show."""
        return (shown for line in lines if (shown := self._format(line)) is not None)

    def _format(self, line: str) -> str | None:
        if not self._is_shared:
            label = RESULTS if self.pod.rank is None else self.pod.rank
            return line if self.rank is not None else f"[{label}] {line}"
        prefix = _LEARNER_LINE.match(line)
        if self.rank is None:
            return f"[{prefix[1]}] {line[prefix.end() :]}" if prefix else f"[pod {self.pod.rank}] {line}"
        if prefix:
            return line[prefix.end() :] if int(prefix[1]) == int(self.rank) else None
        # The pod's own lines report restarts, or a failure before any learner has started.
        mentioned = set(map(int, _LEARNER_MENTION.findall(line)))
        return f"[pod {self.pod.rank}] {line}" if not mentioned or int(self.rank) in mentioned else None


def show_logs(
    cluster: RemoteCluster, name: str, *, rank: str | None, tail: int | None, write: Write, note: Write
) -> None:
    """Write the current logs of a run's pods.

    Args:
        tail: write only this many lines from the end of each log.
        write: called with each log line.
        note: called with a notice about each pod whose log is unavailable.

    Raises:
        UsageError: there is no such pod.
        GalaError: none of the logs can be read.
    """
    run = RunView.from_document(cluster.get(name))
    pods = _list_selected(cluster, run, select_pods(rank, run.pod_capacity))
    if not pods or _is_unused_rank(run, rank):
        _show_stored_logs(run, rank, tail, write, note)
        return
    if rank is None and run.storage_uri and all(pod.rank is None for pod in pods):  # the results pod goes last
        try:
            _show_stored_logs(run, rank, tail, write, note)
        except UsageError as error:
            note(f"the learners' logs are missing: {error.__cause__ or 'none is stored'}")
    errors: dict[str, GalaError] = {}
    for pod in pods:
        if not pod.started:
            note(f"{pod.name} has no log yet: {pod.reason}")
            continue
        shown = _LineFilter(pod=pod, rank=rank, pod_capacity=run.pod_capacity)
        try:
            lines: Iterable[str] = shown.apply(cluster.stream_log(pod, tail=None if shown.drops_lines else tail))
            if shown.drops_lines and tail is not None:
                lines = collections.deque(lines, maxlen=tail)
            for line in lines:
                write(line)
        except GalaError as error:  # its node may be lost, which is when the other pods' logs matter most
            errors[pod.name] = error
    if errors and len(errors) == sum(pod.started for pod in pods):
        raise next(iter(errors.values()))
    for unread, failure in errors.items():
        note(f"{unread}: {failure}")


def follow_logs(
    cluster: RemoteCluster, name: str, *, rank: str | None, tail: int | None, write: Write, note: Write
) -> None:
    """Stream the logs of a run's current and future pods until the run ends. The arguments are those of `show_logs`.

    Broken connections are reopened. Any other reason why a log cannot be read is passed to `note`.

    Raises:
        UsageError: the run ended without such a pod.
        GalaError: the cluster is unreachable at the start or for too long, or none of the logs can be read.
    """
    select_pods(rank)  # an invalid rank is refused before any request
    lines: queue.Queue[str] = queue.Queue(MAX_LINES)
    readers = _LogReaders(cluster, lines, tail=tail, rank=rank, note=note)
    got_lines, unreachable = True, False
    last_response: float | None = None
    try:
        while True:
            try:
                run = RunView.from_document(cluster.get(name))
                pods = _list_selected(cluster, run, select_pods(rank, run.pod_capacity))
            except UnreachableError as error:
                if last_response is None or time.monotonic() - last_response >= UNREACHABLE_SECONDS:
                    raise
                if not unreachable:
                    note(f"{error}; retrying")
                unreachable = True
                _drain(lines, write, POLL_SECONDS)
                continue
            unreachable, last_response = False, time.monotonic()
            readers.sync(pods, run.pod_capacity)
            unfinished = readers.has_unfinished(pods)
            # The pods were listed after the run ended, and a finished reader has queued its last line by now.
            if run.ended and not got_lines and not unfinished and lines.empty():
                break
            got_lines = _drain(lines, write, POLL_SECONDS)
    finally:
        readers.stop()
    if not readers.found:
        _show_stored_logs(run, rank, tail, write, note)


def _show_stored_logs(run: RunView, rank: str | None, tail: int | None, write: Write, note: Write) -> None:
    """Write the learners' logs from the run's storage. Raises: UsageError if there are none, or they cannot be read."""
    no_pod = _no_pod_message(run, rank)
    if not run.storage_uri or rank == RESULTS:
        raise UsageError(no_pod)
    with tempfile.TemporaryDirectory(prefix="gala-logs-") as scratch:
        try:
            ranks = "[0-9]{1,4}" if rank is None else int(rank)
            files = stored.download_files(run, Path(scratch), re.compile(f"learner-{ranks}/{re.escape(LOG_FILE)}"))
        except GalaError as error:
            raise UsageError(f"{no_pod}; {error}") from error
        except OSError as error:
            raise RunError(f"the logs cannot be written to {scratch}: {error.strerror or error}") from error
        if not files:
            raise UsageError(no_pod)
        note(f"these logs are from {run.storage_uri}")
        folder_logs.show_logs(Path(scratch), rank=rank, tail=tail, follow=False, write=write)


class _LogReaders:
    """The reader threads of a run, one for each pod that has a log."""

    def __init__(
        self, cluster: RemoteCluster, lines: queue.Queue[str], *, tail: int | None, rank: str | None, note: Write
    ) -> None:
        self._cluster = cluster
        self._lines = lines
        self._tail = tail
        self._rank = rank
        self._note_once = functools.cache(lambda pod_uid, notice: note(notice))
        self._readers: dict[str, _LogReader] = {}
        self._stop = threading.Event()

    @property
    def found(self) -> bool:
        """Whether any pod has had a log."""
        return bool(self._readers)

    def sync(self, pods: Sequence[Pod], pod_capacity: int) -> None:
        """Start or restart the readers of these pods, and note why any log cannot be read.

        Raises: GalaError if every reader has failed permanently.
        """
        permanent = [reader.error for reader in self._readers.values() if _is_permanent(reader.error)]
        if permanent and len(permanent) == len(self._readers):
            raise permanent[0]
        for pod in pods:
            reader = self._readers.get(pod.uid)
            if reader is None and pod.started:
                shown = _LineFilter(pod=pod, rank=self._rank, pod_capacity=pod_capacity)
                self._readers[pod.uid] = _LogReader(self._cluster, pod, shown, self._tail, self._lines, self._stop)
            elif reader is None:
                self._note_once(pod.uid, f"{pod.name} has no log yet: {pod.reason}")
            elif isinstance(reader.error, UnreachableError):
                self._note_once(pod.uid, f"{pod.name}: {reader.error}; retrying")
                reader.start()
            elif pod.running and reader.seconds_since_end >= SETTLE_SECONDS:
                reader.start()  # an API server that loses the pod's node ends the response as if the log were complete
            elif _is_permanent(reader.error):
                self._note_once(pod.uid, f"{pod.name}: {reader.error}")

    def has_unfinished(self, pods: Sequence[Pod]) -> bool:
        """Return whether an exited pod's log is still being read. A running pod's log (the results pod) never ends."""
        endless = {pod.uid for pod in pods if pod.running}
        return any(reader.alive for uid, reader in self._readers.items() if uid not in endless)

    def stop(self) -> None:
        """Signal all readers to stop; each does so at its next line."""
        self._stop.set()
        while not self._lines.empty():  # unblock readers that are waiting to queue a line
            self._lines.get_nowait()


class _LogReader:
    """A thread that follows one pod's log until the log ends or `stop` is set."""

    def __init__(
        self,
        cluster: RemoteCluster,
        pod: Pod,
        shown: _LineFilter,
        tail: int | None,
        lines: queue.Queue[str],
        stop: threading.Event,
    ) -> None:
        self.error: GalaError | None = None
        """The error that ended the thread, if any."""
        self._cluster = cluster
        self._pod = pod
        self._shown = shown
        self._tail = tail
        self._lines = lines
        self._stop = stop
        self._last_line_at: float | None = None
        self._ended_at: float | None = None
        self.start()

    def start(self) -> None:
        """Start reading. After a disconnect, resume slightly early: a repeated line is better than a missing one."""
        self.error = self._ended_at = None
        tail, since = self._tail, None
        if self._last_line_at is not None:
            tail, since = None, math.ceil(time.monotonic() - self._last_line_at) + 1
        self._thread = threading.Thread(
            target=self._read, args=(tail, since), name=f"log of {self._pod.name}", daemon=True
        )
        self._thread.start()

    @property
    def alive(self) -> bool:
        """Whether the thread is still reading."""
        return self._thread.is_alive()

    @property
    def seconds_since_end(self) -> float:
        """Seconds since the log appeared to end; 0 while it is being read or after an error."""
        return 0.0 if self._ended_at is None else time.monotonic() - self._ended_at

    def _read(self, tail: int | None, since: int | None) -> None:
        try:
            skipped = 0
            if tail is not None and self._shown.drops_lines:
                # Count first and skip afterwards: a line written between the two requests is then not lost.
                total = sum(1 for _ in self._shown.apply(self._cluster.stream_log(self._pod)))
                skipped, tail = max(0, total - tail), None
            lines = self._cluster.stream_log(self._pod, follow=True, tail=tail, since_seconds=since)
            for line in itertools.islice(self._shown.apply(lines), skipped, None):
                if self._stop.is_set():
                    return
                self._last_line_at = time.monotonic()
                self._lines.put(line)
            self._ended_at = time.monotonic()
        except GalaError as error:
            self.error = error


def _is_permanent(error: GalaError | None) -> TypeGuard[GalaError]:
    """Return whether retrying is pointless: the error is neither a broken connection nor a deleted pod."""
    return error is not None and not isinstance(error, UnreachableError | NotFoundError)


def _list_selected(cluster: RemoteCluster, run: RunView, is_selected: Callable[[Pod], bool]) -> Sequence[Pod]:
    return [pod for pod in cluster.list_pods(run.name, run.identity) if is_selected(pod)]


def _is_unused_rank(run: RunView, rank: str | None) -> bool:
    """Return whether RANK is a free place in the run's last shared pod."""
    if rank is None or rank == RESULTS or run.pod_capacity == 1:
        return False
    reported = run.recorded.learners_by_rank()
    return int(rank) >= (count(run.spec, "learners") or MAX_LEARNERS) and int(rank) not in reported


def _drain(lines: queue.Queue[str], write: Write, seconds: float) -> bool:
    """Write queued lines for `seconds`, and no longer even if more keep arriving. Return whether any was written."""
    deadline = time.monotonic() + seconds
    got_lines = False
    while (left := deadline - time.monotonic()) > 0:
        try:
            line = lines.get(timeout=left)
        except queue.Empty:
            break
        write(line)
        got_lines = True
    return got_lines


def _no_pod_message(run: RunView, rank: str | None) -> str:
    subject = "pod" if rank is None else "results pod" if rank == RESULTS else f"learner {rank}"
    host = text(run.status, "results", "host") if rank == RESULTS else ""
    hint = f"; the final model is made by learner pod {host}, so see that learner's log" if host else ""
    return f"{run.name} has no {subject} in the cluster ({run.summary}){hint}"
