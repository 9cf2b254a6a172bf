"""Custom trainers: averaged tensors, checkpoints, logged values, evaluation and error messages."""

from __future__ import annotations

import copy
import math
import re
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
import torch
from torch import nn

from gala.errors import GalaError, RunError, SimulatorError
from gala.plan import Address, RunPlan, plan
from gala.spec import Hyperparameters, parse
from gala_worker import evaluate
from gala_worker.algorithms.base import Setup
from gala_worker.algorithms.optimizers.outer_momentum import OuterMomentum
from gala_worker.checkpointing import checkpoint
from gala_worker.checkpointing.model_file import export_model
from gala_worker.checkpointing.state import ACTION_GENERATOR, Counters, capture
from gala_worker.evaluation.episodes import EvaluationInterrupted
from gala_worker.evaluation.evaluators import make_evaluator
from gala_worker.rollout import Hooks
from gala_worker.system.network.loop_thread import LoopThread
from gala_worker.training.custom import CustomAgent
from ports import free_ports

CPU = torch.device("cpu")


class SampleTrainer:
    """Regresses to zero. Tests override `update_result` or `score`."""

    update_result: Any = None
    score: Any = 0.5

    def __init__(self, task: Any, width: int = 3) -> None:
        self.task = task
        self.model = nn.Sequential(nn.Linear(width, 4), nn.BatchNorm1d(4), nn.Linear(4, 1), nn.Linear(1, 1))
        self.model[3].requires_grad_(False)
        self.optimizer = torch.optim.Adam((p for p in self.model.parameters() if p.requires_grad), lr=0.01)
        self.width = width

    def update(self, progress: float) -> Any:
        loss = self.model(torch.rand(8, self.width)).square().mean()
        self.optimizer.zero_grad()
        loss.backward()
        self.optimizer.step()
        return {"steps": 8, "loss": loss} if self.update_result is None else self.update_result

    def evaluate(self) -> Any:
        return self.score

    def state_dict(self) -> Any:
        return self.optimizer.state_dict()

    def load_state_dict(self, state: Any) -> None:
        self.optimizer.load_state_dict(state)


def run_of(learners: int = 1, **kwargs: Any) -> RunPlan:
    document = {
        "apiVersion": "gala.dev/v1alpha1",
        "kind": "GalaRun",
        "metadata": {"name": "own"},
        "spec": {
            "algorithm": "GALA",
            "trainer": {"id": "mine:SampleTrainer", "kwargs": kwargs},
            "learners": learners,
            "worker": {"gpus": 0},
        },
    }
    ports = free_ports(2 * learners)

    def address(rank: int) -> Address:
        return Address(gossip=f"127.0.0.1:{ports[2 * rank]}", http=f"127.0.0.1:{ports[2 * rank + 1]}")

    return plan(parse(document), uid="uid-1", address=address)


@pytest.fixture(autouse=True)
def trainer_class(monkeypatch: pytest.MonkeyPatch) -> type[SampleTrainer]:
    """A fresh subclass of the trainer, which a test may modify."""
    mine = type("SampleTrainer", (SampleTrainer,), {})
    module = ModuleType("mine")
    monkeypatch.setattr(module, "SampleTrainer", mine, raising=False)
    monkeypatch.setitem(sys.modules, "mine", module)
    return mine


Make = Callable[..., Any]


@pytest.fixture
def learner(tmp_path: Path) -> Iterator[Make]:
    """A factory of learners' algorithms; by default the started algorithm of a run's only learner."""
    with ExitStack() as ends:
        loop = LoopThread()
        ends.callback(loop.stop)

        def make(
            run: RunPlan | None = None, rank: int = 0, begins: bool = True, make_state: Callable[[], bytes] = bytes
        ) -> Any:
            run = run or run_of()
            agent = CustomAgent(run, run.learner(rank), device=CPU, threads=1)
            algorithm = agent.make_algorithm(
                Setup(
                    plan=run,
                    me=run.learner(rank),
                    incarnation=1,
                    flat=agent.flat,
                    device=CPU,
                    loop=loop,
                    learner_dir=tmp_path,
                    stopping=lambda: False,
                    make_state=make_state,
                )
            )
            algorithm.open()
            ends.callback(algorithm.close)
            if begins:
                algorithm.begin(None, Counters())
            return algorithm

        yield make


