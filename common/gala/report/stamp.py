"""The mark in a report by which the dashboard knows whether the run has changed since."""

from __future__ import annotations

import contextlib
import zlib

from gala import names
from gala.report.facts import get_final_card
from gala.report.read import Run

_START = '<meta name="gala-run"'


def render_stamp(run: Run) -> str:
    """Render an element for the page's head. Training, an extension and a new final model each change it."""
    checksum = zlib.crc32(ascii((run.trained_until, run.total_steps, run.card.get("finishedAt"))).encode())
    return f'{_START} content="{checksum}">'


def is_report_old(run: Run) -> bool:
    """Return whether the run's report.html shows an earlier state. Up to 0.8.0, a report has no stamp."""
    with contextlib.suppress(OSError), (run.directory / names.REPORT_FILE).open("rb") as file:
        head = file.read(1024).decode(errors="replace")
        return render_stamp(run) not in head if _START in head else bool(run.card) and not get_final_card(run)
    return False
