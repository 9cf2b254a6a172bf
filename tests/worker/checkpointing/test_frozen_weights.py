"""Frozen weights are stored once, and every reader gets the whole network."""

import contextlib
import re
import shutil
from pathlib import Path

import pytest
import safetensors.torch
import torch
from gymnasium import spaces

import gala
from gala import names, storage
from gala.errors import CheckpointError, RunError
from gala.plan import Address, plan
from gala.spec import Policy, parse
from gala_worker.checkpointing import checkpoint
from gala_worker.checkpointing.frozen_weights import FrozenWeights
from gala_worker.checkpointing.model_file import export_model, read_model
from gala_worker.checkpointing.state import Counters, capture
from gala_worker.finalize import finalize
from gala_worker.model import make_policy
from gala_worker.model.flat import FlatState
from network_cases import BIT, Bit, model_of, play, train

pytestmark = pytest.mark.usefixtures("one_compute_thread")

BACKBONE = "encoder_cases:Backbone"


def build(network=BACKBONE, seed=1):
    policy = make_policy(BIT, spaces.Discrete(2), Policy(network=network, critic={}), seed=seed)
    return policy, FlatState(policy, policy.gossiped_buffers())


def save(flat, frozen, run_dir):
    state = capture(flat, {}, Counters())
    return checkpoint.save(run_dir / "learner-0/checkpoints", state, frozen=frozen.store(flat.gather()))


def list_large(folder):
    """Return the first folder of each file that holds the backbone."""
    return sorted(file.relative_to(folder).parts[0] for file in folder.rglob("*") if file.stat().st_size > 1_900_000)


def test_a_checkpoint_takes_them_only_from_where_their_checksum_matches(tmp_path):
    flat = build()[1]
    saved = save(flat, FrozenWeights(flat, tmp_path), tmp_path)
    assert list_large(tmp_path) == ["frozen"]
    assert torch.equal(checkpoint.load(saved).tensors["vector"], flat.gather())
    (file,) = (tmp_path / "frozen").iterdir()
    file.write_bytes(file.read_bytes()[:-4] + bytes(4))
    with pytest.raises(CheckpointError, match=f"frozen/{file.name}, which is missing or damaged"):
        checkpoint.load(saved, built=build(seed=2)[1].tensors)
    assert torch.equal(checkpoint.load(saved, built=build()[1].tensors).tensors["vector"], flat.gather())
    FrozenWeights(flat, tmp_path).store(flat.gather())  # a restarted learner repairs the file
    assert torch.equal(checkpoint.load(saved).tensors["vector"], flat.gather())


@pytest.mark.parametrize("network", [BACKBONE, "network_cases:frozen"])
def test_changed_or_small_ones_stay_in_the_checkpoint(tmp_path, network):
    policy, flat = build(network)
    frozen = FrozenWeights(flat, tmp_path)
    if network == BACKBONE:
        policy.trunk.body[0].weight.data[0] += 1  # as a callback may update a target network
    stored = safetensors.torch.load_file(save(flat, frozen, tmp_path) / "state.safetensors")
    assert torch.equal(stored["vector"], flat.gather())
    assert not (tmp_path / "frozen").exists()


@pytest.mark.slow
@pytest.mark.processes
def test_a_learners_model_keeps_the_weights_that_its_constructor_does_not_give(tmp_path):
    body, weights = build(seed=2)[0].trunk.body, tmp_path / "weights.safetensors"
    safetensors.torch.save_file(body.state_dict(), weights)
    policy = {"network": BACKBONE, "pretrained": str(weights), "normalizeObservations": False}
    run, evaluation = tmp_path / "run", {"everySteps": 128, "episodes": 1}
    callbacks = [{"id": "encoder_cases:AwaitBest", "kwargs": {"run_dir": str(run)}}]
    train(run, "Bit", 256, policy=policy, seed=1, evaluation=evaluation, callbacks=callbacks)
    shutil.rmtree(run / "frozen")
    for folder in ("final", "best"):
        alone = (run / "learner-0" / folder / "model.safetensors").replace(tmp_path / "model.safetensors")
        assert torch.equal(gala.load(alone, Bit()).policy.trunk.body[2].weight, body[2].weight)
    with pytest.raises(RunError, match=r"no usable checkpoint: .* needs its run's frozen/"):
        gala.load(run, Bit())


@pytest.mark.slow
@pytest.mark.parametrize("encoders", [[], [{"id": BACKBONE}]])
def test_a_learners_model_leaves_out_only_its_encoders(tmp_path, monkeypatch, encoders):
    policy = {"network": BACKBONE} | ({"encoders": encoders, "kwargs": {"inputs": 8}} if encoders else {})
    first = train(tmp_path / "first", "Bit", 128, policy=policy, seed=1)
    alone, expected = shutil.copy(model_of(first), tmp_path), gala.load(first, Bit()).policy.state_dict()
    model = read_model(Path(alone))
    assert {name.partition(".")[0] for name in expected.keys() - model.tensors.keys()} <= {"encoders"}
    assert (model.omitted is not None, "trunk.body.2.weight" in model.frozen.spans) == (bool(encoders), True)
    second = train(tmp_path / "second", "Bit", 128, policy=policy | {"pretrained": alone}, seed=7)
    frozen = [gala.load(second, Bit()).policy.state_dict()]
    if not encoders:
        monkeypatch.setenv("NO_HUB", "1")
        frozen.append(gala.load(alone, Bit()).policy.state_dict())
    assert all(torch.equal(each[name], expected[name]) for each in frozen for name in model.frozen.spans)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(900)
