"""Batched environments: one instance per learner, torch tensors, same-step resets and time limits."""

from __future__ import annotations

import json
import subprocess
import sys
from contextlib import closing

import numpy as np
import pytest
import torch

import fake_cuda
from batched_environments import Echo, describe, make_collector, make_spec, train_and_score
from gala import names
from gala.errors import SimulatorError
from gala.spec import Policy
from gala_worker.backends.cpu.backend import CpuBackend
from gala_worker.backends.cuda.backend import CudaBackend
from gala_worker.environments import Episode, make_simulators
from gala_worker.environments.check import check_run
from gala_worker.evaluation.evaluators import make_evaluator
from gala_worker.model import make_policy
from gpu_process import on_fake_gpu, on_gpu
from reaching import Reach

pytestmark = pytest.mark.usefixtures("one_compute_thread", "gpu_processes")

CLOCKS = "batched_environments:Clocks"
ECHO = {"id": "batched_environments:Echo", "simulators": 16}


def step(simulators, times=1):
    for _ in range(times):
        transition = simulators.step(np.zeros((simulators.num_simulators, 2), np.float32))
    return transition


@pytest.mark.slow
def test_one_scene_of_tensors_is_trained_and_evaluated() -> None:
    assert train_and_score(make_spec(ECHO)) == 10


def test_a_scene_is_evaluated_again_and_again_without_another(monkeypatch) -> None:
    monkeypatch.setattr(Echo, "is_taken", False)
    with make_evaluator(make_spec(ECHO | {"kwargs": {"once": True}}), 25) as player:
        results = [player.evaluate(mode=mode, seed=1) for mode in ("greedy", "sampled", "greedy")]
    assert [result.episode_steps for result in results] == [(10,) * 32] * 3
    assert results[0] == results[2]


@pytest.mark.slow
def test_the_check_of_evaluation_kwargs_needs_no_second_scene(monkeypatch) -> None:
    monkeypatch.setattr(Echo, "is_taken", False)
    with pytest.raises(SimulatorError, match=r"^spec.evaluation.kwargs: .*unexpected keyword argument 'colour'"):
        check_run(make_spec(ECHO | {"kwargs": {"once": True}}, evaluation={"kwargs": {"colour": 1}}))


def test_a_scene_that_must_be_split_is_told_why() -> None:
    with pytest.raises(
        SimulatorError, match=r"a scene already.*it has a time limit but no parameter max_episode_steps"
    ):
        make_simulators(describe(ECHO["id"], max_episode_steps=5), 2)


@pytest.mark.parametrize(
    ("name", "final"),
    [("Clocks", "final_observation"), ("IsaacClocks", "final_obs"), ("make_wrapped_clocks", "ended")],
)
def test_a_same_step_reset_has_no_dummy_step_and_keeps_the_last_observation(name, final) -> None:
    with closing(make_simulators(describe(f"batched_environments:{name}", final=final), 3)) as simulators:
        simulators.reset(0)
        assert simulators.get_attr("num_envs") == (3,)
        transition = step(simulators, 4)
        assert simulators.get_attr("actions")[0].tolist() == [[2, 2]] * 3
        assert transition.observations.tolist() == [[0], [1], [0]]
        assert transition.final_observations.tolist() == [[2], [4]]
        assert transition.truncated.tolist() == transition.starts.tolist() == [True, False, True]
        assert transition.valid.all()
        assert simulators.pop_episodes() == [Episode(2, 2), Episode(3, 3), Episode(2, 2), Episode(4, 4)]


def test_gymnaxs_wrapper_is_one_instance_although_it_declares_no_mode(monkeypatch, caplog) -> None:
    class Wrapper(Reach):
        __module__, metadata = "gymnax.wrappers.gym", {}

    monkeypatch.setattr("reaching.Wrapper", Wrapper, raising=False)
    with closing(make_simulators(describe("reaching:Wrapper"), 16)) as simulators:
        assert simulators.get_attr("ends") == (True,)
        simulators.reset(0)
        assert simulators.step(np.ones(16, int)).resets_at_once
    assert not caplog.text


def test_the_largest_batch_is_one_instance() -> None:
    with closing(make_simulators(describe(CLOCKS, {"simulators": names.MAX_SIMULATORS}), 65_536)) as simulators:
        simulators.reset(0)
        assert step(simulators, 2).observations[[0, -1]].tolist() == [[0], [2]]


def test_numbers_are_read_from_a_scenes_tensors() -> None:
    fields = {"infoKeys": ["log"], "infoSums": ["terms"], "infoMeans": ["terms/time"]}
    with closing(make_simulators(describe(CLOCKS, fields), 2)) as simulators:
        simulators.reset(0)
        step(simulators, 4)
        short = {"log/Reward/all": 7, "terms/time/sum": 3, "terms/time/mean": 1.5}
        long = short | {"terms/time/sum": 6, "terms/time/mean": 2}
        assert [episode.info for episode in simulators.pop_episodes()] == [short, long, short]


@pytest.mark.slow
@pytest.mark.gpu
@on_gpu
def test_a_scene_on_a_gpu_is_trained_there_and_evaluated_from_the_cpu() -> None:
    spec = make_spec(ECHO | {"simulators": 64, "kwargs": {"device": "cuda"}})
    spec = spec.model_copy(update={"hyperparameters": spec.hyperparameters.model_copy(update={"rollout_length": 4})})
    assert train_and_score(spec, updates=4, device="cuda") == 10


@pytest.mark.slow
@pytest.mark.gpu
@pytest.mark.parametrize(
    "shapes", [{"joints": [[2, 3], "float64"]}, {"rgb": [[36, 40, 3], "uint8"], "depth": [[2, 36, 36], "float32"]}]
)
@on_fake_gpu
def test_only_rewards_and_flags_leave_the_gpu_and_only_once(shapes) -> None:
    recorded = {}
    for device in ("cpu", "cuda"):
        with closing(make_simulators(describe(CLOCKS, device=device, shapes=shapes), 2)) as simulators:
            policy = make_policy(simulators.observation_space, simulators.action_space, Policy(), seed=1).to(device)
            backend = CudaBackend(policy.device, obstacle="a capture waits") if device == "cuda" else CpuBackend()
            collector = make_collector(simulators, policy, 3, observe=False, backend=backend)
            before = fake_cuda.count_host_waits()
            rollout = collector.collect()
            assert (waits := fake_cuda.count_host_waits() - before) == (device == "cuda"), waits
            recorded[device] = rollout.recording.observations.cpu()
            expected = policy.actions.to_environment(rollout.actions[-1])
            assert simulators.get_attr("actions")[0].tolist() == expected.tolist()
    assert torch.equal(*recorded.values())


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_envpool_and_jax_behind_gymnasiums_wrapper_for_torch_learn(monkeypatch) -> None:
    """They have a process to themselves, because both import JAX, whose threads make later forks unsafe."""
    monkeypatch.setenv("JAX_PLATFORMS", "cpu")
    program = f"import sys; sys.path[:] = {sys.path!r}; import batched_environments as b; b.try_libraries()"
    results = json.loads(subprocess.check_output([sys.executable, "-c", program], text=True))
    first, again, other = results["starts"]
    assert first == again != other
    assert results["envpool"] > 100
    assert results["jax"] == 10
