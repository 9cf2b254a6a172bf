"""Names a run's bottleneck from its learners' time shares. It is the one place for advice on speed."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from statistics import fmean
from typing import Any, Final, Protocol

from gala.algorithms import ALGORITHMS, UNKNOWN, AlgorithmTraits
from gala.formats.worker_status import TimeShares
from gala.spec.defaults import names_atari_game
from gala.support.safe_json import at, count, mapping, text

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
    advice: str
    """The change that is most likely to speed the run up."""

    @property
    def share(self) -> float:
        """The bottleneck's share of the time, 0 to 1."""
        return max(self.shares)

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


def find_bottleneck(learners: Collection[Usage], spec: Mapping[str, Any]) -> Bottleneck | None:
    """Return the bottleneck of a run, or None if no learner has measured its time. `spec` need not be valid."""
    measured = [each.time_shares for each in learners if each.time_shares is not None and any(each.time_shares)]
    if not measured:
        return None
    mean = TimeShares(*map(fmean, zip(*measured, strict=True)))
    gpus = [each.gpu_utilization for each in learners if each.gpu_utilization is not None]
    name = TimeShares._fields[mean.index(max(mean))]
    busy = fmean(gpus) if gpus else None
    return Bottleneck(name=name, shares=mean, gpu_utilization=busy, advice=_advise(name, spec, busy))


def _advise(name: str, spec: Mapping[str, Any], gpu_utilization: float | None) -> str:
    algorithm = ALGORITHMS.get(text(spec, "algorithm"), UNKNOWN)
    if name == "gossip":
        return "the learners exchange data or wait for each other; look for a slow learner or a slow network"
    if name == "simulators":
        return _advise_on_simulators(spec, algorithm)
    if algorithm.replays and name == "learning":  # every learner makes the gradient steps of the whole run
        advice = "lower hyperparameters.gradientStepsPerStep or use GALA-PPO, both of which need more steps"
        if at(spec, "environment", "controller", "correction"):
            advice = "that is usual for a correction, which spends CPU time to need few steps"
    elif gpu_utilization is None:
        advice = "add learners and CPU cores, or use a GPU if the network is large"
    elif gpu_utilization >= BUSY_GPU:
        advice = "the GPU is busy; add GPUs"
    else:
        advice = "the GPU has room; raise environment.simulators, or let more learners share it (worker.learnersPerPod)"
    if ":" in text(spec, "policy", "network") and not at(spec, "policy", "encoders"):
        advice += "; if the network begins with frozen layers, list them in policy.encoders, so that they run only once"
    if at(spec, "trainer") and _is_ring(spec) and at(spec, "gossip", "relay") is None:
        advice += "; if one learner is far slower and all have similar data, set gossip.relay to true"
    return advice


def _advise_on_simulators(spec: Mapping[str, Any], algorithm: AlgorithmTraits) -> str:
    environment = mapping(spec, "environment")
    is_async = text(environment, "kwargs", "vectorization_mode") == "async"
    is_atari = names_atari_game(text(environment, "id")) and not environment.get("wrappers")
    has_processes = is_async or environment.get("processes")
    is_independent = environment.get("independent")
    if is_independent is None:
        is_independent = has_processes if algorithm.replays else is_async and _is_ring(spec)
    if is_atari or is_independent or (has_processes and not algorithm.allows_independent):
        return "add learners, and more CPU cores if the simulators compute"
    if has_processes:
        return "each step waits for the slowest; add learners, or set spec.environment.independent in a new run"
    field = "independent" if algorithm.allows_independent else "processes"
    return f"they take turns; add learners, or if a step is slow, set spec.environment.{field} in a new run"


def _is_ring(spec: Mapping[str, Any]) -> bool:
    return (count(spec, "learners") or 1) > 1
