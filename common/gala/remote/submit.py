"""`gala submit`: create or update a GalaRun in a cluster from a local document."""

from __future__ import annotations

import contextlib
import secrets
import time
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import tenacity

from gala import spec, storage
from gala.code.bundle import PackedBundle
from gala.errors import ForbiddenError, GalaError, Problem, RunError, SpecError, UnreachableError, UsageError
from gala.placement import memory
from gala.placement.resources import describe_gpu_starvation
from gala.remote import code
from gala.remote.availability import check_availability
from gala.remote.client import UNREACHABLE_SECONDS, RemoteCluster
from gala.remote.view import RunView
from gala.spec.checks.changes import suggest_pretrained
from gala.spec.code import identify
from gala.spec.parsing import loader
from gala.support.arguments import spell_option, spell_switch
from gala.support.safe_json import at, count, mapping

DELETION_SECONDS: Final = 300.0
"""Time allowed for an earlier run to be deleted; its learners write a last checkpoint first."""
VERDICT_SECONDS: Final = 20.0
"""Time allowed for the operator to accept or reject an update whose outcome cannot be predicted."""
POLL_SECONDS: Final = 0.2


def read_document(file: Path, overrides: Sequence[str]) -> dict[str, Any]:
    """Read a document, apply the overrides, and return the result of `prepare_document`. Raises: SpecError."""
    return prepare_document(loader.override(loader.read(file), overrides))


def prepare_document(data: Mapping[str, Any]) -> dict[str, Any]:
    """Validate a document, and return it as the user wrote it.

    Defaults are left to the cluster, so that unset fields stay free for `kubectl scale` and other managers. Fields that
    a server added (`kubectl get -o yaml`) are removed, because they would tie the document to a run that may be gone.
    `generateName` is kept only if the document has no name.

    Raises: SpecError.
    """
    spec.validate(data)
    metadata = {key: value for key, value in data["metadata"].items() if key not in spec.OTHER_METADATA}
    if not metadata.get("name"):
        metadata["generateName"] = data["metadata"]["generateName"]
    return {**{key: value for key, value in data.items() if key != "status"}, "metadata": metadata}


def get_namespace(data: Mapping[str, Any]) -> str | None:
    """Return the document's namespace, or None if it leaves the choice to the kubeconfig."""
    found = data["metadata"].get("namespace")
    return str(found) if found else None


