"""A run whose correction does not pass the comparison has the controller itself as its model."""

import itertools
import json
import shutil
from unittest.mock import Mock

import numpy as np
import onnxruntime
import pytest
import torch

import gala
from controlled_plants import Oven
from corrected_run import evaluate_as_json, make_run, record_training
from gala.formats import model_card
from gala.support import atomic
from gala_worker import export, finalize, players
from gala_worker.checkpointing import model_file
from gala_worker.checkpointing.model_file import load_pretrained
from gala_worker.evaluation.models.loading import evaluation_seed
from gala_worker.evaluation.scheduling.episode_list import EpisodeLayout
from gala_worker.training import checkpoint_manager

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_compute_thread")]

DEMANDS = np.linspace(-1, 1, 9, dtype=np.float32)[:, None]
POWER = 1500
"""Too much for any demand, so a small negative correction is better, and a positive one worse."""


def make_biased(folder, bias, controller="constant", **fields):
    fields = {"evaluation": {"episodes": 6}, "totalSteps": 1000, "kwargs": {"action": POWER}, **fields}
    run = make_run(folder, controller, noise=0, **fields)
    set_bias(run, bias)
    record_training(run)
    return run


def set_bias(run, bias):
    tensors = run.flat.tensors()
    tensors["policy_head.bias"][0] = bias
    run.flat.load(tensors)
    run.start = run.flat.vector.clone()
    run.export(0)


def load_controller(path, reason):
    with pytest.warns(UserWarning, match=f"is the controller itself, and trained=True .*{reason}"):
        model = gala.load(path, Oven())
    assert "is the controller" in repr(model)
    for deterministic in (True, False):
        assert (model.predict(DEMANDS, deterministic=deterministic)[0] == POWER).all()


def act(path, **options):
    return gala.load(path, Oven(), **options).predict(DEMANDS)[0]


@pytest.mark.parametrize("algorithm", ["GALA-SAC", "GALA-PPO", "GALA-A2C"])
def test_a_worse_correction_is_kept_but_does_not_act(tmp_path, algorithm):
    run = make_biased(tmp_path, 0.3, algorithm=algorithm)
    run.keep_best(0, -0.001, 0.0)
    card, file = finalize.finalize(tmp_path), tmp_path / "final/model.safetensors"
    assert (card["controller"]["verdict"], card["controller"]["delivered"], "best" in card) == ("worse", True, False)
    assert card == json.loads(file.with_name("card.json").read_text())
    assert card["sha256"] == model_card.hash_model(file)
    assert model_card.read_metadata(file)["format"] == "gala-model/9"  # 0.8.0 reads up to 8
    for path in (tmp_path, shutil.copy(file, tmp_path / "alone.safetensors")):
        load_controller(path, "worse than the controller")
        assert (act(path, trained=True) > POWER).all()
    run.flat.vector.zero_()
    load_pretrained(str(file), run.flat, run.plan.spec)
    assert torch.equal(run.flat.vector, run.start)

    with players.Player(run.plan.spec, episodes=1) as player:
        assert players.load_newest(player, tmp_path, run.plan).words == "final model (the controller itself)"
        policy = player.policy
        parameters = policy(policy.encode(player.simulators.reset(0))).parameters
        assert not policy.actions.to_environment(policy.actions.sample(parameters)).any()


