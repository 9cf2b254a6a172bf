"""The parts of manifests that give a run the protections in its status, which `reconcile.protections` chooses."""

from __future__ import annotations

from collections.abc import Mapping
from posixpath import join
from typing import Any, Final

from gala import names
from gala.crd.status_schema import MUTUAL_TLS, TOKEN_REQUIRED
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


def find_tls_secret(spec: RunSpec, owner: RunObject) -> str | None:
    """Return the name of the Secret with the learners' certificate: the user's, or the run's own; None without TLS."""
    own = names.secret_name(owner.name, owner.identity) if MUTUAL_TLS in (owner.recorded.protections or ()) else None
    return spec.gossip.tls.secret_name or own


def has_own_secret(spec: RunSpec, owner: RunObject) -> bool:
    """Return whether any of the run's pods mounts the Secret that the operator makes."""
    return _requires_token(owner) or find_tls_secret(spec, owner) == names.secret_name(owner.name, owner.identity)


def protect_pod(pod: Manifest, owner: RunObject, *, is_shared: bool) -> Manifest:
    """Return the pod with the files that it checks HTTP requests against. If it `is_shared`, it has a supervisor."""
    annotations = protections_annotation(owner)
    # Separate volumes: a projected one would stop following the annotation if the Secret were deleted.
    if _requires_token(owner):
        items = [{"key": TOKEN_KEY, "path": TOKEN_KEY}]
        secret = {"secretName": names.secret_name(owner.name, owner.identity), "items": items}
        pod = _mount(pod, {"name": TOKEN_VOLUME, "secret": secret}, names.TOKEN_MOUNT, TOKEN_KEY, names.ENV_TOKEN_FILE)
    if _requires_token(owner) or (is_shared and owner.recorded.protections):
        annotations[names.ANNOTATION_OPERATOR_DIGEST] = "none"
        field = {"fieldPath": f"metadata.annotations['{names.ANNOTATION_OPERATOR_DIGEST}']"}
        volume = {"name": OPERATOR_VOLUME, "downwardAPI": {"items": [{"path": _DIGEST_FILE, "fieldRef": field}]}}
        pod = _mount(pod, volume, names.OPERATOR_MOUNT, _DIGEST_FILE, names.ENV_OPERATOR_FILE)
    return {**pod, "metadata": {**pod["metadata"], "annotations": {**pod["metadata"]["annotations"], **annotations}}}


def _requires_token(owner: RunObject) -> bool:
    return TOKEN_REQUIRED in (owner.recorded.protections or ())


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
