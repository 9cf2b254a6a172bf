"""The faults of tests/cluster/test_shared_pods.py on a GPU, with the pods' supervisors as local processes.

By default it has three learners in pods of two and ends early, since the stand-in GPU is slow. With
GALA_FULL_SHARED_PODS=1 it has eight, and trains until CartPole is solved.
"""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from gala import names
from gala.formats import pod_status, worker_status
from gala.spec import parse
from gpu_process import HAS_REAL_GPU, FakeGpuWorkers
from live_cluster import wait_for
from local_pods import LocalPods
from shared_pod_run import SOLVED, UNPACED, RingWatch, build_run

IS_FULL = os.environ.get("GALA_FULL_SHARED_PODS") == "1"
PER_POD, LEARNERS, FEWER, MORE = (4, 8, 6, 10) if IS_FULL else (2, 3, 2, 3)
SECONDS = 3000 if IS_FULL else 500
ENVIRONMENTS = Path(__file__).parents[2] / "support/environments"

pytestmark = [pytest.mark.gpu, pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(2 * SECONDS)]


def wait(what, condition):
    return wait_for(what, condition, SECONDS)


def test_learners_share_a_gpu_and_only_the_affected_ones_restart(tmp_path):
    fake = None if HAS_REAL_GPU else FakeGpuWorkers(tmp_path)
    env = {"PYTHONPATH": f"{tmp_path}:{ENVIRONMENTS}", names.ENV_HOLD: "3600"}
    document = build_run(LEARNERS, PER_POD, cudaGraphs=True)
    with LocalPods(tmp_path / "pole", env=env) as pods:

        def change(**spec):
            document["spec"] |= spec
            pods.apply(parse(document))

        def mean_return():
            statuses = map(pods.learner_status, range(MORE))
            return worker_status.run_mean_return(map(worker_status.recent_returns, statuses)) or 0

        ring = RingWatch(pods.learner_status, wait)
        change()
        pods.start(0)
        pods.start(PER_POD)
        ring.expect_ring(LEARNERS, started=range(LEARNERS))
        assert all(pods.learner_status(rank)["device"].startswith("cuda") for rank in range(LEARNERS))
        assert "rank 0 sends its parameters through shared memory" in pods.log(0)

        os.kill(pods.pid(0, 1), signal.SIGKILL)
        ring.expect_ring(LEARNERS, started=[1])

        pods.processes[PER_POD].terminate()
        assert pods.processes[PER_POD].wait(SECONDS) == 128 + signal.SIGTERM
        ring.expect_progress(range(PER_POD))
        if IS_FULL:  # otherwise the pod is replaced while the run is scaled down, which saves a start
            pods.start(PER_POD)
            ring.expect_ring(LEARNERS, started=range(PER_POD, LEARNERS))

        change(learners=FEWER)
        ring.expect_ring(FEWER)
        wait("the removed learners have exited", lambda: not any(map(pods.learner_status, range(FEWER, LEARNERS))))
        if not IS_FULL:
            pods.start(PER_POD)
        change(learners=MORE)
        if IS_FULL:
            pods.start(2 * PER_POD)
        ring.expect_ring(MORE, started=range(FEWER, MORE))

        if IS_FULL:
            change(totalSteps=UNPACED)
            wait("the run has learned", lambda: mean_return() >= SOLVED)
        change(totalSteps=pods.learner_status(0)["globalSteps"])
        for rank in range(MORE):
            wait(f"learner {rank} holds its result", lambda rank=rank: "results" in pods.learner_status(rank))
        assert [pods.release(rank) for rank in range(MORE)] == [204] * MORE
        assert {process.wait(SECONDS) for process in pods.processes.values()} == {0}
        last = [
            each
            for pod in pods.processes
            for each in pod_status.parse_termination(pods.termination_log(pod).read_text())
        ]
        assert [(each.state, each.failures) for each in last] == [("finished", int(rank == 1)) for rank in range(MORE)]
        assert not any("Traceback" in pods.log(pod) for pod in pods.processes)

    if fake:
        assert "addmm" in fake.trace(1)
    if IS_FULL:
        subprocess.run([sys.executable, "-m", "gala_worker.finalize", pods.directory], env=os.environ | env, check=True)
        card = json.loads((pods.directory / "final/card.json").read_text())
        assert card["evaluation"]["greedy"]["meanReturn"] >= SOLVED
