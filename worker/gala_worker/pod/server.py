"""The supervisor's HTTP endpoints, for the kubelet and the operator. `gala.formats.pod_status` defines the bodies.

/healthz                       200 while the supervisor's event loop runs
/readyz                        200 if at least one learner is ready; else 503
/status                        JSON
/learners/<rank>/stop, start   POST: 204; 404 if the pod has no such rank; 401 unless it is the operator's
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable

from aiohttp import web

from gala.formats import pod_status
from gala.plan import RunPlan
from gala_worker.pod.supervisor import PodSupervisor
from gala_worker.system.network.access import NOBODY, Access
from gala_worker.system.network.http_server import WorkerServer


class SupervisorServer(WorkerServer):
    """Serves one pod's supervisor, on the thread that owns it."""

    refusal = "a supervisor obeys only the operator"

    def __init__(
        self, address: str, supervisor: PodSupervisor, plan: Callable[[], RunPlan], access: Access = NOBODY
    ) -> None:
        """`address` is `host:port`, and `plan` returns the plan that the supervisor follows."""
        super().__init__(address, access)
        self._supervisor = supervisor
        self._plan = plan

    def admits(self, request: web.Request) -> bool:
        """Return whether the client is the operator. Neither the run's token nor a port-forward is enough."""
        return self._access.admits_command(request.headers, is_encrypted=request.secure)

    def routes(self) -> Iterable[web.RouteDef]:
        """Return all routes except /healthz, which the base class serves."""
        commands = f"{{command:{pod_status.STOP}|{pod_status.START}}}"
        return (
            web.get("/readyz", self._get_readyz),
            web.get("/status", self._get_status),
            web.post(f"/learners/{{rank:[0-9]{{1,4}}}}/{commands}", self._post_command),
        )

    async def _get_readyz(self, request: web.Request) -> web.Response:
        learners = self._supervisor.describe()
        ready = sum(learner.ready for learner in learners)
        return web.Response(status=200 if ready else 503, text=f"{ready} of {len(learners)} learners are ready\n")

    async def _get_status(self, request: web.Request) -> web.Response:
        plan = self._plan()
        return web.json_response(
            {
                pod_status.RUN: plan.run_name,
                pod_status.UID: plan.run_uid,
                pod_status.EPOCH: plan.epoch,
                pod_status.LEARNERS: [learner.to_json() for learner in self._supervisor.describe()],
            }
        )

    async def _post_command(self, request: web.Request) -> web.Response:
        rank = int(request.match_info["rank"])
        if rank not in self._supervisor.learners:
            raise web.HTTPNotFound(text=f"this pod has no learner {rank}\n")
        if request.match_info["command"] == pod_status.STOP:
            self._supervisor.stop_learner(rank, time.monotonic())
        else:
            self._supervisor.start_learner(rank, time.monotonic())
        return web.Response(status=204)
