"""A job whose run is unfinished comes back, unless its user has cancelled it or the run has failed."""

import signal
import subprocess
from pathlib import Path

import pytest

import gala
from fake_slurm import FakeSlurm
from gala import cli
from gala.errors import HostsLostError
from gala.hosts import requeue
from gala.local import watch
from gala.run_folder.rundir import RunDirectory

BATCH_FILE = Path(cli.__file__).with_name("gala.sbatch")
REQUEUED = ["requeue incomplete 7"]


@pytest.fixture
def slurm(tmp_path, monkeypatch):
    monkeypatch.setenv("GALA_JOB_FOLDER", str(tmp_path / ".gala-job-7"))
    return FakeSlurm(tmp_path, monkeypatch)


def end_script(slurm, srun):
    """Run the batch file with these commands as its srun. Return its exit code and its calls of scontrol."""
    slurm.install("srun", srun)
    return subprocess.run(["bash", BATCH_FILE], cwd=slurm.folder.parent, check=False).returncode, slurm.calls


def train_and_stop(machine, *arguments, number=signal.SIGUSR1, name="pole"):
    """Return the output of a launcher that gets a signal once its learners run."""
    machine.run = machine.folder / "runs" / name
    launcher = machine.gala("--name", name, *arguments)
    machine.eventually(lambda: machine.uid() and machine.record()["workerPids"])
    machine.eventually(lambda: not (machine.run / ".replaced").exists())
    launcher.send_signal(number)
    return machine.wait_for_exit(launcher, 128 + number)


def leave_killed(run_dir):
    """Leave the record of a launcher that was killed."""
    run_dir.mkdir(parents=True)
    with requeue.record_attempt(RunDirectory(run_dir), print, is_shared=True) as attempt:
        attempt.state = "running"


@pytest.mark.parametrize(
    ("number", "code", "calls"),
    [
        pytest.param(signal.SIGTERM, 143, REQUEUED, id="pre-empted with a grace time"),
        pytest.param(signal.SIGUSR1, 1, REQUEUED, id="time limit after an OOM kill"),
        pytest.param(signal.SIGUSR1, 137, REQUEUED, id="time limit after a task was killed"),
        pytest.param(signal.SIGUSR2, 140, REQUEUED, id="submitit's warning"),
        pytest.param(signal.SIGINT, 130, [], id="stopped by its user"),
    ],
)
def test_a_stopped_run_comes_back_whatever_sruns_exit_code(machine, slurm, number, code, calls):
    train_and_stop(machine, number=number)
    assert end_script(slurm, f"exit {code}") == (code, calls)


@pytest.mark.parametrize(("script", "code"), [("finish", 0), ("mistake no such level", 2)])
def test_a_finished_or_failed_run_does_not_come_back(machine, slurm, tmp_path, script, code):
    machine.script("all", script)
    machine.wait_for_exit(machine.gala(), code)
    assert list(tmp_path.glob(".gala-job-7/*"))
    assert end_script(slurm, "exit 137") == (137, [])
    assert not (tmp_path / ".gala-job-7").exists()


def test_a_run_that_lacks_an_essential_host_comes_back(machine, slurm, monkeypatch):
    def lose_host(loop, now):
        if not loop._session.failure:
            loop._session.failure_type = HostsLostError
            loop._session.fail("no host runs learner 1", "hosts are missing", now)

    monkeypatch.setattr(watch.WatchLoop, "_follow_hosts", lose_host)
    assert "no host runs learner 1" in machine.wait_for_exit(machine.gala(), 1)
    assert machine.record()["state"] == "stopped"
    assert end_script(slurm, "exit 1") == (1, REQUEUED)


@pytest.mark.parametrize(("restart", "calls"), [(0, REQUEUED), (1, [])])
def test_a_killed_launcher_counts_only_in_its_own_start_of_the_job(slurm, tmp_path, restart, calls):
    leave_killed(tmp_path / "runs/a")
    slurm.set(RESTART_COUNT=restart)
    assert end_script(slurm, "exit 2") == (2, calls)


