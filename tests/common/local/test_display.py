"""The progress display of `gala run`: a table on a terminal, periodic lines elsewhere."""

from __future__ import annotations

import dataclasses
import io
import os
from pathlib import Path

import pytest
from rich.console import Console

from gala.display.console import BestEffortFile, Display
from gala.display.table import LearnerRow, RunSnapshot, describe_topology, format_duration, format_progress_line

SNAPSHOT = RunSnapshot(
    name="pong",
    environment="ALE/Pong-v5",
    topology="Ring of 2",
    learners=[
        LearnerRow(rank=0, state="training", steps=600_000, steps_per_second=1200.4, mean_return=-3.25, staleness=1),
        LearnerRow(rank=1, state="backing off", restarts=2),
    ],
    global_steps=1_000_000,
    total_steps=4_000_000,
    wall_seconds=600,
)


def test_the_topology_is_shown_only_for_gossip_algorithms() -> None:
    assert describe_topology("GALA-PPO", "Complete", 3) == "Complete of 3"
    assert describe_topology("A3C", "Ring", 3) == "A3C with 3"


def test_the_progress_line_has_steps_throughput_return_and_eta() -> None:
    expected = "1,000,000 of 4,000,000 steps (25.0%), 1,200/s, return -3.25, 1 of 2 learners, ETA 42 min"
    assert format_progress_line(SNAPSHOT) == expected


def test_a_learner_that_is_given_up_is_excluded_from_the_mean_return() -> None:
    rows = [*SNAPSHOT.learners, LearnerRow(rank=2, state="given up", mean_return=-21.0)]
    assert dataclasses.replace(SNAPSHOT, learners=rows).mean_return == -3.25


def test_a_terminal_gets_a_table_in_place() -> None:
    screen = io.StringIO()
    console = Console(file=screen, force_terminal=True, width=120, color_system=None)
    with Display(console) as display:
        display.show(SNAPSHOT, now=0)
        display.log("learner 1 has crashed [not markup]")
    text = screen.getvalue()
    for expected in (
        "pong: ALE/Pong-v5, Ring of 2",
        "600,000",
        "backing off",
        "25.0%",
        "ETA 42 min",
        "[not markup]",
        "prints how to resume",  # after --force it is another command
    ):
        assert expected in text


def test_learners_that_do_not_fit_the_terminal_share_a_row() -> None:
    rows = [LearnerRow(rank=rank, state="training" if rank % 2 else "starting") for rank in range(100)]
    screen = io.StringIO()
    console = Console(file=screen, force_terminal=True, width=120, height=20, color_system=None)
    with Display(console) as display:
        display.show(dataclasses.replace(SNAPSHOT, learners=rows), now=0)
    assert "45 of 89 more active" in screen.getvalue()
    assert "ETA" in screen.getvalue()


def test_a_pipe_gets_rate_limited_lines() -> None:
    pipe = io.StringIO()
    with Display(Console(file=pipe, width=40), line_seconds=10) as display:
        for now in (0, 5, 9.9, 10, 15):
            display.show(SNAPSHOT, now=now)
    assert pipe.getvalue().count("ETA") == 2
    assert len(pipe.getvalue().splitlines()) == 2


@pytest.mark.parametrize("is_terminal", [True, False])
def test_evaluation_progress_is_shown_after_the_last_step(is_terminal: bool) -> None:
    screen, over = io.StringIO(), dataclasses.replace(SNAPSHOT, global_steps=SNAPSHOT.total_steps)
    with Display(Console(file=screen, force_terminal=is_terminal, width=80, color_system=None)) as display:
        display.show(over, now=0)
        display.show(dataclasses.replace(over, evaluation="9 of 10 episodes"), now=1)
    assert "9 of 10 episodes" in screen.getvalue()
    assert ("ETA" in screen.getvalue()) is is_terminal


def test_output_is_dropped_on_a_full_disk_and_resumes_afterwards(tmp_path: Path) -> None:
    log = tmp_path / "run.log"
    with Path("/dev/full").open("w") as file:
        lasting = BestEffortFile(file)
        print("lost", file=lasting, flush=True)
        with log.open("w") as roomy:
            os.dup2(roomy.fileno(), file.fileno())
        print("kept", file=lasting, flush=True)
    assert log.read_text() == "kept\n"


def test_a_terminal_that_cannot_redraw_gets_the_lines_of_a_pipe(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TERM", "dumb")
    screen = io.StringIO()
    with Display(Console(file=screen, force_terminal=True, width=120)) as display:
        display.show(SNAPSHOT, now=0)
        assert "25.0%" in screen.getvalue()


def test_unknown_values_are_shown_as_dashes() -> None:
    start = RunSnapshot(
        name="a", environment="b", topology="c", learners=[], global_steps=0, total_steps=5, wall_seconds=0
    )
    assert format_progress_line(start) == "0 of 5 steps (0.0%), 0/s, return -, 0 of 0 learners, ETA -"


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (None, "-"),
        (0, "0 s"),
        (119, "119 s"),
        (119.6, "2 min"),
        (3599, "60 min"),
        (7200, "2 h"),
        (11_100, "3 h 5 min"),
        (187_200, "2 d 4 h"),
    ],
)
def test_durations_read_well(seconds: float | None, text: str) -> None:
    assert format_duration(seconds) == text
