"""Reads an experiment directory: experiment.json and the run directories next to it.

`gala.formats.experiment_index` defines the file. The experiment may be in progress and its files may be damaged; as in
`read`, unreadable data is skipped.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from gala.errors import UsageError
from gala.formats.experiment_index import INDEX_FILE
from gala.report.clock import load_run
from gala.report.comparison import Rank, Scores, flatten, group_seeds, rank_settings
from gala.report.facts import get_final_evaluation
from gala.report.read import Record, Run, get_integer, get_number
from gala.support.safe_json import items, json_file, mapping, text

ENDED = frozenset({"finished", "failed"})
"""The terminal states of a run."""
_STATE_FROM_RUN_FILE = {
    "finished": "finished",
    "failed": "failed",
    "stopped": "interrupted",
    "suspended": "interrupted",
}
"""Maps run.json's state to the index's. It takes precedence: the run may have been resumed outside the experiment."""
WAITING = "waiting"
"""The state of a run that has not started. A directory with its name is from an earlier definition and is ignored."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ReportedRun:
    """One run of an experiment."""

    name: str
    factors: Mapping[str, str]
    """The run's level of each factor, as text."""
    environment: str
    algorithm: str
    topology: str
    learners: int
    """The number of ranks, including parameter servers."""
    total_simulators: int
    total_steps: int
    seed: int
    state: str
    side_by_side: int
    """The largest number of concurrent runs on its machine, including this one; 0 if unknown."""
    run: Run | None = field(default=None, repr=False)
    """None if the run has not started or its directory is unreadable."""

    @property
    def has_ended(self) -> bool:
        """Whether the run has finished or failed."""
        return self.state in ENDED


@dataclass(frozen=True, slots=True, kw_only=True)
class ConvergenceThreshold:
    """The return at or above which a run counts as convergent."""

    value: float
    measure: str
    """"greedy": the final model's evaluation; "training": the last training return, averaged over learners."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Experiment:
    """An experiment's index and its runs."""

    name: str
    description: str
    scale: str
    figures: tuple[str, ...]
    """The figures to draw, as keys of `experiment_figures.registry.FIGURES`."""
    thresholds: Mapping[str, ConvergenceThreshold]
    """By environment id."""
    entries: tuple[ReportedRun, ...]

    @property
    def environments(self) -> tuple[str, ...]:
        """The environment ids, in order of first appearance."""
        return tuple(dict.fromkeys(entry.environment for entry in self.entries))

    @property
    def algorithms(self) -> tuple[str, ...]:
        """The algorithm names, in order of first appearance."""
        return tuple(dict.fromkeys(entry.algorithm for entry in self.entries))

    def get_entries(self, environment: str) -> tuple[ReportedRun, ...]:
        """Return the runs of one environment."""
        return tuple(entry for entry in self.entries if entry.environment == environment)

    def rank_settings(self) -> dict[str, list[Rank]]:
        """Rank the settings of the finished runs, for each environment that has several."""
        rankings = {}
        for environment in self.environments:
            finished = [(it, it.run) for it in self.get_entries(environment) if it.run and it.state == "finished"]
            settings = []
            for _, members in group_seeds((each, flatten(each[1].spec)) for each in finished):
                levels = members[0][0].factors.items()
                shared = [level for level in levels if all(level in entry.factors.items() for entry, _ in members)]
                finals = [get_final_evaluation(run) for _, run in members]
                greedy, sampled = (
                    [get_number(final, mode, "meanReturn") for final in finals if mode in final]
                    for mode in ("greedy", "sampled")
                )
                label = ", ".join(
                    f"{factor} {level}" for factor, level in shared if factor not in ("seed", "environment")
                )
                settings.append(Scores(label or members[0][0].name, greedy, sampled))
            rankings[environment] = rank_settings(settings)
        return {environment: ranks for environment, ranks in rankings.items() if ranks}


def read_experiment(directory: Path, read: Callable[[Path], Run] = load_run) -> Experiment:
    """Read an experiment directory, and each of its runs with `read`.

    Raises:
        UsageError: experiment.json is missing or unreadable.
    """
    index = json_file(directory / INDEX_FILE)
    if not index:
        raise UsageError(f"{directory}: not an experiment: {INDEX_FILE} is missing, or cannot be read as a JSON object")
    entries = (_read_entry(directory, record, read) for record in items(index, "runs"))
    thresholds = {
        environment: ConvergenceThreshold(
            value=get_number(record, "return"), measure=text(record, "measure") or "training"
        )
        for environment, record in mapping(index, "thresholds").items()
        if not math.isnan(get_number(record, "return"))
    }
    figures = index.get("figures")
    return Experiment(
        name=text(index, "name") or directory.resolve().name,
        description=text(index, "description"),
        scale=text(index, "scale"),
        figures=tuple(name for name in figures if isinstance(name, str)) if isinstance(figures, list) else (),
        thresholds=thresholds,
        entries=tuple(entry for entry in entries if entry is not None),
    )


def _read_entry(directory: Path, record: Record, read: Callable[[Path], Run]) -> ReportedRun | None:
    name = text(record, "name")
    # The name is used as a path, so it must not lead outside the experiment directory.
    if not name or name != Path(name).name or name == "..":
        return None
    state = text(record, "state")
    run = None
    with contextlib.suppress(UsageError, OSError):
        run = read(directory / name) if state != WAITING else None
    if run is not None:
        state = _STATE_FROM_RUN_FILE.get(text(run.state, "state"), state)
    return ReportedRun(
        name=name,
        factors={factor: str(level) for factor, level in mapping(record, "factors").items()},
        environment=text(record, "environment"),
        algorithm=text(record, "algorithm"),
        topology=text(record, "topology"),
        learners=get_integer(record, "learners") or 0,
        total_simulators=get_integer(record, "totalSimulators") or 0,
        total_steps=get_integer(record, "totalSteps") or 0,
        seed=get_integer(record, "seed") or 0,
        state=state,
        side_by_side=get_integer(record, "sideBySide") or 0,
        run=run,
    )
