"""`gala logs` for a run folder."""

import threading

import pytest

from gala.formats.run_events import record_crash
from gala.run_folder import logs
from gala.run_folder.rundir import RunDirectory
from waiting import eventually


@pytest.fixture
def folder(tmp_path):
    for rank, content in ((10, "ten\n"), (2, "one\ntwo")):
        (learner := tmp_path / f"runs/pole/learner-{rank}").mkdir(parents=True)
        (learner / "log.txt").write_text(content)
    return tmp_path / "runs/pole"


@pytest.mark.usefixtures("folder")
def test_a_folders_logs_are_shown_like_a_clusters(gala):
    assert gala("logs", "runs/pole") == (0, "[2] one\n[2] two\n[10] ten\n", "")
    assert gala("logs", "runs/pole", "2", "--tail=1", "--follow") == (0, "two\n", "")


@pytest.mark.usefixtures("folder", "cluster")
@pytest.mark.parametrize(
    ("arguments", "parts"),
    [
        (["runs/pole", "3"], ["learner 3", "2, 10"]),
        (["runs/"], ["no log", "runs/pong"]),
        (["runs/none"], ["no folder runs/none"]),
        (["runs/pole", "x"], ["invalid rank x"]),
        (["runs/pole", "--previous"], ["--previous", "leave out"]),
        (["runs/pole", "--previous", "--follow"], ["--previous", "--follow"]),
        (["pole"], ["no run pole", "gala logs runs/pole"]),
    ],
)
def test_a_log_that_does_not_exist_is_a_usage_error(gala, arguments, parts):
    code, out, err = gala("logs", *arguments)
    assert (code, out) == (2, "")
    assert all(part in err for part in parts), err


def test_previous_shows_the_last_complete_record_of_each_learner(gala, folder):
    record_crash(folder / "learner-2", "was killed", "older\n")
    with (folder / "learner-2" / logs.CRASHES_FILE).open("a") as file:
        file.write('\n{"time": "the disk is fu')
    assert gala("logs", "runs/pole", "-p")[1] == "[2] older\n"
    record_crash(folder / "learner-2", "crashed with exit code 1", "Traceback\nValueError: größe\n")
    code, out, err = gala("logs", "runs/pole", "2", "--previous")
    assert (code, out, "exit code 1" in err) == (0, "Traceback\nValueError: größe\n", True)
    code, _, err = gala("logs", "runs/pole", "10", "--previous")
    assert (code, "learner 10" in err, "one for 2" in err) == (2, True, True)


def test_following_shows_whole_lines_until_the_launcher_has_gone(folder, monkeypatch):
    monkeypatch.setattr(logs, "POLL_SECONDS", 0.005)
    directory, lines = RunDirectory(folder), []
    assert directory.acquire()
    options = {"rank": None, "tail": 1, "follow": True, "write": lines.append}
    follower = threading.Thread(target=logs.show_logs, args=(folder,), kwargs=options)
    follower.start()
    try:
        eventually(lambda: len(lines) == 2)
        with (folder / "learner-2/log.txt").open("a") as file:
            file.write(" more\nthree\n")
    finally:
        directory.release()
        follower.join()
    assert lines == ["[2] one", "[10] ten", "[2] two more", "[2] three"]