def submit_run(
    cluster: RemoteCluster,
    data: Mapping[str, Any],
    *,
    force: bool,
    bundle: PackedBundle | None = None,
    no_code: bool = False,
    echo: code.Echo = lambda line: None,
) -> tuple[RunView, str]:
    """Apply the document and ship its code. Return the stored run and a message for the user.

    A document with `generateName` and no name always creates a new run.

    Args:
        force: delete an earlier run of this name, with the results in its pods and volumes, and create a new one.
            Nothing is deleted until the cluster has accepted the new run and its code in a dry run.
        bundle: the result of `code.pack_document`. With None, an existing run keeps its code.
        no_code: the pods get their modules in another way, so a new run is not refused for lack of them.
        echo: receives the lines that say what is shipped, and warnings.

    Raises:
        SpecError: the document is invalid, or changes the existing run in a way that the operator would reject.
        UsageError: the name belongs to a run that has ended, the cluster or the operator rejects the document, or the
            bundle cannot be shipped.
        StorageError: the storage is unavailable for a large bundle.
        RunError: the deletion of an earlier run does not complete in time.
    """
    data, found = _resolve_name(cluster, data)
    name = data["metadata"]["name"]
    existing = RunView.from_document(found) if found is not None else None
    replaced, before = (existing, None) if existing is not None and (force or existing.deleting) else (None, existing)
    if before is not None:
        _reject_if_ended(cluster, before)
    warns_of_modules = bundle is None and not no_code and before is None
    if bundle is None:
        for warning in code.check_without_files(data, no_code=not warns_of_modules):
            echo(warning)
    elif before is None and (refusal := _find_unasked_code_refusal(cluster, data, bundle)):
        echo(f"warning: no code is shipped: {refusal}")
        bundle = None
    body, shipment = _add_code(
        {**data, "metadata": {**data["metadata"], "namespace": cluster.namespace}}, bundle, before
    )
    _check_references(body)
    if before is not None:
        _check_update(cluster, before, body)
    if replaced is not None and not replaced.deleting:
        _check_replacement(cluster, replaced, body)
    if not warns_of_modules and (missing := code.list_missing_modules(body)):
        echo(f"warning: no local module {', '.join(missing)} is shipped, so the workers' image must have it")
    staged = _Staged(has_arrived=True)
    if shipment is not None:
        staged = _stage(cluster, body, shipment, existing, is_update=before is not None, echo=echo)
    if replaced is not None:
        if not replaced.deleting:
            cluster.delete(name, replaced.uid)
        _wait_until_deleted(cluster, replaced)
    # A briefly busy cluster must not leave the user with neither the old run nor the new one.
    retry_seconds = 0.0 if replaced is None else UNREACHABLE_SECONDS
    applied = _retry_while_unreachable(lambda: cluster.apply(body), retry_seconds)
    after = RunView.from_document(applied)
    if shipment is not None and not staged.has_arrived:
        _ship_to_new_run(cluster, after, shipment, echo)
    if replaced is not None and _shares_storage(replaced, body):
        echo(f"warning: if {replaced.storage_uri} holds checkpoints, the new run continues from them")
    where = f"in namespace {cluster.namespace}"
    if before is None:
        chosen = "" if "algorithm" in after.spec else f", with algorithm {after.algorithm}"
        return after, f"{name} submitted {where}{chosen}"
    if before.refusal or _resumes_before_suspended(before, after):
        _check_verdict(cluster, after)
    if after.generation != before.generation:
        _reject_if_ended(cluster, after)  # it may have ended since the first request
        finishing = "finishingTime" in after.status
        effect = "its learners had finished; see its status for whether they resume" if finishing else "it continues"
        return after, f"{name} updated {where}; {effect}"
    # Neither of these changes the generation.
    if staged.was_missing:
        return after, f"{name} updated {where}; its code was missing, and is restored"
    if any(at(applied, "metadata", key) != at(found, "metadata", key) for key in ("labels", "annotations")):
        return after, f"{name} updated {where}; only its labels or annotations differ"
    return after, f"{name} unchanged {where}"


def list_warnings(run: RunView) -> list[str]:
    """Return the warnings for a stored run, whose spec includes the fields that other managers have set."""
    parsed = run.parse_document()
    if parsed is None:
        return []
    of_size = [*filter(None, [describe_gpu_starvation(parsed.spec)]), *memory.list_warnings(parsed.spec)]
    return [*spec.list_warnings(parsed, in_cluster=True), *of_size]


def _find_unasked_code_refusal(cluster: RemoteCluster, data: Mapping[str, Any], bundle: PackedBundle) -> str:
    """Return the cluster's refusal of a bundle that the document does not ask for, or "".

    A role that may write only GalaRuns must still be able to submit a run whose image has its modules.
    """
    if at(data, "spec", "code") is None:
        name = data["metadata"]["name"]
        try:
            for secret in code.Shipment.choose(bundle, name).build_secrets(name, cluster.namespace, run=data):
                cluster.create_secret(secret, dry_run=True)
        except ForbiddenError as error:
            return str(error)
    return ""


