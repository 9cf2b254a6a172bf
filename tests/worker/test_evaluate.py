"""`gala evaluate`: the choice of parameters, the output and the errors."""

from __future__ import annotations

import io
import json
import math
import os
import re
import signal
import subprocess
import sys
from functools import partial
from pathlib import Path
from typing import Any

import gymnasium
import pytest
import torch
from gymnasium.envs.classic_control import CartPoleEnv
from gymnasium.envs.registration import EnvSpec

from ended_run import Run, make_plan
from gala import scores
from gala.errors import RunError, UsageError
from gala_worker import evaluate, finalize
from gala_worker.evaluation import command, video
from gala_worker.evaluation.results.result import EvaluationResult
from gala_worker.players import Player, load_newest
from toy_environments import Flawed

pytestmark = pytest.mark.usefixtures("one_compute_thread")


@pytest.mark.slow
def test_a_finished_run_is_evaluated_as_its_card_says(run: Run, capsys: pytest.CaptureFixture[str]) -> None:
    run.export(0)
    card = finalize.finalize(run.directory)
    arguments = [str(run.directory), "--episodes", "2", "--sampled", "--json", "--replay"]
    assert evaluate.main(arguments) == 0
    printed = json.loads(capsys.readouterr().out)
    assert printed["source"] == "final model"
    assert printed["returns"] == card["evaluation"]["sampled"]["returns"]


def test_the_score_that_a_trainer_gives_is_one_line_however_long(capsys: pytest.CaptureFixture[str]) -> None:
    scores = EvaluationResult(environment_id="mine.classifiers:Own", mode="greedy", returns=(1, 2), episode_steps=())
    command._print_scores("classifier", "best intermediate model, at 800,000 steps", scores)
    assert capsys.readouterr().out.endswith("at 800,000 steps: score 1.5, mean of 2\n")


