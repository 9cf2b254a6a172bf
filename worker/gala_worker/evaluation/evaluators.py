"""Evaluators, which load a run's parameters into a model and score it.

`Player` evaluates a policy and `TrainerEvaluator` a custom trainer. `BackgroundEvaluator` and `finalize` run one in a
child process (`process`); `evaluate` and `export` create one in their own process.
"""

from __future__ import annotations

import contextlib
import logging
import sys
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from types import TracebackType
from typing import Any, ClassVar, Final, NamedTuple, Self

import torch
from torch import Tensor

from gala import names
from gala.algorithms import ALGORITHMS
from gala.errors import CheckpointError, SimulatorError, UsageError
from gala.plan import RunPlan
from gala.spec import RunSpec
from gala_worker.environments import Simulators
from gala_worker.environments.creation.readiness import OnWait
from gala_worker.environments.creation.registry import DENSE_INDEX, has_vector_entry, takes_dense_index
from gala_worker.environments.factory import is_native_atari
from gala_worker.environments.vector import VectorSimulators
from gala_worker.evaluation.batch_dependence import BatchCheck
from gala_worker.evaluation.episodes import (
    MAX_EPISODE_STEPS,
    EvaluationInterrupted,
    EvaluationResult,
    Mode,
    count_rows,
    evaluate,
    make_evaluation_policy,
    make_evaluation_simulators,
)
from gala_worker.evaluation.isolation import has_independent_instances
from gala_worker.evaluation.outcomes import FailedEpisode, Outcome, PlayedEpisode, describe_error, require_score
from gala_worker.evaluation.progress import EvaluationProgress, ProgressCallback
from gala_worker.evaluation.sequence import EpisodeBatch, next_batch
from gala_worker.evaluation.side_by_side import SideBySide
from gala_worker.flat import FlatState, Schema
from gala_worker.system.device import choose_device, configure_torch
from gala_worker.trainer import FIELD, Task, iter_floats, make_trainer

log = logging.getLogger(__name__)

CPU: Final = torch.device("cpu")


class Occasion(NamedTuple):
    """The circumstances of an evaluation."""

    is_beside_training: bool = False
    """Whether it must keep to `spec.evaluation.servers`."""
    on_wait: OnWait = lambda awaited: None
    waits: bool = False
    """Whether a server that is not ready at the start is waited for."""


ON_REQUEST: Final = Occasion()


class Evaluator(ABC):
    """A run's model and the means to score it. It has the seeded parameters until `load`. Close it after use."""

    modes: ClassVar[tuple[Mode, ...]] = ("greedy", "sampled")
    """The evaluation modes that it supports."""

    def __init__(self, flat: FlatState) -> None:
        self._flat = flat

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    @property
    def schema(self) -> Schema:
        """The model's schema, for validating model files and checkpoints."""
        return self._flat.schema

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

    @abstractmethod
    def evaluate(
        self, *, mode: Mode, seed: int, stop: threading.Event | None = None, on_progress: ProgressCallback | None = None
    ) -> EvaluationResult:
        """Score the loaded parameters. See `episodes.evaluate` for the arguments.

        Raises:
            Interrupted: `stop` was set.
        """

    @abstractmethod
    def close(self) -> None:
        """Release the evaluator's resources."""


class _Endless(Exception):
    """The first episode has confirmed that episodes never end."""


