"""Keys of a worker's GET /status response that GALA's programs read.

Learners build the response in `gala_worker.observability.telemetry`, the results pod in `gala_worker.results.server`.
The operator's poller and the local launcher treat it as untrusted input. Any other keys are only for people to read.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Mapping
from typing import Any, Final, Literal, NamedTuple, get_args

from gala.support.safe_json import at, count, mapping, number, text

# Every worker.

RUN: Final = "run"
"""The run's name."""
UID: Final = "uid"
"""The run's uid, so that a client notices when an address belongs to another run."""
STATE: Final = "state"
"""A learner: starting, training, waiting, stopping or finished. The results pod: collecting, evaluating, storing,
ready or failed."""

# Learners. The numbers are present once training has begun.

RANK: Final = "rank"
EPOCH: Final = "epoch"
"""Epoch of the plan that the learner follows."""
STEPS: Final = "steps"
"""Steps of this learner."""
GLOBAL_STEPS: Final = "globalSteps"
"""Steps of all learners, as far as this one knows."""
TOTAL_STEPS: Final = "totalSteps"
"""Steps after which the run ends, according to the learner's plan."""
STEPS_PER_SECOND: Final = "stepsPerSecond"
"""Steps per second of this learner."""
MEAN_RETURN: Final = "meanReturn"
"""Mean return of its latest episodes; null until the first has ended."""
RECENT_RETURNS: Final = "recentReturns"
"""Its last `RECENT_EPISODES` episodes, oldest first, each as [global steps at its end, return]."""
RECENT_EPISODES: Final = 100
SUCCESS_RATE: Final = "successRate"
"""The share of its latest episodes that ended with a true `is_success`; absent if the environment reports none."""
INFO: Final = "info"
"""An object with the mean of each of `spec.environment.infoKeys` over its latest episodes; absent without any."""
NETWORK: Final = "network"
"""An object with the network's `name`, a one-line `description` and its number of `parameters`; null for a
custom trainer. The model card has it too."""
MAX_TEXT_LENGTH: Final = 600
STALENESS_UPDATES: Final = "stalenessUpdates"
"""Updates between the arrival of the last mixed message and its mixing. A3C and IMPALA: mean age, in updates."""
RELATIVE_DISAGREEMENT: Final = "relativeDisagreement"
"""||x - m|| / ||x||."""
IN_PEERS: Final = "inPeers"
"""List of the ranks that it receives from."""
OUT_PEERS: Final = "outPeers"
"""List of the ranks that it sends to, with the substitutes for those that are gone."""
ISOLATED_SECONDS: Final = "isolatedSeconds"
"""Seconds for which a gossip learner has received from nobody although the plan has other learners; 0 until that has
lasted longer than `gossip.peerTimeoutSeconds`."""
STALLED_SECONDS: Final = "stalledSeconds"
"""Seconds since a training learner's last step or update; 0 until that is unusually long, and 30 s at least."""
BEST: Final = "bestEvaluation"
"""The greedy evaluation with the highest mean return so far: an object with `MEAN_RETURN` and the `GLOBAL_STEPS` of the
evaluated parameters. Null before the first."""
RECENT_EVALUATIONS: Final = "recentEvaluations"
"""The last `MAX_EVALUATIONS` greedy evaluations of this process, oldest first, each as [global steps, mean return]."""
MAX_EVALUATIONS: Final = 100
FINISH_REQUEST: Final = "finishRequest"
"""An object with the id of the `callback` that has asked to end the run, and the `GLOBAL_STEPS` then; else null."""
COMPLAINT: Final = "complaint"
"""The message of the last of `COMPLAINTS`; empty if there is none."""
COMPLAINTS: Final = "complaints"
"""A list of the operations that fail at present; see `gala.formats.complaints`."""
INCARNATION: Final = "incarnation"
"""A number that tells this process from the rank's earlier ones."""
START: Final = "start"
"""The state that this process began with, as `Start.to_json` writes it; null until it has one."""
DEVICE: Final = "device"
"""The torch device that the learner computes on, such as "cpu" or "cuda:0"."""
GPU_PROBLEM: Final = "gpuProblem"
"""The reason why a requested GPU is unused, as a sentence; empty if it is used or none was requested."""
TIME_SHARES: Final = "timeShares"
"""An object with the fields of `TimeShares`; null until they have been measured."""
GPU_UTILIZATION: Final = "gpuUtilization"
"""The share of recent time, 0 to 1, in which its GPU ran a kernel of any process. Null without a GPU or NVML."""
STORAGE: Final = "storage"
"""The state of its uploads, as `StorageStatus.to_json` writes it; absent without `spec.storage`."""
RESULTS: Final = "results"
"""Present once the learner has finished: an object with the results pod's keys (below), for the final model that the
learner makes on POST /finalize. Null if it cannot make one."""
IDLE: Final = "idle"
"""The `STATE` in `RESULTS` before POST /finalize."""

