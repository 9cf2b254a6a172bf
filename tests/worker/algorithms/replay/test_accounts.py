"""Whatever happens to a run, each of its steps is in a learner's buffer, or is counted as lost."""

import errno
import json
import random
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from gala import names
from gala.errors import UsageError
from gala.formats import replay_files
from gala.formats.notices import Kind
from gala_worker.algorithms.replay import experience
from gala_worker.algorithms.replay.storage import parts, tally
from gala_worker.algorithms.replay.storage.store import list_parts
from gala_worker.system.notices import Channel
from replay_parts import count_steps
from replay_runs import Tape, list_learners, make_run

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _clear_the_log():
    Tape.clear()


def open_run(folder, learners=1, hyper=(), simulators=4, **kwargs):
    hyper = {"gradientStepsPerStep": 0.001, **dict(hyper)}
    options = {"learners": learners, "simulators": simulators, "hyper": hyper, "kwargs": kwargs}
    return make_run("BoundedTape", 10**6, folder=folder, **options)


def play(folder, steps, *arguments, **options):
    with open_run(folder, *arguments, **options) as run:
        run.train(run.steps + steps)
        run.save()
        write_records(run)


def list_used(learners):
    """Return the serial numbers of the steps in these learners' buffers."""
    return {
        int(number)
        for each in learners
        if len(each.experience.buffer)
        for number in each.experience.buffer.steps.observations[:, 0]
    }


def count_lost(run):
    return sum(each.counters.lost for each in run.learners)


def write_records(run):
    """Write the part of each learner's last `train` record that a successor reads."""
    for _, algorithm, counters in run.learners:
        record = {"kind": "train", "steps": counters.steps, "repeatedSteps": counters.repeated}
        algorithm.setup.learner_dir.mkdir(exist_ok=True)
        (algorithm.setup.learner_dir / names.METRICS_FILE).write_text(json.dumps(record))


@pytest.mark.parametrize("seed", range(8))
def test_every_step_is_in_use_or_counted_as_lost(tmp_path, seed):
    rng, learners, bound, gone, kinds = random.Random(seed), 2, 1e6, set(), []
    events = ["stop", "kill", "kill-one", "kill-while-saving", "damage", "resize", "resize", "bounds"]
    for event in (*rng.sample(events * 2, 2 * len(events)), "stop"):
        with Channel() as channel, open_run(tmp_path, learners, simulators=2, bound=bound) as run:
            stored = set(Tape.log) - gone
            assert list_used(list_learners(run)) == stored, kinds
            assert count_lost(run) == len(gone), kinds
            assert gone or not any(each.kind == Kind.EXPERIENCE_LOST for each in channel.pending)
            for is_saved in (True, False):
                run.train(run.steps + rng.randint(4, 16))
                if is_saved and rng.random() < 0.6:
                    run.save()
                    stored = set(Tape.log) - gone
            for each in list_learners(run):
                each.experience.store.report_losses()
            assert (list_used(list_learners(run)), count_lost(run)) == (set(Tape.log) - gone, len(gone)), kinds
            write_records(run)
            if event == "kill-one":
                del run.learners[(rank := rng.randrange(learners))], run._generators[rank]
            if event == "kill-while-saving":  # between the parts and the checkpoints
                for each in list_learners(run):
                    each.before_checkpoint()
            elif event != "kill":
                run.save()
            gone = set(Tape.log) - stored - (set() if event == "kill" else list_used(list_learners(run)))
        if event == "damage":
            part = rng.choice([each for each in sorted(tmp_path.glob("*/replay/*")) if each.stat().st_size > 7])
            gone |= {int(number) for number in parts.read_part(part).steps.observations[:, 0]}
            part.unlink() if rng.random() < 0.5 else part.write_bytes(b"damaged")
        learners = rng.choice([each for each in (1, 2, 3, 4) if each != learners]) if event == "resize" else learners
        bound += event == "bounds"
        kinds.append(event)
    assert 0 < len(gone) < len(Tape.log)


@pytest.mark.parametrize(("before", "after"), [(4, 1), (4, 3), (1, 3)])
def test_a_resumed_run_of_another_size_learns_at_once_from_all_steps(tmp_path, before, after):
    play(tmp_path, 400, before)
    for rank in range(before, after):  # in place of a neighbour's state
        shutil.copytree(tmp_path / "learner-0/checkpoints", tmp_path / f"learner-{rank}/checkpoints")
    with Channel() as channel, open_run(tmp_path, after, {"gradientStepsPerStep": 0.5}) as run:
        assert list_used(list_learners(run)) == set(Tape.log)
        assert after > before or sum(len(each.experience.buffer) for each in list_learners(run)) == len(Tape.log)
        run.train(run.steps + 8 * after)
        assert all(each.pace.made for each in list_learners(run))
        steps = np.concatenate([each.experience.buffer.steps.observations[:, 0] for each in list_learners(run)])
        places = [
            zip(each.experience.buffer.steps.episodes, each.experience.buffer.steps.positions, strict=True)
            for each in list_learners(run)
        ]
        assert len({place for each in places for place in each}) == len(set(steps))
    assert not [each for each in channel.pending if each.kind == Kind.EXPERIENCE_LOST]


