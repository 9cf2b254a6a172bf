"""The template `memory`: a real ring with a user's own memory."""

from pathlib import Path

import numpy as np
import onnxruntime
import pytest
import yaml

import gala
from gala import names
from gala_worker import export
from gala_worker.checkpointing import checkpoint

ROOT = Path(__file__).parents[3]

pytestmark = [pytest.mark.processes, pytest.mark.learning, pytest.mark.timeout(1800)]

LEARNED = 70
"""A mean return. Without memory, the pole falls after about 45 steps."""


def test_a_ring_with_its_own_memory_trains_with_independent_simulators_resumes_and_exports(live_run, monkeypatch):
    document = yaml.safe_load((ROOT / "examples/memory.yaml").read_text())
    document["spec"]["environment"] |= {"independent": True, "processes": 2}
    document["spec"] |= {"totalSteps": 10**7, "evaluation": {"everySteps": 10**7, "episodes": 2}}
    env = {"PYTHONPATH": str(ROOT)}
    run = live_run(document, env=env)
    run.until(lambda: all((run.status(rank).get("meanReturn") or 0) > LEARNED for rank in range(2)), "it learns", 1500)
    assert run.stop() == 130, run.log.read_text()
    for rank in range(2):
        last = run.records(rank, "train")[-1]
        assert last["gossip"]["mixes"] > last["updates"]
        newest, *_ = checkpoint.list_checkpoints(run.directory / names.learner_directory(rank) / "checkpoints")
        assert {checkpoint.ROLLING_WINDOW, checkpoint.INDEPENDENT_SIMULATORS} <= checkpoint.load(newest).tensors.keys()

    steps = max(run.events(rank, "stopped")[-1]["globalSteps"] for rank in range(2))
    again = type(run)(run.file.parent, document, "--set", f"spec.totalSteps={steps + 4096}", env=env)
    try:
        assert again.process.wait() == 0, again.log.read_text()
    finally:
        again.kill()
    for rank in range(2):  # a learner may take its neighbour's newer state
        assert again.events(rank, "resumed", "joined")[-1]["globalSteps"] > steps / 2
    assert again.card()["evaluation"]["greedy"]["meanReturn"] > LEARNED

    monkeypatch.syspath_prepend(ROOT)
    from examples.attention import HiddenSpeeds

    export._export(run.directory, file := run.file.with_suffix(".onnx"), best=False, per_key=False)
    session, environment = onnxruntime.InferenceSession(file), HiddenSpeeds()
    model, (observation, _) = gala.load(run.directory, environment), environment.reset(seed=0)
    state, carried = None, np.zeros((1, 7 * 65), np.float32)
    for step in range(20):
        action, state = model.predict(observation, state)
        given = {"observation": observation[None], "state": carried, "episode_start": np.array([step == 0])}
        exported, carried = session.run(["action", "next_state"], given)
        assert exported[0] == action
        np.testing.assert_allclose(carried, state, atol=1e-4)
        observation, *_ = environment.step(action)
