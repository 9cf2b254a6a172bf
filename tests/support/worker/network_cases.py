"""Small games and networks of the kinds that users bring, and a learner that trains on them in the test's process."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import gymnasium
import numpy as np
import torch
from gymnasium import spaces
from torch import nn

from gala import names
from gala.formats import conventions
from gala.plan import Address, plan
from gala.spec import parse
from gala_worker.learner.worker import Worker
from gala_worker.system.config import WorkerConfig
from ports import free_ports

BIT = spaces.Box(0.0, 1.0, (1,), np.float32)


class Bit(gymnasium.Env):
    """Repeat the shown bit ten times; 10 at best."""

    observation_space: Any = BIT
    action_space = spaces.Discrete(2)

    def draw(self):
        self.answer = int(self.np_random.integers(2))
        return np.array([self.answer], np.float32)

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.time = 0
        return self.draw(), {}

    def step(self, action):
        self.time += 1
        reward = float(action == self.answer)
        return self.draw(), reward, self.time == 10, False, {}


class Steer(Bit):
    """Gymnasium sorts the keys, so the policy's vector has them in another order than they are written."""

    observation_space = spaces.Dict({"position": BIT, "goal": BIT})

    def draw(self):
        goal = super().draw()
        return {"position": 1 - goal, "goal": goal}


class Hidden(Bit):
    """The sensor `policy` is right 7 times in 10, and `critic` always."""

    observation_space = spaces.Dict({"policy": BIT, "critic": BIT})

    def draw(self):
        bit = super().draw()
        return {"policy": bit.copy() if self.np_random.random() < 0.7 else 1 - bit, "critic": bit}


class Items(Bit):
    """One to four items, padded to four. Say whether the first kind is odd. An episode ends with no items."""

    observation_space = spaces.Dict({"kinds": spaces.Box(0, 9, (4,), np.int64), "present": spaces.MultiBinary(4)})

    def draw(self):
        present = (np.arange(4) <= self.np_random.integers(4)).astype(np.int8) * (self.time < 10)
        kinds = self.np_random.integers(10, size=4) * present
        self.answer = kinds[0] % 2
        return {"kinds": kinds, "present": present}


class Reach(gymnasium.Env):
    """Move to the goal and stay; each of ten steps costs 1 unless it ends within 0.2 of the goal."""

    observation_space = spaces.Dict(place=spaces.Box(-1, 1, (1,)), goal=spaces.Box(-1, 1, (1,)))
    action_space = spaces.Box(-2, 2, (1,))

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.time, self.goal = 0, self.np_random.uniform(-1, 1, 1).astype(np.float32)
        self.place = np.zeros(1, np.float32)
        return {"place": self.place, "goal": self.goal.copy()}, {}

    def step(self, action):
        self.time += 1
        self.place = np.clip(self.place + action / 2, -1, 1).astype(np.float32)
        reward = -float(abs(self.place - self.goal)[0] > 0.2)
        return {"place": self.place, "goal": self.goal.copy()}, reward, False, self.time == 10, {}


class Swing(gymnasium.Env):
    """Pays 1 for pushing with more than half the force in all 16 steps of an episode. The observation is random."""

    observation_space = spaces.Box(-1, 1, (1,))
    action_space = spaces.Box(-1, 1, (1,))

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.pushes, self.shown = [], self.np_random.uniform(-1, 1, 1).astype(np.float32)
        return self.shown, {}

    def step(self, action):
        self.pushes.append(action[0])
        has_ended = len(self.pushes) == 16
        return self.shown, float(has_ended and min(self.pushes) > 0.5), has_ended, False, {}


class ByKey(nn.Module):
    """Divides by the number of items, which gives NaN for an episode's last observation."""

    def __init__(self, space):
        super().__init__()
        self.table = nn.Embedding(int(space["kinds"].high.max()) + 1, 16)

    def forward(self, inputs):
        present = inputs["present"][..., None]
        return (self.table(inputs["kinds"]) * present / present.sum(1, keepdim=True)).flatten(1)


