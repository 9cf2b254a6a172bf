"""A run in MLflow. The server keeps all state: the run is found by a tag, and other tags say what it has received."""

from __future__ import annotations

import hashlib
import json
import os
import re
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

import mlflow
from mlflow.entities import Metric, Param, RunTag
from mlflow.exceptions import MlflowException

from gala.errors import UsageError
from gala.processes.trackers import find_mlflow_uri
from gala.support.safe_json import count, json_object
from gala_worker.tracking.base import DEFAULT_GROUP, Row, Sent, Source

UID_TAG: Final = "gala.uid"
SENT_TAG: Final = "gala.sent."
"""Followed by a rank. The value is that rank's part of `Sent`, as JSON."""
CHANGED_TAG: Final = "gala.changed."
"""Followed by a setting that has changed since the run's start. MLflow's parameters are immutable."""
NAME_TAG: Final = "gala.name."
"""Followed by a metric's key that differs from its name in GALA, which is the value."""
ENDED_TAG: Final = "gala.endedBy"
"""The source of the run's last status: `learner`, which is provisional, or `run`. Empty while it is running."""
MAX_METRICS: Final = 900
MAX_PARAMETERS: Final = 100
MAX_TAGS: Final = 100
MAX_INCARNATIONS: Final = 200
"""With these, a request and a tag stay within the server's limits."""
STATUSES: Final = {"finished": "FINISHED", "failed": "FAILED", "stopped": "KILLED"}


