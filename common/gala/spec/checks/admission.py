"""Checks for a run that is about to enter a cluster: settings with which its pods or claims could never start.

They are separate from `parse`, which also reads stored runs and plans. Those must keep opening, and a local run never
uses its pod settings. `gala.crd.admission_rules` repeats in CEL the checks that CEL can express.
"""

from __future__ import annotations

import contextlib
import ipaddress
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from pathlib import PurePosixPath
from posixpath import normpath
from typing import Any, Final

from pydantic import ValidationError

from gala import names
from gala.errors import MISSING, Problem, SpecError
from gala.spec import code
from gala.spec.base import LABEL_KEY, LABEL_VALUE, PATTERN_MESSAGES, QUANTITY, is_dns_subdomain, is_qualified_name
from gala.spec.credentials import find_credentials
from gala.spec.hooks import TRACKER_CREDENTIALS
from gala.spec.parsing import problems
from gala.spec.parsing.spellings import find_python_spellings
from gala.spec.pod.affinity import PodSpecAffinity
from gala.spec.pod.dns import DnsConfig
from gala.spec.pod.init_containers import InitContainer, SidecarResources
from gala.spec.pod.quantity import parse_quantity
from gala.spec.pod.volumes import Volume, VolumeMount
from gala.spec.pod.worker import PodSpec, Resources, WorkerSettings, is_extended_resource
from gala.spec.run import GalaRun, RunSpec, parse
from gala.spec.storage import find_credential_problems
from gala.support.safe_json import at, text

MAX_ANNOTATION_BYTES: Final = 256 * 1024
"""The API server's limit on the keys and values of one object's annotations together."""
MIN_MEMORY_LIMIT: Final = "6Mi"
"""Container runtimes cannot start a container with less."""

ABOVE_LIMIT: Final = ("must not exceed the limit of the same resource", "lower the request or raise the limit")
EMPTY_CLAIM: Final = ("must be greater than 0", "give a size such as 10Gi")
MALFORMED_KEY: Final = (
    "must have keys such as example.com/gpu",
    "use an optional DNS subdomain and a slash, then at most 63 letters, digits, inner dashes, underscores and dots",
)
POD_GROUP: Final = (
    "must not make the pods a Kueue pod group",
    "remove the pod-group keys and keep kueue.x-k8s.io/queue-name: the operator makes the groups",
)
"""Message and remedy of the checks that the CRD repeats."""

_OVERCOMMITTABLE: Final = ("cpu", "memory", "ephemeral-storage")
_HUGE_PAGES: Final = "hugepages-"
_DATA_KEY: Final = re.compile(r"(?!\.$|\.\.)[-._a-zA-Z0-9]+")
_POD_FIELDS: Final = (
    *("metadata.name", "metadata.namespace", "metadata.uid", "spec.nodeName", "spec.serviceAccountName"),
    *("status.hostIP", "status.hostIPs", "status.podIP", "status.podIPs"),
)
_POD_KEY: Final = re.compile(r"metadata\.(labels|annotations)\['(.*)'\]")
_SEARCH_DOMAIN: Final = re.compile(r"\.|[-_a-z0-9]+(\.[-_a-z0-9]+)*\.?")
_IMAGE_PART: Final = r"[a-z0-9]+(?:(?:[._]|__|-+)[a-z0-9]+)*"
_IMAGE: Final = re.compile(
    rf"(?:(?:[A-Za-z0-9.-]+|\[[0-9A-Fa-f:]+\])(?::[0-9]+)?/)?{_IMAGE_PART}(?:/{_IMAGE_PART})*"
    r"(?::\w[\w.-]{0,127})?(?:@[A-Za-z][-+._A-Za-z0-9]*:[0-9A-Fa-f]{32,})?"
)