def test_an_onnx_model_is_the_controller_unless_the_correction_is_asked_for(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    make_biased(tmp_path, 0.3, algorithm="GALA-PPO")
    finalize.finalize(tmp_path)
    inputs = {"observation": DEMANDS, "controller_action": np.float32(1000 + 333.3 * DEMANDS)}
    assert export.main([".", "model.onnx"]) == 0
    assert "is the controller itself, and --trained gives" in capsys.readouterr().err
    session = onnxruntime.InferenceSession("model.onnx")
    assert session.get_modelmeta().custom_metadata_map["model"] == "final model (the controller itself)"
    actions, *distribution = session.run(["action", "mean", "std"], inputs)
    assert (actions.tolist(), np.any(distribution)) == (inputs["controller_action"].tolist(), False)
    assert export.main([".", "model.onnx", "--trained"]) == 0
    assert not capsys.readouterr().err
    assert (onnxruntime.InferenceSession("model.onnx").run(["action"], inputs)[0] > inputs["controller_action"]).all()


def test_an_evaluation_plays_the_controller_unless_the_correction_is_asked_for(tmp_path, capsys):
    make_biased(tmp_path, 0.3)
    finalize.finalize(tmp_path)
    for options in ((), ("--sampled",)):
        found, warnings = evaluate_as_json(tmp_path, capsys, *options)
        assert (found["isController"], found["returns"]) == (True, found["controller"]["returns"])
        assert "is the controller itself, and --trained gives" in warnings
    found, warnings = evaluate_as_json(tmp_path, capsys, "--trained")
    assert (found["isController"], found["controller"]["verdict"], warnings) == (False, "worse", "")


def test_the_controller_holds_until_an_extended_run_has_passed(tmp_path):
    run = make_biased(tmp_path, 0.3, totalSteps=2000)
    finalize.finalize(tmp_path)
    set_bias(run, -0.2)
    run.save_checkpoint(0, 0.0, 1500)
    load_controller(tmp_path, "worse")
    assert (act(tmp_path, trained=True) < POWER).all()
    run.export(0, global_steps=2000)
    found = finalize.finalize(tmp_path)["controller"]
    assert (found["verdict"], found["delivered"]) == ("better", False)
    assert (act(tmp_path) < POWER).all()
    assert model_card.read_metadata(tmp_path / "final/model.safetensors")["format"] == model_file.FORMAT


def test_a_correction_that_has_passed_holds_until_the_next_verdict(tmp_path):
    run = make_biased(tmp_path, -0.2, totalSteps=2000)
    assert finalize.finalize(tmp_path)["controller"]["verdict"] == "better"
    passed = act(tmp_path)
    set_bias(run, 0.3)
    run.save_checkpoint(0, 0.0, 1500)
    assert (act(tmp_path) == passed).all()
    assert (act(tmp_path, trained=True) > POWER).all()


def test_a_higher_return_does_not_excuse_a_broken_limit(tmp_path):
    evaluation = {"episodes": 6, "limits": [{"key": "power", "atLeast": POWER}]}
    make_biased(tmp_path, -0.2, plant="corrected_run:MeteredOven", evaluation=evaluation)
    assert finalize.finalize(tmp_path)["controller"]["difference"] > 0
    load_controller(tmp_path, "breaks limits")


def test_a_lower_mean_does_not_act_even_if_it_could_be_chance(tmp_path):
    plant = {"plant": "corrected_run:TrippingOven", "environment": {"kwargs": {"least": POWER}}}
    make_biased(tmp_path, -0.2, seed=1, evaluation={"episodes": 10}, **plant)
    found = finalize.finalize(tmp_path)["controller"]
    assert found["difference"] < 0 < found["differenceHigh"]
    load_controller(tmp_path, "not distinguishable")


def test_a_correction_without_a_comparison_does_not_act(tmp_path):
    make_biased(tmp_path, -0.2, plant="corrected_run:MeteredOven", environment={"kwargs": {"least": POWER}})
    assert finalize.finalize(tmp_path)["controller"]["delivered"]
    load_controller(tmp_path, "incomplete")


@pytest.mark.parametrize("bias", [0.3, -0.2])
def test_a_kill_after_any_write_leaves_a_whole_model_that_is_not_worse(tmp_path, monkeypatch, bias):
    (folder := tmp_path / "run").mkdir()
    make_biased(folder, bias)
    replace, copies = atomic.replace, []

    def copy_after(path, content):
        replace(path, content)
        copies.append(shutil.copytree(folder / "final", tmp_path / str(len(copies))))

    monkeypatch.setattr(atomic, "replace", copy_after)
    finalize.finalize(folder)
    records = [model_file.read_model(each / "model.safetensors").record for each in copies]
    assert ["fallback" in each for each in records] == [True] * (len(copies) - 2) + [bias > 0] * 2
    load_controller(copies[-3], "has not finished")
    assert "verdict" in json.loads((copies[-3] / "card.json").read_text())["controller"]


@pytest.mark.parametrize("layout", [EpisodeLayout(100, seeds_each=True), EpisodeLayout(100, width=32, is_scene=True)])
def test_the_best_model_is_chosen_on_other_episodes_than_those_of_the_verdict(tmp_path, monkeypatch, layout):
    run = make_run(tmp_path, "proportional", environment={"simulators": 32})
    monkeypatch.setattr(checkpoint_manager, "BackgroundEvaluator", periodic := Mock())
    parts = {"algorithm": Mock(), "metrics": Mock(), "telemetry": Mock()}
    checkpoint_manager.CheckpointManager(run.plan, 0, run.learner(0), flat=run.flat, **parts)
    seeds = periodic.call_args.kwargs["seed"], evaluation_seed(run.plan)
    chosen_on, judged_on = ({*itertools.chain(*layout.list_episodes(seed))} for seed in seeds)
    assert chosen_on.isdisjoint(judged_on)


@pytest.mark.parametrize("verdict", ["better", "not distinguishable"])
def test_a_correction_of_an_earlier_release_acts_only_if_its_card_says_better(tmp_path, verdict):
    run = make_biased(tmp_path, -0.2)
    card, file = finalize.finalize(tmp_path), tmp_path / "final/model.safetensors"
    model = model_file.read_model(file)
    del model.record["judgement"], card["controller"]["delivered"]
    model_file.save_model(file, model, run.plan.spec)
    card["controller"]["verdict"], card["sha256"] = verdict, model_card.hash_model(file)
    file.with_name("card.json").write_text(json.dumps(card))
    for path in (tmp_path, file):
        if verdict == "better":
            assert (act(path) < POWER).all()
        else:
            load_controller(path, verdict)
    load_controller(shutil.copy(file, tmp_path / "alone.safetensors"), "it has no verdict")


def test_one_with_neither_ranges_nor_statistics_of_its_readings_is_the_controller(tmp_path):
    run = make_biased(tmp_path, -0.2)
    assert finalize.finalize(tmp_path)["controller"]["verdict"] == "better"
    model = model_file.read_model(tmp_path / "final/model.safetensors")
    del model.record["correction"]["ranges"]
    load_controller(model_file.save_model(tmp_path / "earlier.safetensors", model, run.plan.spec), "no record of its")