def _add_code(
    body: Mapping[str, Any], bundle: PackedBundle | None, before: RunView | None
) -> tuple[Mapping[str, Any], code.Shipment | None]:
    """Return the document with its bundle section, and the shipment if there is one. `before` is the updated run."""
    kept = None if before is None else code.find_section(before)
    is_same = bundle is not None and kept is not None and kept.sha256 == bundle.sha256
    if is_same and kept and kept.config_map_name and before and before.state != "Suspended":
        return code.with_bundle(body, kept), None  # the image of its running learners may not read a Secret
    if bundle is not None and (kept is None or not is_same or kept.config_map_name):
        if before is not None and kept is None and at(body, "spec", "code") is None:
            return body, None  # the run gets its modules in another way, and the user has not asked to change that
        shipment = code.Shipment.choose(bundle, body["metadata"]["name"])
        return code.with_bundle(body, shipment.section), shipment
    if kept is None or (bundle is None and at(body, "spec", "code", "bundle")):
        return body, None
    # The same code is shipped again, in case the command that first did so was interrupted.
    return code.with_bundle(body, kept), None if bundle is None else code.Shipment(bundle=bundle, section=kept)


def _check_references(body: Mapping[str, Any]) -> None:
    """Raise SpecError for references to local files. The operator may yet provide a storage for the bundle."""
    code.check_document(body)
    problems = spec.find_local_references(spec.parse(body))
    if problems := [problem for problem in problems if not problem.path.startswith("spec.code")]:
        raise SpecError(problems)


def _check_replacement(cluster: RemoteCluster, old: RunView, body: Mapping[str, Any]) -> None:
    """Raise SpecError or UsageError if the run that is to replace `old` would be refused, resume, or lack code."""
    if _has_stored_progress(old) and _shares_storage(old, body):
        raise UsageError(
            f"{spell_switch('force')} cannot start {old.name} over: it never deletes what is stored in "
            f"{old.storage_uri}; " + _advise_on_stored_run(cluster, old)
        )
    kept = code.find_section(old)
    named = mapping(body, "spec", "code", "bundle").values()
    names_kept = kept is not None and any(name in named for name in kept.object_names)
    if names_kept or (kept is not None and code.list_missing_modules(body)):
        raise UsageError(
            f"{spell_switch('force')} would delete the code of run {old.name} and ship none; submit from the folder "
            "with the code, and without spec.code.bundle"
        )
    # Under its own name the document would be checked as an update, which may not change the immutable fields.
    other = {**body["metadata"], "name": spec.add_name_suffix(old.name, secrets.token_hex(3))}
    try:
        cluster.apply({**body, "metadata": other}, dry_run=True)
    except UsageError as error:
        if "exceeded quota" not in str(error):  # the old run still counts
            raise


class _Staged(NamedTuple):
    has_arrived: bool
    """Whether the code is where the pods will look for it."""
    was_missing: bool = False
    """Whether it was not there before."""


def _stage(
    cluster: RemoteCluster,
    body: Mapping[str, Any],
    shipment: code.Shipment,
    existing: RunView | None,
    *,
    is_update: bool,
    echo: code.Echo,
) -> _Staged:
    """Ship the code as far as is possible before the run is applied."""
    for line in shipment.bundle.describe():
        echo(line)
    name = body["metadata"]["name"]
    if not shipment.needs_storage:
        if is_update and existing is not None:
            return _Staged(has_arrived=True, was_missing=_create_secrets(cluster, existing, shipment, echo))
        for secret in shipment.build_secrets(name, cluster.namespace, run=body):
            cluster.create_secret(secret, dry_run=True)  # its owner has no uid yet
        return _Staged(has_arrived=False)
    if base := at(body, "spec", "storage", "uri"):
        return _Staged(has_arrived=True, was_missing=_upload(shipment, storage.run_uri(str(base), name), echo))
    if existing is None:
        return _Staged(has_arrived=False)
    if not _shares_storage(existing, body):
        raise shipment.refuse_without_storage()
    # The operator's default may have changed since the old run began.
    return _Staged(has_arrived=is_update, was_missing=_upload(shipment, existing.storage_uri, echo))


