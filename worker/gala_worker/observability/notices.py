"""Notices: facts about a run that its user should know and that do not stop it."""

from __future__ import annotations

import logging
import threading
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from gala.formats import worker_status
from gala_worker.observability.metrics import MetricsWriter
from gala_worker.observability.telemetry import Telemetry

log = logging.getLogger(__name__)

SOURCES: Final = ("gala_worker.environments", "gala_worker.model")
"""The loggers whose warnings are notices."""
MAX_TOPICS: Final = 256


class WarningCollector(logging.Handler):
    """Holds the warnings of `SOURCES`, which begin before there is a metrics writer, until they are published."""

    def __init__(self) -> None:
        super().__init__()
        self._texts: deque[str] = deque(maxlen=worker_status.MAX_NOTICES)

    def emit(self, record: logging.LogRecord) -> None:
        if record.levelno == logging.WARNING:
            self._texts.append(record.getMessage())

    def publish(self, notices: Notices) -> None:
        """Pass the warnings since the last call to `notices`."""
        while self._texts:
            notices.add(self._texts.popleft(), is_logged=True)


@contextmanager
def collect_warnings() -> Iterator[WarningCollector]:
    """Collect the warnings of `SOURCES` inside the context."""
    collector = WarningCollector()
    for name in SOURCES:
        logging.getLogger(name).addHandler(collector)
    try:
        yield collector
    finally:
        for name in SOURCES:
            logging.getLogger(name).removeHandler(collector)


class Notices:
    """Sends notices to the log, to metrics.jsonl and to /status, where the launcher reads them. Thread-safe."""

    def __init__(self, metrics: MetricsWriter, telemetry: Telemetry) -> None:
        self._metrics = metrics
        self._telemetry = telemetry
        self._topics: set[str] = set()
        self._lock = threading.Lock()

    def add(self, text: str, topic: str = "", *, is_logged: bool = False) -> None:
        """Publish `text`, unless it or another notice on `topic` has been published by this process."""
        with self._lock:
            if not text or (topic or text) in self._topics or len(self._topics) >= MAX_TOPICS:
                return
            self._topics.add(topic or text)
            if not is_logged:
                log.warning("%s", text)
            text = text[: worker_status.MAX_NOTICE_LENGTH]
            self._metrics.event("notice", text=text)
            self._telemetry.notices = (*self._telemetry.notices, text)[-worker_status.MAX_NOTICES :]
