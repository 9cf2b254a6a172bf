"""Runs of GALA-SAC in virtual time, and environments that keep a log of their steps."""

import itertools
import sys
from pathlib import Path
from typing import ClassVar, NamedTuple
from unittest import mock

import gymnasium
import numpy as np
import torch
from gymnasium import spaces
from gymnasium.vector import AutoresetMode, SyncVectorEnv

with mock.patch.object(sys, "path", [str(Path(__file__).parents[3] / "benchmarks/shared"), *sys.path]):
    from virtual_run import VirtualRun


def make_run(task, steps, *, learners=1, simulators=4, independent=False, hyper=(), kwargs=(), spec=(), **options):
    """Return a run of tiny networks on a task of this module. The `options` are those of `VirtualRun`."""
    fields = {
        "algorithm": "GALA-SAC",
        "learners": learners,
        "totalSteps": steps,
        "seed": 1,
        "policy": {"hiddenSizes": [8], "critic": {"hiddenSizes": [8]}},
        "hyperparameters": {"gradientStepsPerStep": 1, "minibatchSteps": 8, **dict(hyper)},
        **dict(spec),
    }
    fields["environment"] = {
        "id": f"{__name__}:{task}",
        "simulators": simulators,
        "independent": independent,
        "kwargs": dict(kwargs),
        **fields.get("environment", {}),
    }
    return VirtualRun(fields, **options)


def list_learners(run):
    return [learner.algorithm for learner in run.learners]


def take_minibatch(learner):
    return learner.rule.take_minibatch(learner.experience)


def replace_gradients(run, on_step=lambda rank, batch: None):
    """Call `on_step` in place of each gradient's computation. All else is real, the optimiser's step too."""
    for rank, learner in enumerate(list_learners(run)):
        learner.rule.sac.gradient.differentiate = lambda batch, terms, rank=rank: on_step(rank, batch)


@torch.no_grad()
def act_greedily(run, observations):
    """Return the actions in [-1, 1] of the learners' mean, which would be the final model."""
    agent = run.learners[0].agent
    own, policy = agent.flat.vector.clone(), agent._acting.policy
    agent.flat.vector.copy_(run.average())
    actions = policy.actions.mode(policy(torch.from_numpy(np.float32(observations))).parameters)
    agent.flat.vector.copy_(own)
    return actions.numpy()


class Logged(NamedTuple):
    """One step. Observations are given by their serial numbers."""

    action: float
    reward: float
    after: int
    terminated: bool
    truncated: bool


class Tape(gymnasium.Env):
    """Every observation is [n, -n] for a new serial number n. Episodes are short, and end in both ways.

    Args:
        seconds: the mean times of a step, which the run's simulators take in turn.
        spread: the sigma of those times' log-normal distribution.
        bad_rewards: the rewards of the steps from some observations, by their numbers as strings.
    """

    observation_space = spaces.Box(-np.inf, np.inf, (2,))
    action_space = spaces.Box(2.0, 6.0, (1,))
    log: ClassVar[dict[int, Logged]] = {}
    """The steps of all instances, by the number of the observation before."""
    crashes: ClassVar[list[str]] = []
    numbers = itertools.count(1)

    def __init__(self, dense_simulator_index=0, seconds=(1.0,), spread=0.0, crash_rate=0.0, bad_rewards=()):
        self.seconds, self.spread = seconds[dense_simulator_index % len(seconds)], spread
        self.crash_rate, self.bad_rewards, self.owed_seconds = crash_rate, dict(bad_rewards), 0.0

    @staticmethod
    def clear():
        Tape.log, Tape.crashes, Tape.numbers = {}, [], itertools.count(1)

    def observe(self):
        self.number = next(Tape.numbers)
        return np.float32([self.number, -self.number])

    def crash_sometimes(self, where):
        if self.np_random.random() < self.crash_rate:
            Tape.crashes.append(where)
            raise RuntimeError("the simulator has crashed")

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        if seed is None:
            self.crash_sometimes("reset")
        return self.observe(), {}

    def step(self, action):
        self.owed_seconds += self.seconds * self.np_random.lognormal(-(self.spread**2) / 2, self.spread)
        self.crash_sometimes("step")
        before, observation, chance = self.number, self.observe(), self.np_random.random()
        reward = float(self.bad_rewards.get(str(before), 10 + before % 7))
        terminated, truncated = chance < 0.15, 0.1 < chance < 0.3  # a termination at the time limit is one
        Tape.log[before] = Logged(float(action[0]), reward, self.number, terminated, truncated and not terminated)
        return observation, reward, terminated, truncated, {}


