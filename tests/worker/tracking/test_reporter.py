"""The transfer of a run's files to a tracker, and the processes that do it, with a scripted tracker."""

import copy
import itertools
import json
import math
import sys

import pytest

from gala.errors import UsageError
from gala.plan import plan
from gala.processes import trackers
from gala.spec import Tracking
from gala_worker.tracking import __main__ as tracking
from gala_worker.tracking import thinning
from gala_worker.tracking.base import Source
from gala_worker.tracking.reporter import Reporter
from local_run import a_run
from waiting import eventually

RUN = a_run(tracking={"mlflow": {}}, worker={"env": [{"name": "TOKEN", "value": "secret"}]})


class Server:
    """A tracker that keeps every point that it is sent, and can be down."""

    url = "here"

    def __init__(self):
        self.is_down, self.refusals = False, 0
        self.rows, self.stored, self.settings, self.files, self.states = [], {}, {}, [], []

    def open(self, tracker, source):
        self.check()
        self.sent = copy.deepcopy(self.stored)
        return self

    def check(self):
        self.refusals += self.is_down
        if self.is_down:
            raise ConnectionError("refused")

    def configure(self, settings):
        self.settings = settings

    def mark_running(self):
        self.states.append("running")

    def keep_running(self):
        self.states.append("still running")

    def send(self, rows, sent):
        self.check()
        self.rows += rows
        self.stored |= copy.deepcopy(sent)

    def annotate(self, texts):
        self.texts = texts

    def upload(self, files):
        self.files += (file.name for file in files)

    def close(self, state):
        self.states.append(state)

    def curve(self, key="return/training"):
        return sorted(row.steps for row in self.rows if key in row.values)


@pytest.fixture
def server(monkeypatch):
    server = Server()
    monkeypatch.setattr(tracking, "open_run", server.open)
    return server


def append(folder, rank, incarnation, *records):
    """Append records to a learner's metrics: text as it is, a uid's start for a list, or a `train` record's steps."""
    file = folder / f"learner-{rank}/metrics.jsonl"
    file.parent.mkdir(exist_ok=True)
    with file.open("a") as lines:
        for each in records:
            record = {"kind": "train", "globalSteps": each, "meanReturn": 1.0, "time": 5.0}
            record = {"kind": "event", "uid": each[0]} if isinstance(each, list) else record
            lines.write(each if isinstance(each, str) else json.dumps({**record, "incarnation": incarnation}) + "\n")
    return file


def report(folder, *steps, **source):
    """Report the run, call one of `steps` in each wait, and end the run after the last. Return the messages."""
    pending, said = list(steps), []

    def wait(seconds):
        if seconds and pending:
            pending.pop(0)()
            return False
        return not pending

    source = Source(plan=plan(RUN, uid="ours"), run_dir=folder, **source)
    is_sent = tracking.report("mlflow", source, folder / "plan.json", wait=wait, say=lambda text, _: said.append(text))
    return is_sent, said


def test_every_record_arrives_once_across_an_outage_a_replaced_file_and_a_new_process(tmp_path, server):
    file = append(tmp_path, 0, 1, ["ours"], *range(100))

    def go_down():
        server.is_down = True
        append(tmp_path, 0, 1, 100)
        append(tmp_path, 1, 2, ["ours"], 101)

    def merge_with_stored():
        content = file.read_text()
        file.rename(tmp_path / "before")
        append(tmp_path, 0, 0, ["ours"], 102, content)

    is_sent, said = report(tmp_path, go_down, list, lambda: setattr(server, "is_down", False), merge_with_stored)
    assert (is_sent, server.refusals) == (True, 3)
    assert said == ["MLflow: here", "MLflow cannot be updated; training continues: ConnectionError: refused", said[0]]
    append(tmp_path, 1, 3, ["ours"], 103)
    report(tmp_path)
    assert (server.curve(), server.curve("learners/1/return")) == (list(range(104)), [101, 103])
    assert (server.settings["environment.id"], "secret" in str(server.settings)) == ("CartPole-v1", False)


def test_damaged_unfinished_and_foreign_records_are_left_out(tmp_path, server):
    damaged = '{"kind": "evaluation", "globalSteps": 3, "time": 1, "incarnation": 2}\n'
    append(tmp_path, 0, 1, ["earlier"], 1)
    append(tmp_path, 0, 2, ["ours"], 2, "{torn\n", damaged, 4, '{"kind": "train", "globalSteps": 5, ')
    report(tmp_path, lambda: append(tmp_path, 0, 2, '"meanReturn": 1, "time": 1, "incarnation": 2}\n'))
    assert server.curve() == [2, 4, 5]


@pytest.mark.parametrize(
    ("source", "state", "curve", "has_model", "closed"),
    [
        ({}, "finished", [1, 2, 3], True, "finished"),
        ({}, "stopped", [1, 2, 3], False, "stopped"),
        ({}, "running", [1, 2, 3], False, None),
        ({"rank": 0, "incarnation": 2, "is_in_cluster": True}, "finished", [2], False, "stopped"),
    ],
)
def test_only_the_reporter_of_a_whole_run_sends_its_result(tmp_path, server, source, state, curve, has_model, closed):
    for steps, rank, incarnation in ((1, 0, 1), (2, 0, 2), (3, 1, 2)):
        append(tmp_path, rank, incarnation, ["ours"], steps)
    (tmp_path / "run.json").write_text(json.dumps({"uid": "ours", "state": state}))
    (tmp_path / "final").mkdir()
    card = {"uid": "ours", "globalSteps": 9, "evaluation": {"greedy": {"mode": "greedy", "meanReturn": 7}}}
    (tmp_path / "final/card.json").write_text(json.dumps(card))
    assert report(tmp_path, **source)[0]
    assert (server.curve(), server.states) == (curve, [closed])
    expected = ([9], ["model.safetensors", "card.json"]) if has_model else ([], [])
    assert (server.curve("final/return_greedy"), server.files) == expected


