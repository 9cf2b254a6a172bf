"""The traffic light of a junction in SUMO, a simulator that runs as a server and is controlled over TraCI.

    pip install eclipse-sumo traci
    gala run examples/traffic.yaml

Rush hour comes from one direction and then from another, so no fixed-time plan suits a whole episode. Try
`pkill -9 -n sumo` while it trains: that simulator is restarted, and the others go on.
"""

from __future__ import annotations

import os
import socket
import subprocess
import tempfile
import time
from pathlib import Path
from typing import Any, Final

import gymnasium
import numpy as np
import numpy.typing as npt
import traci
from gymnasium import spaces
from traci import constants

NETWORK: Final = "--grid --grid.number 1 --grid.attach-length 150 --tls.set A0 --no-turnarounds"
"""The options of SUMO's `netgenerate`: two roads that cross at the junction A0."""
ARMS: Final = ("top0", "right0", "bottom0", "left0")
SPEED_LIMIT: Final = 13.89
STEP_SECONDS, YELLOW_SECONDS, EPISODE_SECONDS = 5, 3, 500
RUSH, QUIET = 0.24, 0.04
"""Cars per second on an arm."""
_READINGS: Final = (
    constants.LAST_STEP_VEHICLE_NUMBER,
    constants.LAST_STEP_VEHICLE_HALTING_NUMBER,
    constants.LAST_STEP_MEAN_SPEED,
)

Observation = npt.NDArray[np.float32]


class Junction(gymnasium.Env[Observation, np.int64]):
    """Every five seconds, action 0 gives green to north and south, and action 1 to east and west.

    The observation has each arm's cars, halted cars and mean speed, and the present green. An episode's return is minus
    the mean delay of its cars, in seconds.
    """

    observation_space = spaces.Box(0, np.inf, (3 * len(ARMS) + 1,), np.float32)
    action_space = spaces.Discrete(2)

    def __init__(
        self, ports: list[int] | None = None, index: int | None = None, local_simulator_index: int = 0, **aliases: int
    ) -> None:
        """Start a server of its own, or connect to one of the `ports`, which has one for each simulator of a pod.

        GALA gives `local_simulator_index`. An `index` of your own, also named `dense_simulator_index`, replaces it.
        """
        index = aliases.pop("dense_simulator_index", index)  # as a parameter, GALA would always fill it
        if aliases:
            raise TypeError(f"Junction got an unexpected keyword argument {next(iter(aliases))!r}")
        self._server: subprocess.Popen[bytes] | None = None
        if ports:
            self.sumo = connect(ports[local_simulator_index if index is None else index % len(ports)])
        else:
            self._server, self.sumo = start_server()
        self._options = ["--net-file", self.sumo.simulation.getOption("net-file"), "--no-step-log", "--no-warnings"]

    def reset(
        self, *, seed: int | None = None, options: dict[str, Any] | None = None
    ) -> tuple[Observation, dict[str, Any]]:
        super().reset(seed=seed)
        rng, sumo = self.np_random, self.sumo
        sumo.load([*self._options, "--time-to-teleport", "-1", "--seed", str(rng.integers(2**31))])
        for index, arm in enumerate(ARMS):
            sumo.route.add(arm, [f"{arm}A0", f"A0{ARMS[(index + 2) % 4]}"])
            sumo.edge.subscribe(f"{arm}A0", _READINGS)
        sumo.simulation.subscribe([constants.VAR_PENDING_VEHICLES])
        rates, first, turn = np.full((EPISODE_SECONDS, len(ARMS)), QUIET), rng.integers(4), rng.integers(150, 350)
        rates[:turn, first] = rates[turn:, (first + 1) % 4] = RUSH
        self._arrivals = rng.random(rates.shape) < rates
        self.seconds, self.green = 0, 0
        self._show("G")
        return np.zeros(3 * len(ARMS) + 1, np.float32), {}

    def step(self, action: np.int64) -> tuple[Observation, float, bool, bool, dict[str, Any]]:
        sumo, end = self.sumo, self.seconds + STEP_SECONDS
        for offset, index in zip(*self._arrivals[self.seconds : end].nonzero(), strict=True):
            second = self.seconds + offset
            sumo.vehicle.add(f"{ARMS[index]}-{second}", ARMS[index], depart=str(second), departSpeed="max")
        if action != self.green:
            self._show("y")
            self.run_until(self.seconds + YELLOW_SECONDS)
            self.green = int(action)
            self._show("G")
        self.run_until(end)
        readings = np.array([[sumo.edge.getSubscriptionResults(f"{arm}A0")[key] for key in _READINGS] for arm in ARMS])
        readings[:, 2] /= SPEED_LIMIT
        outside = len(sumo.simulation.getSubscriptionResults()[constants.VAR_PENDING_VEHICLES])
        delay = STEP_SECONDS * (readings[:, 0] @ (1 - readings[:, 2]) + outside)
        observation = np.append(readings, [self.green]).astype(np.float32)
        return observation, float(-delay / self._arrivals.sum()), False, end >= EPISODE_SECONDS, {}

    def run_until(self, seconds: int) -> None:
        """Simulate up to that time of the episode."""
        self.sumo.simulationStep(float(seconds))
        self.seconds = seconds

    def close(self) -> None:
        try:
            self.sumo.close(wait=False)
        finally:
            if self._server is not None:
                self._server.kill()
                self._server.wait()

    def _show(self, colour: str) -> None:
        """Show a colour to the road that has the green, and red to the other. Each arm has three signals."""
        self.sumo.trafficlight.setRedYellowGreenState(
            "A0", "".join(3 * (colour if i % 2 == self.green else "r") for i in range(4))
        )


def connect(port: int) -> Any:
    """Return a connection to the server on this port. GALA waits for one that is late."""
    return traci.connect(port, numRetries=0, host="127.0.0.1")


def start_server() -> tuple[subprocess.Popen[bytes], Any]:
    """Start SUMO on a free port, and return its process and the connection."""
    import sumo  # a pod that has its servers in a sidecar needs only traci

    programs, variables = Path(sumo.SUMO_HOME, "bin"), {**os.environ, "SUMO_HOME": sumo.SUMO_HOME}
    network = Path(tempfile.gettempdir(), f"gala-junction-{os.getuid()}.net.xml")
    if not network.exists():
        own = network.with_suffix(f".{os.getpid()}")
        command = [str(programs / "netgenerate"), *NETWORK.split(), "-o", str(own)]
        subprocess.run(command, env=variables, stdout=subprocess.DEVNULL, check=True)
        own.replace(network)
    with socket.socket() as reserved:  # until SUMO listens, so that no other simulator is given the same port
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind(("127.0.0.1", 0))
        port = reserved.getsockname()[1]
        command = [str(programs / "sumo"), "--net-file", str(network), "--no-step-log", "--remote-port", str(port)]
        server = subprocess.Popen(command, env=variables, stdout=subprocess.DEVNULL)
        while True:
            try:
                return server, connect(port)
            except traci.FatalTraCIError:
                if server.poll() is not None:
                    raise
                time.sleep(0.02)