@pytest.mark.slow
def test_ctrl_c_while_torch_is_imported_ends_it_without_a_traceback(run: Run, tmp_path: Path) -> None:
    """Uses a slow fake torch that turns an interrupt into an ImportError."""
    # In short sleeps: Python handles a signal that comes just before one begins when it is over.
    slow = "import time\ntry:\n    print('importing', flush=True)\n    for _ in range(6000): time.sleep(0.01)\n"
    (tmp_path / "torch.py").write_text(f"{slow}except KeyboardInterrupt:\n    raise ImportError('no torch')\n")
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join([str(tmp_path), *sys.path])}
    command = [sys.executable, "-P", "-m", "gala_worker.evaluate", str(run.directory)]
    with subprocess.Popen(
        command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as playing:
        assert playing.stdout is not None
        assert playing.stdout.readline() == "importing\n"
        playing.send_signal(signal.SIGINT)
        _, message = playing.communicate()
    assert (playing.returncode, message) == (130, "")


@pytest.mark.slow
def test_the_documented_program_runs_a_trained_policy(
    run: Run, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    run.export(0)
    finalize.finalize(run.directory)
    runs = run.directory / "somewhere" / "runs"
    runs.mkdir(parents=True)
    (runs / "quickstart").symlink_to(run.directory)
    monkeypatch.chdir(runs.parent)
    document = (Path(__file__).parents[2] / "docs/reference/models.md").read_text()
    program = document[document.index("## A trained policy in a program of your own") :].split("```python\n")[1]
    exec(program.split("```")[0], {})
    said = capsys.readouterr().out
    assert said.startswith("final model\n[Episode(return_=")


@pytest.mark.slow
def test_the_table_shows_every_episode_and_the_mean(run: Run, capsys: pytest.CaptureFixture[str]) -> None:
    run.export(0)
    card = finalize.finalize(run.directory)
    assert evaluate.main([str(run.directory), "--episodes", "2", "--replay"]) == 0
    text = capsys.readouterr().out
    assert f"{scores.format_score(card['evaluation']['greedy']['meanReturn'])} ±" in text
    assert "greedy" in text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("steps", "source"), [(1000, "final model"), (1001, "average of 1 of 3 learners' checkpoints")]
)
def test_an_extended_run_is_evaluated_by_its_newest_state(run: Run, steps: int, source: str) -> None:
    run.export(0, 0.25, global_steps=1000)
    finalize.finalize(run.directory)
    run.save_checkpoint(0, 0.5, steps)
    with Player(run.plan.spec, 1) as player:
        assert load_newest(player, run.directory, run.plan).words.startswith(source)
        assert torch.allclose(player._flat.vector, run.start + (0.25 if source == "final model" else 0.5))


def test_a_later_checkpoint_of_a_straggler_is_not_taken_for_a_newer_state(run: Run) -> None:
    total = run.plan.spec.total_steps
    run.export(0, 0.25, global_steps=total)
    finalize.finalize(run.directory)
    run.save_checkpoint(1, 0.5, total + 40)
    with Player(run.plan.spec, 1) as player:
        assert load_newest(player, run.directory, run.plan)[:2] == ("final model", total)


@pytest.mark.slow
def test_an_ascii_or_full_stdout_causes_no_traceback(
    run: Run, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    run.export(0)
    finalize.finalize(run.directory)
    arguments = [str(run.directory), "--episodes", "1"]
    written = io.BytesIO()
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(written, encoding="ascii"))
    assert evaluate.main(arguments) == 0
    assert b" ? 0.0" in written.getvalue()

    with Path("/dev/full").open("w") as full:
        monkeypatch.setattr(sys, "stdout", full)
        with pytest.raises(SystemExit, match="1"):
            evaluate.main(arguments)
    assert capsys.readouterr().err == "error: the output cannot be written: No space left on device\n"


def test_an_unfinished_run_is_evaluated_by_the_average_of_its_newest_checkpoints(run: Run) -> None:
    run.save_checkpoint(0, 5.0, 80)
    run.save_checkpoint(0, 0.5, 160)
    run.save_checkpoint(2, 1.0, 240)
    with Player(run.plan.spec, 1) as player:
        source = load_newest(player, run.directory, run.plan)
        assert torch.allclose(player._flat.vector, run.start + 0.75)
    assert source[:2] == ("average of 2 of 3 learners' checkpoints at 240 steps", 240)


def test_a_stale_checkpoint_is_not_averaged(tmp_path: Path) -> None:
    run = Run(tmp_path, make_plan(checkpoint={"everySteps": 100}))
    run.save_checkpoint(0, 0.5, 500)
    run.save_checkpoint(1, 1.0, 300)
    run.save_checkpoint(2, 9.0, 299)
    with Player(run.plan.spec, 1) as player:
        source = load_newest(player, run.directory, run.plan)
        assert torch.allclose(player._flat.vector, run.start + 0.75)
    assert source.words == "average of 2 of 3 learners' checkpoints at 500 steps"


def test_checkpoints_of_push_sum_are_averaged_by_their_weights(run: Run) -> None:
    run.save_checkpoint(0, 0.0, 80, weight=0.5)
    run.save_checkpoint(1, 0.25, 80, weight=0.5)
    run.save_checkpoint(2, 0.5, 80, weight=2.0)
    with Player(run.plan.spec, 1) as player:
        load_newest(player, run.directory, run.plan)
        assert torch.allclose(player._flat.vector, run.start + (0.25 * 0.5 + 0.5 * 2.0) / 3)


def test_a_run_without_a_model_reports_the_checkpoint_interval(run: Run, capsys: pytest.CaptureFixture[str]) -> None:
    assert evaluate.main([str(run.directory)]) == RunError.exit_code
    assert "every 1,000,000 steps or 300 s, and" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("option", "value", "bounds"),
    [
        ("--seed", "-1", "from 0 to 2147483647"),
        ("--seed", str(2**31), "from 0 to 2147483647"),
        ("--seed", "9" * 5000, "from 0 to 2147483647"),
        ("--seed", "x", "from 0 to 2147483647"),
        ("--episodes", "0", "from 1 to"),
    ],
)
def test_a_number_out_of_bounds_is_refused(
    run: Run, capsys: pytest.CaptureFixture[str], option: str, value: str, bounds: str
) -> None:
    with pytest.raises(SystemExit) as end:
        evaluate.main([str(run.directory), f"{option}={value}"])
    assert end.value.code == 2
    message = capsys.readouterr().err.splitlines()[-1]
    assert f"argument {option}: must be a whole number {bounds}" in message
    assert f"got '{value[:20]}" in message


