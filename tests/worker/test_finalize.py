"""Finalisation: the choice of models to average, and the files that are written."""

from __future__ import annotations

import dataclasses
import json
import math
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import safetensors.torch
import torch
from gymnasium import spaces
from torch import nn

from ended_run import Run, flat_state, make_plan
from gala.errors import CheckpointError, UsageError
from gala_worker import evaluate, finalize
from gala_worker.checkpointing import model_file
from gala_worker.checkpointing.state import Counters
from gala_worker.players import Player, load_newest, open_plan

pytestmark = pytest.mark.usefixtures("one_compute_thread")


@pytest.fixture
def lines() -> list[dict[str, Any]]:
    return []


def finalized(run: Run, lines: list[dict[str, Any]]) -> dict[str, Any]:
    return finalize.finalize(run.directory, progress=lines.append)


def final_vector(run: Run) -> torch.Tensor:
    tensors = model_file.load_model(run.directory / "final" / "model.safetensors").tensors
    return torch.cat([tensors[name].flatten() for name in run.flat.schema.names])


def test_with_push_sum_the_final_model_is_the_mean_that_gossip_has_kept(run: Run, lines: list[dict[str, Any]]) -> None:
    for rank, (offset, weight) in enumerate([(0.0, 0.5), (0.25, 0.5), (0.5, 2.0)]):
        run.export(rank, offset, weight=weight)
    finalized(run, lines)
    assert torch.allclose(final_vector(run), run.start + (0.25 * 0.5 + 0.5 * 2.0) / 3)


@pytest.mark.slow
def test_a_network_with_shared_weights_and_buffers_that_torch_does_not_save_has_a_final_model(
    tmp_path: Path, lines: list[dict[str, Any]], monkeypatch: pytest.MonkeyPatch
) -> None:
    def make(space: spaces.Box) -> nn.Module:
        first, second = nn.Linear(4, 4), nn.Linear(4, 4)
        second.weight = first.weight
        second.register_buffer("table", torch.ones(3), persistent=False)
        return nn.Sequential(first, nn.Tanh(), second)

    monkeypatch.setitem(sys.modules, "mynets", SimpleNamespace(make=make))  # type: ignore[arg-type]
    run = Run(tmp_path, make_plan(policy={"network": "mynets:make"}))
    run.export(0, 0.25)
    finalized(run, lines)
    with Player(run.plan.spec, 1) as player:
        assert load_newest(player, run.directory, run.plan).words == "final model"
    assert torch.equal(final_vector(run), run.start + 0.25)


@pytest.mark.slow
@pytest.mark.parametrize("weight", [-1.0, 0.0, 1e30, float("nan"), "heavy", None, [1.0]])
def test_an_invalid_weight_counts_as_one(run: Run, lines: list[dict[str, Any]], weight: Any) -> None:
    run.export(0, 0.0, weight=weight)
    run.export(1, 0.5)
    finalized(run, lines)
    assert torch.allclose(final_vector(run), run.start + 0.25)


@pytest.mark.slow
def test_models_in_a_folder_whose_name_is_not_utf_8_are_read(run: Run, lines: list[dict[str, Any]]) -> None:
    run.export(0, 0.0)
    moved = run.directory.rename(run.directory.with_name(os.fsdecode(b"q\xff")))
    assert finalize.finalize(moved, progress=lines.append)["averaged"] == [0]
    assert model_file.load_model(moved / "final" / "model.safetensors").record["globalSteps"] == 1000


@pytest.mark.slow
def test_the_final_model_is_the_learners_average(run: Run, lines: list[dict[str, Any]]) -> None:
    for rank, offset in enumerate([0.0, 0.25, 0.5]):
        run.export(rank, offset)
    card = finalized(run, lines)
    assert torch.allclose(final_vector(run), run.start + 0.25)
    assert card["averaged"] == [0, 1, 2]
    assert [line["event"] for line in lines if line["event"] != "playing"] == [  # that one comes by the clock
        "averaging",
        "evaluating",
        "evaluated",
        "evaluating",
        "evaluated",
        "done",
    ]


