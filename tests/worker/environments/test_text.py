"""Text observations: `Tokenize`, and the messages that name it."""

import json
import os
import subprocess
import sys

import pytest

import gala
from encoder_cases import MINILM, NestedOrders, Orders
from gala.errors import CheckpointError, SimulatorError, UsageError
from gala.spec import Environment
from gala_worker.environments import make_simulators
from gala_worker.environments.spaces.tokens import VOCABULARY
from gala_worker.text import Tokenize, Tokens
from network_cases import Bit, events, model_of, play, train

TOKENIZE = "gala_worker.text:Tokenize"


def test_the_messages_about_text_name_the_wrapper(caplog):
    with pytest.raises(SimulatorError, match=TOKENIZE):
        make_simulators(Environment(id="encoder_cases:Orders"), 1)
    make_simulators(Environment(id="encoder_cases:NestedOrders"), 1).close()
    assert TOKENIZE in caplog.text


def test_chosen_entries_become_bytes_and_a_cut_is_reported(caplog):
    env = Tokenize(NestedOrders(), length=5, keys=["task/1"])
    assert env.reset(seed=1)[0] in env.observation_space
    seen = env.observation({"task": (0, "né"), "remark": "stays"})
    assert (seen["remark"], seen["task"][0]) == ("stays", 0)
    assert [part.tolist() for part in seen["task"][1].values()] == [[110, 195, 169, 0, 0], [1, 1, 1, 0, 0]]
    assert "cut off" not in caplog.text
    assert bytes(Tokens(length=5).encode("forward")["input_ids"].tolist()) == b"forwa"
    assert "more than 5 tokens" in caplog.text


@pytest.mark.parametrize(
    ("game", "options", "message"),
    [
        (Bit, {}, "has no Text"),
        (NestedOrders, {"keys": ["goal"]}, r"task/1.*got \['goal'\]"),
        (Orders, {"length": 0}, "from 1 to 65,536, got 0"),
        (Orders, {"tokenizer": __file__}, "cannot be loaded.*tokenizer.json"),
    ],
)
def test_mistakes_are_named(game, options, message):
    with pytest.raises(SimulatorError, match=message):
        Tokenize(game(), **options)


@pytest.mark.slow
def test_the_ids_are_those_of_transformers():
    from transformers import AutoTokenizer

    theirs, ours = AutoTokenizer.from_pretrained(MINILM), Tokens(MINILM, 8)
    for text in ("", "Open the Door!", "Straße 你好 🙂", "far too many words " * 9):
        expected = theirs(text, padding="max_length", truncation=True, max_length=8, return_token_type_ids=False)
        assert {key: ids.tolist() for key, ids in ours.encode(text).items()} == dict(expected)


@pytest.mark.slow
@pytest.mark.fresh_interpreters
def test_tokenizers_1_gives_the_same_ids_checksum_and_notice(tmp_path):
    """transformers holds the tests' own environment at an older version."""
    program = f"""
import json, sys, tokenizers
from gala_worker.environments.spaces.tokens import VOCABULARY, Tokens
tokens = Tokens({MINILM!r}, 4)
print(tokenizers.__version__, getattr(tokens["input_ids"], VOCABULARY), tokens["input_ids"].high[0])
for text in ("", "left", "just fits", "far too many words"):
    print([part.tolist() for part in tokens.encode(text).values()], flush=True)
"""
    Tokens(MINILM)  # fills the cache
    pip = "-m", "pip", "install", "--quiet", "--no-deps", "--no-compile", f"--target={tmp_path}", "tokenizers==1.0.1"
    subprocess.run([sys.executable, *pip], check=True)
    options = {"check": True, "text": True, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    old, new = (
        subprocess.run([sys.executable, "-c", program], env=os.environ | variables, **options).stdout.split(" ", 1)
        for variables in ({}, {"PYTHONPATH": str(tmp_path)})
    )
    assert new == ["1.0.1", old[1]]
    assert "cut off" in new[1].splitlines()[-2]


def test_tokenisers_have_the_same_checksum_if_they_give_the_same_ids(tmp_path):
    from tokenizers import Tokenizer, models, normalizers, pre_tokenizers

    def checksum(length=32, pad_id=0, **parts):
        tokenizer = Tokenizer(models.WordLevel({"left": 0, "Left": 1, "right": 2}))
        tokenizer.enable_padding(pad_id=pad_id)
        for name, part in parts.items():
            setattr(tokenizer, name, part)
        tokenizer.save(file := str(tmp_path / f"{len([*tmp_path.iterdir()])}.json"))
        return getattr(Tokens(file, length)["input_ids"], VOCABULARY)

    lower, split = normalizers.Lowercase(), pre_tokenizers.Whitespace()
    assert len({checksum(), checksum(normalizer=lower), checksum(pre_tokenizer=split), checksum(pad_id=2)}) == 4
    assert checksum(normalizer=lower) == checksum(normalizer=normalizers.Sequence([lower]))
    assert checksum(pre_tokenizer=split) == checksum(1, pre_tokenizer=split)


@pytest.mark.slow
def test_a_tokeniser_that_transformers_has_saved_again_is_the_same(tmp_path):
    from transformers import AutoTokenizer

    AutoTokenizer.from_pretrained(MINILM).save_pretrained(tmp_path)
    assert len({getattr(Tokens(name)["input_ids"], VOCABULARY) for name in (MINILM, str(tmp_path))}) == 1


@pytest.mark.learning
@pytest.mark.usefixtures("one_compute_thread")
def test_a_text_is_learned_and_predict_takes_strings(tmp_path):
    environment = {"id": "encoder_cases:Orders", "simulators": 8, "wrappers": [{"id": TOKENIZE}]}
    policy = {"network": "encoder_cases:FirstLetter", "rawObservations": True}
    model = gala.load(train(tmp_path, "", 1000, environment=environment, policy=policy, seed=1))
    assert play(model, Orders()) == play(model, Tokenize(Orders())) == 10
    assert model.predict(["right", "left", "left"])[0].tolist() == [1, 0, 0]
    with pytest.raises(ValueError, match=r"must be a str, a list of them.*got \['left', None\]"):
        model.predict(["left", None])
    for env in (Orders(), Tokenize(Orders())):
        assert play(gala.load(tmp_path, env), Orders()) == 10
    with pytest.raises(CheckpointError, match="another tokeniser"):
        gala.load(model_of(tmp_path), Tokenize(Orders(), MINILM))


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.usefixtures("one_compute_thread")
def test_a_run_resumes_only_with_its_vocabulary(tmp_path):
    from tokenizers import Tokenizer, models

    def resume(steps, *words):
        file = str(tmp_path / f"{steps}.json")
        Tokenizer(models.WordLevel({word: index for index, word in enumerate(words)})).save(file)
        environment = {"id": "encoder_cases:Orders", "wrappers": [{"id": TOKENIZE, "kwargs": {"tokenizer": file}}]}
        policy = {"network": "encoder_cases:FirstLetter", "rawObservations": True}
        return train(tmp_path / "run", "", steps, environment=environment, policy=policy)

    resume(500, "left", "right")
    with pytest.raises(UsageError, match=r"tokeniser.* changed; undo that"):
        resume(1000, "right", "left")
    assert len(events(resume(1001, "left", "right"), "resumed")) == 1
    for file in tmp_path.rglob("state.json"):  # a checkpoint need not name its vocabulary
        record = json.loads(file.read_text())
        file.write_text(json.dumps(record | {"schema": record["schema"][:64]}))
    assert len(events(resume(2000, "left", "right"), "resumed")) == 2
