"""The GPU check passes on the stand-in GPU, and fails with a fault in it or without a GPU."""

import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from gala import spec
from gala.report.read import LearnerRecords, Run
from gala_worker.gpu_check import checks, model_checks
from gala_worker.gpu_check.__main__ import main
from gala_worker.gpu_check.cases import CASES
from gala_worker.system.hardware import device
from gpu_process import FakeGpuWorkers
from run_documents import lasting

pytestmark = pytest.mark.slow

STAND_IN = """
    import torch
    torch.cuda.get_device_capability = lambda device=None: (7, 5)  # no bfloat16, which a CPU may emulate slowly
"""
WRONG_KERNEL = """
    dispatch = fake_cuda._DispatchMode.__torch_dispatch__

    def dispatch_wrongly(self, func, types, args=(), kwargs=None):
        result = dispatch(self, func, types, args, kwargs)
        if func is torch.ops.aten.convolution_backward.default and fake_cuda._on_gpu(args[0]):
            fake_cuda.trace("fault")
            result[1].neg_()
        return result

    fake_cuda._DispatchMode.__torch_dispatch__ = dispatch_wrongly

    import dataclasses
    from gala_worker.gpu_check.cases import CASES
    CASES["ppo-images"] = dataclasses.replace(CASES["ppo-images"], steps=512)  # the comparison needs no training
"""
SHORT_MB = """
    import dataclasses
    from gala_worker.gpu_check.cases import CASES
    CASES["mb"] = dataclasses.replace(CASES["mb"], steps=480, min_return=-1800)
"""
"""The stand-in is too slow for GALA-MB to learn, so its case shows only that every check runs and the others pass."""


def run_check(folder, monkeypatch, fault="", case="ppo-images"):
    """Run a case on the stand-in. Return the process, the result of each check, and the stand-in."""
    (site := folder / "site").mkdir()
    fake = FakeGpuWorkers(site)
    with (site / "sitecustomize.py").open("a") as file:
        file.write(STAND_IN + fault)
    monkeypatch.setenv("PYTHONPATH", str(site), prepend=":")
    monkeypatch.setenv("TMPDIR", str(folder))
    command = [sys.executable, "-m", "gala_worker.gpu_check", f"--case={case}"]
    done = subprocess.run(command, capture_output=True, text=True, check=False, cwd=folder)
    print(done.stdout, done.stderr)  # noqa: T201
    rows = [line.split() for line in done.stdout.splitlines() if line.startswith(("  ok ", "  FAILED "))]
    return done, {row[1]: row[0] for row in rows}, fake


@pytest.mark.gpu
@pytest.mark.processes
@pytest.mark.timeout(900)
@pytest.mark.parametrize("case", ["ppo-images", "ppo-encoder", "ppo-batched", "mb"])
def test_the_check_passes_on_the_stand_in(tmp_path, monkeypatch, case):
    done, results, _ = run_check(tmp_path, monkeypatch, SHORT_MB, case=case)
    assert not [line for line in done.stdout.splitlines() if "FAILED" in line]
    assert results == dict.fromkeys(("device", "mode", "gossip", "learning", "agreement", "resume", "steps/s"), "ok")
    assert (done.returncode, done.stdout.splitlines()[-2:]) == (0, ["PASSED", "```"])
    assert "Fake GPU" in done.stdout
    assert f"torch {torch.__version__.partition('+')[0]}" in done.stdout
    assert not list(tmp_path.glob("gala-gpu-check-*"))


@pytest.mark.gpu
@pytest.mark.processes
@pytest.mark.timeout(900)
def test_the_check_fails_if_a_kernel_gives_wrong_gradients(tmp_path, monkeypatch):
    done, results, fake = run_check(tmp_path, monkeypatch, WRONG_KERNEL)
    assert "fault" in fake.trace(0) + fake.trace(1)
    assert (done.returncode, results["device"], results["agreement"]) == (1, "ok", "FAILED")
    (kept,) = tmp_path.glob("gala-gpu-check-*")
    assert str(kept) in done.stdout


def test_the_check_fails_without_a_gpu(monkeypatch, capsys):
    monkeypatch.setattr(device, "_selection", device.DeviceSelection())
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setattr(torch.version, "cuda", None)
    assert main([]) == 1
    verdict = capsys.readouterr().out.splitlines()[-2]
    assert verdict.startswith("FAILED: no usable GPU")
    assert "use a CUDA build" in verdict


@pytest.mark.parametrize("name", CASES)
def test_a_case_is_a_valid_run(name):
    assert spec.parse(lasting(name, **CASES[name].fields)).spec.algorithm == CASES[name].fields["algorithm"]


def make_run(*, events=(), score=10, skipped=0, **gossip):
    last = {"skippedUpdates": skipped, "gossip": {"mixes": 9, "relativeDisagreement": 0.01} | gossip}
    learners = tuple(LearnerRecords(rank=rank, train=(last,), events=events) for rank in range(2))
    card = {"evaluation": {"sampled": {"meanReturn": score}}, "spec": {"totalSteps": 100}}
    return Run(directory=Path(), name="gpu", document={}, plan={}, state={}, card=card, learners=learners)


def test_each_check_of_the_records_can_fail():
    def resumes(score=10, **changes):
        after = make_run(events=({"event": "resumed", "device": "cuda:0", "globalSteps": 100} | changes,), score=score)
        return checks.check_resume(make_run(), after, checks.check_learning(CASES["ppo-images"], after)).passed

    assert resumes()
    assert resumes(globalSteps=90)
    assert not any([resumes(event="seeded"), resumes(device="cpu"), resumes(globalSteps=50), resumes(score=5)])
    assert checks.check_gossip(make_run()).passed
    for fault in ({"mixes": 0}, {"relativeDisagreement": 1.0}, {"edges": [{"refused": 1}]}):
        assert not checks.check_gossip(make_run(**fault)).passed
    assert not checks.check_learning(CASES["ppo-images"], make_run(skipped=1)).passed
    assert not checks.check_devices(make_run(events=({"event": "seeded", "device": "cpu"},))).passed


@pytest.mark.parametrize(("last", "passes"), [("GPU with CUDA graphs", True), ("GPU, partly eager (acting)", False)])
def test_the_last_mode_line_of_each_learner_must_have_graphs(tmp_path, last, passes):
    for rank, mode in enumerate(["GPU with CUDA graphs", last]):
        (tmp_path / f"learner-{rank}").mkdir()
        (tmp_path / f"learner-{rank}/log.txt").write_text(f"I mode: a; GPU with CUDA graphs\nI mode: a; {mode}\n")
    assert checks.check_mode(replace(make_run(), directory=tmp_path)).passed == passes


def test_only_a_critic_that_foresees_rewards_explains_the_returns():
    rewards = torch.zeros(101, 1)
    rewards[::20] = -1
    exact = -(0.5 ** (-torch.arange(101.0) % 20))[:, None]
    for values, expected in ((exact, 1), (torch.full_like(exact, -0.1), 0)):
        played = model_checks.Play(torch.empty(0), values, rewards)
        assert model_checks.measure_explained_variance(played, 0.5) == pytest.approx(expected, abs=1e-4)
