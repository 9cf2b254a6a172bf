"""A worker's GET /status response: its keys, and `WorkerStatus`, the one reader of a learner's.

Learners build the response in `gala_worker.observability.telemetry`, the results pod in `gala_worker.results.server`.
It is untrusted input to the operator, the launcher and the dashboard. docs/reference/metrics.md describes every key.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final, Literal, NamedTuple, Self, get_args

from gala import names
from gala.formats.complaints import COMPLAINT as COMPLAINT
from gala.formats.complaints import read_complaints
from gala.formats.notices import Notice, read_notices
from gala.support.safe_json import at, count, mapping, number, text

# The keys of a learner that code outside its telemetry names. `WorkerStatus` says what they mean.
RUN: Final = "run"
UID: Final = "uid"
STATE: Final = "state"
RANK: Final = "rank"
EPOCH: Final = "epoch"
STEPS: Final = "steps"
GLOBAL_STEPS: Final = "globalSteps"
TOTAL_STEPS: Final = "totalSteps"
STEPS_PER_SECOND: Final = "stepsPerSecond"
MEAN_RETURN: Final = "meanReturn"
SUCCESS_RATE: Final = "successRate"
INFO: Final = "info"
NETWORK: Final = "network"
MODE: Final = "mode"
PENDING_STEPS: Final = "pendingSteps"
DISCARDED_STEPS: Final = "discardedSteps"
LOST_STEPS: Final = "lostSteps"
REPEATED_STEPS: Final = "repeatedSteps"
SIMULATOR_RESTARTS: Final = "simulatorRestarts"
LAST_SIMULATOR_FAILURE: Final = "lastSimulatorFailure"
STALENESS_UPDATES: Final = "stalenessUpdates"
RELATIVE_DISAGREEMENT: Final = "relativeDisagreement"
IN_PEERS: Final = "inPeers"
STALLED_SECONDS: Final = "stalledSeconds"
BEST: Final = "bestEvaluation"
DEVICE: Final = "device"
GPU_PROBLEM: Final = "gpuProblem"
TIME_SHARES: Final = "timeShares"
GPU_UTILIZATION: Final = "gpuUtilization"
STORAGE: Final = "storage"
RESULTS: Final = "results"
"""Present once the learner has finished: an object with the results pod's keys (below), for the final model that the
learner makes on POST /finalize. Null if it cannot make one."""
IDLE: Final = "idle"
"""The `STATE` in `RESULTS` before POST /finalize."""

# The results pod. Its `STATE` is collecting, evaluating, storing, ready or failed.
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
EVALUATION_ERROR: Final = "evaluationError"
"""In the model card: the reason why the final model has no greedy score; absent if it has one."""

RECENT_EPISODES: Final = 100
RECENT_SHARE: Final = 0.2
"""The last part of a run's steps so far from which the return that it shows takes its episodes."""
LATEST_RETURN: Final = "latestReturn"
"""The key of a `train` record for that return."""
MAX_EVALUATIONS: Final = 100
MAX_TEXT_LENGTH: Final = 600
MAX_DEVICE: Final = 64
MAX_CAUSE: Final = 300
"""Maximum length of a learner's `gpuProblem`: a status with 1,024 learners must fit into one object."""

Origin = Literal["checkpoint", "storage", "peer", "none"]
"""The source of a starting learner's state. With `none` it begins with seeded or pretrained parameters."""
RecentReturns = tuple[tuple[int, float], ...]
"""One learner's latest episodes, oldest first: the global steps at the episode's end, and its return."""


class Score(NamedTuple):
    """The result of an evaluation."""

    mean_return: float
    """Mean return of the greedy policy."""
    global_steps: int
    """Steps of all learners at the time of the evaluated parameters."""


class Start(NamedTuple):
    """The state that a learner's process began with."""

    origin: Origin
    global_steps: int

    def to_json(self) -> dict[str, Any]:
        """Return the value of `start`."""
        return {"origin": self.origin, GLOBAL_STEPS: self.global_steps}


class FinishRequest(NamedTuple):
    """A callback's request to end the run."""

    callback: str
    global_steps: int

    def to_json(self) -> dict[str, Any]:
        """Return the value of `finishRequest`."""
        return {"callback": self.callback, GLOBAL_STEPS: self.global_steps}


class EndSignals(NamedTuple):
    """All in a learner's /status response that can end the run early."""

    best: Score | None = None
    recent: tuple[Score, ...] = ()
    request: FinishRequest | None = None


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

    @classmethod
    def read(cls, value: object) -> TimeShares | None:
        """Parse the value of `TIME_SHARES`; None if it is missing or malformed."""
        shares = [share for name in cls._fields if (share := read_fraction(value, name)) is not None]
        return cls(*shares) if len(shares) == len(cls._fields) else None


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


