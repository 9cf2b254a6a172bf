"""Only a host with the run's token and the same version gets anything from the leader."""

import asyncio
import contextlib
import gc
import http.client
import socket
import ssl
import stat
from types import SimpleNamespace

import pytest

from gala.errors import RunError, UsageError
from gala.hosts import credentials, protocol
from gala.local.hosts.server import LeaderServer
from gala.local.hosts.table import Blocks, HostTable
from gala.processes.ports import PortReservation
from gala.run_folder.rundir import RunDirectory
from gala_worker.host import client
from gala_worker.system.network.access import Access

# aiohttp does not wait for the end of a TLS connection that it closes.
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:unclosed:ResourceWarning")]


@pytest.fixture
def leader(tmp_path):
    token, listener = credentials.provide(tmp_path / ".hosts"), socket.create_server(("127.0.0.1", 0))
    setup = protocol.HostSetup(session="s", capacity=1, files={"code": b"\xffprivate"}, code=None, code_folder=None)
    table = HostTable(Blocks(1), lambda line: None, int)
    server = LeaderServer(listener, RunDirectory(tmp_path), table, setup, token)
    yield SimpleNamespace(address=f"127.0.0.1:{listener.getsockname()[1]}", token=token, table=table)
    server.close("stopped")
    del server
    gc.collect()


def fetch_setup(token, *addresses):
    async def fetch():
        async with client.LeaderClient(list(addresses), token, 60) as connection:
            while (answer := await connection.ask("GET", "/setup")) is None:
                pass
            return protocol.HostSetup.model_validate_json(answer)

    return asyncio.run(fetch())


@pytest.mark.parametrize("route", ["GET /setup", "POST /host", "GET /learners/1/1", "PUT /learners/1/1"])
@pytest.mark.parametrize("headers", [{}, {"Authorization": "Bearer "}, {"Authorization": "Bearer \xe9"}])
def test_a_client_without_the_token_is_refused(leader, tmp_path, route, headers):
    tls = ssl.create_default_context(cafile=tmp_path / ".hosts/ca.crt")
    tls.check_hostname, tls.verify_flags = False, ssl.VERIFY_DEFAULT
    body = protocol.Report(session="s", id="a", name="a", address="", ports=[]).model_dump_json()
    with contextlib.closing(http.client.HTTPSConnection(leader.address, context=tls)) as connection:
        connection.request(*route.split(), body, {protocol.VERSION_HEADER: protocol.describe_version(), **headers})
        assert connection.getresponse().status == 401
    assert not leader.table.hosts


def test_both_halves_of_the_token_must_match(leader):
    assert fetch_setup(leader.token, leader.address).files == {"code": b"\xffprivate"}
    secret, fingerprint = leader.token.split(".")
    for token, message in [
        (f"{'0' * 64}.{fingerprint}", "refuses this host: the token is not this run's"),
        (f"{secret}.{'0' * 64}", "is not the run that the token is for"),
        (secret, "must be 129 characters .* got 64"),
        ("", "the token is missing"),
    ]:
        with pytest.raises(UsageError, match=message):
            fetch_setup(token, leader.address)


def test_another_version_is_refused_with_both_named(leader, monkeypatch):
    own = protocol.installed_version()
    monkeypatch.setattr(protocol, "installed_version", lambda: "9.9")
    with pytest.raises(UsageError, match=f"the leader has GALA {own} .* this host has 9.9 "):
        fetch_setup(leader.token, leader.address)


def test_a_closed_address_is_passed_by_or_named(leader, monkeypatch):
    with contextlib.closing(PortReservation()) as ports:
        closed = ports.address(0).gossip
        assert fetch_setup(leader.token, closed, leader.address).session == "s"
        monkeypatch.setattr(client, "FIRST_CONTACT_SECONDS", 0)
        with pytest.raises(RunError, match=rf"cannot reach the leader at {closed} \(Connection refused\); check"):
            fetch_setup(leader.token, closed)


def test_the_credentials_last_and_only_their_owner_reads_them(tmp_path):
    folder = tmp_path / ".hosts"
    assert credentials.provide(folder) == credentials.provide(folder) != credentials.provide(tmp_path / "other")
    assert {stat.S_IMODE(path.stat().st_mode) & 0o077 for path in (folder, *folder.iterdir())} == {0}


def test_a_learner_outside_a_pod_serves_no_files_to_the_other_users_of_its_machine(tmp_path):
    token, ends = credentials.provide(tmp_path / ".hosts"), {"client": "127.0.0.1", "server": "127.0.0.1"}
    guard = Access.from_environment(credentials.build_environment(tmp_path))
    assert [guard.admits({"Authorization": f"Bearer {each}"}, **ends) for each in ("", "other", token)] == [
        False,
        False,
        True,
    ]
    assert not Access.from_environment({}).admits({}, **ends)
    assert not Access.from_environment({}).admits_command({})