@pytest.mark.parametrize(
    ("events", "closed"),
    [(["started"], "failed"), (["started", "stopped"], "stopped"), (["started", "finished", "notice"], None)],
)
def test_a_learner_keeps_the_run_running_and_leaves_it_in_its_own_state(tmp_path, server, monkeypatch, events, closed):
    monkeypatch.setattr(tracking, "KEEP_RUNNING_SECONDS", 0.0)
    lines = (json.dumps({"kind": "event", "event": event, "incarnation": 2}) + "\n" for event in events)
    append(tmp_path, 0, 2, ["ours"], *lines)
    report(tmp_path, list, rank=0, incarnation=2, is_in_cluster=True)
    assert server.states[:2] + server.states[-1:] == ["running", "still running", closed]


def test_the_result_has_the_verdict_and_the_limits(tmp_path, server):
    (tmp_path / "run.json").write_text(json.dumps({"uid": "ours", "state": "finished"}))
    (tmp_path / "final").mkdir()
    limit = {"key": "peak", "atMost": 1, "model": {"worst": 2, "broken": 3, "episodes": 4}}
    card = {"uid": "ours", "globalSteps": 9, "controller": {"verdict": "better", "error": "it raised"}}
    (tmp_path / "final/card.json").write_text(json.dumps(card | {"limits": [limit]}))
    report(tmp_path)
    assert server.texts == {
        "final/verdict": "incomplete",
        "final/comparison": "the comparison with the controller is incomplete: it raised",
        "final/limits": "peak at most 1: model worst 2, broken in 3 of 4 episodes",
    }


def test_a_run_whose_model_cannot_be_uploaded_still_ends(tmp_path, server):
    (tmp_path / "run.json").write_text(json.dumps({"uid": "ours", "state": "finished"}))
    (tmp_path / "final").mkdir()
    (tmp_path / "final/card.json").write_text(json.dumps({"uid": "ours", "globalSteps": 9}))
    server.upload = lambda files: __import__("no_such_client")
    is_sent, said = report(tmp_path)
    assert (is_sent, "no_such_client" in said[-1], server.states) == (False, True, ["finished"])


@pytest.mark.slow
def test_a_long_run_is_thinned_alike_by_every_process_and_keeps_its_end_and_rare_values(tmp_path, server, monkeypatch):
    monkeypatch.setattr(thinning, "RUN_RESOLUTION", 1)  # as for the learners of a large run
    rare = {"kind": "train", "globalSteps": 2001, "time": 5.0, "incarnation": 1, "measures": {"level": 3}}
    append(tmp_path, 0, 1, ["ours"], *range(1, 2001), json.dumps(rare) + "\n", *range(2002, 3001))

    def reconnect():
        server.is_down = True
        append(tmp_path, 0, 1, *range(3001, 4001))

    report(tmp_path, reconnect, lambda: setattr(server, "is_down", False))
    curve = server.curve()
    assert server.refusals
    assert (curve[:200], curve[-1]) == (list(range(1, 201)), 4000)
    assert len(set(curve)) == len(curve) < 200 + thinning.MIN_RESOLUTION * math.log(4000 / 200) + 1
    assert all(0.02 < 1 - before / after < 0.025 for before, after in itertools.pairwise(curve[199:-1]))
    assert server.curve("measures/level") == [min(steps for steps in curve if steps >= 2001)]
    report(tmp_path)
    assert server.curve() == curve


def test_a_tracker_that_is_down_at_the_end_gets_one_attempt(tmp_path, server):
    server.is_down = True
    assert report(tmp_path) == (False, ["MLflow cannot be updated: ConnectionError: refused"])
    assert server.refusals == 1


def test_a_missing_address_is_refused_before_training():
    with pytest.raises(UsageError, match="unless MLFLOW_TRACKING_URI is"):
        trackers.check_trackers(a_run(tracking={"mlflow": {}}, code={"requirements": ["mlflow-skinny"]}).spec)


def test_a_crashed_process_is_restarted_and_a_hanging_one_is_killed(tmp_path, monkeypatch):
    program = """
import json, os, sys, time
tracker, folder = sys.argv[1:3]
print(json.dumps({"text": tracker}), flush=True)
if tracker == "wandb":
    time.sleep(600)  # hangs until it is killed
os.mkdir(folder) if not os.path.exists(folder) else sys.exit(sys.stdin.readline() != "\\n")
os.kill(os.getpid(), 9)
"""
    monkeypatch.setattr(trackers, "COMMAND", (sys.executable, "-S", "-c", program))
    monkeypatch.setattr(trackers, "RESTART_SECONDS", 0.0)
    said = []
    both = Tracking.model_validate({"mlflow": {}, "wandb": {}})
    running = trackers.Trackers(both, [tmp_path / "started"], on_message=lambda line, _: said.append(line))
    eventually(lambda: sorted(said) == ["mlflow", "mlflow", "wandb"])
    assert running.close(30, give_up=lambda: running._unsent == {"wandb"}) == ["wandb"]
    assert (running.close(30), running._processes) == ([], {})


def test_a_credential_of_a_stored_run_is_not_among_the_settings(tmp_path, server):
    environment = RUN.spec.environment.with_kwargs(api_key="abc", level=2)
    run = RUN.model_copy(update={"spec": RUN.spec.model_copy(update={"environment": environment})})
    Reporter(Source(plan=plan(run, uid="ours"), run_dir=tmp_path), server).send_settings(plan(run, uid="ours"))
    assert [server.settings[f"environment.kwargs.{key}"] for key in ("api_key", "level")] == ["(not shown)", 2]
