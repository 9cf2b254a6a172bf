"""Simulators' connections: servers that are late, gone or shared, and a simulator's index within its pod."""

import contextlib
import errno
import re
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from gala.errors import SimulatorError
from gala.plan import training_index
from gala.spec import Environment, RunSpec
from gala_worker.environments import make_simulators
from gala_worker.environments.check import check_environment
from gala_worker.environments.creation import connections, registry
from gala_worker.environments.creation.lookup import find_spec
from gala_worker.environments.creation.readiness import allow_waiting
from gala_worker.environments.pool import process
from gala_worker.environments.pool.process import Limits
from gala_worker.environments.pool.simulators import PooledSimulators
from gala_worker.observability import servers
from waiting import PATIENCE_SECONDS

LIMITS = Limits(step_seconds=PATIENCE_SECONDS, start_seconds=PATIENCE_SECONDS, max_restarts=10)


@pytest.fixture
def stack(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "support/environments")
    with contextlib.ExitStack() as stack:
        yield stack


def listen(stack):
    server = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
    return server, server.getsockname()[1]


def make(stack, num=1, rank=0, **kwargs):
    environment = Environment(id="restarting:Caller", simulators=num, kwargs=kwargs)
    simulators = make_simulators(environment, num, seed=0, first_index=training_index(num, rank))
    return stack.enter_context(contextlib.closing(simulators))


@pytest.mark.parametrize("family", [socket.AF_UNIX, socket.AF_INET])
def test_a_late_server_is_waited_for_whatever_its_clients_error(stack, tmp_path, monkeypatch, family):
    monkeypatch.chdir(tmp_path)
    server, waits, kwargs = stack.enter_context(socket.socket(family)), [], {"path": "sim"}
    if family == socket.AF_INET:
        server.bind(("127.0.0.1", 0))
        kwargs = {"ports": [server.getsockname()[1]]}

    def boot(awaited):
        if family == socket.AF_UNIX and not waits:
            server.bind("sim")
        server.listen()
        waits.append(awaited)

    with allow_waiting(PATIENCE_SECONDS, boot):
        make(stack, **kwargs)
    assert ("FileNotFoundError" if family == socket.AF_UNIX else "ClientError") in waits[0]


@pytest.fixture
def late(stack):
    """A server that does not listen yet, its address, and a function that describes a client of it."""
    server = stack.enter_context(socket.socket())
    server.bind(("127.0.0.1", 0))
    port = server.getsockname()[1]
    return (
        server,
        f"127.0.0.1:{port}",
        lambda **kwargs: Environment(id="restarting:Late", kwargs={"port": port, **kwargs}),
    )


def start(environment):
    with contextlib.closing(make_simulators(environment, 1, seed=0)) as simulators:
        simulators.reset(0)


REPORTS = [
    "assert False, 'gzserver is not up'",
    "assert False",
    "raise ValueError('no servers available')",
    "raise ValueError('port 2000 refused')",
    "raise gymnasium.error.Error('simulator is not ready')",
    "raise LookupError('sim_server is down')",
    "raise FileNotFoundError('timeout after 3 attempts')",
    "raise RuntimeError('Zeitüberschreitung') from KeyError('sim')",
    "raise SystemExit('down')",
    "None.send(b'hello')",
    "import subprocess; subprocess.run(['false']); raise ClientError('no ping')",
    "with socket.create_server(('127.0.0.1', 0)) as up, socket.create_connection(up.getsockname()): 1 / 0",
]
CLIENTS = {
    "asyncio": """
import asyncio
async def connect():
    (await asyncio.open_connection(*address))[1].close()
asyncio.run(connect())
""",
    "thread": """
from concurrent.futures import ThreadPoolExecutor
with ThreadPoolExecutor() as pool:
    pool.submit(socket.create_connection, address).result().close()
""",
}


