"""Polling of learners, over real HTTP."""

import asyncio
import json
import ssl
from collections.abc import Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from typing import Any

import pytest
from aiohttp import web
from hypothesis import given
from hypothesis import strategies as st

from action_names import release
from api_objects import RUN_UID, pod_raw, run_raw
from gala import names
from gala.formats.worker_status import Score
from gala.hosts import credentials
from gala_operator.actions import WorkerRequest
from gala_operator.kube.cache import Cache
from gala_operator.kube.parse import Key
from gala_operator.metrics import Metrics
from gala_operator.poller import MAX_BODY_BYTES, SAMPLE, Poller, parse_learner_progress, parse_results_progress
from gala_worker.system.network.certificate import RunCertificate

KEY = ("lab", "pong")
FORMED = {"conditions": [{"type": "RingFormed", "status": "True"}]}


def run(scenario: Callable[[], Awaitable[None]]) -> None:
    asyncio.run(asyncio.wait_for(scenario(), 30))


def status(rank: int, **changes: Any) -> dict[str, Any]:
    return {
        "run": "pong",
        "uid": RUN_UID,
        "rank": rank,
        "state": "training",
        "epoch": 3,
        "steps": 100,
        "globalSteps": 200,
        "stepsPerSecond": 10.5,
        "meanReturn": 21.0,
        "stalenessUpdates": 1.4,
        "relativeDisagreement": 0.01,
        "inPeers": [1],
        "bestEvaluation": {"meanReturn": 21.5, "globalSteps": 150},
        "recentEvaluations": [[150, 21.5], [180, "bad"], [190, 3]],
        "finishRequest": {"callback": "my:Stop", "globalSteps": 170},
        **changes,
    }


class Learners:
    """Workers on one port and several loopback addresses: 127.0.1.<rank + 1>."""

    def __init__(self) -> None:
        self.asked: list[str] = []
        self.released: list[str] = []
        self.answer: Callable[[int], Any] = status
        self.silent: set[str] = set()
        """Addresses that accept a request and never respond."""
        self.port = 0

    @asynccontextmanager
    async def serving(self, tls: ssl.SSLContext | None = None) -> Any:
        app = web.Application()
        app.add_routes([web.get("/status", self._status), web.post("/release", self._release)])
        runner = web.AppRunner(app, shutdown_timeout=0.1)
        await runner.setup()
        site = web.TCPSite(runner, "0.0.0.0", 0, ssl_context=tls)
        await site.start()
        self.port = runner.addresses[0][1]
        try:
            yield self
        finally:
            await runner.cleanup()

    async def _status(self, request: web.Request) -> web.StreamResponse:
        host = request.url.host or ""
        self.asked.append(host)
        if host in self.silent:
            await asyncio.Event().wait()
        answer = self.answer(int(host.rsplit(".", 1)[1]) - 1)
        if isinstance(answer, web.StreamResponse):
            return answer
        return web.Response(body=answer if isinstance(answer, bytes) else json.dumps(answer).encode())

    async def _release(self, request: web.Request) -> web.Response:
        self.released.append(request.url.host or "")
        return web.Response(status=401 if request.headers.get("Authorization") == "Bearer outdated" else 204)


def cache_of(num_learners: int, *, run_status: Mapping[str, Any] | None = None, **pod_status: Any) -> Cache:
    cache = Cache()
    cache.put("GalaRun", run_raw(status=run_status or {}))
    for rank in range(num_learners):
        cache.put("Pod", pod_raw(rank, **{"phase": "Running", "podIP": f"127.0.1.{rank + 1}", **pod_status}))
    return cache


def poller_of(cache: Cache, port: int, added: list[Key] | None = None, poll_seconds: float = 0.05) -> Poller:
    heard = added if added is not None else []
    return Poller(cache=cache, add=heard.append, poll_seconds=poll_seconds, metrics=Metrics(), port=port)


