"""Which tasks of a Slurm step train together. tests/hosts has a real Slurm."""

import pytest

from gala.hosts import slurm


@pytest.fixture
def meet(tmp_path, monkeypatch):
    """A function that lets one of two tasks arrive. It waits for nobody."""
    monkeypatch.setattr(slurm, "MEETING_SECONDS", 0)

    def meet(task, run, **variables):
        for name, value in {"JOB_ID": 7, "STEP_NUM_TASKS": 2, "PROCID": task, **variables}.items():
            monkeypatch.setenv(f"SLURM_{name}", str(value))
        return slurm.meet(tmp_path, run, meet.lines.append)

    meet.lines = []
    return meet


@pytest.mark.parametrize("variables", [{"STEP_NUM_TASKS": "", "NTASKS": 4}, {"STEP_NUM_TASKS": 1}, {"PTY_PORT": 9}])
def test_a_command_that_runs_once_meets_nobody(meet, tmp_path, variables):
    assert meet(0, "a", **variables) is None
    assert not list(tmp_path.iterdir())


def test_tasks_with_their_own_runs_lead_them(meet):
    groups = meet(0, "a"), meet(1, "b"), meet(1, "c")
    assert [(group.is_leader, len(group.names)) for group in groups] == [(True, 1)] * 3


def test_a_missing_task_is_named_and_does_not_lead_as_well_when_it_comes(meet):
    assert meet(1, "a").is_leader
    assert "task 0 did not appear" in meet.lines[-1]
    assert not meet(0, "a").is_leader


@pytest.mark.parametrize("variables", [{}, {"RESTART_COUNT": 1}, {"STEP_ID": 1}, {"SRUN_COMM_PORT": 1}])
def test_an_earlier_invitation_misleads_nobody(meet, monkeypatch, variables):
    monkeypatch.setattr(slurm, "INVITATION_SECONDS", 0)
    meet(0, "a").invite(["old:1"], "old")
    assert meet(1, "a").wait_for_invitation() == (["old:1"], "old")
    leader, follower = meet(0, "a", **variables), meet(1, "a", **variables)
    with pytest.raises(slurm.RunError, match="has not started the run"):
        follower.wait_for_invitation()
    leader.close()
    assert follower.wait_for_invitation() is None
