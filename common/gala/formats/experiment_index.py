"""experiment.json: an experiment's runs and their progress. `gala experiment` writes it and `gala report` reads it.

    runs/<experiment>/
        experiment.yaml         the definition as given
        experiment.json         this file; replaced atomically whenever a run changes state
        documents/<run>.yaml    the GalaRun of each run
        logs/<run>.txt          the output of `gala run`
        <run>/                  an ordinary run directory: galarun.yaml, run.json, learner-*/, final/, energy.jsonl

The format, by example:

    {
      "format": 1,
      "name": "curves-small",                 the folder's name
      "experiment": "curves",                 metadata.name of the definition
      "scale": "small",                       full | small | toy
      "description": "Return against ...",    may be ""
      "figures": ["curves", "scores"],        convergence | curves | scores | epsilon-ball | gradient-correlation |
                                              throughput | scaling
      "thresholds": {                         convergence criteria by environment id; an environment may be absent
        "CartPole-v1": {"return": 475.0, "measure": "greedy"}
      },                                      greedy: final/card.json evaluation.greedy.meanReturn of the final model;
                                              training: the mean over the learners of their last recentReturn
      "factors": {                            the matrix: factor -> its levels, in the order of the definition
        "algorithm": ["GALA-A2C", "A2C"], "seed": [1, 2]
      },
      "runs": [{
        "name": "curves-small-gala-a2c-s1",   also its folder's name; the folder is created when the run starts
        "factors": {"algorithm": "GALA-A2C", "seed": 1},    its level of every factor, spelled as in "factors"
        "environment": "CartPole-v1",         from here to "seed": spec values that figures need, factors or not
        "algorithm": "GALA-A2C",
        "topology": "Ring",
        "learners": 4,                        ranks
        "simulators": 16,                     per acting rank
        "totalSimulators": 64,                the sum over all acting ranks
        "totalSteps": 1000000,
        "seed": 1,
        "state": "finished",                  waiting | running | interrupted | finished | failed
        "reason": "",                         for a failed run, the cause in one line
        "steps": 1000000,                     the steps of all learners so far; 0 if unknown
        "wallSeconds": 412.3,                 from run.json; 0 if unknown
        "sideBySide": 1                       the limit on concurrent runs on its machine; above 1, wall-clock time
      }]                                      and energy are shared. 0 if unknown (in a cluster)
    }

A level is a number, a string or a boolean: the value itself if the matrix lists plain values, else its label.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any, Final, Literal

from pydantic.alias_generators import to_camel

FORMAT: Final = 1
INDEX_FILE: Final = "experiment.json"
DEFINITION_FILE: Final = "experiment.yaml"

Level = str | int | float | bool
State = Literal["waiting", "running", "interrupted", "finished", "failed"]


@dataclass(kw_only=True, slots=True)
class RunEntry:
    """One run of the experiment. The module docstring describes the fields."""

    name: str
    factors: Mapping[str, Level]
    environment: str
    algorithm: str
    topology: str
    learners: int
    simulators: int
    total_simulators: int
    total_steps: int
    seed: int
    state: State = "waiting"
    reason: str = ""
    steps: int = 0
    wall_seconds: float = 0.0
    side_by_side: int = 0


@dataclass(frozen=True, kw_only=True, slots=True)
class Index:
    """The contents of experiment.json."""

    name: str
    experiment: str
    scale: str
    description: str
    figures: Sequence[str]
    thresholds: Mapping[str, Mapping[str, Any]]
    factors: Mapping[str, Sequence[Level]]
    runs: Sequence[RunEntry]

    def to_json(self) -> str:
        document = {"format": FORMAT, **asdict(self)}
        document["runs"] = [
            {to_camel(name): round(value, 3) if name == "wall_seconds" else value for name, value in run.items()}
            for run in document["runs"]
        ]
        return json.dumps(document, indent=2) + "\n"
