"""Race GALA-PPO against synchronous PPO on four hosts, which `gala run --listen` and `gala join` connect.

    python benchmarks/ppo/hosts_race.py [--conditions ...] [--seeds 1 2 3] [--output FILE]

Each host has one learner with eight `sleeping_simulators`, whose steps all take 0.15 s. The contenders run side by
side, each in a network of its own, until their last 32 episodes of Pendulum average -300. The conditions are:

    clean   no limit; the same ring also runs on one machine
    slow    a round trip of 80 ms, and 10 Mbit/s out of each host
    lost    after 30 s a host loses its power, and a minute later it joins again

Requires root, and Debian's iproute2, vde-switch and vde-wirefilter.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from gala.run_folder.rundir import read_last_train_record

sys.path.append(str(Path(__file__).parents[1] / "shared"))

from contenders import BENCHMARKS, Contender, LaunchPlan
from namespace_hosts import Hosts
from ppo_contenders import (
    INDEPENDENT,
    SYNCHRONOUS,
    TASKS,
    Entry,
    describe_run,
    find_crossing,
    print_result,
    start_together,
)

CONDITIONS: Final = ("clean", "slow", "lost")
LOCAL: Final = "GALA-PPO, one machine"
CONTENDERS: Final = {"GALA-PPO": INDEPENDENT, "PPO": SYNCHRONOUS, LOCAL: INDEPENDENT}
TASK: Final = "Pendulum-v1"
HOSTS: Final = 4
LOSS_SECONDS: Final = 30.0
RETURN_SECONDS: Final = LOSS_SECONDS + 60.0
LIMIT_SECONDS: Final = 1500.0
GALA: Final = (sys.executable, "-P", "-m", "gala")


def start_leader(hosts: Hosts, name: str, seed: int) -> Contender:
    """Start a contender's `gala run`. Only the first host has its files."""
    entry = Entry(TASK, CONTENDERS[name], HOSTS, TASKS[TASK].choose_rate(CONTENDERS[name], HOSTS), seed)
    run = describe_run(hosts.folder, entry, "even")
    del run["spec"]["gossip"]["peerTimeoutSeconds"]  # a lost host closes no connection, so the default matters
    run["spec"]["runPolicy"] = {"minLearners": HOSTS}
    (hosts.folder / "node0" / "run.yaml").write_text(json.dumps(run))
    shutil.copy(BENCHMARKS / "simulators/sleeping_simulators.py", hosts.folder / "node0")
    command = hosts.on("node0", *GALA, "run", "run.yaml", *([] if name == LOCAL else ["--listen"]))
    return Contender(hosts.folder, LaunchPlan([command], []))


def join(hosts: Hosts, node: str, leader: Contender) -> None:
    """Start `gala join` on a host, once there is a token."""
    while not (token := hosts.folder / "node0/runs/timed/.hosts/token").exists():
        leader.check_running()
        time.sleep(0.5)  # another process writes the file
    variables = f"TMPDIR={hosts.disk}", f"XDG_CACHE_HOME={hosts.disk}"
    with token.open() as stdin, (hosts.folder / "log.txt").open("a") as log:
        command = hosts.on(node, *variables, "setsid", "--fork", *GALA, "join", "node0")
        subprocess.run(command, stdin=stdin, stdout=log, stderr=log, check=True)


def count_discarded(hosts: Hosts) -> int:
    """Return the steps that the learners have made and discarded."""
    files = hosts.folder.glob("node0/runs/timed/learner-*/metrics.jsonl")
    return sum((read_last_train_record(file) or {}).get("discardedSteps") or 0 for file in files)


def race(condition: str, seed: int) -> Iterator[dict[str, Any]]:
    """Yield each contender's result. Its `seconds` are None if it has not arrived within `LIMIT_SECONDS`."""
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        running: dict[str, tuple[Hosts, Contender]] = {}
        for name in (name for name in CONTENDERS if name != LOCAL or condition == "clean"):
            hosts = stack.enter_context(contextlib.closing(Hosts(HOSTS, Path(folder, str(len(running))))))
            if condition == "slow":
                hosts.slow_down(round_trip_ms=80, megabits=10)
            running[name] = hosts, start_leader(hosts, name, seed)
        for name, (hosts, leader) in running.items():
            for node in hosts.names[1:] if name != LOCAL else ():
                join(hosts, node, leader)
        began = start_together([leader for _, leader in running.values()], HOSTS)
        events, victim = [LOSS_SECONDS, RETURN_SECONDS] if condition == "lost" else [], f"node{1 + seed % 3}"
        while running:
            time.sleep(1.0)  # episodes carry their own times, so the interval does not affect the result
            event = events.pop(0) if events and time.time() - began >= events[0] else None
            for name, (hosts, leader) in list(running.items()):
                leader.check_running()
                if event == LOSS_SECONDS:
                    hosts.set_link(victim, is_up=False)
                    hosts.kill(victim)
                elif event == RETURN_SECONDS:
                    hosts.set_link(victim, is_up=True)
                    join(hosts, victim, leader)
                crossing, steps = find_crossing(leader, TASKS[TASK].threshold, HOSTS)
                if crossing is not None or time.time() - began > LIMIT_SECONDS:
                    result = {"condition": condition, "seed": seed, "contender": name}
                    seconds = crossing and round(crossing - began, 1)
                    yield result | {"seconds": seconds, "steps": HOSTS * steps, "discarded": count_discarded(hosts)}
                    for node in running.pop(name)[0].names:
                        hosts.kill(node)


def main() -> None:
    """Run the benchmark and print each run."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--conditions", nargs="+", default=list(CONDITIONS), choices=CONDITIONS)
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    parser.add_argument("--output", type=Path, help="file to which each run is appended, as a line of JSON")
    options = parser.parse_args()
    for seed in options.seeds:
        for condition in options.conditions:
            for result in race(condition, seed):
                print_result(result, options.output)


if __name__ == "__main__":
    main()
