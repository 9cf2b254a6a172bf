"""`gala run` with a name that exists: it is refused, resumed, replaced, or passed to the active launcher."""

from __future__ import annotations

import json
import re
import resource
import signal
from pathlib import Path

import pytest

from gala.errors import UsageError
from gala.local.admission import amend
from gala.run_folder.rundir import RunDirectory, RunRecord
from gala.spec import load
from local_machine import DOCUMENT, Machine, ignores_sigterm

BACK = "; the previous run has been restored"


@pytest.mark.slow
def test_a_finished_run_is_not_overwritten_without_force(machine: Machine) -> None:
    launcher = machine.gala()
    machine.wait_for_start(0, 1)
    machine.script("all", "finish")
    machine.wait_for_exit(launcher, 0)
    uid = machine.record()["uid"]
    code, _, error = machine.call()
    assert code == 2
    assert "--force" in error
    assert "--name pole-2" in error
    assert len(error.splitlines()) == 1
    assert machine.record()["uid"] == uid

    machine.script("all")
    launcher = machine.gala("--name", "pole-2")
    machine.eventually(lambda: (machine.folder / "runs/pole-2/learner-1/notes.jsonl").exists())
    launcher.send_signal(signal.SIGINT)
    machine.wait_for_exit(launcher, 130)
    assert machine.record()["state"] == "finished"

    launcher = machine.gala("--force")
    machine.eventually(lambda: machine.uid() not in (None, uid))
    machine.wait_for_start(0, 1)
    assert not (machine.run / "final").exists()
    launcher.send_signal(signal.SIGINT)
    machine.wait_for_exit(launcher, 130)


def test_a_finished_run_resumes_with_more_total_steps(machine: Machine) -> None:
    machine.script("all", "finish")
    machine.wait_for_exit(machine.gala(), 0)
    uid = machine.record()["uid"]
    code, _, error = machine.call("--set", "spec.totalSteps=1000000")
    assert code == 2
    assert "continue training with --set spec.totalSteps=N, N above 1000000" in error
    messages = machine.wait_for_exit(machine.gala("--set", "spec.totalSteps=1500000"), 0)
    assert "pole resumes" in messages
    assert "spec.totalSteps 1000000 -> 1500000" in messages
    assert machine.record()["uid"] == uid
    assert [len(machine.events(rank, "started")) for rank in (0, 1)] == [2, 2]


@pytest.mark.slow
@pytest.mark.parametrize("end", ["mistake", "crash", "broken folder", "Ctrl-C"])
def test_a_replaced_run_is_restored_if_its_successor_never_trained(machine: Machine, end: str) -> None:
    launcher = machine.gala()
    machine.wait_for_start(0, 1)
    machine.script("all", "finish")
    machine.wait_for_exit(launcher, 0)
    before = machine.record()
    if end == "mistake":
        machine.script("all", "mute", "mistake error: there is no environment CartPol-v1")
        launcher = machine.gala("--force", "--set", "spec.environment.id=CartPol-v1")
        text = machine.wait_for_exit(launcher, 2)
        assert f"there is no environment CartPol-v1{BACK}" in text
    elif end == "crash":
        machine.script("all", "crash")
        text = machine.wait_for_exit(machine.gala("--force", "--set", "spec.runPolicy.backoffLimit=0"), 1)
        last = text.splitlines()[-1]
        assert last.startswith("error: no learner of pole is left: learner ")
        assert last.endswith(f"and is given up after 0 restarts{BACK}")
    elif end == "broken folder":
        machine.script("all", "mute")
        launcher = machine.gala("--force")
        machine.eventually(lambda: machine.uid() not in (None, before["uid"]))
        machine.wait_for_start(0, 1)
        (machine.run / "learner-2").touch()  # where a folder has to be
        assert machine.call("--learners", "3")[0] == 0
        text = machine.wait_for_exit(launcher, 1)
        assert "error: the launcher cannot continue: " in text
        assert text.endswith(f"{BACK}\n")
    else:
        machine.script("all", "mute")
        launcher = machine.gala("--force")
        machine.eventually(lambda: machine.uid() not in (None, before["uid"]))
        machine.wait_for_start(0, 1)
        launcher.send_signal(signal.SIGINT)
        assert BACK in machine.wait_for_exit(launcher, 130)
    assert machine.record() == before
    assert (machine.run / "final" / "card.json").exists()

    machine.script("all")
    launcher = machine.gala("--force")
    machine.eventually(lambda: machine.uid() not in (None, before["uid"]))
    machine.eventually(lambda: not (machine.run / ".replaced").exists())
    launcher.send_signal(signal.SIGINT)
    machine.wait_for_exit(launcher, 130)
    assert machine.record()["uid"] != before["uid"]