@pytest.mark.parametrize("is_declared", [True, False])
def test_a_stored_run_resumes_and_loads_without_the_source_of_its_weights(tmp_path, monkeypatch, s3, is_declared):
    def train_until(steps):
        return gala.train(
            name="a",
            algorithm="IMPALA" if is_declared else "GALA-PPO",
            environment={"id": Bit, "simulators": 8},
            policy={"encoders": [BACKBONE]} if is_declared else {"network": BACKBONE},
            learners=2,
            total_steps=steps,
            seed=1,
            hyperparameters={"rollout_length": 8, "learning_rate": 0.005, "discount": 0.5},
            evaluation={"episodes": 2, "every_steps": 1500},
            callbacks=[{"id": "encoder_cases:AwaitBest", "kwargs": {"run_dir": str(tmp_path / "runs/a")}}],
            storage={"uri": s3.uri},
            worker={"gpus": 0},
            output=tmp_path / "runs",
            progress=False,
        )

    run = train_until(4000)
    copies = {"final", "frozen"} | (set() if is_declared else {"best", "learner-0", "learner-1"})
    assert (run.score, {*list_large(run.path)}) == (10, copies)
    alone = shutil.copy(model_of(run.path), tmp_path)
    assert play(gala.load(alone, Bit()), Bit()) == 10

    monkeypatch.setenv("NO_HUB", "1")
    with pytest.raises(CheckpointError, match="needs its run's frozen/") if is_declared else contextlib.nullcontext():
        assert play(gala.load(alone, Bit()), Bit()) == 10
    assert play(gala.load(shutil.copy(run.path / "final/model.safetensors", tmp_path), Bit()), Bit()) == 10
    assert play(gala.load(f"{s3.uri}/a/learner-0/final", Bit()), Bit()) == 10
    shutil.rmtree(run.path)
    run = train_until(6000)
    assert run.score == 10
    assert [each["meanReturn"] for each in run.metrics if each.get("meanReturn") is not None][-1] > 8
    assert (
        gala.load(f"{s3.uri}/a", Bit(), best=True)
        .policy.get_parameter("encoders.of_observation.body.0.weight" if is_declared else "trunk.body.0.weight")
        .any()
    )
    objects = storage.open_store(f"{s3.uri}/a").list("")
    large = sorted(key for key, each in objects.items() if each.size > 1_900_000)
    assert [key.partition("/")[0] for key in large if is_declared or not re.search("(final|best)/", key)] == (
        ["final", "frozen"] if is_declared else ["frozen"]
    )


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(900)
def test_a_rank_that_is_added_to_a_synchronous_run_takes_the_runs_weights(tmp_path, monkeypatch):
    def train_until(steps, learners):
        run = gala.train(
            name="a",
            algorithm="PPO",
            environment={"id": Bit, "simulators": 4},
            policy={"encoders": [BACKBONE]},
            learners=learners,
            total_steps=steps,
            seed=1,
            hyperparameters={"rollout_length": 8, "epochs": 1},
            evaluation={"episodes": 1},
            worker={"gpus": 0},
            output=tmp_path,
            progress=False,
        )
        return safetensors.torch.load_file(run.path / "final/model.safetensors")[
            "encoders.of_observation.body.2.weight"
        ]

    first = train_until(64, learners=1)
    monkeypatch.setenv("NO_HUB", "1")
    assert torch.equal(train_until(256, learners=2), first)
    assert list_large(tmp_path / "a") == ["final", "frozen"]


@pytest.mark.slow
@pytest.mark.parametrize(("factor", "is_reported"), [(1 + 1e-6, False), (0.0, True)])
def test_an_average_of_different_ones_gets_no_score(tmp_path, factor, is_reported):
    spec = {"environment": {"id": "network_cases:Bit"}, "learners": 2, "totalSteps": 1, "evaluation": {"episodes": 1}}
    spec["policy"] = {"network": BACKBONE, "critic": {}}
    made = plan(
        parse({"apiVersion": names.API_VERSION, "kind": names.KIND, "metadata": {"name": "t"}, "spec": spec}),
        uid="uid",
        address=lambda rank: Address(gossip="unused:1", http="unused:2"),
    )
    (tmp_path / names.PLAN_FILE).write_text(made.to_json())
    policy, flat = build()
    for rank in made.ranks:
        kept = FrozenWeights(flat, tmp_path).store(flat.gather())
        export_model(tmp_path / names.learner_directory(rank), flat, made, rank, Counters(), kept=kept)
        policy.trunk.body[2].weight.data *= factor
    assert ("different frozen weights" in finalize(tmp_path).get("evaluationError", "")) == is_reported