def test_learners_average_trainable_parameters_and_float32_buffers_only() -> None:
    agent = CustomAgent(run_of(), run_of().learner(0), device=CPU, threads=1)
    assert agent.flat.schema.names == (
        *("0.weight", "0.bias", "1.weight", "1.bias", "2.weight", "2.bias"),
        *("1.running_mean", "1.running_var"),
    )


def test_models_start_equal_and_rngs_differ_by_rank_and_restart() -> None:
    run = run_of(learners=2)
    agents = [CustomAgent(run, run.learner(rank), device=CPU, threads=1) for rank in (0, 1)]
    assert torch.equal(agents[0].flat.vector, agents[1].flat.vector)
    assert [agent._trainer.task.rank for agent in agents] == [0, 1]
    drawn = []
    for agent, offset in ((agents[0], 0), (agents[1], 0), (agents[0], 7), (agents[0], 0)):
        agent.begin(None, seed_offset=offset, hooks=Hooks())  # type: ignore[arg-type]
        drawn.append(float(torch.rand(())))
    assert len(set(drawn)) == 3
    assert drawn[0] == drawn[3]


def test_the_result_of_an_update_is_counted_and_logged(learner: Make, trainer_class: type[SampleTrainer]) -> None:
    algorithm = learner()
    trainer_class.update_result = {
        "steps": 5,
        "returns": [1, 2.5],
        "loss": torch.tensor(0.25, requires_grad=True),
        "accuracy": 1,
    }
    counters = Counters()
    outcome = algorithm.step(counters, measure=True)
    assert (counters.steps, counters.updates, counters.global_steps) == (5, 1, 5)
    assert [episode.return_ for episode in algorithm.pop_episodes()] == [1.0, 2.5]
    assert algorithm.pop_episodes() == []
    assert outcome.record() == {"measures": {"loss": 0.25, "accuracy": 1.0}}
    assert outcome.update_norm > 0


@pytest.mark.parametrize(
    ("result", "message"),
    [
        ("done", "update() returned 'done'; return a dictionary with 'steps'"),
        ({"loss": 1}, "'steps': None; it must be a whole number of at least 1"),
        *(({"steps": steps}, f"'steps': {steps}; it must be") for steps in (0, -1, True, 1.5)),
        ({"steps": 1, "returns": ["a"]}, "a return must be a number, got 'a'"),
        ({"steps": 1, "loss": torch.zeros(2)}, "its loss must be a number"),
    ],
)
def test_an_invalid_update_result_is_a_usage_error(
    learner: Make, trainer_class: type[SampleTrainer], result: Any, message: str
) -> None:
    algorithm = learner()
    trainer_class.update_result = result
    with pytest.raises(SimulatorError) as error:
        algorithm.step(Counters(), measure=False).record()
    assert message in str(error.value)
    assert error.value.exit_code == 2


@pytest.mark.parametrize("measure", [True, False])
def test_non_finite_parameters_end_the_learner(
    learner: Make, trainer_class: type[SampleTrainer], measure: bool
) -> None:
    """Checked at every update: if the last one diverged, the run would have no usable final model."""
    algorithm = learner()
    trainer_class.update_result = {"steps": 1}
    algorithm.setup.flat.trainable[0] = math.nan
    with pytest.raises(RunError, match=r"^update 1,235 of the trainer produced non-finite parameters"):
        algorithm.step(Counters(updates=1234), measure=measure)


def test_replacing_a_parameter_is_an_error_because_gossip_would_miss_it(
    learner: Make, trainer_class: type[SampleTrainer], monkeypatch: pytest.MonkeyPatch
) -> None:
    def update(trainer: SampleTrainer, progress: float) -> dict[str, int]:
        trainer.model[2].bias = nn.Parameter(torch.zeros(1))
        return {"steps": 1}

    monkeypatch.setattr(trainer_class, "update", update)
    with pytest.raises(SimulatorError, match=r"replaced the tensor 2\.bias"):
        learner().step(Counters(), measure=True)


