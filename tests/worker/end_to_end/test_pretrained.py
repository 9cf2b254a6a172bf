"""Rings with the real MiniLM from the Hugging Face Hub: what a frozen model costs, and the template `instructions`."""

import runpy
import subprocess
import sys
from pathlib import Path

import pytest
import safetensors.torch
import torch
import yaml

import gala
from encoder_cases import MINILM, MiniLm, Orders
from gala_worker.text import Tokenize
from guide import list_blocks, shorten

ROOT = Path(__file__).parents[3]

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(1200)]


@pytest.mark.parametrize("is_declared", [True, False])
def test_a_frozen_model_is_built_and_stored_rarely_and_if_declared_runs_once(tmp_path, monkeypatch, is_declared):
    monkeypatch.setenv("CALLS", str(tmp_path / "calls"))
    wrapper = {"id": Tokenize, "kwargs": {"tokenizer": MINILM, "length": 3}}
    run = gala.train(
        algorithm="GALA-PPO",
        environment={"id": Orders, "simulators": 4, "wrappers": [wrapper]},
        policy={"encoders": [MiniLm]} if is_declared else {"network": MiniLm, "raw_observations": True},
        learners=2,
        total_steps=2000 if is_declared else 384,
        seed=1,
        hyperparameters={"rollout_length": 8, "minibatches": 1, "epochs": 2, "learning_rate": 3e-3, "discount": 0.1},
        gossip={"max_staleness": 0},  # so that the first learner, which checks, gets its share of so few steps
        evaluation={"episodes": 2},
        worker={"gpus": 0},
        output=tmp_path,
        progress=False,
    )
    calls = (tmp_path / "calls").read_text().split()
    assert run.score == 10
    assert calls.count("build") == 4  # two learners, their check, and the final evaluation
    assert (sum(int(each) for each in calls if each != "build") < 30) == is_declared
    large = sorted(file.parent.name for file in run.path.rglob("*") if file.stat().st_size > 5e6)
    assert large == ["final"] * (1 if is_declared else 3) + ["frozen"]


@pytest.mark.parametrize(("pretrained", "lowest", "highest"), [(True, 0.8, 1.0), (False, 0.0, 0.55)])
def test_the_template_follows_unseen_wordings_only_with_pretraining(tmp_path, monkeypatch, pretrained, lowest, highest):
    monkeypatch.chdir(ROOT)
    document = yaml.safe_load((ROOT / "examples/instructions.yaml").read_text())
    document["spec"]["policy"]["encoders"][0]["kwargs"]["pretrained"] = pretrained
    assert lowest <= gala.train(document, output=tmp_path, progress=False).score <= highest


def test_the_guides_lora_variant_saves_the_trained_adapter_for_peft(tmp_path, monkeypatch):
    import peft
    from transformers import AutoModel

    (program,) = (text for _, text in list_blocks("network", "py") if "LoraConfig" in text)
    (tmp_path / "tune.py").write_text(shorten(program))
    monkeypatch.delenv("PYTHONSAFEPATH", raising=False)
    for arguments in (["-m", "gala", "init", "instructions"], ["tune.py"]):
        subprocess.run([sys.executable, *arguments], cwd=tmp_path, check=True)
    trained = safetensors.torch.load_file(tmp_path / "runs/tuned/final/model.safetensors")
    loaded = dict(peft.PeftModel.from_pretrained(AutoModel.from_pretrained(MINILM), tmp_path / "adapter").state_dict())
    assert [bool(tensor.any()) for name, tensor in loaded.items() if "lora_B" in name] == [True, True]  # initially 0
    assert all(torch.equal(tensor, trained[f"trunk.body.model.{name}"]) for name, tensor in loaded.items())


def test_the_templates_unseen_wordings_share_only_an_article_with_the_others():
    wordings = runpy.run_path(ROOT / "examples/instructions.py")["WORDINGS"]
    training, unseen = (set(" ".join(each.values()).replace(",", "").split()) for each in wordings.values())
    assert training & unseen == {"the"}
