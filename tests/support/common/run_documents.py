"""GalaRun documents for tests, and a helper that lists their validation errors."""

from __future__ import annotations

from typing import Any

import pytest

from gala import spec
from gala.errors import SpecError

MINIMAL: dict[str, Any] = {
    "apiVersion": "gala.dev/v1alpha1",
    "kind": "GalaRun",
    "metadata": {"name": "pong"},
    "spec": {"environment": {"id": "ALE/Pong-v5"}},
}


def with_spec(**more: Any) -> dict[str, Any]:
    return {**MINIMAL, "spec": {**MINIMAL["spec"], **more}}


PEER_TIMEOUT_SECONDS = 4.0
"""The peer timeout of a `lasting` run."""


def lasting(name: str, **more: Any) -> dict[str, Any]:
    """Return a practically endless run for real local workers; `more` sets fields of its spec."""
    kept = {
        "totalSteps": 1_000_000_000,
        "gossip": {"peerTimeoutSeconds": PEER_TIMEOUT_SECONDS},
        "worker": {"gpus": 0},
        "evaluation": {"everySteps": None, "episodes": 1},
        "checkpoint": {"everySteps": 1_000_000_000},
    }
    return {**MINIMAL, "metadata": {"name": name}, "spec": kept | more}


def problems(document: Any) -> list[str]:
    with pytest.raises(SpecError) as error:
        spec.parse(document)
    return str(error.value).splitlines()


FULL = with_spec(
    environment={"id": "package.module:Name-v0", "kwargs": {"a": None, "b": [1, 0.5, {"c": "d"}]}},
    learners=8,
    totalSteps=4e7,
    topology={"type": "Exponential", "peers": 2},
    gossip={"maxStaleness": 0},
    evaluation={"everySteps": None},
    policy={"hiddenSizes": [32]},
    worker={
        "resources": {"limits": {"cpu": 2, "memory": "4Gi"}},
        "env": [{"name": "A", "value": ""}, {"name": "B", "valueFrom": {"secretKeyRef": {"name": "s", "key": "k"}}}],
        "tolerations": [{"operator": "Exists"}],
        "podTemplate": {"spec": {"volumes": [{"name": "data", "emptyDir": {}}]}},
    },
    checkpoint={"volume": {"size": "10Gi"}},
)


_PENDULUM = {"environment": {"id": "Pendulum-v1"}}
CORRECTION = {"environment": {"id": "Pendulum-v1", "controller": {"id": "zero", "correction": True}}}
CHOSEN_ALGORITHMS = [
    (CORRECTION, "GALA-MB"),
    (CORRECTION | {"policy": {"network": "mlp"}, "hyperparameters": {"gradientStepsPerStep": 0.1}}, "GALA-MB"),
    (CORRECTION | {"policy": {"network": "mine:Eyes"}}, "GALA-SAC"),
    (CORRECTION | {"policy": {"critic": {}}}, "GALA-SAC"),
    (CORRECTION | {"policy": {"normalizeObservations": False}}, "GALA-SAC"),
    (CORRECTION | {"policy": {"recurrent": True}}, "GALA-PPO"),
    (CORRECTION | {"policy": {"memory": {"id": "lstm"}, "critic": {}}}, "GALA-PPO"),
    (CORRECTION | {"policy": {"stateDependentExploration": {}}}, "GALA-PPO"),
    ({"environment": {"id": "Pendulum-v1", "controller": {"id": "zero"}}}, "GALA-PPO"),
    (_PENDULUM, "GALA-PPO"),
    ({"environment": {"id": "Blackjack"}}, "GALA-PPO"),
    ({"environment": {"id": "mine:PongLike-v0"}}, "GALA-PPO"),
    (_PENDULUM | {"hyperparameters": {"hindsight": False}, "experience": []}, "GALA-PPO"),
    ({"environment": {"id": "ALE/Pong-v5"}}, "GALA-A2C"),
    ({"environment": {"id": "ale_py:PongNoFrameskip-v4"}}, "GALA-A2C"),
    (_PENDULUM | {"hyperparameters": {"hindsight": True}}, "GALA-SAC"),
    (_PENDULUM | {"hyperparameters": {"bufferSteps": 10_000}}, "GALA-SAC"),
    (_PENDULUM | {"trainer": {"id": "mine:Own"}}, "GALA"),
]
"""Specs without an algorithm, and the one that each gets."""