class MlflowRun:
    """Implements `TrackerRun`."""

    def __init__(self, source: Source) -> None:
        plan = source.plan
        assert plan.spec.tracking is not None
        section = plan.spec.tracking.mlflow
        if section is None:
            raise UsageError("spec.tracking.mlflow is not set")
        uri = find_mlflow_uri(section)
        mlflow.set_tracking_uri(uri)  # uploads through the server read it from here
        self._client = mlflow.MlflowClient(uri)
        self._is_learner = source.rank is not None
        try:
            experiment = self._find_experiment(section.experiment or os.environ.get("MLFLOW_EXPERIMENT_NAME", ""))
        except MlflowException as error:
            if "Invalid Host header" not in str(error):  # the client has no field for this 403
                raise
            host = urlsplit(uri).netloc.rpartition("@")[2]
            raise PermissionError(
                f"the server does not accept the host name {host} (403); add it to the server's --allowed-hosts, or in "
                "a cluster use the Service's full name, which ends in .svc.cluster.local"
            ) from None
        run = self._find_run(experiment, plan.run_name, plan.run_uid)
        self._id, self._parameters = run.info.run_id, dict(run.data.params)
        self._changed = {key for key in run.data.tags if key.startswith(CHANGED_TAG)}
        self._keys = _read_keys(run.data.tags)
        """The metrics' keys by their names."""
        is_web = uri.startswith("http")
        self.url = f"{uri.rstrip('/')}/#/experiments/{experiment}/runs/{self._id}" if is_web else f"{self._id} in {uri}"
        self.sent: Sent | None = {
            int(rank): {key: count(number) or 0 for key, number in (json_object(value) or {}).items()}
            for tag, value in run.data.tags.items()
            if tag.startswith(SENT_TAG) and (rank := tag.removeprefix(SENT_TAG)).isdecimal()
        }

    def configure(self, settings: Mapping[str, Any]) -> None:
        texts = {key: _to_text(settings[name]) for name, key in _choose_keys(settings, {}).items()}
        new = [Param(key, text) for key, text in texts.items() if key not in self._parameters]
        for start in range(0, len(new), MAX_PARAMETERS):
            self._client.log_batch(self._id, params=new[start : start + MAX_PARAMETERS])
        self._parameters = texts | self._parameters
        for key, text in texts.items():
            if text != self._parameters[key] or CHANGED_TAG + key in self._changed:
                self._client.set_tag(self._id, CHANGED_TAG + key, text)
                self._changed.add(CHANGED_TAG + key)

    def mark_running(self) -> None:
        self._client.update_run(self._id, status="RUNNING")
        self._client.set_tag(self._id, ENDED_TAG, "")

    def keep_running(self) -> None:
        run = self._client.get_run(self._id)
        if run.info.status != "RUNNING" and run.data.tags.get(ENDED_TAG) != "run":
            self.mark_running()

    def send(self, rows: Sequence[Row], sent: Sent) -> None:
        self._add_keys({name for row in rows for name in row.values})
        # The server ignores a point that it has already, so a request whose answer was lost may be repeated.
        metrics = [
            Metric(self._keys[name], value, int(1000 * row.time), row.steps)
            for row in rows
            for name, value in row.values.items()
        ]
        while len(metrics) > MAX_METRICS:
            self._client.log_batch(self._id, metrics=metrics[:MAX_METRICS])
            del metrics[:MAX_METRICS]
        tags = [
            RunTag(f"{SENT_TAG}{rank}", json.dumps(dict(list(counts.items())[-MAX_INCARNATIONS:])))
            for rank, counts in sent.items()
        ]
        self._client.log_batch(self._id, metrics=metrics, tags=tags)

    def annotate(self, texts: Mapping[str, str]) -> None:
        for key, text in texts.items():
            self._client.set_tag(self._id, key, text)

    def upload(self, files: Sequence[Path]) -> None:
        for file in files:
            self._client.log_artifact(self._id, os.fspath(file), file.parent.name)

    def close(self, state: str | None) -> None:
        if state is None:
            return
        if self._is_learner:
            run = self._client.get_run(self._id)
            # The operator stops the other learners of a run that has failed.
            if run.data.tags.get(ENDED_TAG) == "run" or run.info.status == STATUSES["failed"]:
                return
        self._client.set_tag(self._id, ENDED_TAG, "learner" if self._is_learner else "run")
        self._client.set_terminated(self._id, STATUSES[state])

    def _add_keys(self, names: set[str]) -> None:
        """Give new metrics their keys, and record those that differ from the names, for the run's other processes."""
        if any(_to_key(name) != name for name in names - self._keys.keys()):
            self._keys |= _read_keys(self._client.get_run(self._id).data.tags)
        self._keys |= (new := _choose_keys(names, self._keys))
        tags = [RunTag(NAME_TAG + key, name) for name, key in new.items() if key != name]
        for start in range(0, len(tags), MAX_TAGS):
            self._client.log_batch(self._id, tags=tags[start : start + MAX_TAGS])

    def _find_experiment(self, name: str) -> str:
        """Return the id of the experiment `name`, creating it if need be; without a name, MLFLOW_EXPERIMENT_ID."""
        if not name and (given := os.environ.get("MLFLOW_EXPERIMENT_ID")):
            try:
                return str(self._client.get_experiment(given).experiment_id)
            except MlflowException as error:
                if error.error_code not in ("RESOURCE_DOES_NOT_EXIST", "INVALID_PARAMETER_VALUE"):
                    raise
                raise UsageError(
                    f"MLFLOW_EXPERIMENT_ID: MLflow has no experiment {given!r}; correct it, or set "
                    "spec.tracking.mlflow.experiment"
                ) from None
        name = name or DEFAULT_GROUP
        if (found := self._client.get_experiment_by_name(name)) is None:
            try:
                return str(self._client.create_experiment(name))
            except MlflowException:
                if (found := self._client.get_experiment_by_name(name)) is None:  # else another learner was faster
                    raise
        return str(found.experiment_id)

    def _find_run(self, experiment: str, name: str, uid: str) -> Any:
        """Return the run with the uid, creating it if need be.

        The server chooses a run's id, so two learners may each create one. The later sees both and deletes all but the
        oldest. A process that was writing to a deleted run gets an error, and opens the remaining one.
        """

        def search() -> list[Any]:
            runs = self._client.search_runs([experiment], f"tags.`{UID_TAG}` = '{uid}'")
            return sorted(runs, key=lambda run: (run.info.start_time, run.info.run_id))

        if not (runs := search()):
            created = self._client.create_run(experiment, tags={UID_TAG: uid}, run_name=name)
            runs = search() or [created]
        for duplicate in runs[1:]:
            self._client.delete_run(duplicate.info.run_id)
        return runs[0]


def _choose_keys(names: Iterable[str], known: Mapping[str, str]) -> dict[str, str]:
    """Return keys for the names that `known` lacks. Of those that `_to_key` makes equal, all but one get a suffix."""
    taken, keys = set(known.values()), {}
    for name in sorted(set(names) - known.keys(), key=lambda name: (_to_key(name) != name, name)):
        if (key := _to_key(name)) in taken:
            key = f"{key[:220]} {hashlib.sha256(name.encode(errors='replace')).hexdigest()[:8]}"
        taken.add(key)
        keys[name] = key
    return keys


def _read_keys(tags: Mapping[str, str]) -> dict[str, str]:
    return {name: tag.removeprefix(NAME_TAG) for tag, name in tags.items() if tag.startswith(NAME_TAG)}


def _to_key(name: str) -> str:
    """Return a name that MLflow accepts. It must also be a normal relative path."""
    parts = re.sub(r"[^\w.\- :/]", "_", name)[:230].split("/")
    return "/".join(part if part.strip(".") else "_" for part in parts)


def _to_text(value: Any) -> str:
    return (value if isinstance(value, str) else json.dumps(value))[:500]
