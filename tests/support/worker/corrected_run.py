"""An ended run of a correction with random weights, and plants whose sensors can die."""

import json
from contextlib import closing

import numpy as np
import torch
from gymnasium import spaces
from gymnasium.wrappers import FrameStackObservation

from controlled_plants import Oven
from ended_run import Run
from gala.plan import plan
from gala.spec import parse
from gala_worker import evaluate
from gala_worker.checkpointing.state import Counters
from gala_worker.environments import make_simulators
from gala_worker.observability.correction_record import begin_record
from gala_worker.observability.metrics import MetricsWriter


class Rig(Oven):
    """Has a lidar and a depth camera too."""

    observation_space = spaces.Dict(lidar=spaces.Box(0, np.inf, (3,), np.float64), depth=spaces.Box(0, 1, (24, 20, 2)))

    def observe(self):
        super().observe()
        return {"lidar": np.ones(3), "depth": np.full((24, 20, 2), 0.5, np.float32)}


def make_stacked():
    return FrameStackObservation(Oven(), 3)


class FlakyOven(Oven):
    """Has three sensors, of which those in `dead` give NaN."""

    observation_space = spaces.Box(-1, 1, (3,))

    def __init__(self, dead=()):
        super().__init__()
        self.dead = list(dead)

    def observe(self):
        readings = np.float32([*super().observe(), *self.np_random.random(2)])
        readings[self.dead] = np.nan
        return readings


class MeteredOven(Oven):
    """Reports its power, and fails below the `least` one."""

    def __init__(self, least=0):
        super().__init__()
        self.least = least

    def step(self, action):
        if action[0] < self.least:
            raise RuntimeError("the flame is out")
        return *super().step(action)[:4], {"power": float(action[0])}


class TrippingOven(Oven):
    """Pays a large penalty if the power is below the `least` one at a rare peak of the demand."""

    def __init__(self, least=0):
        super().__init__()
        self.least = least

    def step(self, action):
        trips = self.demand > 0.9 and action[0] < self.least
        observation, reward, *rest = super().step(action)
        return observation, reward - 100 * trips, *rest


def make_run(folder, controller, plant="Oven", noise=0.2, kwargs=(), reach=0.25, **fields):
    """Return an ended run with random weights. Without `noise`, all are 0, and so is the correction."""
    controller, plant = (each if ":" in each else f"controlled_plants:{each}" for each in (controller, plant))
    declared = {"id": controller, "kwargs": dict(kwargs), "correction": True, "reach": reach}
    spec = {"algorithm": "GALA-SAC", "learners": 1, "policy": {"normalizeObservations": False}, **fields}
    spec["environment"] = {"id": plant, "controller": declared, **fields.get("environment", {})}
    document = {"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": "test"}, "spec": spec}
    run = Run(folder, plan(parse(document), uid="uid-1"))
    run.start = noise * torch.randn(len(run.start), generator=torch.Generator().manual_seed(0))
    run.file = run.export(0)
    run.save_checkpoint(0, 0.0, 1000)
    return run


def record_training(run, *observations, rank=0, steps=0, is_recorded=True):
    """Write the events of a learner that has started and seen these observations of the environment."""
    spec = run.plan.spec
    metrics = MetricsWriter(run.learner(rank), run="test", rank=rank, incarnation=0, wall_seconds=float)
    with closing(metrics), closing(make_simulators(spec.environment, 1, raw=spec.policy.needs_raw_rows)) as simulators:
        metrics.event("seeded", uid=run.plan.run_uid)
        if is_recorded:
            watch = begin_record(run.plan, run.flat.schema.description, metrics, Counters(progress={0: steps}))
        if is_recorded and not observations:  # any reading is known then
            metrics.event(
                "correction", uid=run.plan.run_uid, globalSteps=0, ranges={"controller_action": [[-1e6], [1e6]]}
            )
        metrics.event("started")
        for each in observations:
            whole = {"controller_action": [1000], **(each if isinstance(each, dict) else {"observation": each})}
            watch(simulators.observation_space, simulators.adapter.convert_input(whole)[0])


def evaluate_as_json(folder, capsys, *options):
    """Return the document of `gala evaluate --json`, and its warnings."""
    assert evaluate.main([str(folder), "--json", "--episodes=6", "--seed=1", *options]) == 0
    printed = capsys.readouterr()
    return json.loads(printed.out), printed.err
