"""The operator's settings: read from the environment once, by `__main__`. The chart sets them."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, fields
from typing import Annotated, Any, Final, get_type_hints

from gala import names
from gala.errors import MISSING, Problem, SpecError, UsageError
from gala.placement.resources import BUILT_IN, ResourceDefaults
from gala.spec.base import QUANTITY, STORAGE_URI, is_dns_subdomain
from gala.spec.checks.admission import validate
from gala.spec.pod.worker import WorkerSettings
from gala.support.safe_json import json_object

PREFIX: Final = "GALA_OPERATOR_"

SERVICE_LINK: Final = re.compile(r"(\w+_)?(SERVICE_HOST|SERVICE_PORT(_\w+)?|PORT(_\d+_(TCP|UDP|SCTP)(_\w+)?)?)")
"""Matches the variables that Kubernetes injects for a Service named gala-operator or gala-operator-*."""

DNS_LABEL: Final = re.compile(r"[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?")

MAX_STORAGE_URI: Final = 448
"""With a slash and a namespace it stays within the 512 characters of `spec.storage.uri`."""


@dataclass(frozen=True, kw_only=True, slots=True)
class OperatorSettings:
    """The operator's settings. Each field is read from `GALA_OPERATOR_<NAME>` by the parser in its annotation."""

    namespaces: Annotated[tuple[str, ...], _parse_namespaces] = ()
    """Namespaces to watch; empty for the whole cluster."""
    namespace: Annotated[str, _parse_namespace] = "default"
    """The operator's namespace, which holds the Lease."""
    identity: Annotated[str, str] = "gala-operator"
    """Identity of this replica: its pod's name."""
    worker_image: Annotated[str, str] = "registry.invalid/set-worker.image.repository"
    """Image for runs that name none. The default cannot be pulled: nobody can register a name under `.invalid`."""
    workers: Annotated[int, _integer_parser(1, 256)] = 16
    """Number of runs reconciled concurrently."""
    resync_seconds: Annotated[float, _seconds_parser(1.0)] = 300.0
    poll_seconds: Annotated[float, _seconds_parser(0.1)] = 10.0
    """Interval between polls of a run's learners."""
    status_seconds: Annotated[float, _seconds_parser(0.0)] = 10.0
    """Minimum interval between status writes for training progress. Changes of state are written at once."""
    restart_seconds: Annotated[float, _seconds_parser(0.0)] = 10.0
    """Back-off after a learner's second failure (the first waits a second). It doubles up to `restart_seconds_max`."""
    restart_seconds_max: Annotated[float, _seconds_parser(0.0)] = 300.0
    http_port: Annotated[int, _integer_parser(0, 65_535)] = 8080
    """Port of /healthz, /readyz and /metrics."""
    leader_election: Annotated[bool, _parse_flag] = False
    lease_seconds: Annotated[float, _seconds_parser(3.0, 600.0)] = 15.0
    monitoring_namespace: Annotated[str, _parse_namespace] = ""
    """Namespace whose pods may scrape the learners; empty for none."""
    api_concurrency: Annotated[int, _integer_parser(1, 1024)] = 32
    """Maximum concurrent API requests, not counting those for the Lease."""
    log_format: Annotated[str, _parse_log_format] = "json"
    """json or text."""
    default_storage_uri: Annotated[str, _parse_bucket_uri] = ""
    """Storage of runs that name none, with a folder for each namespace; empty for none."""
    default_storage_secret: Annotated[str, _parse_secret_name] = ""
    """Name of the Secret, in each run's namespace, with that storage's credentials; empty for none."""
    mutual_tls: Annotated[bool, _parse_flag] = True
    """Whether a new run that does not set `spec.gossip.tls` gets a certificate."""
    volcano_scheduler: Annotated[str, _parse_scheduler_name] = ""
    """The `schedulerName` whose runs get a PodGroup of Volcano; empty for none."""
    coscheduling_scheduler: Annotated[str, _parse_scheduler_name] = ""
    """The `schedulerName` whose runs get a PodGroup of scheduler-plugins; empty for none."""
    default_resources: Annotated[bool, _parse_flag] = True
    """Whether the pods of a run that names neither CPU nor memory request the amounts below."""
    cpu_per_learner: Annotated[str, _parse_amount] = BUILT_IN.cpu_per_learner
    cpu_per_gpu_learner: Annotated[str, _parse_amount] = BUILT_IN.cpu_per_gpu_learner
    cpu_per_simulator: Annotated[str, _parse_amount] = BUILT_IN.cpu_per_simulator
    max_cpu_per_learner: Annotated[str, _parse_amount] = BUILT_IN.max_cpu_per_learner
    memory_per_learner: Annotated[str, _parse_amount] = BUILT_IN.memory_per_learner
    memory_per_gpu_learner: Annotated[str, _parse_amount] = BUILT_IN.memory_per_gpu_learner
    memory_per_simulator: Annotated[str, _parse_amount] = BUILT_IN.memory_per_simulator
    run_defaults: Annotated[WorkerSettings | None, _parse_run_defaults] = None
    """The chart's `runDefaults` as JSON; see `manifests.defaults`."""

    @property
    def resource_defaults(self) -> ResourceDefaults | None:
        """The default requests; None if they are switched off."""
        amounts = {field.name: getattr(self, field.name) for field in fields(ResourceDefaults)}
        return ResourceDefaults(**amounts) if self.default_resources else None

    @classmethod
    def from_environment(cls, environment: Mapping[str, str]) -> OperatorSettings:
        """Read GALA_OPERATOR_*. An empty variable counts as unset.

        Raises:
            UsageError: variables are unknown or invalid; the message names all of them.
        """
        hints = get_type_hints(cls, include_extras=True)
        known = {PREFIX + name.upper(): name for name in hints}
        values: dict[str, Any] = {}
        problems: list[str] = []
        for variable, text in sorted(environment.items()):
            if not variable.startswith(PREFIX):
                continue
            if variable not in known:
                if SERVICE_LINK.fullmatch(variable.removeprefix(PREFIX)) is None:
                    problems.append(f"{variable} is not a setting; there are {', '.join(sorted(known))}")
                continue
            if not text.strip():
                continue
            name = known[variable]
            try:
                values[name] = hints[name].__metadata__[0](text.strip())
            except ValueError as error:
                # A refused URI may have a password or a signature in it.
                value = MISSING if name in ("default_storage_uri", "run_defaults") else text
                problems.append(str(Problem(path=variable, value=value, message=str(error))))
        settings = cls(**values)
        if settings.restart_seconds_max < settings.restart_seconds:
            problems.append(
                f"{PREFIX}RESTART_SECONDS_MAX: must be at least {PREFIX}RESTART_SECONDS"
                f" ({settings.restart_seconds:g}), got {settings.restart_seconds_max:g}"
            )
        if settings.volcano_scheduler and settings.volcano_scheduler == settings.coscheduling_scheduler:
            problems.append(
                f"{PREFIX}VOLCANO_SCHEDULER: must differ from {PREFIX}COSCHEDULING_SCHEDULER,"
                f" got {settings.volcano_scheduler} for both"
            )
        if problems:
            raise UsageError("\n".join(problems))
        return settings


