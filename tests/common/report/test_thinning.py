"""Long runs are read in bounded memory, and their latest state without reading all of them."""

import io
import json

import pytest

import gala
from gala.report import facts, read, thinning
from gala.report.clock import align_clocks, load_run
from gala.report.facts import count_restarts
from gala.report.series import build_curve
from gala_worker.observability.metrics import MetricsWriter
from report_page import write
from synthetic_run import SyntheticRun

LIMIT = 32


@pytest.fixture
def long_run(tmp_path, monkeypatch):
    """A run of two learners with about 300 train records each, of which a thinned run keeps `LIMIT`."""
    monkeypatch.setattr(read, "MAX_TRAIN_RECORDS", 2 * LIMIT)
    monkeypatch.setattr(read, "MIN_LEARNER_RECORDS", 1)
    return SyntheticRun(tmp_path, learners=2, seconds=1500, crash=(1, 503, 1003), finished=False)


def test_a_thinned_run_keeps_even_steps_the_ends_of_each_process_and_all_other_records(long_run):
    long_run.append(0, '{"kind": "train", "ti\n')
    whole, thinned = read.read_run(long_run.directory), read.read_thinned_run(long_run.directory)

    assert [learner.stride for learner in thinned.learners] == [16, 8]
    assert thinned.learners[0].train == (*whole.learners[0].train[::16], whole.learners[0].last)
    assert {500.1, 1005.1} <= {record["wallSeconds"] for record in thinned.learners[1].train}  # around the crash
    assert len(thinned.learners[1].train) <= LIMIT + 3
    assert thinned.evaluations == whole.evaluations
    assert [learner.events for learner in thinned.learners] == [learner.events for learner in whole.learners]
    assert [learner.unreadable_lines for learner in thinned.learners] == [1, 0]


@pytest.mark.slow
def test_thinning_changes_neither_the_summary_nor_the_gaps(long_run):
    thinned = load_run(long_run.directory)
    whole = align_clocks(read.read_run(long_run.directory).learners)

    for learner, complete in zip(thinned.learners, whole, strict=True):
        assert learner.last == complete.last
        assert facts.compute_rate(learner, "steps") == pytest.approx(facts.compute_rate(complete, "steps"))
    curves = [build_curve(learner, "wallSeconds", "entropy") for learner in thinned.learners]
    assert [curve.x.size - curve.known.x.size for curve in curves] == [0, 1]
    assert [count_restarts(thinned, learner) for learner in thinned.learners] == [0, 1]


@pytest.mark.slow
@pytest.mark.usefixtures("no_figures")
def test_the_page_says_that_it_is_thinned(long_run, tmp_path):
    assert "one in 16 train records" in write(tmp_path, long_run).text


def test_checkpoint_events_are_thinned_and_other_events_are_not():
    lines = [json.dumps({"kind": "event", "event": name}).encode() + b"\n" for name in ["checkpoint", "peer-gone"] * 40]
    kept = [json.loads(line)["event"] for line in thinning.thin_lines(lines, 10)[0]]
    assert (kept.count("checkpoint"), kept.count("peer-gone")) == (10, 40)


def test_the_workers_spell_their_records_as_thinning_expects(tmp_path):
    writer = MetricsWriter(tmp_path, run="pong", rank=0, incarnation=5, wall_seconds=lambda: 1.0)
    for steps in range(8):
        writer.train({"globalSteps": steps})
        writer.event("checkpoint", globalSteps=steps)
    writer.close()

    kept, _ = thinning.thin_lines((tmp_path / "metrics.jsonl").read_bytes().splitlines(keepends=True), 2)

    assert [json.loads(line)["globalSteps"] for line in kept] == [0, 0, 4, 4, 7]


@pytest.mark.parametrize("content", [b"", b"a", b"a\n", b"\n\nab\n" + b"c" * 40 + b"\nd\nef"])
def test_lines_are_read_backwards_across_blocks(content, monkeypatch):
    monkeypatch.setattr(thinning, "_BLOCK_BYTES", 3)
    assert list(thinning.iter_lines_backwards(io.BytesIO(content))) == content.split(b"\n")[::-1]


def test_steps_state_and_score_parse_only_the_ends_of_the_metrics(long_run, monkeypatch):
    long_run.append(0, 'damaged\n{"kind": "train", "globalSteps": 99999')  # the second is being written
    steps, parsed = read.read_run(long_run.directory).global_steps, []
    monkeypatch.setattr(read, "json_object", lambda line, parse=read.json_object: parsed.append(line) or parse(line))
    run = gala.TrainingRun(long_run.directory)

    assert (run.steps, run.state, run.score) == (steps, "stopped", None)
    assert 0 < len(parsed) < 150
    assert len(run.metrics) == 500
