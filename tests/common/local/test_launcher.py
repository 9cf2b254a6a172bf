"""`gala run` from the outside: a real launcher process with fake workers, stopped, resumed and rescaled."""

from __future__ import annotations

import contextlib
import json
import os
import pty
import re
import signal
import time

import pytest

from gala.processes.signals import DUPLICATE_SECONDS
from local_machine import Machine, alive, ignores_sigterm
from remote_cluster import Gala


@pytest.mark.processes
def test_a_run_that_reaches_its_steps_ends_with_scores_and_hints(machine: Machine) -> None:
    launcher = machine.gala()
    machine.wait_for_start(0, 1)
    machine.script("all", "finish")
    text = machine.wait_for_exit(launcher, 0)
    assert machine.record()["state"] == "finished"
    assert "pole has reached 1,234,567 steps" in text
    assert "mean return 19.5 ± 0.5 over 10 episodes (114% of human)" in text
    assert "skipped" not in text
    assert "  gala evaluate runs/pole --video runs/pole/video.gif\n" in text
    assert "  gala run pole.yaml --name pole-more --learners 4\n" in text
    assert "  gala report runs/pole runs/pole-more\n" in text


def test_the_summary_reports_skipped_updates(machine: Machine) -> None:
    launcher = machine.gala()
    machine.wait_for_start(0, 1)
    records = [{"kind": "train", "updates": 50, "skippedUpdates": 3}, {"kind": "event", "event": "finished"}]
    lines = [json.dumps(record) for record in records]
    (machine.run / "learner-0" / "metrics.jsonl").write_text('{"kind": "train", "updates": 50, "skippedUpdates": 0}\n')
    (machine.run / "learner-1" / "metrics.jsonl").write_text("\n".join([*lines, '{"kind": "tra']))
    machine.script("all", "finish")
    text = machine.wait_for_exit(launcher, 0)
    assert "  skipped         3 of 50 updates, because rewards, observations or gradients were not finite" in text
    assert "; see runs/pole/learner-1/log.txt\n" in text


@pytest.mark.parametrize(
    ("options", "mixes", "skips", "is_reported"),
    [
        pytest.param((), 0, 500, True, id="never"),
        pytest.param((), 1, 500, False, id="once"),
        pytest.param((), 0, 3, False, id="started at the end"),
        pytest.param(("--set", "spec.algorithm=A2C"), 0, 500, False, id="no gossip is asked for"),
        pytest.param(("--learners", "1"), 0, 500, False, id="single learner"),
    ],
)
def test_the_summary_reports_a_learner_that_never_mixed(
    machine: Machine, options: tuple[str, ...], mixes: int, skips: int, is_reported: bool
) -> None:
    launcher = machine.gala(*options)
    machine.wait_for_start(0)
    record = {"kind": "train", "gossip": {"mixes": mixes, "skips": skips}}
    (machine.run / "learner-0" / "metrics.jsonl").write_text(json.dumps(record) + "\n")
    machine.script("all", "finish")
    text = machine.wait_for_exit(launcher, 0)
    assert ("  no gossip  " in text) == is_reported
    if is_reported:
        assert "1 of 2 learners never mixed in a neighbour's parameters since their last start" in text
        assert "; see runs/pole/learner-0/log.txt\n" in text


def test_a_non_finite_score_is_shown_as_unknown(machine: Machine) -> None:
    (machine.folder / "fake-flaws").touch()
    machine.script("all", "finish")
    text = machine.wait_for_exit(machine.gala(), 1)
    assert "greedy policy   mean return unknown: the environment returned non-finite rewards\n" in text


def test_the_final_hints_use_the_options_and_environment_of_the_run(machine: Machine) -> None:
    name = "pole-" + "x" * 45
    machine.script("all", "finish")
    launcher = machine.gala("--name", name, "--output", "my runs", "--set", "spec.environment.id=mine:Pole-v1")
    text = machine.wait_for_exit(launcher, 0)
    more = f"{name[:45]}-more"
    assert f"  gala run 'my runs/{name}/galarun.yaml' --name {more} --learners 4 --output 'my runs'\n" in text
    assert f"  gala report 'my runs/{name}' 'my runs/{more}'\n" in text
    assert f"  gala evaluate 'my runs/{name}' --episodes 100\n" in text, "it may not support rendering"


