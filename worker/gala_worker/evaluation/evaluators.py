"""Evaluators, which load a run's parameters into a model and score it.

`Player` evaluates a policy and a controller, and `TrainerEvaluator` a custom trainer. `BackgroundEvaluator` and
`finalize` run one in a child process (`process`); `gala evaluate` and `export` create one in their own process.
"""

from __future__ import annotations

import threading
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final, NoReturn, Self

import torch
from torch import Tensor

from gala import names
from gala.errors import CheckpointError, SimulatorError, UsageError
from gala.plan import RunPlan
from gala.spec import RunSpec
from gala_worker.environments import Simulators
from gala_worker.evaluation.checks.batch_dependence import BatchCheck
from gala_worker.evaluation.checks.blindness import BlindnessCheck
from gala_worker.evaluation.episodes import (
    MAX_EPISODE_STEPS,
    EvaluationInterrupted,
    count_simulators,
    evaluate,
    make_evaluation_policy,
)
from gala_worker.evaluation.match import Match, MatchListener, Venue
from gala_worker.evaluation.results.outcomes import MODEL, Outcome
from gala_worker.evaluation.results.progress import EvaluationProgress, ProgressCallback
from gala_worker.evaluation.results.result import EvaluationResult, Mode, Results
from gala_worker.evaluation.scheduling.choice import Traits, choose_evaluation, takes_simulator_seed
from gala_worker.evaluation.scheduling.episode_list import EpisodeLayout, PlayRequest
from gala_worker.evaluation.scheduling.scheduler import EvaluationContext, Scheduler
from gala_worker.evaluation.scheduling.slots import LocalSlot, is_batched, make_remote_slots
from gala_worker.model.flat import FlatState, Schema
from gala_worker.system.hardware.device import choose_device, configure_torch, settle_device
from gala_worker.trainer import FIELD, Task, iter_floats, make_trainer

CPU: Final = torch.device("cpu")
DEFAULT_CONTEXT: Final = EvaluationContext()


class Evaluator(ABC):
    """A run's model and the means to score it. It has the seeded parameters until `load`. Close it after use."""

    layout = EpisodeLayout(1)

    def __init__(self, flat: FlatState) -> None:
        self._flat = flat

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    @property
    def schema(self) -> Schema:
        """The model's schema, for validating model files and checkpoints."""
        return self._flat.schema

    def read_tensors(self) -> dict[str, Tensor]:
        """Return copies of the model's present tensors, by their names in `schema`."""
        return self._flat.tensors()

    def load(self, tensors: Mapping[str, Tensor]) -> None:
        """Load named tensors that match `schema`."""
        self._flat.load(tensors)

    def load_vector(self, vector: Tensor) -> None:
        """Load a stored vector [N]; see `FlatState.gather`.

        Raises:
            CheckpointError: its length does not match.
        """
        if vector.shape != (self.schema.num_stored,):
            raise CheckpointError(f"{list(vector.shape)} parameters do not fit {[self.schema.num_stored]}")
        self._flat.scatter(vector)

    def evaluate(
        self, *, mode: Mode, seed: int, stop: threading.Event | None = None, on_progress: ProgressCallback | None = None
    ) -> EvaluationResult:
        """Score the loaded parameters on the episodes that follow from `seed`. Raises as `play` does."""
        request = PlayRequest(self.layout.list_episodes(seed), mode=mode)
        return self.play(request, MatchListener(stop, on_progress))[MODEL]

    @abstractmethod
    def play(self, request: PlayRequest, listener: MatchListener, earlier: Sequence[Outcome] = ()) -> Results:
        """Let the request's players play its episodes. See `Match.play`, also for the errors."""

    def restart(self) -> None:  # noqa: B027
        """Close the simulators, if it has any. `play` makes new ones."""

    def close(self) -> None:
        """Release the evaluator's resources."""
        self.restart()


class ParameterTarget(Evaluator):
    """Parameters in the form that `players` loads into. It has no simulators."""

    def play(self, *arguments: Any, **options: Any) -> NoReturn:
        raise TypeError("there are no simulators to evaluate in")


