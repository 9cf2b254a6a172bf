"""A run without volumes in object storage: it moves between launchers, loses all pods, and outlasts outages.

GALA_OUTAGE_SECONDS sets the least length of each of the two outages.
"""

import hashlib
import json
import os
import re
import subprocess
import sys
import time

import pytest
import yaml

from live_cluster import PROJECT, TIMEOUT_SECONDS, wait_for

RUN = "kept"
LEARNERS = (f"{RUN}-0", f"{RUN}-1")
INTERVAL = 300
"""Steps between checkpoints: about five seconds."""
OUTAGE_SECONDS = float(os.environ.get("GALA_OUTAGE_SECONDS", "15"))


@pytest.fixture
def gala(bucket, tmp_path):
    """A function that runs a command of the user's laptop, checks its exit code, and returns its output."""

    def run(*arguments: str, exit_code: int = 0) -> str:
        variables = {**os.environ, **bucket.environment, "PYTHONPATH": str(PROJECT / "tests/support/environments")}
        command = [sys.executable, "-P", "-m", "gala", *arguments]
        done = subprocess.run(command, capture_output=True, text=True, timeout=500, cwd=tmp_path, env=variables)
        assert done.returncode == exit_code, done.stdout + done.stderr
        return done.stderr if exit_code else done.stdout

    return run


def read_steps(namespace, pod):
    return namespace.worker_status(pod).get("globalSteps", 0)


def wait_for_more_steps(namespace, pod):
    before = wait_for(f"{pod} trains", lambda: read_steps(namespace, pod))
    wait_for(f"the steps of {pod} rise", lambda: read_steps(namespace, pod) > before)


def list_checkpoints(bucket, rank):
    """Return the steps of a rank's complete stored checkpoints."""
    paths = bucket.fetch(RUN, f"learner-{rank}/checkpoints/*")
    return [int(path.split("/")[-2].removeprefix("step-")[:12]) for path in paths if path.endswith("/state.json")]


def read_card(bucket):
    return json.loads(bucket.fetch(RUN, "final/*")["final/card.json"])


def wait_for_stored_starts(bucket, *counts):
    """Wait until each rank has stored that many starts. A kill loses the last seconds of its metrics."""

    def count_starts(rank):
        return [record.get("event") for record in bucket.read_records(RUN, rank)].count("started")

    wait_for("the learners' starts are stored", lambda: tuple(map(count_starts, range(len(counts)))) == counts)


def kill(namespace, *pods):
    """Kill the pods' containers, so that they save nothing, and return their successors' start records."""
    before = namespace.incarnations(RUN)
    containers = [namespace.get("pods", pod)["status"]["containerStatuses"][0]["containerID"] for pod in pods]
    script = 'for each; do ctr task kill --signal SIGKILL "${each#containerd://}"; done'
    namespace.cluster.enter("bash", "-ec", script, "kill", *containers)
    for pod in pods:
        namespace.wait_replaced(pod, before[pod][0])
    return [namespace.start_event(pod) for pod in pods]


def lose_all_pods(namespace, bucket):
    wait_for_stored_starts(bucket, 2, 1)
    steps = wait_for("two checkpoints are due", lambda: (n := read_steps(namespace, LEARNERS[0])) > 2 * INTERVAL and n)
    due = steps - steps % INTERVAL
    wait_for("the last checkpoint is stored", lambda: max(list_checkpoints(bucket, 0), default=0) >= due)
    starts = kill(namespace, *LEARNERS)
    assert "resumed" in {start["event"] for start in starts}, starts
    assert all(start["globalSteps"] > steps - INTERVAL for start in starts), (steps, starts)


def train_through_an_outage(namespace, bucket):
    wait_for_stored_starts(bucket, 3, 2)
    first = namespace.incarnations(RUN)[LEARNERS[0]]
    bucket.server.stop()
    until = time.monotonic() + OUTAGE_SECONDS
    namespace.wait_condition(RUN, "StorageAvailable", "StorageUnavailable", says="unreachable")
    steps = read_steps(namespace, LEARNERS[0])
    [start] = kill(namespace, LEARNERS[1])
    assert (start["event"], start["globalSteps"] >= steps) == ("joined", True)
    while True:
        for pod in LEARNERS:
            wait_for_more_steps(namespace, pod)
        if time.monotonic() >= until:
            break
    steps = read_steps(namespace, LEARNERS[0])
    bucket.server.start()
    namespace.wait_condition(RUN, "StorageAvailable", "Available")
    wait_for("both learners store again", lambda: all(max(list_checkpoints(bucket, r)) >= steps for r in (0, 1)))
    assert namespace.incarnations(RUN)[LEARNERS[0]] == first


