"""A run's folder has one launcher, also where flock is local to a node."""

import os
import socket
import time
from types import SimpleNamespace

import pytest

import gala
from fake_slurm import FakeSlurm
from gala.run_folder import heartbeat
from gala.run_folder.rundir import RunDirectory
from gala.support import locks


@pytest.fixture
def go_to(monkeypatch):
    """A function that moves the test to a node, from which no other node's locks are seen."""
    monkeypatch.setattr(heartbeat, "BEAT_SECONDS", 0.01)
    monkeypatch.setattr(heartbeat, "MIN_WATCH_SECONDS", 0)
    monkeypatch.setattr(locks, "try_lock", lambda file, shared=False: True)
    return lambda node: monkeypatch.setattr(socket, "gethostname", lambda: node)


def leave_heartbeat(folder, job=""):
    """Return the file of a launcher on node0, whose last beat was long ago."""
    (file := folder / ".launcher-node0").write_text(job)
    os.utime(file, (1, 1))
    return file


def test_the_login_node_resizes_a_job_of_one_task_and_cannot_force_it(machine, go_to, monkeypatch, tmp_path):
    FakeSlurm(tmp_path, monkeypatch)
    go_to("node0")
    machine.gala()
    machine.wait_for_start(0, 1)
    uid = machine.uid()
    go_to("login")
    monkeypatch.delenv("SLURM_JOB_ID")
    assert RunDirectory(machine.run).is_live()
    code, _, error = machine.call("--force")
    assert (code, machine.uid()) == (2, uid)
    assert "is running on node0 in Slurm job 7" in error
    assert "sent to its launcher" in machine.call("--learners", "3")[1]
    machine.wait_for_start(2)
    assert [file.name for file in machine.run.glob(".launcher-*")] == [".launcher-node0"]


def test_a_launcher_that_was_just_killed_is_waited_for(go_to, tmp_path):
    go_to("node1")
    (file := leave_heartbeat(tmp_path)).touch()
    directory, lines = RunDirectory(tmp_path), []
    assert directory.acquire(lambda line: lines.append(line) or os.utime(file, (1, 1)))  # the minute passes
    assert lines == ["waiting up to 60 s to see whether the launcher on node0 has ended"]
    directory.release()
    assert [entry.name for entry in tmp_path.iterdir()] == ["launcher.lock"]


def test_gala_train_waits_for_a_launcher_that_was_killed_in_another_container(machine, go_to, monkeypatch):
    go_to("node1")
    machine.script("all", "finish")
    machine.wait_for_exit(machine.gala(), 0)
    (file := leave_heartbeat(machine.run)).touch()
    monkeypatch.setattr(heartbeat, "LIVE_SECONDS", 1e6)
    monkeypatch.setattr(heartbeat, "describe", lambda _: os.utime(file, (1, 1)))  # the wait ends with its notice
    monkeypatch.setattr(gala.local, "start", lambda run, **options: 0)
    assert (gala.train("pole.yaml").path, file.stat().st_mtime) == (machine.run, 1)


def test_a_live_launcher_is_seen_from_a_node_whose_clock_is_ahead(go_to, tmp_path, monkeypatch):
    go_to("node0")
    job = RunDirectory(tmp_path)
    assert job.acquire()
    go_to("login")
    clock = SimpleNamespace(time=lambda: time.time() + 180, monotonic=time.monotonic, sleep=time.sleep)
    monkeypatch.setattr(heartbeat, "time", clock)
    monkeypatch.setattr(heartbeat, "MIN_WATCH_SECONDS", 1e6)
    assert (RunDirectory(tmp_path).acquire(), job.is_lock_lost()) == (False, False)
    job.release()


@pytest.mark.parametrize(("state", "is_free"), [("SUSPENDED", False), ("STOPPED", False), ("RUNNING", True)])
def test_a_paused_job_keeps_its_folder(go_to, tmp_path, monkeypatch, state, is_free):
    FakeSlurm(tmp_path, monkeypatch).install("squeue", f"echo {state}")
    go_to("login")
    leave_heartbeat(tmp_path, "7")
    directory = RunDirectory(tmp_path)
    assert directory.acquire() == is_free
    directory.release()


def test_a_launcher_that_wakes_up_after_a_takeover_writes_nothing_more(machine, go_to, monkeypatch):
    monkeypatch.setattr(heartbeat, "BEAT_SECONDS", 10_000)
    go_to("node0")
    launcher = machine.gala()
    machine.wait_for_start(0, 1)
    leave_heartbeat(machine.run)
    go_to("node1")
    successor = RunDirectory(machine.run)
    assert successor.acquire()
    record = machine.record()
    assert "a launcher on node1 has taken the run over" in machine.wait_for_exit(launcher, 1)
    assert (machine.record(), machine.events(0, "stopped"), successor.is_lock_lost()) == (record, [], False)
    successor.release()
