"""An experiment's progress: counts, ETA, their display, and the status read from disk."""

from __future__ import annotations

import io
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml
from rich.console import Console

from gala.errors import UsageError
from gala.experiment import definition, matrix
from gala.experiment.folder import ExperimentFolder, read_steps
from gala.experiment.progress import eta_seconds, group_runs
from gala.experiment.runner import load_statuses
from gala.experiment.table import build_live_view, format_listing, format_progress_line
from gala.formats.experiment_index import Index, RunEntry
from gala.run_folder.rundir import RunRecord

PAPER = Path(__file__).parents[3] / "benchmarks" / "paper"


def entry(seed: int, algorithm: str = "A2C", environment: str = "CartPole-v1", **fields: Any) -> RunEntry:
    return RunEntry(
        name=f"x-{algorithm.lower()}-s{seed}",
        factors={"algorithm": algorithm, "seed": seed},
        environment=environment,
        algorithm=algorithm,
        topology="Ring",
        learners=2,
        simulators=4,
        total_simulators=8,
        total_steps=1000,
        seed=seed,
        **fields,
    )


def index(*entries: RunEntry) -> Index:
    return Index(
        name="x",
        experiment="x",
        scale="full",
        description="",
        figures=("curves",),
        thresholds={},
        factors={"algorithm": ["A2C", "A3C"], "seed": [1, 2]},
        runs=entries,
    )


SOME = index(
    entry(1, state="finished", steps=1010, wall_seconds=100.0),
    entry(2, state="running", steps=250, wall_seconds=30.0),
    entry(1, "A3C", state="failed", steps=500, wall_seconds=900.0, reason="no memory"),
    entry(2, "A3C", state="waiting"),
)


class TestEta:
    def test_runs_of_the_same_group_estimate_the_throughput(self) -> None:
        rest = entry(3)
        known = [entry(1, state="finished", steps=1000, wall_seconds=50.0), rest]
        slower = [entry(1, "A3C", state="finished", steps=1000, wall_seconds=500.0)]
        assert eta_seconds([*known, *slower], 1) == pytest.approx(50.0)

    def test_completed_steps_are_subtracted(self) -> None:
        known = [entry(1, state="finished", steps=1000, wall_seconds=50.0)]
        assert eta_seconds([*known, entry(2, state="interrupted", steps=900, wall_seconds=45.0)], 1) == pytest.approx(
            5.0
        )

    def test_another_kind_in_the_same_environment_is_the_next_best_guess(self) -> None:
        known = [
            entry(1, "A3C", state="finished", steps=1000, wall_seconds=50.0),
            entry(1, "A3C", environment="ALE/Pong-v5", state="finished", steps=1000, wall_seconds=5000.0),
        ]
        assert eta_seconds([*known, entry(1)], 1) == pytest.approx(50.0)

    def test_concurrent_runs_divide_the_time(self) -> None:
        known = [entry(1, state="finished", steps=1000, wall_seconds=50.0)]
        waiting = [entry(seed) for seed in (2, 3)]
        assert eta_seconds([*known, *waiting], 2) == pytest.approx(50.0)
        assert eta_seconds([*known, *waiting], 8) == pytest.approx(50.0), "no more at once than there are"

    def test_the_eta_is_unknown_at_first_and_zero_at_the_end(self) -> None:
        assert eta_seconds([entry(1)], 1) is None
        assert eta_seconds([entry(1, state="finished", steps=1000, wall_seconds=50.0)], 1) == 0

    def test_the_eta_takes_two_passes_over_the_runs(self) -> None:
        """The ETA is recomputed twice a second, on the machine whose runs are being timed."""

        class Counted(list[RunEntry]):
            passes = 0

            def __iter__(self) -> Iterator[RunEntry]:
                self.passes += 1
                assert self.passes <= 2
                return super().__iter__()

        runs = [entry(seed, f"A{seed % 1000}C", f"Game{seed % 60}-v5") for seed in range(1, 10_000)]
        known = entry(0, state="finished", steps=1000, wall_seconds=50.0)
        assert eta_seconds(Counted([known, *runs]), 1) == pytest.approx(50.0 * len(runs))


