"""A fake API server for the tests of the cluster commands: GalaRuns, pods, logs and port-forwarding.

It implements only what those commands use: server-side apply with generations and uids, Status objects for errors, and
`v4.channel.k8s.io` port-forwarding with its two initial frames. Statuses are scripted: each GET takes the next.
"""

from __future__ import annotations

import asyncio
import json
import ssl
import threading
import uuid
from collections.abc import Callable, Sequence
from datetime import datetime
from email.utils import format_datetime
from pathlib import Path
from typing import Any

import yaml
from aiohttp import WSMsgType, web

GROUP = "/apis/gala.dev/v1alpha1"
CREATED = "2026-01-01T00:00:00Z"
SPEC = {
    "algorithm": "GALA-A2C",
    "environment": {"id": "CartPole-v1", "simulators": 1},  # so that there are enough updates for no warning
    "learners": 2,
    "totalSteps": 1000,
    "checkpoint": {"volume": {"size": "1Gi"}},
}
Gala = Callable[..., tuple[int, str, str]]
"""Calls `gala ARGUMENTS`; returns (exit code, stdout, stderr)."""


class FakeCluster:
    """The fake API server. It serves from a background thread while used as a context manager."""

    def __init__(self, tls: ssl.SSLContext | None = None) -> None:
        self._tls = tls
        self.authorization: str | None = "Bearer sesame"
        self.runs: dict[tuple[str, str], dict[str, Any]] = {}
        self.scripts: dict[str, list[dict[str, Any] | None]] = {}
        """Statuses by run name. Each GET of the run takes the next one; None deletes the run."""
        self.secrets: dict[str, dict[str, Any]] = {}
        self.pods: list[dict[str, Any]] = []
        self.logs: dict[str, list[bytes]] = {}
        """Log chunks by pod name."""
        self.logs_sent = 0
        """The number of completed log responses."""
        self.archive = b""
        self.archive_status = 200
        self.servers: dict[tuple[str, int], int] = {}
        """Loopback ports of real servers, by the pod and port that are forwarded to them. Others send `archive`."""
        self.cut_after: int | None = None
        """If set, the next port-forward breaks after this many response bytes."""
        self.answers: list[tuple[int, Any]] = []
        """Responses that override the next requests. A string is sent verbatim, a mapping as a Status."""
        self.requests: list[tuple[str, str, dict[str, str], Any]] = []
        self.time: datetime | None = None
        """The time in the Date header of its responses; None for this machine's."""
        self.url = ""
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._serve, name="fake cluster", daemon=True)
        self._started = threading.Event()
        self._stop: asyncio.Event

    def __enter__(self) -> FakeCluster:
        self._thread.start()
        assert self._started.wait(30)
        return self

    def __exit__(self, *_: object) -> None:
        self._loop.call_soon_threadsafe(self._stop.set)
        self._thread.join(30)

    def kubeconfig(self, path: Path, namespace: str | None = None) -> str:
        """Write a kubeconfig with the contexts `here` and `there`, and return its path."""
        context = {"cluster": "fake", "user": "me", **({"namespace": namespace} if namespace else {})}
        document = {
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "here",
            "clusters": [{"name": "fake", "cluster": {"server": self.url}}],
            "users": [{"name": "me", "user": {"token": "sesame"}}],
            "contexts": [
                {"name": "here", "context": context},
                {"name": "there", "context": {**context, "namespace": "elsewhere"}},
            ],
        }
        path.write_text(yaml.safe_dump(document))
        return str(path)

    def add_run(
        self, name: str, spec: dict[str, Any], *statuses: dict[str, Any] | None, namespace: str = "default"
    ) -> str:
        """Add a run with a script of statuses, of which the first applies immediately. Return its uid."""
        uid = str(uuid.uuid4())
        self.runs[(namespace, name)] = {
            "apiVersion": "gala.dev/v1alpha1",
            "kind": "GalaRun",
            "metadata": {
                "name": name,
                "namespace": namespace,
                "uid": uid,
                "generation": 1,
                "creationTimestamp": CREATED,
            },
            "spec": spec,
            **({"status": statuses[0]} if statuses else {}),
        }
        self.scripts[name] = list(statuses)
        return uid

    def add_pod(
        self, name: str, run: str, uid: str, *, rank: int | None, running: bool = True, waiting: str = ""
    ) -> None:
        """Add a learner pod to a run, or its results pod if `rank` is None."""
        labels = {"gala.dev/run": run, "gala.dev/run-uid": uid, "gala.dev/role": "results" if rank is None else "actor"}
        labels |= {} if rank is None else {"gala.dev/rank": str(rank)}
        state = {"waiting": {"reason": waiting}} if waiting else {"running": {}} if running else {"terminated": {}}
        container = "results" if rank is None else "learner"
        sidecar = {"name": "istio-proxy", "state": {"waiting": {"reason": "PodInitializing"}}}  # sorted by name
        self.pods.append(
            {
                "metadata": {"name": name, "namespace": "default", "uid": str(uuid.uuid4()), "labels": labels},
                "status": {"phase": "Running", "containerStatuses": [sidecar, {"name": container, "state": state}]},
            }
        )

    def _serve(self) -> None:
        asyncio.set_event_loop(self._loop)
        self._loop.run_until_complete(self._run())
        self._loop.close()

    async def _run(self) -> None:
        self._stop = asyncio.Event()
        app = web.Application(middlewares=[self._recorded])
        runs = f"{GROUP}/namespaces/{{namespace}}/galaruns"
        app.router.add_get(f"{GROUP}/galaruns", self._list)
        app.router.add_get(runs, self._list)
        app.router.add_get(f"{runs}/{{name}}", self._get)
        app.router.add_patch(f"{runs}/{{name}}", self._apply)
        app.router.add_delete(f"{runs}/{{name}}", self._delete)
        app.router.add_post("/api/v1/namespaces/{namespace}/secrets", self._create_secret)
        pods = "/api/v1/namespaces/{namespace}/pods"
        app.router.add_get(pods, self._pods)
        app.router.add_get(f"{pods}/{{name}}/log", self._log)
        app.router.add_get(f"{pods}/{{name}}/portforward", self._forward)
        app.router.add_get("/api/v1/namespaces/{namespace}/events", self._events)
        runner = web.AppRunner(app, shutdown_timeout=1)
        await runner.setup()
        site = web.TCPSite(runner, "127.0.0.1", 0, ssl_context=self._tls)
        await site.start()
        self.url = f"{'https' if self._tls else 'http'}://127.0.0.1:{runner.addresses[0][1]}"
        self._started.set()
        await self._stop.wait()
        await runner.cleanup()

    @web.middleware
    async def _recorded(self, request: web.Request, handler: Any) -> web.StreamResponse:
        body = await request.text() if request.can_read_body else ""
        self.requests.append((request.method, request.path, dict(request.query), json.loads(body) if body else None))
        assert request.headers.get("authorization") == self.authorization
        if self.answers:
            code, answer = self.answers.pop(0)
            if isinstance(answer, str):
                return web.Response(status=code, text=answer)
            return web.json_response({"kind": "Status", "code": code, **answer}, status=code)
        response: web.StreamResponse = await handler(request)
        if self.time is not None and not response.prepared:
            response.headers["Date"] = format_datetime(self.time, usegmt=True)
        return response

    async def _list(self, request: web.Request) -> web.Response:
        namespace = request.match_info.get("namespace")
        items = [run for (where, _), run in self.runs.items() if namespace in (None, where)]
        return web.json_response({"kind": "GalaRunList", "items": items})

    async def _get(self, request: web.Request) -> web.Response:
        namespace, name = request.match_info["namespace"], request.match_info["name"]
        script = self.scripts.get(name, [])
        if script and (namespace, name) in self.runs:
            status = script.pop(0) if len(script) > 1 else script[0]
            if status is None:
                del self.runs[(namespace, name)]
            else:
                self.runs[(namespace, name)]["status"] = status
        run = self.runs.get((namespace, name))
        return self._missing("galaruns", name) if run is None else web.json_response(run)

    async def _apply(self, request: web.Request) -> web.Response:
        namespace, name = request.match_info["namespace"], request.match_info["name"]
        assert request.content_type == "application/apply-patch+yaml"
        assert request.query["fieldManager"]
        document = self.requests[-1][3]
        run = self.runs.get((namespace, name))
        if run is None:
            if request.query.get("dryRun"):
                return web.json_response(document, status=201)
            self.add_run(name, document["spec"], *self.scripts.get(name, []), namespace=namespace)
            self.runs[(namespace, name)].pop("status", None)
            return web.json_response(self.runs[(namespace, name)], status=201)
        if request.query.get("dryRun"):
            return web.json_response({**run, "spec": document["spec"]})
        if run["spec"] != document["spec"]:
            run["spec"] = document["spec"]
            run["metadata"]["generation"] += 1
        return web.json_response(run)

    async def _create_secret(self, request: web.Request) -> web.Response:
        document = self.requests[-1][3]
        if not request.query.get("dryRun"):
            self.secrets[document["metadata"]["name"]] = document
        return web.json_response(document)

    async def _delete(self, request: web.Request) -> web.Response:
        namespace, name = request.match_info["namespace"], request.match_info["name"]
        run = self.runs.get((namespace, name))
        if run is None:
            return self._missing("galaruns", name)
        there = run["metadata"]["uid"]
        asked = (self.requests[-1][3] or {}).get("preconditions", {}).get("uid", there)
        if asked != there:
            message = f"Precondition failed: UID in precondition: {asked}, UID in object meta: {there}"
            return web.json_response({"kind": "Status", "reason": "Conflict", "message": message}, status=409)
        del self.runs[(namespace, name)]
        return web.json_response({"kind": "Status", "status": "Success"})

    async def _pods(self, request: web.Request) -> web.Response:
        asked = dict(part.split("=") for part in request.query["labelSelector"].split(","))
        items = [pod for pod in self.pods if asked.items() <= pod["metadata"]["labels"].items()]
        return web.json_response({"kind": "PodList", "apiVersion": "v1", "items": items})

    async def _events(self, request: web.Request) -> web.Response:
        return web.json_response({"kind": "EventList", "apiVersion": "v1", "items": []})

    async def _log(self, request: web.Request) -> web.StreamResponse:
        if "container" not in request.query:  # a real server's response for a pod with several containers
            return web.json_response({"message": "a container name must be specified"}, status=400)
        response = web.StreamResponse()
        await response.prepare(request)
        for piece in self.logs.get(request.match_info["name"], []):
            await response.write(piece)
        self.logs_sent += 1
        return response

    async def _forward(self, request: web.Request) -> web.WebSocketResponse:
        port = int(request.query["ports"])
        channel = web.WebSocketResponse(protocols=["v4.channel.k8s.io"])
        await channel.prepare(request)
        for number in (0, 1):
            await channel.send_bytes(bytes([number]) + port.to_bytes(2, "little"))
        if (server := self.servers.get((request.match_info["name"], port))) is not None:
            await self._relay(channel, server)
            return channel
        asked = b""
        async for message in channel:
            if message.type is not WSMsgType.BINARY:
                break
            asked += message.data[1:]
            if b"\r\n\r\n" in asked:
                await self._send_archive(channel, asked)
                break
        await channel.close()
        return channel

    async def _relay(self, channel: web.WebSocketResponse, port: int) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)

        async def send_answers() -> None:
            while data := await reader.read(30_000):
                await channel.send_bytes(b"\0" + data)
            await channel.close()

        answers = asyncio.create_task(send_answers())
        try:
            async for message in channel:
                if message.type is WSMsgType.BINARY:
                    writer.write(message.data[1:])
        finally:
            answers.cancel()
            writer.close()
            await asyncio.gather(answers, writer.wait_closed(), return_exceptions=True)

    async def _send_archive(self, channel: web.WebSocketResponse, asked: bytes) -> None:
        assert asked.startswith(b"GET /archive HTTP/1.1\r\n")
        head = f"HTTP/1.1 {self.archive_status} Whatever\r\nContent-Length: {len(self.archive)}\r\n\r\n"
        answer = head.encode() + self.archive
        if self.cut_after is not None:
            answer, self.cut_after = answer[: self.cut_after], None
        for start in range(0, len(answer), 30_000):
            await channel.send_bytes(b"\0" + answer[start : start + 30_000])

    def _missing(self, kind: str, name: str) -> web.Response:
        return web.json_response(
            {
                "kind": "Status",
                "status": "Failure",
                "message": f'{kind}.gala.dev "{name}" not found',
                "reason": "NotFound",
                "details": {"name": name, "group": "gala.dev", "kind": kind},
                "code": 404,
            },
            status=404,
        )

    @staticmethod
    def status(
        state: str, *, generation: int = 1, conditions: Sequence[dict[str, str]] = (), **fields: Any
    ) -> dict[str, Any]:
        """Return a GalaRun status as the operator writes it."""
        return {"state": state, "observedGeneration": generation, "conditions": list(conditions), **fields}

    @staticmethod
    def condition(kind: str, value: str, reason: str, message: str = "") -> dict[str, str]:
        """Return a status condition."""
        return {"type": kind, "status": value, "reason": reason, "message": message, "lastTransitionTime": CREATED}