@dataclass(frozen=True, kw_only=True, slots=True)
class WorkerStatus:
    """A learner's response. A missing or malformed value reads as the default. A starting learner has no figures."""

    run: str = ""
    uid: str = ""
    """The run's, so that a client notices when an address belongs to another run."""
    rank: int = -1
    incarnation: int | None = None
    """A number that tells this process from the rank's earlier ones."""
    state: str = ""
    """starting, training, waiting, stopping or finished."""
    start: Start | None = None
    """None while it is starting."""
    epoch: int = 0
    """Of the plan that the learner follows."""
    steps: int = 0
    pending_steps: int = 0
    """Those of its whole rollout in progress. They count once it has learned from them, and a stop discards them."""
    discarded_steps: int = 0
    """The part of `steps` that went into parameters which were lost or replaced."""
    lost_steps: int = 0
    """The steps that its replay buffer lacks. The learners' sum is the run's."""
    global_steps: int = 0
    """Steps of all learners, as far as this one knows."""
    total_steps: int = 0
    """Steps after which the run ends, according to its plan."""
    steps_per_second: float = 0.0
    sent_bytes_per_second: float | None = None
    """The payload of its messages to other ranks, through the network or shared memory."""
    mean_return: float | None = None
    """Of its latest episodes; None until the first has ended."""
    recent_returns: RecentReturns = ()
    success_rate: float | None = None
    """The share of its latest episodes that ended with a true `is_success`."""
    staleness: int | None = None
    """Updates between the arrival of the last mixed message and its mixing. A3C and IMPALA: mean age, in updates."""
    disagreement: float | None = None
    """||x - m|| / ||x||, for its parameters x and the mixed ones m."""
    in_peers: tuple[int, ...] = ()
    out_peers: tuple[int, ...] | None = None
    """The ranks that it sends to, with the substitutes for those that are gone."""
    unreachable_peers: tuple[int, ...] | None = None
    """Those that it has tried in vain for longer than a ring needs to find a learner. None without gossip, and until it
    has itself run for that long without a pause."""
    is_isolated: bool = False
    """It has received from nobody for longer than `gossip.peerTimeoutSeconds`."""
    stalled_seconds: float = 0.0
    """Since its last step or update; 0 until that is unusually long, and 30 s at least."""
    best: Score | None = None
    evaluations: tuple[Score, ...] = ()
    """The last `MAX_EVALUATIONS` greedy evaluations of this process, oldest first."""
    finish_request: FinishRequest | None = None
    device: str | None = None
    gpu_problem: str | None = None
    """The reason why a requested GPU is unused."""
    time_shares: TimeShares | None = None
    gpu_utilization: float | None = None
    """The share of recent time, 0 to 1, in which its GPU ran a kernel of any process."""
    network: str = ""
    """See the function `network`."""
    mode: str = ""
    """The description of its `Mode`."""
    simulator_restarts: int = 0
    """The number of restarts of simulator processes since the learner's process started."""
    last_simulator_failure: str = ""
    notices: tuple[Notice, ...] = ()
    complaints: tuple[Notice, ...] = ()
    storage: StorageStatus | None = None
    """None without `spec.storage`."""

    @classmethod
    def read(cls, answer: Mapping[str, Any], **more: Any) -> Self:
        """Parse a response without raising. `more` are the fields that a subclass adds."""
        get = answer.get
        origin, began = at(answer, "start", "origin"), count(get("start"), GLOBAL_STEPS)
        callback, asked = text(get("finishRequest"), "callback"), count(get("finishRequest"), GLOBAL_STEPS)
        evaluations, recent = _read_pairs(get("recentEvaluations"), MAX_EVALUATIONS), recent_returns(answer)
        return cls(
            run=text(get(RUN)),
            uid=text(get(UID)),
            rank=next(iter(_read_ranks([get(RANK)]) or ()), -1),
            incarnation=count(get("incarnation")),
            state=text(get(STATE))[:32],
            start=Start(origin, began) if origin in get_args(Origin) and began is not None else None,
            epoch=count(get(EPOCH)) or 0,
            steps=count(get(STEPS)) or 0,
            pending_steps=count(get(PENDING_STEPS)) or 0,
            discarded_steps=count(get(DISCARDED_STEPS)) or 0,
            lost_steps=count(get(LOST_STEPS)) or 0,
            global_steps=count(get(GLOBAL_STEPS)) or 0,
            total_steps=count(get(TOTAL_STEPS)) or 0,
            steps_per_second=number(get(STEPS_PER_SECOND)) or 0.0,
            sent_bytes_per_second=count(get("sentBytesPerSecond")),
            mean_return=run_mean_return([recent]) if recent else number(get(MEAN_RETURN)),
            recent_returns=recent,
            success_rate=number(get(SUCCESS_RATE)),
            staleness=count(get(STALENESS_UPDATES)),
            disagreement=number(get(RELATIVE_DISAGREEMENT)),
            in_peers=_read_ranks(get(IN_PEERS)) or (),
            out_peers=_read_ranks(get("outPeers")),
            unreachable_peers=_read_ranks(get("unreachablePeers")),
            is_isolated=(number(get("isolatedSeconds")) or 0.0) > 0,
            stalled_seconds=max(0.0, number(get(STALLED_SECONDS)) or 0.0),
            best=best_score(answer),
            evaluations=tuple(Score(value, steps) for steps, value in evaluations),
            finish_request=FinishRequest(callback[:MAX_TEXT_LENGTH], asked) if callback and asked else None,
            device=text(get(DEVICE))[:MAX_DEVICE] or None,
            gpu_problem=text(get(GPU_PROBLEM))[:MAX_CAUSE] or None,
            time_shares=TimeShares.read(get(TIME_SHARES)),
            gpu_utilization=read_fraction(get(GPU_UTILIZATION)),
            network=network(answer),
            mode=text(get(MODE), "description")[:MAX_CAUSE],
            simulator_restarts=count(get(SIMULATOR_RESTARTS)) or 0,
            last_simulator_failure=text(get(LAST_SIMULATOR_FAILURE))[:MAX_CAUSE],
            notices=read_notices(answer),
            complaints=read_complaints(answer),
            storage=storage(answer),
            **more,
        )

    @property
    def end_signals(self) -> EndSignals:
        """The fields that can end the run early."""
        return EndSignals(self.best, self.evaluations, self.finish_request)