def test_an_answer_goes_into_the_cache_with_the_pod_that_gave_it() -> None:
    async def scenario() -> None:
        cache = cache_of(2)
        async with Learners().serving() as learners, poller_of(cache, learners.port) as poller:
            assert await poller.poll(KEY) == 2
        progress = cache.observed(KEY).progress[1]
        assert (progress.rank, progress.pod_uid, progress.state) == (1, "pod-pong-1", "training")
        assert (progress.epoch, progress.steps, progress.global_steps) == (3, 100, 200)
        assert (progress.steps_per_second, progress.mean_return) == (10.5, 21.0)
        assert (progress.staleness, progress.disagreement, progress.in_peers) == (1, 0.01, (1,))
        assert progress.best == Score(21.5, 150)
        assert (progress.evaluations, progress.finish_request) == ((Score(21.5, 150), Score(3, 190)), ("my:Stop", 170))

    run(scenario)


def test_learners_are_polled_a_few_at_a_time_in_turn() -> None:
    async def scenario() -> None:
        cache = cache_of(10, run_status=FORMED)
        async with Learners().serving() as learners, poller_of(cache, learners.port) as poller:
            for turn in range(5):
                before = len(learners.asked)
                await poller.poll(KEY, turn=turn)
                assert len(learners.asked) - before == SAMPLE
            assert len(set(learners.asked)) == 10

    run(scenario)


@pytest.mark.parametrize(
    ("run_status", "answer"),
    [
        pytest.param({}, {}, id="the ring forms"),
        pytest.param(FORMED, {"globalSteps": 985}, id="near the end"),
        pytest.param(FORMED, {"state": "finished"}, id="the first has finished"),
        pytest.param({**FORMED, "endsAtSteps": 150}, {}, id="a good score ends it"),
    ],
)
def test_all_learners_are_polled_near_a_transition(run_status: Any, answer: Any) -> None:
    async def scenario() -> None:
        cache = cache_of(10, run_status=run_status)
        learners = Learners()
        learners.answer = lambda rank: status(rank, **{"stepsPerSecond": 0.1, **answer})
        async with learners.serving(), poller_of(cache, learners.port) as poller:
            await poller.poll(KEY)
            learners.asked.clear()
            await poller.poll(KEY)
            assert len(learners.asked) == 10

    run(scenario)


@pytest.mark.parametrize(
    "pod_status",
    [{"phase": "Pending"}, {"phase": "Failed"}, {"phase": "Succeeded"}, {"podIP": ""}],
    ids=["pending", "failed", "succeeded", "without an address"],
)
def test_pods_that_cannot_respond_are_not_polled(pod_status: dict[str, Any]) -> None:
    async def scenario() -> None:
        cache = cache_of(1, **pod_status)
        async with Learners().serving() as learners, poller_of(cache, learners.port) as poller:
            assert await poller.poll(KEY) == 0
            assert learners.asked == []

    run(scenario)


@pytest.mark.parametrize(
    "answer",
    [
        pytest.param(status(7), id="another rank"),
        pytest.param(status(0, run="other"), id="another run, whose pod has the address now"),
        pytest.param(status(0, uid="another"), id="an earlier run of that name"),
        pytest.param(status(0, uid=None), id="no uid where there should be one"),
        pytest.param(b"<html>", id="no JSON"),
        pytest.param(b"[" * 100_000, id="too deep"),
        pytest.param([1, 2], id="no object"),
        pytest.param({}, id="nothing in it"),
        pytest.param(b" " * (MAX_BODY_BYTES + 1), id="too large"),
    ],
)
def test_a_response_from_another_worker_is_ignored(answer: Any) -> None:
    async def scenario() -> None:
        cache = cache_of(1)
        learners = Learners()
        learners.answer = lambda rank: answer
        async with learners.serving(), poller_of(cache, learners.port) as poller:
            assert await poller.poll(KEY) == 0
        assert cache.observed(KEY).progress == {}

    run(scenario)


