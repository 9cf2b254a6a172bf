"""`python -m gala_operator`: reads the settings, wires the components together, and handles signals.

API server -> watches (kopf) -> cache, queue -> controller -> decide -> client -> API server
workers    -> poller ---------> cache, queue
API server -> resync ---------> cache, queue
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
import sys
from collections.abc import Coroutine, Iterable
from typing import Any, Final

import kopf

from gala.errors import GalaError
from gala_operator import logs
from gala_operator.controller import RunController
from gala_operator.kube.cache import Cache
from gala_operator.kube.client import ApiError, KubeClient, load_configuration
from gala_operator.kube.event_recorder import EventRecorder
from gala_operator.kube.leader_election import LeaderElector
from gala_operator.kube.parse import Key
from gala_operator.metrics import Metrics
from gala_operator.poller import Poller
from gala_operator.reconcile.decide import decide
from gala_operator.server import HealthServer
from gala_operator.settings import OperatorSettings
from gala_operator.watches import handlers
from gala_operator.watches.resync import Health, Resync
from gala_operator.workqueue import WorkQueue

log = logging.getLogger("gala_operator")

DISCOVERY_SECONDS: Final = 5.0
LEASE_REQUESTS: Final = 1
"""Concurrent requests for the Lease; the elector sends one at a time."""
MAX_NESTING: Final = 11_000
"""Recursion limit.

The API server accepts objects nested 10,000 deep, and a watch that could not parse one would crash the operator at
every start. Parsing, comparing and formatting such an object takes half of a thread's usual 8 MiB stack.
"""
STOP_SECONDS: Final = 1.0
"""Shutdown timeout for queued Events, and again for kopf's tasks, which have no state to lose."""


async def serve(settings: OperatorSettings) -> int:
    """Run the operator until SIGTERM or SIGINT. Return the exit code: 1 if it stopped for another reason."""
    stop = asyncio.Event()
    _install_signal_handlers(stop)
    metrics = Metrics()
    health = Health(settings.resync_seconds)
    cluster = KubeClient(
        await load_configuration(), concurrency=settings.api_concurrency, observe=metrics.observe_request
    )
    # A separate client: queued behind hundreds of requests, a renewal would be late and the Lease would be lost.
    lease_cluster = KubeClient(await load_configuration(), concurrency=LEASE_REQUESTS, observe=metrics.observe_request)
    elector = LeaderElector(
        lease_cluster,
        namespace=settings.namespace,
        identity=settings.identity,
        lease_seconds=settings.lease_seconds,
    )
    try:
        async with HealthServer(settings.http_port, health=health, metrics=metrics):
            if not await _run_unless_stopped(stop, _prepare(cluster, elector, settings, health)):
                return 0
            metrics.is_leader.set(1)
            return await _lead(stop, settings, cluster, elector, metrics, health)
    finally:
        metrics.is_leader.set(0)
        if settings.leader_election:
            await elector.release()
        await lease_cluster.close()
        await cluster.close()


async def _prepare(cluster: KubeClient, elector: LeaderElector, settings: OperatorSettings, health: Health) -> None:
    """Wait for the API server, the GalaRun CRD and the Lease."""
    while True:
        try:
            await cluster.discover()
            break
        except ApiError as error:
            log.warning("waiting for the API server: %s", error)
            await asyncio.sleep(DISCOVERY_SECONDS)
    if settings.leader_election:
        health.is_ready = True
        await elector.acquire()
        health.is_ready = False


