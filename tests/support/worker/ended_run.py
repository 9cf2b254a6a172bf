"""A run folder for tests of finalisation and evaluation, with parameters that the test chooses."""

from __future__ import annotations

from collections import deque
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import torch

from gala.formats import conventions
from gala.plan import RunPlan, plan
from gala.spec import parse
from gala_worker.checkpointing import best_model, checkpoint, model_file
from gala_worker.checkpointing.state import Counters
from gala_worker.environments import make_simulators
from gala_worker.evaluation.episodes import make_evaluation_policy
from gala_worker.model.flat import FlatState
from gala_worker.training.checkpoint_manager import CheckpointManager
from gala_worker.transport.stats import GossipStats


def make_plan(environment: str = "CartPole-v1", **spec: Any) -> RunPlan:
    document = {
        "apiVersion": "gala.dev/v1alpha1",
        "kind": "GalaRun",
        "metadata": {"name": "test"},
        "spec": {
            "algorithm": "GALA-A2C",
            "environment": {"id": environment},
            "learners": 3,
            "evaluation": {"episodes": 2},
            **spec,
        },
    }
    return plan(parse(document), uid="uid-1")


def flat_state(made: RunPlan) -> FlatState:
    simulators = make_simulators(made.spec.environment, 1)
    policy = make_evaluation_policy(made.spec, simulators)
    simulators.close()
    return FlatState(policy, policy.gossiped_buffers())


def write_learner(
    folder: Path, run: Any, rank: int, offset: float, history: dict[int, int], score: float, is_finished: bool = False
) -> None:
    """Write the checkpoint of a gossip learner with this history and training return, and its model if it finished."""
    run.flat.vector.copy_(run.start + offset)
    counters = Counters(
        steps=history[rank], updates=100, progress=history, history=history, tolerated=100, returns=deque([score])
    )
    algorithm = Mock(checkpoint_tensors=dict, stats=GossipStats)
    manager = CheckpointManager(
        run.plan, rank, folder, flat=run.flat, algorithm=algorithm, metrics=Mock(), telemetry=Mock()
    )
    with closing(manager):
        manager.save(counters, torch.Generator())
    if is_finished:
        model_file.export_model(folder, run.flat, run.plan, rank, counters)


class Run:
    """A run's folder whose learners' parameters the test chooses."""

    def __init__(self, directory: Path, made: RunPlan) -> None:
        self.directory = directory
        self.plan = made
        self.flat = flat_state(made)
        self.start = self.flat.vector.clone()
        conventions.mark_new_run(directory)
        (directory / "plan.json").write_text(made.to_json())

    def learner(self, rank: int) -> Path:
        return self.directory / f"learner-{rank}"

    def export(
        self,
        rank: int,
        offset: float = 0.0,
        *,
        global_steps: int = 1000,
        plan: RunPlan | None = None,
        weight: Any = 1.0,
        record: dict[str, Any] | None = None,
    ) -> Path:
        """Write a learner's final model. `record` overrides fields of its record."""
        self.flat.vector.copy_(self.start + offset)
        counters = Counters(steps=global_steps, wall_seconds=60.0 + rank, progress={0: global_steps})
        made = plan or self.plan
        path = model_file.export_model(self.learner(rank), self.flat, made, rank, counters, weight=weight)
        if record is not None:
            model = model_file.load_model(path)
            changed = replace(model, record={**model.record, **record}, description=None, omitted=None)
            model_file.save_model(path, changed, made.spec)
        return path

    def keep_best(self, rank: int, offset: float, score: float, *, uid: str = "uid-1") -> Path:
        """Write a learner's best intermediate model with the mean return `score`."""
        record = {"uid": uid, "rank": rank, "globalSteps": 500, "evaluation": {"meanReturn": score}}
        made = replace(self.plan, run_uid=uid)
        best_model.save_if_better(self.learner(rank), self.flat, self.start + offset, made, record)
        return self.learner(rank) / best_model.MODEL

    def save_checkpoint(self, rank: int, offset: float, global_steps: int, *, weight: Any = 1.0) -> None:
        saved = checkpoint.LearnerCheckpoint(
            tensors={checkpoint.VECTOR: self.start + offset},
            counters={"weight": weight},
            schema_hash=self.flat.schema.hash,
            global_steps=global_steps,
        )
        checkpoint.save(self.learner(rank) / "checkpoints", saved)