@pytest.mark.parametrize("code", [302, 404, 503])
def test_an_error_or_a_redirect_is_no_answer(code: int) -> None:
    async def scenario() -> None:
        cache = cache_of(1)
        learners = Learners()
        learners.answer = lambda rank: web.Response(status=code, headers={"Location": "/status"})
        async with learners.serving(), poller_of(cache, learners.port) as poller:
            assert await poller.poll(KEY) == 0
            assert len(learners.asked) == 1

    run(scenario)


def test_an_unreachable_worker_is_no_error() -> None:
    async def scenario() -> None:
        cache = cache_of(1)
        async with Learners().serving() as learners:
            port = learners.port
        async with poller_of(cache, port) as poller:
            assert await poller.poll(KEY) == 0
            await poller.send(release("127.0.1.1"))

    run(scenario)


def test_learners_that_do_not_answer_keep_no_other_run_waiting() -> None:
    async def scenario() -> None:
        cache, learners = cache_of(2), Learners()
        cache.put("GalaRun", run_raw("frozen"))
        for rank in range(64):
            address = f"127.0.2.{rank + 1}"
            learners.silent.add(address)
            cache.put("Pod", pod_raw(rank, run="frozen", phase="Running", podIP=address))
        async with learners.serving(), poller_of(cache, learners.port) as poller:
            frozen = asyncio.create_task(poller.poll(("lab", "frozen")))
            while not learners.asked:
                await asyncio.sleep(0.01)
            assert await poller.poll(KEY) == 2
            assert b"no-answer" not in poller._metrics.exposition(), "it waited for a timeout"
            frozen.cancel()
            await asyncio.gather(frozen, return_exceptions=True)

    run(scenario)


@pytest.mark.parametrize(("uid", "heard"), [(RUN_UID, 1), ("its-successor", 0)], ids=["changed", "made anew"])
def test_a_response_is_stored_unless_the_run_was_recreated_meanwhile(uid: str, heard: int) -> None:
    async def scenario() -> None:
        cache = cache_of(1)
        learners = Learners()
        learners.answer = lambda rank: cache.put("GalaRun", run_raw(uid=uid, version=2)) and status(rank, uid=RUN_UID)
        async with learners.serving(), poller_of(cache, learners.port) as poller:
            assert await poller.poll(KEY) == heard

    run(scenario)


def cache_of_results() -> Cache:
    cache = cache_of(0)
    raw = pod_raw(0, uid="results", phase="Running", podIP="127.0.1.9")
    raw["metadata"]["name"] = "pong-results"
    raw["metadata"]["labels"]["gala.dev/role"] = "results"
    del raw["metadata"]["labels"]["gala.dev/rank"]
    cache.put("Pod", raw)
    return cache


@pytest.mark.parametrize("whose", [{}, {"uid": "another"}, {"uid": None}], ids=["no uid", "another run's", "odd"])
def test_another_runs_result_is_ignored(whose: dict[str, Any]) -> None:
    async def scenario() -> None:
        cache = cache_of_results()
        learners = Learners()
        learners.answer = lambda rank: {"state": "ready", "card": {"meanReturn": 20}, "sha256": "ab", **whose}
        async with learners.serving(), poller_of(cache, learners.port) as poller:
            assert await poller.poll(KEY) == 0
        assert cache.observed(KEY).results is None

    run(scenario)


def test_the_results_pod_is_polled_too() -> None:
    async def scenario() -> None:
        cache = cache_of_results()
        learners = Learners()
        ready = {"uid": RUN_UID, "state": "ready", "card": {"meanReturn": 20}, "sha256": "ab", "message": "m"}
        learners.answer = lambda rank: ready
        async with learners.serving(), poller_of(cache, learners.port) as poller:
            assert await poller.poll(KEY) == 1
        results = cache.observed(KEY).results
        assert results is not None
        assert (results.state, results.card, results.sha256) == ("ready", {"meanReturn": 20}, "ab")
        assert results.pod_uid == "results"

    run(scenario)