async def _lead(
    stop: asyncio.Event,
    settings: OperatorSettings,
    cluster: KubeClient,
    elector: LeaderElector,
    metrics: Metrics,
    health: Health,
) -> int:
    """Run the leader's tasks until one of them ends. Return the exit code."""
    cache = Cache()
    queue = WorkQueue[Key](waited=metrics.queue_wait_seconds.observe)
    metrics.watch(cache, depth=lambda: len(queue))
    poller = Poller(cache=cache, add=queue.add_routine, poll_seconds=settings.poll_seconds, metrics=metrics)
    events = EventRecorder(cluster, identity=settings.identity, clock=lambda: cluster.clock.now().timestamp())
    controller = RunController(
        cache=cache,
        cluster=cluster,
        workers=poller,
        events=events,
        decide=decide,
        settings=settings,
        metrics=metrics,
        clock=cluster.clock.now,
        wake=queue.add,
    )
    resync = Resync(
        cluster=cluster,
        cache=cache,
        add=queue.add_routine,
        health=health,
        metrics=metrics,
        namespaces=settings.namespaces,
        period_seconds=settings.resync_seconds,
    )
    registry = handlers.register(
        cache=cache,
        add=queue.add,
        add_urgent=queue.add_urgent,
        relisted=resync.wake,
        metrics=metrics,
        configuration=load_configuration,
    )

    async def reconcile() -> None:
        await resync.wait_for_sync()
        health.is_ready = True
        log.info("reconciling, %d runs at a time", settings.workers)
        async with asyncio.TaskGroup() as group:
            group.create_task(queue.work(controller.reconcile, workers=settings.workers), name="queue")
            group.create_task(resync.work(), name="resync")
            group.create_task(poller.work(), name="poller")
            group.create_task(events.work(), name="events")

    async with poller:
        watches_stop = asyncio.Event()
        watches = asyncio.create_task(_watch(registry, settings, stop, watches_stop))
        # These tasks must not run without the Lease or the watches, so they start last and stop first.
        duties = {asyncio.create_task(reconcile(), name="reconcile")}
        if settings.leader_election:
            duties.add(asyncio.create_task(elector.hold(), name="lease"))
        stopped = asyncio.create_task(stop.wait(), name="stop")
        done, _ = await asyncio.wait({watches, stopped, *duties}, return_when=asyncio.FIRST_COMPLETED)
        health.is_ready = False
        await _cancel([stopped, *duties])
        await events.flush(STOP_SECONDS)
        watches_stop.set()
        await asyncio.wait({watches}, timeout=STOP_SECONDS)
        await _cancel([watches])
    if stop.is_set():
        log.info("stopped")
        return 0
    for task in done:
        error = None if task.cancelled() else task.exception()
        log.error("task %s ended; stopping the operator", task.get_name(), exc_info=error)
    return 1


async def _watch(
    registry: kopf.OperatorRegistry, settings: OperatorSettings, stop: asyncio.Event, watches_stop: asyncio.Event
) -> None:
    """Run kopf's embedded operator until `watches_stop` is set."""
    others = asyncio.all_tasks()
    tasks = await kopf.spawn_tasks(
        registry=registry,
        settings=handlers.build_watch_settings(),
        clusterwide=not settings.namespaces,
        namespaces=settings.namespaces,
        standalone=True,
        stop_flag=watches_stop,
    )
    _install_signal_handlers(stop)  # replace kopf's handlers, to stop in the right order
    await kopf.run_tasks(tasks, ignored=others)


def _install_signal_handlers(stop: asyncio.Event) -> None:
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)


async def _run_unless_stopped(stop: asyncio.Event, work: Coroutine[Any, Any, None]) -> bool:
    """Run `work` until it finishes or `stop` is set. Return whether it finished."""
    task, stopped = asyncio.create_task(work), asyncio.create_task(stop.wait())
    await asyncio.wait({task, stopped}, return_when=asyncio.FIRST_COMPLETED)
    if not task.done():
        await _cancel([task])
        return False
    await _cancel([stopped])
    task.result()
    return True


async def _cancel(tasks: Iterable[asyncio.Task[Any]]) -> None:
    for task in tasks:
        task.cancel()
    for task in tasks:
        with contextlib.suppress(asyncio.CancelledError, Exception):
            await task


def main() -> int:
    """Run the operator and return its exit code: 2 for invalid settings."""
    try:
        settings = OperatorSettings.from_environment(os.environ)
    except GalaError as error:
        sys.stderr.write(f"{error}\n")
        return error.exit_code
    logs.configure_logging(settings.log_format)
    sys.setrecursionlimit(MAX_NESTING)
    try:
        return asyncio.run(serve(settings))
    except GalaError as error:
        log.error("%s", error)
        return error.exit_code


if __name__ == "__main__":
    sys.exit(main())
