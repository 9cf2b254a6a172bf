"""Background polling of the workers' GET /status, by pod IP.

The controller says which runs to poll. Responses go into the cache, and the run into the work queue. Normally a few
learners of a run are polled per cycle, in turn; while the ring forms, during a stall and near the end, up to
`MAX_EAGER` are. A run is not polled again until it has been reconciled, so polling cannot overload a busy controller.
Responses are untrusted: their size is bounded and every field is checked.

Where learners share pods, each cycle first asks the supervisors, which say which learners are running.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

import aiohttp

from gala import names
from gala.crd.status_schema import MAX_URI
from gala.formats import access, pod_status, worker_status
from gala.processes.ports import format_address
from gala.spec.defaults import choose_total_steps
from gala.support import http_client
from gala.support.safe_json import count, json_object, mapping, number, text
from gala_operator.actions import WorkerRequest
from gala_operator.kube.cache import Cache
from gala_operator.kube.parse import Key
from gala_operator.metrics import Metrics
from gala_operator.observed import LearnerProgress, ObservedPod, ResultsProgress, RunObject, SupervisorReport
from gala_operator.pod_requests import ask_pod

log = logging.getLogger(__name__)


SAMPLE: Final = 4
"""Learners of a run that are polled in a normal cycle."""
MAX_EAGER: Final = 64
"""Learners of a run that are polled in an eager cycle, and supervisors in every cycle."""
EAGER_SECONDS: Final = 2.0
NEAR_THE_END: Final = 0.02
"""Fraction of the run's steps that is left when polling becomes eager."""
MAX_BODY_BYTES: Final = http_client.MAX_STATUS_BYTES
TIMEOUT_SECONDS: Final = 3.0
MAX_CONNECTIONS: Final = 512
"""Well above `MAX_EAGER`, so that one run's unresponsive learners do not block other runs."""
TICK_SECONDS: Final = 0.25
MAX_BACK_OFF_DOUBLINGS: Final = 3
"""Maximum doublings of the interval for a run whose workers do not respond."""


@dataclass(slots=True)
class _PolledRun:
    """The polling state of one run."""

    due: float
    turn: int = 0
    silent_cycles: int = 0
    """Consecutive cycles without any response."""
    answered: bool = False
    """There are responses that the controller has not reconciled yet."""
    task: asyncio.Task[None] | None = None


