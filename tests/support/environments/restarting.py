"""Simulators whose restarts could lose a step, a seed or a setting."""

import json
import os
import random
import socket
from pathlib import Path

import gymnasium
import numpy as np
from gymnasium import spaces


class Base(gymnasium.Env):
    observation_space = spaces.Box(0, np.inf, (1,), np.float32)
    action_space = spaces.Discrete(2)

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.age = 0
        return np.zeros(1, np.float32), {}

    def step(self, action):
        self.age += 1
        return np.float32([self.age]), float(action), self.age == 5, False, {}


class Ledger(Base):
    """Logs what it does to `folder`/INDEX, and fails where `plan` says. A step pays and shows its line number."""

    def __init__(self, folder, plan, simulator_index, simulator_seed):
        self.file, self.plan = Path(folder, str(simulator_index)), f"{plan} {simulator_index}"
        self.file.touch()
        self.log("create", simulator_seed)

    def log(self, *entry):
        with self.file.open("a") as file:
            print(json.dumps(entry), file=file)

    def begin(self, what, chance):
        line = self.file.read_text().count("\n")
        draws = random.Random(f"{self.plan} {line}")
        if line > 5 and draws.random() < chance:
            self.log("fault", what)
            if what == "call" or draws.random() < 0.5:
                os._exit(1)
            raise RuntimeError("fault")
        return line, draws

    def reset(self, *, seed=None, options=None):
        self.begin("reset", 0.2 if seed is None else 0.03)
        self.log("reset", seed)
        self.earned = 0
        return super().reset()

    def step(self, action):
        line, draws = self.begin("step", 0.06)
        end, self.earned = draws.choice(["terminated", "truncated", "", "", ""]), self.earned + line
        self.log("step", line, end, self.earned)
        return np.float32([line]), float(line), end == "terminated", end == "truncated", {}

    def poke(self):
        self.begin("call", 0.25)
        self.log("call")


class Road(Base):
    """The last of five steps earns 1 for waiting. Overtaking earns 2, or collides and breaks what `breaks` names."""

    def __init__(self, breaks, risk=0.3):
        self.breaks, self.risk, self.is_wrecked = breaks, risk, False

    def reset(self, *, seed=None, options=None):
        if self.is_wrecked:
            raise RuntimeError("the vehicle no longer exists")
        return super().reset(seed=seed)

    def step(self, action):
        observation, _, is_over, *_ = super().step(action)
        self.is_wrecked = bool(is_over and action and self.np_random.random() < self.risk)
        if self.is_wrecked and self.breaks == "step":
            os._exit(1)
        reward = -10.0 if self.is_wrecked else is_over * (1.0 + action)
        return observation, reward, is_over, False, {"is_success": not self.is_wrecked}


class Engine(Base):
    """Lasts 20 steps. Each action has its pay, and its risk of an exception `delay` steps later."""

    observation_space = spaces.Box(-1, 1, (1,), np.float32)

    def __init__(self, risks=(0, 0.03), pays=(1, 1.2), delay=0, continuous=False, by_side=False):
        """With `by_side`, the sign of the observation swaps the risks."""
        self.risks, self.pays, self.by_side, self.owed = risks, pays, by_side, [0] * delay
        self.side = self.owed_seconds = 0
        if continuous:
            self.action_space = spaces.Box(-1, 1, (1,))

    def reset(self, **options):
        self.side = 0
        return np.float32([-1]), super().reset(**options)[1]

    def step(self, action):
        choice, self.age = int(np.sum(action) > 0), self.age + 1
        self.owed.append(self.risks[choice ^ (self.side and self.by_side)])
        if self.np_random.random() < self.owed.pop(0):
            raise RuntimeError("the engine has blown up")
        self.side, self.owed_seconds = int(self.np_random.random() < 0.5), 0.04
        return np.float32([2 * self.side - 1]), float(self.pays[choice]), self.age == 20, False, {}


