"""Stand-ins for Slurm's commands, for tests of what GALA asks of them. tests/hosts has a real Slurm."""

import os

OLD_BATCH_FILE = """#!/bin/bash
srun --no-kill --kill-on-bad-exit=0 --wait=0 --cpus-per-task="${SLURM_CPUS_PER_TASK:-1}" gala run galarun.yaml "$@"
code=$?
if [ $code = 138 ]; then # 128 + SIGUSR1
	scontrol requeue "$SLURM_JOB_ID"
fi
exit $code
"""
"""The commands of the batch file that 0.6.0 wrote."""


class FakeSlurm:
    """Puts the test's process into job 7."""

    def __init__(self, folder, monkeypatch):
        self.folder, self._patch = folder / "slurm", monkeypatch
        self.folder.mkdir()
        (self.folder / "calls").touch()
        monkeypatch.setenv("PATH", str(self.folder), prepend=os.pathsep)
        self.install("squeue", "echo RUNNING")
        self.install("scontrol", f'cd {self.folder}; if [ $1 = write ]; then cat script; else echo "$@" >> calls; fi')
        self.set(JOB_ID=7)

    def install(self, command, script):
        (self.folder / command).write_text(f"#!/bin/sh\n{script}\n")
        (self.folder / command).chmod(0o755)

    def set(self, **variables):
        for name, value in variables.items():
            self._patch.setenv(f"SLURM_{name}", str(value))

    @property
    def calls(self):
        """The arguments of each `scontrol` that changes a job."""
        return (self.folder / "calls").read_text().splitlines()
