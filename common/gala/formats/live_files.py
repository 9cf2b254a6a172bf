"""The files that a learner serves while it trains, for `gala fetch` and `gala tensorboard`.

    GET /live                          {run, uid, rank, files: [{path, bytes, id}]}
    GET /live/<path>?offset=N&id=ID    the file from byte N; both parameters are optional

A `path` is relative to the learner's folder, or for frozen weights to the run's.
An `id` stays the same while its file only grows, and changes when the content is replaced. The answer is 404 for a path
that is not served, 400 for an invalid offset, 412 if `id` no longer matches, and 416 for an offset past the end.
"""

from __future__ import annotations

import re
from typing import Final

from gala import names
from gala.formats import frozen_files

ROUTE: Final = "/live"
FILES: Final = "files"
PATH: Final = "path"
BYTES: Final = "bytes"
ID: Final = "id"
OFFSET: Final = "offset"

MAX_BYTES: Final = 8 << 20
"""The longest answer for the metrics, which are cut at a line's end, and for an event file. A model comes whole."""
MAX_EVENT_FILES: Final = 1000
"""Only the newest event files are listed. A learner begins one at every start."""
BEST_FILES: Final = (f"{names.BEST_DIRECTORY}/{names.MODEL_RECORD_FILE}", f"{names.BEST_DIRECTORY}/{names.MODEL_FILE}")
REPLACED_FILES: Final = (names.CONVENTIONS_FILE, *BEST_FILES)
"""Files that are replaced whole and never grow. Only a run with a pretrained model has the first."""

_EVENT_FILE: Final = re.compile(rf"{names.TENSORBOARD_DIRECTORY}/events\.out\.tfevents\.[-.\w]{{1,200}}", re.ASCII)


def is_live_path(path: str) -> bool:
    """Return whether a learner may serve `path`. Such a path cannot leave the folder that it is joined to."""
    return path == names.METRICS_FILE or path in REPLACED_FILES or is_event_file(path) or frozen_files.is_frozen(path)


def is_event_file(path: str) -> bool:
    """Return whether `path` is that of a TensorBoard event file in a learner's folder."""
    return _EVENT_FILE.fullmatch(path) is not None