@pytest.mark.parametrize("hands_over", [True, False])
@pytest.mark.parametrize(("learners", "given_up"), [(1, []), (2, [1])], ids=["scale-down", "given-up"])
def test_a_learner_that_leaves_a_live_run_hands_its_steps_over_or_a_notice_counts_them(
    tmp_path, hands_over, learners, given_up
):
    with Channel() as channel, open_run(tmp_path, 2) as run:
        run.train(200)
        (_, staying, counters), (_, leaving, of_leaver) = run.learners
        run._coroutines[1].throw()
        staying.experience.set_learners(learners, run.network.now, given_up)
        run.network.advance(experience.HANDOVER_SECONDS / 2)
        if hands_over:
            leaving.before_checkpoint()
        assert not counters.lost
        run.network.advance(experience.HANDOVER_SECONDS)
        missing = set(Tape.log) - list_used([staying])
    assert len(missing) == (0 if hands_over else of_leaver.steps)
    assert (
        counters.lost == (0 if hands_over else counters.progress[1]) >= len(missing) - 32
    )  # one update is not gossiped
    said = [each.message for each in channel.pending if each.kind == Kind.EXPERIENCE_LOST]
    assert [f"({counters.lost} of learner 1)" in each for each in said] == [True] * (not hands_over)


def test_steps_that_newer_ones_replace_are_deleted_and_not_lost(tmp_path):
    options = {"hyper": {"bufferSteps": 1000}, "simulators": 50}
    play(tmp_path, 600, 2, **options)
    for _ in range(5):
        play(tmp_path, 400, **options)
    files = list_parts(tmp_path / "learner-0/replay")
    assert (count_steps(files), list_parts(tmp_path / "learner-1/replay")) == (1200, [])
    with open_run(tmp_path, **options) as run:
        assert (list_used(list_learners(run)), count_lost(run)) == (set([*Tape.log][-1000:]), 0)
    files[1].unlink()
    with open_run(tmp_path, **options) as run:
        assert count_lost(run) == 400


def test_steps_that_do_not_fit_a_smaller_ring_are_counted_and_kept_for_a_larger_buffer(tmp_path):
    play(tmp_path, 2000, 2, simulators=50)
    with open_run(tmp_path, hyper={"bufferSteps": 1000}, simulators=50) as run:
        assert len(list_used(list_learners(run))) + count_lost(run) == len(Tape.log) == 2000
        run.save()
    with open_run(tmp_path, simulators=50) as run:
        assert (len(list_used(list_learners(run))), count_lost(run)) == (2000, 0)


def test_a_resumed_learner_that_must_collect_steps_first_says_so(tmp_path):
    play(tmp_path, 200)
    shutil.rmtree(tmp_path / "learner-0/replay")
    with Channel() as channel, open_run(tmp_path):
        lost, waits = (each.message for each in channel.pending if each.message.startswith("learner 0"))
    assert "and 200 are lost" in lost
    assert "no gradient step until its replay buffer has 100" in waits


def resume_and_count(folder):
    """Return the lost steps, and whether a notice calls their count incomplete."""
    with Channel() as channel, open_run(folder) as run:
        return count_lost(run), any("the count is incomplete" in each.message for each in channel.pending)


def test_the_steps_after_the_last_record_are_counted(tmp_path):
    """On a full disk, neither parts nor records are written."""
    play(tmp_path, 40)
    size = (file := tmp_path / "learner-0" / tally.FILE).stat().st_size
    with open_run(tmp_path) as run:
        run.train(140)
    assert file.stat().st_size == size, "it needs no new space"
    assert resume_and_count(tmp_path) == (100, False)


@pytest.mark.parametrize("fault", ["write fails", "pod is lost", "machine restarts"])
def test_a_count_that_may_lack_steps_is_called_incomplete(tmp_path, monkeypatch, fault):
    def fail(*arguments):
        raise OSError(errno.ENOSPC, "No space left on device")

    play(tmp_path, 40)
    with monkeypatch.context() as patch, open_run(tmp_path) as run:
        if fault == "write fails":
            patch.setattr(tally.os, "pwrite", fail)
        run.train(140)
    if fault == "pod is lost":
        (tmp_path / "learner-0" / tally.FILE).unlink()
    elif fault == "machine restarts":
        monkeypatch.setattr(tally, "_identify_boot", lambda: "another")
    assert resume_and_count(tmp_path) == (100 * (fault == "machine restarts"), True)


