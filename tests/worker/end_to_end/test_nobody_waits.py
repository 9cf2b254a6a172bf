"""Real rings with simulators and learners of unequal speed, and the curiosity example."""

import json
from pathlib import Path

import pytest
import yaml

from gala import names
from gala_worker.checkpointing import checkpoint
from run_documents import lasting

ROOT = Path(__file__).parents[3]

pytestmark = [pytest.mark.processes, pytest.mark.learning, pytest.mark.timeout(600)]


def test_slow_scenes_keep_their_share_of_training_and_return_and_a_stop_saves_a_checkpoint(live_run):
    spec = {
        "algorithm": "GALA-PPO",
        "environment": {"id": "unequal:Scenes", "simulators": 2, "kwargs": {"vectorization_mode": "async"}},
        "learners": 2,
        "totalSteps": 10**9,
        "hyperparameters": {"rolloutLength": 16, "epochs": 2, "minibatches": 2, "learningRate": 0.002},
        "policy": {"critic": {"privileged": ["state"], "ignored": ["camera"]}},
        "callbacks": [{"id": "unequal:DoublesLevel"}],
        "worker": {"gpus": 0},
    }
    run = live_run(lasting("scenes", **spec))
    # The scenes pay 4 and 24 at best. Without the callback, or with fast episodes counted in full, 13 is out of reach.
    run.until(lambda: all((run.status(rank).get("meanReturn") or 0) > 13 for rank in range(2)), "both are learned")
    assert run.stop() == 130, run.log.read_text()
    for rank in range(2):
        last = run.records(rank, "train")[-1]
        assert last["successRate"] == 0.5, "only the slow scene reports success"
        assert last["meanReturn"] <= 14
        assert last["gossip"]["mixes"] > last["updates"]
        newest, *_ = checkpoint.list_checkpoints(run.directory / names.learner_directory(rank) / "checkpoints")
        assert checkpoint.INDEPENDENT_SIMULATORS in checkpoint.load(newest).tensors
        assert json.loads((newest / "state.json").read_text())["counters"]["updates"] == last["updates"]


def test_the_curiosity_example_reaches_the_goal_and_its_scores_stay_raw(live_run):
    document = yaml.safe_load((ROOT / "examples/curiosity.yaml").read_text())
    run = live_run(document, "--set", "spec.totalSteps=1000000", env={"PYTHONPATH": str(ROOT)})
    run.until(lambda: any(run.status(rank).get("successRate", 0) > 0.2 for rank in range(2)), "the goal is found", 500)
    assert run.stop() == 130, run.log.read_text()
    for record in run.records(0, "train"):
        assert record["measures"]["bonus"] > 0
        assert record["meanReturn"] is None or record["meanReturn"] == pytest.approx(record["successRate"])
