"""Lines that are shown once per run: its network, its mode and its notices. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

from gala.formats import worker_status
from gala.formats.notices import read_notices
from gala.support.safe_json import text

NETWORK_PREFIX: Final = "network: "
MODE_PREFIX: Final = "mode: "
NOTICE_PREFIX: Final = "notice: "


def list_remarks(document: Mapping[str, Any], messages: dict[str, str] | None = None) -> list[str]:
    """Return the lines for a worker's status, a GalaRun's status or a model card.

    Args:
        messages: the first message by `Notice.key`, which is updated. Learners' notices of one kind then give one line.
    """
    first = {} if messages is None else messages
    notices = (format_notice(first.setdefault(notice.key, notice.message)) for notice in read_notices(document))
    mode = text(document, worker_status.MODE, "description")
    return [*describe_setup(worker_status.network(document), mode), *notices]


def describe_setup(network: str, mode: str) -> list[str]:
    """Return a line for each of the two that is known."""
    return [
        prefix + " ".join(words.split()) for prefix, words in ((NETWORK_PREFIX, network), (MODE_PREFIX, mode)) if words
    ]


def format_notice(notice: str) -> str:
    """Return a notice as one line."""
    return NOTICE_PREFIX + " ".join(notice.split())


def take_new(remarks: Iterable[str], shown: set[str]) -> list[str]:
    """Return the distinct remarks that are not in `shown`, in order, and add them to it."""
    new = [remark for remark in dict.fromkeys(remarks) if remark not in shown]
    shown.update(new)
    return new