class Player(Evaluator):
    """Evaluates a policy on complete episodes, on the CPU, in the way that `choose_evaluation` decides."""

    def __init__(
        self,
        spec: RunSpec,
        episodes: int,
        *,
        endless_steps: int | None = None,
        opens_scene: bool = False,
        context: EvaluationContext = DEFAULT_CONTEXT,
    ) -> None:
        """Create the policy and the simulators for evaluations of `episodes` episodes.

        Args:
            endless_steps: a lower step limit, for a run in whose training no episode has ended. If the first episode
                reaches it, no more are played.
            opens_scene: create the simulators for `evaluate` at once, instead of for `simulators`. Some batched
                environments can be created only once in a process.
        Raises:
            SimulatorError: the environment cannot be made.
        """
        self._spec = spec
        traits = Traits.inspect(spec)._replace(is_periodic=context.is_periodic)
        traits = traits._replace(may_fork=traits.may_fork and opens_scene and endless_steps is None)
        choice = choose_evaluation(spec, episodes, traits)
        self._local = LocalSlot(spec, context.creation_seed)
        self._remote = make_remote_slots(spec, choice.processes, context.creation_seed)
        earlier = [each for each in context.earlier if each.player == MODEL]
        self._local.begin(choice.tasks[each.job] if choice.tasks else None for each in earlier)
        for slot in self._remote:
            slot.skip_seeds(len(earlier))
        scheduler = Scheduler(spec, self._remote or [self._local], context)
        open_local = self._local.open_scene if traits.is_batched and opens_scene else self._local.open
        open_task = self._remote[0].open if self._remote else partial(open_local, num=choice.vector_size)
        try:
            simulators = scheduler.open_any(choice.tasks or [None], open_task)
            is_scene, environment = is_batched(simulators), spec.evaluation_environment
            tasks = choose_evaluation(spec, episodes, traits._replace(is_batched=is_scene)).tasks
            width = self._local.scene_size if is_scene else 1 if tasks else choice.vector_size
            seeds_each = environment.controller is not None and not is_scene
            recreates = seeds_each and takes_simulator_seed(environment)
            self.layout = EpisodeLayout(episodes, tasks, width, is_scene, seeds_each, recreates)
            self._has_batches = width > 1 or getattr(simulators, "num_agents", 1) > 1
            if spec.supervision and spec.environment.num_processes and not self._has_batches:
                scheduler.penalty = spec.supervision.failure_penalty
            self.policy = make_evaluation_policy(spec, simulators)
            self._batch_check = BatchCheck(self.policy) if ":" in spec.policy.network else None
            self._blindness = BlindnessCheck(self.policy)
            play = partial(
                evaluate,
                self.policy,
                environment_id=environment.id,
                max_episode_steps=endless_steps or MAX_EPISODE_STEPS,
                with_info=True,
                as_scene=is_scene,
                batch_check=self._batch_check,
                observe=self._blindness.observe,
            )
            self._venue = Venue(self.layout, scheduler, self._local, play, endless_steps is not None)
            super().__init__(FlatState(self.policy, self.policy.gossiped_buffers()))
        except BaseException:
            self.close()
            raise

    @property
    def simulators(self) -> Simulators:
        """One simulator for each episode, up to `MAX_PARALLEL_EPISODES`, for the caller to step. Made on first use."""
        return self._local.open(None, count_simulators(self.layout.episodes))

    def play(self, request: PlayRequest, listener: MatchListener, earlier: Sequence[Outcome] = ()) -> Results:
        check = self._batch_check
        outcomes = Match(self._venue, request, listener).play(earlier)
        if check is not None:
            acted_singly = check.acts_singly
            check.run()
            if check.acts_singly and not acted_singly and self._has_batches:
                outcomes = Match(self._venue, request, listener._replace(on_outcome=lambda outcome: None)).play()
        summarise = partial(EvaluationResult.from_outcomes, self._spec.environment.id, request.mode)
        results = {who: summarise(each) for who, each in outcomes.items()}
        if model := results.get(MODEL):
            results[MODEL] = replace(
                model,
                scene_problem=self._local.scene_problem,
                batch_problem=check.problem if check else "",
                blindness="" if check else self._blindness.run(),
            )
        return results

    def restart(self) -> None:
        for slot in self._remote:
            slot.stop()
        self._local.stop()

    def close(self) -> None:
        """Close the simulators. The policy stays usable."""
        for slot in self._remote:
            slot.supervisor.begin_close()
        for slot in self._remote:
            slot.close()
        self._local.stop()


