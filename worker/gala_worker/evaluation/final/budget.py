"""The number of the final evaluation's episodes, if the spec has none.

It follows from the time of a trial on other episodes, whose results nobody reads.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from gala.formats.worker_status import TIME_SHARES
from gala.spec.evaluation import DEFAULT_EPISODES, FINAL_EPISODES, FINAL_SECONDS, FINAL_SHARE
from gala.support.safe_json import count, number
from gala_worker.evaluation.episodes import EvaluationInterrupted
from gala_worker.evaluation.results.outcomes import EvaluationFailed
from gala_worker.evaluation.results.result import Results

MIN_SECONDS: Final = 1.0
"""A shorter time is not worth a trial."""


def find_seconds(records: Sequence[Mapping[str, Any]], players: int) -> float:
    """Return the time for the episodes, given the learners' last train records; 0 if they show that it is too short."""
    seconds = min(FINAL_SECONDS, FINAL_SHARE * max((number(each, "wallSeconds") or 0 for each in records), default=0))
    simulating = sum((number(it, "wallSeconds") or 0) * (number(it, TIME_SHARES, "simulators") or 0) for it in records)
    episodes = sum(count(each, "episodes") or 0 for each in records)
    return seconds if seconds >= MIN_SECONDS and FINAL_EPISODES[0] * players * simulating < seconds * episodes else 0.0


def choose_episodes(seconds: float, try_out: Callable[[threading.Event], Results]) -> int:
    """Return the episodes that fit `seconds`. `try_out` plays `DEFAULT_EPISODES`, unless its event is set first."""
    stop, began = threading.Event(), time.monotonic()
    timer = threading.Timer(seconds * DEFAULT_EPISODES / FINAL_EPISODES[0], stop.set)
    timer.start()
    try:
        if any(each.failures or each.cut_episodes for each in try_out(stop).values()):
            return DEFAULT_EPISODES
    except EvaluationFailed, EvaluationInterrupted:
        return DEFAULT_EPISODES
    finally:
        timer.cancel()
        timer.join()  # the next process is a fork
    fitting = DEFAULT_EPISODES * seconds / (time.monotonic() - began)
    return max((each for each in FINAL_EPISODES if each <= fitting), default=DEFAULT_EPISODES)