def test_a_checkpoint_includes_the_optimiser_state(learner: Make) -> None:
    """The update after a resume equals the update without one."""
    first, second = learner(), learner()
    for _ in range(3):
        first.step(Counters(), measure=False)
    state = checkpoint.loads(checkpoint.dumps(capture(first.setup.flat, first.checkpoint_tensors(), Counters())))
    second.setup.flat.vector.copy_(state.tensors[checkpoint.VECTOR])
    second.resume(state.tensors)
    for algorithm in (first, second):
        torch.manual_seed(5)
        algorithm.step(Counters(), measure=False)
    assert torch.equal(first.setup.flat.vector, second.setup.flat.vector)


def test_a_momentum_weight_extends_a_trainers_updates_and_is_in_its_checkpoints(learner: Make) -> None:
    run = run_of()
    spec = run.spec.model_copy(update={"hyperparameters": Hyperparameters(momentum_weight=7)})
    plain, extended = learner(), learner(replace(run, spec=spec))
    before = plain.setup.flat.trainable.clone()
    for algorithm in (plain, extended):
        torch.manual_seed(5)
        update = algorithm.step(Counters(), measure=True)
    twin, expected = OuterMomentum(before), plain.setup.flat.trainable.clone()
    twin.weight = 7
    twin.extend_(expected, before)
    torch.testing.assert_close(extended.setup.flat.trainable, expected)
    assert update.update_norm == pytest.approx(float((expected - before).norm()))
    assert checkpoint.OUTER_MOMENTUM not in plain.checkpoint_tensors()
    resumed = learner(replace(run_of(), spec=spec))
    resumed.resume(extended.checkpoint_tensors())
    torch.testing.assert_close(resumed.checkpoint_tensors()[checkpoint.OUTER_MOMENTUM], twin.average)


