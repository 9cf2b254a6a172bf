"""The figures and notices that `gala run` shows during a run and in its summary."""

from __future__ import annotations

import contextlib
import json
import os
import shlex
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from gala.display.table import RunSnapshot, format_progress_line
from gala.formats.simulator_restarts import ACTIONS_AT_FAULT
from gala.local import admission
from gala.local.status import PolledStatus, StatusPoller, build_row, build_snapshot
from gala.placement import memory
from gala.plan import plan
from gala.processes.ports import PortReservation
from gala.processes.supervisor import Phase, SupervisedLearner
from gala.run_folder import summaries
from gala.run_folder.rundir import RunDirectory
from gala.run_folder.snapshot import SnapshotFile, read_live_snapshot
from gala.spec import parse
from gala.spec.parsing import loader
from local_machine import Machine
from local_run import a_run
from waiting import eventually

SHARES = ("simulators", "acting", "learning", "gossip")


def snapshot(*learners: tuple[Phase, dict[str, Any] | None], previous: int = 0, saved: int = 0) -> RunSnapshot:
    run = a_run(learners=len(learners))
    supervised = [
        SupervisedLearner(plan=entry, phase=phase)
        for entry, (phase, _) in zip(plan(run).learners, learners, strict=True)
    ]
    statuses = {rank: PolledStatus(status, 1.0) for rank, (_, status) in enumerate(learners) if status is not None}
    return build_snapshot(run, supervised, statuses, previous, None, 1.0, "", 1.0, lambda: saved)


def summary(folder: Path, card: dict[str, Any], learners: int = 2) -> str:
    directory = RunDirectory(folder / "pole")
    directory.card_file.parent.mkdir(parents=True)
    directory.card_file.write_text(json.dumps(card))
    return "\n".join(summaries.format_summary(directory, a_run(learners=learners), Path("pole.yaml"), 1, (None, "")))


@pytest.mark.parametrize("previous", [0, 4500])
@pytest.mark.parametrize("phase", ["backing off", "running", "given up"])
def test_the_saved_steps_are_shown_while_every_learner_is_down(phase: Phase, previous: int) -> None:
    assert snapshot((phase, None), previous=previous, saved=4088).global_steps == 4088


def test_the_steps_of_a_learner_that_trains_or_has_finished_precede_the_saved_ones() -> None:
    assert snapshot(("backing off", None), ("running", {"globalSteps": 900}), saved=500).global_steps == 900
    assert snapshot(("finished", None), previous=900, saved=500).global_steps == 900


def test_learners_that_have_finished_are_not_counted_as_missing() -> None:
    shown = snapshot(("finished", {"state": "finished"}), ("running", {"state": "finished"}))
    assert (shown.state, "2 of 2 learners finished" in format_progress_line(shown)) == ("Finishing", True)


def test_a_worker_that_has_closed_its_port_is_stopping_and_not_silent() -> None:
    with contextlib.closing(PortReservation()) as ports, contextlib.closing(StatusPoller()) as poller:
        entry = plan(a_run(), address=ports.address).learners[0]
        poller.statuses[0] = PolledStatus({"state": "training"}, 1.0)
        eventually(lambda: poller.poll([entry]) or poller.statuses[0].parsed.state != "training")
        assert build_row(SupervisedLearner(plan=entry), poller.statuses[0], 100.0).state == "stopping"


def test_other_processes_read_the_launchers_snapshot_only_while_it_is_whole_and_live(tmp_path: Path) -> None:
    directory, shown = RunDirectory(tmp_path), snapshot(("running", {"timeShares": dict.fromkeys(SHARES, 0.25)}))
    shown = replace(shown, warnings=[], notices=["one"])
    assert directory.acquire()
    with contextlib.closing(SnapshotFile(directory)) as file:
        file.write(replace(shown, note="a longer one, with a lone surrogate: \ud800"))
        file.write(shown)
        assert read_live_snapshot(directory) == shown
        os.utime(directory.snapshot_file, (0, 0))
        assert "old" in read_live_snapshot(directory).warnings[0]
        directory.snapshot_file.write_bytes(directory.snapshot_file.read_bytes().replace(b"0.25", b"0.75"))
        assert read_live_snapshot(directory) is None
        file.write(shown)
        directory.release()
        assert read_live_snapshot(directory) is None
    assert not directory.snapshot_file.exists()


