"""A run's only learner on the GPU, without a worker around it."""

from __future__ import annotations

import contextlib
import tempfile
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import torch

from gala import names
from gala.plan import NO_ADDRESS, plan
from gala.spec import parse
from gala_worker.algorithms.base import Setup
from gala_worker.backends import choice
from gala_worker.checkpointing import checkpoint
from gala_worker.checkpointing.state import ACTION_GENERATOR, Counters, capture, restore
from gala_worker.rollout import Hooks
from gala_worker.system.hardware.device import configure_torch
from gala_worker.system.network.loop_thread import LoopThread
from gala_worker.training.agent import Agent

DRONES = "examples.drones:Drones"


class GpuLearner(contextlib.ExitStack):
    """Trains the spec's fields, from a `state` of `save` if there is one. Even a small network is on the GPU."""

    def __init__(self, fields: dict[str, Any], state: bytes | None = None, threads: int = 1) -> None:
        super().__init__()
        torch.set_num_threads(1)
        spec = {"seed": 1, "learners": 1, "totalSteps": 100_000, **fields}
        run = parse({"apiVersion": names.API_VERSION, "kind": names.KIND, "metadata": {"name": "run"}, "spec": spec})
        made, device = plan(run, uid="run", address=lambda rank: NO_ADDRESS), torch.device("cuda", 0)
        configure_torch(device)
        with mock.patch.object(choice, "MAX_NUMPY_WORK", 0):
            agent = self.agent = Agent(made, made.learner(0), device=device, threads=threads)
        self.callback(agent.close)
        self.callback((loop := LoopThread()).stop)
        traits = replace(agent.traits, stands_for_ring=bool(made.spec.hyperparameters.rolling_window))
        parts = {"plan": made, "me": made.learner(0), "flat": agent.flat, "device": device, "traits": traits}
        folder = Path(self.enter_context(tempfile.TemporaryDirectory())) / names.learner_directory(0)
        folder.mkdir()
        setup = Setup(**parts, loop=loop, incarnation=1, learner_dir=folder, stopping=bool, make_state=bytes)
        algorithm = self.algorithm = agent.make_algorithm(setup)
        algorithm.open(resumes=state is not None)
        self.callback(algorithm.close)
        self.counters, stored = Counters(), None
        if state is not None:
            stored, self.counters = restore([checkpoint.loads(state)], 0, agent.flat, algorithm.optimizer_state)
            algorithm.resume(stored.tensors)
        self.stepper = agent.begin(algorithm, seed_offset=self.counters.updates, hooks=Hooks())
        if stored is not None:
            self.stepper.restore_rng_state(stored.tensors[ACTION_GENERATOR])
        algorithm.begin(self.stepper, self.counters)

    def train(self, updates: int) -> None:
        for _ in range(updates):
            assert not self.algorithm.step(self.counters, measure=False).is_skipped

    def save(self) -> bytes:
        tensors = self.algorithm.checkpoint_tensors()
        return checkpoint.dumps(capture(self.agent.flat, tensors, self.counters, self.stepper.generator))
