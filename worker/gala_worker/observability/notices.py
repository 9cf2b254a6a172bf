"""Notices: facts about a run that its user should know and that do not stop it."""

from __future__ import annotations

import logging
import threading
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from gala.formats.notices import EVENT_KIND, GENERAL, MAX_MESSAGE_LENGTH, MAX_NOTICES, Notice, select_notices
from gala_worker.observability.metrics import MetricsWriter
from gala_worker.observability.telemetry import Telemetry

log = logging.getLogger(__name__)

SOURCES: Final = (
    "gala_worker.system.user_code.debugging",
    "gala_worker.algorithms.custom",
    "gala_worker.algorithms.optimizers",
    "gala_worker.checkpointing.state",
    "gala_worker.environments",
    "gala_worker.gossip.diagnostics",
    "gala_worker.model",
    "gala_worker.plan_file",
    "gala_worker.storage.start_state",
    "gala_worker.training.agent",
    "gala_worker.training.memory_check",
)
"""The loggers whose warnings are notices. `extra={"notice_kind": ...}` gives one its kind."""
MAX_TOPICS: Final = 256


class WarningCollector(logging.Handler):
    """Holds the warnings of `SOURCES`, which begin before there is a metrics writer, until they are published."""

    def __init__(self) -> None:
        super().__init__()
        self._pending: deque[Notice] = deque(maxlen=MAX_NOTICES)

    def emit(self, record: logging.LogRecord) -> None:
        if record.levelno == logging.WARNING:
            self._pending.append(Notice(getattr(record, "notice_kind", GENERAL), record.getMessage()))

    def publish(self, notices: Notices) -> None:
        """Pass the warnings since the last call to `notices`."""
        while self._pending:
            kind, text = self._pending.popleft()
            notices.add(text, kind=kind, is_logged=True)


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

    def add(self, text: str, topic: str = "", *, kind: str = GENERAL, is_logged: bool = False) -> None:
        """Publish `text`, unless this process has published it, or another notice on `topic` or of `kind`.

        Args:
            kind: see `Notice.kind`.
        """
        notice = Notice(kind, text[:MAX_MESSAGE_LENGTH])
        topic = topic or notice.key
        with self._lock:
            if not text or topic in self._topics or (len(self._topics) >= MAX_TOPICS and kind == GENERAL):
                return
            self._topics.add(topic)
            if not is_logged:
                log.warning("%s", text)
            self._metrics.event("notice", text=notice.message, **({} if kind == GENERAL else {EVENT_KIND: kind}))
            # The newest are kept, because a launcher has seen the others.
            self._telemetry.notices = tuple(reversed(select_notices((notice, *reversed(self._telemetry.notices)))))
