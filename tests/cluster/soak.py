"""A soak test: rings of eight learn Pendulum for over an hour while a seeded script breaks their nodes and pods.

    .venv/bin/python tests/cluster/soak.py OUTPUT [--seed 1] [--minutes 60]

It needs what the cluster tests need (node/README.md), and 12 GB of memory. The cluster has three worker nodes,
Kubernetes' default timers and the chart's defaults. One disturbed run has a storage and the other node-local volumes.
An undisturbed run trains on the first node, which cannot fail. The simulators sleep, so the CPU limits nobody.

OUTPUT gets `faults.json`, the fetched runs and `summary.md`. The exit code is 0 if all runs have succeeded.
"""

import argparse
import json
import os
import random
import signal
import sys
import time
from pathlib import Path

SUPPORT = Path(__file__).parents[1] / "support"
sys.path[:0] = [str(SUPPORT), str(SUPPORT / "cluster")]

from live_cluster import is_ready  # noqa: E402 -- needs the path above
from worker_nodes import run_worker_cluster  # noqa: E402 -- needs the path above

LEARNERS = 8
TOTAL_STEPS = 1_100_000
DISTURBED = ("storage", "volumes")
RUNS = ("undisturbed", *DISTURBED)
RETURNS = (-900, -600, -300)
CALM_SECONDS = (20, 70)
ENVIRONMENT = """
import os, time
import gymnasium
from gymnasium.envs.classic_control import PendulumEnv

class SlowPendulum(PendulumEnv):
    def step(self, action):
        time.sleep(float(os.environ["STEP_SECONDS"]))
        return super().step(action)

gymnasium.register("SlowPendulum-v0", entry_point=SlowPendulum, max_episode_steps=200)
"""


def make_run(name, step_seconds, bucket):
    pod = {
        "volumes": [{"name": "environment", "configMap": {"name": "environment"}}],
        "volumeMounts": [{"name": "environment", "mountPath": "/opt/environment"}],
    }
    worker = {
        "gpus": 0,
        "env": [
            {"name": "PYTHONPATH", "value": "/opt/environment"},
            {"name": "STEP_SECONDS", "value": str(step_seconds)},
        ],
        "resources": {"requests": {"cpu": "20m", "memory": "200Mi"}},
        "podTemplate": {"spec": pod},
    }
    spec = {
        "environment": {"id": "slow_pendulum:SlowPendulum-v0", "simulators": 8},
        "learners": LEARNERS,
        "totalSteps": TOTAL_STEPS,
        "hyperparameters": {
            "learningRate": 2e-3,
            "learningRateSchedule": "constant",
            "rolloutLength": 8,
            "discount": 0.95,
            "gaeLambda": 0.9,
            "entropyCoefficient": 0,
        },
        "evaluation": {"everySteps": 0, "episodes": 5},
        "worker": worker,
    }
    if name == "undisturbed":
        worker["nodeSelector"] = {"kubernetes.io/hostname": "gala-node"}
        worker["tolerations"] = [{"key": "node.kubernetes.io/unschedulable", "operator": "Exists"}]
    else:
        spread = {"maxSkew": 1, "topologyKey": "kubernetes.io/hostname", "whenUnsatisfiable": "ScheduleAnyway"}
        pod["topologySpreadConstraints"] = [{**spread, "labelSelector": {"matchLabels": {"gala.dev/run": name}}}]
    spec |= {"checkpoint": {"volume": {"size": "1Gi"}}} if name == "volumes" else {"storage": bucket.storage}
    return {"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": name}, "spec": spec}