def validate(data: Mapping[str, Any]) -> GalaRun:
    """Parse a new document as `parse` does; also refuse Python spellings, and a run that cannot start in a cluster.

    Raises: SpecError with every problem of the document.
    """
    try:
        run = parse(data)
    except SpecError as error:
        raise SpecError([*error.problems, *find_python_spellings(data), *_check_valid_sections(data)]) from error
    found = [*_check_generate_name(data["metadata"].get("generateName")), *find_cluster_problems(run)]
    if found := found + _check_credentials(run.spec) + find_python_spellings(data):
        raise SpecError(found)
    return run


def check_new_document(data: Mapping[str, Any]) -> None:
    """Refuse Python spellings and credentials in `kwargs`. Raises: SpecError with all of them.

    A run with storage may be a stored one, so the launcher looks for its credentials once it knows.
    """
    may_be_stored = at(data, "spec", "storage") or at(data, "spec", "base", "storage")
    if found := find_python_spellings(data) + ([] if may_be_stored else find_credentials(data)):
        raise SpecError(found)


def find_cluster_problems(run: GalaRun) -> list[Problem]:
    """Return the settings of a parsed run that an API server would refuse, or that would keep its pods from running."""
    found = [
        *_check_metadata("metadata", run.metadata.labels, run.metadata.annotations),
        *_check_pod_group("metadata", run.metadata.labels, run.metadata.annotations),
        *_check_worker("spec.worker", run.spec.worker),
        *_check_object_names("spec.gossip.tls", secretName=run.spec.gossip.tls.secret_name),
        *code.list_problems(run.spec.code),
        *find_credentials(run.document()),
    ]
    if (common := run.spec.common_metadata) is not None:
        for check in (_check_metadata, _check_pod_group):
            found += check("spec.commonMetadata", common.labels, common.annotations)
    if run.spec.storage is not None:
        found += _check_object_names("spec.storage", secretName=run.spec.storage.secret_name)
    if run.spec.tracking is not None:
        found += _check_object_names("spec.tracking", secretName=run.spec.tracking.secret_name)
    if run.spec.code is not None and (kept := run.spec.code.bundle) is not None:
        found += _check_object_names(
            "spec.code.bundle", secretName=kept.secret_name, configMapName=kept.config_map_name
        )
    if (volume := run.spec.checkpoint.volume) is not None:
        path = "spec.checkpoint.volume"
        found += _check_object_names(path, claimName=volume.claim_name, storageClassName=volume.storage_class_name)
        if volume.size is not None and parse_quantity(volume.size) == 0:
            found.append(_problem(f"{path}.size", volume.size, *EMPTY_CLAIM))
    return found


def find_local_references(run: GalaRun) -> list[Problem]:
    """Return the settings that name files which no pod can reach: code that is not packed, or a `file://` storage.

    They are valid in a user's file, so only a run that has been packed, and given the operator's default storage, is
    checked. Since the run may only now have storage, credentials that are written out are reported too. The result does
    not repeat `find_cluster_problems`.
    """
    spec = run.spec
    reported = code.list_problems(spec.code)
    found = code.list_cluster_problems(spec.code, has_storage=spec.storage is not None)
    found = [problem for problem in found if problem not in reported]
    return [*found, *_check_storage_folder(spec), *_check_credentials(spec)]


def _check_credentials(spec: RunSpec) -> list[Problem]:
    """A run that uses no object storage or no tracker may have such variables, as runs did before there was any."""
    sources = [spec.policy.pretrained, *(each.run for each in spec.experience or ())]
    uses_storage = spec.storage is not None or any("://" in (each or "") for each in sources)
    found = find_credential_problems(spec.worker.env) if uses_storage else []
    for index, variable in enumerate(spec.worker.env if spec.tracking else ()):
        if variable.name in TRACKER_CREDENTIALS and variable.value:
            message = f"must not hold {variable.name}, because the spec is copied into plans and run folders"
            remedy = "put it into a Secret, and name that in spec.tracking.secretName"
            found.append(_problem(f"spec.worker.env[{index}].value", MISSING, message, remedy))
    return found