def test_a_run_that_just_exceeds_the_memory_is_refused_and_leaves_no_folder(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    needed = sum(need.size for need in memory.estimate_machine(parse(loader.read(machine.folder / "pole.yaml")).spec))
    monkeypatch.setattr(admission, "find_memory_limit", lambda: needed - 1)
    code, _, error = machine.call()
    assert (code, "slightly less" in error, machine.run.exists()) == (2, True, False)


def test_the_return_is_that_of_the_runs_last_100_episodes() -> None:
    episodes = [[1000 + step, -21.0 if step <= 50 else 14.0] for step in range(1, 101)]
    status = {"meanReturn": -3.5, "recentReturns": episodes}
    shown = snapshot(("running", status | {"successRate": 0.5}), ("running", status | {"successRate": 1.0}))
    assert [row.mean_return for row in shown.learners] == [-3.5, -3.5]
    assert "return 14.0, success 75%, " in format_progress_line(shown)


def test_the_summary_has_the_success_rate_and_the_retried_and_cut_episodes(tmp_path: Path) -> None:
    greedy = {"meanReturn": 10.0, "episodes": 10, "successRate": 0.8, "info": {"distance": 0.25}, "cutEpisodes": 3}
    greedy |= {"failedEpisodes": 2, "failures": [{"seed": 7, "error": "ValueError: no\nroad"}]}
    text = summary(tmp_path, {"evaluation": {"greedy": greedy}})
    assert "over 10 episodes, success 80%, distance 0.25; 3 did not end" in text
    assert "2 evaluation episodes failed and were retried with another seed: ValueError: no road" in text


@pytest.mark.parametrize(
    ("learners", "cores", "options"),
    [
        (2, 8, ["--learners", "4"]),
        (2, 3, ["--learners", "3"]),
        (2, 2, ["--set", "spec.seed=SEED"]),
        (3, 2, ["--set", "spec.seed=SEED"]),
    ],
)
def test_the_next_run_has_no_more_learners_than_cores(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, learners: int, cores: int, options: list[str]
) -> None:
    monkeypatch.setattr(summaries, "available_cores", lambda: cores)
    [command] = [line for line in summary(tmp_path, {}, learners).splitlines() if line.startswith("  gala run")]
    assert shlex.split(command)[5:7] == [word.replace("SEED", str(a_run().spec.seed + 1)) for word in options]


def test_the_network_and_each_notice_are_shown_once_as_soon_as_they_are_known(machine: Machine) -> None:
    known = {"network": {"description": "MLP 64 x 64", "parameters": 9155}, "notices": ["an older checkpoint is used"]}
    (machine.folder / "fake-card").write_text(json.dumps(known | {"notices": [*known["notices"], "no episode ends"]}))
    machine.script("all", f"status {json.dumps(known)}")
    screen = machine.folder / "screen"
    with screen.open("w") as stdout:
        launcher = machine.gala(stdout=stdout)
    machine.eventually(lambda: "older checkpoint" in screen.read_text())
    machine.script("all", "finish")
    assert launcher.wait() == 0
    for line in ("network: MLP 64 x 64, 9,155 parameters", "notice: an older checkpoint", "notice: no episode ends"):
        assert screen.read_text().count(line) == 1


@pytest.mark.parametrize(("error", "code"), [("every episode failed", 1), ("", 1), (ACTIONS_AT_FAULT, 2)])
def test_a_final_model_without_a_score_fails_the_run(machine: Machine, error: str, code: int) -> None:
    (machine.folder / "fake-card").write_text(json.dumps({"evaluation": {}, "evaluationError": error}))
    machine.script("all", "finish")
    assert f"error: the final model is saved, but has no score: {error}" in machine.wait_for_exit(machine.gala(), code)
    (machine.folder / "fake-card").unlink()
    machine.wait_for_exit(machine.gala(), 0)


def test_a_crash_of_the_final_evaluation_names_the_saved_model(machine: Machine) -> None:
    (machine.folder / "fake-late-crash").touch()
    machine.script("all", "finish")
    assert "the model is in runs/pole/final/model.safetensors" in machine.wait_for_exit(machine.gala(), 1)


@pytest.mark.parametrize(("phase", "is_split"), [("running", True), ("backing off", False)])
def test_a_split_ring_and_discarded_steps_are_shown(phase: Phase, is_split: bool) -> None:
    figures = {"state": "training", "globalSteps": 900, "discardedSteps": 25}
    answers = [
        figures | {"rank": it, "inPeers": [it ^ 1], "unreachablePeers": [(it + 1) % 4] * (it % 2)} for it in range(4)
    ]
    shown = snapshot(*zip(("running", "running", phase, phase), answers, strict=True))
    assert ["learner 1 cannot reach learner 2" in warning for warning in shown.warnings] == [True] * is_split
    assert shown.state == "Degraded"
    assert "100 more steps discarded" in format_progress_line(shown)