@pytest.mark.parametrize(
    "kwargs",
    [
        *({"then": then, "in_reset": in_reset} for then in REPORTS for in_reset in (False, True)),
        *(pytest.param({"then": "assert False", "connect": code}, id=name) for name, code in CLIENTS.items()),
        {"then": "self.action_space = None"},
    ],
    ids=lambda kwargs: "-".join(map(str, kwargs.values()))[-40:],
)
def test_a_start_that_fails_after_a_failed_connection_is_repeated_and_shows_the_address(late, kwargs):
    (server, address, client), waits = late, []
    with allow_waiting(PATIENCE_SECONDS, lambda awaited: (server.listen(), waits.append(awaited))):
        start(client(**kwargs))
    assert waits[0].endswith(f"after a failed connection to {address}")
    assert waits[-1] == ""


def test_a_misspelt_name_is_shown_by_the_check_and_at_the_end_of_the_wait(late, caplog):
    _, address, client = late
    words = rf"KeyError: 'Twon01'.*, after a failed connection to {address}"
    check_environment(environment := client(then="{}['Twon01']"))
    assert re.search(words, caplog.text)
    with allow_waiting(0.01, lambda awaited: None), pytest.raises(SimulatorError, match=f"within 0.01 s: {words}"):
        start(environment)


def test_a_name_that_does_not_resolve_yet_is_a_failed_connection(late):
    look_up = "socket.getaddrinfo('sim-0.invalid', 2000, flags=socket.AI_NUMERICHOST)"  # which asks no name server
    with allow_waiting(0.01, lambda awaited: None), pytest.raises(SimulatorError, match=r"to sim-0\.invalid:2000"):
        start(late[2](connect=look_up, then="assert False"))


@pytest.mark.parametrize(
    "connect",
    [
        "socket.create_connection(address).close()",
        "with socket.socket(socket.AF_INET6) as first: first.connect_ex(('::1', address[1], 0, 0))\n"
        "socket.create_connection(address).close()",
        *CLIENTS.values(),
    ],
    ids=["blocking", "IPv6 first", *CLIENTS],
)
def test_a_mistake_is_refused_as_soon_as_no_connection_fails(late, connect):
    (server, _, client), waits = late, set()
    if "INET6" in connect and not socket.has_dualstack_ipv6():
        pytest.skip("this machine has no IPv6")
    with (
        allow_waiting(PATIENCE_SECONDS, lambda awaited: (server.listen(), waits.add(awaited))),
        pytest.raises(SimulatorError, match=r"cannot be made.*KeyError: 'Twon01' \S+$"),
    ):
        start(client(connect=f"{connect}\n{{}}['Twon01']", then="assert False"))
    assert len(waits) == 1


@pytest.mark.parametrize("may_be_galas", [False, True])
def test_an_older_threads_failed_connection_counts_unless_gala_has_such_threads(late, may_be_galas):
    server = late[0]
    if may_be_galas:
        connections.expect_other_connections()
    with ThreadPoolExecutor(1) as pool, socket.socket() as other:
        pool.submit(int).result()
        with pytest.raises(KeyError) as raised, connections.ConnectionWatch().watch():
            raise KeyError(pool.submit(other.connect_ex, server.getsockname()).result())
    assert (raised.value.args, connections.is_blamed(raised.value)) == ((errno.ECONNREFUSED,), not may_be_galas)


@pytest.mark.slow
def test_a_simulator_in_a_worker_process_is_waited_for_alike(late, stack, monkeypatch):
    (server, address, client), waits = late, []
    monkeypatch.setattr(process, "LATE_SECONDS", 0.0)
    environment = client(then=REPORTS[0]).model_copy(update={"simulators": 1, "processes": 1})

    def boot(awaited):
        if awaited:
            server.listen()
            waits.append(awaited)

    pool = PooledSimulators(environment, LIMITS, seed=0, first_index=0, on_wait=boot)
    stack.callback(pool.close)
    pool.reset(0)
    assert re.search(f"AssertionError: gzserver is not up.*after a failed connection to {address}", waits[0])


@pytest.mark.slow
def test_a_call_that_meets_a_dead_server_is_made_again_and_any_other_error_is_raised(stack):
    (server, port), restarts = listen(stack), []
    environment = Environment(id="restarting:Caller", simulators=1, processes=1, kwargs={"ports": [port]})
    pool = PooledSimulators(environment, LIMITS, seed=0, first_index=0, on_restart=restarts.append)
    stack.callback(pool.close)
    pool.reset(0)
    with pytest.raises(RuntimeError, match="no answer"):
        pool.call("ask", None)
    server.accept()[0].close()
    second = threading.Thread(target=lambda: stack.enter_context(server.accept()[0]).send(b"!"), daemon=True)
    second.start()
    assert (pool.call("ask", 3), [each.failure.kind for each in restarts]) == ((3,), ["outage"])
    second.join()


