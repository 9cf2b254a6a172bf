"""The Kubernetes API client. Apart from kopf's watches, every request goes through it.

Objects are plain dicts. Every failure raises `ApiError`; finding an object already in the requested state is not a
failure.
"""

from __future__ import annotations

import asyncio
import re
import time
import uuid
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from typing import Any, Final
from urllib.parse import quote, urlencode

import aiohttp
from kubernetes.aio.client.api_client import ApiClient
from kubernetes.aio.client.configuration import Configuration
from kubernetes.aio.client.exceptions import ApiException
from kubernetes.aio.config import ConfigException, load_incluster_config, load_kube_config

from gala import names
from gala.errors import GalaError
from gala.support.safe_json import items, json_object, mapping
from gala_operator.kinds import CLAIM, FIELD_MANAGER, POD, RESOURCES, RUN, Resource
from gala_operator.kube.clock import ClusterClock

Raw = dict[str, Any]

JSON: Final = "application/json"
MERGE_PATCH: Final = "application/merge-patch+json"
STRATEGIC_PATCH: Final = "application/strategic-merge-patch+json"
APPLY_PATCH: Final = "application/apply-patch+yaml"
VERBS: Final = {
    "get": ("GET", JSON),
    "list": ("GET", JSON),
    "create": ("POST", JSON),
    "update": ("PUT", JSON),
    "patch": ("PATCH", MERGE_PATCH),
    "delete": ("DELETE", JSON),
}
"""HTTP method and default content type of each Kubernetes verb."""
METADATA_ONLY: Final = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1,application/json"
FIELD_MANAGER_QUERY: Final = ("fieldManager", FIELD_MANAGER)
"""Query parameter that names the field manager of a write."""
STRICT: Final = ("fieldValidation", "Strict")
"""Query parameter that makes the server refuse unknown fields instead of dropping them."""
APPLY: Final = (FIELD_MANAGER_QUERY, STRICT, ("force", "true"))
"""Query of a forced server-side apply."""
REQUEST_SECONDS: Final = 60.0
"""Longer than an admission webhook's maximum timeout of 30 s, so that the server's response names the webhook."""
WORKLOAD_VERSIONS: Final = ("v1beta2", "v1beta1")
"""Versions of Kueue's API; those before Kueue 0.15 serve only the second."""
PAGE: Final = 500
"""Objects per page of a list."""
MAX_REJECTIONS: Final = 4
"""Retries of a request that an overloaded server rejects with 429."""
MAX_RETRY_AFTER_SECONDS: Final = 10.0
SOURCE_ADDRESS: Final = re.compile(r"(?:\d{1,3}(?:\.\d{1,3}){3}|\[[\da-fA-F:.]+\]):\d+->")
"""Matches the source address in a webhook error such as `read tcp 10.0.0.1:40001->10.0.0.2:443: ...`.

Its port differs on every attempt, which would make the same failure change the status each time.
"""


class ApiError(GalaError):
    """The API server returned an error or did not respond."""

    def __init__(self, status: int, reason: str, message: str) -> None:
        """`status` is the HTTP status, 0 without a response; `reason` is Kubernetes's, such as AlreadyExists."""
        self.status = status
        self.reason = reason
        self.message = message
        super().__init__(f"{status} {reason}: {message}" if status else f"no answer from the API server: {message}")

    @property
    def is_refusal(self) -> bool:
        """Whether the same request would fail again: forbidden, over quota or invalid."""
        return self.status in (400, 403, 422)


async def load_configuration() -> Configuration:
    """Load the pod's service account, or else the kubeconfig.

    Raises:
        GalaError: neither is available.
    """
    configuration = Configuration()
    try:
        load_incluster_config(client_configuration=configuration)
    except ConfigException:
        try:
            await load_kube_config(client_configuration=configuration)
        except (ConfigException, OSError) as error:
            raise GalaError(f"found neither an in-cluster configuration nor a kubeconfig: {error}") from error
    return configuration