class ByPosition(nn.Module):
    def __init__(self, space):
        super().__init__()
        self.table = nn.Embedding(10, 16)

    def forward(self, inputs):
        return (self.table(inputs[:, :4].long()) * inputs[:, 4:, None]).flatten(1)


def frozen(space):
    """A backbone with BatchNorm, on which the user has not called `eval()`."""
    backbone = nn.Sequential(nn.Linear(space.shape[0], 32), nn.BatchNorm1d(32), nn.ReLU()).requires_grad_(False)
    return nn.Sequential(backbone, nn.Linear(32, 32), nn.ReLU())


class Indexed(nn.Module):
    def __init__(self, space, persistent=False):
        super().__init__()
        self.layer = nn.Linear(space.shape[0], 32)
        self.register_buffer("order", torch.randperm(32), persistent=persistent)

    def forward(self, inputs):
        return self.layer(inputs)[:, self.order].relu()


class Gated(nn.Module):
    """Reads all entries of a raw Dict through a frozen layer that is blind until pretrained weights replace it."""

    def __init__(self, space):
        super().__init__()
        self.eye = nn.Sequential(nn.Linear(len(space), 1, bias=False), nn.BatchNorm1d(1)).requires_grad_(False)
        nn.init.zeros_(self.eye[0].weight)

    def forward(self, inputs):
        return self.eye(torch.cat(list(inputs.values()), 1))


def train(folder: Path, game: str, steps: int = 3000, **spec: Any) -> Path:
    """Run one real GALA-PPO learner in this process, and return the run's folder, which has no `final` yet."""
    fields = {
        "algorithm": "GALA-PPO",
        "environment": {"id": f"{__name__}:{game}", "simulators": 8},
        "learners": 1,
        "totalSteps": steps,
        "evaluation": {"everySteps": None, "episodes": 10},
        "worker": {"gpus": 0},
        "hyperparameters": {
            "rolloutLength": 16,
            "learningRate": 3e-3,
            "clipRange": 0.2,
            "discount": 0.5,
            "entropyCoefficient": 0,
        },
    }
    document = {"apiVersion": names.API_VERSION, "kind": names.KIND, "metadata": {"name": "t"}, "spec": fields | spec}
    gossip, http = (f"127.0.0.1:{port}" for port in free_ports(2))
    made = plan(parse(document), uid="uid", address=lambda rank: Address(gossip=gossip, http=http))
    folder.mkdir(exist_ok=True)
    conventions.mark_new_run(folder)
    (folder / names.PLAN_FILE).write_text(made.to_json())
    config = WorkerConfig(rank=0, plan_file=folder / names.PLAN_FILE, output_dir=folder, threads=1, incarnation=1)
    assert Worker(config).run()
    return folder


def model_of(folder: Path) -> Path:
    return folder / "learner-0" / names.FINAL_DIRECTORY / names.MODEL_FILE


def events(folder: Path, name: str) -> list[dict[str, Any]]:
    records = map(json.loads, (folder / "learner-0" / names.METRICS_FILE).read_text().splitlines())
    return [record for record in records if record.get("event") == name]


def last_mean_return(folder: Path) -> float:
    records = map(json.loads, (folder / "learner-0" / names.METRICS_FILE).read_text().splitlines())
    return [record["meanReturn"] for record in records if record["kind"] == "train"][-1]


def play(model: Any, env: gymnasium.Env, episodes: int = 10) -> float:
    """Return the mean greedy score of a loaded model."""
    total = 0.0
    for seed in range(episodes):
        observation, ended = env.reset(seed=seed)[0], False
        while not ended:
            observation, reward, terminated, truncated, _ = env.step(model.predict(observation)[0])
            total, ended = total + reward, terminated or truncated
    return total / episodes
