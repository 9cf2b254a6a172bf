"""Raw observations, a privileged critic, a frozen part and a user's weights together, in runs with a hub."""

import pytest
import safetensors.torch
import torch

import gala
from network_cases import Gated, Steer, play

pytestmark = [pytest.mark.processes, pytest.mark.slow]


@pytest.mark.parametrize("algorithm", ["A3C", "IMPALA"])
def test_every_rank_and_evaluation_has_the_pretrained_frozen_layer(tmp_path, algorithm):
    """Without that layer the policy is blind and scores 5."""
    weights = {"eye.0.weight": [[1.0]], "head.weight": [[0.0], [60.0]], "head.bias": [30.0, 0.0]}
    safetensors.torch.save_file(
        {name: torch.tensor(value) for name, value in weights.items()}, tmp_path / "w.safetensors"
    )
    run = gala.train(
        algorithm=algorithm,
        environment={"id": Steer, "simulators": 4},
        policy={
            "network": Gated,
            "raw_observations": True,
            "critic": {"network": lambda space: Gated(space), "privileged": ["position"]},
            "pretrained": str(tmp_path / "w.safetensors"),
        },
        learners=2,
        total_steps=1000,
        evaluation={"episodes": 2},
        worker={"gpus": 0},
        output=tmp_path,
        progress=False,
    )
    assert run.score == 10
    assert {record["meanReturn"] for record in run.metrics if record.get("meanReturn") is not None} == {10}
    assert play(gala.load(run.path, Steer()), Steer()) == 10