def test_a_change_that_comes_while_the_run_is_evaluated_is_refused(machine: Machine) -> None:
    (machine.folder / "fake-wait").touch()
    launcher = machine.gala()
    machine.wait_for_start(0, 1)
    machine.script("all", "finish")
    machine.eventually(lambda: machine.record().get("isEnding"))
    code, _, error = machine.call("--learners", "5")
    assert code == 2
    assert "run pole has finished training and is being evaluated" in error
    (machine.folder / "fake-wait").unlink()
    machine.wait_for_exit(launcher, 0)
    assert "isEnding" not in machine.record()


@pytest.mark.parametrize("reason", ["Ctrl-C", "deadline"])
@pytest.mark.processes
def test_a_change_that_comes_while_the_workers_stop_is_refused(machine: Machine, reason: str) -> None:
    machine.script(0, "deaf")
    launcher = machine.gala()
    machine.wait_for_start(0, 1)
    machine.eventually(lambda: ignores_sigterm(machine.pid(0)))
    if reason == "Ctrl-C":
        launcher.send_signal(signal.SIGINT)
    else:
        assert machine.call("--set", "spec.runPolicy.activeDeadlineSeconds=1")[0] == 0
    machine.eventually(lambda: machine.record().get("isStopping"))
    code, out, error = machine.call("--learners", "3")
    assert (code, out) == (2, "")
    assert error.startswith("error: run pole is being stopped;")
    assert "the same command resumes" in error
    assert len(error.splitlines()) == 1
    launcher.send_signal(signal.SIGINT)
    launcher.send_signal(signal.SIGTERM)
    machine.wait_for_exit(launcher, 130 if reason == "Ctrl-C" else 1)
    assert "isStopping" not in machine.record()
    assert not machine.events(2)


def test_a_call_while_the_launcher_ends_is_asked_to_retry(tmp_path: Path) -> None:
    directory = RunDirectory(tmp_path / "pole")
    directory.path.mkdir()
    (tmp_path / "pole.yaml").write_text(DOCUMENT)
    run = load(tmp_path / "pole.yaml")
    directory.write_run(run)
    directory.write_record(RunRecord(uid="u", state="finished", start_time=1.0))
    with pytest.raises(UsageError, match="run pole is starting or ending; try again in a moment"):
        amend(directory, run, force=False, asked=())


def test_an_active_experiment_folder_is_not_mistaken_for_a_starting_run(tmp_path: Path) -> None:
    (tmp_path / "pole.yaml").write_text(DOCUMENT)
    directory = RunDirectory(tmp_path / "pole")
    directory.path.mkdir()
    (directory.path / "experiment.json").write_text("{}")
    with pytest.raises(UsageError, match="pole exists and is not a run directory; use another --name"):
        amend(directory, load(tmp_path / "pole.yaml"), force=False, asked=())