@pytest.mark.parametrize(("reason", "calls"), [("TimeLimit", ["requeue 7"]), ("None", [])])
def test_a_job_that_slurm_ends_comes_back_only_from_its_time_limit(slurm, tmp_path, reason, calls):
    leave_killed(tmp_path / "runs/a")
    slurm.install("squeue", f"echo {reason}")
    assert end_script(slurm, "kill $PPID; while kill -0 $PPID 2>/dev/null; do sleep 0.01; done") == (143, calls)


@pytest.mark.parametrize(("array", "job"), [(7, "7_4"), (5, "7")])
def test_an_element_of_an_array_requeues_only_itself(slurm, tmp_path, array, job):
    slurm.set(ARRAY_JOB_ID=array, ARRAY_TASK_ID=4, NODEID=1)
    assert end_script(slurm, "exit 138") == (138, [f"requeue incomplete {job}"])
    leave_killed(tmp_path / "runs/a")
    requeue.requeue_if_last(tmp_path / "runs/a", print)
    assert slurm.calls == [f"requeue incomplete {job}"] * 2


@pytest.mark.parametrize("has_old_script", [False, True])
def test_a_task_on_another_node_requeues_once_the_launcher_is_dead(slurm, tmp_path, monkeypatch, has_old_script):
    if has_old_script:
        monkeypatch.delenv("GALA_JOB_FOLDER")
    leave_killed(run_dir := tmp_path / "runs/a")
    slurm.set(NODEID=1, JOB_ID=8, JOB_ID_HET_GROUP_0=7, JOB_ID_HET_GROUP_1=8)
    directory = RunDirectory(run_dir)
    assert directory.acquire()
    requeue.requeue_if_last(run_dir, print)
    assert slurm.calls == []
    directory.release()
    requeue.requeue_if_last(run_dir, print)
    assert slurm.calls == REQUEUED


def test_the_last_task_of_a_sweep_requeues_for_a_run_that_died_with_the_first_node(machine, slurm, tmp_path):
    leave_killed(tmp_path / "runs/seed-0")
    slurm.set(NODEID=1)
    machine.script("all", "finish")
    assert "seed-0 is unfinished; requeuing Slurm job 7" in machine.wait_for_exit(machine.gala(), 0)
    assert slurm.calls == REQUEUED


@pytest.mark.parametrize(("leads", "calls"), [(False, []), (True, REQUEUED)])
def test_only_its_leader_requeues_a_run_that_has_stopped(machine, slurm, leads, calls):
    train_and_stop(machine)
    slurm.set(NODEID=1)
    requeue.requeue_if_last(machine.run, print, leads=leads)
    assert slurm.calls == calls


@pytest.mark.slow
def test_requeues_end_when_they_bring_no_new_checkpoint(machine, slurm, monkeypatch):
    for restart in range(2 + requeue.MAX_IDLE_STARTS):
        slurm.set(RESTART_COUNT=restart)
        train_and_stop(machine)
        if restart == 1:
            monkeypatch.setattr(RunDirectory, "saved_steps", lambda directory: 999_999)
    slurm.set(RESTART_COUNT=7)
    assert "5 times without a new checkpoint" in machine.wait_for_exit(machine.gala(), 1)
    assert end_script(slurm, "exit 1") == (1, [])


@pytest.mark.slow
def test_force_starts_each_run_over_once_for_a_job(machine, slurm):
    def start(name, job, restart):
        slurm.set(JOB_ID=job, RESTART_COUNT=restart)
        train_and_stop(machine, "--force", name=name)
        return machine.uid()

    earlier = {name: start(name, 6, 0) for name in ("a", "b")}
    assert (first := start("a", 7, 0)) != earlier["a"]
    assert start("a", 7, 1) == first
    assert (late := start("b", 7, 1)) != earlier["b"]  # the job's first start had not come so far
    assert start("b", 7, 2) == late
    assert (of_another_job := start("a", 8, 0)) != first
    assert start("a", 7, 2) == of_another_job