@pytest.mark.slow
def test_the_card_describes_the_model_and_its_scores(run: Run, lines: list[dict[str, Any]]) -> None:
    for rank in range(3):
        run.export(rank, global_steps=1000 + rank)
    finalized(run, lines)
    card = json.loads((run.directory / "final" / "card.json").read_text())
    assert (card["run"], card["uid"], card["seed"], card["learners"]) == ("test", "uid-1", 1, 3)
    assert card["spec"]["environment"]["id"] == "CartPole-v1"
    assert (card["globalSteps"], card["wallSeconds"]) == (1002, 62.0)
    assert card["schema"] == run.flat.schema.hash
    assert {"python", "torch", "gymnasium", "ale_py", "gala"} <= card["versions"].keys()
    for mode in ("greedy", "sampled"):
        assert card["evaluation"][mode]["mode"] == mode
        assert len(card["evaluation"][mode]["returns"]) == 2
    assert card["human"] is None


@pytest.mark.slow
def test_model_files_do_not_contain_environment_variables(tmp_path: Path, lines: list[dict[str, Any]]) -> None:
    pod = {"initContainers": [{"name": "fetch", "command": ["fetch", "--token=hunter2"]}]}
    worker = {"env": [{"name": "TOKEN", "value": "hunter2"}], "podTemplate": {"spec": pod}}
    run = Run(tmp_path, make_plan(learners=1, worker=worker))
    run.export(0)
    finalized(run, lines)
    written = [*run.learner(0).rglob("final/*"), *(run.directory / "final").iterdir()]
    assert len(written) == 4
    assert not [path for path in written if b"hunter2" in path.read_bytes()]


@pytest.mark.slow
def test_observation_statistics_are_part_of_the_final_model(run: Run, lines: list[dict[str, Any]]) -> None:
    run.export(0)
    finalized(run, lines)
    names = model_file.load_model(run.directory / "final" / "model.safetensors").tensors.keys()
    assert any(name.startswith("normalisation.") for name in names)


def spoil_with_nan(run: Run) -> str:
    run.export(1, math.nan)
    return "not finite"


def spoil_with_another_network(run: Run) -> str:
    other = make_plan(policy={"hiddenSizes": [8]})
    foreign = flat_state(other)
    model_file.export_model(run.learner(1), foreign, other, 1, Counters(progress={0: 1000}))
    return "another network"


def spoil_by_truncation(run: Run) -> str:
    path = run.export(1, 9.0)
    path.write_bytes(path.read_bytes()[:-100])
    return "truncated"


def spoil_with_garbage(run: Run) -> str:
    path = run.export(1, 9.0)
    path.write_bytes(b"not a model at all")
    return "not a model"


def spoil_with_tensors_of_eight_bits(run: Run) -> str:
    path = run.export(1, 9.0)
    with safetensors.safe_open(path, framework="pt") as file:
        metadata = file.metadata()
    tensors = {name: tensor.to(torch.float8_e4m3fn) for name, tensor in run.flat.tensors().items()}
    path.write_bytes(safetensors.torch.save(tensors, metadata=metadata))
    return "float8_e4m3fn"


def spoil_with_a_type_that_torch_lacks(run: Run) -> str:
    path = run.export(1, 9.0)
    header = json.dumps({"x": {"dtype": "F4", "shape": [2], "data_offsets": [0, 1]}}).encode()
    path.write_bytes(len(header).to_bytes(8, "little") + header + b"\0")
    return "not a model"


def spoil_with_other_tensors(run: Run, change: Callable[[dict[str, torch.Tensor]], object]) -> str:
    """Change a model's tensors but keep its schema hash."""
    path = run.export(1, 9.0)
    model = model_file.load_model(path)
    change(model.tensors)
    model_file.save_model(path, dataclasses.replace(model, description=None, omitted=None), run.plan.spec)
    return "another network"