class Soak:
    """Injects one fault after another, and records how long each affected learner was away."""

    def __init__(self, site, namespace, seed, output):
        self.site, self.namespace, self.random, self.output = site, namespace, random.Random(seed), output
        self.began = time.monotonic()
        self.faults = []
        self.states = {}

    def run(self, limit_seconds):
        kinds = [self.kill_node, self.cut_node, self.freeze_node, self.lose_kubelet]
        kinds += [self.kill_pods, self.delete_pods, self.freeze_pods]
        deck = []
        while not self.have_ended(*RUNS) and self.now() < limit_seconds:
            self.watch(self.random.uniform(*CALM_SECONDS))
            deck = deck or self.random.sample(kinds, len(kinds))
            if pods := self.list_ready_pods():
                deck.pop()(pods)

    def now(self):
        return round(time.monotonic() - self.began)

    def have_ended(self, *runs):
        return all(self.namespace.status(run).get("state") in ("Succeeded", "Failed") for run in runs)

    def list_ready_pods(self):
        """Return the ready learners of the disturbed runs that have not ended."""
        runs = [run for run in DISTURBED if not self.have_ended(run)]
        pods = (pod for run in runs for _, pod in sorted(self.namespace.pods(run).items()))
        return [pod for pod in pods if is_ready(pod) and "gala.dev/rank" in pod["metadata"]["labels"]]

    def watch(self, seconds):
        """Wait, and meanwhile note the replacements of the last fault's pods and the runs' states."""
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            if self.faults:
                fault = self.faults[-1]
                for pod in self.namespace.items("pods"):
                    name, uid = pod["metadata"]["name"], pod["metadata"]["uid"]
                    if fault["pods"].get(name, uid) != uid and is_ready(pod):
                        fault["replacedAfterSeconds"].setdefault(name, self.now() - fault["at"])
                (self.output / "faults.json").write_text(json.dumps(self.faults, indent=1))
            for run in RUNS:
                status = self.namespace.status(run)
                if self.states.get(run) != (state := (status.get("state"), status.get("ready"))):
                    self.states[run] = state
                    self.say(run, *state, status.get("steps"), status.get("meanReturn"), status.get("message"))
            time.sleep(3)

    def say(self, *words):
        print(f"{self.now():5d} s", *words, flush=True)  # noqa: T201 -- the script's log

    def inject(self, kind, pods, seconds, begin, end=lambda: None):
        uids = {pod["metadata"]["name"]: pod["metadata"]["uid"] for pod in pods}
        self.faults.append({"kind": kind, "at": self.now(), "seconds": seconds, "pods": uids})
        self.faults[-1]["replacedAfterSeconds"] = {}
        self.say(f"FAULT {kind} for {seconds} s:", *uids)
        begin()
        self.watch(seconds)
        end()

    def choose_node(self, pods):
        node = self.site.find_worker(self.random.choice(pods))
        return node, [pod for pod in pods if pod["spec"]["nodeName"] == node.name]

    def kill_node(self, pods):
        node, pods = self.choose_node(pods)
        self.inject("node killed", pods, self.random.randint(220, 300), node.kill, node.start)

    def cut_node(self, pods):
        node, pods = self.choose_node(pods)
        self.inject("node cut off", pods, self.random.randint(40, 240), node.cut, node.heal)

    def freeze_node(self, pods):
        node, pods = self.choose_node(pods)
        self.inject("node frozen", pods, self.random.randint(40, 240), node.freeze, node.thaw)

    def lose_kubelet(self, pods):
        node, pods = self.choose_node(pods)

        def begin():
            node.stop_kubelet()
            node.delete_node_object()

        self.inject("kubelet stopped and Node deleted", pods, self.random.randint(160, 220), begin, node.start_kubelet)

    def signal(self, pods, number):
        for pod in pods:
            self.site.find_worker(pod).signal_pod(pod, number)

    def choose_pods(self, pods):
        return self.random.sample(pods, min(3, len(pods)))

    def kill_pods(self, pods):
        pods = self.choose_pods(pods)
        self.inject("pods killed", pods, 40, lambda: self.signal(pods, signal.SIGKILL))

    def delete_pods(self, pods):
        pods = self.choose_pods(pods)
        command = ("delete", "pods", "--wait=false", *(pod["metadata"]["name"] for pod in pods))
        self.inject("pods deleted", pods, 40, lambda: self.namespace.kubectl(*command))

    def freeze_pods(self, pods):
        pods = self.choose_pods(pods)
        begin, end = (lambda number=number: self.signal(pods, number) for number in (signal.SIGSTOP, signal.SIGCONT))
        self.inject("pods frozen", pods, self.random.randint(40, 150), begin, end)