@pytest.mark.slow
@pytest.mark.parametrize(
    ("inherited", "answers"),
    [(1, (0, 1)), (2, (0, 1)), (1, (None, None)), (1, (None, 1)), (1, (0, None)), (2, (None, None))],
)
def test_force_is_not_repeated_in_a_job_that_has_inherited_a_restart_count(machine, slurm, inherited, answers):
    slurm.set(JOB_ID=6)
    train_and_stop(machine)
    uids = [machine.uid()]
    for variable, answer in zip((inherited, 1), answers, strict=True):
        slurm.set(JOB_ID=7, RESTART_COUNT=variable)
        slurm.answer(answer)
        train_and_stop(machine, "--force")
        uids.append(machine.uid())
    assert uids[0] != uids[1] == uids[2]


def test_the_batch_file_gives_its_tasks_the_jobs_own_restart_count(slurm, tmp_path):
    slurm.set(RESTART_COUNT=3)
    slurm.answer(0)
    leave_killed(tmp_path / "runs/a")
    assert end_script(slurm, "exit $((10 + SLURM_RESTART_COUNT))") == (10, REQUEUED)


def test_the_processes_of_a_start_that_is_ending_do_not_count_its_requeue(slurm):
    slurm.answer(1, "COMPLETING")
    assert requeue.count_restarts() == 0


def test_force_holds_throughout_the_start_in_which_a_job_first_has_the_run(machine, slurm):
    machine.script("all", "finish")
    uids = []
    for restart in (1, 1, 2):
        slurm.set(RESTART_COUNT=restart)
        machine.wait_for_exit(machine.gala("--force"), 0)
        uids.append(machine.uid())
    assert uids[0] != uids[1] == uids[2]


def test_a_requeued_program_gets_the_run_that_it_has_finished_with_force(machine, slurm):
    machine.script("all", "finish")
    machine.wait_for_exit(machine.gala("--force"), 0)
    uid = machine.uid()
    slurm.set(RESTART_COUNT=1)
    assert (gala.train("pole.yaml", force=True).path, machine.uid()) == (machine.run, uid)
    slurm.set(RESTART_COUNT=2)
    assert gala.train("pole.yaml", force=True, total_steps=1000).path == machine.run  # it may have been extended since
    slurm.set(RESTART_COUNT=3)
    machine.wait_for_exit(machine.gala("--force", "--set", "spec.hyperparameters.learningRate=0.125"), 2)
    assert machine.uid() == uid


@pytest.mark.slow
@pytest.mark.parametrize("before_requeue", [(1,), (1, 2)])
def test_a_sweep_that_forces_one_name_trains_each_of_its_settings_after_a_requeue(machine, slurm, before_requeue):
    machine.script("all", "finish")
    uids = []
    for restart, seeds in enumerate((before_requeue, (1, 2))):
        slurm.set(RESTART_COUNT=restart)
        for seed in seeds:
            machine.wait_for_exit(machine.gala("--force", "--set", f"spec.seed={seed}"), 0)
            assert RunDirectory(machine.run).read_run().spec.seed == seed
            uids.append(machine.uid())
    assert len(set(uids)) == (2 if before_requeue == (1,) else 4)  # only the job's first run is known to be the same


def test_commands_within_one_start_of_a_job_are_no_requeues(slurm, tmp_path):
    for _ in range(1 + requeue.MAX_IDLE_STARTS):
        with requeue.record_attempt(RunDirectory(tmp_path), print, is_shared=True) as attempt:
            attempt.state = "stopped"
    assert attempt.starts == 1


@pytest.mark.parametrize(("node", "calls"), [(0, REQUEUED), (1, [])])
def test_the_batch_host_need_not_be_the_first_node(slurm, tmp_path, monkeypatch, node, calls):
    leave_killed(tmp_path / "runs/a")
    slurm.install("squeue", "echo 9 node0; echo 7 node1")  # 9 is another element of an array
    slurm.set(NODEID=node)
    monkeypatch.setenv("SLURMD_NODENAME", f"node{node}")
    requeue.requeue_if_last(tmp_path / "runs/b", print)
    assert slurm.calls == calls


def test_the_manual_says_which_modes_of_preemption_bring_a_job_back():
    rows = (Path(__file__).parents[3] / "docs/guide/machines.md").read_text().splitlines()
    (promise,) = (row for row in rows if row.startswith("| a pre-emption") and "comes back" in row)
    assert "PreemptMode=REQUEUE" in promise
    assert "CANCEL" not in promise
