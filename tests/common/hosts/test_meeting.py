"""The grouping of a Slurm step's tasks into runs. tests/hosts has a real Slurm."""

import os
import pty
import shutil
import subprocess
from pathlib import Path

import pytest

from gala.hosts import slurm
from gala.run_folder.rundir import RunDirectory
from local_run import a_run
from waiting import eventually


@pytest.fixture(autouse=True)
def no_scontrol(monkeypatch):
    """The variables alone describe the job."""
    monkeypatch.setattr("gala.support.slurm_commands.read_restarts", lambda job: None)


@pytest.fixture
def meet(tmp_path, monkeypatch):
    """A function that lets one of two tasks arrive. `meanwhile` is called while it waits, after which it gives up."""
    monkeypatch.setenv("HOME", str(tmp_path / "home"))

    def meet(task, run, document="", meanwhile=lambda: None, **variables):
        def poll(seconds):
            meanwhile()
            monkeypatch.setenv("SLURM_PROCID", str(task))
            monkeypatch.setattr(slurm, "_poll", lambda seconds: [None])
            yield

        monkeypatch.setattr(slurm, "_poll", poll)
        for name, value in {"JOB_ID": 7, "STEP_NUM_TASKS": 2, "PROCID": task, **variables}.items():
            monkeypatch.setenv(f"SLURM_{name}", str(value))
        return slurm.meet(tmp_path / run, document, meet.lines.append)

    meet.lines = []
    return meet


def meet_both(meet, first=("a",), second=("a",), **variables):
    found = []
    return meet(0, *first, meanwhile=lambda: found.append(meet(1, *second, **variables)), **variables), *found


@pytest.mark.parametrize("variables", [{"STEP_NUM_TASKS": "", "NTASKS": 4}, {"STEP_NUM_TASKS": 1}])
def test_a_command_that_runs_once_meets_nobody(meet, tmp_path, variables):
    assert meet(0, "a", **variables) is None
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("follows_a_common_run", [False, True])
@pytest.mark.parametrize("other", [("b",), ("a", "another seed"), ("other-output/a",)])
def test_tasks_with_their_own_runs_train_alone_and_wait_for_nobody(meet, other, follows_a_common_run):
    if follows_a_common_run:
        assert [group.is_leader for group in meet_both(meet)] == [True, False]
    assert meet_both(meet, second=other) == (None, None)
    assert "gets 1 of its 2 tasks; the others train apart" in meet.lines[-1]
    assert meet(1, "next") is None
    assert not any("warning" in line for line in meet.lines)


def test_a_missing_task_is_named_once_and_does_not_wait_when_it_comes(meet):
    assert (meet(1, "a"), meet(1, "b"), meet(0, "a")) == (None, None, None)
    assert sum("task 0 did not appear" in line for line in meet.lines) == 1


@pytest.mark.parametrize("variables", [{}, {"RESTART_COUNT": 1}, {"STEP_ID": 1}, {"SRUN_COMM_PORT": 1}])
def test_an_earlier_invitation_misleads_nobody(meet, variables):
    leader, follower = meet_both(meet)
    leader.invite(["old:1"], "old")
    assert follower.wait_for_invitation() == (["old:1"], "old")
    leader, follower = meet_both(meet, **variables)
    with pytest.raises(slurm.RunError, match="has not started the run"):
        follower.wait_for_invitation()
    leader.close()
    assert follower.wait_for_invitation() is None


@pytest.mark.parametrize("second", ["runs/a", "runs/b"])
def test_tasks_need_only_the_output_folder_and_leave_only_runs_there(meet, tmp_path, second):
    (tmp_path / "home").touch()
    groups = meet_both(meet, ("runs/a",), (second,))
    assert [group is None for group in groups] == [second == "runs/b"] * 2
    assert not any("warning" in line for line in meet.lines)
    assert {str(each.relative_to(tmp_path)) for each in tmp_path.glob("runs/*")} == {"runs/a", second}
    assert RunDirectory(tmp_path / "runs/a").is_empty()


@pytest.mark.parametrize("cannot_start", [False, True])
def test_a_task_outlasts_force_and_ends_with_a_run_that_cannot_start(meet, tmp_path, cannot_start):
    leader, follower = meet_both(meet)
    directory = RunDirectory(tmp_path / "a")
    assert directory.acquire()
    directory.remove() if cannot_start else directory.set_aside()
    directory.release()
    if not cannot_start:
        leader.invite(["host:1"], "token")
    assert follower.wait_for_invitation() == (None if cannot_start else (["host:1"], "token"))
    assert directory.path.exists() != cannot_start


def test_tasks_meet_again_after_their_last_run_was_removed(meet, tmp_path):
    meet_both(meet)
    shutil.rmtree(tmp_path / "a")
    assert [group.is_leader for group in meet_both(meet)] == [True, False]


@pytest.mark.parametrize("task", ["shell", "script", "step"])
def test_only_the_shell_of_srun_pty_and_a_batch_script_run_once_though_all_inherit_its_variables(meet, task):
    main, terminal = pty.openpty()
    name = "/var/spool/slurmd/job00007/slurm_script" if task == "script" else "cat"
    stdin = terminal if task == "shell" else subprocess.PIPE
    with subprocess.Popen([name], executable="cat", stdin=stdin) as process:
        eventually(Path(f"/proc/{process.pid}/cmdline").read_bytes)
        groups = meet_both(meet, PTY_PORT=9, TASK_PID=process.pid)
        process.kill()
    os.close(main)
    os.close(terminal)
    assert [group and group.is_leader for group in groups] == ([True, False] if task == "step" else [None])
    assert any("srun --overlap gala run" in line for line in meet.lines) == (task == "shell")


def test_the_parts_of_a_heterogeneous_job_meet_although_their_ports_differ(meet):
    found = []
    leader = meet(0, "a", meanwhile=lambda: found.append(meet(1, "a", SRUN_COMM_PORT=2)), SRUN_COMM_PORT=1, HET_SIZE=2)
    assert (leader.is_leader, found[0].is_leader, found[0].file) == (True, False, leader.file)


def test_a_task_does_not_wait_for_a_leader_that_was_killed_before_it_invited(meet, monkeypatch):
    _, follower = meet_both(meet)
    monkeypatch.setattr(slurm, "MEETING_SECONDS", -1)
    with pytest.raises(slurm.RunError, match="has ended before it had started the run"):
        follower.wait_for_invitation(lambda: False)


def test_a_generated_name_is_the_same_in_all_tasks_and_after_a_requeue_and_else_new(tmp_path, monkeypatch):
    def name(task, job=7, restart=0, seed=1, learners=2):
        for key, value in {"JOB_ID": job, "STEP_NUM_TASKS": 2, "PROCID": task, "RESTART_COUNT": restart}.items():
            monkeypatch.setenv(f"SLURM_{key}", str(value))
        document = a_run(seed=seed, learners=learners).document() | {"metadata": {"generateName": "t-"}}
        return slurm.name_for_job(document, tmp_path).metadata.name

    first, repeated = name(0), name(0)
    assert [name(1), name(1), name(0, restart=1), name(0, restart=1)] == [first, repeated] * 2
    assert len({first, repeated, name(0, job=8), name(1, seed=2)}) == 4
    assert name(0, learners=1, restart=1) == name(0, learners=1) != name(1, learners=1)
    assert RunDirectory(tmp_path / first).is_empty()
