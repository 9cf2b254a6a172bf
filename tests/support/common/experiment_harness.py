"""A harness that runs an experiment against an in-memory cluster."""

from __future__ import annotations

import io
from pathlib import Path
from typing import Any
from unittest import mock

from rich.console import Console

from gala.experiment import definition, matrix, runner
from gala.experiment.folder import ExperimentFolder
from gala.experiment.matrix import Expansion
from gala.remote.experiments import ClusterBackend


def document(**fields: Any) -> dict[str, Any]:
    """Return an experiment definition with three seeds; `fields` override its spec."""
    return {
        "apiVersion": "gala.dev/v1alpha1",
        "kind": "GalaExperiment",
        "metadata": {"name": "poles"},
        "spec": {
            "figures": ["curves"],
            "base": {"environment": {"id": "CartPole-v1"}, "learners": 2, "totalSteps": 1000},
            "matrix": {"seed": ["1..3"]},
            **fields,
        },
    }


def expansion(seeds: str = "1..3", steps: int = 1000) -> Expansion:
    definition_document = document(matrix={"seed": [seeds]})
    definition_document["spec"]["base"]["totalSteps"] = steps
    return matrix.expand(definition.parse(definition_document))


class MemoryCluster:
    """The part of `RemoteCluster` that `ClusterBackend` uses. Each `find` advances the run's script by one status."""

    namespace = "default"
    cli_flags = ""

    def __init__(self, *statuses: dict[str, Any]) -> None:
        self.objects: dict[str, dict[str, Any]] = {}
        self.scripts: dict[str, list[dict[str, Any]]] = {}
        self.statuses = statuses or ({"state": "Running", "steps": 500}, {"state": "Succeeded", "steps": 1000})
        self.submitted: list[str] = []
        self.deleted: list[str] = []
        self.max_active = 0
        """The largest number of runs that were active at the same time."""

    def find(self, name: str) -> dict[str, Any] | None:
        found = self.objects.get(name)
        if found is not None and self.scripts[name]:
            found["status"] = {"observedGeneration": 1, **self.scripts[name].pop(0)}
        return found

    get = find

    def apply(self, document: dict[str, Any]) -> dict[str, Any]:
        name = document["metadata"]["name"]
        metadata = {**document["metadata"], "uid": f"uid-{name}", "generation": 1}
        self.objects[name] = {**document, "metadata": metadata}
        self.scripts.setdefault(name, [dict(status) for status in self.statuses])
        self.submitted.append(name)
        active = [it for it in self.objects.values() if it.get("status", {}).get("state") != "Succeeded"]
        self.max_active = max(self.max_active, len(active))
        return self.objects[name]

    def delete(self, name: str, uid: str) -> None:
        self.deleted.append(name)
        del self.objects[name], self.scripts[name]


class ExperimentHarness:
    """An experiment folder and an in-memory cluster, with the command's output captured."""

    def __init__(self, path: Path) -> None:
        self.cluster = MemoryCluster()
        self.folder = ExperimentFolder(path / "runs" / "poles")
        self.written = io.StringIO()

    def run_experiment(
        self,
        planned: Expansion,
        *,
        jobs: int | None = None,
        keep: bool = False,
        force: bool = False,
        unreachable_seconds: float = 30.0,
    ) -> int:
        backend = ClusterBackend(self.cluster, self.folder, jobs=jobs, keep=keep, echo=self._say)  # type: ignore[arg-type]
        seconds = {"POLL": 0.001, "LINE": 0.0, "RECORD": 0.0, "UNREACHABLE": unreachable_seconds}
        console = Console(file=self.written, width=200)
        with mock.patch.multiple(runner, **{f"{name}_SECONDS": value for name, value in seconds.items()}):
            return runner.run_experiment(planned, self.folder, backend, console=console, force=force)

    def states(self) -> dict[str, str]:
        return {name: entry["state"] for name, entry in self.folder.read_entries().items()}

    def _say(self, line: str) -> None:
        self.written.write(line + "\n")
