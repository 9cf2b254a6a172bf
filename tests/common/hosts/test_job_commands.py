"""A requeued job continues the runs that it began, with their present specs."""

import json
import os
import shutil
import signal
import sys
from unittest import mock

import pytest

import gala
from fake_slurm import FakeSlurm
from gala import cli, spec
from gala.hosts import requeue
from gala.local.job_commands import JobCommand
from gala.run_folder.rundir import RunDirectory
from local_machine import DOCUMENT
from local_run import a_run

pytestmark = pytest.mark.slow


@pytest.fixture
def slurm(tmp_path, monkeypatch):
    monkeypatch.setenv("GALA_JOB_FOLDER", str(tmp_path / ".gala-job-7"))
    return FakeSlurm(tmp_path, monkeypatch)


def edit(machine, old, new):
    file = machine.folder / "pole.yaml"
    file.write_text(file.read_text().replace(old, new))


def train_until_warned(machine, *arguments, meanwhile=lambda: None):
    launcher = machine.gala(*arguments)
    machine.eventually(lambda: machine.uid() and machine.record()["workerPids"])
    meanwhile()
    launcher.send_signal(signal.SIGUSR1)
    return machine.wait_for_exit(launcher, 138)


@pytest.mark.parametrize("origin", ["gala.sbatch", "own script"])
def test_a_file_that_was_edited_for_the_next_experiment_is_not_read_again(machine, slurm, monkeypatch, origin):
    if origin == "own script":
        monkeypatch.delenv("GALA_JOB_FOLDER")
    train_until_warned(machine, "--force")
    uid = machine.uid()
    edit(machine, "name: pole", "name: next")
    machine.script("all", "finish")
    slurm.set(JOB_ID=8)
    machine.wait_for_exit(machine.gala(), 0)
    finished = (record := machine.run.with_name("next") / "run.json").read_text()

    for restart in (1, 2):
        slurm.set(JOB_ID=7, RESTART_COUNT=restart)
        assert "continues pole; its changed file is ignored" in machine.wait_for_exit(machine.gala("--force"), 0)
        assert (machine.uid(), machine.record()["state"], record.read_text()) == (uid, "finished", finished)


@pytest.mark.parametrize(
    ("answers", "code", "words"), [((0, 1), 0, "changed file is ignored"), ((None, None), 2, "may be requeued")]
)
def test_an_inherited_restart_count_does_not_let_an_edited_file_replace_a_run(machine, slurm, answers, code, words):
    slurm.set(RESTART_COUNT=1)
    slurm.answer(answers[0])
    machine.script("all", "finish")
    machine.wait_for_exit(machine.gala("--force"), 0)
    edit(machine, "name: pole", "name: next")
    slurm.set(JOB_ID=8)
    machine.wait_for_exit(machine.gala(), 0)
    finished = (record := machine.run.with_name("next") / "run.json").read_text()

    slurm.set(JOB_ID=7)
    slurm.answer(answers[1])
    assert words in machine.wait_for_exit(machine.gala("--force"), code)
    assert record.read_text() == finished


def test_a_requeue_keeps_the_changes_that_the_run_has_accepted(machine, slurm):
    def extend():
        with pytest.MonkeyPatch.context() as login_node:
            login_node.delenv("SLURM_JOB_ID")
            assert machine.call("--set", "spec.totalSteps=3000000", "--learners", "3")[0] == 0
        machine.wait_for_start(2)

    train_until_warned(machine, meanwhile=extend)
    slurm.set(RESTART_COUNT=1)
    train_until_warned(machine)
    planned = RunDirectory(machine.run).read_plan()
    assert (planned.total_steps, len(planned.ranks), planned.epoch) == (3_000_000, 3, 2)


def test_a_requeued_program_keeps_more_steps_too(machine, slurm):
    def train():
        """Return the total steps that `gala.train` gives the launcher."""
        with mock.patch("gala.local.start", side_effect=InterruptedError) as start, pytest.raises(InterruptedError):
            gala.train("pole.yaml", force=True, total_steps=1000)
        return start.call_args.args[0].spec.total_steps

    assert train() == 1000
    train_until_warned(machine, "--set", "spec.totalSteps=3000000")
    slurm.set(RESTART_COUNT=1)
    assert train() == 3_000_000


def test_a_run_that_was_suspended_trains_on(machine, slurm):
    def suspend():
        with pytest.MonkeyPatch.context() as login_node:
            login_node.delenv("SLURM_JOB_ID")
            assert machine.call("--set", "spec.runPolicy.suspend=true")[0] == 0
        machine.eventually(lambda: machine.record()["state"] == "suspended")

    train_until_warned(machine, meanwhile=suspend)
    slurm.set(RESTART_COUNT=1)
    machine.script("all", "finish")
    assert "no longer suspended" in machine.wait_for_exit(machine.gala(), 0)
    assert machine.record()["state"] == "finished"


