"""Leader election: a single leader, a quick handover, and no leadership without renewal."""

import asyncio
import selectors
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from api_objects import FakeCluster
from gala_operator.kube.client import ApiError
from gala_operator.kube.leader_election import LEASE_NAME, LeaderElector

LEASE_SECONDS = 0.6


class VirtualTime(selectors.DefaultSelector):
    """Advances a clock instead of waiting, so that a busy machine cannot make a lease expire."""

    now = 0.0

    def select(self, timeout: float | None = None) -> list[Any]:
        self.now += timeout or 0.0
        return super().select(0)


def run(scenario: Callable[[], Awaitable[None]]) -> None:
    clock = VirtualTime()
    with asyncio.Runner(loop_factory=lambda: asyncio.SelectorEventLoop(clock)) as runner:
        runner.get_loop().time = lambda: clock.now
        runner.run(asyncio.wait_for(scenario(), 30))


def elector(cluster: FakeCluster, identity: str, **settings: Any) -> LeaderElector:
    settings.setdefault("clock", asyncio.get_running_loop().time)
    return LeaderElector(cluster, namespace="gala", identity=identity, lease_seconds=LEASE_SECONDS, **settings)


def lease(cluster: FakeCluster) -> dict[str, Any]:
    spec: dict[str, Any] = cluster.objects["Lease", "gala", LEASE_NAME]["spec"]
    return spec


def test_the_first_one_makes_the_lease_and_leads() -> None:
    async def scenario() -> None:
        cluster = FakeCluster()
        await elector(cluster, "a").acquire()
        assert lease(cluster)["holderIdentity"] == "a"
        assert lease(cluster)["leaseTransitions"] == 0
        assert lease(cluster)["renewTime"].endswith("Z")

    run(scenario)


def test_a_second_one_waits_until_the_first_one_releases_and_then_need_not_wait_for_the_lease_to_expire() -> None:
    async def scenario() -> None:
        cluster = FakeCluster()
        first = elector(cluster, "a")
        await first.acquire()
        holding = asyncio.create_task(first.hold())
        second = asyncio.create_task(elector(cluster, "b").acquire())
        await asyncio.wait({second}, timeout=3 * LEASE_SECONDS)
        assert not second.done(), "the lease was renewed all the time"
        holding.cancel()
        await asyncio.gather(holding, return_exceptions=True)
        await first.release()
        await second
        assert lease(cluster)["holderIdentity"] == "b"
        assert lease(cluster)["leaseTransitions"] == 1

    run(scenario)


def test_a_dead_leader_is_followed_after_its_lease_has_expired_and_not_before() -> None:
    async def scenario() -> None:
        cluster = FakeCluster()
        await elector(cluster, "a").acquire()
        lease(cluster)["leaseDurationSeconds"] = 1
        started = asyncio.get_running_loop().time()
        await elector(cluster, "b").acquire()
        assert asyncio.get_running_loop().time() - started >= 1.0
        assert lease(cluster)["holderIdentity"] == "b"

    run(scenario)


@pytest.mark.parametrize("is_there", [False, True], ids=["no lease yet", "one that was released"])
def test_of_two_that_see_a_free_lease_at_the_same_time_one_leads(is_there: bool) -> None:
    async def scenario() -> None:
        cluster = FakeCluster()
        if is_there:
            before = elector(cluster, "before")
            await before.acquire()
            await before.release()
        get = cluster.get

        async def get_and_be_late(kind: str, namespace: str, name: str) -> Any:
            seen = await get(kind, namespace, name)
            cluster.get = get  # type: ignore[method-assign]
            await elector(cluster, "b").acquire()
            return seen

        cluster.get = get_and_be_late  # type: ignore[method-assign]
        late = asyncio.create_task(elector(cluster, "a").acquire())
        await asyncio.wait({late}, timeout=LEASE_SECONDS / 3)
        assert not late.done()
        assert lease(cluster)["holderIdentity"] == "b"
        late.cancel()
        await asyncio.gather(late, return_exceptions=True)

    run(scenario)


def test_hold_returns_when_the_lease_is_taken() -> None:
    async def scenario() -> None:
        cluster = FakeCluster()
        leader = elector(cluster, "a")
        await leader.acquire()
        holding = asyncio.create_task(leader.hold())
        await asyncio.sleep(0)
        stored = cluster.objects["Lease", "gala", LEASE_NAME]
        stored["spec"] = {**stored["spec"], "holderIdentity": "b", "leaseDurationSeconds": 3600}
        cluster.put(stored)
        await holding

    run(scenario)


