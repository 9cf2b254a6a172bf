"""Simulators that crash, hang, start late, leave processes behind, or are the clients of a server."""

import contextlib
import json
import os
import random
import signal
import socket
import socketserver
import subprocess
import threading
import time
from pathlib import Path

import gymnasium
import numpy as np
import torch
from gymnasium import spaces

CUES, LENGTH = 4, 5


class Cue(gymnasium.Env):
    """Pays 1 for repeating a cue, `LENGTH` times. The observation ends with `level` and the episode's age.

    While the file `folder`/FAULT-INDEX exists, a step has that fault. It removes the file unless it reads "always".
    The files "late-INDEX", "broken-INDEX" and "stuck-INDEX" affect the constructor instead.
    """

    observation_space = spaces.Box(0, np.inf, (CUES + 2,), np.float32)
    action_space = spaces.Discrete(CUES)
    level = 0

    def __init__(self, simulator_index=0, folder=None, crash_every=0):
        self.index, self.folder, self.crash_every = simulator_index, folder and Path(folder), crash_every
        self.steps = 0
        if self.take("late"):
            raise ConnectionRefusedError(111, "Connection refused")
        if self.take("broken"):
            raise RuntimeError("no licence")
        if self.take("stuck"):
            time.sleep(600)  # hangs until it is killed

    def take(self, fault):
        if self.folder is None or not (file := self.folder / f"{fault}-{self.index}").exists():
            return False
        with contextlib.suppress(FileNotFoundError):
            if file.read_text() != "always":
                file.unlink()
        return True

    def set_level(self, level):
        self.level = level

    def count_threads(self):
        return torch.get_num_threads(), os.environ["OMP_NUM_THREADS"]

    def read_thread_variables(self):
        return [os.environ.get(f"{name}_NUM_THREADS") for name in ("OMP", "OPENBLAS")]

    def start_daemon(self):
        """Return the pid of an orphan in its own session, which ignores SIGTERM and has no variables."""
        script = "trap '' TERM; sleep 0.01 & setsid env -i sleep 600 >/dev/null & echo $!"
        return int(subprocess.run(["sh", "-c", script], stdout=subprocess.PIPE, check=True).stdout)

    def observe(self):
        self.cue = int(self.np_random.integers(CUES))
        return np.array([*np.eye(CUES)[self.cue], self.level, self.age], np.float32)

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.age = 0
        return self.observe(), {}

    def step(self, action):
        self.steps += 1
        if self.take("signal") or self.steps == self.crash_every:
            os.kill(os.getpid(), signal.SIGSEGV)
        if self.take("exit"):
            os._exit(9)
        if self.take("timeout"):
            time.sleep(600)  # hangs until it is killed
        for fault, error in (("exception", RuntimeError), ("bug", KeyError), ("outage", ConnectionResetError)):
            if self.take(fault):
                raise error("wheel")
        reward, self.age = float(action == self.cue), self.age + 1
        return self.observe(), reward, self.age == LENGTH, False, {"is_success": bool(reward)}


class Tracks(Cue):
    """Its rewards are multiplied by 1 + its dense index. No step ends until `together` tracks have been created."""

    def __init__(self, dense_simulator_index, folder, together=0):
        super().__init__(dense_simulator_index, folder)
        self.track, self.tracks, self.together = dense_simulator_index, Path(folder), together
        (self.tracks / f"track-{dense_simulator_index}").touch()

    def step(self, action):
        while len(list(self.tracks.glob("track-*"))) < self.together:
            time.sleep(0.01)
        observation, reward, *rest = super().step(action)
        return observation, reward * (1 + self.track), *rest


class Crowd(Tracks):
    """Plays one task, but otherwise as `Tracks`."""

    def __init__(self, simulator_index, folder, together=0):
        super().__init__(simulator_index, folder, together)
        self.track = 0


class SoleClient(Cue):
    """Pays nothing unless it is the latest client of its server, which is a file."""

    def __init__(self, server=None):
        super().__init__()
        self.server = Path(server)
        self.server.write_text(str(os.getpid()))

    def step(self, action):
        observation, _, *rest = super().step(action)
        return observation, float(self.server.read_text() == str(os.getpid())), *rest