def best_score(answer: Mapping[str, Any]) -> Score | None:
    """Return the `BEST` evaluation in a learner's /status response, or None if it is missing or malformed."""
    best = mapping(answer, BEST)
    mean_return, steps = number(best, MEAN_RETURN), count(best, GLOBAL_STEPS)
    return None if mean_return is None or steps is None else Score(mean_return, steps)


def read_fraction(value: object, *path: str) -> float | None:
    """Return the number at `path` if it is between 0 and 1, or else None."""
    found = number(value, *path)
    return found if found is not None and 0 <= found <= 1 else None


def storage(answer: Mapping[str, Any]) -> StorageStatus | None:
    """Return the `STORAGE` of a learner's or the results pod's response, or None if it is missing or malformed."""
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


def recent_returns(answer: Mapping[str, Any]) -> RecentReturns:
    """Return the last `RECENT_EPISODES` episodes in a response."""
    return _read_pairs(answer.get("recentReturns"), RECENT_EPISODES)


def _read_pairs(found: object, limit: int) -> tuple[tuple[int, float], ...]:
    """Return those of a list's last entries that are [steps, number]."""
    last = found[-limit:] if isinstance(found, list) else []
    pairs = ((count(pair[0]), number(pair[1])) for pair in last if isinstance(pair, list) and len(pair) == 2)
    return tuple((steps, value) for steps, value in pairs if steps is not None and value is not None)


def _read_ranks(found: object) -> tuple[int, ...] | None:
    return tuple(it for it in found[: names.MAX_LEARNERS] if type(it) is int) if isinstance(found, list) else None


def run_mean_return(learners: Iterable[RecentReturns]) -> float | None:
    """Return the mean return of the run's recent episodes; None if no episode has ended.

    These are the last `RECENT_EPISODES` that ended after (1 - `RECENT_SHARE`) x the steps at which the newest did: of
    26 equally long episodes, the last 6. All 26 would mostly show the untrained policy.

    `learners` holds `recent_returns` of each learner's latest response. The responses may differ in age, and learners
    may be missing: episodes are ordered by global steps, so those of an old response drop out.
    """
    # Among episodes that ended at equal global steps, prefer each learner's later ones, and never the better ones.
    episodes = ((steps, i - len(each), value) for each in learners for i, (steps, value) in enumerate(each))
    latest = heapq.nlargest(RECENT_EPISODES, episodes, key=lambda episode: episode[:2])
    recent = [value for steps, _, value in latest if not 0 < steps < (1 - RECENT_SHARE) * latest[0][0]]  # 0: unknown
    return number(sum(recent) / len(recent)) if recent else None
