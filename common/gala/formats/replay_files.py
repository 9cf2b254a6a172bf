"""The paths of a replay buffer's parts, `learner-N/replay/FIRST-COUNT-RANDOM.safetensors`. No I/O.

A part has COUNT steps, and FIRST sorts it among the others. No two processes use the same name, and a part never
changes, so whoever has its name has its content. `gala_worker.algorithms.replay.store` describes that.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable
from typing import Final

from gala import names

_PATH: Final = re.compile(rf"(learner-\d+/)?{names.REPLAY_DIRECTORY}/\d{{12,}}-(\d+)-\w+\.safetensors", re.ASCII)


def is_part(path: str) -> bool:
    """Return whether a path, relative to a run's or a learner's folder, is that of a part."""
    return _PATH.fullmatch(path) is not None


def list_replaced(paths: Iterable[str], buffer_steps: float) -> list[str]:
    """Return the parts among `paths` whose learner has newer ones with `buffer_steps` steps in all.

    A copy of a folder drops only these, so that it keeps what a cleaner of old files has removed from the original.
    """
    replaced, newer = [], Counter[str | None]()
    for found in filter(None, map(_PATH.fullmatch, sorted(paths, reverse=True))):
        if newer[found[1]] >= buffer_steps:
            replaced.append(found[0])
        newer[found[1]] += int(found[2])
    return replaced