def test_a_request_is_a_post_that_reports_a_rejected_token() -> None:
    async def scenario() -> None:
        async with Learners().serving() as learners, poller_of(Cache(), learners.port) as poller:
            await poller.send(release("127.0.1.3"))
            assert learners.released == ["127.0.1.3"]
            request = WorkerRequest(ip="127.0.1.3", port=names.PORT_HTTP, path="/release")
            assert [await poller.send(request, token) for token in ("outdated", "current")] == [True, False]

    run(scenario)


@pytest.mark.parametrize("speaks_tls", [True, False], ids=["this image", "an image of 0.8.0"])
def test_a_token_is_sent_under_tls_if_the_image_speaks_it(tmp_path: Any, speaks_tls: bool) -> None:
    credentials.provide(tmp_path)
    tls = RunCertificate(tmp_path, "any").build_context(is_server=True) if speaks_tls else None

    async def scenario() -> None:
        async with Learners().serving(tls) as learners, poller_of(Cache(), learners.port) as poller:
            request = WorkerRequest(ip="127.0.1.3", port=names.PORT_HTTP, path="/release")
            assert await poller.send(request, "outdated", uses_https=True)
            assert learners.released == ["127.0.1.3"]

    run(scenario)


def test_a_watched_run_is_polled_and_queued_until_it_is_unwatched() -> None:
    async def scenario() -> None:
        cache, added = cache_of(1), []
        async with Learners().serving() as learners, poller_of(cache, learners.port, added) as poller:
            work = asyncio.create_task(poller.work())
            poller.watch(KEY, True)
            poller.watch(KEY, True)
            while len(added) < 3:
                await asyncio.sleep(0.01)
                poller.watch(KEY, True)
            assert set(added) == {KEY}
            poller.watch(KEY, False)
            await asyncio.sleep(0)
            count = len(learners.asked)
            await asyncio.sleep(0.3)
            assert len(learners.asked) <= count + 1
            work.cancel()
            await asyncio.gather(work, return_exceptions=True)

    run(scenario)


def test_a_run_is_not_polled_again_before_it_is_reconciled() -> None:
    async def scenario() -> None:
        cache, added = cache_of(2), []
        async with Learners().serving() as learners, poller_of(cache, learners.port, added) as poller:
            work = asyncio.create_task(poller.work())
            poller.watch(KEY, True)
            while not added:
                await asyncio.sleep(0.01)
            await asyncio.sleep(0.3)
            assert len(learners.asked) == 2
            poller.watch(KEY, True)
            while len(learners.asked) < 4:
                await asyncio.sleep(0.01)
            work.cancel()
            await asyncio.gather(work, return_exceptions=True)

    run(scenario)


def test_a_run_without_responses_is_not_queued() -> None:
    async def scenario() -> None:
        cache, added = cache_of(1), []
        learners = Learners()
        learners.answer = lambda rank: web.Response(status=503)
        async with learners.serving(), poller_of(cache, learners.port, added) as poller:
            work = asyncio.create_task(poller.work())
            poller.watch(KEY, True)
            while len(learners.asked) < 2:
                await asyncio.sleep(0.01)
            work.cancel()
            await asyncio.gather(work, return_exceptions=True)
        assert added == []

    run(scenario)


READY = [{"type": "Ready", "status": "True"}]


