"""A run's whole life cycle with the real `decide`, in which one API request fails without changing the outcome."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable
from datetime import timedelta
from typing import Any

import pytest

from api_objects import run_raw
from controller_harness import KEY, NOW, ControllerHarness
from gala import names
from gala_operator.actions import Actions
from gala_operator.kinds import WATCHED_KINDS
from gala_operator.kube.client import ApiError
from gala_operator.observed import Observed, RunObject
from gala_operator.poller import parse_learner_progress, parse_results_progress
from gala_operator.reconcile.decide import decide
from gala_operator.settings import OperatorSettings

pytestmark = pytest.mark.slow

REQUESTS = ("get", "create", "apply", "delete_pod", "delete_run", "annotate_pod", "patch_status")
UNHEARD = ApiError(500, "InternalError", "etcd is away")
ANSWER_LOST = ApiError(0, "ServerDisconnectedError", "the connection broke")
SPEC = {
    "environment": {"id": "CartPole-v1"},
    "learners": 2,
    "totalSteps": 1000,
    "runPolicy": {"ttlSecondsAfterFinished": 60},
}


class RunLifeCycle:
    """A run of two learners, one of which is lost once, simulated until its TTL expires.

    As with the work queue, it is reconciled only after a watch event, a poll, a requeue time or a failure.
    """

    def __init__(self, fails: int = 0, error: ApiError = UNHEARD) -> None:
        """Request number `fails` fails, counted from 1; 0 for none."""
        self.fails, self.error = fails, error
        self.requests = 0
        self.seconds = 0.0
        self.due: float | None = None
        self.answers: Counter[str] = Counter()
        """Number of polls of each pod, by uid."""
        self.pods: dict[str, str] = {}
        """The name of every pod that ever existed, by uid."""
        self.end: dict[str, Any] = {}
        self.world = ControllerHarness(self.decide)
        self.objects = self.world.cluster.objects
        for name in REQUESTS:
            setattr(self.world.cluster, name, self.interrupted(getattr(self.world.cluster, name)))
        self.world.cluster.put(run_raw(spec=SPEC))

    def decide(self, run: RunObject, observed: Observed) -> Actions:
        return decide(run, observed, NOW + timedelta(seconds=self.seconds), OperatorSettings())

    def interrupted(self, request: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
        async def ask(*arguments: Any) -> Any:
            if isinstance(arguments[0], dict) and arguments[0]["kind"] == "Event":
                return await request(*arguments)
            self.requests += 1
            fails = self.requests == self.fails
            if fails and self.error is UNHEARD:
                raise self.error
            answer = await request(*arguments)
            if fails:
                raise self.error
            return answer

        return ask

    def live(self) -> RunLifeCycle:
        while ("GalaRun", *KEY) in self.objects:
            assert self.seconds < 600, f"it does not end: {self.objects['GalaRun', *KEY].get('status')}"
            is_due = self.due is not None and self.due <= self.seconds
            if self.watches_bring_news() or is_due or self.pods_answer():
                self.reconcile_once()
            self.end = self.objects.get(("GalaRun", *KEY), {}).get("status", self.end)
            self.kubelet()
            self.seconds += 1
        return self

    def reconcile_once(self) -> None:
        """Reconcile once. The clock is fixed, so the requeue delay is a time in the run's life."""
        try:
            self.due = self.world.reconcile()
        except ApiError:
            self.due = self.world.reconcile()  # retry before any watch has delivered the effects

    def watches_bring_news(self) -> bool:
        cache, news = self.world.cache, False
        now = {raw["metadata"]["uid"]: raw for raw in self.objects.values() if raw["kind"] in WATCHED_KINDS}
        for kind in WATCHED_KINDS:
            for uid, (place, version) in cache.versions(kind).items():
                if uid not in now:
                    news |= cache.remove_uid(kind, place, uid, version) is not None
                elif now[uid]["metadata"]["resourceVersion"] == version:
                    del now[uid]
        for raw in now.values():
            news |= cache.put(raw["kind"], raw) is not None
        return news

    def pods_answer(self) -> bool:
        """Poll the pods. A learner finishes at its fourth poll, and the final model is ready at the second."""
        if not self.world.workers.watched.get(KEY):
            return False
        running = [raw for raw in self.objects.values() if raw.get("status", {}).get("phase") == "Running"]
        for raw in running:
            uid, rank = raw["metadata"]["uid"], raw["metadata"]["labels"].get(names.LABEL_RANK)
            self.answers[uid] += 1
            if rank is None:
                state = "ready" if self.answers[uid] > 1 else "collecting"
                card = {"globalSteps": 1000, "evaluation": {"greedy": {"meanReturn": 9.5}}}
                results = parse_results_progress({"state": state, "card": card}, pod_uid=uid)
                assert results is not None
                self.world.cache.put_results(KEY, results)
                continue
            state = "finished" if self.answers[uid] > 3 else "training"
            answer = {"rank": int(rank), "state": state, "globalSteps": 1000, "inPeers": [1 - int(rank)]}
            progress = parse_learner_progress(answer, rank=int(rank), pod_uid=uid)
            assert progress is not None
            self.world.cache.put_progress(KEY, progress)
        return bool(running)

    def kubelet(self) -> None:
        """Start pods, end the released ones, and lose the first pod of learner 1."""
        for place, raw in list(self.objects.items()):
            uid, status = raw["metadata"]["uid"], raw.get("status", {})
            if raw["kind"] != "Pod":
                continue
            is_first = self.pods.setdefault(uid, place[2]) and list(self.pods.values()).count(place[2]) == 1
            if not status:
                ready = [{"type": "Ready", "status": "True"}]
                self.world.cluster.put({**raw, "status": {"phase": "Running", "podIP": uid, "conditions": ready}})
            elif status.get("podIP") in self.world.workers.released:
                self.world.cluster.put({**raw, "status": {"phase": "Succeeded"}})
            elif place[2] == "pong-1" and is_first and self.answers[uid] == 2:
                del self.objects[place]


def outcome(life: RunLifeCycle) -> Any:
    reasons = {condition["type"]: condition["reason"] for condition in life.end["conditions"]}
    return life.end["state"], life.end["finalModel"], reasons, Counter(life.pods.values())


@pytest.mark.parametrize("error", [UNHEARD, ANSWER_LOST], ids=["unheard", "answer lost"])
def test_a_run_ends_in_the_same_way_whichever_request_fails_once(error: ApiError) -> None:
    undisturbed = RunLifeCycle().live()
    assert outcome(undisturbed)[0] == "Succeeded"
    for number in range(1, undisturbed.requests + 1):
        life = RunLifeCycle(number, error).live()
        assert outcome(life) == outcome(undisturbed), life.world.cluster.calls
