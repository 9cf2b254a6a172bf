"""The parts of manifests that give a run the protections in its status, which `reconcile.protections` chooses."""

from __future__ import annotations

from collections.abc import Mapping
from posixpath import join
from typing import Any, Final

from gala import names
from gala.crd.status_schema import HTTPS, MUTUAL_TLS
from gala.formats.access import TOKEN_KEY
from gala.spec import RunSpec
from gala_operator.actions import Manifest
from gala_operator.observed import RunObject

TOKEN_VOLUME: Final = "gala-token"
OPERATOR_VOLUME: Final = "gala-operator"
_DIGEST_FILE: Final = "digest"


def protections_annotation(owner: RunObject) -> dict[str, str]:
    """Return the annotation with the run's protections; none if it has none, so an upgrade changes nothing."""
    protections = owner.recorded.protections
    return {names.ANNOTATION_PROTECTIONS: ",".join(protections)} if protections else {}


def uses_https(owner: RunObject) -> bool:
    """Return whether the run's pods take tokens only under TLS."""
    return HTTPS in (owner.recorded.protections or ())


def find_tls_secret(spec: RunSpec, owner: RunObject) -> str | None:
    """Return the name of the Secret with the pods' certificate: the user's, or the run's own; None without TLS."""
    has_own = uses_https(owner) or MUTUAL_TLS in (owner.recorded.protections or ())
    return spec.gossip.tls.secret_name or (names.secret_name(owner.name, owner.identity) if has_own else None)


def build_tls_variables(spec: RunSpec, owner: RunObject) -> dict[str, str]:
    """Return the variables that make a pod use the Secret of `find_tls_secret`."""
    if find_tls_secret(spec, owner) is None:
        return {}
    https = {names.ENV_HTTPS: "1"} if uses_https(owner) else {}
    return {names.ENV_TLS_DIR: names.TLS_MOUNT, names.ENV_TLS_NAME: names.certificate_name(owner.namespace), **https}


def protect_pod(pod: Manifest, owner: RunObject) -> Manifest:
    """Return the pod with the files that it checks HTTP requests against, also in a run that began without a token."""
    # Separate volumes: a projected one would stop following the annotation if the Secret were deleted.
    items = [{"key": TOKEN_KEY, "path": TOKEN_KEY}]
    secret = {"secretName": names.secret_name(owner.name, owner.identity), "items": items}
    pod = _mount(pod, {"name": TOKEN_VOLUME, "secret": secret}, names.TOKEN_MOUNT, TOKEN_KEY, names.ENV_TOKEN_FILE)
    field = {"fieldPath": f"metadata.annotations['{names.ANNOTATION_OPERATOR_DIGEST}']"}
    volume = {"name": OPERATOR_VOLUME, "downwardAPI": {"items": [{"path": _DIGEST_FILE, "fieldRef": field}]}}
    pod = _mount(pod, volume, names.OPERATOR_MOUNT, _DIGEST_FILE, names.ENV_OPERATOR_FILE)
    annotations = {**protections_annotation(owner), names.ANNOTATION_OPERATOR_DIGEST: "none"}
    return {**pod, "metadata": {**pod["metadata"], "annotations": {**pod["metadata"]["annotations"], **annotations}}}


def _mount(pod: Manifest, volume: Mapping[str, Any], folder: str, file: str, variable: str) -> Manifest:
    """Return the pod with a volume mounted at `folder`, and the path of its `file` in `variable`."""
    spec = pod["spec"]
    [container] = spec["containers"]
    container = {
        **container,
        "env": [*container["env"], {"name": variable, "value": join(folder, file)}],
        "volumeMounts": [*container["volumeMounts"], {"name": volume["name"], "mountPath": folder, "readOnly": True}],
    }
    return {**pod, "spec": {**spec, "volumes": [*spec["volumes"], volume], "containers": [container]}}
