"""examples/reviews.py: the tensors that its learners share, and that well-scored texts become likelier."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
import yaml

from gala.spec import parse
from gala_worker.model.flat import FlatState
from gala_worker.trainer import Task, make_trainer

ROOT = Path(__file__).parents[3]
# peft finds out by itself how GPT-2 has its weights.
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:fan_in_fan_out")]
VOCABULARY = ("?", "film", "good", "bad", "long", "short")


@pytest.fixture
def made(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> tuple[Any, FlatState]:
    """The example's trainer with its YAML settings, and tiny writer and judge models with a six-word vocabulary."""
    # Imported here because it takes seconds, which every process that collects tests would pay.
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import DistilBertConfig, DistilBertForSequenceClassification, GPT2Config, GPT2LMHeadModel
    from transformers import PreTrainedTokenizerFast as Words

    monkeypatch.chdir(ROOT)
    torch.manual_seed(0)
    size = {"vocab_size": len(VOCABULARY)}
    writer = GPT2LMHeadModel(GPT2Config(**size, n_embd=16, n_layer=1, n_head=1, initializer_range=0.2, eos_token_id=0))
    opinionated = DistilBertConfig(**size, n_layers=1, n_heads=1, dim=16, hidden_dim=16, initializer_range=1.0)
    judge = DistilBertForSequenceClassification(opinionated)
    words = Tokenizer(models.WordLevel({word: number for number, word in enumerate(VOCABULARY)}, unk_token="?"))
    words.pre_tokenizer = pre_tokenizers.Whitespace()
    tokenizer = Words(
        tokenizer_object=words, eos_token="?", pad_token="?", model_input_names=["input_ids", "attention_mask"]
    )
    document = yaml.safe_load((ROOT / "examples/reviews.yaml").read_text())
    for role, model in {"writer": writer, "judge": judge}.items():
        model.save_pretrained(tmp_path / role)
        tokenizer.save_pretrained(tmp_path / role)
        document["spec"]["trainer"]["kwargs"][role] = str(tmp_path / role)
    spec = parse(document).spec
    return make_trainer(spec, Task(rank=0, device=torch.device("cpu"), environment=spec.environment))


def test_learners_exchange_the_adapter_only_and_leave_the_large_model_as_it_is(made: tuple[Any, FlatState]) -> None:
    trainer, flat = made
    before = {name: tensor.clone() for name, tensor in trainer.model.state_dict().items()}

    trainer.update(0.0)

    changed = {name for name, tensor in trainer.model.state_dict().items() if not tensor.equal(before[name])}
    assert changed
    assert all("lora_" in name for name in changed)
    assert {*flat.schema.names} == {name for name in before if "lora_" in name}


def test_texts_that_beat_their_siblings_become_likelier(made: tuple[Any, FlatState]) -> None:
    trainer, _ = made
    texts, given = trainer.write("film")
    trainer.write = lambda beginning: (texts, given)
    praise, before = trainer.praise(texts), trainer.log_probabilities(texts, given).mean(1).detach()

    trainer.update(0.0)

    likelier = trainer.log_probabilities(texts, given).mean(1).detach() - before
    assert torch.corrcoef(torch.stack([likelier, praise]))[0, 1] > 0.5


def test_a_word_s_probability_is_that_with_which_it_was_drawn(made: tuple[Any, FlatState]) -> None:
    trainer, _ = made
    texts, given = trainer.write("film good")

    for place, drawn in enumerate(trainer.log_probabilities(texts, given).exp().T, start=given):
        after_what_was_there = trainer.model(texts[:, :place]).logits[:, -1]
        expected = (after_what_was_there / trainer.sampling["temperature"]).softmax(1)
        torch.testing.assert_close(drawn, expected[range(len(texts)), texts[:, place]])


def test_where_no_text_is_better_learners_return_to_the_large_model(made: tuple[Any, FlatState]) -> None:
    trainer, _ = made
    texts = trainer.write("film")
    trainer.write = lambda beginning: texts
    assert trainer.update(0.0)["kl"] == 0
    away = [trainer.update(0.0)["kl"].item() for _ in range(20)][-1]

    trainer.praise = lambda texts: torch.zeros(len(texts))
    back = [trainer.update(0.0)["kl"].item() for _ in range(60)][-1]

    assert 0 < back < away / 2
