"""The watches, run by kopf. Each event updates the cache and adds its run to the work queue.

Only `kopf.on.event` is used, with server-side label selectors. kopf then writes no annotations or finalizers, so
nothing is blocked while the operator is down.
"""

from __future__ import annotations

import itertools
import ssl
import time
from collections.abc import Awaitable, Callable
from typing import Any, Final

import kopf
from kubernetes.aio.client.configuration import Configuration

from gala import names
from gala_operator.kinds import POD, RESOURCES, RUN, WATCHED_KINDS
from gala_operator.kube.cache import Cache
from gala_operator.kube.parse import Key
from gala_operator.metrics import Metrics

WATCH_SECONDS: Final = 300
PAGE: Final = 500
RETRY_SECONDS: Final = 1.5
"""Delay of each retry of a watch. They never end, because kopf then abandons the watch permanently."""


class NoComparison(kopf.DiffBaseStorage):
    """Disables kopf's copying and diffing of every object, which only change handlers need."""

    def build(self, *, body: kopf.Body, extra_fields: object = None) -> kopf.BodyEssence:
        return kopf.BodyEssence()

    def fetch(self, *, body: kopf.Body) -> kopf.BodyEssence | None:
        return None

    def store(self, *, body: kopf.Body, patch: kopf.Patch, essence: kopf.BodyEssence) -> None:
        """Store nothing, so that no annotation is written."""


def register(
    *,
    cache: Cache,
    add: Callable[[Key], None],
    add_urgent: Callable[[Key], None],
    relisted: Callable[[], None],
    metrics: Metrics,
    configuration: Callable[[], Awaitable[Configuration]],
) -> kopf.OperatorRegistry:
    """Return a registry with a handler for every watched kind.

    `add_urgent` receives the runs that have lost a pod, and `add` all others.

    `relisted` is called when a watch lists its objects: at the start, and after 410 Gone, when deletions may have been
    missed. An empty list produces no event, and so no call.
    """
    registry = kopf.OperatorRegistry()

    @kopf.on.login(registry=registry, id="login")
    async def login(**_: Any) -> kopf.ConnectionInfo:
        return _build_connection_info(await configuration())

    async def on_event(event: Any, param: Any = None, **_: Any) -> None:
        metrics.watch_last_event.labels(RESOURCES[param].plural).set(time.time())
        if event["type"] is None:
            relisted()
        is_gone = event["type"] == "DELETED"
        key = (cache.remove if is_gone else cache.put)(param, event["object"])
        if key is not None:
            (add_urgent if is_gone and param == POD else add)(key)

    for kind in WATCHED_KINDS:
        place = RESOURCES[kind]
        watch = kopf.on.event(
            place.group, place.version, place.plural, registry=registry, id=f"watch-{place.plural}", param=kind
        )
        watch(on_event)
    return registry


def build_watch_settings() -> kopf.OperatorSettings:
    """Return kopf settings with timeouts, under which it writes nothing to the cluster."""
    settings = kopf.OperatorSettings()
    settings.persistence.finalizer = f"{names.GROUP}/unused"
    settings.persistence.progress_storage = kopf.AnnotationsProgressStorage(prefix=f"kopf.{names.GROUP}")
    settings.persistence.diffbase_storage = NoComparison()
    settings.posting.enabled = False
    settings.scanning.disabled = True  # the operator has no rights to watch namespaces and CRDs
    settings.peering.standalone = True
    settings.watching.server_timeout = WATCH_SECONDS
    settings.watching.client_timeout = WATCH_SECONDS + 30
    settings.watching.connect_timeout = 10
    settings.watching.chunk_size = PAGE
    settings.networking.request_timeout = 30
    settings.networking.error_backoffs = itertools.repeat(RETRY_SECONDS)
    settings.queueing.idle_timeout = 1.0  # do not keep a task for each of thousands of idle objects
    for kind in WATCHED_KINDS:
        if kind != RUN:
            place = RESOURCES[kind]
            settings.watching.label_selectors[place.group, place.version, place.plural] = names.LABEL_RUN
    return settings


class _ClusterConnection(kopf.ConnectionInfo):
    def as_ssl_context(self) -> ssl.SSLContext:
        """Accept the CAs that kubectl does; see `KubeClient`."""
        context = super().as_ssl_context()
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        return context


def _build_connection_info(configuration: Configuration) -> kopf.ConnectionInfo:
    header = configuration.api_key.get("BearerToken") or configuration.api_key.get("authorization") or ""
    return _ClusterConnection(
        server=configuration.host,
        ca_path=configuration.ssl_ca_cert,
        insecure=not configuration.verify_ssl,
        token=header.split(" ", 1)[-1].strip() or None,
        certificate_path=configuration.cert_file,
        private_key_path=configuration.key_file,
    )