def _ship_to_new_run(cluster: RemoteCluster, run: RunView, shipment: code.Shipment, echo: code.Echo) -> None:
    """Ship code that had to wait for the run's uid or default storage; its pods wait for it. Else delete the run."""
    try:
        if not shipment.needs_storage:
            _create_secrets(cluster, run, shipment, echo)
            return
        judged = _wait_for_verdict(cluster, run, lambda run: bool(run.storage_uri or run.refusal))
        if judged.refusal and "spec.code.bundle" not in judged.refusal:
            raise UsageError(f"{run.name} is not accepted: {judged.refusal}")
        if not judged.storage_uri:
            raise shipment.refuse_without_storage()
        _upload(shipment, judged.storage_uri, echo)
    except GalaError, KeyboardInterrupt:
        with contextlib.suppress(GalaError):  # without the right to delete, submitting again ships the code
            if RunView.from_document(cluster.get(run.name)).identity == run.uid:  # or adopted claims would go with it
                cluster.delete(run.name, run.uid)
        raise


def _create_secrets(cluster: RemoteCluster, run: RunView, shipment: code.Shipment, echo: code.Echo) -> bool:
    """Return whether one of them is new."""
    document = {"metadata": {"labels": run.labels}, "spec": run.spec}
    are_new = [
        _retry_while_unreachable(partial(cluster.create_secret, secret), UNREACHABLE_SECONDS)
        for secret in shipment.build_secrets(run.name, cluster.namespace, run.uid, run=document)
    ]
    echo(f"code shipped in Secret {shipment.section.secret_name}")
    return any(are_new)


def _upload(shipment: code.Shipment, run_uri: str, echo: code.Echo) -> bool:
    """Return whether the bundle is new in the storage."""
    uri, is_new = shipment.upload(run_uri)
    echo(f"code shipped to {uri}")
    return is_new


def _resolve_name(cluster: RemoteCluster, data: Mapping[str, Any]) -> tuple[Mapping[str, Any], dict[str, Any] | None]:
    """Return the document with a name, and the existing run of that name. A generated name is always an unused one.

    The name is generated here because only a POST lets the server do so, and a field that was set by a POST is not
    removed when a later `gala submit` leaves it out.
    """
    while True:
        named = spec.with_generated_name(data)
        found = cluster.find(named["metadata"]["name"])
        if found is None or data["metadata"].get("name"):
            return named, found


def _reject_if_ended(cluster: RemoteCluster, run: RunView) -> None:
    if not run.ended:
        return
    availability = check_availability(cluster, run)
    model = availability.describe(run, datetime.now(UTC), cluster.cli_flags)
    other_name = spell_option("name", spec.add_name_suffix(run.name, "2"))
    if _has_stored_progress(run):
        advice = f"{model}; {_advise_on_stored_run(cluster, run)}"
    elif availability.is_fetchable:
        advice = (
            f"its results are kept: {model}; start over with {spell_switch('force')} (removes them and its "
            f"checkpoints) or keep both with {other_name}"
        )
    else:
        advice = (
            f"{model}; start over with {spell_switch('force')} (deletes the run and its checkpoints) or submit another "
            f"with {other_name}"
        )
    raise UsageError(f"run {run.name} has ended ({run.state}), {advice}")


def _has_stored_progress(run: RunView) -> bool:
    return bool(run.storage_uri and (count(run.status, "steps") or run.final_model))


def _shares_storage(run: RunView, body: Mapping[str, Any]) -> bool:
    """Return whether a document is stored where the run is, provided that the operator's default has not changed."""
    if base := at(body, "spec", "storage", "uri"):
        return storage.run_uri(str(base), run.name) == run.storage_uri
    return bool(run.storage_uri) and not at(run.spec, "storage")


def _advise_on_stored_run(cluster: RemoteCluster, run: RunView) -> str:
    return (
        f"start over with {spell_option('name', spec.add_name_suffix(run.name, '2'))}; or, to continue from the "
        f"storage, run `kubectl delete galarun {run.name}{cluster.cli_flags}` and submit again (if it is finished, "
        "with more totalSteps)"
    )


