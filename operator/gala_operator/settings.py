"""The operator's settings: read from the environment once, by `__main__`. The chart sets them."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, fields
from typing import Annotated, Any, Final, Literal, get_type_hints

from pydantic import AfterValidator, BeforeValidator, Field, PlainValidator, TypeAdapter, ValidationError

from gala import names
from gala.errors import MISSING, Problem, SpecError, UsageError
from gala.placement.resources import BUILT_IN, ResourceDefaults
from gala.spec.base import DNS_LABEL, PATTERN_MESSAGES, QUANTITY, STORAGE_URI, is_dns_subdomain
from gala.spec.checks.admission import validate
from gala.spec.pod.worker import WorkerSettings
from gala.support.safe_json import json_object

PREFIX: Final = "GALA_OPERATOR_"

MAX_STORAGE_URI: Final = 448
"""With a slash and a namespace it stays within the 512 characters of `spec.storage.uri`."""

_Namespace = Annotated[str, Field(pattern=DNS_LABEL, max_length=63)]
_Seconds = Annotated[float, Field(ge=0, le=86_400)]
_Amount = Annotated[str, Field(pattern=QUANTITY, max_length=32)]


@dataclass(frozen=True, kw_only=True, slots=True)
class OperatorSettings:
    """The operator's settings. Each field is read from `GALA_OPERATOR_<NAME>`, and validated by its annotation."""

    namespaces: Annotated[tuple[_Namespace, ...], BeforeValidator(_split_list)] = ()
    """Namespaces to watch; empty for the whole cluster."""
    namespace: _Namespace = "default"
    """The operator's namespace, which holds the Lease."""
    identity: str = "gala-operator"
    """Identity of this replica: its pod's name."""
    worker_image: str = "registry.invalid/set-worker.image.repository"
    """Image for runs that name none. The default cannot be pulled: nobody can register a name under `.invalid`."""
    workers: Annotated[int, Field(ge=1, le=256)] = 16
    """Number of runs reconciled concurrently."""
    resync_seconds: Annotated[float, Field(ge=1.0, le=86_400)] = 300.0
    poll_seconds: Annotated[float, Field(ge=0.1, le=86_400)] = 10.0
    """Interval between polls of a run's learners."""
    status_seconds: _Seconds = 10.0
    """Minimum interval between status writes for training progress. Changes of state are written at once."""
    restart_seconds: _Seconds = 10.0
    """Back-off after a learner's second failure (the first waits a second). It doubles up to `restart_seconds_max`."""
    restart_seconds_max: _Seconds = 300.0
    http_port: Annotated[int, Field(ge=0, le=65_535)] = 8080
    """Port of /healthz, /readyz and /metrics."""
    leader_election: bool = False
    lease_seconds: Annotated[float, Field(ge=3, le=600)] = 15.0
    monitoring_namespace: _Namespace = ""
    """Namespace whose pods may scrape the learners; empty for none."""
    api_concurrency: Annotated[int, Field(ge=1, le=1024)] = 32
    """Maximum concurrent API requests, not counting those for the Lease."""
    log_format: Literal["json", "text"] = "json"
    default_storage_uri: Annotated[str, AfterValidator(_parse_bucket_uri)] = ""
    """Storage of runs that name none, with a folder for each namespace; empty for none."""
    default_storage_secret: Annotated[str, AfterValidator(_check_name)] = ""
    """Name of the Secret, in each run's namespace, with that storage's credentials; empty for none."""
    default_storage_class: Annotated[str, AfterValidator(_check_name)] = ""
    """The StorageClass of the claims of runs that name none; empty for the cluster's default."""
    mutual_tls: bool = True
    """Whether a new run that does not set `spec.gossip.tls` gets a certificate."""
    volcano_scheduler: Annotated[str, AfterValidator(_check_name)] = ""
    """The `schedulerName` whose runs get a PodGroup of Volcano; empty for none."""
    coscheduling_scheduler: Annotated[str, AfterValidator(_check_name)] = ""
    """The `schedulerName` whose runs get a PodGroup of scheduler-plugins; empty for none."""
    default_resources: bool = True
    """Whether the pods of a run that names neither CPU nor memory request the amounts below."""
    cpu_per_learner: _Amount = BUILT_IN.cpu_per_learner
    cpu_per_gpu_learner: _Amount = BUILT_IN.cpu_per_gpu_learner
    cpu_per_simulator: _Amount = BUILT_IN.cpu_per_simulator
    max_cpu_per_learner: _Amount = BUILT_IN.max_cpu_per_learner
    memory_per_learner: _Amount = BUILT_IN.memory_per_learner
    memory_per_gpu_learner: _Amount = BUILT_IN.memory_per_gpu_learner
    memory_per_simulator: _Amount = BUILT_IN.memory_per_simulator
    run_defaults: Annotated[WorkerSettings | None, PlainValidator(_parse_run_defaults)] = None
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
                problems.append(f"{variable} is not a setting; there are {', '.join(sorted(known))}")
                continue
            if not text.strip():
                continue
            name = known[variable]
            try:
                values[name] = TypeAdapter(hints[name]).validate_python(text.strip())
            except ValidationError as error:
                # A refused URI may have a password or a signature in it.
                value = MISSING if name in ("default_storage_uri", "run_defaults") else text
                problems.append(str(Problem(path=variable, value=value, message=_describe(error))))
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


def _describe(error: ValidationError) -> str:
    first = error.errors()[0]
    words = re.sub(r"^\w+ should", "must", first["msg"].partition(", unable to")[0]).removeprefix("Value error, ")
    return PATTERN_MESSAGES.get(first.get("ctx", {}).get("pattern", ""), words)


def _split_list(text: str) -> list[str]:
    return list(dict.fromkeys(part.strip() for part in text.split(",") if part.strip()))


def _parse_bucket_uri(text: str) -> str:
    """Refuse `file://`, which needs a volume that only a run can mount."""
    if len(text) > MAX_STORAGE_URI or text.startswith("file:") or re.fullmatch(STORAGE_URI, text) is None:
        raise ValueError(
            "must be s3://bucket/prefix, gs://bucket/prefix or az://container/prefix, without credentials and with at"
            f" most {MAX_STORAGE_URI} characters"
        )
    return text.rstrip("/")


def _check_name(text: str) -> str:
    if not is_dns_subdomain(text):
        raise ValueError("must be a name of lower-case letters, digits, hyphens and dots")
    return text


def _parse_run_defaults(text: str) -> WorkerSettings:
    """Validate them as the same fields of a run, so that a default allows nothing that a run may not set."""
    known = ("labels", "annotations", "nodeSelector", "tolerations", "priorityClassName", "imagePullSecrets")
    if (given := json_object(text.encode())) is None or not given.keys() <= set(known):
        raise ValueError(f"must be a JSON object with some of the keys {', '.join(known)}")
    worker = {key: given.get(key) or None for key in known}
    metadata = {key: worker.pop(key) for key in ("labels", "annotations")}
    worker["podTemplate"] = {"metadata": metadata, "spec": {"imagePullSecrets": worker.pop("imagePullSecrets")}}
    try:
        return validate(names.wrap_spec("any", {"environment": {"id": "any"}, "worker": worker})).spec.worker
    except SpecError as error:
        problems = "; ".join(map(str, error.problems))
        raise ValueError(re.sub(r"spec\.worker(\.podTemplate\.\w+)?", "runDefaults", problems)) from error
