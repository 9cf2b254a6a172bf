"""Lines that are shown once per run: its network and its notices. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

from gala.formats import worker_status

NETWORK_PREFIX: Final = "network: "
NOTICE_PREFIX: Final = "notice: "


def list_remarks(document: Mapping[str, Any]) -> list[str]:
    """Return the lines for a worker's status, a GalaRun's status or a model card."""
    network = " ".join(worker_status.network(document).split())
    return [*([NETWORK_PREFIX + network] if network else []), *map(format_notice, worker_status.notices(document))]


def format_notice(notice: str) -> str:
    """Return a notice as one line."""
    return NOTICE_PREFIX + " ".join(notice.split())


def take_new(remarks: Iterable[str], shown: set[str]) -> list[str]:
    """Return the distinct remarks that are not in `shown`, in order, and add them to it."""
    new = [remark for remark in dict.fromkeys(remarks) if remark not in shown]
    shown.update(new)
    return new