def test_a_stopped_run_is_not_ended_by_a_document_that_asks_for_fewer_steps(machine: Machine) -> None:
    launcher = machine.gala("--set", "spec.totalSteps=2000000")
    machine.wait_for_start(0, 1)
    launcher.send_signal(signal.SIGINT)
    machine.wait_for_exit(launcher, 130)
    code, out, error = machine.call()
    assert (code, out) == (2, "")
    assert "spec.totalSteps 2000000 -> 1000000; give --set spec.totalSteps=2000000 again" in error
    launcher = machine.gala("--set", "spec.totalSteps=1500000")
    machine.wait_for_start(0, 1, times=2)
    launcher.send_signal(signal.SIGINT)
    machine.wait_for_exit(launcher, 130)


def test_a_run_that_reached_its_total_steps_refuses_new_learners(machine: Machine) -> None:
    launcher = machine.gala()
    machine.wait_for_start(0, 1)
    launcher.send_signal(signal.SIGINT)
    machine.wait_for_exit(launcher, 130)
    (machine.run / "learner-0/checkpoints/step-000001000000").mkdir()
    code, _, error = machine.call("--learners", "3")
    assert code == 2
    assert "has already taken its 1,000,000 steps" in error
    assert "raise spec.totalSteps, or leave spec.learners as it was" in error


def test_a_run_that_reached_its_target_return_refuses_new_learners(machine: Machine) -> None:
    command = ("--set", "spec.evaluation.stopAtReturn=20", "--set", "spec.evaluation.everySteps=300")
    machine.script("all", "score 20")
    (machine.folder / "fake-finalize").touch()
    machine.wait_for_exit(machine.gala(*command), 1)
    (machine.run / "learner-0/checkpoints/step-000000000300").mkdir(parents=True)
    code, _, error = machine.call(*command, "--learners", "3")
    assert (code, "has already taken its 300 steps" in error) == (2, True)


def test_a_run_with_checkpoints_refuses_changed_immutable_fields(machine: Machine) -> None:
    launcher = machine.gala()
    machine.wait_for_start(0, 1)
    launcher.send_signal(signal.SIGINT)
    machine.wait_for_exit(launcher, 130)
    code, _, error = machine.call("--set", "spec.seed=2", "--set", "spec.environment.id=Acrobot-v1")
    assert code == 2
    assert "spec.environment.id CartPole-v1 -> Acrobot-v1, spec.seed 1 -> 2" in error
    assert "--force" in error
    assert len(error.splitlines()) == 1


@pytest.mark.slow
def test_editing_the_stored_document_does_not_bypass_immutable_fields(machine: Machine) -> None:
    launcher = machine.gala()
    machine.wait_for_start(0, 1)
    document = machine.run / "galarun.yaml"
    document.write_text(document.read_text().replace("seed: 1", "seed: 2"))
    code, out, _ = machine.call("--learners", "3")
    assert code == 0, "its workers still have the seed of the first call"
    assert "spec.learners 2 -> 3" in out
    launcher.send_signal(signal.SIGINT)
    machine.wait_for_exit(launcher, 130)

    document.write_text(document.read_text().replace("seed: 1", "seed: 2"))
    for arguments in (("--set", "spec.seed=2"), ("--learners", "5", "--set", "spec.seed=2")):
        code, _, error = machine.call(*arguments)
        assert code == 2
        assert "cannot be resumed with changed immutable fields: spec.seed 1 -> 2; undo that" in error
    launcher = machine.gala("--learners", "3")
    machine.wait_for_start(0, 1, times=2)
    launcher.send_signal(signal.SIGINT)
    assert "seed" not in machine.wait_for_exit(launcher, 130)


def test_a_foreign_folder_is_never_removed(machine: Machine) -> None:
    machine.run.mkdir(parents=True)
    (machine.run / "thesis.tex").write_text("years")
    for arguments in ([], ["--force"]):
        code, _, error = machine.call(*arguments)
        assert code == 2
        assert "is not a run directory" in error
    assert (machine.run / "thesis.tex").read_text() == "years"
    assert [entry.name for entry in machine.run.iterdir()] == ["thesis.tex"], "and nothing is put there"