class Player(Evaluator):
    """Evaluates a policy on complete episodes, on the CPU.

    Instances of an environment may share process-wide state, so one simulator plays the episodes in turn (`sequence`).
    They are played side by side only if they are known not to (`isolation`), or come from a vector entry point
    that training uses for at least as many. A batched environment is played as a whole scene, of the size that it has
    in training, because it may assign terrain and objects by index. For the same reason, an environment that takes
    `dense_simulator_index` is created with each index of the training in turn, and all play equally often.
    An environment that trains in worker processes plays the same episodes in such processes (`side_by_side`).
    """

    def __init__(
        self,
        spec: RunSpec,
        episodes: int,
        *,
        endless_steps: int | None = None,
        opens_scene: bool = False,
        occasion: Occasion = ON_REQUEST,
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
        self._spec, self._episodes, self._endless_steps = spec, episodes, endless_steps
        self._rows = count_rows(episodes)
        environment = spec.evaluation_environment
        is_independent = has_independent_instances(environment)
        may_be_batched = not is_independent and has_vector_entry(environment, spec.seed)
        self._is_parallel = is_independent or (may_be_batched and environment.simulators >= self._rows)
        self._scene_size, self._scene_problem = environment.simulators, ""
        self._tasks = range(0)
        """The values of `dense_simulator_index` to play, one for each instance; empty if it is not taken."""
        self._num_opened = 0
        self._opened_task: int | None = None
        self._simulators: Simulators | None = None
        self._pool: SideBySide | None = None
        has_tasks = not is_native_atari(environment) and takes_dense_index(environment)
        servers = spec.evaluation.servers if occasion.is_beside_training else None
        first_task = spec.learners * spec.environment.simulators if has_tasks and servers else 0
        self._opened_task = first_task if has_tasks else None
        has_processes = opens_scene and spec.environment.num_processes > 0 and endless_steps is None
        has_processes &= sys.platform != "win32"  # it cannot fork
        try:
            simulators: Simulators
            if has_processes and not (is_independent or may_be_batched):
                self._is_scene = False
                self._plan_tasks(has_tasks, first_task, servers)
                self._pool = SideBySide(spec, self._episodes, self._tasks, servers=servers, waits=occasion.waits)
                simulators = self._pool.open_first(occasion.on_wait)
            else:
                num = self._rows if self._is_parallel else 1
                is_whole = may_be_batched and opens_scene
                simulators = self._open_first_scene(num) if is_whole else self._open(num, self._opened_task)
                self._is_scene = _is_batched(simulators)
                self._plan_tasks(has_tasks, first_task, servers)
            self.policy = make_evaluation_policy(spec, simulators)
            self._batch_check = BatchCheck(self.policy) if ":" in spec.policy.network else None
            super().__init__(FlatState(self.policy, self.policy.gossiped_buffers()))
        except BaseException:
            self.close()
            raise

    def _plan_tasks(self, has_tasks: bool, first_task: int, servers: int | None) -> None:
        if not has_tasks:
            return
        spec, size = self._spec, self._spec.environment.simulators
        idle = spec.learners - ALGORITHMS[spec.algorithm].count_acting_ranks(spec.learners)
        bounds = (first_task, first_task + servers) if servers else (idle * size, spec.learners * size)
        self._tasks, self._is_parallel = range(*bounds, size if self._is_scene else 1), False
        if not self._is_scene:
            self._episodes += -self._episodes % len(self._tasks)

    @property
    def simulators(self) -> Simulators:
        """One simulator for each episode, up to `MAX_PARALLEL_EPISODES`, for the caller to step. Made on first use."""
        return self._open(self._rows)

    def evaluate(
        self,
        *,
        mode: Mode,
        seed: int,
        stop: threading.Event | None = None,
        on_progress: ProgressCallback | None = None,
        earlier: Sequence[Outcome] = (),
        on_outcome: Callable[[Outcome], None] = lambda outcome: None,
    ) -> EvaluationResult:
        """Score the loaded parameters. After a failed episode, a new simulator continues with another seed.

        Args:
            earlier: the episodes of this evaluation that another process has played.
            on_outcome: called with every further episode, unless they are played side by side.
        Raises:
            EvaluationFailed: no episode has succeeded.
            EvaluationInterrupted: `stop` was set.
        """
        play = partial(self._play, mode, seed, stop, on_progress)
        if (check := self._batch_check) is None:
            return play(earlier, on_outcome)
        result, acted_singly = play(earlier, on_outcome), check.acts_singly
        has_batches = self._pool is None and (self._simulators is None or self._simulators.num_simulators > 1)
        check.run()
        if check.acts_singly and not acted_singly and has_batches:
            result = play((), lambda outcome: None)
        return replace(result, batch_problem=check.problem)

    def _play(
        self,
        mode: Mode,
        seed: int,
        stop: threading.Event | None,
        on_progress: ProgressCallback | None,
        earlier: Sequence[Outcome],
        on_outcome: Callable[[Outcome], None],
    ) -> EvaluationResult:
        environment_id = self._spec.environment.id
        outcomes = list(earlier)
        options: dict[str, Any] = {"environment_id": environment_id, "mode": mode, "stop": stop, "with_info": True}
        play_episodes: Callable[..., EvaluationResult] = partial(
            evaluate, self.policy, batch_check=self._batch_check, **options
        )
        if self._pool is not None:

            def play_row(simulator: Simulators, batch: EpisodeBatch, add: Any, report: ProgressCallback) -> None:
                options = {"episodes": batch.episodes, "seed": batch.seed - batch.row, "row": (batch.row, self._rows)}
                play_episodes(simulator, on_episode=add, on_progress=report, **options)

            outcomes += self._pool.play(play_row, seed, stop, on_progress)
            require_score(outcomes)
            return EvaluationResult.from_outcomes(environment_id, mode, outcomes)
        of_scene: list[Outcome] = []
        progress = EvaluationProgress(0, self._episodes)

        def add(outcome: Outcome) -> None:
            outcomes.append(outcome)
            on_outcome(outcome)
            is_cut = [each.is_cut for each in outcomes if isinstance(each, PlayedEpisode)]
            if self._endless_steps is not None and is_cut == [True]:
                raise _Endless

        def play(batch: EpisodeBatch, num: int) -> EvaluationResult | None:
            before, has_stepped, is_in_turn = progress, False, num == 1 and not self._is_scene

            def report(update: EvaluationProgress) -> None:
                nonlocal progress, has_stepped
                has_stepped = True
                progress = EvaluationProgress(
                    update.ended if self._is_scene else before.ended + update.ended,
                    update.episodes if self._is_scene else self._episodes,
                    before.steps + update.steps,
                    before.score + update.score,
                )
                if on_progress is not None:
                    on_progress(progress)

            try:
                return play_episodes(
                    self._open(num, self._tasks[batch.task] if self._tasks else None),
                    episodes=batch.episodes,
                    seed=batch.seed - batch.row,
                    on_progress=report,
                    max_episode_steps=self._endless_steps or MAX_EPISODE_STEPS,
                    on_episode=add if is_in_turn else of_scene.append,
                    row=(batch.row, self._rows) if is_in_turn else None,
                    as_scene=self._is_scene,
                )
            except (EvaluationInterrupted, _Endless):
                raise
            except (Exception, SystemExit) as error:  # a custom environment can raise anything
                reason = describe_error(error)
                log.info("the evaluation episode with seed %d failed", batch.seed, exc_info=True)
                self._close_own()  # the simulator may be broken
                add(FailedEpisode(batch.seed, reason, has_stepped))
                return None

        of_scenes: list[Outcome] = []
        task = 0
        while self._is_scene and (batch := next_batch(outcomes, self._episodes, seed)) is not None:
            of_scene.clear()
            if (result := play(batch._replace(episodes=self._episodes, task=task), self._scene_size)) is None:
                continue
            of_scenes, task = of_scenes + of_scene, task + 1
            if task >= len(self._tasks):
                result = result if task == 1 else EvaluationResult.from_outcomes(environment_id, mode, of_scenes)
                failures = tuple(each for each in outcomes if isinstance(each, FailedEpisode))
                return replace(result, failures=failures, scene_problem=self._scene_problem)
        if self._is_parallel and self._rows > 1 and not outcomes:
            result = play(EpisodeBatch(seed, 0, self._episodes), self._rows)
            if result is not None:
                return result
        with contextlib.suppress(_Endless):
            while (batch := next_batch(outcomes, self._episodes, seed, len(self._tasks))) is not None:
                play(batch, 1)
        outcomes += of_scenes  # if a later scene has failed
        require_score(outcomes)
        return EvaluationResult.from_outcomes(environment_id, mode, outcomes)

    def close(self) -> None:
        """Close the simulators. The policy stays usable."""
        if self._pool is not None:
            self._pool.close()
        self._close_own()

    def _close_own(self) -> None:
        simulators, self._simulators = self._simulators, None
        if simulators is not None:
            simulators.close()

    def _open(self, num: int, task: int | None = None) -> Simulators:
        """Return `num` simulators, with `task` as their dense index if it is given. Others are closed first."""
        if self._simulators is None or (self._num_opened, self._opened_task) != (num, task):
            self._close_own()
            spec, self._opened_task = self._choose_task(task), task
            options = {"batch_size": num} if num > self._rows else {}  # only a scene has more
            self._simulators, self._num_opened = make_evaluation_simulators(spec, num, **options), num
        return self._simulators

    def _choose_task(self, task: int | None) -> RunSpec:
        if task is None:
            return self._spec
        evaluation = self._spec.evaluation
        kwargs = {**(evaluation.kwargs or {}), DENSE_INDEX: task}
        return self._spec.model_copy(update={"evaluation": evaluation.model_copy(update={"kwargs": kwargs})})

    def _open_first_scene(self, num: int) -> Simulators:
        """Return the whole scene; or `num` simulators if the environment is not batched, or that is too large."""
        try:
            self._simulators = make_evaluation_simulators(
                self._choose_task(self._opened_task), num, batch_size=self._scene_size
            )
        except SimulatorError as error:
            if self._scene_size <= num:
                raise
            self._scene_problem = (
                f"the score covers only {num} of the scene's {self._scene_size:,} simulators, and so perhaps only some "
                f"of its tasks, because the whole scene could not be created: {describe_error(error)}"
            )
            self._scene_size = num
            return self._open(num, self._opened_task)
        self._num_opened = self._scene_size if _is_batched(self._simulators) else num
        return self._simulators


def _is_batched(simulators: Simulators) -> bool:
    return isinstance(simulators, VectorSimulators) and simulators.is_batched


class TrainerEvaluator(Evaluator):
    """Scores a model by calling a custom trainer's `evaluate`."""

    modes = ("greedy",)

    def __init__(self, spec: RunSpec, device: torch.device) -> None:
        """Construct the trainer. Raises `SimulatorError` if that fails."""
        self._name = spec.environment.id
        self._trainer, flat = make_trainer(spec, Task(rank=0, device=device, environment=spec.evaluation_environment))
        self._trainer.model.eval()
        super().__init__(flat)

    def evaluate(
        self, *, mode: Mode, seed: int, stop: threading.Event | None = None, on_progress: ProgressCallback | None = None
    ) -> EvaluationResult:
        returns: list[float] = []
        with torch.no_grad():
            for score in iter_floats("a score of evaluate()", self._trainer.evaluate()):
                if stop is not None and stop.is_set():
                    raise EvaluationInterrupted
                returns.append(score)
                if on_progress is not None:
                    on_progress(EvaluationProgress(len(returns)))
        if not returns:
            raise SimulatorError(f"{FIELD}: evaluate() gave no score; return a number, or several")
        return EvaluationResult(environment_id=self._name, mode=mode, returns=tuple(returns), episode_steps=())

    def close(self) -> None:
        pass


def evaluation_modes(spec: RunSpec) -> tuple[Mode, ...]:
    """Return the modes of the run's evaluator."""
    return (Player if spec.trainer is None else TrainerEvaluator).modes


def make_evaluator(
    spec: RunSpec,
    episodes: int,
    *,
    device: torch.device = CPU,
    endless_steps: int | None = None,
    occasion: Occasion = ON_REQUEST,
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
    return Player(spec, episodes, endless_steps=endless_steps, opens_scene=True, occasion=occasion)


def make_standalone_evaluator(
    spec: RunSpec,
    episodes: int,
    *,
    device: torch.device | None = None,
    endless_steps: int | None = None,
    occasion: Occasion = ON_REQUEST,
) -> Evaluator:
    """Create an evaluator for a process that only evaluates, and configure torch for that.

    The arguments are those of `make_evaluator`. Without `device`, a custom trainer gets the first GPU, if any.
    For an environment, `device` becomes the current CUDA device, as it is in the learner.

    Raises:
        SimulatorError: environment or trainer cannot be made.
    """
    torch.set_flush_denormal(True)
    if spec.trainer is None:
        # A batch of ten observations gains nothing from more threads. On a busy machine they wait for each other at
        # every layer (measured: 40 ms instead of 1 ms).
        torch.set_num_threads(1)
    # Policies are evaluated on the CPU. Using CUDA would cost GPU memory and make it unsafe to fork their simulators,
    # so it is left alone if the learner has GPU 0, which is the current device anyway.
    device = device or (CPU if spec.trainer is None else choose_device(0, spec.worker.gpus))
    if device.type == "cuda" and (spec.trainer is not None or device.index):
        configure_torch(device)
    return make_evaluator(spec, episodes, device=device, endless_steps=endless_steps, occasion=occasion)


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