def test_a_leader_whose_lease_is_edited_during_a_renewal_keeps_leading() -> None:
    async def scenario() -> None:
        cluster = FakeCluster()
        leader = elector(cluster, "a")
        await leader.acquire()
        replace, replaced = cluster.replace_lease, []

        async def replace_after_an_edit(manifest: Any) -> Any:
            if not replaced:
                cluster.put(cluster.objects["Lease", "gala", LEASE_NAME])
            replaced.append(await replace(manifest))
            return replaced[-1]

        cluster.replace_lease = replace_after_an_edit  # type: ignore[method-assign]
        holding = asyncio.create_task(leader.hold())
        while len(replaced) < 2:
            await asyncio.wait({holding}, timeout=0.01)
            assert not holding.done()
        assert [renewed is not None for renewed in replaced] == [False, True]
        holding.cancel()

    run(scenario)


@pytest.mark.parametrize("hang", [False, True], ids=["refuses", "hangs"])
def test_a_leader_that_cannot_renew_stops_before_its_lease_expires(hang: bool) -> None:
    async def scenario() -> None:
        cluster = FakeCluster()
        leader = elector(cluster, "a")
        await leader.acquire()
        if hang:

            async def get(kind: str, namespace: str, name: str) -> Any:
                await asyncio.Event().wait()

            cluster.get = get  # type: ignore[method-assign]
        else:
            cluster.fail("get", "Lease", ApiError(0, "ClientConnectorError", "refused"), times=1000)
        started = asyncio.get_running_loop().time()
        await leader.hold()
        assert asyncio.get_running_loop().time() - started < LEASE_SECONDS + 2.0

    run(scenario)


@pytest.mark.parametrize("renewals", [0, 1])
def test_a_leader_that_cannot_renew_stops_before_another_may_take_over(renewals: int) -> None:
    """Only its requests advance its clock, including the two of each renewal."""
    requests = 0

    def take_time(verb: str, resource: str, name: str) -> None:
        nonlocal requests
        requests += 1
        if requests > 2 + 2 * renewals:
            raise ApiError(0, "ClientConnectorError", "refused")

    async def scenario() -> None:
        cluster = FakeCluster()
        cluster.failures.append(take_time)
        leader = elector(cluster, "a", clock=lambda: requests * LEASE_SECONDS / 5)
        await leader.acquire()
        await leader.hold()

    run(scenario)
    assert requests - 2 * renewals < 5


def test_a_single_failure_to_renew_is_survived() -> None:
    async def scenario() -> None:
        cluster = FakeCluster()
        leader = elector(cluster, "a")
        await leader.acquire()
        cluster.fail("get", "Lease", ApiError(500, "InternalError", "etcd is away"))
        holding = asyncio.create_task(leader.hold())
        before = lease(cluster)["renewTime"]
        while lease(cluster)["renewTime"] == before:
            await asyncio.sleep(0.01)
        assert not holding.done()
        holding.cancel()
        await asyncio.gather(holding, return_exceptions=True)

    run(scenario)


def test_an_api_server_that_is_away_is_waited_for() -> None:
    async def scenario() -> None:
        cluster = FakeCluster()
        cluster.fail("get", "Lease", ApiError(0, "ClientConnectorError", "refused"), times=2)
        await elector(cluster, "a").acquire()
        assert lease(cluster)["holderIdentity"] == "a"

    run(scenario)


def test_a_restarted_leader_resumes_at_once_and_keeps_its_acquire_time() -> None:
    async def scenario() -> None:
        cluster = FakeCluster()
        await elector(cluster, "a").acquire()
        acquired = lease(cluster)["acquireTime"]
        await elector(cluster, "a").acquire()
        assert lease(cluster)["acquireTime"] == acquired
        assert lease(cluster)["leaseTransitions"] == 0

    run(scenario)


@pytest.mark.parametrize(("error", "lines"), [((403, "Forbidden"), 0), ((500, "InternalError"), 1)])
def test_a_forbidden_release_is_not_logged(
    error: tuple[int, str], lines: int, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario() -> None:
        cluster = FakeCluster()
        leader = elector(cluster, "a")
        await leader.acquire()
        cluster.fail("update", "Lease", ApiError(*error, "no"))
        await leader.release()

    run(scenario)
    assert len([record for record in caplog.records if record.levelname == "WARNING"]) == lines


def test_a_standby_releases_nothing() -> None:
    async def scenario() -> None:
        cluster = FakeCluster()
        await elector(cluster, "a").acquire()
        other = elector(cluster, "b")
        waiting = asyncio.create_task(other.acquire())
        while not any(call[0] == "get" for call in cluster.calls[2:]):
            await asyncio.sleep(0.01)
        waiting.cancel()
        await asyncio.gather(waiting, return_exceptions=True)
        await other.release()
        assert lease(cluster)["holderIdentity"] == "a"

    run(scenario)