def _check_storage_folder(spec: RunSpec) -> Iterator[Problem]:
    """A folder outlives the pods, and is the same in all of them, only on an existing claim or an NFS export."""
    if spec.storage is None or not spec.storage.uri.startswith("file://"):
        return
    folder = PurePosixPath(normpath("/" + spec.storage.uri.removeprefix("file://").lstrip("/")))
    pod = spec.worker.pod_template.spec if spec.worker.pod_template else PodSpec()
    claims = {each.name for each in pod.volumes if each.keeps_files}
    mounts = [mount for mount in pod.volume_mounts if folder.is_relative_to(mount.mount_path)]
    innermost = max(mounts, key=lambda mount: len(PurePosixPath(mount.mount_path).parts), default=None)
    if folder.is_relative_to(names.OUTPUT_MOUNT):
        message = f"must not be in {names.OUTPUT_MOUNT}, the pods' working folder"
    elif innermost is None or innermost.read_only or innermost.name not in claims:
        message = "must be on a writable claim or NFS volume that all pods mount, or its files would be lost with them"
    else:
        return
    remedy = "use s3://, gs:// or az://, or a folder on a ReadWriteMany claim that spec.worker.podTemplate mounts"
    yield _problem("spec.storage.uri", spec.storage.uri, message, remedy)


def _check_valid_sections(data: Mapping[str, Any]) -> Iterator[Problem]:
    """Check the sections of an invalid document that parse by themselves, so that one error does not hide others."""
    given = data.get("spec") if isinstance(data, Mapping) and data.get("kind") == names.KIND else None
    if not isinstance(given, Mapping):
        return
    spec = {"environment": {"id": "any"}}
    minimal = names.wrap_spec("any", spec)
    sections: list[dict[str, Any]] = [{"metadata": data.get("metadata")}]
    sections += [{"spec": {**spec, name: given.get(name)}} for name in ("worker", "gossip", "checkpoint", "code")]
    for section in sections:
        with contextlib.suppress(SpecError):
            yield from find_cluster_problems(parse(minimal | section))


def _problem(path: str, value: object, message: str, remedy: str = "") -> Problem:
    return Problem(path=path, value=value, message=message, remedy=remedy)


def _check_generate_name(prefix: object) -> Iterator[Problem]:
    """An API server checks `generateName` even when `name` is set and the prefix is not used."""
    if prefix not in (None, "") and not (isinstance(prefix, str) and is_dns_subdomain(re.sub(r".-\Z", "a", prefix))):
        yield _problem("metadata.generateName", prefix, "must be the beginning of a name, such as pong-")


def _check_metadata(path: str, labels: Mapping[str, str], annotations: Mapping[str, str]) -> Iterator[Problem]:
    yield from _check_keys(f"{path}.labels", labels)
    for key in annotations:
        if not is_qualified_name(key.lower()):
            yield _problem(f"{path}.annotations", key, *MALFORMED_KEY)
    size = sum(len(f"{key}{value}".encode()) for key, value in annotations.items())
    if size > MAX_ANNOTATION_BYTES:
        yield _problem(f"{path}.annotations", size, f"must have at most {MAX_ANNOTATION_BYTES} bytes", "shorten them")


def _check_keys(path: str, keys: Iterable[str]) -> Iterator[Problem]:
    return (_problem(path, key, *MALFORMED_KEY) for key in keys if not is_qualified_name(key))


def _check_key(path: str, key: str | None) -> Iterator[Problem]:
    if key and not is_qualified_name(key):
        yield _problem(path, key, PATTERN_MESSAGES[LABEL_KEY])


def _check_pod_group(path: str, labels: Mapping[str, str], annotations: Mapping[str, str]) -> Iterator[Problem]:
    for field, keys in (("labels", labels), ("annotations", annotations)):
        for key in keys:
            if key.startswith(names.KUEUE_POD_GROUP_PREFIXES):
                yield _problem(f"{path}.{field}", key, *POD_GROUP)