def read_records(folder):
    files = sorted(folder.glob("learner-*/metrics.jsonl"))
    return [json.loads(line) for file in files for line in file.read_text().splitlines()]


def summarise(output, statuses):
    """Return a Markdown table: the steps to each training return, the score, and the learners' starts.

    A run without a storage loses metrics with its claims. Its row covers only the minutes that it names.
    """
    head = ["run", "state", *(f"steps to {value}" for value in RETURNS), "final greedy", "averaged", "minutes"]
    rows = [[*head, "starts", "catch-ups"], ["---"] * (len(head) + 2)]
    for run, status in statuses.items():
        records, latest, reached = read_records(output / run), {}, {}
        for record in sorted((each for each in records if each["kind"] == "train"), key=lambda each: each["time"]):
            if record.get("recentReturn") is not None:
                latest[record["rank"]] = record
            live = [each["recentReturn"] for each in latest.values() if each["time"] > record["time"] - 30]
            for value in RETURNS:
                if len(live) >= LEARNERS // 2 and sum(live) / len(live) >= value:
                    reached.setdefault(value, f"{max(each['globalSteps'] for each in latest.values()):,}")
        events = [record.get("event") for record in records]
        card_file = output / run / "final" / "card.json"
        card = json.loads(card_file.read_text()) if card_file.exists() else {}
        score = status.get("finalModel", {}).get("meanReturn")
        times = [record["time"] for record in records] or [0]
        row = [run, status.get("state"), *(reached.get(value, "-") for value in RETURNS), score and round(score)]
        row += [len(card.get("averaged", ())), round((max(times) - min(times)) / 60)]
        rows.append([*row, events.count("started"), events.count("caught-up")])
    return "".join(f"| {' | '.join(map(str, row))} |\n" for row in rows)


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("output", type=Path)
    parser.add_argument("--seed", type=int, default=1, help="of the faults")
    parser.add_argument("--minutes", type=float, default=60, help="the training time without faults")
    options = parser.parse_args()
    output = options.output.resolve()
    output.mkdir(parents=True)
    os.environ["AWS_EC2_METADATA_DISABLED"] = "true"
    with run_worker_cluster(3, name="soak") as site:
        namespace = site.cluster.create_namespace("soak")
        bucket = site.s3.create_bucket(namespace)
        module = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "environment"}}
        namespace.apply({**module, "data": {"slow_pendulum.py": ENVIRONMENT}})
        namespace.apply(*(make_run(run, 60 * options.minutes * LEARNERS / TOTAL_STEPS, bucket) for run in RUNS))
        for run in RUNS:
            namespace.wait_state(run, "Running", seconds=900)
        Soak(site, namespace, options.seed, output).run(limit_seconds=2 * 60 * options.minutes + 600)
        statuses = {run: namespace.status(run) for run in RUNS}
        (output / "statuses.json").write_text(json.dumps(statuses, indent=1))
        site.cluster.environment |= bucket.environment
        for run in RUNS:
            fetch = ("fetch", run, "--namespace", namespace.name, "--output", str(output))
            site.cluster.run(sys.executable, "-m", "gala", *fetch, check=False, seconds=600)
    (output / "summary.md").write_text(summary := summarise(output, statuses))
    print(summary)  # noqa: T201 -- the script's result
    return 0 if all(status.get("state") == "Succeeded" for status in statuses.values()) else 1


if __name__ == "__main__":
    sys.exit(main())
