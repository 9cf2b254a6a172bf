"""The metrics writer: metrics.jsonl for the report, event files for TensorBoard, and /metrics for Prometheus.

    train(...)  event(...)  evaluation(...)  ->  queue  ->  writer thread  ->  metrics.jsonl, tensorboard/
                                             ->  latest values in memory  ->  latest.exposition()

Any thread may call the three logging methods, which neither block nor raise. A full disk loses records and is logged
once; writing resumes when space is free. If the writer thread falls behind, records are dropped and counted.

docs/reference/metrics.md describes every key.
"""

from __future__ import annotations

import contextlib
import json
import logging
import math
import os
import queue
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import numpy as np
import torch

from gala import names
from gala.formats import metric_records
from gala.formats.complaints import CONTINUES
from gala.formats.notices import EVENT_KIND, Kind, Notice
from gala.support import safe_json
from gala_worker.observability.prometheus import LatestValues
from gala_worker.observability.tensorboard import EventFile

log = logging.getLogger(__name__)

MAX_QUEUED: Final = 4096
"""The queue's capacity: hours of a stalled disk at one record every five seconds."""
RESTART_EVENT: Final = "simulator-restart"
CORRECTION_EVENT: Final = "correction"


class MetricsWriter:
    """Writes one learner's records to all three destinations."""

    def __init__(
        self,
        directory: Path,
        *,
        run: str,
        rank: int,
        incarnation: int,
        wall_seconds: Callable[[], float],
        clock: Callable[[], float] = time.time,
        complain: Callable[[str], None] = lambda message: None,
    ) -> None:
        """Start the writer thread, which appends to existing files.

        Args:
            directory: the learner's folder; created when the first record is written.
            run: the run's name. It and `rank` label every Prometheus sample.
            wall_seconds: returns the training time, which is added to every record that has none.
            clock: returns the Unix time, which is added likewise.
            complain: called on the writer thread after each record, with the reason why it is lost or "".
        """
        self._stamp = {"rank": rank, "incarnation": incarnation}
        self._wall_seconds = wall_seconds
        self._clock = clock
        self._complain = complain
        self.latest = LatestValues(run=run, rank=rank)
        self._sinks = [
            _GuardedSink(names.METRICS_FILE, lambda: JsonLines(directory / names.METRICS_FILE)),
            _GuardedSink("event file", lambda: EventFile(directory / names.TENSORBOARD_DIRECTORY)),
        ]
        self._queue: queue.Queue[dict[str, Any] | None] = queue.Queue(MAX_QUEUED)
        self._closed = False
        self._abandoned = False
        self._writing = threading.Lock()
        self._thread = threading.Thread(target=self._drain, name="metrics", daemon=True)
        self._thread.start()

    def train(self, record: Mapping[str, Any]) -> None:
        """Log a `train` record: steps, losses and gossip statistics. Do not modify `record` afterwards."""
        self._put("train", record)

    def evaluation(self, scores: dict[str, Any], *, global_steps: int) -> None:
        """Log an `evaluation` record for the parameters that this learner had at `global_steps`."""
        self._put("evaluation", {"globalSteps": global_steps, **scores})

    def event(self, event: str, **details: Any) -> None:
        """Log an `event` record, such as started, resumed, ring, peer-gone, checkpoint or finished."""
        self._put("event", {"event": event, **details})

    def notice(self, notice: Notice) -> None:
        """Log a `notice` event."""
        self.event("notice", text=notice.message, **({} if notice.kind == Kind.GENERAL else {EVENT_KIND: notice.kind}))

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Keep metrics.jsonl closed inside the context, so that it can be replaced. Records queue up meanwhile."""
        with self._writing:
            self._sinks[0].close()
            yield

    def close(self, timeout_seconds: float = 5.0) -> None:
        """Flush the queue, waiting for the disk up to the timeout. Later records are ignored."""
        if self._closed:
            return
        self._closed = True
        try:
            self._queue.put(None, timeout=timeout_seconds)
        except queue.Full:
            self._abandoned = True  # the disk is stalled; the thread exits if its write ever returns
            return
        self._thread.join(timeout_seconds)

    def _put(self, kind: str, record: Mapping[str, Any]) -> None:
        if self._closed:
            return
        stamped = {
            "kind": kind,
            "time": self._clock(),
            "wallSeconds": self._wall_seconds(),
            **self._stamp,
            **record,
            "format": metric_records.FORMAT,
        }
        self.latest.update(stamped)
        try:
            self._queue.put_nowait(stamped)
        except queue.Full:
            if self.latest.num_dropped == 0:
                log.warning("metrics are being dropped: the disk is too slow")
            self.latest.num_dropped += 1

    def _drain(self) -> None:
        while (record := self._queue.get()) is not None:
            plain = to_json(record)
            with self._writing:
                for sink in self._sinks:
                    sink.write(plain)
            self._complain(next((sink.error for sink in self._sinks if sink.error), ""))
            if self._abandoned:
                break
        with self._writing:
            for sink in self._sinks:
                sink.close()


class JsonLines:
    """A file with one JSON object a line. Opening it removes an unfinished last line, as a kill may leave."""

    def __init__(self, path: Path) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        self._file = path.open("ab+", buffering=0)
        self._file.truncate(metric_records.find_end_of_lines(self._file, self._file.seek(0, os.SEEK_END)))

    def write(self, record: Mapping[str, Any]) -> None:
        """Append one line.

        Raises:
            OSError: the write failed or was incomplete.
        """
        line = json.dumps(record, allow_nan=False).encode() + b"\n"
        if self._file.write(line) != len(line):
            raise OSError("incomplete write")

    def close(self) -> None:
        self._file.close()


class _GuardedSink:
    """A sink that is opened lazily and reopened after a failure. Consecutive failures are logged once."""

    def __init__(self, name: str, make: Callable[[], JsonLines | EventFile]) -> None:
        self._name = name
        self._make = make
        self._sink: JsonLines | EventFile | None = None
        self.error = ""
        """The first of the consecutive failures; empty after a success."""

    def write(self, record: Mapping[str, Any]) -> None:
        try:
            if self._sink is None:
                self._sink = self._make()
            self._sink.write(record)
        except Exception as error:  # no error may end the thread, which the other sinks share
            if not self.error:
                self.error = f"cannot write the {self._name} ({error})"
                log.warning("%s%s", self.error, CONTINUES)
            self.close()
            return
        if self.error:
            log.info("writing the %s again", self._name)
            self.error = ""

    def close(self) -> None:
        sink, self._sink = self._sink, None
        if sink is not None:
            try:
                sink.close()
            except OSError as error:
                log.debug("closing the %s: %s", self._name, error)


def read_records(path: Path, kind: str) -> Iterator[dict[str, Any]]:
    """Yield the records of one kind in a metrics.jsonl; none if the file is unreadable."""
    word = json.dumps(kind).encode()
    with contextlib.suppress(OSError), path.open("rb") as file:
        records = (safe_json.json_object(line) or {} for line in file if word in line)
        yield from (record for record in records if record.get("kind") == kind)


def to_json(value: Any) -> Any:
    """Convert `value` to plain JSON types. NaN and infinity become None."""
    if isinstance(value, torch.Tensor | np.ndarray):
        value = value.tolist()
    elif isinstance(value, np.generic):
        value = value.item()
    if isinstance(value, float):
        return value if math.isfinite(value) else None
    if value is None or isinstance(value, bool | int | str):
        return value
    if isinstance(value, Mapping):
        return {str(key): to_json(item) for key, item in value.items()}
    if isinstance(value, Sequence | set | frozenset):
        return [to_json(item) for item in value]
    return str(value)
