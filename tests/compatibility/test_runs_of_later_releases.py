"""Runs stored by the releases after f04ae67 open, evaluate to the same scores, and train on under their settings."""

import importlib
import json
import pickle
import shutil
import sys
import tempfile
from pathlib import Path

import gymnasium
import pytest
import torch
from safetensors.torch import load_file

import gala
from cells import run_cell
from gala import report
from gala.errors import CheckpointError, SimulatorError, UsageError
from gala.formats.conventions import UNWRAPPED
from gala.formats.run_events import read_events
from gala.pickled import code_file
from gala.plan import RunPlan
from gala.report.read import read_run
from gala.run_folder.logs import read_crashes
from gala.storage import download_run
from gala_worker.checkpointing import checkpoint
from gala_worker.players import Player, evaluation_seed, load_newest, open_plan

HERE = Path(__file__).parent
RUNS = {
    "a2f1c27c": ("momentum", "ppo", "a3c", "stored", "notebook"),
    "387e7f80": ("outer", "synchronous", "frozen", "stored"),
    "f0dba93f": ("window", "sde", "stored"),
    "dbe1425a": ("independent", "auxiliary"),
    "517683ff": ("defaults", "crashed"),
    "8664c22d": ("apart", "encoder"),
    "0b7c6418": ("replay", "memory"),
    "04fa3e3d": ("unnamed", "batches", "heater"),
}
CASES = [(release, name) for release in RUNS for name in RUNS[release]]
STOPPED = ("f0dba93f", "window")
SMOKE = ("387e7f80", "stored")
ADDED = {"optimizer.advantage_scales"}
"""The state that PPO and A2C measure anew if a checkpoint lacks it."""
BACKBONE = "trunk.body.0.2.weight"
each_run = pytest.mark.parametrize(("release", "name"), CASES)


NOTEBOOK = """
import gymnasium
import numpy as np


class Guess(gymnasium.Env):
    observation_space, action_space = gymnasium.spaces.Box(-1, 1, (2,)), gymnasium.spaces.Discrete(2)

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.steps, self.point = 0, self.np_random.uniform(-1, 1, 2).astype(np.float32)
        return self.point, {}

    def step(self, action):
        reward = float(self.point[action])
        self.steps, self.point = self.steps + 1, self.np_random.uniform(-1, 1, 2).astype(np.float32)
        return self.point, reward, self.steps == 10, False, {}
"""


def define(source, name="Guess"):
    return run_cell(source, {"__name__": "__main__"})[name]


def repeat_notebook(simulator, **environment):
    """Run the cell that made the run `notebook` under Python 3.11."""
    environment |= {"id": simulator, "simulators": 4}
    return gala.train(name="notebook", environment=environment, total_steps=200, progress=False)


@pytest.fixture
def run(release, name, tmp_path, monkeypatch):
    """A copy of the run beside its modules: in runs/, or for `stored` in the folder that is its storage."""
    stored = HERE / f"runs-{release}"
    modules = [Path(shutil.copy(module, tmp_path)).stem for module in stored.glob("*.py")]
    if name == "encoder":
        shutil.copy(stored / "tokenizer.json", tmp_path)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("GALA_CODE_FILE", "")  # opening a run with code.pkl sets it
    copy = Path(shutil.copytree(stored / name, tmp_path / ("storage" if name == "stored" else "runs") / name))
    if name == "notebook":  # the result of its renewal
        (copy / code_file.FILE).write_bytes(code_file.pack([{"Guess": define(NOTEBOOK)}]))
    yield copy
    for module in modules:
        sys.modules.pop(module, None)


def read_json(path):
    return json.loads(path.read_text())


def read_records(run):
    return [json.loads(line) for line in (run / "learner-0/metrics.jsonl").read_text().splitlines()]


def load_checkpoint(run, schema):
    """Return the newest checkpoint of learner 0."""
    if run.name == "stored":
        download_run(run.as_uri(), run := Path(tempfile.mkdtemp(dir=Path.cwd()), "stored"), checkpoints="newest")
    return checkpoint.load_latest(run / "learner-0/checkpoints", schema)


