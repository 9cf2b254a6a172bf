"""The convergence and final score figures: which runs count, and how captions report the others."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest

from gala import scores
from gala.report import experiment
from gala.report.read import get_number
from gala.report.render.formats import THIN
from gala.run_folder.snapshot import read_snapshot
from gala.studies.figures import convergence
from synthetic_experiment import SyntheticExperiment, captions, summary, write

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("no_figures")]


def test_convergence_counts_runs_whose_greedy_return_reaches_the_threshold(cartpole: SyntheticExperiment) -> None:
    numbers = summary(cartpole)["convergence-cartpole-v1"]
    assert numbers["threshold"] == {"return": 475.0, "measure": "greedy"}
    expected: dict[tuple[str, int], list[bool]] = {}
    for run in cartpole.index["runs"]:
        card = json.loads((cartpole.directory / run["name"] / "final" / "card.json").read_text())
        reached = card["evaluation"]["greedy"]["meanReturn"] >= 475
        expected.setdefault((run["algorithm"], run["totalSimulators"]), []).append(reached)
    found = {
        (line["algorithm"], point["simulators"]): (point["converged"], point["runs"])
        for line in numbers["lines"]
        for point in line["points"]
    }
    assert found == {key: (sum(outcomes), len(outcomes)) for key, outcomes in expected.items()}
    assert any(converged < runs for converged, runs in found.values())


@pytest.mark.parametrize("measure", ["greedy", "training"])
def test_a_failed_run_has_not_converged_and_an_unfinished_one_does_not_count(tmp_path: Path, measure: str) -> None:
    made = SyntheticExperiment(tmp_path, algorithms=("GALA-A2C",), figures=("convergence",), threshold=0.0)
    made.index["thresholds"]["CartPole-v1"]["measure"] = measure
    made.set_state(made.index["runs"][0], "failed")  # despite its return and its final model
    made.set_state(made.index["runs"][1], "running")
    made.save()
    write(made)
    (point,) = summary(made)["convergence-cartpole-v1"]["lines"][0]["points"]
    assert (point["converged"], point["runs"], point["failed"]) == (1, 2, 1)
    caption = captions(made)["convergence-cartpole-v1"]
    assert "1 failed run counts as not convergent" in caption
    assert "1 of 3 runs has not ended" in caption


def test_a_threshold_reads_in_captions_and_tables_as_in_the_definition(tmp_path: Path) -> None:
    made = SyntheticExperiment(
        tmp_path, seeds=1, records=5, figures=("convergence", "curves", "scores"), threshold=0.95
    )
    write(made)
    notes = captions(made)
    assert "at least 0.95," in notes["convergence-cartpole-v1"]
    assert "Dotted: 0.95," in notes["curves-cartpole-v1-decisions"]
    assert "Dotted: 0.95," in notes["scores-cartpole-v1"]
    assert "| Reached 0.95 |" in (made.directory / "figures" / "tables.md").read_text()


def test_the_training_measure_is_the_mean_of_the_acting_learners_last_return(tmp_path: Path) -> None:
    made = SyntheticExperiment(tmp_path, algorithms=("A3C",), learners=(3,), seeds=1)
    entry = experiment.read_experiment(made.directory).entries[0]
    assert entry.run is not None
    last = [get_number(one.last, "meanReturn") for one in entry.run.learners[1:]]
    assert convergence.get_final_return(entry, "training") == pytest.approx(sum(last) / 2)


def test_a_lost_learner_does_not_count_in_the_final_training_return(tmp_path: Path) -> None:
    made = SyntheticExperiment(tmp_path, algorithms=("GALA-A2C",), seeds=1)
    metrics = made.directory / "run-0" / "learner-1" / "metrics.jsonl"
    metrics.write_text("".join(metrics.read_text().splitlines(keepends=True)[:10]))
    entry = experiment.read_experiment(made.directory).entries[0]
    assert entry.run is not None
    assert convergence.get_final_return(entry, "training") == get_number(entry.run.learners[0].last, "meanReturn")
    assert read_snapshot(entry.run).mean_return == get_number(entry.run.learners[0].last, "meanReturn")


def test_a_run_whose_returns_became_nan_has_not_converged(tmp_path: Path) -> None:
    made = SyntheticExperiment(tmp_path, algorithms=("GALA-A2C",), seeds=1, threshold=-100.0)
    for metrics in made.directory.glob("run-0/learner-*/metrics.jsonl"):
        records = [json.loads(line) for line in metrics.read_text().splitlines()]
        records[20:] = [{**record, "meanReturn": None} for record in records[20:]]
        metrics.write_text("".join(json.dumps(record) + "\n" for record in records))
    entry = experiment.read_experiment(made.directory).entries[0]
    assert not convergence.has_converged(entry, experiment.ConvergenceThreshold(value=-100.0, measure="training"))


def test_scores_are_normalised_over_the_games_with_reference_scores(games: SyntheticExperiment) -> None:
    found = summary(games)["scores-human-normalised"]
    assert found["games"] == ["ALE/Pong-v5", "ALE/Breakout-v5"]
    assert [line["algorithm"] for line in found["lines"]] == ["GALA-A2C", "A2C", "A3C", "IMPALA"]
    raw = {
        environment: next(
            line["greedy"]["runs"] for line in summary(games)[name]["lines"] if line["algorithm"] == "A3C"
        )
        for environment, name in (("ALE/Pong-v5", "scores-ale-pong-v5"), ("ALE/Breakout-v5", "scores-ale-breakout-v5"))
    }
    means = [np.mean([scores.human_normalised(game, one) for one in values]) for game, values in raw.items()]
    (a3c,) = (line for line in found["lines"] if line["algorithm"] == "A3C")
    assert a3c["mean"]["value"] == pytest.approx(np.mean(means), rel=1e-3)
    assert a3c["mean"]["low"] <= a3c["mean"]["value"] <= a3c["mean"]["high"]
    assert set(summary(games)["scores-improvement"]["over"]) == {"A2C", "A3C", "IMPALA"}


def test_score_tables_have_the_right_number_in_each_column(tmp_path: Path) -> None:
    made = SyntheticExperiment(
        tmp_path, environments=("ALE/Pong-v5",), figures=("convergence", "scores"), threshold=12.0, records=5
    )
    greedy, sampled = (12.0, 14.0, 19.0, 1.0, 2.0, 12.0), (11.0, 12.0, 16.0, -3.0, -2.0, -1.0)
    for run, *means in zip(made.index["runs"], greedy, sampled, strict=True):
        evaluation = {mode: {"meanReturn": mean} for mode, mean in zip(("greedy", "sampled"), means, strict=True)}
        made.write(f"{run['name']}/final/card.json", json.dumps({"globalSteps": 400_000, "evaluation": evaluation}))
    write(made)
    tables = (made.directory / "figures" / "tables.md").read_text().replace(THIN, " ")
    assert "| GALA-A2C | 3 of 3 (44–100 %) |" in tables
    assert "| A2C | 1 of 3 (6–79 %) |" in tables
    assert "| GALA-A2C | 3 | 15.0 | 12.0 to 19.0 | 15.0 | 19.0 | 13.0 | 11.0 to 16.0 | 13.0 | 16.0 |" in tables
    assert "| GALA-A2C over A2C | 0.94 |" in tables, "8 of 9 pairs, and a tie"
    (first, _) = summary(made)["scores-ale-pong-v5"]["lines"]
    assert [first[mode]["runs"] for mode in ("greedy", "sampled")] == [list(greedy[:3]), list(sampled[:3])]


def test_score_captions_count_omitted_runs_by_state(tmp_path: Path) -> None:
    made = SyntheticExperiment(
        tmp_path, environments=("ALE/Pong-v5", "ALE/Breakout-v5", "CartPole-v1"), figures=("scores",), seeds=3,
        records=5,
    )  # fmt: skip
    pong = [run for run in made.index["runs"] if run["environment"] == "ALE/Pong-v5"]
    breakout = [run for run in made.index["runs"] if run["environment"] == "ALE/Breakout-v5"]
    others = [run for run in made.index["runs"] if run["environment"] == "CartPole-v1"]
    for run, state in zip((*pong[:2], breakout[0], *others[::3]), ("failed", "running", *["failed"] * 3), strict=True):
        made.set_state(run, state)
        (made.directory / run["name"] / "final" / "card.json").unlink()
    (made.directory / breakout[3]["name"] / "final" / "card.json").unlink()
    made.save()
    write(made)
    expected = {
        "scores-ale-pong-v5": "Without 2 of 3 runs of GALA-A2C: 1 failed, 1 has not ended.",
        "scores-ale-breakout-v5": (
            "Without 1 of 3 runs of GALA-A2C: 1 failed; 1 of 3 runs of A2C: 1 without a final score."
        ),
        "scores-cartpole-v1": "Without 1 of 3 runs per line: 1 failed.",
    }
    for figure in ("human-normalised", "profiles", "improvement"):
        expected[f"scores-{figure}"] = (
            "Without 3 of 6 runs of GALA-A2C: 2 failed, 1 has not ended; 1 of 6 runs of A2C: 1 without a final score."
        )
    for name, caption in captions(made).items():
        assert expected[name] in caption
    tables = (made.directory / "figures" / "tables.md").read_text()
    assert all(words in tables for words in expected.values())


def test_scores_over_games_say_how_many_seeds_a_line_has_in_a_game(tmp_path: Path) -> None:
    """Five seeds in Pong and one in Breakout. CartPole has no reference score and does not count."""
    made = SyntheticExperiment(
        tmp_path, environments=("ALE/Pong-v5", "ALE/Breakout-v5", "CartPole-v1"), figures=("scores",), seeds=5,
        records=5,
    )  # fmt: skip
    for run in made.index["runs"]:
        if run["environment"] == "ALE/Breakout-v5" and run["seed"] > 1:
            (made.directory / run["name"] / "final" / "card.json").unlink()
    write(made)
    for name in ("scores-human-normalised", "scores-profiles", "scores-improvement"):
        caption = captions(made)[name]
        assert "1 to 5 seeds per line and game. Some lines have a single run in Breakout: their intervals" in caption
        assert "Without 4 of 10 runs per line: 4 without a final score." in caption


def test_score_captions_have_no_note_if_no_run_is_omitted(games: SyntheticExperiment) -> None:
    assert not any("Without" in caption for caption in captions(games).values())


def test_a_line_without_a_score_in_one_of_the_games_is_left_out_of_the_aggregates(tmp_path: Path) -> None:
    made = SyntheticExperiment(
        tmp_path, environments=("ALE/Pong-v5", "ALE/Qbert-v5"), figures=("scores",), seeds=2, records=5
    )
    for run in made.index["runs"]:
        if run["algorithm"] == "A2C" and run["environment"] == "ALE/Qbert-v5":
            (made.directory / run["name"] / "final" / "card.json").unlink()
    write(made)
    assert [line["label"] for line in summary(made)["scores-human-normalised"]["lines"]] == ["GALA-A2C"]
    assert "Without A2C: no score in some of these games." in captions(made)["scores-human-normalised"]
    assert "scores-improvement" not in summary(made)
