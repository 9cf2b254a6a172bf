"""An experiment's progress counts and ETA. No I/O."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Sequence
from dataclasses import dataclass

from gala.formats.experiment_index import Index, Level, RunEntry


@dataclass(frozen=True, kw_only=True, slots=True)
class RunGroup:
    """Counts for the runs that differ only in their seed."""

    levels: tuple[Level, ...]
    """The level of every factor except the seed."""
    finished: int
    running: int
    failed: int
    left: int
    """The number of waiting or interrupted runs."""
    share: float
    """The completed fraction of the group's steps, in [0, 1]."""

    @property
    def size(self) -> int:
        """The number of runs."""
        return self.finished + self.running + self.failed + self.left


def group_runs(index: Index) -> list[RunGroup]:
    """Group the runs that differ only in their seed, in the order of the definition."""
    found: dict[tuple[Level, ...], list[RunEntry]] = {}
    for entry in index.runs:
        found.setdefault(_group_key(entry), []).append(entry)
    return [summarize(entries, levels) for levels, entries in found.items()]


def summarize(entries: Sequence[RunEntry], levels: tuple[Level, ...] = ()) -> RunGroup:
    """Count `entries` as one group."""
    states = [entry.state for entry in entries]
    total = sum(entry.total_steps for entry in entries)
    return RunGroup(
        levels=levels,
        finished=states.count("finished"),
        running=states.count("running"),
        failed=states.count("failed"),
        left=states.count("waiting") + states.count("interrupted"),
        share=sum(completed_steps(entry) for entry in entries) / total if total else 0.0,
    )


def completed_steps(entry: RunEntry) -> int:
    """Return a run's steps, capped at its total. A finished run counts as complete."""
    return entry.total_steps if entry.state == "finished" else min(entry.steps, entry.total_steps)


def eta_seconds(entries: Sequence[RunEntry], at_once: int) -> float | None:
    """Estimate the time until all runs that have not failed are done. Return None while no throughput is known.

    A run's throughput is estimated from the runs that differ only in their seed, else from those in the same
    environment, else from all runs.
    """
    seconds: defaultdict[Hashable, float] = defaultdict(float)
    steps: defaultdict[Hashable, int] = defaultdict(int)
    for entry in entries:
        if entry.wall_seconds > 0 and completed_steps(entry) > 0:
            for pool in _pools(entry):
                seconds[pool] += entry.wall_seconds
                steps[pool] += completed_steps(entry)
    total, rest = 0.0, 0
    for entry in entries:
        if entry.state in ("finished", "failed"):
            continue
        pool = next((pool for pool in _pools(entry) if steps[pool]), None)
        if pool is None:
            return None
        total += seconds[pool] / steps[pool] * (entry.total_steps - completed_steps(entry))
        rest += 1
    return total / max(1, min(at_once, rest))


def _pools(entry: RunEntry) -> tuple[Hashable, ...]:
    """Return the keys of the pools that can estimate this run's throughput, most specific first."""
    return ("alike", _group_key(entry)), ("environment", entry.environment), "all"


def _group_key(entry: RunEntry) -> tuple[Level, ...]:
    return tuple(level for factor, level in entry.factors.items() if factor != "seed")
