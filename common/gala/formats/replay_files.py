"""The paths of a replay buffer's parts, `learner-N/replay/FIRST-COUNT-RANDOM.safetensors`, and who uses them.

A part has COUNT steps, and FIRST, about the run's steps before them, sorts it among the others. No two processes use
the same name, and a part never changes, so whoever has its name has its content.
`gala_worker.algorithms.replay.storage.parts` describes that.
"""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Collection, Iterable
from typing import Final

from gala import names

REFILL_STEPS: Final = 5000
"""The most steps that a learner borrows or collects before it trains parameters that others' steps have trained. With
fewer, its critics forget what its buffer lacks (Zhou et al. 2024, arXiv 2412.07762)."""
_PATH: Final = re.compile(rf"(learner-\d+/)?{names.REPLAY_DIRECTORY}/\d{{12,}}-(\d+)-\w+\.safetensors", re.ASCII)


def is_part(path: str) -> bool:
    """Return whether a path, relative to a run's or a learner's folder, is that of a part."""
    return _PATH.fullmatch(path) is not None


def get_rank(path: str) -> int:
    """Return the rank that has written a part, from its path in the run's folder."""
    return int(path.partition("/")[0].removeprefix("learner-"))


def count_steps(path: str) -> int:
    """Return a part's COUNT."""
    return int(path.rsplit("-", 2)[1])


def find_heir(rank: int, learners: int, given_up: Collection[int] = ()) -> int:
    """Return the learner that learns from a rank's steps: itself, or `rank % learners` if it has left the run.

    Learners that are given up have left too, so with three learners and 0 given up, learner 1 takes ranks 0 and 4.
    Of several hosts only the leader has the folders of those that have left, so its learners share them.
    """
    here = [int(each) for each in os.environ.get(names.ENV_HOST_RANKS, "").split(",") if each]
    heirs = [each for each in here or range(learners) if each < learners and each not in given_up]
    if rank < learners and rank not in given_up:
        return rank
    return heirs[rank % len(heirs)] if heirs and (0 in here or not here) else 0


def sort_parts(paths: Iterable[str]) -> list[str]:
    """Return the parts among the paths in a run's folder, the newest first."""
    return sorted(filter(is_part, paths), key=lambda path: path.rpartition("/")[2], reverse=True)


def select_newest(paths: Iterable[str], steps: float) -> list[str]:
    """Return the fewest of `sort_parts` that have that many steps, or all."""
    selected = []
    for path in sort_parts(paths):
        if steps > 0:
            selected.append(path)
        steps -= count_steps(path)
    return selected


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