def spoil_with_another_shape(run: Run) -> str:
    return spoil_with_other_tensors(run, lambda tensors: tensors.update({next(iter(tensors)): torch.zeros(3)}))


def spoil_with_a_tensor_missing(run: Run) -> str:
    return spoil_with_other_tensors(run, lambda tensors: tensors.popitem())


def spoil_with_a_tensor_too_many(run: Run) -> str:
    return spoil_with_other_tensors(run, lambda tensors: tensors.update(more=torch.zeros(2)))


def spoil_with_whole_numbers(run: Run) -> str:
    name = next(iter(run.flat.tensors()))
    return spoil_with_other_tensors(run, lambda tensors: tensors.update({name: tensors[name].int()}))


def spoil_by_absence(run: Run) -> str:
    return "left no final model"


def spoil_by_age(run: Run) -> str:
    run.export(1, 9.0, global_steps=500)
    return "ended at 500 of 1,000 steps"


@pytest.mark.slow
@pytest.mark.parametrize(
    "spoil",
    [
        spoil_with_nan,
        spoil_with_another_network,
        spoil_by_truncation,
        spoil_with_garbage,
        spoil_with_tensors_of_eight_bits,
        spoil_with_a_type_that_torch_lacks,
        spoil_with_another_shape,
        spoil_with_a_tensor_missing,
        spoil_with_a_tensor_too_many,
        spoil_with_whole_numbers,
        spoil_by_absence,
        spoil_by_age,
    ],
)
def test_a_model_that_cannot_be_used_is_named_and_left_out(
    run: Run, lines: list[dict[str, Any]], spoil: Callable[[Run], str]
) -> None:
    run.export(0, 0.0)
    run.export(2, 0.5)
    reason = spoil(run)
    card = finalized(run, lines)
    assert card["averaged"] == [0, 2]
    assert torch.allclose(final_vector(run), run.start + 0.25)
    (entry,) = [line for line in lines if line["event"] in ("refused", "missing")]
    assert entry["rank"] == 1
    assert reason in entry["reason"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("globalSteps", None),
        ("globalSteps", "x"),
        pytest.param("globalSteps", 10**400, id="no bound"),
        ("wallSeconds", None),
        ("wallSeconds", -1),
    ],
)
def test_a_learner_with_an_invalid_record_is_named_and_left_out(
    run: Run, lines: list[dict[str, Any]], key: str, value: Any
) -> None:
    run.export(0, 0.0)
    run.export(1, 9.0, record={key: value})
    run.export(2, 0.5)
    card = finalized(run, lines)
    assert (card["averaged"], card["globalSteps"], card["wallSeconds"]) == ([0, 2], 1000, 62.0)
    (entry,) = [line for line in lines if line["event"] == "refused"]
    assert entry["rank"] == 1
    assert f"invalid {key}: {str(value)[:20]}".replace("x", "'x'") in entry["reason"]


def test_a_run_without_any_model_is_an_error(run: Run, capsys: pytest.CaptureFixture[str]) -> None:
    assert finalize.main([str(run.directory)]) == 1
    assert "no learner" in capsys.readouterr().err
    assert not (run.directory / "final").exists()


@pytest.mark.slow
def test_the_command_prints_json_lines(run: Run, capsys: pytest.CaptureFixture[str]) -> None:
    run.export(0)
    assert finalize.main([str(run.directory)]) == 0
    printed = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert printed[0] == {"event": "missing", "rank": 1, "reason": "it has left no final model"}
    assert printed[-1]["event"] == "done"


