"""The end of `gala run`: deadlines, the final evaluation, score limits and stragglers."""

from __future__ import annotations

import json
import signal
import sys

import pytest

from gala import TrainingRun, local
from gala.errors import NEW_RUN, RunError, UsageError
from gala.plan import RunPlan
from gala.run_folder.rundir import RunDirectory
from gala.run_folder.summaries import check_min_return
from local_machine import FAKE_GALA, Machine, alive
from local_run import a_run


@pytest.mark.slow
def test_a_run_past_its_deadline_fails(machine: Machine) -> None:
    launcher = machine.gala()
    machine.wait_for_start(0, 1)
    assert machine.call("--set", "spec.runPolicy.activeDeadlineSeconds=1")[0] == 0
    text = machine.wait_for_exit(launcher, 1)
    assert "activeDeadlineSeconds" in text
    assert [len(machine.events(rank, "stopped")) for rank in (0, 1)] == [1, 1]
    assert machine.record()["state"] == "failed"
    code, _, error = machine.call("--set", "spec.runPolicy.activeDeadlineSeconds=1")
    assert code == 2
    assert "raise it to resume" in error
    assert len(machine.events(0, "started")) == 1


def test_the_best_model_of_a_trainer_is_offered_only_where_there_is_one(machine: Machine) -> None:
    machine.script("all", "finish")
    own = ("--set", "spec.algorithm=GALA", "--set", "spec.trainer.id=mine:Own")
    text = machine.wait_for_exit(machine.gala(*own), 0)
    assert "train again with 4 learners" in text
    assert "gala evaluate" not in text
    (machine.run / "best").mkdir()
    (machine.run / "best" / "model.safetensors").touch()
    assert "gala evaluate runs/pole --best" in machine.wait_for_exit(
        machine.gala(*own, "--set", "spec.totalSteps=2000000"), 0
    )


def test_a_failing_final_evaluation_is_an_error_that_the_same_command_repeats(machine: Machine) -> None:
    launcher = machine.gala()
    machine.wait_for_start(0, 1)
    (machine.folder / "fake-finalize").touch()
    machine.script("all", "finish")
    text = machine.wait_for_exit(launcher, 1)
    assert "the evaluation of the final model has failed: no simulators left" in text
    assert machine.record()["state"] == "failed"
    (machine.folder / "fake-finalize").unlink()
    machine.wait_for_exit(machine.gala(), 0)
    assert machine.record()["state"] == "finished"


@pytest.mark.slow
def test_the_resume_command_omits_force(machine: Machine) -> None:
    resume = "gala run runs/pole/galarun.yaml"
    launcher = machine.gala("--force")
    machine.wait_for_start(0, 1)
    launcher.send_signal(signal.SIGINT)
    assert f"; {resume} resumes" in machine.wait_for_exit(launcher, 130)
    machine.script("all", "finish")
    (machine.folder / "fake-finalize").touch()
    assert f"; {resume} tries again" in machine.wait_for_exit(machine.gala("--force"), 1)
    (machine.folder / "fake-finalize").unlink()
    text = machine.wait_for_exit(machine.gala("--force", "--set", "spec.evaluation.minReturn=20"), 1)
    assert f"; {resume} with a larger spec.totalSteps continues training" in text


@pytest.mark.processes
def test_the_resume_command_of_a_run_with_a_generated_name_uses_its_stored_document(machine: Machine) -> None:
    machine.script("all", "finish")
    worker = (sys.executable, str(FAKE_GALA.with_name("fake_worker.py")))
    commands = local.Commands(worker=worker, finalize=("false",), check=())
    with pytest.raises(RunError, match=r"gala run runs/pole/galarun\.yaml tries again"):
        local.start(a_run(learners=1), output=machine.run.parent, commands=commands, generated_name=True)


def test_generate_name_on_the_command_line_gives_a_resume_command_with_the_generated_name(machine: Machine) -> None:
    document = machine.folder / "pole.yaml"
    document.write_text(document.read_text().replace("{name: pole}", "{generateName: pole-}"))
    (machine.folder / "fake-finalize").touch()
    machine.script("all", "finish")
    text = machine.wait_for_exit(machine.gala(), 1)
    (run,) = machine.run.parent.iterdir()
    assert f"gala run runs/{run.name}/galarun.yaml tries again" in text


def test_a_final_evaluation_that_leaves_no_model_has_failed_whatever_its_exit_code(machine: Machine) -> None:
    launcher = machine.gala()
    machine.wait_for_start(0, 1)
    (machine.folder / "fake-exit").touch()
    machine.script("all", "finish")
    assert "the evaluation of the final model has failed: exit code 0" in machine.wait_for_exit(launcher, 1)


@pytest.mark.processes
def test_a_killed_final_evaluation_suggests_a_lack_of_memory(machine: Machine) -> None:
    (machine.folder / "fake-kill").touch()
    machine.script("all", "finish")
    text = machine.wait_for_exit(machine.gala(), 1)
    assert "the final model has failed: it was killed by signal 9 (was there enough memory?); see runs/pole/" in text


