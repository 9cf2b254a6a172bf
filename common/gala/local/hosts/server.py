"""The leader's HTTPS server, on a thread of its own. `gala.hosts.protocol` lists the routes."""

from __future__ import annotations

import asyncio
import hmac
import ipaddress
import logging
import socket
import ssl
import tempfile
import threading
import time
from typing import Final

from aiohttp import web
from aiohttp.typedefs import Handler

from gala import names
from gala.formats import access, replay_files
from gala.hosts import protocol, transfer
from gala.local.hosts.table import HostTable
from gala.run_folder.rundir import RunDirectory
from gala.support.tar import ArchiveError

MAX_REPORT_BYTES: Final = 64 << 20
DISMISSAL_SECONDS: Final = 5.0
"""The longest wait for the hosts to learn that the session is over."""

_log = logging.getLogger(__name__)
_log.addHandler(logging.NullHandler())  # a port scanner must not fill the terminal with tracebacks


class LeaderServer:
    """Serves from its creation until `close`."""

    def __init__(
        self, listener: socket.socket, directory: RunDirectory, table: HostTable, setup: protocol.HostSetup, token: str
    ) -> None:
        """Start serving on a listening socket. Raises: OSError."""
        self.plan: tuple[int, str] = (-1, "")
        """The epoch and the text of plan.json."""
        self.notices = ""
        self.own_address = ""
        """The IP at which the first host on another machine has reached this one."""
        self.problems: dict[str, str] = {}
        """Current messages for the user, by subject."""
        self._directory, self._table, self._end, self._returns = directory, table, "", 0
        self._session, self._setup = setup.session, setup.model_dump_json(by_alias=True).encode()
        self._digest = access.digest(access.to_headers(token)["Authorization"])
        self._version = protocol.describe_version()
        self._files = asyncio.Lock()
        """Keeps a replaced process's last upload from overlapping its successor's download."""

        @web.middleware
        async def admit(request: web.Request, handler: Handler) -> web.StreamResponse:
            self._check(request)
            return await handler(request)

        app = web.Application(client_max_size=MAX_REPORT_BYTES, middlewares=[admit])
        folder = r"/learners/{rank:\d+}/{incarnation:\d+}"
        app.add_routes([web.get("/setup", self._get_setup), web.post("/host", self._post_host)])
        app.add_routes([web.get(folder, self._get_folder), web.put(folder, self._put_folder)])
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        credentials = directory.path / names.HOSTS_DIRECTORY
        tls.load_cert_chain(credentials / "tls.crt", credentials / "tls.key")
        self._loop = asyncio.new_event_loop()
        self._runner = web.AppRunner(app, access_log=None, logger=_log, shutdown_timeout=1.0, keepalive_timeout=30.0)
        self._loop.run_until_complete(self._runner.setup())
        self._loop.run_until_complete(web.SockSite(self._runner, listener, ssl_context=tls).start())
        self._thread = threading.Thread(target=self._loop.run_forever, name="leader", daemon=True)
        self._thread.start()

    def close(self, state: str) -> None:
        """Tell the hosts the run's state, which makes them exit, and stop serving."""
        self._end, ended = state, time.monotonic()
        while time.monotonic() < ended + DISMISSAL_SECONDS and any(it.is_present for it in self._table.list_hosts()):
            time.sleep(0.05)  # the server's thread answers their next reports
        asyncio.run_coroutine_threadsafe(self._runner.cleanup(), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def _check(self, request: web.Request) -> None:
        if not hmac.compare_digest(access.digest(request.headers.get("Authorization", "")), self._digest):
            raise web.HTTPUnauthorized(text="the token is not this run's; copy it again from the run's folder")
        if (version := request.headers.get(protocol.VERSION_HEADER, "")[:80]) != self._version:
            text = f"the leader has GALA {self._version}, and this host has {version}; install the same on both"
            raise web.HTTPUpgradeRequired(text=text)

    async def _get_setup(self, request: web.Request) -> web.Response:
        return web.Response(body=self._setup)

    async def _post_host(self, request: web.Request) -> web.Response:
        source, own = (_read_ip(request, end) for end in ("peername", "sockname"))
        report = protocol.Report.model_validate_json(await request.read())
        if report.session != self._session:
            raise web.HTTPGone
        if is_remote := source != own and not source.is_loopback:
            self.own_address = self.own_address or str(own)
        report.has_left |= bool(self._end)
        orders = self._table.orders_for(self._table.receive(report, report.address or str(source) * is_remote))
        epoch, plan = self.plan  # after the orders, so that it is no older than they are
        orders.plan, orders.notices, orders.end = plan if epoch != report.epoch else None, self.notices, self._end
        orders.returns = self._returns
        return web.Response(text=orders.model_dump_json())

    async def _get_folder(self, request: web.Request) -> web.StreamResponse:
        parts = filter(replay_files.is_part, await request.json() if request.body_exists else ())
        known = dict.fromkeys(parts, transfer.Version(0, 0))
        with tempfile.TemporaryFile() as file:
            async with self._files:
                folder = self._directory.learner(self._find_rank(request))
                await asyncio.to_thread(transfer.pack, folder, known, file, only_parts=_is_for_parts(request))
            response = web.StreamResponse()
            await response.prepare(request)
            while chunk := file.read(1 << 18):
                await response.write(chunk)
        return response

    async def _put_folder(self, request: web.Request) -> web.Response:
        subject = f"the files of learner {self._find_rank(request)}"
        try:
            with tempfile.TemporaryFile() as file:
                async for chunk in request.content.iter_any():
                    file.write(chunk)
                async with self._files:
                    await asyncio.to_thread(transfer.apply, file, self._directory.learner(self._find_rank(request)))
        except (OSError, ArchiveError) as error:
            reason = f"{subject} cannot be written on the leader: {getattr(error, 'strerror', None) or error}"
            if not isinstance(error, ConnectionError):
                self.problems[subject] = reason
            raise web.HTTPInsufficientStorage(text=reason) from error
        self.problems.pop(subject, None)
        self._returns += _is_for_parts(request)
        return web.Response()

    def _find_rank(self, request: web.Request) -> int:
        rank, incarnation = int(request.match_info["rank"]), int(request.match_info["incarnation"])
        if not (_is_for_parts(request) or self._table.is_ordered(rank, incarnation)):
            raise web.HTTPGone
        return rank


def _is_for_parts(request: web.Request) -> bool:
    return int(request.match_info["incarnation"]) == protocol.ONLY_PARTS


def _read_ip(request: web.Request, end: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address:
    address = ipaddress.ip_address(request.get_extra_info(end)[0])
    return getattr(address, "ipv4_mapped", None) or address
