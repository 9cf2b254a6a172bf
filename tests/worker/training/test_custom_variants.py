"""Variants of custom trainers: random draws, return types, saved state and common mistakes."""

from __future__ import annotations

import inspect
import json
import sys
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from gala.errors import SimulatorError
from gala.processes.restarts import count_failure
from gala.spec import RunSpec, parse
from gala_worker.algorithms.gossiping import LATE_JOIN_SECONDS
from gala_worker.evaluation.background import BackgroundEvaluator
from gala_worker.evaluation.evaluators import make_evaluator
from gala_worker.evaluation.results.result import EvaluationResult
from gala_worker.gossip.peer import GossipPeer
from gala_worker.learner.worker import Worker
from gala_worker.system.config import WorkerConfig
from gala_worker.trainer import RNG_LOCK, Task, make_trainer
from gala_worker.training.custom import CustomAgent
from worker_harness import WorkerHarness

CPU = torch.device("cpu")


def spec_of(**kwargs: Any) -> RunSpec:
    document = {
        "apiVersion": "gala.dev/v1alpha1",
        "kind": "GalaRun",
        "metadata": {"name": "own"},
        "spec": {"algorithm": "GALA", "trainer": {"id": "kinds:Own", "kwargs": kwargs}, "worker": {"gpus": 0}},
    }
    return parse(document).spec


def use(monkeypatch: pytest.MonkeyPatch, trainer_class: type) -> RunSpec:
    """Register `trainer_class` and return a spec that uses it."""
    module = ModuleType("kinds")
    monkeypatch.setattr(module, "Own", trainer_class, raising=False)
    monkeypatch.setitem(sys.modules, "kinds", module)
    return spec_of()


@pytest.fixture
def train(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., bool]:
    """A function that runs a single worker with a given trainer class."""

    def run(trainer_class: type, *, steps: int = 100) -> bool:
        use(monkeypatch, trainer_class)
        WorkerHarness(tmp_path, monkeypatch).write_plan(
            learners=1, algorithm="GALA", trainer={"id": "kinds:Own"}, totalSteps=steps
        )
        plan_file = tmp_path / "plan.json"
        return Worker(WorkerConfig(rank=0, plan_file=plan_file, output_dir=tmp_path, threads=1, incarnation=1)).run()

    return run


def made(spec: RunSpec) -> Any:
    return make_trainer(spec, Task(rank=0, device=CPU, environment=spec.environment))


class Split:
    """Holds out a random part of its data for evaluation."""

    def __init__(self, task: Task) -> None:
        self.model = nn.Linear(1, 1)
        self.kept = torch.randperm(10)

    def update(self, progress: float) -> dict[str, int]:
        torch.rand(1000)
        return {"steps": 1}

    def evaluate(self) -> torch.Tensor:
        return (self.kept * 10 ** torch.arange(10)).sum()


@pytest.mark.slow
def test_an_evaluation_gets_the_same_random_split_while_training_draws_concurrently(monkeypatch, tmp_path) -> None:
    spec = use(monkeypatch, Split)
    imports = "from __future__ import annotations\nimport torch\nfrom torch import nn\n"
    (tmp_path / "kinds.py").write_text(
        f"{imports}{inspect.getsource(Split)}Own = Split"
    )  # for the evaluation's process
    monkeypatch.syspath_prepend(tmp_path)
    trainer, flat = made(spec)
    torch.manual_seed(1)
    found: list[EvaluationResult] = []
    failures: list[str] = []
    evaluator = BackgroundEvaluator(
        spec,
        schema_hash=flat.schema.hash,
        seed=5,
        on_result=lambda result, *_: found.append(result),
        on_failure=failures.append,
    )
    evaluator.submit(flat.vector, global_steps=1)
    while not found:
        assert not failures
        with RNG_LOCK:
            trainer.update(0.5)
    evaluator.close()
    assert found[0].returns == (float(trainer.evaluate()),)


class Line:
    """Learns to double a number. Tests override single methods."""

    updates = 0
    """The updates of all instances."""

    def __init__(self, task: Task) -> None:
        self.model = nn.Linear(1, 1)
        self.optimizer = torch.optim.Adam(self.model.parameters())

    def update(self, progress: float) -> Any:
        type(self).updates += 1
        x = torch.rand(8, 1)
        self.optimizer.zero_grad()
        (self.model(x) - 2 * x).square().mean().backward()
        self.optimizer.step()
        return {"steps": 8}

    def evaluate(self) -> Any:
        return -abs(self.model.weight.item() - 2)


class Untrained(Line):
    def update(self, progress: float) -> Any:
        raise SystemExit("no\ndata")


class Forgetful(Line):
    def state_dict(self) -> Any:
        return {"optimiser": self.optimizer}


class Misspelt(Line):
    def state_dict(self) -> Any:
        return self.optimiser.state_dict()  # type: ignore[attr-defined]


@pytest.mark.parametrize(
    ("trainer_class", "message"),
    [
        (Untrained, "the first update has failed: SystemExit: no data ("),
        (Forgetful, "state_dict()['optimiser'] is of type Adam, which cannot be checkpointed"),
        (Misspelt, "the first update has failed: AttributeError: 'Misspelt' object has no attribute 'optimiser'"),
    ],
)
def test_an_error_in_the_first_update_ends_the_run_at_once(train, trainer_class, message) -> None:
    with pytest.raises(SimulatorError) as error:
        train(trainer_class, steps=80)
    assert trainer_class.updates <= 1
    assert str(error.value).startswith(f"spec.trainer.id: {message}")


