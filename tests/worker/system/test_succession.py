"""A learner that lives on beside its replacement finds out, and exits."""

from __future__ import annotations

import subprocess
import sys
import time

import pytest

from gala.errors import SupersededError
from gala_worker.system.lifecycle import succession
from gala_worker.system.lifecycle.succession import (
    MOVED_SECONDS,
    FolderClaim,
    OwnName,
    exit_on_replacement,
    points_here,
)

OLD_LEARNER = """
import sys, time
from pathlib import Path
from gala_worker.system.lifecycle import succession
succession.POLL_SECONDS = 0.02
with succession.exit_on_replacement(3, succession.FolderClaim(Path(sys.argv[1]), "uid", 10), "127.0.0.1"):
    print("training", flush=True)
    try:
        time.sleep(60)  # the replacement ends the process long before
    finally:
        print("saving", flush=True)
"""


def test_a_learner_exits_without_saving_when_its_replacement_claims_the_folder(tmp_path):
    command = [sys.executable, "-c", OLD_LEARNER, str(tmp_path / "claim")]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as old:
        assert old.stdout.readline() == "training\n"
        assert FolderClaim(tmp_path / "claim", "uid", 11).take()
        output, error = old.communicate()
    assert (old.returncode, output) == (1, "")
    assert "a newer process of rank 3 has replaced this one" in error


def test_an_older_process_cannot_take_the_folder_back(tmp_path):
    newer, older = (FolderClaim(tmp_path / "claim", "uid", incarnation) for incarnation in (11, 10))
    assert newer.take()
    with pytest.raises(SupersededError, match="rank 3"), exit_on_replacement(3, older, "127.0.0.1"):
        pytest.fail("it has started")
    assert not newer.is_lost()


def test_a_later_run_takes_the_folder_whatever_its_clock(tmp_path):
    earlier, later = FolderClaim(tmp_path / "claim", "one", 11), FolderClaim(tmp_path / "claim", "two", 5)
    assert earlier.take()
    assert later.take()
    assert earlier.is_lost()
    assert not later.is_lost()


@pytest.mark.parametrize("content", [b"", b"uid x", b"\xff\xfe"])
def test_a_damaged_claim_stops_nobody(tmp_path, content):
    claim = FolderClaim(tmp_path / "claim", "uid", 1)
    assert claim.take()
    (tmp_path / "claim").write_bytes(content)
    assert not claim.is_lost()
    assert claim.take()


def test_an_address_is_told_from_those_of_other_machines():
    assert points_here("127.0.0.1") is True
    assert points_here("192.0.2.1") is False  # reserved for documentation; nothing is sent


@pytest.mark.parametrize(
    ("lookups", "has_moved"),
    [
        pytest.param([True, False, False, False], True, id="replaced"),
        pytest.param([True, False, False], False, id="a cached answer"),
        pytest.param([True, False, True, False, False], False, id="servers that disagree"),
        pytest.param([True, None, None, None], False, id="an outage of DNS"),
        pytest.param([False, False, False, False], False, id="a name that never was this pod's address"),
    ],
)
def test_a_name_has_moved_only_if_it_keeps_pointing_elsewhere(lookups, has_moved):
    name = OwnName()
    verdicts = [name.has_moved(is_here, number * MOVED_SECONDS / 2) for number, is_here in enumerate(lookups)]
    assert verdicts == [False] * (len(lookups) - 1) + [has_moved]


def test_the_first_lookup_ends_before_the_users_code_can_set_a_variable(tmp_path, monkeypatch):
    lookups = []
    monkeypatch.setattr(succession, "FIRST_LOOKUP_SECONDS", 100)
    monkeypatch.setattr(succession, "points_here", lambda host: time.sleep(0.05) or lookups.append(host))
    with exit_on_replacement(0, FolderClaim(tmp_path / "claim", "uid", 1), "pod"):
        assert lookups == ["pod"]