# The results pod.

MESSAGE: Final = "message"
"""Its progress, or the reason why there is no result, as a sentence."""
CARD: Final = "card"
"""The final model's card, an object, once the state is ready; else null."""
SHA256: Final = "sha256"
"""Hexadecimal SHA-256 of the final model's file, once the state is ready; else null."""
URI: Final = "uri"
"""The final model's file in the run's storage, once the state is ready; null or absent without `spec.storage`."""
STORING: Final = "storing"
"""Its `STATE` from the end of the evaluation until the results are in the run's storage."""

# The model card.

EVALUATION_ERROR: Final = "evaluationError"
"""The reason why the final model has no greedy score; absent if it has one."""


class Score(NamedTuple):
    """The result of an evaluation."""

    mean_return: float
    """Mean return of the greedy policy."""
    global_steps: int
    """Steps of all learners at the time of the evaluated parameters."""


def best_score(answer: Mapping[str, Any]) -> Score | None:
    """Return the `BEST` evaluation in a learner's /status response, or None if it is missing or malformed."""
    best = mapping(answer, BEST)
    mean_return, steps = number(best, MEAN_RETURN), count(best, GLOBAL_STEPS)
    return None if mean_return is None or steps is None else Score(mean_return, steps)


Origin = Literal["checkpoint", "storage", "peer", "none"]
"""The source of a starting learner's state. With `none` it begins with seeded or pretrained parameters."""


class Start(NamedTuple):
    """The state that a learner's process began with."""

    origin: Origin
    global_steps: int

    def to_json(self) -> dict[str, Any]:
        """Return the value of `START`."""
        return {"origin": self.origin, GLOBAL_STEPS: self.global_steps}


def start(answer: Mapping[str, Any]) -> Start | None:
    """Return the `START` of a /status response, or None if it is missing or malformed."""
    origin, steps = at(answer, START, "origin"), count(answer, START, GLOBAL_STEPS)
    return Start(origin, steps) if origin in get_args(Origin) and steps is not None else None


class FinishRequest(NamedTuple):
    """A callback's request to end the run."""

    callback: str
    global_steps: int

    def to_json(self) -> dict[str, Any]:
        """Return the value of `FINISH_REQUEST`."""
        return {"callback": self.callback, GLOBAL_STEPS: self.global_steps}


class EndSignals(NamedTuple):
    """All in a learner's /status response that can end the run early."""

    best: Score | None = None
    recent: tuple[Score, ...] = ()
    request: FinishRequest | None = None


def end_signals(answer: Mapping[str, Any]) -> EndSignals:
    """Return the `BEST`, `RECENT_EVALUATIONS` and `FINISH_REQUEST` of a response, without what is malformed."""
    found = at(answer, RECENT_EVALUATIONS)
    pairs = _parse_pairs(found[-MAX_EVALUATIONS:] if isinstance(found, list) else [])
    callback, steps = text(answer, FINISH_REQUEST, "callback"), count(answer, FINISH_REQUEST, GLOBAL_STEPS)
    request = FinishRequest(callback[:MAX_TEXT_LENGTH], steps) if callback and steps else None
    return EndSignals(best_score(answer), tuple(Score(value, steps) for steps, value in pairs), request)


