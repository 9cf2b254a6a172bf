"""A job under a real Slurm is left alone for an hour, with a short time limit and seeded random faults.

GALA_SOAK_SECONDS and GALA_SOAK_SEED change the length and the faults; `pytest -s` shows them. Raise the time limit,
GALA_SOAK_MINUTES, on a machine so busy that the ring takes over three minutes to form.
"""

import os
import random
import signal
import sys
import time

import psutil
import pytest

from gala.run_folder.snapshot import read_live_snapshot
from hosted_run import WORLD, HostedRun
from waiting import eventually

SECONDS, SEED = int(os.environ.get("GALA_SOAK_SECONDS", "3600")), int(os.environ.get("GALA_SOAK_SEED", "2"))
LIMIT_MINUTES, PATIENCE_SECONDS = int(os.environ.get("GALA_SOAK_MINUTES", "6")), 1800
LAST_FAULT_SECONDS = 60 * LIMIT_MINUTES - 160
"""Of a job's time. Slurm may warn up to 150 s before the limit."""
STEPS_PER_SECOND, CHECKPOINT_STEPS, UPDATE_STEPS = 8, 256, 64
"""Of both learners together. A checkpoint is written after the update in which it became due."""
SLOW_WORLD = "import os, pathlib" + WORLD.replace(
    "time.sleep(0.01)",
    """if not os.path.exists("hurry"):
            pathlib.Path(f"pid-{socket.gethostname()}").write_text(str(os.getpid()))
            time.sleep(0.5)""",
)
SRUN = """#!/bin/bash
/usr/bin/srun "$@"
code=$?
rm oom 2>/dev/null && exit 1
exit $code
"""
"""With cgroups, which these nodes lack, srun exits with 1 after any OOM kill in its step."""

pytestmark = [pytest.mark.processes, pytest.mark.fresh_interpreters, pytest.mark.timeout(SECONDS + 3600)]


class Soak:
    """Job 1, and the faults. Each returns once it has had its effect."""

    def __init__(self, slurm):
        self.slurm, self.began = slurm, time.monotonic()
        self.run = HostedRun(
            slurm.home,
            learners=2,
            totalSteps=STEPS_PER_SECOND * (SECONDS + 300),
            environment={"id": "world:World", "simulators": 2, "independent": True},
            checkpoint={"everySteps": CHECKPOINT_STEPS},
        )
        (slurm.home / "world.py").write_text(SLOW_WORLD)
        (slurm.home / "bin").mkdir()
        (slurm.home / "bin/srun").write_text(SRUN)
        (slurm.home / "bin/srun").chmod(0o755)
        self.most_steps = self.largest_fall = self.restarts = 0
        self.job, self.nodes, self._next_look = {}, [], 0.0

    def say(self, text):
        sys.stdout.write(f"{time.monotonic() - self.began:5.0f} s, {self.most_steps:6,} steps: {text}\n")
        sys.stdout.flush()

    def look(self):
        """Note the steps and the job's state, and return the nodes whose learners train."""
        if time.monotonic() > self._next_look:
            self.job, self._next_look = self.slurm.read_job(1), time.monotonic() + 5
            assert self.job["JobState"] not in ("COMPLETED", "FAILED", "CANCELLED", "TIMEOUT", "NODE_FAIL")
        snapshot = read_live_snapshot(self.run.directory)
        rows = [row for row in snapshot.learners if row.state == "training"] if snapshot else []
        if rows and snapshot.global_steps:
            self.largest_fall = max(self.largest_fall, self.most_steps - snapshot.global_steps)
            self.most_steps = max(self.most_steps, snapshot.global_steps)
        return [row.node.split()[0] for row in rows]

    def wait(self, condition):
        eventually(lambda: condition(self.look()), PATIENCE_SECONDS, pause=1.0)

    def wait_for_ring(self, seconds):
        """Wait until both learners have trained for `seconds`, or for less if the warning would come first."""
        since = [None]

        def is_ready(nodes):
            hours, minutes, rest = map(int, self.job["RunTime"].split(":"))
            left = LAST_FAULT_SECONDS - (3600 * hours + 60 * minutes + rest)
            has_time = self.job["JobState"] == "RUNNING" and left > 0
            since[0] = (since[0] or time.monotonic()) if has_time and self.is_fresh(nodes) else None
            self.nodes, self.restarts = nodes, int(self.job["Restarts"])
            return since[0] and (time.monotonic() >= since[0] + seconds or left < 20)

        self.wait(is_ready)

    def is_fresh(self, nodes):
        """Return whether two learners train, and the snapshot is not that of a killed launcher."""
        files = [self.slurm.home / f"pid-{node}" for node in nodes]
        return len(files) == 2 and all(it.exists() and time.time() - it.stat().st_mtime < 10 for it in files)

    def wait_for_requeue(self):
        self.wait(lambda _: int(self.job["Restarts"]) > self.restarts)

    def kill_task(self, number):
        """Kill the process that srun has started."""
        wanted = {"SLURM_PROCID": str(number), "HOME": str(self.slurm.home), "SLURM_STEP_ID": None}
        found = {
            int(each.info["environ"]["SLURM_TASK_PID"])
            for each in psutil.process_iter(["environ"])
            if all(key in (each.info["environ"] or {}) for key in wanted)
            and all(value in (None, each.info["environ"][key]) for key, value in wanted.items())
        }
        (pid,) = filter(psutil.pid_exists, found)
        os.kill(pid, signal.SIGKILL)
        self.wait_for_requeue()

    def kill_node(self, name):
        self.slurm.hosts.set_link(name, is_up=False)
        assert self.slurm.hosts.kill(name) > 3
        self.wait_for_requeue()
        self.wait(lambda _: "down" in self.slurm.run(f"sinfo --noheader --nodes={name} --format=%T"))
        self.slurm.boot(name)

    def time_limit(self):
        stops = self.slurm.read_output(1).count("stopped at")
        self.wait_for_requeue()
        assert self.slurm.read_output(1).count("stopped at") == stops + 1

    def preemption(self):
        other = self.slurm.run("sbatch --parsable --partition=high --nodes=3 --exclusive --wrap 'sleep 5'").strip()
        self.wait_for_requeue()
        self.wait(lambda _: self.slurm.read_job(other)["JobState"] == "COMPLETED")

    def oom_kill_of_a_simulator(self):
        def count():
            files = self.run.directory.path.glob("learner-*/metrics.jsonl")
            return sum(file.read_text().count('"simulator-restart"') for file in files)

        before, file = count(), self.slurm.home / f"pid-{self.nodes[0]}"
        (self.slurm.home / "oom").touch()
        while not (pid := file.read_text()):
            time.sleep(0.01)
        os.kill(int(pid), signal.SIGKILL)
        self.wait_for_requeue()
        assert count() > before
        assert not (self.slurm.home / "oom").exists()

    def oom_kill_of_the_leader(self):
        self.kill_task(0)

    def oom_kill_of_the_other_task(self):
        self.kill_task(1)

    def death_of_the_first_node(self):
        assert self.nodes[0] == self.job["BatchHost"]
        self.kill_node(self.nodes[0])

    def death_of_the_other_node(self):
        self.kill_node(self.nodes[1])

    def requeue_by_the_administrator(self):
        self.slurm.run("scontrol requeue 1")
        self.wait_for_requeue()

    def force_from_a_node_with_its_own_locks(self):
        script = "touch own.lock; mount --bind own.lock runs/ring/launcher.lock; ! gala run --force 2>&1"
        assert f"is running on {self.nodes[0]} in Slurm job 1" in self.slurm.run(f"unshare --mount sh -ec '{script}'")