def finish_in_an_outage(namespace, bucket):
    """Return the status of the run once it has succeeded."""
    results = f"{RUN}-results"

    def is_storing() -> bool:
        assert namespace.status(RUN)["state"] not in ("Succeeded", "Failed")
        return namespace.worker_status(results).get("state") == "storing"

    bucket.server.stop()
    until = time.monotonic() + OUTAGE_SECONDS
    namespace.patch(RUN, totalSteps=read_steps(namespace, LEARNERS[0]) + 100)
    wait_for("the results pod waits for the storage", is_storing)
    namespace.delete("pod", results)
    wait_for(
        "its replacement waits too",
        lambda: is_storing() and time.monotonic() >= until,
        TIMEOUT_SECONDS + OUTAGE_SECONDS,
    )
    bucket.server.start()
    return namespace.wait_succeeded(RUN)


def drain(namespace):
    [node] = [each["metadata"]["name"] for each in namespace.cluster.read("/api/v1/nodes")["items"]]
    options = (f"--pod-selector=gala.dev/run={RUN}", "--delete-emptydir-data", f"--timeout={TIMEOUT_SECONDS:g}s")
    try:
        namespace.cluster.kubectl("drain", node, *options, seconds=TIMEOUT_SECONDS + 20)
    finally:
        namespace.cluster.kubectl("uncordon", node)


def check_stored_files(bucket, status):
    files = bucket.fetch(RUN)
    assert status["finalModel"]["uri"] == f"{bucket.uri}/{RUN}/final/model.safetensors"
    assert hashlib.sha256(files["final/model.safetensors"]).hexdigest() == status["finalModel"]["sha256"]
    assert json.loads(files["final/card.json"])["averaged"] == [0, 1]
    assert files["report.html"].rstrip().endswith(b"</html>")
    for rank, starts in enumerate((3, 3)):  # rank 0 began on the laptop, and rank 1 was killed twice
        folder = f"learner-{rank}"
        records = [json.loads(line) for line in files[f"{folder}/metrics.jsonl"].splitlines()]
        events = [record["event"] for record in records if record["kind"] == "event"]
        assert (events.count("started"), events[-1]) == (starts, "finished"), events
        assert b"holding the result" in files[f"{folder}/log.txt"]
        assert any(path.startswith(f"{folder}/tensorboard/") for path in files)
        kept = list_checkpoints(bucket, rank)
        assert len(kept) == 2
        for steps in kept:
            checkpoint = f"{folder}/checkpoints/step-{steps:012d}"
            digest = hashlib.sha256(files[f"{checkpoint}/state.safetensors"]).hexdigest()
            assert digest == json.loads(files[f"{checkpoint}/state.json"])["tensors"]["sha256"]


@pytest.mark.timeout(1400, func_only=True)
@pytest.mark.usefixtures("operator")
def test_a_run_without_volumes_survives_lost_pods_outages_and_a_drain(namespace, bucket, slow_pole, gala, tmp_path):
    document = slow_pole(RUN, storage=bucket.storage, checkpoint={"everySteps": INTERVAL, "keep": 2})
    (tmp_path / "galarun.yaml").write_text(yaml.safe_dump(document))
    gala("run", "galarun.yaml", "--learners", "1", "--set", "spec.totalSteps=50")

    namespace.apply(document)
    namespace.wait_condition(RUN, "RingFormed", "Formed")
    assert all(namespace.start_event(pod)["globalSteps"] >= 50 for pod in LEARNERS)
    assert "another live run" in gala("run", "galarun.yaml", exit_code=2)

    lose_all_pods(namespace, bucket)
    train_through_an_outage(namespace, bucket)
    status = finish_in_an_outage(namespace, bucket)
    wait_for("no pod runs", lambda: all(pod["status"]["phase"] != "Running" for pod in namespace.pods(RUN).values()))
    drain(namespace)
    assert namespace.status(RUN)["finalModel"] == status["finalModel"]
    assert not namespace.pods(RUN)
    namespace.delete("galarun", RUN)
    check_stored_files(bucket, status)
    card = read_card(bucket)
    table = gala("evaluate", f"{bucket.uri}/{RUN}", "--episodes", "1", "--replay")
    assert float(re.search(r"mean\W+([\d.]+)", table)[1]) == card["evaluation"]["greedy"]["meanReturn"]

    total = card["globalSteps"] + 50
    gala("run", "galarun.yaml", "--learners", "1", "--set", f"spec.totalSteps={total}")
    *_, start = (record for record in bucket.read_records(RUN, 0) if "uid" in record)
    assert (start["event"], start["globalSteps"] > card["globalSteps"] - INTERVAL) == ("resumed", True)
    assert read_card(bucket)["globalSteps"] >= total
