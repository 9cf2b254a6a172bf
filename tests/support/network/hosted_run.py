"""A run on hosts in network namespaces, and a real Slurm on such hosts."""

import json
import os
import re
import runpy
import shutil
import subprocess
from pathlib import Path

import pytest

from gala.run_folder.rundir import RunDirectory
from gala.run_folder.snapshot import read_live_snapshot
from waiting import eventually

Hosts = runpy.run_path(str(Path(__file__).parents[3] / "benchmarks/shared/namespace_hosts.py"))["Hosts"]
ENDLESS = 10**12
PATIENCE_SECONDS = 300
WORLD = """
import socket, time
import gymnasium, numpy

class World(gymnasium.Env):
    observation_space, action_space = gymnasium.spaces.Box(0, 1, (1,)), gymnasium.spaces.Discrete(2)

    def __init__(self, local_simulator_index=0):
        print("simulator", local_simulator_index, "on", socket.gethostname())

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.steps = 0
        return numpy.ones(1, "float32"), {}

    def step(self, action):
        time.sleep(0.01)
        self.steps += 1
        return numpy.ones(1, "float32"), float(action), self.steps == 8, False, {}
"""
"""Two levers, of which one pays: 8 at best, and 4 by chance."""


def require(*programs):
    """Skip the test without root or one of the programs; with GALA_REQUIRE_HOSTS=1, as in CI, fail it."""
    if os.geteuid() != 0 or not all(map(shutil.which, programs)):
        (pytest.fail if os.environ.get("GALA_REQUIRE_HOSTS") == "1" else pytest.skip)(
            f"needs root and {', '.join(programs)}: make install-slurm"
        )


class HostedRun:
    """The run `ring` of galarun.yaml in a folder. It trains until `finish`."""

    def __init__(self, folder, **spec):
        self.folder, self.directory = folder, RunDirectory(folder / "runs/ring")
        spec = {
            "algorithm": "GALA-PPO",
            "environment": {"id": "world:World", "simulators": 2},
            "totalSteps": ENDLESS,
            "hyperparameters": {"rolloutLength": 16, "learningRate": 0.003, "epochs": 2, "minibatches": 1},
            "evaluation": {"everySteps": 0, "episodes": 10},
            "worker": {"gpus": 0},
            **spec,
        }
        document = {"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": "ring"}, "spec": spec}
        (folder / "galarun.yaml").write_text(json.dumps(document))
        (folder / "world.py").write_text(WORLD)

    def wait_for(self, *states, steps=1):
        """Return the first snapshot with these states of the learners, and at least these steps."""
        found = []

        def has_arrived():
            found[:] = [snapshot := read_live_snapshot(self.directory)]
            return (
                snapshot and tuple(row.state for row in snapshot.learners) == states and snapshot.global_steps >= steps
            )

        eventually(has_arrived, PATIENCE_SECONDS, pause=0.2)
        return found[0]

    def finish(self):
        """Let the run end after some more steps."""
        steps = read_live_snapshot(self.directory).global_steps + 1500
        for file in (self.directory.spec_file, self.folder / "galarun.yaml"):
            file.with_suffix(".new").write_text(file.read_text().replace(str(ENDLESS), str(steps)))
            file.with_suffix(".new").replace(file)

    def read_starts(self, rank):
        """Return how each process of a rank got its state, and the run's steps in that."""
        records = map(json.loads, (self.directory.learner(rank) / "metrics.jsonl").read_text().splitlines())
        return [
            (it["event"], it["globalSteps"]) for it in records if it.get("event") in ("seeded", "resumed", "joined")
        ]

    def read_log(self, rank):
        """Return the leader's copy of a learner's log, which is empty until its host has sent the first part."""
        log = self.directory.learner(rank) / "log.txt"
        return log.read_text() if log.exists() else ""

    def read_card(self):
        return json.loads(self.directory.card_file.read_text())


class Slurm:
    """A controller on the hub, which is also the login node, and a daemon on each host. `home` is shared.

    A job of the partition `high` pre-empts others, with a grace time.
    """

    def __init__(self, hosts):
        self.hosts, self.home, state = hosts, hosts.folder / "home", hosts.folder / "slurm"
        self.home.mkdir()
        state.mkdir()
        self._variable = f"SLURM_CONF={state}/slurm.conf"
        settings = f"""
            ClusterName=test SlurmctldHost=hub({hosts.ips["hub"]}) SlurmUser=root MailProg=/bin/true MpiDefault=none
            AuthInfo=socket=/mnt/munge,cred_expire=10 ProctrackType=proctrack/linuxproc TaskPlugin=task/none
            SelectType=select/cons_tres SelectTypeParameters=CR_CPU SlurmdParameters=config_overrides
            SchedulerParameters=sched_interval=1,batch_sched_delay=0 SlurmdTimeout=30 ReturnToService=2
            StateSaveLocation=/mnt SlurmdSpoolDir=/mnt/%n SlurmctldPidFile=/mnt/hub.pid SlurmdPidFile=/mnt/%n.pid
            SlurmctldLogFile=/mnt/hub.log SlurmdLogFile=/mnt/%n.log
            PreemptType=preempt/partition_prio PreemptMode=REQUEUE
        """.split()
        settings += [f"NodeName={name} NodeAddr={hosts.ips[name]} CPUs=4" for name in hosts.names]
        settings += ["PartitionName=all Nodes=ALL Default=YES PriorityTier=1 GraceTime=120"]
        settings += ["PartitionName=high Nodes=ALL PriorityTier=2 PreemptMode=OFF\n"]
        (state / "slurm.conf").write_text("\n".join(settings))
        (state / "key").write_bytes(os.urandom(64))
        for name in hosts.ips:
            hosts.run(name, "mount --bind slurm /mnt")  # the path of a socket must be short
        files = " ".join(f"--{kind}-file=/mnt/{kind}" for kind in ("key", "log", "pid", "seed"))
        hosts.run("hub", f"munged --force --socket=/mnt/munge {files} 2>/dev/null; {self._variable} slurmctld")
        for name in hosts.names:
            self.boot(name)

    def boot(self, name):
        """Start a node, or bring a dead one back."""
        self.hosts.set_link(name, is_up=True)
        self.hosts.run(name, f"rm -rf /mnt/{name} /mnt/{name}.pid; mkdir /mnt/{name}; {self._variable} slurmd")

    def read_job(self, job):
        """Return the fields of `scontrol show job`."""
        return dict(re.findall(r"(\S+?)=(\S*)", self.run(f"scontrol show job {job}")))

    def run(self, script):
        """Run a script on the login node, and return its output."""
        command = self.hosts.on(
            "hub",
            self._variable,
            f"TMPDIR={self.hosts.disk}",
            f"HOME={self.home}",
            "bash",
            "-ec",
            script,
            cwd=self.home,
        )
        done = subprocess.run(command, capture_output=True, text=True, stdin=subprocess.DEVNULL, check=False)
        assert done.returncode == 0, f"{script}\n{done.stdout}{done.stderr}"
        return done.stdout

    def wait_for_end(self, job):
        """Return a job's final state."""
        eventually(lambda: not self.run(f"squeue --noheader --job={job}"), PATIENCE_SECONDS, pause=1.0)
        return self.run(f"squeue --noheader --states=all --job={job} --format=%T").strip()

    def read_output(self, job):
        return (self.home / f"slurm-{job}.out").read_text()