def _check_object_names(path: str, **fields: str | None) -> Iterator[Problem]:
    for field, name in fields.items():
        if name is not None and not is_dns_subdomain(name):
            remedy = "begin and end each part between dots with a letter or digit"
            yield _problem(f"{path}.{field}", name, "must be a DNS subdomain name", remedy)


def _check_data_key(path: str, key: str) -> Iterator[Problem]:
    if not _DATA_KEY.fullmatch(key):
        remedy = "use letters, digits, dashes, underscores and dots, and do not begin with two dots"
        yield _problem(path, key, "must be a key of a Secret or ConfigMap", remedy)


def _check_image(path: str, image: str | None) -> Iterator[Problem]:
    if image is not None and not _IMAGE.fullmatch(image):
        remedy = "write [host/]name[:tag][@digest], with the name in lower case"
        yield _problem(path, image, "must be an image reference", remedy)


def _check_worker(path: str, worker: WorkerSettings) -> Iterator[Problem]:
    yield from _check_image(f"{path}.image", worker.image)
    yield from _check_resources(f"{path}.resources", worker.resources)
    yield from _check_key(f"{path}.gpuResourceName", worker.gpu_resource_name)
    yield from _check_claims(path, worker)
    yield from _check_keys(f"{path}.nodeSelector", worker.node_selector)
    for index, toleration in enumerate(worker.tolerations):
        yield from _check_key(f"{path}.tolerations[{index}].key", toleration.key)
        if toleration.value and not re.fullmatch(LABEL_VALUE, toleration.value):
            yield _problem(f"{path}.tolerations[{index}].value", toleration.value, PATTERN_MESSAGES[LABEL_VALUE])
    if worker.affinity is not None:
        yield from _check_affinity(f"{path}.affinity", worker.affinity.model_dump(mode="json"))
    yield from _check_object_names(
        path, priorityClassName=worker.priority_class_name, serviceAccountName=worker.service_account_name
    )
    yield from _check_variables(path, worker)
    if (template := worker.pod_template) is not None:
        for check in (_check_metadata, _check_pod_group):
            yield from check(f"{path}.podTemplate.metadata", template.metadata.labels, template.metadata.annotations)
        yield from _check_pod_spec(f"{path}.podTemplate.spec", template.spec)
        for index, container in enumerate(template.spec.init_containers or ()):
            yield from _check_container(f"{path}.podTemplate.spec.initContainers[{index}]", container, worker)


def _check_claims(path: str, worker: WorkerSettings) -> Iterator[Problem]:
    pod = worker.pod_template.spec if worker.pod_template else PodSpec()
    learners, sidecars = ({claim.name for claim in each.resource_claims or ()} for each in (worker, pod))
    used = {name for sidecar in worker.sidecars for name in sidecar.claim_names}
    for place, claims in ((path, worker.resource_claims), (f"{path}.podTemplate.spec", pod.resource_claims)):
        for index, claim in enumerate(claims or ()):
            yield from _check_object_names(
                f"{place}.resourceClaims[{index}]",
                resourceClaimTemplateName=claim.resource_claim_template_name,
                resourceClaimName=claim.resource_claim_name,
            )
    for name in sorted(sidecars ^ (used - learners)):
        message = f"must list exactly the names in the sidecars' resources.claims that {path}.resourceClaims lacks"
        remedy = "remove that claim, or give it to a sidecar" if name in sidecars else "add a claim of that name"
        yield _problem(f"{path}.podTemplate.spec.resourceClaims", name, message, remedy)


