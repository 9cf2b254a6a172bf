"""The outcomes of evaluation episodes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Final, Literal, NamedTuple

from gala.errors import GalaError, RunError, describe_exception
from gala_worker.environments import Episode
from gala_worker.environments.creation.control.recorder import Trace

Who = Literal["model", "controller"]
MODEL: Final = "model"
CONTROLLER: Final = "controller"
MAX_ERROR_LENGTH = 400
MAX_LISTED_TASKS = 16


class EpisodeId(NamedTuple):
    """The identity of an episode across evaluations, whichever slot has played it and in whichever order."""

    task: int | None = None
    seed: int = 0
    """That of the simulator's last seeded reset."""
    number: int = 0
    """The number of episodes that the simulator has ended since."""


class PlayedEpisode(NamedTuple):
    """An evaluation episode that has a score."""

    episode: Episode
    is_cut: bool = False
    """Whether the evaluation's step limit ended it."""
    is_stuck: bool = False
    """Whether it was ended because it was stuck in a loop; see `loops`."""
    job: int = 0
    """The index of its job in the `scheduler`, or of the simulator that played it."""
    id: EpisodeId = EpisodeId()
    start: int | None = None
    """A checksum of its first observation, if that is known."""
    player: Who = MODEL
    trace: Trace | None = None


class FailedEpisode(NamedTuple):
    """An evaluation episode in which the environment raised an error or killed its process."""

    seed: int
    error: str
    has_stepped: bool = True
    """False if the simulator could not be made or reset."""
    job: int = 0
    earned: float | None = None
    """Its return so far, or 0 if that is unknown. None unless it has failed in a step, and is not played again."""
    is_scored: bool = False
    """Whether it is also a `PlayedEpisode`, which ends with `spec.supervision.failurePenalty`."""
    steps: int | None = None
    """Its steps before the one that failed, if they are known."""
    id: EpisodeId | None = None
    player: Who = MODEL
    is_fatal: bool = False
    """Whether it has hung, or has cost a process or a scene. A controller then plays no more."""


class Attempt(NamedTuple):
    """The announcement of episodes that follow one seeded reset, in case they kill their process."""

    seed: int
    job: int
    task: int | None = None
    player: Who = MODEL


Outcome = PlayedEpisode | FailedEpisode


class EvaluationFailed(RunError):
    """An evaluation has no score."""

    def __init__(self, message: str, has_stepped: bool = True) -> None:
        super().__init__(message)
        self.has_stepped = has_stepped
        """False if no simulator could be started."""


def describe_error(error: BaseException) -> str:
    """Return the error as one line of bounded length."""
    text = str(error) if isinstance(error, GalaError) else describe_exception(error)
    return " ".join(text.split())[:MAX_ERROR_LENGTH]


def require_score(outcomes: Sequence[Outcome]) -> None:
    """Raise `EvaluationFailed` if all of the episodes have failed."""
    failures = [outcome for outcome in outcomes if isinstance(outcome, FailedEpisode)]
    if len(failures) == len(outcomes):
        raise EvaluationFailed(
            f"all {len(failures)} evaluation episodes failed, the last with {failures[-1].error}",
            any(failure.has_stepped for failure in failures),
        )


def require_tasks(errors: Mapping[int, str]) -> None:
    """Raise `EvaluationFailed` if there are tasks that have not played all their episodes, each with its last error."""
    if tasks := list(map(str, errors)):
        more = f" and {len(tasks) - MAX_LISTED_TASKS:,} more" if len(tasks) > MAX_LISTED_TASKS else ""
        raise EvaluationFailed(
            f"episodes are missing for dense_simulator_index {', '.join(tasks[:MAX_LISTED_TASKS])}{more}; check "
            "these simulators, or raise spec.supervision.startTimeoutSeconds for a late server; the error was: "
            f"{next(filter(None, errors.values()), 'a timeout')}"
        )


def select_counted(outcomes: Sequence[Outcome]) -> list[Outcome]:
    """Return the episodes that ended or crashed. A task's crash displaces its last one, so all tasks weigh the same."""
    places = Counter(each.id.task for each in outcomes if isinstance(each, PlayedEpisode))
    counted = []
    for each in outcomes:
        if isinstance(each, PlayedEpisode) or (each.earned is not None and not each.is_scored):
            task = each.id.task if each.id else None
            places[task] -= 1
            if task is None or places[task] >= 0:
                counted.append(each)
    return counted