def _check_update(cluster: RemoteCluster, run: RunView, body: Mapping[str, Any]) -> None:
    """Reject an update that the API server would store but the operator would not accept.

    The comparison uses a dry run, because the server merges the document with the fields of other managers.

    Raises: SpecError.
    """
    old = run.parse_document()
    if old is None or run.refusal:  # the stored spec is not the one in force, so this update may be its correction
        return
    new = RunView.from_document(cluster.apply(body, dry_run=True)).parse_document()
    if new is None:
        return
    other_name = spec.add_name_suffix(run.name, "2")
    remedy = (
        f"change it back, start over with {spell_switch('force')}, or submit another run with "
        f"{spell_option('name', other_name)}"
    )
    remedy += f"; {suggest_pretrained()}"
    problems = [
        Problem(path=path, message=f"is immutable, and differs from that of run {run.name}", remedy=remedy)
        for path in spec.changed_immutable_fields(old, new)
    ]
    common = [path for path in spec.changed_common_fields(old, new) if path != "spec.code"]
    has_new_code = identify(old.spec.code) != identify(new.spec.code)
    if (common or has_new_code) and not new.spec.run_policy.suspend and _has_learner_pods(cluster, run):
        message = f"must be the same for all workers of {new.spec.algorithm}, so it cannot change while they run"
        remedy = "set spec.runPolicy.suspend, wait until the run is Suspended, then submit the change and resume"
        problems += [Problem(path=path, message=message, remedy=remedy) for path in common]
        if has_new_code:
            message = f"has other files or requirements than run {run.name}, whose learners must all run the same code"
            remedy = f"keep the run's files with --no-code, or {remedy}"
            problems.append(Problem(path="spec.code", message=message, remedy=remedy))
    if problems:
        raise SpecError(problems)


def _has_learner_pods(cluster: RemoteCluster, run: RunView) -> bool:
    try:
        return any(pod.rank is not None for pod in cluster.list_pods(run.name, run.identity))
    except UsageError:  # a role that may only submit cannot list pods
        return bool(run.status) and run.state != "Suspended"


def _resumes_before_suspended(before: RunView, after: RunView) -> bool:
    """Return whether a run is resumed while its learners still stop: they may not have a change stored meanwhile."""
    was, remains = (at(run.spec, "runPolicy", "suspend") is True for run in (before, after))
    return was and not remains and bool(before.status) and before.state != "Suspended"


def _check_verdict(cluster: RemoteCluster, run: RunView) -> None:
    """Wait briefly for the operator to reconcile the run. Raises: UsageError if it rejects the spec."""
    if refusal := _wait_for_verdict(cluster, run, lambda run: run.observed).refusal:
        raise UsageError(f"{run.name} is not accepted: {refusal}")


def _wait_for_verdict(cluster: RemoteCluster, run: RunView, has_verdict: Callable[[RunView], bool]) -> RunView:
    deadline = time.monotonic() + VERDICT_SECONDS
    while not has_verdict(run) and time.monotonic() < deadline:
        time.sleep(POLL_SECONDS)
        run = RunView.from_document(cluster.get(run.name))
    return run


def _wait_until_deleted(cluster: RemoteCluster, run: RunView) -> None:
    deadline = time.monotonic() + DELETION_SECONDS
    while True:
        found = _retry_while_unreachable(lambda: cluster.find(run.name), UNREACHABLE_SECONDS)
        if found is None or RunView.from_document(found).uid != run.uid:
            return
        if time.monotonic() >= deadline:
            raise RunError(f"the earlier run {run.name} is still being deleted; try again later")
        time.sleep(POLL_SECONDS)


def _retry_while_unreachable[T](request: Callable[[], T], seconds: float) -> T:
    """Call `request`, retrying for up to `seconds` while the cluster is unreachable."""
    outage, stop = tenacity.retry_if_exception_type(UnreachableError), tenacity.stop_after_delay(seconds)
    return tenacity.Retrying(retry=outage, stop=stop, wait=tenacity.wait_fixed(POLL_SECONDS), reraise=True)(request)