class Poller:
    """Polls the workers of the watched runs. Use it as an async context manager, and run `work`."""

    def __init__(
        self,
        *,
        cache: Cache,
        add: Callable[[Key], None],
        poll_seconds: float,
        metrics: Metrics,
        port: int = names.PORT_HTTP,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """`add` is called with every run that has new responses. All ports move with `port`."""
        self._cache = cache
        self._add = add
        self._poll_seconds = poll_seconds
        self._metrics = metrics
        self._port = port
        self._clock = clock
        self._runs: dict[Key, _PolledRun] = {}
        self._session: aiohttp.ClientSession

    async def __aenter__(self) -> Poller:
        self._session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=MAX_CONNECTIONS),
            timeout=aiohttp.ClientTimeout(total=TIMEOUT_SECONDS),
            cookie_jar=aiohttp.DummyCookieJar(),
        )
        return self

    async def __aexit__(self, *error: object) -> None:
        tasks = [polled.task for polled in self._runs.values() if polled.task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self._session.close()

    def watch(self, key: Key, wanted: bool) -> None:
        """Record a reconcile, and start or stop polling the run. A newly watched run is polled at once."""
        if not wanted:
            polled = self._runs.pop(key, None)
            if polled is not None and polled.task is not None:
                polled.task.cancel()
        elif key in self._runs:
            self._runs[key].answered = False
        else:
            self._runs[key] = _PolledRun(due=self._clock())

    async def work(self) -> None:
        """Poll the runs that are due, until cancelled."""
        while True:
            now = self._clock()
            for key, polled in list(self._runs.items()):
                if polled.due <= now and polled.task is None and not polled.answered:
                    polled.task = asyncio.create_task(self._cycle(key, polled), name=f"poll-{key[1]}")
            await asyncio.sleep(min(TICK_SECONDS, self._poll_seconds / 4))

    async def send(self, request: WorkerRequest, token: str = "", *, uses_https: bool = False) -> bool:
        """POST a request to a worker or a supervisor. Best effort. Return whether it rejected the token."""

        async def post(url: str) -> bool:
            headers = access.to_headers(token)
            async with http_client.request(self._session, "POST", url, headers, ssl=False) as response:
                return response.status == access.UNAUTHORIZED

        try:
            return await ask_pod(post, self._url(request.ip, request.port, request.path), uses_https=uses_https)
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            log.debug("POST %s to %s failed: %s", request.path, request.ip, error)
            return False

    async def _cycle(self, key: Key, polled: _PolledRun) -> None:
        try:
            before = self._cache.observed(key)
            answered = await self.poll(key, turn=polled.turn)
            polled.turn += 1
            # A starting learner is expected not to respond, so do not back off for it.
            silent = not answered and any(pod.ready for pod in self._cache.pods(key))
            polled.silent_cycles = min(polled.silent_cycles + 1, MAX_BACK_OFF_DOUBLINGS) if silent else 0
            after = self._cache.observed(key)
            if answered or (after.silent_pods, after.silences) != (before.silent_pods, before.silences):
                polled.answered = True
                self._add(key)
        except Exception:
            log.exception("polling the workers of %s/%s failed", *key)
        finally:
            polled.task = None
            polled.due = self._clock() + self._interval(key, polled)

    async def poll(self, key: Key, *, turn: int = 0) -> int:
        """Poll the workers that `turn` selects, and return the number that responded."""
        run = self._cache.run(key)
        if run is None:
            return 0
        pods = [pod for pod in self._cache.pods(key) if _can_answer(pod, run)]
        marked = [pod for pod in pods if pod.marked_time is not None]
        others = [pod for pod in pods if pod.marked_time is None]
        answers = await asyncio.gather(self._ask_marked(key, run, marked), self._ask_in_turn(key, run, others, turn))
        return sum(answers)

    async def _ask_marked(self, key: Key, run: RunObject, pods: list[ObservedPod]) -> int:
        """Poll every pod whose node seems to be lost: only one that has stopped answering is replaced."""
        is_shared = _read_capacity(run) > 1
        answers = await asyncio.gather(
            *(
                self._ask_supervisor(key, pod)
                if is_shared and pod.rank is not None
                else self._ask(key, pod, pod.rank or 0)
                for pod in pods
            )
        )
        self._cache.put_misses(key, (pod.uid for pod, answered in zip(pods, answers, strict=True) if not answered))
        return sum(answers)

    async def _ask_in_turn(self, key: Key, run: RunObject, pods: list[ObservedPod], turn: int) -> int:
        learners = sorted((pod for pod in pods if pod.rank is not None), key=lambda pod: pod.rank or 0)
        targets, num_reports = [(pod, pod.rank or 0) for pod in learners], 0
        if _read_capacity(run) > 1:
            shared = _select_round_robin(learners, MAX_EAGER, turn)
            num_reports = sum(await asyncio.gather(*(self._ask_supervisor(key, pod) for pod in shared)))
            targets = [(pod, rank) for pod in learners for rank in self._list_running_ranks(key, pod)]
        asked = _select_round_robin(targets, MAX_EAGER if self._is_eager(key) else SAMPLE, turn)
        asked += [(pod, 0) for pod in pods if pod.role == names.ROLE_RESULTS]
        answers = await asyncio.gather(*(self._ask(key, pod, rank) for pod, rank in asked))
        for (pod, rank), answered in zip(asked, answers, strict=True):
            if pod.ready and pod.rank is not None and not answered:
                self._cache.put_silence(key, rank, pod.uid, self._clock())
        return num_reports + sum(answers)

    def _list_running_ranks(self, key: Key, pod: ObservedPod) -> list[int]:
        report = self._cache.supervisor(key, pod)
        learners = () if report is None else report.learners.values()
        return sorted(each.rank for each in learners if each.state in (pod_status.STARTING, pod_status.RUNNING))

    def _awaits_supervisor(self, key: Key, run: RunObject) -> bool:
        """Return whether a learner in a shared pod is about to become ready, which no watch event would tell."""
        if _read_capacity(run) == 1:
            return False
        shared = (pod for pod in self._cache.pods(key) if pod.rank is not None and _can_answer(pod, run))
        return any(
            report is None
            or report.epoch < (run.recorded.epoch or 0)
            or any(not each.ready and each.state != pod_status.FAILED for each in report.learners.values())
            for report in (self._cache.supervisor(key, pod) for pod in shared)
        )

    def _has_stall(self, key: Key) -> bool:
        """Return whether a learner in a ready pod is silent or stalled. The others may be too."""
        observed = self._cache.observed(key)
        stalled = (progress for progress in observed.progress.values() if progress.stalled_seconds)
        troubled = {each.pod_uid for each in stalled} | {each.pod_uid for each in observed.silences.values()}
        return any(pod.ready and pod.uid in troubled for pod in observed.pods)

    def _is_eager(self, key: Key) -> bool:
        """Return whether the run's next transition depends on the next responses."""
        run = self._cache.run(key)
        if run is None:
            return False
        formed = run.recorded.condition("RingFormed").is_true
        if not formed or self._has_stall(key) or any(pod.role == names.ROLE_RESULTS for pod in self._cache.pods(key)):
            return True
        known = self._cache.observed(key).progress.values()
        if any(progress.state == "finished" for progress in known) or self._awaits_supervisor(key, run):
            return True
        total = run.recorded.ends_at_steps or number(run.document, "spec", "totalSteps")
        if not known:
            return False
        total = total or choose_total_steps(run.recorded.algorithm or "")
        left = total - max(progress.global_steps for progress in known)
        learners = max(number(run.document, "spec", "learners") or 1.0, 1.0)
        speed = learners * max(progress.steps_per_second for progress in known)
        return left <= max(NEAR_THE_END * total, 2 * self._poll_seconds * speed)

    def _interval(self, key: Key, polled: _PolledRun) -> float:
        if polled.silent_cycles:
            return float(self._poll_seconds * 2 ** (polled.silent_cycles - 1))
        return min(EAGER_SECONDS, self._poll_seconds) if self._is_eager(key) else self._poll_seconds

    async def _ask_supervisor(self, key: Key, pod: ObservedPod) -> bool:
        answer = await self._fetch(pod.ip or "", names.PORT_SUPERVISOR)
        run = self._cache.run(key)
        if answer is None or run is None or answer.get(pod_status.UID) != run.identity:
            return False
        # Another pod of the run may have this address by now; its ranks give it away.
        first, learners = pod.rank or 0, pod_status.parse_learners(answer)
        if not all(first <= each.rank < first + _read_capacity(run) for each in learners):
            return False
        epoch = count(answer, pod_status.EPOCH) or 0
        report = SupervisorReport(pod_uid=pod.uid, epoch=epoch, learners={each.rank: each for each in learners})
        self._cache.put_supervisor(key, pod.name, report)
        return True

    async def _ask(self, key: Key, pod: ObservedPod, rank: int) -> bool:
        answer = await self._fetch(pod.ip or "", pod.http_port(rank))
        run = self._cache.run(key)  # it may have been recreated meanwhile
        if answer is None or run is None:
            return False
        if answer.get(worker_status.UID) != run.identity:  # pod IPs are reused
            return False
        if pod.role == names.ROLE_RESULTS:
            results = parse_results_progress(answer, pod_uid=pod.uid)
            if results is not None:
                self._cache.put_results(key, results)
            return results is not None
        progress = parse_learner_progress(answer, rank=rank, pod_uid=pod.uid)
        if progress is None or progress.run != run.name:
            return False
        self._cache.put_progress(key, progress)
        return True

    async def _fetch(self, ip: str, port: int) -> Mapping[str, Any] | None:
        session, body, answer = self._session, bytearray(), None
        try:
            await http_client.get(session, self._url(ip, port, "/status"), body.extend, max_bytes=MAX_BODY_BYTES)
        except http_client.StatusError:
            outcome = "refused"
        except http_client.TooLargeError:
            outcome = "too-large"
        except aiohttp.ClientError, OSError:  # OSError includes TimeoutError
            outcome = "no-answer"
        else:
            answer = json_object(bytes(body))
            outcome = "not-json" if answer is None else "answer"
        self._metrics.polls.labels(outcome).inc()
        return answer

    def _url(self, ip: str, port: int, path: str) -> str:
        return f"http://{format_address(ip, self._port + port - names.PORT_HTTP)}{path}"


def parse_learner_progress(answer: Mapping[str, Any], *, rank: int, pod_uid: str) -> LearnerProgress | None:
    """Parse a learner's /status; return None if it is not from that rank. A starting learner reports no figures."""
    results = parse_results_progress(mapping(answer, worker_status.RESULTS), pod_uid=pod_uid)
    progress = LearnerProgress.read(answer, pod_uid=pod_uid, results=results)
    return progress if progress.rank == rank and progress.state else None


def parse_results_progress(answer: Mapping[str, Any], *, pod_uid: str) -> ResultsProgress | None:
    """Parse the results pod's /status, or a learner's `results` object; return None without a state."""
    state, card = answer.get(worker_status.STATE), answer.get(worker_status.CARD)
    if not isinstance(state, str):
        return None
    return ResultsProgress(
        pod_uid=pod_uid,
        state=state[:32],
        message=text(answer, worker_status.MESSAGE)[:2000],
        card=card if isinstance(card, dict) else None,
        sha256=text(answer, worker_status.SHA256)[:64] or None,
        uri=text(answer, worker_status.URI)[:MAX_URI] or None,
        storage=worker_status.storage(answer),
    )


def _read_capacity(run: RunObject) -> int:
    """Return `worker.learnersPerPod`. A run is also polled while its spec is invalid."""
    return count(run.document, "spec", "worker", "learnersPerPod") or 1


def _can_answer(pod: ObservedPod, run: RunObject) -> bool:
    return pod.run_uid == run.identity and pod.phase == "Running" and not pod.deleting and pod.ip is not None


def _select_round_robin[Target](learners: list[Target], count: int, turn: int) -> list[Target]:
    if len(learners) <= count:
        return list(learners)
    start = turn * count % len(learners)
    return [learners[(start + offset) % len(learners)] for offset in range(count)]