@pytest.mark.processes
def test_code_of_another_python_is_renewed_only_by_its_own_classes_and_kept(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("GALA_CODE_FILE", "")
    run = Path(shutil.copytree(HERE / "runs-a2f1c27c/notebook", "runs/notebook"))
    stored, card = (run / "code.pkl").read_bytes(), (run / "final/card.json").read_bytes()
    with pytest.raises(UsageError, match=r"environment\.id"):
        repeat_notebook(define(NOTEBOOK.replace("Guess", "Other"), "Other"))
    with pytest.raises(UsageError, match=r"environment\.wrappers"):
        repeat_notebook(define(NOTEBOOK), wrappers=[{"id": "FlattenObservation"}])
    with pytest.raises(UsageError, match=r"scores -2\.95242 .* scored 2\.9524.* rename code-3\.\d+\.pkl to code\.pkl"):
        repeat_notebook(define(NOTEBOOK.replace("reward = float", "reward = -float")))
    observations = [[0.5, -0.5], [-0.9, 0.3], [0.1, 0.8]]
    actions = gala.load(run).predict(observations)[0].tolist()  # the class has the spaces
    with pytest.raises(SimulatorError, match=r"for Python 3\.11.*repeat the run's gala\.train"):
        code_file.find_object("Guess")

    assert repeat_notebook(define(NOTEBOOK)).score == pytest.approx(2.95242)
    assert gala.load(run).predict(observations)[0].tolist() == actions
    assert "the former file is code-3.11.pkl" in capsys.readouterr().err
    assert {file.name: file.read_bytes() for file in run.glob("code-*")} == {"code-3.11.pkl": stored}
    assert (run / "final/card.json").read_bytes() == card
    with pytest.raises(UsageError, match="is finished"):
        repeat_notebook(define(NOTEBOOK))


@each_run
def test_the_plan_is_written_back_unchanged_but_for_its_format(run):
    stored = read_json(run / "plan.json")
    today = {"format": 5, "features": ["environment.controller"]}
    assert json.loads(RunPlan.from_json(json.dumps(stored)).to_json()) == stored | today


@each_run
@pytest.mark.slow
def test_the_report_reads_the_stored_records(run):
    stored = [record for record in read_records(run) if record["kind"] == "train"]
    assert stored
    assert len(read_run(run).learners[0].train) == len(stored)
    assert "<svg" in report.write([run], run / "report.html").read_text()


@each_run
def test_evaluation_gives_the_stored_scores(run, release, name):
    scores = read_json(HERE / f"runs-{release}/scores.json")[name]
    plan = open_plan(run)
    with Player(plan.spec, 5) as player:
        source = "average of 2 of 2" if (release, name) == STOPPED else "final model"
        assert load_newest(player, run, plan).words.startswith(source)
        for mode, returns in scores.items():
            result = player.evaluate(mode=mode, seed=evaluation_seed(plan))
            assert result.returns == pytest.approx(returns, rel=1e-4)  # CPUs round apart


@pytest.mark.parametrize(("release", "name"), [("387e7f80", "stored")])
def test_a_run_in_storage_format_2_is_assembled_from_the_segments_of_both_sessions(run):
    files = ("learner-0/metrics.jsonl", "learner-0/log.txt")
    expected = {file: (run / file).read_bytes() for file in files}
    shutil.rmtree(run / "learner-0")  # the assembled copies

    download_run(run.as_uri(), Path("downloaded"), checkpoints="newest")

    assert {file: Path("downloaded", file).read_bytes() for file in files} == expected


@pytest.mark.parametrize(
    ("release", "name"),
    [pytest.param(*case, marks=[pytest.mark.smoke] if case == SMOKE else []) for case in CASES if case != STOPPED],
)
@pytest.mark.processes
def test_the_run_trains_on_from_its_checkpoint(run, release, name):
    card, records, plan = read_json(run / "final/card.json"), read_records(run), read_json(run / "plan.json")
    tensors = load_checkpoint(run, card["schema"]).tensors
    total_steps = card["globalSteps"] + 400
    # The run in the storage has no local folder, and so is restored first.
    storage = {"storage": {"uri": f"file://{run.parent}"}} if name == "stored" else {}
    # The user's own file leaves out the defaults that the stored one spells out.
    own = HERE / f"runs-{release}/{name}.yaml"
    file = Path(shutil.copy(own, ".")) if own.exists() else run / "galarun.yaml"

    gala.train(file, total_steps=total_steps, progress=False, **storage)

    assert read_records(run)[: len(records)] == records
    first_event = next(record for record in read_records(run)[len(records) :] if record["kind"] == "event")
    assert first_event["event"] in ("resumed", "joined")
    assert first_event["globalSteps"] >= card["globalSteps"] * 0.9  # learners estimate each other's steps
    new_card = read_json(run / "final/card.json")
    assert (new_card["uid"], new_card["schema"]) == (card["uid"], card["schema"])
    assert new_card["globalSteps"] >= total_steps
    assert new_card["evaluation"].keys() == {"greedy", "sampled"}
    for field in ("algorithm", "learners", "environment", "policy", "hyperparameters"):
        assert read_json(run / "plan.json")["spec"][field] == plan["spec"][field]
    # The names of the tensors show the optimiser and the rule of the momentum.
    latest = load_checkpoint(run, card["schema"])
    assert latest.global_steps > card["globalSteps"]
    assert latest.tensors.keys() - ADDED == tensors.keys()
    if name == "outer":
        assert latest.tensors["optimizer.outer_rule"].equal(tensors["optimizer.outer_rule"])
        # The callback counts its starts in its state. A learner that starts late may make no further update.
        lines = [line for file in run.glob("learner-*/metrics.jsonl") for line in file.read_text().splitlines()]
        assert max(json.loads(line).get("measures", {}).get("starts", 0) for line in lines) >= 2
    if (release, name) in (("f0dba93f", "stored"), ("517683ff", "crashed")):
        assert open_plan(run).spec.environment.conventions == UNWRAPPED
    if name == "independent":
        assert "mode: rolling window, independent simulators" in (run / "learner-0/log.txt").read_text()
    if name == "auxiliary":
        assert [record for record in read_records(run) if record["kind"] == "train"][-1]["measures"][
            "auxiliaryLoss"
        ] > 0
    if name == "replay":  # no buffer has lost a step
        for learner in read_run(run).learners:
            last = learner.train[-1]
            # A learner that starts late takes its neighbour's count of its steps, which may be behind its buffer.
            assert last["bufferSteps"] == last["steps"] + last.get("repeatedSteps", 0) >= 608
            assert not last.get("lostSteps")
        assert "ExperienceLost" not in new_card["noticeKinds"]
    if name == "heater":
        assert read_run(run).learners[0].train[-1]["bufferSteps"] >= total_steps
    if name == "encoder":  # its constructor gives zeros
        assert load_file(run / "learner-0/final/model.safetensors")[BACKBONE].any()
    if name == "frozen":
        before, after = (
            load_file(folder / "final/model.safetensors") for folder in (HERE / "runs-387e7f80/frozen", run)
        )
        unchanged = {tuple(tensor.shape) for key, tensor in after.items() if tensor.equal(before[key])}
        assert (16, 4) in unchanged  # the frozen layer
        assert (16, 16) not in unchanged


@pytest.mark.parametrize(("release", "name"), [("f0dba93f", "stored")])
def test_a_stored_model_with_a_bypassed_normaliser_still_takes_raw_observations(run):
    env = gymnasium.wrappers.NormalizeObservation(gymnasium.make("CartPole-v1"))
    with pytest.warns(UserWarning, match="NormalizeObservation"):
        model = gala.load(run.as_uri(), env)
    (observation, _), steps, is_over = env.reset(seed=evaluation_seed(open_plan(run))), 0, False
    while not is_over:
        observation, _, is_over, _, _ = env.step(model.predict(observation)[0])
        steps += 1
    assert steps == read_json(HERE / "runs-f0dba93f/scores.json")["stored"]["greedy"][0]


@pytest.mark.parametrize(("release", "name"), [STOPPED])
@pytest.mark.processes
def test_a_stopped_ring_resumes_with_its_rolling_window_and_is_extended(run):
    records, plan = read_records(run), read_json(run / "plan.json")
    schema = read_json(next(run.glob("learner-0/checkpoints/*/state.json")))["schema"]
    before = load_checkpoint(run, schema)

    for total_steps in (4500, 5500):
        gala.train(run / "galarun.yaml", total_steps=total_steps, progress=False)
        card = read_json(run / "final/card.json")
        assert (card["schema"], card["globalSteps"] >= total_steps) == (schema, True)

    assert read_records(run)[: len(records)] == records
    first_event = next(record for record in read_records(run)[len(records) :] if record["kind"] == "event")
    assert first_event["event"] in ("resumed", "joined")
    assert first_event["globalSteps"] >= before.global_steps
    assert read_json(run / "plan.json")["spec"]["hyperparameters"] == plan["spec"]["hyperparameters"]
    assert load_checkpoint(run, schema).tensors.keys() - ADDED == before.tensors.keys() >= {"optimizer.rolling_window"}


@pytest.mark.parametrize(("release", "name"), [("517683ff", "crashed")])
def test_the_stored_faults_of_a_simulator_a_learner_and_the_run_are_read(run):
    assert {(event.kind, event.rank) for event in read_events(run)} == {
        ("crashed", 0),
        ("given-up", 0),
        ("failed", None),
    }
    (crash,) = read_crashes(run)
    assert (crash.rank, "signal 9" in crash.cause) == (0, True)
    assert any("simulator 0 was killed" in line for line in crash.lines)
    assert "simulator-restart" in {record["event"] for record in read_run(run).learners[0].events}


@pytest.mark.parametrize(("release", "name"), [("517683ff", "crashed")])
@pytest.mark.filterwarnings("ignore:the model takes the raw observations")
def test_a_pickled_policy_acts_like_its_model(release, run):
    from brittle import Pole

    pickled = torch.load(HERE / f"runs-{release}/policy.pt", weights_only=False)
    found, expected = (each(torch.ones(1, 6)) for each in (pickled, gala.load(run, Pole()).policy))
    torch.testing.assert_close(found[:2], expected[:2])
    assert pickled.actions.to_space(torch.tensor([1])).tolist() == [1]


@pytest.mark.parametrize(
    ("release", "name"), [("517683ff", "crashed"), ("0b7c6418", "memory"), ("04fa3e3d", "unnamed")]
)
@pytest.mark.filterwarnings("ignore:the model takes the raw observations")
def test_a_whole_pickled_model_acts_like_the_stored_one(release, run):
    pickled = pickle.loads((HERE / f"runs-{release}/model.pkl").read_bytes())
    env = importlib.import_module("brittle").Pole() if release == "517683ff" else gymnasium.make("CartPole-v1")
    env.observation_space.seed(0)
    stored, observations = gala.load(run, env), [env.observation_space.sample() for _ in range(20)]
    found, expected = ([int(model.predict(each)[0]) for each in observations] for model in (pickled, stored))
    assert found == expected
    torch.testing.assert_close(pickled.policy.state_dict(), stored.policy.state_dict())


@pytest.mark.parametrize(("release", "name"), [("04fa3e3d", "unnamed")])
@pytest.mark.usefixtures("run")
def test_a_pickled_correction_that_has_played_gives_its_releases_actions_and_can_be_pickled_again(release):
    from tracker import Tracker

    model, env = pickle.loads((HERE / f"runs-{release}/corrected.pkl").read_bytes()), Tracker()
    (observation, _), state = env.reset(seed=1), None
    for expected in (2.0, 0.683074, 0.151311, 0.063895, 0.025718):
        action, state = model.predict(observation, state)
        assert action == pytest.approx([expected], abs=1e-5)
        model, (observation, *_) = pickle.loads(pickle.dumps(model)), env.step(action)


@pytest.mark.parametrize(("release", "name"), [("8664c22d", "encoder")])
def test_a_learners_model_without_its_frozen_part_is_completed_from_its_run(run):
    from orders import Orders

    partial, whole = run / "learner-0/final/model.safetensors", load_file(run / "final/model.safetensors")
    assert BACKBONE not in load_file(partial)
    shutil.rmtree(run / "final")
    found = gala.load(partial, Orders()).policy.state_dict()
    assert whole[BACKBONE].any()
    torch.testing.assert_close({key: found[key] for key in whole}, whole)
    with pytest.raises(CheckpointError, match="needs its run's frozen/"):
        gala.load(shutil.copy(partial, "."), Orders())


@pytest.mark.parametrize(("release", "name"), [("0b7c6418", "memory")])
def test_a_stored_memory_gives_its_score_in_a_loop_that_passes_the_state(run):
    model = gala.load(run, env := gymnasium.make("CartPole-v1"))
    returns = []
    for episode in range(5):
        (observation, _), state, is_over = env.reset(seed=evaluation_seed(open_plan(run)) + episode), None, False
        returns.append(0)
        while not is_over:
            action, state = model.predict(observation, state)
            observation, reward, is_over, _, _ = env.step(action)
            returns[-1] += reward
    assert returns == read_json(HERE / "runs-0b7c6418/scores.json")["memory"]["greedy"]