@pytest.mark.processes
def test_a_worker_gets_its_rank_plan_folder_and_share_of_the_cores(machine: Machine) -> None:
    launcher = machine.gala()
    machine.wait_for_start(0, 1)
    env = machine.events(1)[0]["env"]
    assert env["GALA_RANK"] == "1"
    assert env["GALA_PLAN_FILE"] == str(machine.run / "plan.json")
    assert env["GALA_OUTPUT_DIR"] == str(machine.run)
    assert int(env["GALA_THREADS"]) == max(1, len(os.sched_getaffinity(0)) // 2)
    assert int(env["GALA_INCARNATION"]) > int(machine.events(0)[0]["env"]["GALA_INCARNATION"]) - 10_000
    assert "fake worker 1 started" in (machine.run / "learner-1" / "log.txt").read_text()
    launcher.send_signal(signal.SIGINT)
    machine.wait_for_exit(launcher, 130)


def test_progress_is_plain_lines_where_there_is_no_terminal(machine: Machine) -> None:
    launcher = machine.gala()
    machine.wait_for_start(0, 1)
    assert launcher.stdout is not None
    line = next(line for line in launcher.stdout if "2 of 2 learners" in line)
    assert "of 1,000,000 steps" in line
    assert "200/s, return -20.5" in line
    assert "ETA" in line
    assert "\x1b" not in line
    launcher.send_signal(signal.SIGINT)
    machine.wait_for_exit(launcher, 130)


@pytest.mark.slow
def test_a_run_keeps_a_former_default_until_it_starts_over(machine: Machine) -> None:
    def read_epsilon() -> float:
        return json.loads((machine.run / "plan.json").read_text())["spec"]["hyperparameters"]["rmsPropEpsilon"]

    a3c = ("--set", "spec.algorithm=A3C")
    launcher = machine.gala(*a3c, "--set", "spec.hyperparameters.rmsPropEpsilon=0.1")
    machine.wait_for_start(0, 1)
    assert "is already running" in machine.wait_for_exit(machine.gala(*a3c), 2)
    launcher.send_signal(signal.SIGINT)
    machine.wait_for_exit(launcher, 130)
    machine.script("all", "finish")
    machine.wait_for_exit(machine.gala(*a3c), 0)
    assert read_epsilon() == 0.1
    machine.wait_for_exit(machine.gala(*a3c, "--force"), 0)
    assert read_epsilon() == 8e-4


@pytest.mark.processes
@pytest.mark.smoke
def test_ctrl_c_stops_cleanly_and_the_same_command_resumes(machine: Machine) -> None:
    launcher = machine.gala()
    machine.wait_for_start(0, 1)
    launcher.send_signal(signal.SIGINT)
    text = machine.wait_for_exit(launcher, 130)
    assert "the same command resumes" in text
    assert [len(machine.events(rank, "stopped")) for rank in (0, 1)] == [1, 1]
    before = machine.record()
    assert before["state"] == "stopped"
    assert before["wallSeconds"] > 0

    launcher = machine.gala()
    machine.wait_for_start(0, 1, times=2)
    first, second = machine.events(0, "started")
    assert second["epoch"] == first["epoch"] + 1
    assert int(second["env"]["GALA_INCARNATION"]) > int(first["env"]["GALA_INCARNATION"])
    machine.script("all", "finish")
    assert "pole resumes" in machine.wait_for_exit(launcher, 0)
    after = machine.record()
    assert (after["uid"], after["startTime"]) == (before["uid"], before["startTime"])
    assert after["wallSeconds"] > before["wallSeconds"]


def test_a_stopped_run_reports_the_steps_of_its_newest_checkpoint(machine: Machine) -> None:
    launcher = machine.gala()
    machine.wait_for_start(0, 1)
    assert launcher.stdout is not None
    next(line for line in launcher.stdout if "2 of 2 learners" in line)
    launcher.send_signal(signal.SIGINT)
    text = machine.wait_for_exit(launcher, 130)
    saved = max(int(path.name.removeprefix("step-")) for path in machine.run.glob("learner-*/checkpoints/step-*"))
    assert f"stopped at {saved:,} of 1,000,000 steps; the same command resumes" in text

    (machine.run / "learner-1/checkpoints/step-000000007407").mkdir()
    (machine.run / "learner-1/checkpoints/step-000000009999.replaced").mkdir()
    machine.script("all", "mute")
    launcher = machine.gala()
    machine.wait_for_start(0, 1, times=2)
    launcher.send_signal(signal.SIGINT)
    text = machine.wait_for_exit(launcher, 130)
    assert "stopped at 7,407 of 1,000,000 steps" in text
    assert set(re.findall(r"(\S+) of 1,000,000 steps", text)) == {"7,407"}


@pytest.mark.processes
def test_ctrl_c_in_a_terminal_reaches_the_launcher_only_and_leaves_the_table(machine: Machine) -> None:
    master, terminal = pty.openpty()
    launcher = machine.gala(
        stdin=terminal,
        stdout=terminal,
        stderr=terminal,
        start_new_session=True,
        env={**os.environ, "TERM": "xterm", "COLUMNS": "120", "LINES": "40"},
        preexec_fn=lambda: __import__("fcntl").ioctl(terminal, __import__("termios").TIOCSCTTY, 0),
    )
    os.close(terminal)
    shown = ""
    with contextlib.suppress(OSError):  # a pty whose other side is gone
        while "training" not in shown or "-20.5" not in shown:
            shown += os.read(master, 65_536).decode(errors="replace")
        machine.wait_for_start(0, 1)  # one may be in training before the other has begun
        os.write(master, b"\x03")
        while True:
            shown += os.read(master, 65_536).decode(errors="replace")
    os.close(master)
    assert launcher.wait(20) == 130
    for heading in ("learner", "per second", "return", "staleness", "disagreement", "restarts", "ETA"):
        assert heading in shown
    assert [note["event"] for note in machine.events(0)] == ["started", "stopped"]


@pytest.mark.processes
def test_training_survives_a_closed_terminal_until_it_is_signalled(machine: Machine) -> None:
    master, terminal = pty.openpty()
    launcher = machine.gala(
        stdin=terminal,
        stdout=terminal,
        stderr=terminal,
        start_new_session=True,
        preexec_fn=lambda: signal.signal(signal.SIGHUP, signal.SIG_DFL),  # the tests themselves may run under nohup
    )
    os.close(terminal)
    shown = b""
    while b"starts" not in shown:
        shown += os.read(master, 65_536)
    os.close(master)  # from now on every write fails
    machine.wait_for_start(0, 1)
    code, _, _ = machine.call("--learners", "3")
    assert code == 0
    machine.wait_for_start(2)
    launcher.send_signal(signal.SIGHUP)  # as a closing terminal does
    assert launcher.wait(20) == 128 + signal.SIGHUP
    assert [len(machine.events(rank, "stopped")) for rank in (0, 1, 2)] == [1, 1, 1]
    assert machine.record()["state"] == "stopped"


@pytest.mark.processes
def test_training_survives_a_broken_pipe(machine: Machine) -> None:
    launcher = machine.gala()
    machine.wait_for_start(0, 1)
    assert launcher.stdout is not None
    launcher.stdout.close()
    code, _, _ = machine.call("--learners", "3")  # makes the launcher write to the closed pipe
    assert code == 0
    machine.wait_for_start(2)
    machine.script("all", "finish")
    assert launcher.wait(20) == 0
    assert launcher.stderr is not None
    assert launcher.stderr.read() == ""
    assert machine.record()["state"] == "finished"


def test_a_failing_launcher_lets_its_workers_write_checkpoints(machine: Machine) -> None:
    launcher = machine.gala()
    machine.wait_for_start(0, 1)
    (machine.run / "learner-2").touch()  # where a folder has to be
    code, _, _ = machine.call("--learners", "3")
    assert code == 0
    assert "the launcher cannot continue" in machine.wait_for_exit(launcher, 1)
    assert [len(machine.events(rank, "stopped")) for rank in (0, 1)] == [1, 1]
    assert machine.record()["state"] == "failed"


@pytest.mark.processes
def test_a_second_ctrl_c_kills_workers_that_do_not_stop(machine: Machine) -> None:
    machine.script(0, "deaf")
    launcher = machine.gala()
    machine.wait_for_start(0, 1)
    machine.eventually(lambda: ignores_sigterm(machine.pid(0)))
    launcher.send_signal(signal.SIGINT)
    machine.eventually(lambda: machine.events(1, "stopped"))
    assert launcher.poll() is None
    assert alive(machine.pid(0))
    time.sleep(DUPLICATE_SECONDS)  # an earlier signal would count as a duplicate
    launcher.send_signal(signal.SIGINT)
    machine.wait_for_exit(launcher, 130)
    assert not alive(machine.pid(0))
    assert machine.record()["state"] == "stopped"


@pytest.mark.processes
def test_a_crashed_worker_is_restarted_while_the_others_continue(machine: Machine) -> None:
    launcher = machine.gala()
    machine.wait_for_start(0, 1)
    os.kill(machine.pid(1), signal.SIGKILL)
    machine.wait_for_start(1, times=2)
    first, second = machine.events(1, "started")
    assert int(second["env"]["GALA_INCARNATION"]) > int(first["env"]["GALA_INCARNATION"])
    assert len(machine.events(0, "started")) == 1
    machine.script("all", "finish")
    assert "learner 1 was killed by signal 9 (was there enough memory?); restart 1 of 3" in machine.wait_for_exit(
        launcher, 0
    )


def test_exit_code_0_before_the_end_of_training_is_a_crash(machine: Machine) -> None:
    """A simulator's library may call exit(0)."""
    launcher = machine.gala()
    machine.wait_for_start(0, 1)
    machine.script(1, "exit")
    machine.eventually(lambda: machine.events(1, "ended"))
    machine.script(1, "")
    machine.wait_for_start(1, times=2)
    machine.script(0, "finish")
    machine.script(1, "finish")
    assert "learner 1 exited with code 0 before the end of training; restart 1 of 3" in machine.wait_for_exit(
        launcher, 0
    )


def test_a_worker_warning_is_printed_once(machine: Machine) -> None:
    """The log may be on the same full disk, and is not read while the run looks healthy."""
    launcher = machine.gala()
    machine.wait_for_start(0, 1)
    machine.script(1, "complain cannot write the checkpoint")
    assert launcher.stdout is not None
    assert next(
        line for line in launcher.stdout if "learner 1: cannot write the checkpoint; training continues\n" in line
    )
    machine.script("all", "finish")
    machine.script(1, "finish")
    assert "cannot write" not in machine.wait_for_exit(launcher, 0)


def test_a_worker_beyond_its_restarts_is_given_up_and_the_others_reach_the_end(machine: Machine) -> None:
    launcher = machine.gala()
    machine.wait_for_start(0, 1)
    machine.script(1, "crash")
    assert launcher.stdout is not None
    given_up = next(line for line in launcher.stdout if "given up" in line)
    assert (
        "learner 1 crashed with exit code 1 (fake worker 1 started) and is given up after 3 restarts; 1 still running"
        in given_up
    )
    machine.script(0, "finish")
    machine.wait_for_exit(launcher, 0)
    assert len(machine.events(1, "started")) == 4  # the first start and three restarts


def test_a_run_below_min_learners_fails(machine: Machine) -> None:
    launcher = machine.gala("--set", "spec.runPolicy.minLearners=2")
    machine.wait_for_start(0, 1)
    machine.script(1, "crash")
    text = machine.wait_for_exit(launcher, 1)
    assert "1 of 2 learners are left, fewer than spec.runPolicy.minLearners 2" in text
    assert machine.events(0, "stopped")
    assert machine.record()["state"] == "failed"


def test_a_run_without_learners_left_fails_with_exit_code_1(machine: Machine, gala: Gala) -> None:
    launcher = machine.gala("--set", "spec.runPolicy.backoffLimit=0")
    machine.wait_for_start(0, 1)
    machine.script("all", "crash")
    text = machine.wait_for_exit(launcher, 1)
    cause = "learner [01] crashed with exit code 1 \\(fake worker [01] started\\) and is given up after 0 restarts"
    assert re.search(f"^error: no learner of pole is left: {cause}; learner 0's log is ", text, re.MULTILINE)
    assert "Traceback" not in text
    assert machine.record()["state"] == "failed"
    code, out, err = gala("logs", "runs/pole", "1", "--previous")
    assert (code, out, "exit code 1" in err) == (0, "fake worker 1 started\n", True)


def test_a_usage_error_in_a_worker_ends_the_run_with_its_message(machine: Machine) -> None:
    machine.script("all", "mute")
    launcher = machine.gala()
    machine.wait_for_start(0, 1)
    machine.script(1, "mistake error: no ROM is called Pongg; did you mean Pong?")
    text = machine.wait_for_exit(launcher, 2)
    assert text.splitlines()[-1] == "error: no ROM is called Pongg; did you mean Pong?"
    assert len(machine.events(1, "started")) == 1
    assert len(machine.events(0, "stopped")) == 1


def test_a_usage_error_after_training_is_retried_and_ends_the_run_only_if_it_persists(machine: Machine) -> None:
    launcher = machine.gala("--learners", "1")
    next(line for line in launcher.stdout if "return -20.5" in line and not line.count(" 0 of 1,000,000"))
    machine.script("all", "mistake error: the data server is down")
    machine.eventually(lambda: machine.events(0, "mistaken"))
    machine.script("all")
    machine.wait_for_start(0, times=2)
    assert machine.record()["state"] == "running"
    machine.script("all", "mistake error: the data server is down")
    assert machine.wait_for_exit(launcher, 2).splitlines()[-1] == "error: the data server is down"
    assert len(machine.events(0, "started")) == 4  # the first start and three restarts


def test_after_a_usage_error_the_corrected_file_runs_under_the_same_name(machine: Machine) -> None:
    machine.script("all", "mistake error: no such environment")
    machine.wait_for_exit(machine.gala(), 2)
    uid = machine.record()["uid"]
    machine.script("all")
    launcher = machine.gala("--set", "spec.environment.id=CartPole-v2")
    machine.eventually(lambda: machine.uid() not in (None, uid))
    machine.wait_for_start(0, 1)
    launcher.send_signal(signal.SIGINT)
    machine.wait_for_exit(launcher, 130)


def test_a_damaged_document_in_the_run_folder_does_not_disturb_a_live_run(machine: Machine) -> None:
    launcher = machine.gala()
    machine.wait_for_start(0, 1)
    (machine.run / "galarun.yaml").write_text("spec: [")
    assert launcher.stdout is not None
    assert any("galarun.yaml is ignored" in line for line in launcher.stdout)
    launcher.send_signal(signal.SIGINT)
    machine.wait_for_exit(launcher, 130)


@pytest.mark.processes
def test_a_folder_that_cannot_be_written_does_not_end_the_training(machine: Machine) -> None:
    launcher = machine.gala()
    machine.wait_for_start(0, 1)
    machine.eventually(lambda: machine.record()["workerPids"])
    while (machine.run / "run.json").is_file():  # the launcher may write it again between the two calls
        (machine.run / "run.json").unlink()
        with contextlib.suppress(FileExistsError):
            (machine.run / "run.json").mkdir()  # nothing can be put in its place, not even by root
    assert launcher.stdout is not None
    assert any("run.json cannot be written" in line for line in launcher.stdout)
    assert alive(machine.pid(0))
    (machine.run / "run.json").rmdir()
    machine.script("all", "finish")
    machine.wait_for_exit(launcher, 0)
    assert machine.record()["state"] == "finished"


@pytest.mark.slow
def test_suspending_a_live_run_stops_its_workers_until_it_is_lifted(machine: Machine) -> None:
    launcher = machine.gala()
    machine.wait_for_start(0, 1)
    assert machine.call("--set", "spec.runPolicy.suspend=true")[0] == 0
    machine.eventually(lambda: machine.events(0, "stopped") and machine.events(1, "stopped"))
    machine.eventually(lambda: machine.record()["state"] == "suspended")
    assert launcher.poll() is None
    code, out, _ = machine.call()
    assert (code, out) == (0, "run pole is running; sent to its launcher: spec.runPolicy.suspend True -> False\n")
    machine.wait_for_start(0, 1, times=2)
    machine.script("all", "finish")
    machine.wait_for_exit(launcher, 0)


def test_a_suspended_document_starts_nothing(machine: Machine) -> None:
    code, _, error = machine.call("--set", "spec.runPolicy.suspend=true")
    assert code == 2
    assert "spec.runPolicy.suspend" in error


def test_a_lone_learner_that_crashes_is_reported_as_a_rollback(machine: Machine) -> None:
    launcher = machine.gala("--set", "spec.learners=1")
    machine.wait_for_start(0)
    assert launcher.stdout is not None
    next(line for line in launcher.stdout if "1 of 1 learner" in line)
    (machine.run / "learner-0/checkpoints/step-000000000001").mkdir(parents=True)
    machine.script(0, "crash")
    line = next(line for line in launcher.stdout if "goes back" in line)
    assert re.search(r"from [\d,]+ to 1 steps .*: learner 0 crashed with exit code 1", line)
    machine.script(0, "finish")
    assert "goes back" not in machine.wait_for_exit(launcher, 0)


def test_the_first_line_has_counts_of_one_in_the_singular(machine: Machine) -> None:
    machine.script("all", "finish")
    text = machine.wait_for_exit(machine.gala("--learners", "1", "--set", "spec.environment.simulators=1"), 0)
    assert ", 1 learner x 1 simulator on " in text