def test_a_stage_that_was_stopped_before_it_had_changed_the_run_is_not_skipped(machine, slurm):
    machine.script("all", "finish")
    machine.wait_for_exit(machine.gala(), 0)
    with mock.patch("gala.local.start", return_value=138):  # as during the environment's check
        machine.wait_for_exit(machine.gala("--set", "spec.totalSteps=3000000"), 138)
    slurm.set(RESTART_COUNT=1)
    machine.wait_for_exit(machine.gala(), 0)
    machine.wait_for_exit(machine.gala("--set", "spec.totalSteps=3000000"), 0)
    assert RunDirectory(machine.run).read_plan().total_steps == 3_000_000


@pytest.fixture
def python(machine, monkeypatch):
    """A function that runs a program to its end, or until it is warned while `warned_in` trains."""
    monkeypatch.setattr("gala.api.training.check_settings", lambda *_: [])
    monkeypatch.setattr(signal, "raise_signal", lambda number: sys.exit(128 + number))

    def python(program, warned_in=None):
        def main():
            program()
            sys.exit(0)

        machine.script("all", "finish")
        with mock.patch.object(cli, "main", main):
            process = machine.gala()
            if warned_in:
                read = RunDirectory(machine.run.with_name(warned_in)).read_record
                machine.eventually(lambda: not (machine.folder / "fake-all").exists() and read())
                machine.eventually(
                    lambda: (
                        read().state == "running" and machine.run.with_name(warned_in).joinpath("learner-0").exists()
                    )
                )
                process.send_signal(signal.SIGUSR2)
            return machine.wait_for_exit(process, 140 if warned_in else 0)

    return python


def train_endlessly(machine, *arguments, **options):
    """Call `gala.train`. Before the requeue, its learners never finish."""
    if not requeue.count_restarts():
        (machine.folder / "fake-all").unlink()
    return gala.train(*arguments, **options)


@pytest.mark.parametrize(
    "text", [None, "spec: [", "spec: {learners: -1}", DOCUMENT.replace("name: pole", "generateName: x-")]
)
def test_a_requeued_program_needs_its_file_no_more(machine, slurm, python, text):
    python(program := lambda: train_endlessly(machine, "pole.yaml", force=True), warned_in="pole")
    uid, file = machine.uid(), machine.folder / "pole.yaml"
    file.write_text(text) if text else file.unlink()
    slurm.set(RESTART_COUNT=1)
    python(program)
    assert (machine.uid(), machine.record()["state"]) == (uid, "finished")


@pytest.mark.parametrize("second", ["pole", "other"])
def test_a_requeued_program_passes_the_calls_that_it_has_completed(machine, slurm, python, second):
    def program():
        runs = [gala.train("pole.yaml"), train_endlessly(machine, "pole.yaml", name=second, total_steps=3_000_000)]
        assert [run.state for run in runs] == ["finished"] * 2

    python(program, warned_in=second)
    for restart in (1, 2):
        slurm.set(RESTART_COUNT=restart)
        python(program)
    assert RunDirectory(machine.run.with_name(second)).read_plan().total_steps == 3_000_000


def test_a_run_that_another_job_has_finished_is_still_refused(machine, slurm, python):
    def program():
        with pytest.raises(gala.GalaError, match="is finished"):
            gala.train("pole.yaml", seed=0)

    slurm.set(JOB_ID=6)
    python(lambda: gala.train("pole.yaml", seed=0))
    for restart in (0, 1):
        slurm.set(JOB_ID=7, RESTART_COUNT=restart)
        python(program)


def test_a_later_stage_does_not_train_with_the_classes_of_an_earlier_one(machine, slurm, python):
    def define(level):
        return lambda: level

    def program():
        gala.train("pole.yaml", environment=define("easy level"))
        kept.append((machine.run / "code.pkl").read_bytes())
        train_endlessly(machine, "pole.yaml", environment=define("hard level"), total_steps=3_000_000)

    kept = []
    python(program, warned_in="pole")
    slurm.set(RESTART_COUNT=1)
    python(program)
    assert [b"hard level" in each for each in kept] == [False, True]


def test_a_program_that_was_edited_for_the_next_experiment_does_not_delete_it(machine, slurm, python):
    def edited():
        gala.train("pole.yaml", name="next", force=True)

    python(lambda: train_endlessly(machine, "pole.yaml", force=True), warned_in="pole")
    slurm.set(JOB_ID=8)
    python(edited)
    finished = (record := machine.run.with_name("next") / "run.json").read_text()
    slurm.set(JOB_ID=7, RESTART_COUNT=1)
    with pytest.raises(gala.GalaError, match="has not resumed its run pole"):
        python(edited)
    assert record.read_text() == finished


