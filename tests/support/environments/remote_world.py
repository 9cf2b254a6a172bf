"""A simulator server, which runs as a script, and its client. An episode has eight steps; the best score is 8.

With LEAK_KB the server loses that much memory per step. With ONCE it exits when a client leaves after that many steps,
as SUMO does, and cannot start again beside its lock file, like Xvfb.
"""

import os
import random
import signal
import socket
import socketserver
import sys
import time
from pathlib import Path

PORT = 2000
leaked = []


class Handler(socketserver.StreamRequestHandler):
    def handle(self):
        side = steps = 0
        for line in self.rfile:
            time.sleep(0.03)
            leaked.append(b"x" * 1024 * int(os.environ.get("LEAK_KB", "0")))
            reward, side, steps = int(line) == side, random.randrange(2), steps + 1
            self.wfile.write(f"{side} {reward:d}\n".encode())
        if steps > float(os.environ.get("ONCE", "inf")):
            os._exit(0)


if __name__ == "__main__":
    if "ONCE" in os.environ and Path("/tmp/lock").exists():
        sys.exit("already running")
    Path("/tmp/lock").touch()
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    socketserver.ThreadingTCPServer.allow_reuse_address = True
    socketserver.ThreadingTCPServer(("", PORT), Handler).serve_forever()

import gymnasium  # noqa: E402 -- only here, so that the server needs little memory
import numpy as np  # noqa: E402


class Client(gymnasium.Env):
    observation_space = gymnasium.spaces.Box(-1.0, 1.0, (1,), np.float32)
    action_space = gymnasium.spaces.Discrete(2)

    def __init__(self, host="localhost"):
        with socket.create_connection((host, PORT), timeout=30) as connection:
            self.stream = connection.makefile("rwb", buffering=0)

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.steps = -1
        return self.step(0)[0], {}

    def step(self, action):
        self.stream.write(b"%d\n" % action)
        if not (answer := self.stream.readline()):
            raise ConnectionResetError("the server has gone")
        side, reward = map(int, answer.split())
        self.steps += 1
        return np.array([2 * side - 1], np.float32), float(reward), self.steps >= 8, False, {}

    def close(self):
        self.stream.close()


def connect(dense_simulator_index):
    return Client(f"sim-{dense_simulator_index}.sim")