FAULTS = [
    Soak.time_limit,
    Soak.preemption,
    Soak.oom_kill_of_a_simulator,
    Soak.oom_kill_of_the_leader,
    Soak.oom_kill_of_the_other_task,
    Soak.death_of_the_first_node,
    Soak.death_of_the_other_node,
    Soak.requeue_by_the_administrator,
    Soak.force_from_a_node_with_its_own_locks,
]


def test_a_job_that_is_left_alone_ends_with_a_model_and_loses_at_most_a_checkpoint(slurm):
    soak, chance, waiting = Soak(slurm), random.Random(SEED), []
    slurm.run(f"gala init slurm; PATH=$PWD/bin:$PATH sbatch --time={LIMIT_MINUTES} gala.sbatch --force")
    soak.wait_for_ring(0)
    uid = soak.run.directory.read_record().uid
    while time.monotonic() < soak.began + SECONDS - 120:  # the last fault takes about that long
        waiting = waiting or chance.sample(FAULTS, len(FAULTS))
        soak.wait_for_ring(chance.uniform(5, 45))
        fault = waiting.pop()
        soak.say(f"{fault.__name__} on {soak.nodes}, after {soak.restarts} requeues; largest fall {soak.largest_fall}")
        fault(soak)
    soak.wait_for_ring(0)
    (slurm.home / "hurry").touch()  # the simulators stop sleeping
    eventually(lambda: not slurm.run("squeue --noheader --job=1"), PATIENCE_SECONDS, pause=2.0)

    job, card = slurm.read_job(1), soak.run.read_card()
    soak.say(f"{job['JobState']} after {job['Restarts']} requeues; largest fall {soak.largest_fall}")
    assert job["JobState"] == "COMPLETED"
    assert soak.run.directory.read_record().uid == uid
    assert card["averaged"] == [0, 1]
    assert card["evaluation"]["greedy"]["meanReturn"] == 8
    assert soak.largest_fall <= CHECKPOINT_STEPS + UPDATE_STEPS
