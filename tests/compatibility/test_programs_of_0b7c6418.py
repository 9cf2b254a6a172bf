"""Programs that worked with 0.7.0, and must keep working."""

import itertools
import json
import os
import sys
from unittest import mock

import pytest
import torch
from gymnasium import spaces

from fake_slurm import FakeSlurm
from gala import cli
from gala.spec import Policy
from gala_worker.baselines.allreduce.shared_statistics import SharedStatistics
from gala_worker.learner import long_calls
from gala_worker.model import make_policy
from waiting import eventually


def test_a_requeued_job_reads_a_new_document_from_a_pipe(tmp_path, monkeypatch):
    """As in a sweep with `gala run <(envsubst < run.yaml)`."""
    monkeypatch.chdir(tmp_path)
    FakeSlurm(tmp_path, monkeypatch).set(RESTART_COUNT=1)
    document = {"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": "piped"}}
    reader, writer = os.pipe()
    with os.fdopen(writer, "w") as pipe:
        json.dump(document | {"spec": {"environment": {"id": "CartPole-v1"}}}, pipe)

    monkeypatch.setattr(sys, "argv", ["gala", "run", f"/dev/fd/{reader}"])
    with os.fdopen(reader), mock.patch("gala.local.start", return_value=0) as start, pytest.raises(SystemExit) as end:
        cli.main()

    assert not end.value.code
    assert start.call_args.args[0].metadata.name == "piped"


def test_a_requeued_job_names_the_mistake_in_a_document_from_a_pipe(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    FakeSlurm(tmp_path, monkeypatch).set(RESTART_COUNT=1)
    reader, writer = os.pipe()
    with os.fdopen(writer, "w") as pipe:
        pipe.write("kind: GalaRun\nspec: {")

    monkeypatch.setattr(sys, "argv", ["gala", "run", f"/dev/fd/{reader}"])
    with os.fdopen(reader), pytest.raises(SystemExit) as end:
        cli.main()

    assert (end.value.code, "not valid YAML" in capsys.readouterr().err) == (2, True)


def test_a_stop_lets_a_simulators_call_of_35_seconds_end(monkeypatch):
    monkeypatch.setattr(long_calls, "POLL_SECONDS", 0.001)
    monkeypatch.setattr(long_calls, "stop_signals", mock.Mock())
    monkeypatch.setattr(long_calls, "signal", signals := mock.Mock())
    clock = mock.Mock(side_effect=itertools.chain([0], itertools.repeat(35)))
    monkeypatch.setattr(long_calls, "time", mock.Mock(monotonic=clock))
    calls = long_calls.LongCalls(mock.Mock(is_set=lambda: True, seconds_left=lambda: 54))
    calls.save = mock.Mock()

    with calls.watching(end_process := mock.Mock()):
        calls.call(eventually, lambda: clock.call_count > 3 or end_process.called)

    assert (calls.save.call_count, signals.pthread_kill.called, end_process.called) == (1, False, False)


def test_a_replaced_rank_of_a2c_or_ppo_sums_the_same_statistics_as_the_older_ranks():
    """An all-reduce of two sizes aborts the process."""
    policy = make_policy(spaces.Box(-9, 9, (2,)), spaces.Discrete(2), Policy(normalize_observations=True), seed=1)
    shared = SharedStatistics(policy)
    shared.begin()
    policy.observe(torch.tensor([[1.0, 2.0], [3.0, 4.0]]))
    shared.write(summand := torch.empty(shared.num_elements))

    assert summand.tolist() == [2, 4, 6, 10, 20]  # the count, the sums, and the sums of squares
    assert shared.rescale(summand) is None