def _seconds_parser(least: float, most: float = 86_400.0) -> Callable[[str], float]:
    def read(text: str) -> float:
        try:
            value = float(text)
        except ValueError:
            value = -1.0
        if not least <= value <= most:
            raise ValueError(f"must be a number of seconds from {least:g} to {most:g}")
        return value

    return read


def _integer_parser(least: int, most: int) -> Callable[[str], int]:
    def read(text: str) -> int:
        if not re.fullmatch(r"\d{1,9}", text) or not least <= int(text) <= most:
            raise ValueError(f"must be an integer from {least} to {most}")
        return int(text)

    return read


def _parse_flag(text: str) -> bool:
    if text.lower() not in ("true", "false"):
        raise ValueError("must be true or false")
    return text.lower() == "true"


def _parse_namespace(text: str) -> str:
    if DNS_LABEL.fullmatch(text) is None:
        raise ValueError("must be the name of a namespace: lower-case letters, digits and hyphens")
    return text


def _parse_namespaces(text: str) -> tuple[str, ...]:
    return tuple(dict.fromkeys(_parse_namespace(part.strip()) for part in text.split(",") if part.strip()))


def _parse_bucket_uri(text: str) -> str:
    """Refuse `file://`, which needs a volume that only a run can mount."""
    if len(text) > MAX_STORAGE_URI or text.startswith("file:") or re.fullmatch(STORAGE_URI, text) is None:
        raise ValueError(
            "must be s3://bucket/prefix, gs://bucket/prefix or az://container/prefix, without credentials and with at"
            f" most {MAX_STORAGE_URI} characters"
        )
    return text.rstrip("/")


def _parse_secret_name(text: str) -> str:
    if not is_dns_subdomain(text):
        raise ValueError("must be the name of a Secret: lower-case letters, digits, hyphens and dots")
    return text


def _parse_scheduler_name(text: str) -> str:
    if not is_dns_subdomain(text):
        raise ValueError("must be the name of a scheduler, such as volcano or default-scheduler")
    return text


def _parse_amount(text: str) -> str:
    if len(text) > 32 or re.fullmatch(QUANTITY, text) is None:
        raise ValueError("must be a quantity, such as 2, 500m or 4Gi")
    return text


def _parse_run_defaults(text: str) -> WorkerSettings:
    """Validate them as the same fields of a run, so that a default allows nothing that a run may not set."""
    known = ("labels", "annotations", "nodeSelector", "tolerations", "priorityClassName", "imagePullSecrets")
    if (given := json_object(text.encode())) is None or not given.keys() <= set(known):
        raise ValueError(f"must be a JSON object with some of the keys {', '.join(known)}")
    worker = {key: given.get(key) or None for key in known}
    metadata = {key: worker.pop(key) for key in ("labels", "annotations")}
    worker["podTemplate"] = {"metadata": metadata, "spec": {"imagePullSecrets": worker.pop("imagePullSecrets")}}
    run = {"apiVersion": names.API_VERSION, "kind": names.KIND, "metadata": {"name": "any"}}
    try:
        return validate({**run, "spec": {"environment": {"id": "any"}, "worker": worker}}).spec.worker
    except SpecError as error:
        problems = "; ".join(map(str, error.problems))
        raise ValueError(re.sub(r"spec\.worker(\.podTemplate\.\w+)?", "runDefaults", problems)) from error


def _parse_log_format(text: str) -> str:
    if text not in ("json", "text"):
        raise ValueError("must be json or text")
    return text