def _check_container(path: str, container: InitContainer, worker: WorkerSettings) -> Iterator[Problem]:
    yield from _check_image(f"{path}.image", container.image)
    yield from _check_mounts(path, container.volume_mounts)
    yield from _check_variables(path, container)
    if container.resources is not None:
        yield from _check_resources(f"{path}.resources", container.resources, is_worker=False)
    taken = range(names.PORT_SUPERVISOR, names.PORT_GOSSIP + names.PORTS_PER_LEARNER * (worker.learners_per_pod or 1))
    named = [port.name for port in container.ports or ()]
    for index, port in enumerate(container.ports or ()):
        if port.container_port in taken and port.protocol in (None, "TCP"):
            message = f"must not be one of the learners' ports, {taken[0]} to {taken[-1]}"
            yield _problem(f"{path}.ports[{index}].containerPort", port.container_port, message, "use another")
        if port.name and (port.name in named[:index] or "--" in port.name or not port.name.islower()):
            yield _problem(f"{path}.ports[{index}].name", port.name, "must be unique, with a letter and without --")
    fields = container.model_dump(mode="json")
    for probe in ("startupProbe", "livenessProbe", "readinessProbe", "lifecycle.postStart", "lifecycle.preStop"):
        for key in (f"{probe}.tcpSocket.port", f"{probe}.httpGet.port"):
            if (name := text(fields, *key.split("."))) and name not in named:
                yield _problem(f"{path}.{key}", name, "must be a number, or a name in the container's ports")
        if probe != "readinessProbe" and (threshold := at(fields, probe, "successThreshold")) not in (None, 1):
            yield _problem(f"{path}.{probe}.successThreshold", threshold, "must be 1", "remove it")


def _check_variables(path: str, container: WorkerSettings | InitContainer) -> Iterator[Problem]:
    for index, each in enumerate(container.env_from or ()):
        for field, whole in (("secretRef", each.secret_ref), ("configMapRef", each.config_map_ref)):
            yield from _check_object_names(f"{path}.envFrom[{index}].{field}", name=whole.name if whole else None)
    for index, variable in enumerate(container.env or ()):
        if (source := variable.value_from) is not None:
            for field, ref in (("secretKeyRef", source.secret_key_ref), ("configMapKeyRef", source.config_map_key_ref)):
                if ref is not None:
                    yield from _check_object_names(f"{path}.env[{index}].valueFrom.{field}", name=ref.name)
                    yield from _check_data_key(f"{path}.env[{index}].valueFrom.{field}.key", ref.key)
            if source.field_ref is not None:
                entry = f"{path}.env[{index}].valueFrom.fieldRef.fieldPath"
                yield from _check_field_path(entry, source.field_ref.field_path)


def _check_field_path(path: str, field: str) -> Iterator[Problem]:
    key = _POD_KEY.fullmatch(field)
    if field not in _POD_FIELDS and not (key and is_qualified_name(key[2] if key[1] == "labels" else key[2].lower())):
        remedy = f"use {', '.join(_POD_FIELDS)}, metadata.labels['KEY'] or metadata.annotations['KEY']"
        yield _problem(path, field, "must be a field that a pod offers as a variable", remedy)


def _check_affinity(path: str, affinity: Mapping[str, Any]) -> Iterator[Problem]:
    try:
        PodSpecAffinity.model_validate(affinity, by_alias=True, by_name=False)
    except ValidationError as error:
        for problem in problems.translate_errors(PodSpecAffinity, affinity, error):
            message = problem.message.replace(PodSpecAffinity.__name__, "a pod's affinity")
            yield replace(problem, path=f"{path}.{problem.path}", message=message)


