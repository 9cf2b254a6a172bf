"""What the simulators' pool and the checkpoint manager need until they call `notify`."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager

from gala.formats.notices import GENERAL, MAX_MESSAGE_LENGTH, Kind, Notice
from gala_worker.system.notices import notify, publish


class _Publisher(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        if record.levelno == logging.WARNING:
            publish(Notice(getattr(record, "notice_kind", GENERAL), record.getMessage()[:MAX_MESSAGE_LENGTH]))


@contextmanager
def collect_warnings() -> Iterator[None]:
    """Publish the warnings of the environments inside the context."""
    logger, handler = logging.getLogger("gala_worker.environments"), _Publisher()
    logger.addHandler(handler)
    try:
        yield
    finally:
        logger.removeHandler(handler)


class Notices:
    """Calls `notify`."""

    def __init__(self, *unused: object) -> None:
        pass

    def add(self, text: str, topic: str = "", *, kind: str = GENERAL) -> None:
        """Call `notify`."""
        notify(text, Kind(kind), topic=topic)
