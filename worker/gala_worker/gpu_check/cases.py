"""The rings that the GPU check trains."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final


@dataclass(frozen=True, slots=True, kw_only=True)
class Case:
    """A ring of two learners, and what it must learn."""

    fields: dict[str, Any]
    """Fields of its spec."""
    steps: int
    """The global steps before the resume."""
    min_return: float | None
    """The final model's least return with sampled actions; None if only the critic has time to learn."""
    shares_memory: bool = True
    """False sends the messages through gRPC, as between pods."""
    cuda_graphs: bool | None = None
    """`spec.worker.cudaGraphs` on the GPU."""


_LAMP_SETTINGS: Final = {
    "learningRate": 5e-4,
    "learningRateSchedule": "constant",
    "rolloutLength": 8,
    "epochs": 2,
    "minibatches": 2,
    "clipRange": 0.2,
    "discount": 0.5,
}
CASES: Final = {
    "a2c-pong": Case(
        fields={
            "algorithm": "GALA-A2C",
            "environment": {"id": "ALE/Pong-v5", "simulators": 8},
            "policy": {"normalizeImages": True},
            "hyperparameters": {"learningRate": 1e-3, "rolloutLength": 10, "discount": 0.9, "gaeLambda": 0.9},
            "evaluation": {"episodes": 1},
        },
        steps=16_000,
        min_return=None,  # the return needs several hundred thousand steps
    ),
    "ppo-window": Case(
        fields={
            "algorithm": "GALA-PPO",
            "environment": {"id": "CartPole-v1", "simulators": 16},
            "policy": {"normalizeObservations": False},
            "hyperparameters": {
                "rollingWindow": True,
                "learningRate": 2e-3,
                "learningRateSchedule": "constant",
                "rolloutLength": 32,
                "epochs": 4,
                "minibatches": 2,
                "discount": 0.98,
                "gaeLambda": 0.9,
            },
        },
        steps=20_000,
        min_return=60,  # random actions score 22
        cuda_graphs=True,  # or so small a network would stay on the CPU
    ),
    "ppo-images": Case(
        fields={
            "algorithm": "GALA-PPO",
            "environment": {"id": "gala_worker.gpu_check.lamp:Lamp", "simulators": 16},
            "policy": {"network": "nature-32"},
            # Otherwise one learner could finish while the other still starts CUDA.
            "gossip": {"maxStaleness": 2, "peerTimeoutSeconds": 120},
            "hyperparameters": _LAMP_SETTINGS,
        },
        steps=5_000,
        min_return=8,  # of 10; random actions score 5
    ),
    "ppo-independent": Case(
        fields={
            "algorithm": "GALA-PPO",
            "environment": {
                "id": "gala_worker.gpu_check.lamp:Lamp",
                "simulators": 12,
                "independent": True,
                "processes": 4,
            },
            "policy": {"network": "nature-32"},
            "hyperparameters": _LAMP_SETTINGS,
        },
        steps=8_000,
        min_return=8,
        shares_memory=False,
    ),
    "ppo-encoder": Case(
        fields={
            "algorithm": "GALA-PPO",
            "environment": {"id": "gala_worker.gpu_check.lamp:Lamp", "simulators": 16},
            "policy": {"encoders": [{"id": "gala_worker.gpu_check.lamp:Eye"}]},
            "gossip": {"maxStaleness": 2, "peerTimeoutSeconds": 120},
            "hyperparameters": _LAMP_SETTINGS | {"learningRate": 3e-3},
        },
        steps=4_000,
        min_return=8,
    ),
    "ppo-batched": Case(
        fields={
            "algorithm": "GALA-PPO",
            "environment": {"id": "gala_worker.gpu_check.lamp:Lamps", "simulators": 32},
            "gossip": {"maxStaleness": 2, "peerTimeoutSeconds": 120},
            "hyperparameters": _LAMP_SETTINGS | {"learningRate": 3e-3},
        },
        steps=10_000,
        min_return=8,
    ),
    "sac": Case(
        fields={"algorithm": "GALA-SAC", "environment": {"id": "Pendulum-v1", "simulators": 4}},
        steps=6_000,
        min_return=-600,  # random actions score -1,200
    ),
    "mb": Case(
        fields={"algorithm": "GALA-MB", "environment": {"id": "Pendulum-v1", "simulators": 4}},
        steps=6_000,
        min_return=-600,
    ),
}
