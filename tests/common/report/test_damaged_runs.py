"""`gala report` on damaged, unfinished, very large or malicious run directories."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import yaml

from gala.report import read, series
from gala.run_folder.snapshot import read_snapshot
from report_page import assert_self_contained, write
from synthetic_run import FILES, SyntheticRun

pytestmark = pytest.mark.slow


def test_a_line_that_is_being_written_is_left_out(tmp_path: Path) -> None:
    run = SyntheticRun(tmp_path, learners=1, seconds=50, finished=False)
    before = read.read_run(run.directory)
    run.append(0, '{"kind": "train", "wallSeconds": 9999, "glob')
    assert read.read_run(run.directory) == before
    assert before.learners[0].unreadable_lines == 0


def test_damaged_lines_are_left_out_and_counted(tmp_path: Path) -> None:
    run = SyntheticRun(tmp_path, learners=2, seconds=50, finished=False)
    run.append(1, "not json\n[1, 2]\n\x00\x00\n")
    page = write(tmp_path, run)
    assert "(3 unreadable lines)" in page.text


def test_nulls_nans_and_wrong_types_are_gaps(tmp_path: Path) -> None:
    run = SyntheticRun(tmp_path, learners=2, seconds=50)
    for value in ("NaN", "Infinity", "-Infinity", "null", '"text"', "[1]", "{}", "true", "1e999", str(10**400)):
        record = '{"kind": "train", "time": V, "wallSeconds": V, "globalSteps": V, "meanReturn": V, "gossip": V}'
        run.append(0, record.replace("V", value) + "\n")
        run.append(0, f'{{"kind": "evaluation", "mode": "greedy", "globalSteps": {value}, "meanReturn": {value}}}\n')
        run.append(
            0, f'{{"kind": "evaluation", "mode": "greedy", "globalSteps": 5, "meanReturn": 1, "returns": {value}}}\n'
        )
        run.append(0, f'{{"kind": "event", "event": {value}, "wallSeconds": {value}, "incarnation": {value}}}\n')
    for path in ("plan.json", "run.json", "final/card.json"):
        run.write(
            path, '{"learners": [1, {"rank": "x", "outPeers": 3}], "evaluation": [], "startTime": 1e300, "versions": 1}'
        )
    page = write(tmp_path, run)
    assert "Return against steps" in page.headings()
    assert "nan" not in page.text.lower().split()
    assert_self_contained(page)


@pytest.mark.parametrize("size", ["1e308", "9e299", "1e150"])
def test_huge_numbers_do_not_break_the_report(tmp_path: Path, size: str) -> None:
    """One learner's values alternate between huge extremes, which sums, squares and axes must tolerate."""
    runs = [SyntheticRun(tmp_path, f"seed-{seed}", learners=2, seconds=50, seed=seed) for seed in (1, 2)]
    path = runs[0].directory / "learner-0" / "metrics.jsonl"
    lines = [json.loads(line) for line in path.read_text().splitlines()]
    for number, line in enumerate(lines):
        swung = float(size) * (-1) ** number
        line |= {key: swung for key, value in line.items() if isinstance(value, float) and key != "time"}
    path.write_text("".join(f"{json.dumps(line)}\n" for line in lines))
    assert_self_contained(write(tmp_path, *runs))