def test_a_long_final_evaluation_shows_progress_despite_environment_output(machine: Machine) -> None:
    (machine.folder / "fake-wait").touch()
    machine.script("all", "finish")
    screen = machine.folder / "screen"
    with screen.open("w") as stdout:
        launcher = machine.gala(stdout=stdout)
    machine.eventually(lambda: " 9 of 10 episodes\n" in screen.read_text())
    (machine.folder / "fake-wait").unlink()
    assert launcher.wait() == 0
    assert "chatter" not in screen.read_text()


def test_the_deadline_counts_in_the_final_evaluation_too(machine: Machine) -> None:
    """An environment may hang there."""
    (machine.folder / "fake-wait").touch()
    launcher = machine.gala("--set", "spec.runPolicy.activeDeadlineSeconds=4")
    machine.wait_for_start(0, 1)
    machine.script("all", "finish")
    text = machine.wait_for_exit(launcher, 1)
    assert "averaging and evaluating the final model" in text
    assert "activeDeadlineSeconds" in text
    assert machine.record()["state"] == "failed"


@pytest.mark.parametrize(("least", "succeeds"), [(19.5, True), (19.6, False)])
def test_a_final_score_below_min_return_fails_the_run_and_keeps_its_results(
    machine: Machine, least: float, succeeds: bool
) -> None:
    launcher = machine.gala("--set", f"spec.evaluation.minReturn={least}")
    machine.wait_for_start(0, 1)
    machine.script("all", "finish")
    text = machine.wait_for_exit(launcher, 0 if succeeds else 1)
    assert "mean return 19.5 ± 0.5 over 10 episodes" in text
    assert machine.record()["state"] == ("finished" if succeeds else "failed")
    assert ("spec.evaluation.minReturn: the final model's mean return is 19.5, below 19.6" in text) is not succeeds
    if not succeeds:
        machine.wait_for_exit(machine.gala("--set", "spec.evaluation.minReturn=19"), 0)


@pytest.mark.parametrize(
    ("verdict", "gate", "code"), [("worse", "true", 1), ("worse", "false", 0), ("better", "true", 0)]
)
def test_a_model_that_is_worse_than_the_controller_can_fail_the_run(machine: Machine, verdict, gate, code) -> None:
    (machine.folder / "fake-card").write_text(json.dumps({"controller": {"verdict": verdict}}))
    machine.script("all", "finish")
    options = "--set", "spec.environment.controller.id=zero", "--set", f"spec.evaluation.failIfWorse={gate}"
    text = machine.wait_for_exit(machine.gala(*options), code)
    assert f"  verdict         {verdict} than the controller" in text
    assert ("spec.evaluation.failIfWorse: the final model is worse" in text) == bool(code)
    assert machine.record()["state"] == ("failed" if code else "finished")


@pytest.mark.slow
def test_reaching_stop_at_return_ends_the_run(machine: Machine) -> None:
    command = ("--set", "spec.evaluation.stopAtReturn=20", "--set", "spec.evaluation.everySteps=300")
    launcher = machine.gala(*command)
    machine.wait_for_start(0, 1)
    (machine.folder / "fake-finalize").touch()
    machine.script(0, "score 19.9")
    machine.script(1, "score 20")
    assert "the model at 300 steps has a mean return of at least 20" in machine.wait_for_exit(launcher, 1)
    assert [len(machine.events(rank, "finished")) for rank in (0, 1)] == [1, 1]
    (machine.folder / "fake-finalize").unlink()
    machine.script(1)
    machine.wait_for_exit(machine.gala(*command), 0)  # no worker reports a score, so the stored early end applies
    code, _, error = machine.call(*command)
    assert code == 2
    assert "continue training with --set spec.evaluation.stopAtReturn=null" in error
    machine.script("all", "finish")
    machine.script(0, "finish")
    machine.script(1, "finish")
    assert "pole resumes" in machine.wait_for_exit(machine.gala(), 0)
    code, _, error = machine.call()
    assert (code, "N above 1000000" in error) == (2, True)


@pytest.mark.slow
def test_a_run_that_ended_early_resumes_only_with_a_higher_target_or_more_steps(machine: Machine) -> None:
    def command(enough: float, least: float) -> tuple[str, ...]:
        fields = {"everySteps": 300, "stopAtReturn": enough, "minReturn": least}
        return tuple(word for name, value in fields.items() for word in ("--set", f"spec.evaluation.{name}={value}"))

    def ends_at() -> int | None:
        return RunPlan.from_json((machine.run / "plan.json").read_text()).ends_at

    machine.script("all", "score 20")
    assert "with a larger spec.totalSteps continues training" in machine.wait_for_exit(
        machine.gala(*command(20, 20)), 1
    )
    machine.script("all", "finish")
    machine.wait_for_exit(machine.gala(*command(19, 20)), 1)
    assert ends_at() == 300
    machine.wait_for_exit(machine.gala(*command(19, 19), "--set", "spec.totalSteps=2000000"), 0)
    assert ends_at() is None


