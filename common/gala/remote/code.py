"""Shipping of a run's code bundle: in Secrets if it is small, and through the run's storage otherwise."""

from __future__ import annotations

import base64
import json
import os
import secrets
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import yaml
from humanize import naturalsize

from gala import names, spec, storage
from gala.code import modules, pod_checks, requirements
from gala.code.bundle import SIZE_REMEDY, PackedBundle, locate
from gala.code.manifest import Manifest
from gala.code.packing import pack_run
from gala.errors import Problem, SpecError, UsageError
from gala.names import LABEL_CODE
from gala.pickled import code_file
from gala.placement.labels import build_recommended_labels, select_shared_labels
from gala.remote.view import RunView
from gala.spec.code import MAX_PARTS, list_cluster_problems
from gala.storage.backend.uri import parse_uri
from gala.support.safe_json import mapping

PART_BYTES: Final = 180 * 1024
"""Bytes in one printed Secret. Client-side `kubectl apply` copies it, in base64, to an annotation of 256 KiB."""
MAX_SECRET_BYTES: Final = MAX_PARTS * PART_BYTES
"""The largest bundle that needs no storage. A Secret holds at most 1 MiB."""

Echo = Callable[[str], None]


@dataclass(frozen=True, kw_only=True, slots=True)
class Shipment:
    """A bundle, and the place in which the pods will look for it."""

    bundle: PackedBundle
    section: spec.Bundle

    @classmethod
    def choose(cls, bundle: PackedBundle, run_name: str, *, printed: bool = False) -> Shipment:
        """Choose the place by the bundle's size. `printed` is for manifests that kubectl will apply."""
        size, name, parts = len(bundle.data), f"{run_name}-code-{bundle.sha256[:10]}", None
        if size > MAX_SECRET_BYTES:
            return cls(bundle=bundle, section=spec.Bundle(sha256=bundle.sha256))
        if not printed:  # the garbage collector may yet delete the Secret of an earlier run with this name and code
            name += f"-{secrets.token_hex(3)}"
        elif size > PART_BYTES:
            parts = -(-size // PART_BYTES)
        return cls(bundle=bundle, section=spec.Bundle(sha256=bundle.sha256, secret_name=name, parts=parts))

    @property
    def needs_storage(self) -> bool:
        """Whether the bundle goes through the storage."""
        return not self.section.object_names

    def build_secrets(
        self, run_name: str, namespace: str | None, owner_uid: str = "", *, run: Mapping[str, Any] | None = None
    ) -> list[dict[str, Any]]:
        """Return the immutable Secrets. With `owner_uid`, they are deleted with the `run`, whose labels they get."""
        metadata: dict[str, Any] = {"namespace": namespace} if namespace else {}
        common = mapping(run, "spec", "commonMetadata")
        labels = {**select_shared_labels(mapping(run, "metadata", "labels")), **mapping(common, "labels")}
        metadata["labels"] = {**labels, **build_recommended_labels(run_name, "code"), LABEL_CODE: run_name}
        if annotations := mapping(common, "annotations"):
            metadata["annotations"] = dict(annotations)
        if owner_uid:
            owner = {"apiVersion": names.API_VERSION, "kind": names.KIND, "name": run_name, "uid": owner_uid}
            metadata["ownerReferences"] = [owner]
        data, size = self.bundle.data, PART_BYTES if self.section.parts else len(self.bundle.data)
        return [
            {
                "apiVersion": "v1",
                "kind": "Secret",
                "metadata": {"name": name, **metadata},
                "immutable": True,
                "data": {spec.Bundle.name_part(part): base64.b64encode(data[part * size : (part + 1) * size]).decode()},
            }
            for part, name in enumerate(self.section.object_names)
        ]

    def upload(self, run_uri: str) -> tuple[str, bool]:
        """Put the bundle into a run's storage, with this machine's credentials. Return its URI, and if it is new."""
        store, path = storage.open_store(run_uri), locate(self.bundle.sha256)
        try:
            if is_new := store.size(path) != len(self.bundle.data):
                store.write(path, self.bundle.data)
        except storage.StorageRefusedError as error:
            why = f"{self.describe_size()}, so it is uploaded with the credentials of this machine"
            raise UsageError(f"{why}: {error}") from error
        return f"{run_uri}/{path}", is_new

    def describe_size(self) -> str:
        """Return the start of a message about a bundle that is too large for Secrets."""
        size, limit = naturalsize(len(self.bundle.data), binary=True), naturalsize(MAX_SECRET_BYTES, binary=True)
        return f"spec.code: the bundle has {size}, and Secrets take at most {limit}"

    def refuse_without_storage(self) -> UsageError:
        """Return the error for a large bundle of a run that is not known to have storage."""
        return UsageError(
            f"{self.describe_size()}; set spec.storage.uri to ship it through the storage, or {SIZE_REMEDY}"
        )


def pack_document(
    document: Mapping[str, Any], file: Path | None, files: Mapping[str, bytes] | None = None
) -> PackedBundle | None:
    """Pack the local files that a document needs in a cluster; see `pack_run`. None if it needs none.

    A document without `spec.code` that sets PYTHONPATH for its pods has its own way to them, such as a volume.
    """
    run = spec.parse(document).spec
    if not files and file is not None:
        files = code_file.read_beside(document, file)
    if run.code is None and not files and pod_checks.sets_python_path(run):
        return None
    return pack_run(run, file, files, for_pods=True)


def cache_key(document: Mapping[str, Any]) -> str:
    """Return a key that is equal for the documents of one file that `pack_document` gives the same bundle."""
    run = spec.parse(document).spec
    pods = (run.worker.image, repr(run.worker.pod_template), pod_checks.sets_python_path(run))
    return json.dumps([repr(run.code), sorted(modules.list_named_modules(run)), *pods])


def with_bundle(document: Mapping[str, Any], section: spec.Bundle) -> dict[str, Any]:
    """Return the document with `spec.code.bundle`."""
    code = {**mapping(document, "spec", "code"), "bundle": section.model_dump(mode="json")}
    return {**document, "spec": {**document["spec"], "code": code}}


def find_section(run: RunView) -> spec.Bundle | None:
    """Return the bundle section of a run in the cluster, or None."""
    parsed = run.parse_document()
    return parsed.spec.code.bundle if parsed is not None and parsed.spec.code is not None else None


def check_document(document: Mapping[str, Any]) -> None:
    """Raise SpecError if the operator would refuse the code, even with a default storage, or a pod the URIs."""
    run = spec.parse(document).spec
    problems = list_cluster_problems(run.code, has_storage=True)
    uris = {"spec.storage.uri": run.storage and run.storage.uri, "spec.policy.pretrained": run.policy.pretrained}
    uris |= {f"spec.experience[{index}].run": each.run for index, each in enumerate(run.experience or ())}
    for path, uri in uris.items():
        try:
            if uri and storage.is_uri(uri):
                parse_uri(uri)
        except storage.StorageRefusedError as error:
            problems.append(Problem(path=path, message=str(error)))
    if problems:
        raise SpecError(problems)


def check_without_files(document: Mapping[str, Any], *, no_code: bool) -> list[str]:
    """Check a document for which nothing was packed, as packing would have. Return warnings.

    Args:
        no_code: the user has said that the pods get their modules in another way.

    Raises: SpecError.
    """
    run = spec.parse(document).spec
    code = run.code or spec.Code()
    given = spec.Code(requirements=code.requirements)
    lines = requirements.collect(given, Path(os.devnull), Manifest(), for_pods=True).lines  # no folder is shipped
    warnings = pod_checks.check_requirements(run, lines)
    if no_code or code.bundle is not None:
        return warnings
    return warnings + pod_checks.check_modules(run, lines, modules.list_named_modules(run))


def list_missing_modules(document: Mapping[str, Any]) -> list[str]:
    """Return the named modules if nothing in the document could bring them to a pod, but for the operator's image."""
    run = spec.parse(document).spec
    has_source = run.worker.image or pod_checks.sets_python_path(run) or run.code not in (None, spec.Code())
    return [] if has_source else modules.list_named_modules(run)


def render_manifests(
    document: Mapping[str, Any],
    bundle: PackedBundle | None,
    *,
    namespace: str | None = None,
    upload: bool = False,
    no_code: bool = False,
    echo: Echo = lambda line: None,
) -> str:
    """Return the Secrets and the GalaRun as a YAML stream for `kubectl apply`. No cluster is contacted.

    Args:
        document: the GalaRun; `generateName` is replaced by a name, which `kubectl apply` needs.
        bundle: the result of `pack_document`.
        namespace: overrides the document's.
        upload: allow writing a bundle that is too large for Secrets to the document's storage.
        no_code: the pods get their modules in another way, so none is missed.
        echo: receives the lines that say what is shipped, and warnings.

    Raises: SpecError, UsageError, StorageError.
    """
    document = spec.with_generated_name(document)
    metadata = {key: value for key, value in document["metadata"].items() if key != "generateName"}
    document = {**document, "metadata": metadata | ({"namespace": namespace} if namespace else {})}
    parts = []
    if bundle is not None:
        name, shipment = metadata["name"], Shipment.choose(bundle, metadata["name"], printed=True)
        for line in bundle.describe():
            echo(line)
        if shipment.needs_storage:
            if (base := spec.parse(document).spec.storage) is None:
                raise shipment.refuse_without_storage()
            if not upload:
                raise UsageError(f"{shipment.describe_size()}; add --upload-code to put it into {base.uri} now")
            echo(f"code uploaded to {shipment.upload(storage.run_uri(base.uri, name))[0]}")
        document = with_bundle(document, shipment.section)
        parts = shipment.build_secrets(name, document["metadata"].get("namespace"), run=document)
    check_document(document)
    warnings = [] if bundle is not None else check_without_files(document, no_code=no_code)
    # Not refused, since a tool such as Kustomize may yet add a volume to the manifest.
    found = spec.find_local_references(spec.parse(document))
    for line in (*warnings, *(f"warning: {each}" for each in found if not each.path.startswith("spec.code"))):
        echo(line)
    # With escapes for all but ASCII, which the encoding of a pipe or a redirection cannot damage.
    return yaml.dump_all([*parts, document], Dumper=_QuotingDumper, sort_keys=False)


class _QuotingDumper(yaml.SafeDumper):
    """Writes no aliases, and quotes the strings that kubectl, unlike PyYAML, would read as numbers or booleans."""

    def ignore_aliases(self, data: Any) -> bool:
        return True

    def represent_str(self, data: str) -> yaml.ScalarNode:
        is_word = data[:1].isalpha() and data.lower() not in ("y", "n")
        return self.represent_scalar("tag:yaml.org,2002:str", str(data), style=None if is_word else '"')


_QuotingDumper.add_representer(str, _QuotingDumper.represent_str)
_QuotingDumper.add_multi_representer(str, _QuotingDumper.represent_str)
