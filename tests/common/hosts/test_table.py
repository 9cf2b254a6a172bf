"""The placement of ranks on hosts, and what the loss of a host means for their processes."""

import itertools
import signal

import pytest

from gala.hosts.protocol import LOST_SECONDS, LearnerReport, Report
from gala.local.hosts.table import Blocks, HostTable, RemoteWorker


@pytest.fixture
def table():
    return HostTable(Blocks(1), lambda line: None, itertools.count(1).__next__, workers={1: RemoteWorker(1)})


def report(table, name, **fields):
    """Receive a report in a run of two learners, and return the host."""
    host = table.receive(Report(session="", id=name, name=name, address="", ports=[], **fields), "")
    table.place(2)
    table.bind_workers()
    return host


def test_blocks_use_every_host_evenly_and_stay_when_the_run_grows():
    for learners, hosts in itertools.product(range(1, 20), repeat=2):
        blocks = Blocks(learners, hosts).up_to(learners)
        assert [rank for block in blocks for rank in block] == list(range(learners))
        assert len(blocks) == min(learners, hosts)
        assert blocks[0] == Blocks(learners, hosts).first
        assert {len(blocks[0]) - len(block) for block in blocks} <= {0, 1}
        assert Blocks(learners, hosts).up_to(learners + 1)[:-1] == blocks


def test_a_lost_host_keeps_its_process_until_another_replaces_it(table):
    report(table, "a").seen -= LOST_SECONDS
    assert table.list_vacant(2) == [range(1, 2)]
    first = report(table, "a")
    assert list(table.orders_for(first).learners) == [1]
    first.seen -= LOST_SECONDS
    assert list(table.orders_for(report(table, "b")).learners) == [2]
    assert not table.orders_for(report(table, "a", learners={1: LearnerReport(exit_code=1)})).learners
    assert (table.is_ordered(1, 1), table.is_ordered(1, 2), table.workers[1].exit_code()) == (False, True, None)
    assert table.take_newcomer(2) is None


def test_a_newcomer_enlarges_the_run_once_the_others_prove_alive(table):
    report(table, "a")
    newcomer = report(table, "b")
    assert table.take_newcomer(2) is None
    report(table, "a")
    assert [table.take_newcomer(2), table.take_newcomer(2)] == [newcomer, None]


def test_a_crash_names_its_host(table):
    report(table, "a")
    report(table, "a", learners={1: LearnerReport(exit_code=2, log="starting\nno module named sumo\n")})
    assert (table.workers[1].exit_code(), table.workers[1].last_line()) == (2, "on a: no module named sumo")


def test_leaving_is_no_failure_and_a_worker_without_a_host_stops_at_once(table):
    report(table, "a")
    report(table, "a", learners={1: LearnerReport(exit_code=143)}, is_leaving=True, has_left=True)
    assert table.workers[1].exit_code() is None
    report(table, "b").seen -= LOST_SECONDS
    table.workers[1].terminate()
    assert table.workers[1].exit_code() == -signal.SIGTERM


@pytest.mark.parametrize("learners", [6, 8])
def test_the_learners_of_a_node_have_consecutive_places_in_any_order_of_arrival(learners):
    for nodes in set(itertools.permutations(["", "b", "b", "c", "c"])):  # "" is the leader's
        table = HostTable(Blocks(learners, 6), lambda line: None, itertools.count(1).__next__)
        places = {"": list(table.blocks.first), "b": [], "c": []}
        for task, node in enumerate(nodes):
            host = table.receive(Report(session="", id=str(task), name=node, address="", ports=[]), node)
            table.place(learners)
            orders = table.orders_for(host)
            places[node] += range(orders.first_place, orders.first_place + len(orders.ranks))
        assert sum(map(len, places.values())) == learners
        assert all(each == list(range(len(each))) for each in places.values())