class BoundedTape(Tape):
    def __init__(self, bound=1e6, highest_action=6.0):
        super().__init__()
        self.observation_space = spaces.Box(-bound, bound, (2,))
        self.action_space = spaces.Box(2.0, highest_action, (1,))


class DictTape(Tape):
    observation_space = spaces.Dict(a=spaces.Box(0, np.inf, (1,)), b=spaces.Box(-np.inf, 0, (1,)))

    def observe(self):
        return dict(zip("ab", super().observe()[:, None], strict=True))


def make_tapes(num_envs, mode):
    return SyncVectorEnv([Tape] * num_envs, autoreset_mode=AutoresetMode[mode])


def make_game():
    """Return a game in which each agent plays a `Tape` and then waits for the others. The last never comes."""
    from pettingzoo import ParallelEnv

    class Game(ParallelEnv):
        metadata: ClassVar = {"name": "tapes"}
        possible_agents: ClassVar = ["a", "b", "absent"]

        def __init__(self):
            self.tapes = {"a": Tape(), "b": Tape()}

        def observation_space(self, agent):
            return Tape.observation_space

        def action_space(self, agent):
            return Tape.action_space

        def reset(self, seed=None, options=None):
            self.agents, seeds = list(self.tapes), {"a": seed, "b": None if seed is None else seed + 1000}
            shown = {name: tape.reset(seed=seeds[name])[0] for name, tape in self.tapes.items()}
            return shown, {name: {} for name in shown}

        def step(self, actions):
            results = {name: self.tapes[name].step(action) for name, action in actions.items()}
            self.agents = [name for name, result in results.items() if not any(result[2:4])]
            return tuple({name: result[part] for name, result in results.items()} for part in range(5))

    return Game()


class Aim(gymnasium.Env):
    """Each action should be `find_best` of the observation, which is drawn for each episode. The first is 0.

    Args:
        units: those of the observations, the actions and the rewards.
        bad_rewards: the rewards of some steps of each simulator, by their numbers as strings.
    """

    observation_space = spaces.Box(-np.inf, np.inf, (1,))

    def __init__(self, units=(1, 1, 1), bad_rewards=()):
        self.units, self.bad_rewards, self.steps = units, dict(bad_rewards), 0
        self.action_space = spaces.Box(-float(units[1]), float(units[1]), (1,))

    @staticmethod
    def find_best(observations):
        return 0.7 * observations

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.shown = self.np_random.uniform(-1, 1) if seed is None else 0.0
        return np.float32([self.units[0] * self.shown]), {}

    def step(self, action):
        self.steps += 1
        reward = -((float(action[0]) / self.units[1] - self.find_best(self.shown)) ** 2)
        reward = float(self.bad_rewards.get(str(self.steps), self.units[2] * reward))
        return np.float32([self.units[0] * self.shown]), reward, True, False, {}


class NoisyAim(gymnasium.Env):
    """As `Aim`, but with noisy rewards, and with two numbers that last for a whole episode. So few steps mislead."""

    observation_space = action_space = spaces.Box(-1, 1, (2,))

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.shown, self.age = np.float32(self.np_random.uniform(-1, 1, 2)), 0
        return self.shown.copy(), {}

    def step(self, action):
        self.age += 1
        reward = self.np_random.normal(-np.square(action - Aim.find_best(self.shown)).mean(), 0.08)
        return self.shown.copy(), reward, self.age == 8, False, {}
