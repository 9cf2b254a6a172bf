"""The report's table of time shares, on what `gala fetch` brings of a live run."""

import json

import pytest

from gala.formats.worker_status import TimeShares
from gala.report.clock import load_run
from gala.report.run_figures.time_shares import render_time_shares
from report_page import assert_self_contained, write
from synthetic_run import SyntheticRun


@pytest.mark.slow
def test_a_partly_fetched_run_shows_mean_shares_and_the_bottleneck(tmp_path):
    run = SyntheticRun(tmp_path, learners=3, seconds=20, finished=False)
    for name in ("run.json", "galarun.yaml", "learner-2/metrics.jsonl"):
        (run.directory / name).unlink()
    for rank, gpu in enumerate((0.2, None)):
        path = run.directory / f"learner-{rank}/metrics.jsonl"
        records = [record for record in map(json.loads, path.read_text().splitlines()) if record["kind"] == "train"]
        for record, simulators in zip(records[1:], (0.4, 0.5, 0.6), strict=True):  # the first is of an older format
            shares = TimeShares(simulators + 0.2 * rank, 0.1, 0.05, 0.01)
            record |= {"format": 3, "timeShares": shares.to_json(), "gpuUtilization": gpu}
        path.write_text("".join(json.dumps(record) + "\n" for record in records) + '{"kind": "tra')
    page = write(tmp_path, run)
    assert_self_contained(page)
    assert "Bottleneck: simulators (60% of the time): add learners, and more CPU cores" in page.text
    assert "All 60 % 10 % 5 % 1 % 24 % 20 % 0 50 % 10 % 5 % 1 % 34 % 20 % 1 70 % 10 % 5 % 1 % 14 % –" in page.text


def test_a_run_without_shares_has_no_such_table(tmp_path):
    assert render_time_shares(load_run(SyntheticRun(tmp_path, learners=1, seconds=20).directory)) == ""