@pytest.mark.parametrize(("conditions", "seldom"), [(READY, True), ([], False)], ids=["though ready", "starting"])
def test_silent_learners_are_polled_less_often_unless_they_are_starting(conditions: Any, seldom: bool) -> None:
    async def scenario() -> None:
        cache = cache_of(1, conditions=conditions)
        learners = Learners()
        learners.answer = lambda rank: web.Response(status=503)
        async with learners.serving(), poller_of(cache, learners.port, poll_seconds=10.0) as poller:
            poller.watch(KEY, True)
            polled = poller._runs[KEY]
            for _ in range(3):
                await poller._cycle(KEY, polled)
            wait = polled.due - poller._clock()
            assert wait > 30 if seldom else wait < 3

    run(scenario)


NUMBERS = st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=3) | st.lists(st.integers())


@pytest.mark.slow
@given(st.dictionaries(st.sampled_from(sorted(status(0))), NUMBERS))
def test_any_response_is_parsed_into_finite_numbers_or_ignored(changes: dict[str, Any]) -> None:
    progress = parse_learner_progress({**status(0), **changes}, rank=0, pod_uid="u")
    if progress is not None:
        assert json.loads(
            json.dumps([progress.steps, progress.global_steps, progress.steps_per_second], allow_nan=False)
        )
        assert all(isinstance(peer, int) for peer in progress.in_peers)
    parse_results_progress(changes, pod_uid="u")


@pytest.mark.parametrize(
    "steps", [10**400, 1e300, -1, 2**63, float("nan"), True, "7"], ids=lambda value: str(value)[:8]
)
def test_a_number_that_the_status_could_not_hold_is_taken_for_none(steps: Any) -> None:
    progress = parse_learner_progress(
        {**status(0), "steps": steps, "globalSteps": steps, "epoch": steps, "stalenessUpdates": steps},
        rank=0,
        pod_uid="u",
    )
    assert progress is not None
    assert (progress.steps, progress.global_steps, progress.epoch, progress.staleness) == (0, 0, 0, None)


def test_pods_on_a_lost_node_are_asked_in_every_cycle_and_are_silent_after_two() -> None:
    async def scenario() -> None:
        cache = cache_of(3 * SAMPLE, run_status=FORMED)
        mark = [
            {"type": "Ready", "status": "False", "lastTransitionTime": "2026-11-22T18:00:00Z"},
            {"type": "ContainersReady", "status": "True"},
        ]
        for rank in (10, 11):
            cache.put("Pod", pod_raw(rank, version=2, phase="Running", podIP=f"127.0.1.{rank + 1}", conditions=mark))
        async with Learners().serving() as learners, poller_of(cache, learners.port) as poller:
            learners.answer = lambda rank: status(rank, uid="another run's") if rank == 11 else status(rank)
            for expected in (set(), {"pod-pong-11"}):
                await poller.poll(KEY)
                assert cache.observed(KEY).silent_pods == expected
            learners.answer = status
            await poller.poll(KEY)
            assert cache.observed(KEY).silent_pods == set()

    run(scenario)


def test_unanswered_polls_of_a_ready_pod_are_timed_and_reconciled_until_it_answers() -> None:
    async def scenario() -> None:
        ready = [{"type": "Ready", "status": "True"}]
        cache, now, added = cache_of(1, run_status=FORMED, conditions=ready), [100.0], asyncio.Queue[Key]()
        async with Learners().serving() as learners:
            learners.answer = lambda rank: web.Response(status=503)
            options = {"poll_seconds": 10, "metrics": Metrics(), "port": learners.port, "clock": lambda: now[0]}
            async with Poller(cache=cache, add=added.put_nowait, **options) as poller:
                assert (await poller.poll(KEY), poller._is_eager(KEY)) == (0, True)
                now[0] += 13
                poller.watch(KEY, True)
                work = asyncio.create_task(poller.work())
                assert await added.get() == KEY
                work.cancel()
                silence = cache.observed(KEY).silences[0]
                assert (silence.pod_uid, silence.seconds) == ("pod-pong-0", 13)
                learners.answer = status
                await poller.poll(KEY)
                assert (cache.observed(KEY).silences, poller._is_eager(KEY)) == ({}, False)

    run(scenario)