def _check_resources(
    path: str, resources: Resources | SidecarResources, *, is_worker: bool = True
) -> Iterator[Problem]:
    requests, limits = resources.requests, resources.limits
    for field, amounts in (("requests", requests), ("limits", limits)):
        for name, amount in amounts.items():
            yield from _check_resource(f"{path}.{field}.{name}", name, amount)
    for name, request in requests.items():
        limit = limits.get(name)
        if limit is not None and parse_quantity(request) > parse_quantity(limit):
            message, remedy = ABOVE_LIMIT
            yield _problem(f"{path}.requests.{name}", request, f"{message} ({limit})", remedy)
        elif (is_extended_resource(name) or name.startswith(_HUGE_PAGES)) and (
            limit is None or parse_quantity(request) != parse_quantity(limit)
        ):
            remedy = f"set limits.{name} to the same amount: this resource cannot be overcommitted"
            yield _problem(f"{path}.requests.{name}", request, f"must equal its limit ({limit or 'unset'})", remedy)
    named = {*requests, *limits}
    if any(name.startswith(_HUGE_PAGES) for name in named) and not named & {"cpu", "memory"}:
        yield _problem(path, MISSING, "must have cpu or memory when it has huge pages", "add one of the two")
    if is_worker and "memory" in limits and 0 < parse_quantity(limits["memory"]) < parse_quantity(MIN_MEMORY_LIMIT):
        remedy = "give a unit such as Mi or Gi: a plain number is bytes, and m is a thousandth of a byte"
        yield _problem(f"{path}.limits.memory", limits["memory"], f"must be at least {MIN_MEMORY_LIMIT}", remedy)


def _check_resource(path: str, name: str, amount: str) -> Iterator[Problem]:
    page = name.removeprefix(_HUGE_PAGES)
    if page != name and re.fullmatch(QUANTITY, page) and parse_quantity(page) >= 1:
        if parse_quantity(amount) % parse_quantity(page):
            yield _problem(path, amount, f"must be a multiple of the page size {page}")
    elif name not in _OVERCOMMITTABLE and not (
        "/" in name and is_qualified_name(name) and not name.startswith("requests.")
    ):
        remedy = "for GPUs set spec.worker.gpus" if "gpu" in name.lower() else ""
        remedy = remedy or problems.did_you_mean(name, _OVERCOMMITTABLE)
        known = f"{', '.join(_OVERCOMMITTABLE)}, hugepages-<size> or an extended resource such as example.com/device"
        yield _problem(path, MISSING, f"is not a resource of a container: {known}", remedy)
    elif is_extended_resource(name) and parse_quantity(amount).denominator != 1:
        yield _problem(path, amount, "must be a whole number", "an extended resource cannot be divided")


def _check_pod_spec(path: str, pod: PodSpec) -> Iterator[Problem]:
    for index, volume in enumerate(pod.volumes):
        yield from _check_volume(f"{path}.volumes[{index}]", volume)
    yield from _check_mounts(path, pod.volume_mounts)
    yield from _check_name_resolution(path, pod)
    for index, secret in enumerate(pod.image_pull_secrets):
        yield from _check_object_names(f"{path}.imagePullSecrets[{index}]", name=secret.name)
    yield from _check_object_names(path, runtimeClassName=pod.runtime_class_name)
    seen = set()
    for index, constraint in enumerate(pod.topology_spread_constraints):
        entry = f"{path}.topologySpreadConstraints[{index}]"
        yield from _check_key(f"{entry}.topologyKey", constraint.topology_key)
        if (pair := (constraint.topology_key, constraint.when_unsatisfiable)) in seen:
            message = "must differ from earlier entries in topologyKey or whenUnsatisfiable"
            yield _problem(entry, ", ".join(pair), message, "remove one of the two")
        seen.add(pair)
        if (selector := constraint.label_selector) is not None:
            yield from _check_keys(f"{entry}.labelSelector.matchLabels", selector.match_labels)
            for number, expression in enumerate(selector.match_expressions):
                yield from _check_key(f"{entry}.labelSelector.matchExpressions[{number}].key", expression.key)


