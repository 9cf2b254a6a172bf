"""What the checkpoint manager needs until it calls `notify`."""

from __future__ import annotations

from gala.formats.notices import GENERAL, Kind
from gala_worker.system.notices import notify


class Notices:
    """Calls `notify`."""

    def __init__(self, *unused: object) -> None:
        pass

    def add(self, text: str, topic: str = "", *, kind: str = GENERAL) -> None:
        """Call `notify`."""
        notify(text, Kind(kind), topic=topic)
