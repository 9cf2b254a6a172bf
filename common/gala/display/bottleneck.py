"""Names a run's bottleneck from its learners' time shares, for `gala status`, the dashboard and the report."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from statistics import fmean
from typing import Any, Final, Protocol

from gala.algorithms import ALGORITHMS, UNKNOWN
from gala.formats.notices import Kind, Notice
from gala.formats.worker_status import TimeShares
from gala.spec.defaults import names_atari_game
from gala.support.safe_json import mapping, text

BUSY_GPU: Final = 0.8
"""The utilisation from which more learners on a GPU gain little."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Bottleneck:
    """The part of the work that takes most of the learners' time."""

    name: str
    """A field of `TimeShares`."""
    shares: TimeShares
    """The mean over the learners."""
    gpu_utilization: float | None
    """The mean over the learners that report one, 0 to 1."""
    simulator_advice: str
    replays: bool = False
    """Whether every learner makes the gradient steps of the whole run, so that more learners do not help."""

    @property
    def share(self) -> float:
        """The bottleneck's share of the time, 0 to 1."""
        return max(self.shares)

    @property
    def advice(self) -> str:
        """The change that is most likely to speed the run up."""
        if self.name == "gossip":
            return "the learners exchange data or wait for each other; look for a slow learner or a slow network"
        if self.name == "simulators":
            return self.simulator_advice
        if self.replays and self.name == "learning":
            return "lower hyperparameters.gradientStepsPerStep or use GALA-PPO, both of which need more steps"
        if self.gpu_utilization is None:
            return "add learners and CPU cores, or use a GPU if the network is large"
        if self.gpu_utilization >= BUSY_GPU:
            return "the GPU is busy; add GPUs"
        return "the GPU has room; raise environment.simulators, or let more learners share it (worker.learnersPerPod)"

    def describe_shares(self) -> str:
        """Return `simulators 62%, acting 20%, learning 15%, gossip 1%`, and the GPU's utilisation if it is known."""
        shares = ", ".join(f"{name} {share:.0%}" for name, share in self.shares._asdict().items())
        return shares if self.gpu_utilization is None else f"{shares}; GPU utilisation {self.gpu_utilization:.0%}"

    def __str__(self) -> str:
        return f"{self.name} ({self.share:.0%} of the time): {self.advice}"


class Usage(Protocol):
    """A learner's use of its time and its GPU, as in `WorkerStatus`."""

    @property
    def time_shares(self) -> TimeShares | None: ...

    @property
    def gpu_utilization(self) -> float | None: ...


def find_bottleneck(
    learners: Collection[Usage], spec: Mapping[str, Any], notices: Iterable[Notice]
) -> Bottleneck | None:
    """Return the bottleneck of a run, or None if no learner has measured its time. `spec` need not be valid."""
    measured = [each.time_shares for each in learners if each.time_shares is not None and any(each.time_shares)]
    if not measured:
        return None
    mean = TimeShares(*map(fmean, zip(*measured, strict=True)))
    gpus = [each.gpu_utilization for each in learners if each.gpu_utilization is not None]
    name = TimeShares._fields[mean.index(max(mean))]
    told = (each.message for each in notices if each.kind == Kind.WAITS_FOR_SIMULATORS)
    advice = next(told, _advise_on_simulators(spec))
    busy, replays = fmean(gpus) if gpus else None, ALGORITHMS.get(text(spec, "algorithm"), UNKNOWN).replays
    return Bottleneck(name=name, shares=mean, gpu_utilization=busy, simulator_advice=advice, replays=replays)


def _advise_on_simulators(spec: Mapping[str, Any]) -> str:
    """Return the advice while no learner has measured what independent simulators would gain."""
    environment = mapping(spec, "environment")
    is_async = text(environment, "kwargs", "vectorization_mode") == "async"
    is_atari = names_atari_game(text(environment, "id")) and not environment.get("wrappers")
    if is_async or is_atari or environment.get("independent") or environment.get("processes"):
        return "add learners, and more CPU cores if the simulators compute"
    field = "independent" if ALGORITHMS.get(text(spec, "algorithm"), UNKNOWN).allows_independent else "processes"
    return f"they step in the learner's process; add learners, or set spec.environment.{field} if a step is slow"