class KubeClient:
    """Asynchronous client for the operator's API requests."""

    def __init__(
        self,
        configuration: Configuration,
        *,
        concurrency: int,
        observe: Callable[[str, str, int, float], None] = lambda verb, resource, code, seconds: None,
    ) -> None:
        """Allow `concurrency` requests at a time. `observe` is called with the verb, resource, code and seconds of
        each.
        """
        configuration.connection_pool_maxsize = concurrency
        configuration.disable_strict_ssl_verification = True  # EKS has CAs without key identifiers
        # Connect directly, as kopf's watches do. aiohttp ignores CIDR ranges such as 10.0.0.0/8 in NO_PROXY, so it
        # would use a proxy meant for external traffic; ~/.netrc must not apply either.
        configuration.client_session_kwargs = {"trust_env": False}
        self._configuration = configuration
        self._client = ApiClient(configuration=configuration)
        self._slots = asyncio.Semaphore(concurrency)
        self._observe = observe
        self.clock = ClusterClock()

    async def close(self) -> None:
        """Close the connections."""
        await self._client.close()

    async def discover(self) -> None:
        """Check that the server serves GalaRuns.

        Raises:
            ApiError: the server does not answer, or does not know GalaRuns.
        """
        try:
            served = await self._request("get", "apis", RESOURCES[RUN].base)
        except ApiError as error:
            if error.status != 404:
                raise
            served = {}  # the API group does not exist
        if names.PLURAL not in {resource.get("name") for resource in served.get("resources", [])}:
            raise ApiError(404, "NotFound", f"{names.PLURAL}.{names.GROUP} is not installed")

    async def get(self, kind: str, namespace: str, name: str) -> Raw | None:
        """Return an object, or None if it does not exist."""
        return await self._request_unless_gone("get", kind, namespace, name)

    async def apply(self, manifest: Mapping[str, Any]) -> Raw:
        """Apply a manifest with forced server-side apply, and return the object."""
        place = manifest["kind"], manifest["metadata"]["namespace"], manifest["metadata"]["name"]
        return await self._request_object("patch", *place, query=APPLY, body=dict(manifest), content_type=APPLY_PATCH)

    async def remove_outdated_metadata(self, manifest: Mapping[str, Any]) -> None:
        """Remove the labels and annotations that the operator has set on an object, and that its manifest now lacks.

        An apply keeps them, because it shares them with the request that created or restored the object.
        """
        wanted = manifest["metadata"]
        place = manifest["kind"], wanted["namespace"], wanted["name"]
        managed = items(await self.get(*place), "metadata", "managedFields")
        own = [mapping(each, "fieldsV1", "f:metadata") for each in managed if each.get("manager") == FIELD_MANAGER]
        patch: Raw = {}
        for part in ("labels", "annotations"):
            written = {key[2:] for each in own for key in mapping(each, f"f:{part}") if key.startswith("f:")}
            if outdated := written - mapping(wanted, part).keys():
                patch[part] = dict.fromkeys(outdated)
        if patch:
            await self.patch_metadata(*place, patch)

    async def apply_pod_group(self, manifest: Mapping[str, Any]) -> None:
        """Apply a PodGroup of the API that it names.

        Raises:
            ApiError: also as a refusal, if the cluster lacks that API.
        """
        (group, version), metadata = manifest["apiVersion"].split("/"), manifest["metadata"]
        path = Resource(group, version, "podgroups").path(metadata["namespace"], metadata["name"], "")
        try:
            await self._request("patch", "podgroups", path, query=APPLY, body=manifest, content_type=APPLY_PATCH)
        except ApiError as error:
            if error.status != 404:
                raise
            remedy = "install its scheduler, or remove that from the chart's value gangScheduling"
            raise ApiError(400, "NotInstalled", f"the cluster has no PodGroup of {group}/{version}; {remedy}") from None

    async def create(self, manifest: Mapping[str, Any]) -> Raw | None:
        """Create an object and return it; return None if the name exists already."""
        try:
            place = manifest["kind"], manifest["metadata"]["namespace"]
            return await self._request_object(
                "create", *place, query=[FIELD_MANAGER_QUERY, STRICT], body=dict(manifest)
            )
        except ApiError as error:
            if error.reason == "AlreadyExists":
                return None
            raise

    async def delete_pod(self, namespace: str, name: str, uid: str, *, force: bool = False) -> Raw | None:
        """Delete the pod with this uid, with `force` at once. Return the terminating pod, or None if it is gone."""
        options = {"gracePeriodSeconds": 0} if force else {}
        return await self._delete(POD, namespace, name, {"uid": uid}, **options)

    async def delete_claim(self, namespace: str, name: str, uid: str) -> Raw | None:
        """Delete the claim with this uid. Return the terminating claim, or None if it is gone."""
        return await self._delete(CLAIM, namespace, name, {"uid": uid})

    async def delete_run(self, namespace: str, name: str, version: str) -> None:
        """Delete this resourceVersion of a GalaRun with its children. Do nothing if it has changed or is gone."""
        await self._delete(RUN, namespace, name, {"resourceVersion": version}, propagationPolicy="Background")

    async def annotate_pod(
        self, namespace: str, name: str, uid: str, annotations: Mapping[str, str | None]
    ) -> Raw | None:
        """Annotate the pod with this uid. Return the pod, or None if it is gone."""
        return await self._patch_pod(namespace, name, {"uid": uid, "annotations": dict(annotations)}, MERGE_PATCH)

    async def remove_pod_finalizer(self, namespace: str, name: str, uid: str, finalizer: str) -> Raw | None:
        """Remove one finalizer from the pod with this uid. Return the pod, or None if it was gone."""
        metadata = {"uid": uid, "$deleteFromPrimitiveList/finalizers": [finalizer]}
        return await self._patch_pod(namespace, name, metadata, STRATEGIC_PATCH)

    async def _patch_pod(self, namespace: str, name: str, metadata: Raw, content_type: str) -> Raw | None:
        try:
            return await self._request_unless_gone(
                "patch", POD, namespace, name, query=[FIELD_MANAGER_QUERY], body={"metadata": metadata},
                content_type=content_type,
            )  # fmt: skip
        except ApiError as error:
            if error.status == 422 and "metadata.uid" in error.message:  # a successor has the name
                return None
            raise

    async def patch_metadata(self, kind: str, namespace: str, name: str, metadata: Raw) -> Raw | None:
        """Merge-patch an object's metadata. Return the object; None if it is gone or has another resourceVersion."""
        body = {"metadata": metadata}
        return await self._request_unless_gone("patch", kind, namespace, name, query=[FIELD_MANAGER_QUERY], body=body)

    async def patch_status(self, namespace: str, name: str, version: str, patch: Mapping[str, Any]) -> Raw | None:
        """Merge-patch the status of this resourceVersion of a GalaRun. Return the run; None if it changed or is gone.

        The precondition cannot be the uid: on a status update the server replaces all metadata but the resourceVersion
        before comparing, so a deleted run's status would be written to its successor.
        """
        body = {"metadata": {"resourceVersion": version}, "status": dict(patch)}
        return await self._request_unless_gone(
            "patch", RUN, namespace, name, "status", query=[FIELD_MANAGER_QUERY], body=body
        )

    async def patch_event(self, namespace: str, name: str, patch: Mapping[str, Any]) -> Raw | None:
        """Merge-patch an Event. Return None if it has expired."""
        return await self._request_unless_gone("patch", "Event", namespace, name, body=patch)

    async def list_events(self, namespace: str, uid: str) -> list[Raw]:
        """Return the Events about the object with this uid."""
        query = [("fieldSelector", f"involvedObject.uid={uid}")]
        return list((await self._request_object("list", "Event", namespace, query=query)).get("items") or [])

    async def get_workload(self, namespace: str, name: str) -> Raw | None:
        """Return a Workload of Kueue, or None if it or its kind does not exist."""
        for version in WORKLOAD_VERSIONS:
            path = Resource("kueue.x-k8s.io", version, "workloads").path(namespace, name, "")
            try:
                return await self._request("get", "workloads", path)
            except ApiError as error:
                if error.status != 404:
                    raise
        return None

    async def set_workload_owner(self, namespace: str, name: str, owner: Raw, *, is_owner: bool) -> None:
        """Add an owner reference to a Workload of Kueue, or remove it. Do nothing if the Workload is gone."""
        if (workload := await self.get_workload(namespace, name)) is None:
            return
        metadata = workload["metadata"]
        before = metadata.get("ownerReferences") or []
        others = [each for each in before if each.get("uid") != owner["uid"]]
        if (len(others) < len(before)) == is_owner:
            return
        group, version = workload["apiVersion"].split("/")
        path = Resource(group, version, "workloads").path(namespace, name, "")
        if not is_owner and not others:  # the garbage collector deletes an object only if its owners are gone
            others = [{**owner, "uid": str(uuid.UUID(int=0))}]
        owners = [*others, owner] if is_owner else others
        body = {"metadata": {"resourceVersion": metadata["resourceVersion"], "ownerReferences": owners}}
        await self._request("patch", "workloads", path, query=[FIELD_MANAGER_QUERY], body=body)

    async def replace_lease(self, manifest: Mapping[str, Any]) -> Raw | None:
        """Update a Lease. Return None if it has changed since the manifest's resourceVersion."""
        meta = manifest["metadata"]
        return await self._request_unless_gone("update", "Lease", meta["namespace"], meta["name"], body=manifest)

    async def list_metadata(
        self, kind: str, namespace: str | None, selector: str = names.LABEL_RUN
    ) -> AsyncIterator[Raw]:
        """Yield the metadata of all GalaRuns, or of all objects of a kind that match the label `selector`.

        Namespace None means all.
        """
        query = [("limit", str(PAGE))]
        if kind != RUN:
            query.append(("labelSelector", selector))
        following: str | None = ""
        while following is not None:
            page = await self._request_object(
                "list",
                kind,
                namespace,
                query=[*query, ("continue", following)] if following else query,
                accept=METADATA_ONLY,
            )
            for item in page.get("items") or []:
                yield item["metadata"]
            following = page.get("metadata", {}).get("continue") or None

    async def _delete(self, kind: str, namespace: str, name: str, preconditions: Raw, **options: Any) -> Raw | None:
        body: Raw = {"apiVersion": "v1", "kind": "DeleteOptions", "preconditions": preconditions, **options}
        left = await self._request_unless_gone("delete", kind, namespace, name, body=body)
        return left if left is not None and left.get("kind") == kind else None

    async def _request_unless_gone(self, verb: str, *place: str, **arguments: Any) -> Raw | None:
        """Like `_request_object`, but return None if the object is missing or its uid or version does not match."""
        try:
            return await self._request_object(verb, *place, **arguments)
        except ApiError as error:
            if error.status in (404, 409) and error.reason in ("NotFound", "Conflict"):
                if verb == "delete" and error.status == 409 and "precondition" not in error.message:
                    raise  # the object still exists
                return None
            raise

    async def _request_object(
        self, verb: str, kind: str, namespace: str | None, name: str = "", subresource: str = "", **arguments: Any
    ) -> Raw:
        """Send a request for a collection, an object or a subresource. `arguments` are passed to `_request`."""
        resource = RESOURCES[kind]
        asked = f"{resource.plural}/{subresource}" if subresource else resource.plural
        return await self._request(verb, asked, resource.path(namespace, name, subresource), **arguments)

    async def _request(
        self,
        verb: str,
        resource: str,
        path: str,
        *,
        query: Sequence[tuple[str, str]] = (),
        body: Mapping[str, Any] | None = None,
        content_type: str | None = None,
        accept: str = JSON,
    ) -> Raw:
        method, usual_type = VERBS[verb]
        url = self._configuration.host + quote(path) + (f"?{urlencode(query)}" if query else "")
        for rejections in range(MAX_REJECTIONS + 1):
            async with self._slots:
                code, started = 0, time.monotonic()
                try:
                    headers = {
                        "Accept": accept,
                        "Content-Type": content_type or usual_type,
                        "User-Agent": FIELD_MANAGER,
                    }
                    await self._client.update_params_for_auth(headers, [], ["BearerToken"], path, method, body)
                    async with asyncio.timeout(REQUEST_SECONDS):
                        response = await self._client.call_api(
                            method, url, headers, body, _request_timeout=REQUEST_SECONDS
                        )
                        code = response.status
                        self.clock.sync(response.getheader("Date"))
                        data = await response.read()
                except (aiohttp.ClientError, TimeoutError, OSError, ApiException) as error:
                    raise ApiError(0, type(error).__name__, str(error) or type(error).__name__) from error
                finally:
                    self._observe(verb, resource, code, time.monotonic() - started)
            if code != 429 or rejections == MAX_REJECTIONS:
                break
            # Sleep outside the semaphore, so that other requests can proceed.
            await asyncio.sleep(_retry_after(response.getheader("Retry-After")))
        document, beginning = json_object(data), data[:200].decode(errors="replace")
        if not 200 <= code < 300:
            details = {"message": beginning} if document is None else document
            message = SOURCE_ADDRESS.sub("", str(details.get("message", "")))
            raise ApiError(code, str(details.get("reason", "")), message[:2000])
        if document is None:  # as an empty list it would mean that everything was deleted
            raise ApiError(0, "NoJSON", f"the response is not a JSON object: {beginning}")
        return document


def _retry_after(header: str | None) -> float:
    try:
        return min(max(float(header or 1.0), 0.1), MAX_RETRY_AFTER_SECONDS)
    except ValueError:
        return 1.0