def test_an_unreadable_final_model_is_reported(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    def locked(path: Path) -> bool:
        raise PermissionError(13, "Permission denied", str(path))

    with Player(run.plan.spec, 1) as player, monkeypatch.context() as patched:
        patched.setattr(Path, "exists", locked)
        with pytest.raises(UsageError, match=r"model\.safetensors: cannot be read: Permission denied$"):
            load_newest(player, run.directory, run.plan)


@pytest.mark.slow
def test_a_run_with_non_finite_rewards_has_no_score(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Finalisation still succeeds, and its card is valid JSON."""

    def strict(constant: str) -> None:
        raise AssertionError(f"{constant} is no JSON")

    spec = EnvSpec("GalaFlawed-v0", entry_point=partial(Flawed, reward=math.nan), disable_env_checker=True)
    monkeypatch.setitem(gymnasium.registry, "GalaFlawed-v0", spec)
    run = Run(tmp_path, make_plan("GalaFlawed-v0"))
    run.export(0)
    assert finalize.main([str(tmp_path)]) == 0
    printed = [json.loads(line, parse_constant=strict) for line in capsys.readouterr().out.splitlines()]
    assert printed[-1]["event"] == "done"
    card = json.loads((tmp_path / "final" / "card.json").read_text(), parse_constant=strict)
    assert card["evaluation"]["greedy"]["meanReturn"] is None
    assert card["evaluation"]["greedy"]["returns"] == [None, None]
    assert evaluate.main([str(tmp_path), "--episodes", "3", "--json"]) == RunError.exit_code
    said = capsys.readouterr()
    message = "error: test has no score: GalaFlawed-v0 .*non-finite reward in 3 of 3 episodes\n"
    assert said.out == ""
    assert re.fullmatch(message, said.err)


@pytest.mark.slow
def test_a_failing_environment_is_reported_in_one_line(
    run: Run, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    run.export(0)
    finalize.finalize(run.directory)

    def fails(*_: object) -> None:
        raise ValueError("no such level")

    monkeypatch.setattr(CartPoleEnv, "step", fails)
    assert evaluate.main([str(run.directory), "--episodes", "1"]) == 1
    message = capsys.readouterr().err
    assert message.startswith("error: all 10 evaluation episodes failed, the last with ValueError: no such level (")
    assert len(message.splitlines()) == 1


def test_an_environment_may_change_the_working_directory(
    run: Run, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Wanderer(CartPoleEnv):
        def __init__(self, **options: Any) -> None:
            super().__init__(**options)
            os.chdir(tmp_path_factory.mktemp("elsewhere"))

    monkeypatch.chdir(run.directory.parent)
    monkeypatch.setitem(gymnasium.registry, "CartPole-v1", EnvSpec("CartPole-v1", entry_point=Wanderer))
    run.save_checkpoint(0, 0.5, 80)
    assert evaluate.main([run.directory.name, "--episodes", "1", "--video", "play.gif"]) == 0
    assert (run.directory.parent / "play.gif").exists()


def test_an_unknown_run_is_the_users_mistake(capsys: pytest.CaptureFixture[str]) -> None:
    assert evaluate.main(["no-such-run"]) == 2
    assert capsys.readouterr().err.startswith("error: there is no run no-such-run")
    assert evaluate.main(["x" * 300]) == 2
    assert "cannot be read: File name too long" in capsys.readouterr().err


def test_a_run_may_be_named_by_its_name(
    run: Run, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    run.save_checkpoint(0, 0.0, 80)
    monkeypatch.setattr(command, "RUNS_DIR", run.directory.parent)
    assert evaluate.main([run.directory.name, "--episodes", "1", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["run"] == "test"


def test_an_invalid_video_path_is_refused_before_evaluating(run: Run, capsys: pytest.CaptureFixture[str]) -> None:
    """The run has no model either, which would be the next error."""
    assert evaluate.main([str(run.directory), "--video", "play.avi"]) == 2
    assert "must end in .gif or .mp4" in capsys.readouterr().err


@pytest.mark.parametrize("arguments", [[], ["--json"]])
def test_the_scores_are_printed_even_if_the_recording_fails(
    run: Run, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, arguments: list[str]
) -> None:
    run.save_checkpoint(0, 0.5, 80)

    def fail(*_: Any, **options: Any) -> video.Video:
        raise UsageError("--video play.gif: cannot be written: the disk is full")

    monkeypatch.setattr(video, "record_video", fail)
    path = str(run.directory / "play.gif")
    assert evaluate.main([str(run.directory), "--episodes", "1", "--video", path, *arguments]) == 2
    said = capsys.readouterr()
    assert "the disk is full" in said.err
    assert ("meanReturn" if arguments else "mean") in said.out


def test_the_video_is_recorded_with_the_runs_policy(run: Run, capsys: pytest.CaptureFixture[str], monkeypatch) -> None:
    run.save_checkpoint(0, 0.5, 80)
    recorded: dict[str, Any] = {}

    def pretend(policy: Any, spec: Any, path: Path, **options: Any) -> video.Video:
        recorded.update(options, spec=spec, weight=policy.value_head.bias.item())
        return video.Video(path=path, seconds=2.0, result=None)

    monkeypatch.setattr(video, "record_video", pretend)
    path = run.directory / "play.gif"
    assert evaluate.main([str(run.directory), "--episodes", "1", "--sampled", "--seed", "9", "--video", str(path)]) == 0
    assert recorded == {"mode": "sampled", "seed": 9, "spec": run.plan.spec, "weight": 0.5}
    assert "longer than the video" in capsys.readouterr().out