def test_a_callback_ends_the_run_and_a_change_of_kwargs_is_offered_its_model(machine: Machine) -> None:
    command = ("--set", "spec.callbacks=[{id: 'my:Stop'}]")
    machine.script(1, 'status {"finishRequest": {"callback": "my:Stop", "globalSteps": 7}}')
    assert "the callback my:Stop has asked for the end at 7 steps" in machine.wait_for_exit(machine.gala(*command), 0)
    code, _, error = machine.call(*command)
    assert (code, "continue training with --set spec.callbacks=null" in error) == (2, True)
    for file in ("final/model.safetensors", "learner-0/final/model.safetensors"):
        (machine.run / file).parent.mkdir(exist_ok=True)
        (machine.run / file).touch()
    for more in ((), ("--set", "spec.totalSteps=2000000")):
        code, _, error = machine.call(*command, "--set", "spec.environment.kwargs.level=2", *more)
        assert (code, f"--set spec.policy.pretrained={machine.run}/final/model.safetensors" in error) == (2, True)


@pytest.mark.slow
def test_finish_ends_an_active_run_from_another_process_and_refuses_a_stopped_one(machine: Machine) -> None:
    launcher = machine.gala()
    machine.wait_for_start(0, 1)
    launcher.send_signal(signal.SIGINT)
    machine.wait_for_exit(launcher, 130)
    run = TrainingRun(machine.run)
    with pytest.raises(UsageError, match=r"is not running.*spec.runPolicy.finishAtSteps="):
        run.finish()
    launcher = machine.gala()
    machine.eventually(lambda: len(machine.events(0, "started")) == 2)
    run.finish()
    assert "spec.runPolicy.finishAtSteps unset -> " in machine.wait_for_exit(launcher, 0)
    last = RunPlan.from_json((machine.run / "plan.json").read_text())
    assert (run.state, last.ends_at, last.spec.total_steps) == ("finished", last.spec.run_policy.finish_at_steps, 10**6)
    run.finish()  # as from a callback that is called once more


def test_a_learner_that_does_not_notice_the_end_is_stopped(machine: Machine) -> None:
    (machine.folder / "fake-hurry").touch()
    launcher = machine.gala()
    machine.wait_for_start(0, 1)
    machine.script(0, "finish")
    assert "learner 1 is still running after the total steps were reached" in machine.wait_for_exit(launcher, 0)
    assert machine.events(1, "stopped")


@pytest.mark.processes
def test_a_run_whose_working_directory_is_removed_reaches_its_end(machine: Machine) -> None:
    elsewhere = machine.folder / "elsewhere"
    elsewhere.mkdir()
    launcher = machine.gala("--output", "../runs", document="../pole.yaml", cwd=elsewhere)
    machine.wait_for_start(0, 1)
    elsewhere.rmdir()
    machine.script("all", "finish")
    assert f"gala evaluate {machine.run}" in machine.wait_for_exit(launcher, 0)


@pytest.mark.processes
def test_a_run_whose_folder_is_renamed_ends_and_is_resumed_there(machine: Machine) -> None:
    """Otherwise the next run of that name would share its folder and checkpoints."""
    launcher = machine.gala()
    machine.wait_for_start(0, 1)
    workers = machine.pid(0), machine.pid(1)
    machine.run.rename(machine.run.with_name("moved"))
    assert "gala run NEW/galarun.yaml --name NEW resumes" in machine.wait_for_exit(launcher, 1)
    assert not any(map(alive, workers))
    assert not machine.run.exists()
    machine.script("all", "finish")
    assert "moved resumes" in machine.wait_for_exit(
        machine.gala("--name", "moved", document="runs/moved/galarun.yaml"), 0
    )


@pytest.mark.processes
def test_a_run_whose_lock_is_removed_ends_with_a_checkpoint(machine: Machine) -> None:
    launcher = machine.gala()
    machine.wait_for_start(0, 1)
    (machine.run / "launcher.lock").unlink()
    assert "launcher.lock is gone" in machine.wait_for_exit(launcher, 1)
    assert [len(machine.events(rank, "stopped")) for rank in (0, 1)] == [1, 1]


@pytest.mark.parametrize(("cause", "is_retried"), [("the simulator has crashed", True), (f"{NEW_RUN} less", False)])
def test_a_failure_that_needs_a_new_run_advises_no_resume(tmp_path, cause, is_retried):
    directory = RunDirectory(tmp_path)
    directory.card_file.parent.mkdir()
    directory.card_file.write_text(json.dumps({"evaluationError": cause}))
    message = check_min_return(directory, None, "gala run")
    assert cause in message
    assert ("tries again" in message) == is_retried