def test_a_trainer_that_rejects_its_checkpointed_state_is_an_error(
    learner: Make, trainer_class: type[SampleTrainer], monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(trainer: SampleTrainer, state: Any) -> None:
        raise KeyError("momentum")

    state = learner().checkpoint_tensors()
    monkeypatch.setattr(trainer_class, "load_state_dict", refuse)
    learner().resume(state)  # a peer's state: only its parameters are used
    with pytest.raises(SimulatorError, match=r"KeyError: 'momentum'.*has the trainer changed"):
        learner().resume({**state, ACTION_GENERATOR: torch.Generator().get_state()})


@pytest.mark.slow
def test_a_learner_that_joins_gets_a_state_much_larger_than_the_model(learner: Make) -> None:
    """For example with a replay buffer. Starting from the seed instead would set the peers back."""
    run, size = run_of(learners=2), 65 << 20
    there, joining = learner(run, make_state=lambda: bytes(size)), learner(run, rank=1, begins=False)
    there.step(Counters(), measure=False)
    with ThreadPoolExecutor(1) as pool:
        fetching = pool.submit(joining.fetch_state, 20.0)
        while not fetching.done():
            there.answer_state_requests()
            wait([fetching], 0.01)
    assert len(fetching.result() or b"") == size


def half(trainer: SampleTrainer) -> None:
    trainer.model.half()


def frozen(trainer: SampleTrainer) -> None:
    trainer.model.requires_grad_(False)


def masked(trainer: SampleTrainer) -> None:
    trainer.model.register_buffer("mask", nn.Transformer.generate_square_subsequent_mask(2))


def without_model(trainer: SampleTrainer) -> None:
    trainer.model = copy.copy  # type: ignore[assignment]


def without_evaluate(trainer: SampleTrainer) -> None:
    trainer.evaluate = None  # type: ignore[assignment, method-assign]


def failing(trainer: SampleTrainer) -> None:
    raise SystemExit("no data")


@pytest.mark.parametrize(
    ("flaw", "message"),
    [
        (half, "keep what is trained in float32"),
        (frozen, "has no parameter that needs a gradient"),
        (masked, "mask in the model of mine:SampleTrainer holds values that are not finite"),
        (without_model, "has no model that is a separate torch.nn.Module"),
        (without_evaluate, "has no method evaluate"),
        (failing, "mine:SampleTrainer cannot be made with kwargs {}: SystemExit: no data"),
    ],
)
def test_an_unusable_trainer_is_reported(
    trainer_class: type[SampleTrainer],
    flaw: Callable[[SampleTrainer], None],
    message: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def make(trainer: SampleTrainer, task: Any) -> None:
        SampleTrainer.__init__(trainer, task)
        flaw(trainer)

    monkeypatch.setattr(trainer_class, "__init__", make)
    with pytest.raises(SimulatorError) as error:
        CustomAgent(run_of(), run_of().learner(0), device=CPU, threads=1)
    assert str(error.value).startswith("spec.trainer.id: ")
    assert message in str(error.value)


def test_a_score_is_a_number_or_the_mean_of_several(trainer_class: type[SampleTrainer]) -> None:
    evaluator = make_evaluator(run_of().spec, 10)
    lengths = []
    for score, returns in ((torch.tensor(2.0), (2.0,)), ((i for i in (1, 2)), (1.0, 2.0)), ([3], (3.0,))):
        trainer_class.score = score
        result = evaluator.evaluate(mode="greedy", seed=1, on_progress=lambda progress: lengths.append(progress.ended))
        assert result.returns == returns
    assert lengths == [1, 1, 2, 1]
    assert result.document()["meanEpisodeSteps"] is None


def test_a_model_is_scored_in_its_evaluation_mode(
    trainer_class: type[SampleTrainer], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(trainer_class, "evaluate", lambda trainer: trainer.model.training or torch.is_grad_enabled())
    assert make_evaluator(run_of().spec, 1).evaluate(mode="greedy", seed=1).returns == (0.0,)


@pytest.mark.parametrize(("score", "message"), [([], "gave no score"), ("good", "must be a number, got 'good'")])
def test_an_evaluation_without_a_number_is_an_error(
    trainer_class: type[SampleTrainer], score: Any, message: str
) -> None:
    trainer_class.score = score
    with pytest.raises(GalaError, match=message):
        make_evaluator(run_of().spec, 1).evaluate(mode="greedy", seed=1)


def test_a_non_finite_score_is_attributed_to_the_trainer(
    trainer_class: type[SampleTrainer], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    trainer_class.score = math.nan
    run = run_of()
    (tmp_path / "plan.json").write_text(run.to_json())
    agent = CustomAgent(run, run.learner(0), device=CPU, threads=1)
    export_model(tmp_path, agent.flat, run, 0, Counters(progress={0: run.total_steps}))
    assert evaluate.main([str(tmp_path)]) == 1
    assert re.fullmatch(r"error: own has no score: .*evaluate\(\).*non-finite.*\n", capsys.readouterr().err)


@pytest.mark.parametrize("option", ["--episodes=100", "--seed=0", "--sampled"])
def test_episode_options_are_refused_for_a_custom_trainer(
    trainer_class: type[SampleTrainer], tmp_path: Path, capsys: pytest.CaptureFixture[str], option: str
) -> None:
    (tmp_path / "plan.json").write_text(run_of().to_json())
    assert evaluate.main([str(tmp_path), option]) == 2
    error = capsys.readouterr().err
    assert error.startswith(f"error: {option.partition('=')[0]}: own has a custom trainer (spec.trainer)")
    assert len(error.splitlines()) == 1


def test_an_evaluation_stops_between_two_scores(trainer_class: type[SampleTrainer]) -> None:
    stop = threading.Event()

    def scores() -> Iterator[int]:
        yield 1
        stop.set()
        yield 2
        raise AssertionError("the evaluation did not stop")

    trainer_class.score = scores()
    with pytest.raises(EvaluationInterrupted):
        make_evaluator(run_of().spec, 1).evaluate(mode="greedy", seed=1, stop=stop)