def indexed_client(dense_simulator_index, server=None):
    return SoleClient(server)


class Playlist(Cue):
    """Ignores its seed: the n-th episode of an instance has the level n, and pays n at every step."""

    def reset(self, *, seed=None, options=None):
        self.level += 1
        return super().reset(seed=0)

    def step(self, action):
        observation, _, *rest = super().step(action)
        return observation, float(self.level), *rest


class NoisyPlaylist(Playlist):
    """Its observations have noise that no seed fixes."""

    def observe(self):
        return super().observe() + np.float32(np.random.default_rng().random())


class Weekdays(Cue):
    """Counts its resets, and shows nothing of it. Every third episode pays ten times as much."""

    day = 0

    def reset(self, *, seed=None, options=None):
        self.day += 1
        return super().reset(seed=seed)

    def step(self, action):
        observation, reward, *rest = super().step(action)
        return observation, reward * (10 if self.day % 3 == 0 else 1), *rest


class Tape(Cue):
    """Each episode goes on from where the last one's steps have ended, and pays the position."""

    def step(self, action):
        self.level += 1
        observation, _, *rest = super().step(action)
        return observation, float(self.level), *rest


class Camera(gymnasium.Env):
    """Every step meets the time limit, so its answer holds a large last observation."""

    observation_space = spaces.Box(0, 255, (3, 400, 400), np.uint8)
    action_space = spaces.Discrete(2)
    opponent = ()

    def reset(self, *, seed=None, options=None):
        return np.zeros((3, 400, 400), np.uint8), {}

    def step(self, action):
        return self.reset()[0], float(len(self.opponent)), False, True, {}


class Client(gymnasium.Env):
    """The client of a `serve_world`."""

    observation_space, action_space = spaces.Box(0, 1, (CUES,), np.float32), Cue.action_space

    def __init__(self, dense_simulator_index, ports):
        self.socket = socket.create_connection(("127.0.0.1", ports[dense_simulator_index]))
        self.lines = self.socket.makefile("rb")

    def ask(self, action):
        self.socket.sendall(f"{action}\n".encode())
        if not (line := self.lines.readline()):
            raise ConnectionError("the server has closed the connection")
        cue, reward, is_over = json.loads(line)
        return np.eye(CUES, dtype=np.float32)[cue], reward, is_over, False, {}

    def reset(self, *, seed=None, options=None):
        return self.ask(-1)[0], {}

    def step(self, action):
        return self.ask(action)

    def close(self):
        self.lines.close()
        self.socket.close()


class World(socketserver.ThreadingTCPServer):
    """A server with one world of `Cue`'s task, for all its clients. It refuses connections until `open`."""

    daemon_threads = True

    def __init__(self, drops_every=0):
        super().__init__(("127.0.0.1", 0), _Visit, bind_and_activate=False)
        self.server_bind()
        self.port, self.drops_every = self.server_address[1], drops_every
        self.cue = self.age = self.steps = self.clients = self.most_clients = 0
        self.lock, self.random, self.is_open = threading.Lock(), random.Random(0), False

    def open(self):
        self.server_activate()
        self.is_open = True
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def __exit__(self, *details):
        if self.is_open:
            self.shutdown()
        self.server_close()


class _Visit(socketserver.StreamRequestHandler):
    def handle(self):
        world = self.server
        world.clients += 1
        with contextlib.suppress(ConnectionError):
            for line in self.rfile:
                with world.lock:
                    time.sleep(0.002)  # so that the steps of two clients interleave
                    action, world.steps = int(line), world.steps + 1
                    world.most_clients = max(world.most_clients, world.clients)
                    if world.drops_every and world.steps % world.drops_every == 0:
                        break
                    reward, world.age = float(action == world.cue), 0 if action < 0 else world.age + 1
                    world.cue = world.random.randrange(CUES)
                    answer = json.dumps([world.cue, reward, world.age >= LENGTH])
                self.wfile.write(f"{answer}\n".encode())
        world.clients -= 1