def test_the_count_after_a_stop_is_complete_on_any_machine(tmp_path):
    play(tmp_path, 40)
    (tmp_path / "learner-0" / tally.FILE).unlink()
    with (tmp_path / "learner-0" / names.METRICS_FILE).open("a") as file:
        file.write('\n{"kind": "event", "event": "stopped"}\n')
    assert resume_and_count(tmp_path) == (0, False)


def test_a_learner_that_is_given_up_inherits_nothing(monkeypatch):
    assert [replay_files.find_heir(rank, 3, [0]) for rank in range(5)] == [1, 1, 2, 2, 1]
    monkeypatch.setenv(names.ENV_HOST_RANKS, "0,1")
    assert [replay_files.find_heir(rank, 4, [0, 3]) for rank in range(5)] == [1, 1, 2, 1, 1]


def test_only_the_leaders_learners_inherit_on_several_hosts(monkeypatch):
    assert [replay_files.find_heir(rank, 3) for rank in range(7)] == [0, 1, 2, 0, 1, 2, 0]
    monkeypatch.setenv(names.ENV_HOST_RANKS, "0,1")
    assert [replay_files.find_heir(rank, 3) for rank in range(7)] == [0, 1, 2, 1, 0, 1, 0]
    monkeypatch.setenv(names.ENV_HOST_RANKS, "2,3")
    assert [rank for rank in range(7) if replay_files.find_heir(rank, 3) == 2] == [2]


def test_other_action_bounds_are_refused_before_the_first_step_unless_the_steps_are_dropped(tmp_path):
    play(tmp_path, 40)
    with pytest.raises(UsageError, match=r"other action bounds .* 2 to 6 .* 2 to 7 .*dropStaleSteps"):
        play(tmp_path, 40, highest_action=7.0)
    assert len(Tape.log) == 40
    play(tmp_path, 20, hyper={"dropStaleSteps": True}, highest_action=7.0)
    with open_run(tmp_path, highest_action=7.0) as run:
        assert (len(list_used(list_learners(run))), count_lost(run)) == (20, 40)
    assert count_steps(tmp_path.glob("*/replay/*")) == 60


def test_a_part_of_the_first_format_gets_the_episodes_that_its_observations_prove():
    (file,) = (Path(__file__).parents[3] / "compatibility/replay-960ac00c").iterdir()
    steps = parts.read_part(file).steps
    assert steps.positions.tolist() == [step // 2 % 8 for step in range(32)]
    assert (steps.episodes - steps.episodes[0]).tolist() == [0, 2] * 8 + [1, 3] * 8


@pytest.mark.parametrize("run", ["runs-0b7c6418/replay", "runs-04fa3e3d/heater"])
def test_in_an_earlier_format_a_repeated_observation_counts_as_missing(run):
    (file,) = list_parts(Path(__file__).parents[3] / "compatibility" / run / "learner-0/replay")
    steps = parts.read_part(file).steps
    assert steps.has_next.tolist() == (steps.observations != steps.next_observations).any(1).tolist()
    assert not steps.has_next[steps.terminated].any()


def test_a_changed_record_fails_the_checksum(tmp_path):
    play(tmp_path, 40)
    (part,) = list_parts(tmp_path / "learner-0/replay")
    content = part.read_bytes()
    assert content.count(b'made\\": 40') == 1
    part.write_bytes(content.replace(b'made\\": 40', b'made\\": 41'))
    with open_run(tmp_path) as run:
        assert count_lost(run) == 40


GROWTH = """
import numpy as np
from gala_worker.algorithms.replay.steps.buffer import ReplayBuffer, Steps
def measure():
    return int(open("/proc/self/status").read().partition("VmHWM:")[2].split()[0]) * 1024
buffer, before = ReplayBuffer(10**6, 1250, 1), measure()
for number in range(130):
    rows, flat = np.full((10, 10_000), number, np.float32), np.zeros(10, np.int32)
    buffer.add(Steps(rows, flat, flat, flat, rows, flat, flat, flat, flat, flat, rows[:, :0]))
assert all((buffer.steps.observations[:, column] == np.arange(1300) // 10).all() for column in (0, -1))
print((measure() - before) / (1300 * 80_000))
"""


def test_a_buffer_that_grows_needs_little_more_than_its_size():
    assert 0.9 < float(subprocess.check_output([sys.executable, "-c", GROWTH])) < 1.2