def test_a_run_with_half_of_each_file_still_has_a_report(tmp_path: Path) -> None:
    run = SyntheticRun(tmp_path, learners=2, seconds=50)
    for path in FILES:
        content = (run.directory / path).read_text()
        run.write(path, content[: len(content) // 2] + "\n\t: [}")
    assert "Return against steps" in write(tmp_path, run).headings()


@pytest.mark.parametrize("missing", FILES)
def test_a_run_is_identified_with_any_one_file_missing(tmp_path: Path, missing: str) -> None:
    run = SyntheticRun(tmp_path, learners=2, seconds=50)
    (run.directory / missing).unlink()
    found = read.read_run(run.directory)
    assert (found.name, found.environment, found.num_learners) == ("pong", "ALE/Pong-v5", 2)
    assert read_snapshot(found).state == "Succeeded"


def test_a_run_that_has_just_started_says_so(tmp_path: Path) -> None:
    (tmp_path / "fresh" / "learner-0").mkdir(parents=True)
    page = write(tmp_path, tmp_path / "fresh")
    assert "Nothing is recorded yet" in page.text
    assert "0 of 1" in page.text
    assert "The ring" not in page.headings()
    both = write(tmp_path, tmp_path / "fresh", SyntheticRun(tmp_path, learners=1, seconds=50))
    assert "Return against steps" in both.headings()


def test_a_missing_learner_is_seen_as_silent(tmp_path: Path) -> None:
    run = SyntheticRun(tmp_path, seconds=200, finished=False)
    (run.directory / "learner-3" / "metrics.jsonl").unlink()
    page = write(tmp_path, run)
    assert "3 of 4" in page.text
    assert "learner 3, silent" in page.text


def test_long_runs_make_a_page_of_bounded_size(tmp_path: Path) -> None:
    """Five hours of records make the page hardly larger than one hour, because curves are downsampled."""
    hour = len(write(tmp_path, SyntheticRun(tmp_path, "hour", learners=1, seconds=3600)).source)
    long = len(write(tmp_path, SyntheticRun(tmp_path, "long", learners=1, seconds=5 * 3600)).source)
    assert long < 1.3 * hour


def test_many_learners_are_all_in_the_mean_and_some_of_them_drawn(tmp_path: Path) -> None:
    page = write(tmp_path, SyntheticRun(tmp_path, learners=70, seconds=20))
    assert "each of 70 learners (24 of them drawn)" in page.captions()["Return against steps"]
    assert "70 of 70" in page.text
    assert len(page.source) < 1_500_000


def test_hostile_strings_are_escaped(tmp_path: Path) -> None:
    evil = '"><script>alert(1)</script><img src=http://evil.example/x onerror=alert(1)>$\\frac{'
    run = SyntheticRun(tmp_path, seconds=50)
    for path in ("galarun.yaml", "plan.json"):
        (run.directory / path).unlink()
    spec = {**run.spec, "environment": {"id": f"ALE/{evil}", "preset": evil, "kwargs": {evil: evil}}, "algorithm": evil}
    spec["topology"] = {"type": evil}
    run.write("galarun.yaml", yaml.safe_dump({"metadata": {"name": evil}, "spec": spec}))
    run.write("run.json", json.dumps({"state": evil, "uid": evil}))
    run.write("final/card.json", json.dumps({"versions": {evil: evil}, "globalSteps": 5}))
    run.append(0, json.dumps({"kind": "event", "event": evil, "wallSeconds": 3, evil: {evil: evil}}) + "\n")
    edges = [{"peer": 1, "direction": evil, "state": evil, "messages": 3, "bytes": 6}]
    run.append(0, json.dumps({"kind": "train", "wallSeconds": 51, "gossip": {"edges": edges}}) + "\n")
    for page in (write(tmp_path, run), write(tmp_path, run, SyntheticRun(tmp_path, "tame", seconds=50))):
        assert_self_contained(page)
        assert evil in page.text


def test_values_of_environment_variables_stay_out_of_the_page(tmp_path: Path) -> None:
    run = SyntheticRun(tmp_path, learners=1, seconds=50)
    worker = {"env": [{"name": "TOKEN", "value": "s3cret-1"}], "podTemplate": {"spec": {"x": "s3cret-2"}}}
    run.write("galarun.yaml", yaml.safe_dump({"spec": {**run.spec, "worker": worker}}))
    page = write(tmp_path, run)
    assert "TOKEN" in page.text
    assert "s3cret" not in page.source


def test_progress_lost_in_a_crash_does_not_make_curves_run_backwards(tmp_path: Path) -> None:
    run = SyntheticRun(tmp_path, learners=1, seconds=50, finished=False)
    run.append(0, json.dumps({"kind": "train", "wallSeconds": 60, "globalSteps": 12_000, "meanReturn": 5.0}) + "\n")
    learner = read.read_run(run.directory).learners[0]
    curve = series.build_curve(learner, "globalSteps", "meanReturn")
    assert list(curve.x) == sorted(set(curve.x))
    assert curve.x[-1] == 12_000
    assert curve.last == 5.0