class TimeShares(NamedTuple):
    """The shares of a learner's wall time, each 0 to 1. What is missing from 1 went to other work, such as saving."""

    simulators: float
    acting: float
    learning: float
    gossip: float
    """All exchange with other ranks, including waits for them."""

    def to_json(self) -> dict[str, float]:
        """Return the value of `TIME_SHARES`."""
        return {name: round(share, 3) for name, share in self._asdict().items()}


def time_shares(answer: Mapping[str, Any]) -> TimeShares | None:
    """Return the `TIME_SHARES` of a /status response, a `train` record or an entry of `status.learnerStatuses`.

    Returns None if they are missing or malformed.
    """
    shares = [share for name in TimeShares._fields if (share := _fraction(answer, TIME_SHARES, name)) is not None]
    return TimeShares(*shares) if len(shares) == len(TimeShares._fields) else None


def gpu_utilization(answer: Mapping[str, Any]) -> float | None:
    """Return the `GPU_UTILIZATION` of the same documents, or None if it is missing or malformed."""
    return _fraction(answer, GPU_UTILIZATION)


def _fraction(answer: Mapping[str, Any], *path: str) -> float | None:
    found = number(answer, *path)
    return found if found is not None and 0 <= found <= 1 else None


class StorageStatus(NamedTuple):
    """The state of a worker's uploads to the run's storage."""

    healthy: bool
    message: str = ""
    """The reason why uploads fail, without credentials; empty while they are healthy."""
    pending_bytes: int = 0
    """Bytes that wait to be uploaded."""

    def to_json(self) -> dict[str, Any]:
        """Return the value of `STORAGE`."""
        return {"healthy": self.healthy, "message": self.message, "pendingBytes": self.pending_bytes}


def storage(answer: Mapping[str, Any]) -> StorageStatus | None:
    """Return the `STORAGE` of a /status response, or None if it is missing or malformed."""
    healthy = at(answer, STORAGE, "healthy")
    if not isinstance(healthy, bool):
        return None
    message = text(answer, STORAGE, "message")[:MAX_TEXT_LENGTH]
    return StorageStatus(healthy, message, count(answer, STORAGE, "pendingBytes") or 0)


def network(answer: Mapping[str, Any]) -> str:
    """Describe the `NETWORK` of a /status response or a model card in one line; empty if it has none."""
    description, parameters = text(answer, NETWORK, "description"), count(answer, NETWORK, "parameters")
    if not description or parameters is None:
        return ""
    size = f"{parameters:,} parameters"
    return description[:MAX_TEXT_LENGTH] + ("" if size in description else f", {size}")


RecentReturns = tuple[tuple[int, float], ...]
"""One learner's latest episodes, oldest first: the global steps at the episode's end, and its return."""


def recent_returns(answer: Mapping[str, Any]) -> RecentReturns:
    """Return the `RECENT_RETURNS` in a learner's /status response, without malformed entries.

    An older worker lacks the key. Its `MEAN_RETURN` then counts as one episode.
    """
    found = at(answer, RECENT_RETURNS)
    if not isinstance(found, list):
        found = [[count(answer, GLOBAL_STEPS) or 0, at(answer, MEAN_RETURN)]]
    return _parse_pairs(found[-RECENT_EPISODES:])


def _parse_pairs(found: list[Any]) -> tuple[tuple[int, float], ...]:
    """Return the entries that are [steps, number]."""
    pairs = ((count(pair[0]), number(pair[1])) for pair in found if isinstance(pair, list) and len(pair) == 2)
    return tuple((steps, value) for steps, value in pairs if steps is not None and value is not None)


def run_mean_return(learners: Iterable[RecentReturns]) -> float | None:
    """Return the mean return of the run's last `RECENT_EPISODES` episodes; None if no episode has ended.

    `learners` holds `recent_returns` of each learner's latest response. The responses may differ in age, and learners
    may be missing: episodes are ordered by global steps, so those of an old response drop out.
    """
    # Among episodes that ended at equal global steps, prefer each learner's later ones, and never the better ones.
    episodes = ((steps, i - len(each), value) for each in learners for i, (steps, value) in enumerate(each))
    latest = heapq.nlargest(RECENT_EPISODES, episodes, key=lambda episode: episode[:2])
    return number(sum(value for _, _, value in latest) / len(latest)) if latest else None