@pytest.mark.parametrize("owner", ["learner", "simulator"])
def test_a_closed_connection_that_the_simulator_does_not_need_makes_no_error_an_outage(stack, owner):
    (server, port), restarts = listen(stack), []
    if owner == "learner":
        stack.enter_context(socket.create_connection(("127.0.0.1", port)))
    environment = Environment(id="restarting:Caller", simulators=1, processes=1, kwargs={"ports": [port]})
    pool = PooledSimulators(environment, LIMITS, seed=0, first_index=0, on_restart=restarts.append)
    stack.callback(pool.close)
    pool.reset(0)
    server.accept()[0].close()
    with pytest.raises(SimulatorError, match="'levl'"):
        pool.set_attr("levl", 1)
    if owner == "simulator":
        pool.reset(1)
        server.setblocking(False)
        with pytest.raises(BlockingIOError):  # a new process would have connected again
            server.accept()[0].close()
    with pytest.raises(RuntimeError, match="no answer"):
        pool.call("ask", None)
    assert restarts == []


@pytest.mark.parametrize("is_networked", [False, True])
@pytest.mark.parametrize(
    ("places", "shared"),
    [([0, 1, 2, 3], [False] * 4), ([0, 1, 0, 2], [True, False, False]), ([0, 0, 1, 1], [True] * 2)],
)
def test_the_learners_of_a_pod_have_their_own_indices_and_a_shared_server_is_seen(stack, is_networked, places, shared):
    ports = [listen(stack)[1] for _ in range(4)]
    fields = {"environment": {"id": "restarting:Caller", "simulators": 2}, "worker": {"learnersPerPod": 2}}
    registry.count_within_pod(spec := RunSpec.model_validate({"learners": 4, **fields}))
    if is_networked:
        connections.expect_other_connections()
    for rank in (2, 3):
        make(stack, 2, rank, ports=[ports[place] for place in places])
    assert connections.list_servers() == {f"127.0.0.1:{port}": each for port, each in zip(ports, shared, strict=False)}
    of_evaluations = [registry.with_task(spec, dense).environment.kwargs for dense in range(10)]
    assert of_evaluations == [{"local_simulator_index": index} for index in (0, 1, 2, 3, 0, 1, 2, 3, 4, 5)]


@pytest.mark.parametrize(("second", "notices"), [("192.0.2.1:9", 1), ("192.0.2.2:9", 0), ("127.0.0.1:9", 0)])
def test_learners_on_two_machines_share_only_a_server_that_is_on_neither(second, notices):
    used = ["192.0.2.1:9", "192.0.2.1:9", "127.0.0.1:9"], [second]
    assert bool(servers.check_learners([{"event": "server", "address": a} for a in each] for each in used)) == notices


def test_a_server_counts_after_one_request_but_not_if_it_is_the_simulators_own(monkeypatch):
    monkeypatch.setattr(connections, "_servers", {})
    program = (
        "import socket; s = socket.create_server(('127.0.0.1', 0)); print(s.getsockname()[1], flush=True); input()"
    )
    with (
        socket.create_server(("127.0.0.1", 0)) as other,
        subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as own,
    ):
        ports = other.getsockname()[1], int(own.stdout.readline())
        with connections.ConnectionWatch().watch():
            for port in ports:
                socket.create_connection(("127.0.0.1", port)).close()
        own.communicate(b"\n")
    assert connections.list_servers() == {f"127.0.0.1:{ports[0]}": False}


def test_a_server_that_a_module_connects_to_at_its_import_is_the_trainings(stack, tmp_path, monkeypatch):
    _, port = listen(stack)
    (tmp_path / "early_client.py").write_text(
        f"import socket\nsocket.create_connection(('127.0.0.1', {port})).close()\nclass World: ...\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(connections, "_servers", {})
    stack.callback(sys.modules.pop, "early_client")
    find_spec("early_client:World")
    assert connections.list_servers() == {f"127.0.0.1:{port}": False}