class TestShown:
    def test_groups_are_the_runs_that_differ_by_their_seed_alone(self) -> None:
        assert [(it.levels, it.finished, it.running, it.failed, it.left, it.share) for it in group_runs(SOME)] == [
            (("A2C",), 1, 1, 0, 0, 0.625),
            (("A3C",), 0, 0, 1, 1, 0.25),
        ]

    def test_the_progress_line_counts_runs_by_state(self) -> None:
        assert format_progress_line(SOME, at_once=1) == (
            "1 of 4 runs done (43.8% of the steps), 1 running (x-a2c-s2 25%), 1 left, 1 failed, ETA 31 min"
        )

    def test_a_table_fits_the_terminal(self) -> None:
        many = index(*(entry(1, f"A{number}C", state="running") for number in range(40)))
        console = Console(file=io.StringIO(), width=100)
        lines = console.render_lines(build_live_view(many, at_once=1, max_rows=12), pad=False)
        assert len(lines) <= 12 + 6
        text = "\n".join("".join(segment.text for segment in line) for line in lines)
        assert "... and 34 more rows" in text
        assert "... and 35 more running" in text

    def test_a_list_has_every_run(self) -> None:
        text = format_listing(SOME)
        assert text.splitlines()[0].split() == ["RUN", "ALGORITHM", "SEED", "STATE", "STEPS", "OF"]
        assert text.splitlines()[2].split() == ["x-a2c-s2", "A2C", "2", "running", "250", "1,000"]
        assert text.splitlines()[-1].startswith("4 runs, 4,000 steps in total: 1 done, 1 running, 1 left, 1 failed")

    def test_the_list_shows_the_actual_steps_of_a_run_that_ended_early(self) -> None:
        text = format_listing(index(entry(1, state="finished", steps=300)))
        assert text.splitlines()[1].split()[-3:] == ["finished", "300", "1,000"]


class TestSteps:
    def write(self, folder: Path, rank: int, *lines: str) -> None:
        path = folder / f"learner-{rank}" / "metrics.jsonl"
        path.parent.mkdir()
        path.write_text("\n".join(lines))

    def test_the_highest_count_among_learners_is_used(self, tmp_path: Path) -> None:
        self.write(tmp_path, 0, '{"kind": "train", "globalSteps": 100}', "")
        self.write(tmp_path, 1, '{"kind": "train", "globalSteps": 300}', '{"kind": "event"}', '{"kind": "tra')
        self.write(tmp_path, 2, "not json")
        assert read_steps(tmp_path) == 300

    def test_the_final_card_takes_precedence(self, tmp_path: Path) -> None:
        self.write(tmp_path, 0, '{"kind": "train", "globalSteps": 100}')
        (tmp_path / "final").mkdir()
        (tmp_path / "final" / "card.json").write_text(json.dumps({"globalSteps": 120}))
        assert read_steps(tmp_path) == 120

    @pytest.mark.parametrize("card", ["[" * 100_000, '{"globalSteps": 1e400}', '{"globalSteps": null}'])
    def test_damaged_files_are_ignored(self, tmp_path: Path, card: str) -> None:
        self.write(tmp_path, 0, '{"kind": "train", "globalSteps": 100}', "[" * 20_000)
        (tmp_path / "final").mkdir()
        (tmp_path / "final" / "card.json").write_text(card)
        assert read_steps(tmp_path) == 100

    def test_a_record_with_the_edges_of_the_largest_hub_is_read_whole(self, tmp_path: Path) -> None:
        record = {"kind": "train", "globalSteps": 100, "gossip": {"edges": [f"{n:0120}" for n in range(2 * 1023)]}}
        self.write(tmp_path, 0, *[json.dumps(record)] * 2)
        assert read_steps(tmp_path) == 100

    def test_a_folder_without_records_has_made_no_steps(self, tmp_path: Path) -> None:
        assert read_steps(tmp_path) == 0


@pytest.mark.slow
@pytest.mark.parametrize("scale", ["full", "small", "toy"])
def test_curves_and_scores_are_of_the_same_runs_with_the_same_report(scale: definition.Scale) -> None:
    """They share a name, so running one also completes the other and keeps its figures."""
    documents = (yaml.safe_load((PAPER / f"{name}.yaml").read_text()) for name in ("curves", "scores"))
    curves, scores = (matrix.expand(definition.parse(document), scale) for document in documents)
    assert curves.index == scores.index
    assert [run.document for run in curves.runs] == [run.document for run in scores.runs]


@pytest.mark.slow
@pytest.mark.parametrize("content", [b"[" * 100_000, b"\xff", b"[]", b'{"format": 1}', b"null"])
def test_a_damaged_index_does_not_hide_the_runs(tmp_path: Path, content: bytes) -> None:
    made = matrix.expand(definition.parse(yaml.safe_load((PAPER / "curves.yaml").read_text())), "toy")
    (tmp_path / "experiment.json").write_bytes(content)
    load_statuses(made, ExperimentFolder(tmp_path))
    assert [entry.state for entry in made.index.runs] == ["waiting"] * len(made.runs)


@pytest.mark.slow
def test_a_run_from_a_version_with_other_fields_counts_as_finished(tmp_path: Path) -> None:
    made = matrix.expand(definition.parse(yaml.safe_load((PAPER / "curves.yaml").read_text())), "toy")
    folder, run = ExperimentFolder(tmp_path), made.runs[0]
    directory = folder.run_directory(run.name)
    directory.path.mkdir()
    directory.write_record(RunRecord(uid="u", state="finished", start_time=1.0))
    written = run.run.document()
    written["spec"]["hyperparameters"]["foresight"] = 0.5
    directory.spec_file.write_text(yaml.safe_dump(written))
    assert folder.read_status(run).state == "finished"


def test_a_folder_name_that_is_too_long_is_refused(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="File name too long"):
        ExperimentFolder(tmp_path / ("x" * 300)).acquire()