def test_a_folder_that_is_no_run_is_the_users_mistake(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(UsageError, match=r"no plan\.json"):
        open_plan(tmp_path)
    assert finalize.main([str(tmp_path)]) == 2
    assert "not a run's folder" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"\xff\xfe{}", "not UTF-8"),
        (b"[" * 100_000, "cannot be read (RecursionError"),
        (b'{"format": 1, "learners": []}', "has no learners"),
    ],
)
@pytest.mark.parametrize("command", [finalize.main, evaluate.main])
def test_a_damaged_plan_is_reported(
    run: Run, capsys: pytest.CaptureFixture[str], command: Callable[[list[str]], int], content: bytes, message: str
) -> None:
    (run.directory / "plan.json").write_bytes(content)
    assert command([str(run.directory)]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert "plan.json" in line
    assert message in line


def test_averages_are_exact_where_float32_sums_are_not() -> None:
    values = [torch.tensor([1e8]), torch.tensor([1.0]), torch.tensor([-1e8])]
    mean = model_file.average([{"x": value, "count": torch.tensor(3)} for value in values])
    assert mean["x"].item() == pytest.approx(1 / 3)
    assert mean["x"].dtype == torch.float32
    assert mean["count"].item() == 3


def test_an_average_counts_each_model_by_its_weight() -> None:
    mean = model_file.average([{"x": torch.tensor([1.0, 2.0])}, {"x": torch.tensor([5.0, 6.0])}], [0.75, 0.25])
    assert mean["x"].tolist() == [2.0, 3.0]


def test_models_of_different_shapes_are_not_averaged() -> None:
    with pytest.raises(CheckpointError, match="different shapes"):
        model_file.average([{"x": torch.zeros(2)}, {"x": torch.zeros(3)}])


def test_a_learner_that_reached_the_total_steps_is_averaged_however_far_others_overshot(
    tmp_path: Path, lines: list[dict[str, Any]]
) -> None:
    run = Run(tmp_path, make_plan(totalSteps=1000))
    run.export(0, 0.5, global_steps=1000)
    run.export(1, 1.0, global_steps=1100)
    run.export(2, 9.0, global_steps=900)
    assert finalized(run, lines)["averaged"] == [0, 1]
    assert {"event": "refused", "rank": 2, "reason": "it ended at 900 of 1,000 steps"} in lines


@pytest.mark.slow
def test_stateless_ranks_are_not_reported_missing(tmp_path: Path, lines: list[dict[str, Any]]) -> None:
    run = Run(tmp_path, make_plan(algorithm="IMPALA"))
    run.export(0)
    assert finalized(run, lines)["averaged"] == [0]
    assert "missing" not in [line["event"] for line in lines]


@pytest.mark.slow
def test_threads_and_processes_left_by_an_environment_do_not_block_the_exit(tmp_path: Path) -> None:
    (tmp_path / "litter.py").write_text(
        """
import multiprocessing, threading, time
import gymnasium
from gymnasium.envs.classic_control import CartPoleEnv

class Litter(CartPoleEnv):
    def __init__(self, **options):
        super().__init__(**options)
        for kind in (threading.Thread, multiprocessing.Process):
            kind(target=time.sleep, args=(600,)).start()

gymnasium.register("Litter-v0", Litter)
"""
    )
    run = Run(tmp_path, make_plan())
    run.export(0)
    plan = tmp_path / "plan.json"
    plan.write_text(plan.read_text().replace("CartPole-v1", "litter:Litter-v0"))
    command = [sys.executable, "-m", "gala_worker.finalize", str(tmp_path)]
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=280, check=False)
    assert (ended.returncode, ended.stderr) == (0, "")


def test_the_card_of_a_run_with_code_has_the_bundle_s_hash() -> None:
    models = {0: model_file.StoredModel(tensors={}, schema_hash="", spec={}, record={})}
    card = finalize.make_card(make_plan(code={"bundle": {"sha256": "ab" * 32}}), models, "")
    assert (card["format"], card["code"]) == (12, {"sha256": "ab" * 32})
    card = finalize.make_card(make_plan(), models, "")
    assert (card["format"], "code" in card) == (12, False)
