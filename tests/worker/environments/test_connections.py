"""Simulators' connections: servers that are late, gone or shared, and a simulator's index within its pod."""

import contextlib
import socket
import threading
from pathlib import Path

import pytest

from gala.errors import SimulatorError
from gala.plan import training_index
from gala.spec import Environment, RunSpec
from gala_worker.environments import make_simulators
from gala_worker.environments.creation import connections, registry
from gala_worker.environments.creation.readiness import allow_waiting, is_outage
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


@pytest.mark.parametrize("then", ["bug", "optional", "own server"])
def test_a_bug_and_a_server_of_its_own_that_has_exited_are_not_waited_for(stack, then):
    server = stack.enter_context(socket.socket())
    server.bind(("127.0.0.1", 0))
    if then == "bug":
        server.listen()
    with allow_waiting(PATIENCE_SECONDS, pytest.fail), pytest.raises(SimulatorError, match=r"missing\.csv|no server"):
        make(stack, ports=[server.getsockname()[1]], then=then)


@pytest.mark.parametrize(
    ("then", "is_handling", "is_late"),
    [
        ("raise ValueError('pumps must be at least 1')", False, False),
        ("raise KeyError('Twon01')", False, False),
        ("raise FileNotFoundError('town.xml')", False, False),
        ("raise ImportError('install the viewer')", False, False),
        ("assert 0 > 1", False, False),
        ("gymnasium.make('CartPol-v1')", False, False),
        ("raise RuntimeError('no such map') from KeyError('Twon01')", False, False),
        ("import ctypes; ctypes.CDLL('./missing.so')", False, False),
        ("raise ValueError('no server at this address')", True, True),
        ("raise ValueError('could not connect to viewer')", False, True),
        ("assert 0 > 1, 'the server is down'", False, True),
        ("{}['server']", False, False),
        ("raise RuntimeError('could not connect in 3 tries')", False, True),
        ("try: {}['cached client']\nexcept KeyError: raise ClientError('no server')", False, True),
    ],
)
def test_a_mistake_after_a_handled_failure_to_connect_is_no_outage(
    stack, tmp_path, monkeypatch, then, is_handling, is_late
):
    monkeypatch.chdir(tmp_path)
    kwargs = {"path": "viewer", "then": then, "is_handling": is_handling}
    with pytest.raises(SimulatorError, match="cannot be made") as raised:
        make_simulators(Environment(id="restarting:call_after_probe", kwargs=kwargs), 1, seed=0)
    assert is_outage(raised.value) == is_late


@pytest.mark.parametrize(("condition", "is_late"), [("is_connected", True), ("pumps", False)])
def test_an_assert_without_a_message_is_judged_by_its_line(stack, tmp_path, monkeypatch, condition, is_late):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "client.py").write_text(f"{condition} = 0\nassert {condition}\n")
    kwargs = {"path": "sim", "then": f"import runpy; runpy.run_path({str(tmp_path / 'client.py')!r})"}
    with pytest.raises(SimulatorError, match="AssertionError") as raised:
        make_simulators(Environment(id="restarting:call_after_probe", kwargs=kwargs), 1, seed=0)
    assert is_outage(raised.value) == is_late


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
    assert len(servers.check_learners([{"event": "server", "address": a} for a in each] for each in used)) == notices
