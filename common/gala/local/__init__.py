"""The local launcher: `gala run` on one machine, with the same plan and the same workers as in a cluster."""

from gala.local.launcher import start
from gala.local.session_state import Commands, LauncherIntervals
from gala.processes.supervisor import SupervisorTimeouts

__all__ = ["Commands", "LauncherIntervals", "SupervisorTimeouts", "start"]