def wrecks(num_envs):
    return gymnasium.vector.SyncVectorEnv([lambda: Road("reset", 1.0)] * num_envs)


class Town(Base):
    """Lists its calls and resets. Action 1 kills it."""

    def __init__(self):
        self.history = []

    def reset(self, *, seed=None, options=None):
        self.history.append("reset")
        return super().reset(seed=seed)

    def step(self, action):
        return os._exit(1) if action else super().step(action)

    def tell(self, word):
        self.history.append(word)


class City(Base):
    """Its reset needs a weather, and its cars a reset. A new map clears the weather and the cars."""

    action_space = spaces.Box(-1, 1, (1,))  # so that its creation includes no reset

    def __init__(self):
        self.pid, self.chart, self.weather, self.cars, self.calls = os.getpid(), 0, None, [], []

    def reset(self, *, seed=None, options=None):
        assert self.weather is not None
        return super().reset(seed=seed)

    def load_map(self, number):
        self.calls.append(f"load_map({number})")
        self.map = number

    def set_weather(self, weather):
        self.weather = int(Path(weather).read_text()) if isinstance(weather, str) else weather
        self.calls.append(f"set_weather({self.weather})")

    def spawn(self, car):
        assert self.age == 0
        self.calls.append(f"spawn({car})")
        self.cars.append(car)

    def report(self):
        self.calls.append(f"weather {self.weather}")

    @property
    def map(self):
        return self.chart

    @map.setter
    def map(self, number):
        self.chart, self.weather, self.cars = number, 0, []

    def state(self):
        return self.map, self.weather, self.cars


class ClientError(Exception):
    """Has no cause, like SUMO's."""


class Late(Base):
    """Runs the code `connect` and goes on if that fails. It then runs `then`, in its constructor or in `reset`."""

    def __init__(self, port, connect="socket.create_connection(address).close()", then="", in_reset=False):
        self.then, address = then, ("127.0.0.1", port)
        try:
            exec(connect, globals() | {"address": address})
            self.then = ""
        except OSError:
            pass
        if not in_reset:
            exec(self.then)

    def reset(self, **options):
        exec(self.then)
        return super().reset(**options)


class Caller(Base):
    """Connects to a socket file, or to one of the `ports`."""

    def __init__(self, path=None, ports=(), local_simulator_index=0, then=""):
        self.socket = socket.socket(socket.AF_UNIX if path else socket.AF_INET)
        try:
            if path:
                self.socket.connect(path)
            elif self.socket.connect_ex(("127.0.0.1", ports[local_simulator_index])):
                raise ClientError("no server")
            if then == "bug":
                Path("missing.csv").read_text()
        except BaseException:
            self.close()
            raise

    def ask(self, question):
        if question is None or not self.socket.recv(1):
            raise ClientError("no answer")
        return question

    def close(self):
        self.socket.close()


class Rebooting(Base):
    """Pays its constructor's seed. The server of task 1 fails in its first step, and then in 12 attempts to start."""

    def __init__(self, dense_simulator_index, simulator_seed, file):
        self.file, self.pay, self.task = Path(file), simulator_seed, dense_simulator_index
        self.fail_while(range(1, 13))

    def fail_while(self, counts):
        with self.file.open("a") as file:
            if self.task == 1 and file.tell() in counts:
                file.write("x")
                raise RuntimeError("time-out while waiting for the simulator")

    def step(self, action):
        self.fail_while([0])
        return super().step(action)[0], float(self.pay), True, False, {}


class Levels(Base):
    """Logs the seed of its constructor at its first step, and fails at its 50th."""

    def __init__(self, file, simulator_seed, simulator_index):
        self.file, self.first_seed, self.steps, self.trains = Path(file), simulator_seed, 0, simulator_index == 10

    def step(self, action):
        self.steps += self.trains
        if self.steps == 1:
            with self.file.open("a") as file:
                print(self.first_seed, file=file)
        if self.steps == 50:
            raise RuntimeError("the engine has died")
        return super().step(action)