def _check_name_resolution(path: str, pod: PodSpec) -> Iterator[Problem]:
    dns = pod.dns_config or DnsConfig()
    addresses = {f"dnsConfig.nameservers[{index}]": server for index, server in enumerate(dns.nameservers)}
    for index, domain in enumerate(dns.searches):
        if not _SEARCH_DOMAIN.fullmatch(domain):
            remedy = "write it in lower case, such as data.example.com"
            yield _problem(f"{path}.dnsConfig.searches[{index}]", domain, "must be a domain name", remedy)
    for index, alias in enumerate(pod.host_aliases or ()):
        addresses[f"hostAliases[{index}].ip"] = alias.ip
        hostnames = {f"hostnames[{number}]": name for number, name in enumerate(alias.hostnames)}
        yield from _check_object_names(f"{path}.hostAliases[{index}]", **hostnames)
    for field, address in addresses.items():
        if not _is_address(address):
            yield _problem(f"{path}.{field}", address, "must be an IP address", "write one such as 10.0.0.10")


def _is_address(text: str) -> bool:
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return "%" not in text  # Python allows a zone


def _check_mounts(path: str, mounts: Iterable[VolumeMount]) -> Iterator[Problem]:
    for index, mount in enumerate(mounts):
        entry = f"{path}.volumeMounts[{index}].{'subPathExpr' if mount.sub_path_expr else 'subPath'}"
        if mount.sub_path and mount.sub_path_expr:
            yield _problem(entry, mount.sub_path_expr, "must not be set together with subPath", "keep one of the two")
        elif _escapes_volume(inner := mount.sub_path_expr or mount.sub_path or ""):
            yield _problem(entry, inner, "must be a relative path without .. in it")


def _escapes_volume(path: str) -> bool:
    return path.startswith("/") or ".." in path.split("/")


def _check_volume(path: str, volume: Volume) -> Iterator[Problem]:
    if volume.config_map is not None:
        yield from _check_object_names(f"{path}.configMap", name=volume.config_map.name)
    if volume.secret is not None:
        yield from _check_object_names(f"{path}.secret", secretName=volume.secret.secret_name)
    for field, files in (("configMap", volume.config_map), ("secret", volume.secret)):
        for index, item in enumerate(files.items if files is not None else ()):
            yield from _check_data_key(f"{path}.{field}.items[{index}].key", item.key)
            if _escapes_volume(item.path) or item.path.startswith(".."):
                message = "must be a relative path without .. in it"
                yield _problem(f"{path}.{field}.items[{index}].path", item.path, message)
    if (existing := volume.persistent_volume_claim) is not None:
        yield from _check_object_names(f"{path}.persistentVolumeClaim", claimName=existing.claim_name)
    if (nfs := volume.nfs) is not None:
        if not is_dns_subdomain(nfs.server.lower().removesuffix(".")) and not _is_address(nfs.server.strip("[]")):
            remedy = "write the server alone, and the export in path"
            yield _problem(f"{path}.nfs.server", nfs.server, "must be a host name or an IP address", remedy)
        if not nfs.path.startswith("/"):
            yield _problem(f"{path}.nfs.path", nfs.path, "must be an absolute path", "begin it with /")
    if (csi := volume.csi) is not None:
        yield from _check_object_names(f"{path}.csi", driver=csi.driver.lower())
        if (secret := csi.node_publish_secret_ref) is not None:
            yield from _check_object_names(f"{path}.csi.nodePublishSecretRef", name=secret.name)
    if volume.ephemeral is not None:
        path = f"{path}.ephemeral.volumeClaimTemplate"
        metadata = volume.ephemeral.volume_claim_template.metadata
        claim = volume.ephemeral.volume_claim_template.spec
        yield from _check_metadata(f"{path}.metadata", metadata.labels, metadata.annotations)
        yield from _check_object_names(f"{path}.spec", storageClassName=claim.storage_class_name)
        if parse_quantity(size := claim.resources.requests.get("storage", "0")) == 0:
            value = size if "storage" in claim.resources.requests else MISSING
            yield _problem(f"{path}.spec.resources.requests.storage", value, *EMPTY_CLAIM)
        if "ReadWriteOncePod" in claim.access_modes and len(set(claim.access_modes)) > 1:
            message = "must not combine ReadWriteOncePod with other modes"
            yield _problem(f"{path}.spec.accessModes", list(claim.access_modes), message, "keep one of them")