def test_a_run_that_is_gone_starts_from_the_document_as_it_was_read(machine, slurm):
    train_until_warned(machine)
    shutil.rmtree(machine.run)
    (machine.folder / "pole.yaml").unlink()
    slurm.set(RESTART_COUNT=1)
    assert "pole starts" in train_until_warned(machine)


def test_a_new_run_in_the_folder_of_a_removed_one_is_not_replaced(machine, slurm):
    train_until_warned(machine, "--force")
    shutil.rmtree(machine.run)
    machine.script("all", "finish")
    slurm.set(JOB_ID=8)
    machine.wait_for_exit(machine.gala(), 0)
    uid = machine.uid()
    slurm.set(JOB_ID=7, RESTART_COUNT=1)
    assert "another run" in machine.wait_for_exit(machine.gala("--force"), 2)
    assert machine.uid() == uid


def test_a_later_stage_that_the_job_had_not_reached_is_read_as_written(machine, slurm):
    train_until_warned(machine)
    slurm.set(RESTART_COUNT=1)
    train_until_warned(machine)
    train_until_warned(machine, "--set", "spec.totalSteps=3000000")
    assert RunDirectory(machine.run).read_plan().total_steps == 3_000_000


def test_a_repeated_command_with_a_generated_name_gets_each_of_its_runs_and_then_a_new_one(machine, slurm):
    edit(machine, "name: pole", "generateName: pole-")
    machine.script("all", "finish")
    for restart, commands in enumerate((2, 3)):
        slurm.set(RESTART_COUNT=restart)
        outputs = [machine.wait_for_exit(machine.gala(), 0) for _ in range(commands)]
    assert [" starts" in each for each in outputs] == [False, False, True]
    assert len(list(machine.folder.glob("runs/*/run.json"))) == 3


def describe(name, **fields):
    return a_run(**fields).document() | {"metadata": {"name": name}}


def recall(output, today):
    found = JobCommand("gala run", output).recall(lambda: describe(today), print)
    return found and found.run.metadata.name


@pytest.mark.parametrize(("files", "runs"), [("abc", ["a", "b", None]), ("bc", ["b", None]), ("xx", ["a", "b"])])
def test_a_script_that_rewrites_one_file_for_each_run_may_skip_finished_ones(slurm, tmp_path, files, runs):
    for name in "ab":
        JobCommand("gala run", tmp_path).record(describe(name), spec.parse(describe(name)))
    slurm.set(RESTART_COUNT=1)
    assert [recall(tmp_path, name) for name in files] == runs


@pytest.mark.parametrize(("learners", "run"), [(2, "a"), (1, None)])
def test_a_task_that_the_job_has_gained_joins_a_ring(slurm, tmp_path, learners, run):
    JobCommand("gala run", tmp_path).record(data := describe("a", learners=learners), spec.parse(data))
    slurm.set(RESTART_COUNT=1, STEP_NUM_TASKS=2, PROCID=1)
    assert recall(tmp_path, "x") == run


def test_a_program_that_exits_while_it_trains_leaves_its_run_stopped(machine, slurm, python):
    def leave(run):
        if machine.record()["workerPids"]:
            sys.exit(0)  # as its own handler of a warning may

    python(lambda: train_endlessly(machine, "pole.yaml", callback=leave))
    assert machine.record()["state"] == "stopped"


def test_a_requeued_job_reads_a_new_document_from_a_pipe(tmp_path, monkeypatch):
    """As in a sweep with `gala run <(envsubst < run.yaml)`."""
    monkeypatch.chdir(tmp_path)
    FakeSlurm(tmp_path, monkeypatch).set(RESTART_COUNT=1)
    document = {"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": "piped"}}
    reader, writer = os.pipe()
    with os.fdopen(writer, "w") as pipe:
        json.dump(document | {"spec": {"environment": {"id": "CartPole-v1"}}}, pipe)

    monkeypatch.setattr(sys, "argv", ["gala", "run", f"/dev/fd/{reader}"])
    with os.fdopen(reader), mock.patch("gala.local.start", return_value=0) as start, pytest.raises(SystemExit) as end:
        cli.main()

    assert not end.value.code
    assert start.call_args.args[0].metadata.name == "piped"


def test_a_requeued_job_names_the_mistake_in_a_document_from_a_pipe(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    FakeSlurm(tmp_path, monkeypatch).set(RESTART_COUNT=1)
    reader, writer = os.pipe()
    with os.fdopen(writer, "w") as pipe:
        pipe.write("kind: GalaRun\nspec: {")

    monkeypatch.setattr(sys, "argv", ["gala", "run", f"/dev/fd/{reader}"])
    with os.fdopen(reader), pytest.raises(SystemExit) as end:
        cli.main()

    assert (end.value.code, "not valid YAML" in capsys.readouterr().err) == (2, True)