class TrainerEvaluator(Evaluator):
    """Scores a model by calling a custom trainer's `evaluate`."""

    def __init__(self, spec: RunSpec, device: torch.device) -> None:
        """Construct the trainer. Raises `SimulatorError` if that fails."""
        self._name = spec.environment.id
        self._trainer, flat = make_trainer(spec, Task(rank=0, device=device, environment=spec.evaluation_environment))
        self._trainer.model.eval()
        super().__init__(flat)

    def play(self, request: PlayRequest, listener: MatchListener, earlier: Sequence[Outcome] = ()) -> Results:
        stop, on_progress, returns = listener.stop, listener.on_progress, list[float]()
        with torch.no_grad():
            for score in iter_floats("a score of evaluate()", self._trainer.evaluate()):
                if stop is not None and stop.is_set():
                    raise EvaluationInterrupted
                returns.append(score)
                if on_progress is not None:
                    on_progress(EvaluationProgress(len(returns)))
        if not returns:
            raise SimulatorError(f"{FIELD}: evaluate() gave no score; return a number, or several")
        result = EvaluationResult(environment_id=self._name, mode=request.mode, returns=(*returns,), episode_steps=())
        return {MODEL: result}


def evaluation_modes(spec: RunSpec) -> tuple[Mode, ...]:
    """Return the modes of the run's evaluator."""
    return ("greedy", "sampled") if spec.trainer is None else ("greedy",)


def make_evaluator(
    spec: RunSpec,
    episodes: int,
    *,
    device: torch.device = CPU,
    endless_steps: int | None = None,
    context: EvaluationContext = DEFAULT_CONTEXT,
) -> Evaluator:
    """Create the evaluator for a run, with `episodes` episodes for each evaluation.

    Args:
        device: the device for a custom trainer's model; policies are evaluated on the CPU.
        endless_steps: see `Player`.
    Raises:
        SimulatorError: environment or trainer cannot be made.
    """
    if spec.trainer is not None:
        return TrainerEvaluator(spec, device)
    return Player(spec, episodes, endless_steps=endless_steps, opens_scene=True, context=context)


def make_standalone_evaluator(
    spec: RunSpec,
    episodes: int,
    *,
    device: torch.device | None = None,
    endless_steps: int | None = None,
    context: EvaluationContext = DEFAULT_CONTEXT,
) -> Evaluator:
    """Create an evaluator for a process that only evaluates, and configure torch for that.

    The arguments are those of `make_evaluator`. Without `device`, a custom trainer gets the first GPU, if any.
    For an environment, `device` becomes the current CUDA device, as it is in the learner.

    Raises:
        SimulatorError: environment or trainer cannot be made.
    """
    if spec.trainer is None:
        # A batch of ten observations gains nothing from more threads. On a busy machine they wait for each other at
        # every layer (measured: 40 ms instead of 1 ms).
        torch.set_num_threads(1)
    # Policies are evaluated on the CPU. Using CUDA would cost GPU memory and make it unsafe to fork their simulators,
    # so it is left alone if the learner has GPU 0, which is the current device anyway.
    device = device or (CPU if spec.trainer is None else settle_device(choose_device(0, spec.worker.gpus)))
    if device.type == "cuda" and (spec.trainer is not None or device.index):
        configure_torch(device)
    torch.set_flush_denormal(False)  # only training gains from it
    return make_evaluator(spec, episodes, device=device, endless_steps=endless_steps, context=context)


def require_policy(plan: RunPlan, what: str) -> None:
    """Check that the run has a policy. `what` names the option or command that needs one.

    Raises:
        UsageError: the run has a custom trainer instead.
    """
    if plan.spec.trainer is not None:
        raise UsageError(
            f"{what}: {plan.run_name} has a custom trainer (spec.trainer) and no policy; its model is in "
            f"{names.FINAL_DIRECTORY}/{names.MODEL_FILE}"
        )