@pytest.mark.processes
def test_a_second_call_changes_the_ring_of_a_live_run_without_restarts(machine: Machine) -> None:
    launcher = machine.gala()
    machine.wait_for_start(0, 1)
    code, out, _ = machine.call("--learners", "4")
    assert code == 0
    assert "spec.learners 2 -> 4" in out
    machine.wait_for_start(2, 3)
    machine.eventually(lambda: machine.events(0, "replanned"))
    grown = json.loads((machine.run / "plan.json").read_text())
    assert grown["epoch"] == 1
    assert [learner["outPeers"] for learner in grown["learners"]] == [[1], [2], [3], [0]]

    code, _, _ = machine.call("--learners", "1")
    assert code == 0
    machine.eventually(lambda: all(machine.events(rank, "left") for rank in (1, 2, 3)))
    shrunk = json.loads((machine.run / "plan.json").read_text())
    assert shrunk["epoch"] == 2
    assert shrunk["learners"][0]["address"] == grown["learners"][0]["address"]
    assert len(machine.events(0, "started")) == 1

    code, _, _ = machine.call("--learners", "2")
    machine.wait_for_start(1, times=2)
    machine.script("all", "finish")
    assert "learner 3 has left the ring" in machine.wait_for_exit(launcher, 0)


@pytest.mark.slow
@pytest.mark.parametrize("change", ["spec.learners=3", "spec.runPolicy.suspend=true"])
def test_the_resume_command_preserves_live_changes(machine: Machine, change: str) -> None:
    launcher = machine.gala()
    machine.wait_for_start(0, 1)
    assert machine.call("--set", change)[0] == 0
    machine.eventually(lambda: machine.events(2, "started") or machine.record()["state"] == "suspended")
    launcher.send_signal(signal.SIGINT)
    (expected,) = re.findall(r"; gala run (.*) resumes", machine.wait_for_exit(launcher, 130))
    document, *options = expected.split()
    learners = 3 if "learners" in change else 2
    launcher = machine.gala(*options, document=document)
    machine.wait_for_start(*range(learners), times=2)
    assert len(json.loads((machine.run / "plan.json").read_text())["learners"]) == learners
    machine.script("all", "finish")
    assert "changed: spec.learners" not in machine.wait_for_exit(launcher, 0)


def test_a_second_call_changes_how_many_peers_the_learners_of_a_live_run_have(machine: Machine) -> None:
    launcher = machine.gala("--learners", "3")
    machine.wait_for_start(0, 1, 2)
    code, out, _ = machine.call("--learners", "3", "--set", "spec.topology.peers=2")
    assert code == 0
    assert "spec.topology.peers unset -> 2" in out
    machine.eventually(lambda: machine.events(0, "replanned"))
    plan = json.loads((machine.run / "plan.json").read_text())
    assert [learner["outPeers"] for learner in plan["learners"]] == [[1, 2], [0, 2], [0, 1]]
    machine.script("all", "finish")
    machine.wait_for_exit(launcher, 0)


@pytest.mark.parametrize("damage", ["gone", "broken"])
def test_a_missing_or_invalid_document_of_a_live_run_is_restored(machine: Machine, damage: str) -> None:
    launcher = machine.gala()
    machine.wait_for_start(0, 1)
    document = machine.run / "galarun.yaml"
    for arguments, expected in [
        ((), "its galarun.yaml has been restored"),
        (("--learners", "3"), "sent to its launcher: spec.learners 2 -> 3"),
    ]:
        before = document.read_text()
        document.unlink()
        if damage == "broken":
            document.write_text("spec: [")
        assert machine.call(*arguments) == (0, f"run pole is running; {expected}\n", "")
        assert document.read_text() == before.replace("learners: 2", "learners: 3" if arguments else "learners: 2")
    machine.wait_for_start(2)
    launcher.send_signal(signal.SIGINT)
    machine.wait_for_exit(launcher, 130)


