"""Availability of an ended run's final model: the one answer that `submit`, `status` and `fetch` all give."""

from __future__ import annotations

import shlex
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

from gala import names
from gala.crd.status_schema import COPIED, ON_VOLUME_ONLY, RESTORING, RESULT_GONE, SERVED, STORED, ResultArchive
from gala.display.table import format_duration
from gala.errors import UsageError
from gala.remote.client import RemoteCluster
from gala.remote.view import RunView
from gala.support.safe_json import count, iso_time, mapping, text

NO_MODEL: Final = "NoModel"
MIN_TTL_SECONDS: Final = 10
"""The operator keeps an ended run at least this long, whatever its ttlSecondsAfterFinished."""


@dataclass(frozen=True, kw_only=True, slots=True)
class ModelAvailability:
    """Whether a run's final model can be fetched, and the cause if it cannot."""

    reason: str
    """A reason of the ModelAvailable condition, or `NO_MODEL`."""
    cause: str = ""
    """Empty while the model is served or stored."""
    pod: str = ""
    """The pod that serves the model; empty unless it is served."""
    port: int = names.PORT_HTTP

    @property
    def is_fetchable(self) -> bool:
        """Whether `gala fetch` is expected to work, at once or after a short wait."""
        return self.reason in (SERVED, STORED, *COPIED, RESTORING)

    def describe(self, run: RunView, now: datetime, cli_flags: str) -> str:
        """Return a clause for the user. It suggests `gala fetch` only if that can work."""
        command = f"{format_fetch_command(run, cli_flags)}{describe_deadline(run, now)}"
        if self.reason in (SERVED, STORED, *COPIED):
            return command
        if self.reason == RESTORING:
            return f"the model is not served at the moment ({self.cause}); once it is: {command}"
        if self.reason == NO_MODEL:
            return "it has no final model"
        return f"the final model {'is lost' if self.reason == RESULT_GONE else 'cannot be fetched'} ({self.cause})"


def read_availability(run: RunView) -> ModelAvailability:
    """Return the model's availability according to the run's status."""
    if not run.final_model:
        return ModelAvailability(reason=NO_MODEL)
    if run.is_model_stored:  # neither deletion nor the clean-up of pods touches the storage
        return ModelAvailability(reason=STORED)
    if run.deleting:
        claim = text(run.spec, "checkpoint", "volume", "claimName")
        if claim:
            return ModelAvailability(reason=ON_VOLUME_ONLY, cause=f"the run was deleted; the model is on claim {claim}")
        return ModelAvailability(reason=RESULT_GONE, cause="the run was deleted")
    if archive := mapping(run.final_model, "archive"):
        return ModelAvailability(reason=ResultArchive.read(archive).reason)
    if (condition := run.recorded.condition("ModelAvailable")).is_false:
        cause = " ".join(condition.message.split()).removesuffix(".")
        return ModelAvailability(reason=condition.reason, cause=cause or condition.reason)
    pod = text(run.final_model, "location").removeprefix("pod/")
    port = count(run.final_model, "port") or names.PORT_HTTP
    return ModelAvailability(reason=SERVED, pod=pod or names.results_name(run.name), port=port)


def check_availability(cluster: RemoteCluster, run: RunView) -> ModelAvailability:
    """Return the model's availability after checking that its pod is running.

    The status can be out of date, for example while the operator is down. It is taken as it is if the user may not
    list pods.
    """
    reported = read_availability(run)
    if reported.reason != SERVED:
        return reported
    try:
        pods = cluster.list_pods(run.name, run.identity)
    except UsageError:
        return reported
    if any(pod.name == reported.pod and pod.running for pod in pods):
        return reported
    # The model may have moved to another pod since the run was read.
    latest = RunView.from_document(cluster.get(run.name))
    if latest.uid == run.uid and read_availability(latest) != reported:
        return check_availability(cluster, latest)
    cause = f"pod {reported.pod}, which served it, is no longer running"
    if text(run.final_model, "claimName"):  # not the spec's volume, which may be added after the end
        return ModelAvailability(reason=RESTORING, cause=f"{cause}; the operator serves it again from the run's volume")
    return ModelAvailability(reason=RESULT_GONE, cause=f"{cause}, and the model is on no claim")


def format_fetch_command(run: RunView, cli_flags: str) -> str:
    """Return the command that fetches an ended run. A stored run's URI also works after the run has been deleted."""
    return f"gala fetch {shlex.quote(run.storage_uri) if run.is_model_stored else run.name + cli_flags}"


def describe_deadline(run: RunView, now: datetime) -> str:
    """Return a note, to follow `gala fetch`, on when the run's TTL removes the model; empty if it does not."""
    ttl, end = count(run.spec, "runPolicy", "ttlSecondsAfterFinished"), iso_time(run.status, "completionTime")
    if ttl is None or end is None or run.is_model_stored:
        return ""
    end = max(end, run.created or end) if run.recorded.original_uid else end
    remaining = (end + timedelta(seconds=max(ttl, MIN_TTL_SECONDS)) - now).total_seconds()
    when = f"in {format_duration(remaining)}" if remaining >= 1 else "at any moment"
    return f" (spec.runPolicy.ttlSecondsAfterFinished deletes the run {when})"