def test_a_torch_error_is_reported_with_the_line_of_user_code(train) -> None:
    class Misshapen(Line):
        def update(self, progress: float) -> Any:
            return self.model(torch.rand(8, 2))

    with pytest.raises(SimulatorError, match=r"RuntimeError: .*mat1 and mat2 .* \(\S*test_custom_variants.py:\d+\);"):
        train(Misshapen)


@pytest.mark.parametrize(("update", "restarts"), [(1, 2), (5, 6)])
def test_a_glitch_is_restarted_and_only_an_early_one_less_often(train, update, restarts) -> None:
    class Glitchy(Line):
        def update(self, progress: float) -> Any:
            told = super().update(progress)
            if self.updates == update:
                raise SimulatorError("a reading is out of range")
            return told

    with pytest.raises(SimulatorError, match="out of range") as error:
        train(Glitchy)
    facts = {"was_healthy": False, "has_trained": True, "message": str(error.value)}
    assert [count_failure(earlier, 2, **facts).is_final(6) for earlier in range(7)].index(True) == restarts
    assert train(Glitchy)


def test_a_later_failing_update_ends_only_this_process(train) -> None:
    class Flaky(Line):
        def update(self, progress: float) -> Any:
            told = super().update(progress)
            if self.updates == 3:
                raise ConnectionError("the data's server is away")
            return told

    with pytest.raises(ConnectionError):
        train(Flaky)
    assert train(Flaky)
    assert Flaky.updates == 14  # 2 before the failure, the failed one, and 11 more to reach 100 steps


def test_the_state_fetch_uses_the_longer_timeout_for_large_models(train, monkeypatch) -> None:
    waited: list[float] = []
    monkeypatch.setattr(GossipPeer, "fetch_state", lambda peer, seconds, **how: waited.append(seconds))
    assert train(Line)
    assert waited == [LATE_JOIN_SECONDS]


class Unfreezing(Line):
    """Trains the bias from the second half on."""

    def __init__(self, task: Task) -> None:
        super().__init__(task)
        self.model.bias.requires_grad_(False)

    def update(self, progress: float) -> Any:
        self.model.bias.requires_grad_(progress >= 0.5)
        return super().update(progress)


class Rebuilding(Line):
    def update(self, progress: float) -> Any:
        self.model = nn.Sequential(nn.Linear(1, 1))
        return {"steps": 8}


@pytest.mark.parametrize(("trainer_class", "name"), [(Unfreezing, "bias"), (Rebuilding, "0.weight")])
def test_a_trained_tensor_that_would_not_be_averaged_is_an_error(train, trainer_class, name) -> None:
    with pytest.raises(SimulatorError, match=rf"the tensor {name} or unfroze it"):
        train(trainer_class, steps=400)


class Lazy(Line):
    def __init__(self, task: Task) -> None:
        super().__init__(task)
        self.model = nn.LazyLinear(1)


class Network(nn.Module):
    """Is itself the module, instead of having one."""

    def __init__(self, task: Task) -> None:
        super().__init__()
        self.layer = nn.Linear(1, 1)
        self.model = self

    update = evaluate = Line.update


@pytest.mark.parametrize(
    ("trainer_class", "message"),
    [
        (Lazy, "has lazy layers without a shape; call it once"),
        (Network, "no model that is a separate torch.nn.Module"),
    ],
)
def test_a_lazy_or_self_referencing_model_is_reported(monkeypatch, trainer_class, message) -> None:
    with pytest.raises(SimulatorError, match=message):
        made(use(monkeypatch, trainer_class))


@pytest.mark.parametrize("kind", [np.asarray, torch.tensor])
def test_numpy_and_torch_numbers_are_accepted(train, monkeypatch, tmp_path, kind) -> None:
    class Reporting(Line):
        def update(self, progress: float) -> Any:
            return {**super().update(progress), "steps": kind(8)[()], "returns": kind([1.0, 3.0]), "rate": kind(0.5)}

        def evaluate(self) -> Any:
            return kind([1.0, 2.0])

    assert train(Reporting)
    records = [json.loads(line) for line in (tmp_path / "learner-0/metrics.jsonl").read_text().splitlines()]
    last = [record for record in records if record["kind"] == "train"][-1]
    assert (last["steps"], last["meanReturn"], last["measures"]) == (104, 2.0, {"rate": 0.5})
    with make_evaluator(use(monkeypatch, Reporting), 1) as evaluator:
        assert evaluator.evaluate(mode="greedy", seed=1).returns == (1.0, 2.0)


@pytest.mark.parametrize(
    ("model", "threads"), [(nn.Linear(9, 9), 1), (nn.Linear(1000, 1000), 4), (nn.Conv1d(1, 1, 3), 4)]
)
def test_only_large_or_convolutional_models_use_several_threads(monkeypatch, tmp_path, model, threads) -> None:
    monkeypatch.setattr(Line, "__init__", lambda trainer, task: setattr(trainer, "model", model))
    use(monkeypatch, Line)
    run = WorkerHarness(tmp_path, monkeypatch).write_plan(algorithm="GALA", trainer={"id": "kinds:Own"})
    assert CustomAgent(run, run.learner(0), device=CPU, threads=4).threads == threads