@pytest.mark.processes
def test_a_change_whose_plan_cannot_be_written_leaves_the_run_unchanged(machine: Machine) -> None:
    launcher = machine.gala()
    machine.wait_for_start(0, 1)
    _, most = resource.prlimit(launcher.pid, resource.RLIMIT_FSIZE)
    resource.prlimit(launcher.pid, resource.RLIMIT_FSIZE, ((machine.run / "plan.json").stat().st_size, most))
    assert machine.call("--learners", "3")[0] == 0
    assert launcher.stdout is not None
    next(line for line in launcher.stdout if "plan.json cannot be written: File too large; the run continues" in line)
    resource.prlimit(launcher.pid, resource.RLIMIT_FSIZE, (most, most))
    machine.eventually(lambda: "learners: 2" in (machine.run / "galarun.yaml").read_text())
    assert machine.call("--learners", "3")[0] == 0
    machine.wait_for_start(0, 1, 2)
    launcher.send_signal(signal.SIGINT)
    machine.wait_for_exit(launcher, 130)


@pytest.mark.slow
def test_an_ignored_edit_does_not_count_as_applied(machine: Machine) -> None:
    launcher = machine.gala()
    machine.wait_for_start(0, 1)
    document = machine.run / "galarun.yaml"
    before = document.read_text()
    edited = before.replace("seed: 1", "seed: 5")
    document.write_text(edited)
    assert machine.call() == (0, "run pole is running; its galarun.yaml has been restored\n", "")
    assert document.read_text() == before
    document.write_text(edited)
    code, out, error = machine.call("--set", "spec.seed=5")
    assert (code, out) == (2, "")
    assert "cannot change this on the fly: spec.seed 1 -> 5" in error, "though the document says so"
    expected = "sent to its launcher: spec.learners 2 -> 3"
    assert machine.call("--learners", "3") == (0, f"run pole is running; {expected}\n", "")
    machine.wait_for_start(2)
    launcher.send_signal(signal.SIGINT)
    machine.wait_for_exit(launcher, 130)


@pytest.mark.slow
def test_only_the_command_line_can_lower_the_total_steps_of_a_live_run(machine: Machine) -> None:
    launcher = machine.gala("--set", "spec.totalSteps=2000000")
    machine.wait_for_start(0, 1)
    code, out, error = machine.call("--learners", "3")
    assert (code, out) == (2, "")
    assert "spec.totalSteps 2000000 -> 1000000; give --set spec.totalSteps=2000000 again" in error
    assert not machine.events(0, "replanned")
    assert machine.call("--learners", "3", "--set", "spec.totalSteps=2000000")[0] == 0
    machine.wait_for_start(2)
    code, out, _ = machine.call("--learners", "3", "--set", "spec.totalSteps=1500000")
    assert code == 0
    assert "spec.totalSteps 2000000 -> 1500000" in out
    launcher.send_signal(signal.SIGINT)
    machine.wait_for_exit(launcher, 130)


@pytest.mark.slow
def test_a_live_run_refuses_changes_that_need_a_restart(machine: Machine) -> None:
    launcher = machine.gala()
    machine.wait_for_start(0, 1)
    for arguments, expected in [
        ([], "is already running"),
        (["--force"], "stop it with Ctrl-C"),
        (["--set", "spec.hyperparameters.learningRate=0.1"], "or stop it with Ctrl-C and resume it with the change"),
        (["--set", "spec.hyperparameters.learningRate=0.1"], "spec.hyperparameters.learningRate 0.0007 -> 0.1"),
        (["--set", "spec.seed=5"], "repeat the original options, or use --name pole-2"),
    ]:
        code, _, error = machine.call(*arguments)
        assert code == 2
        assert expected in error
        assert len(error.splitlines()) == 1
    assert launcher.poll() is None
    launcher.send_signal(signal.SIGINT)
    machine.wait_for_exit(launcher, 130)
