"""Stand-ins for Slurm's commands, for tests of what GALA asks of them. tests/hosts has a real Slurm."""

import os

from gala.support import slurm_commands


class FakeSlurm:
    """Puts the test's process into job 7."""

    def __init__(self, folder, monkeypatch):
        self.folder, self._patch = folder / "slurm", monkeypatch
        self.folder.mkdir()
        (self.folder / "calls").touch()
        monkeypatch.setenv("PATH", str(self.folder), prepend=os.pathsep)
        self.install("squeue", "echo RUNNING")
        answers = 'write) cat script;; --oneliner) echo "JobId=$4 $(cat job)";; *) echo "$@" >> calls;;'
        self.install("scontrol", f"cd {self.folder}; case $1 in {answers} esac")
        self.answer(0)
        self.set(JOB_ID=7)

    def install(self, command, script):
        (self.folder / command).write_text(f"#!/bin/sh\n{script}\n")
        (self.folder / command).chmod(0o755)

    def set(self, **variables):
        for name, value in variables.items():
            self._patch.setenv(f"SLURM_{name}", str(value))
        if "RESTART_COUNT" in variables:
            self.answer(variables["RESTART_COUNT"])

    def answer(self, restarts, state="RUNNING"):
        """Let a new process of the job get this restart count from `scontrol`, whatever the variable says."""
        fields = f"JobName=gala JobState={state} Reason=None Requeue=1 Restarts={restarts} BatchFlag=1"
        (self.folder / "job").write_text("" if restarts is None else fields)
        slurm_commands.read_restarts.cache_clear()

    @property
    def calls(self):
        """The arguments of each `scontrol` that changes a job."""
        return (self.folder / "calls").read_text().splitlines()
