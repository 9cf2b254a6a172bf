"""A learner's statistics: the `train` records of metrics.jsonl and the /status response.

The learner thread reports every update here, at negligible cost, and builds a record every few seconds. `metrics`
writes the records, and `server` serves the latest status.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Collection, Sequence
from dataclasses import asdict
from typing import Any, Final

from torch import Tensor

from gala.formats import worker_status
from gala.formats.complaints import write_complaints
from gala.formats.mode import Mode
from gala.formats.notices import Notice, write_notices
from gala.formats.simulator_restarts import RestartTally
from gala.formats.worker_status import FinishRequest, Score, Start, TimeShares
from gala.support.safe_json import number
from gala_worker.algorithms.base import UpdateResult
from gala_worker.checkpointing.state import EPISODES_IN_MEAN, Counters
from gala_worker.environments import Episode
from gala_worker.model.flat import Schema
from gala_worker.observability.episode_summaries import RECORD_KEY, summarise_info
from gala_worker.observability.episode_window import EpisodeWindow
from gala_worker.observability.mishaps import Mishaps
from gala_worker.system import time_shares
from gala_worker.system.hardware.device import current_selection
from gala_worker.system.hardware.gpu_utilization import GpuUtilization
from gala_worker.transport.stats import GossipStats

_RATE_HALF_LIFE_SECONDS: Final = 5.0
RECORDS_PER_RUN: Final = 50
"""The train records of a learner in a run that is too short to get as many by time."""


class _Rate:
    """The growth of a counter per second, smoothed so that a single late update does not show."""

    def __init__(self) -> None:
        self.value: float | None = None
        self._last: tuple[float, int] | None = None

    def update(self, total: int, now: float) -> None:
        if self._last is not None and (elapsed := now - self._last[0]) > 0:
            rate, weight = (total - self._last[1]) / elapsed, 1.0 - 0.5 ** (elapsed / _RATE_HALF_LIFE_SECONDS)
            self.value = rate if self.value is None else self.value + weight * (rate - self.value)
        self._last = (now, total)

    def estimate(self, pending: int, now: float) -> float:
        """Return the value; until there is one, the rate of the `pending` growth since the last `update`."""
        if self.value is not None or self._last is None or now <= self._last[0]:
            return self.value or 0.0
        return pending / (now - self._last[0])


class Telemetry:
    """Training statistics. Owned by the learner thread, except `status`, which any thread may call."""

    def __init__(
        self,
        *,
        run: str,
        uid: str,
        rank: int,
        incarnation: int,
        total_steps: int,
        num_acting: int,
        num_simulators: int = 1,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """`run` and `uid` come from the plan. The process must have chosen its device already."""
        selection = current_selection()
        self._identity = {
            worker_status.RUN: run,
            worker_status.UID: uid,
            worker_status.RANK: rank,
            "incarnation": incarnation,
            worker_status.DEVICE: str(selection.device),
            worker_status.GPU_PROBLEM: selection.gpu_problem,
        }
        self.total_steps = total_steps
        """The run's total steps in the latest plan."""
        self.num_acting = num_acting
        """The number of ranks with simulators in the latest plan."""
        self._clock = clock
        self.window = EpisodeWindow(num_simulators)
        self._ended_at: deque[int] = deque(maxlen=EPISODES_IN_MEAN)
        """The global steps at the end of the last of `Counters.returns`."""
        self.update: UpdateResult | None = None
        self._update_norm: float | None = None
        self._speed, self._traffic = _Rate(), _Rate()
        self._sent: dict[int, int] = {}
        """The byte counter of each out-edge at the last `publish`, by peer."""
        self._sent_total = 0
        self._recorded_steps = 0
        self._recent_shares = time_shares.RecentShares()
        self._gpu = GpuUtilization(selection.device)
        self._usage: dict[str, Any] = {}
        """The time shares and the GPU's utilisation at the last `publish`."""
        self._status: dict[str, Any] = {}
        self.state = "starting"
        """starting, training, waiting, stopping or finished."""
        self.errors: dict[str, str] = {}
        """The current complaints by kind, newest last. Also written by the evaluation and metrics threads."""
        self.start: Start | None = None
        self.evaluation: dict[str, Any] | None = None
        """The latest evaluation: globalSteps, mode, meanReturn. Set by the evaluation thread."""
        self.best: Score | None = None
        """The best greedy evaluation. Set by the evaluation thread."""
        self.scores: tuple[Score, ...] = ()
        """The latest greedy evaluations, oldest first. Set by the evaluation thread."""
        self.finish_request: FinishRequest | None = None
        self.measures: dict[str, float] = {}
        """The latest numbers that the callbacks have logged."""
        self.is_task_changed = False
        """Whether a callback may have changed the simulators, so that evaluations play another task."""
        self.network: dict[str, Any] | None = None
        """See `describe_network`."""
        self.mode: Mode | None = None
        self.simulator_restarts, self.last_simulator_failure = 0, ""
        """The number of simulator restarts since this process started, and the cause of the last."""
        self.tally = RestartTally()
        self.mishaps: Mishaps | None = None
        self._cut_after: deque[int] = deque(maxlen=100 * EPISODES_IN_MEAN)
        """For each of the last episodes that were cut off, the number of those that had ended."""
        self.notices: tuple[Notice, ...] = ()
        """Set by `Monitor.record_notice`."""

    def on_update(self, update: UpdateResult | None, episodes: Sequence[Episode], counters: Counters) -> None:
        """Record one iteration of the algorithm: its update, if any, and the full episodes that ended during it."""
        if update is not None:
            self.update = update
            if update.update_norm is not None:
                self._update_norm = update.update_norm
        counters.episodes += len(episodes)
        if episodes:
            self.tally = self.tally._replace(ended_episodes=self.tally.ended_episodes + len(episodes))
        if self.mishaps is not None:
            self.mishaps.add(episodes, counters.global_steps / self.total_steps)
        self.window.extend(episodes, counters.returns)
        self._ended_at.extend([counters.global_steps] * len(episodes))

    def on_restart(self, cause: str, cut_episodes: int) -> None:
        """Count the restart of a simulator's process."""
        self.simulator_restarts, self.last_simulator_failure = self.simulator_restarts + 1, cause
        self.tally = RestartTally.total([self.tally, RestartTally(1, cut_episodes)])
        self._cut_after.extend([self.tally.ended_episodes] * cut_episodes)

    def _summarise_info(self) -> dict[str, Any]:
        first = self.tally.ended_episodes - len(episodes := self.window.episodes)
        return summarise_info(episodes, sum(ended >= first for ended in self._cut_after))

    def set_complaint(self, kind: str, message: str) -> None:
        """Show `message` in /status in place of the last of its kind. An empty one ends the complaint. Thread-safe."""
        if message != self.errors.get(kind):
            self.errors.pop(kind, None)
        if message:
            self.errors[kind] = message

    def on_score(self, score: Score) -> None:
        """Record a greedy evaluation. Runs on the evaluation thread."""
        self.best = score if self.best is None else max(self.best, score, key=lambda each: each.mean_return)
        self.scores = (*self.scores, score)[-worker_status.MAX_EVALUATIONS :]

    def has_advanced(self, counters: Counters) -> bool:
        """Return whether the run has made a `RECORDS_PER_RUN`-th of its steps since the last record."""
        return (counters.global_steps - self._recorded_steps) * RECORDS_PER_RUN >= self.total_steps

    def publish(self, counters: Counters, stats: GossipStats, pending_steps: int = 0) -> None:
        """Refresh the counters in /status. Call it about once a second, also during a rollout of `pending_steps`."""
        now, returns = self._clock(), self._select_returns(counters)
        if not pending_steps:  # the rates are those of whole updates
            self._measure_rates(counters, stats, now)
        self._status = {
            worker_status.EPOCH: counters.epoch,
            "updates": counters.updates,
            "skippedUpdates": counters.skipped_updates,
            worker_status.STEPS: counters.steps,
            worker_status.PENDING_STEPS: pending_steps,
            worker_status.DISCARDED_STEPS: counters.discarded,
            **({worker_status.LOST_STEPS: counters.lost} if counters.lost else {}),
            worker_status.GLOBAL_STEPS: counters.global_steps,
            worker_status.TOTAL_STEPS: self.total_steps,
            worker_status.STEPS_PER_SECOND: self._speed.estimate(pending_steps, now),
            "sentBytesPerSecond": round(self._traffic.value or 0) if self._sent_total else None,
            worker_status.MEAN_RETURN: _mean(returns),
            "recentReturns": [[steps, number(value)] for steps, value in self._list_recent(counters)],
            **self._summarise_info(),
            "episodes": counters.episodes,
            worker_status.STALENESS_UPDATES: stats.staleness_updates,
            "stalenessMaxUpdates": stats.staleness_max_updates,
            "disagreement": stats.disagreement,
            worker_status.RELATIVE_DISAGREEMENT: stats.relative_disagreement,
            worker_status.IN_PEERS: list(stats.in_peers),
            "isolatedSeconds": stats.isolated_seconds,
            "outPeers": list(stats.out_peers),
            "unreachablePeers": None if stats.unreachable_peers is None else list(stats.unreachable_peers),
            **self._usage,
        }

    def _measure_rates(self, counters: Counters, stats: GossipStats, now: float) -> None:
        self._speed.update(counters.steps - counters.adopted, now)
        # An edge that leaves the plan takes its counter with it, and begins at 0 if it returns.
        before, self._sent = self._sent, {edge.peer: edge.bytes for edge in stats.edges if edge.direction == "out"}
        self._sent_total += sum(max(0, sent - before.get(peer, 0)) for peer, sent in self._sent.items())
        self._traffic.update(self._sent_total, now)
        shares = self._recent_shares.read()
        self._usage = {
            worker_status.TIME_SHARES: shares and TimeShares(**shares).to_json(),
            worker_status.GPU_UTILIZATION: self._gpu.read(),
        }

    def _select_returns(self, counters: Counters) -> Collection[float]:
        """Return `Counters.returns`, unless they are restored ones and the learner has trained since."""
        return counters.returns if self.window.is_current or self.update is None else ()

    def _list_recent(self, counters: Counters) -> worker_status.RecentReturns:
        """Return the returns that the run shows, each after the global steps at its episode's end."""
        returns = self.window.select_shown(self._select_returns(counters))
        # A checkpoint does not say when its episodes ended, so spread them evenly over the steps before it.
        for age in range(len(self._ended_at), len(returns)):
            self._ended_at.appendleft(int(counters.global_steps * max(0.0, 1 - age / max(1, counters.episodes))))
        return tuple(zip(list(self._ended_at)[-len(returns) :], returns, strict=False))

    def status(self) -> dict[str, Any]:
        """Return the /status response."""
        best = self.best
        return {
            **self._identity,
            **self._status,
            worker_status.STATE: self.state,
            **write_complaints(self.errors.copy()),
            "start": self.start and self.start.to_json(),
            worker_status.NETWORK: self.network,
            worker_status.MODE: self.mode and self.mode.to_json(),
            worker_status.SIMULATOR_RESTARTS: self.simulator_restarts,
            worker_status.LAST_SIMULATOR_FAILURE: self.last_simulator_failure or None,
            **write_notices(self.notices),
            "evaluation": self.evaluation,
            worker_status.BEST: best
            and {worker_status.MEAN_RETURN: best.mean_return, worker_status.GLOBAL_STEPS: best.global_steps},
            "recentEvaluations": [[score.global_steps, score.mean_return] for score in self.scores],
            "finishRequest": self.finish_request and self.finish_request.to_json(),
        }

    def record(self, counters: Counters, stats: GossipStats, parameters: Tensor) -> dict[str, Any]:
        """Return a `train` record for metrics.jsonl. `parameters` [P] is used only for its norm."""
        mixed, returns, self._recorded_steps = stats.mixes > 0, self._select_returns(counters), counters.global_steps
        # This learner's share of the run's latest episodes, which is comparable between numbers of learners.
        share = max(1, round(EPISODES_IN_MEAN / self.num_acting))
        record: dict[str, Any] = {
            "epoch": counters.epoch,
            "updates": counters.updates,
            "skippedUpdates": counters.skipped_updates,
            "steps": counters.steps,
            "globalSteps": counters.global_steps,
            "stepsPerSecond": self._speed.value,
            "meanReturn": _mean(returns),
            "recentReturn": _mean(list(returns)[-share:]),
            worker_status.LATEST_RETURN: worker_status.run_mean_return([self._list_recent(counters)[-share:]]),
            "episodes": counters.episodes,
            # A custom trainer reports only returns.
            "meanEpisodeSteps": _mean([episode.steps for episode in self.window.episodes if episode.steps > 0]),
            **self._summarise_info(),
            **self.tally.to_json(),
            **(self.mishaps.to_json() if self.mishaps else {}),
            "updateNorm": self._update_norm,
            "parameterNorm": float(parameters.norm()),
            "cpuSeconds": time.process_time(),
            **{key: value for key, value in self._usage.items() if value is not None},
            "gossip": {
                "mixes": stats.mixes,
                "skips": stats.skips,
                "seconds": stats.seconds,
                "waitedSeconds": stats.waited_seconds,
                "stalenessUpdates": stats.staleness_updates if mixed else None,
                "stalenessMaxUpdates": stats.staleness_max_updates if mixed else None,
                "stalenessSeconds": stats.staleness_seconds if mixed else None,
                "disagreement": stats.disagreement if mixed else None,
                "relativeDisagreement": stats.relative_disagreement if mixed else None,
                "weight": stats.weight,
                "strangers": stats.refusals,
                "edges": [asdict(edge) for edge in stats.edges],
            },
        }
        if self.update is not None:
            record |= self.update.record()
        if counters.discarded:
            record[worker_status.DISCARDED_STEPS] = counters.discarded
        if counters.lost or counters.repeated:
            record |= {worker_status.LOST_STEPS: counters.lost, worker_status.REPEATED_STEPS: counters.repeated}
        if self.measures:
            record["measures"] = record.get("measures", {}) | self.measures
        last = self.window.by_simulator.summarise() if self.state == "finished" else None
        if last is not None and last.mean_steps and not self.is_task_changed:
            record[RECORD_KEY] = last.to_json()
        return record


def describe_network(schema: Schema) -> dict[str, Any] | None:
    """Return the `network` of /status and the card: `name`, `parameters` and `description`. None without a policy."""
    network = schema.description.network
    return {"description": network["name"], **network} if "name" in network else None


def _mean(values: Collection[float]) -> float | None:
    return sum(values) / len(values) if values else None
