"""Evaluators, which load a run's parameters into a model and score it.

`Player` evaluates a policy and `TrainerEvaluator` a custom trainer. `BackgroundEvaluator` and `finalize` run one in a
child process (`process`); `evaluate` and `export` create one in their own process.
"""

from __future__ import annotations

import contextlib
import math
import threading
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from types import TracebackType
from typing import ClassVar, Final, Self

import torch
from torch import Tensor

from gala import names
from gala.errors import CheckpointError, SimulatorError, UsageError
from gala.plan import RunPlan
from gala.spec import RunSpec
from gala_worker.environments import Episode, Simulators
from gala_worker.evaluation.checks.batch_dependence import BatchCheck
from gala_worker.evaluation.checks.blindness import BlindnessCheck
from gala_worker.evaluation.choice import Traits, choose_evaluation, takes_simulator_seed
from gala_worker.evaluation.episodes import (
    MAX_EPISODE_STEPS,
    EvaluationInterrupted,
    count_simulators,
    evaluate,
    make_evaluation_policy,
)
from gala_worker.evaluation.results.outcomes import (
    Attempt,
    EpisodeId,
    FailedEpisode,
    Outcome,
    PlayedEpisode,
    require_score,
    require_tasks,
)
from gala_worker.evaluation.results.progress import EvaluationProgress, ProgressCallback
from gala_worker.evaluation.results.result import EvaluationResult, Mode
from gala_worker.evaluation.scheduling.scheduler import Context, Job, Scheduler
from gala_worker.evaluation.scheduling.slots import LocalSlot, Slot, derive_seed, is_batched, make_remote_slots
from gala_worker.model.flat import FlatState, Schema
from gala_worker.system.hardware.device import choose_device, configure_torch
from gala_worker.trainer import FIELD, Task, iter_floats, make_trainer

CPU: Final = torch.device("cpu")
DEFAULT_CONTEXT: Final = Context()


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


class _Endless(EvaluationInterrupted):
    """The first episode has confirmed that episodes never end."""


class Player(Evaluator):
    """Evaluates a policy on complete episodes, on the CPU, in the way that `choose_evaluation` decides."""

    def __init__(
        self,
        spec: RunSpec,
        episodes: int,
        *,
        endless_steps: int | None = None,
        opens_scene: bool = False,
        context: Context = DEFAULT_CONTEXT,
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
        traits = Traits.inspect(spec)._replace(is_periodic=context.is_periodic)
        traits = traits._replace(may_fork=traits.may_fork and opens_scene and endless_steps is None)
        choice = choose_evaluation(spec, episodes, traits)
        self._could_be_parallel = choice.could_be_parallel
        environment = spec.evaluation_environment
        self._recreates = environment.controller is not None and takes_simulator_seed(environment)
        """Whether each episode needs a new simulator to have its own seed."""
        self._local = LocalSlot(spec, context.creation_seed)
        self._remote = make_remote_slots(spec, choice.processes, context.creation_seed)
        self._local.begin(played := _list_played_tasks(context.earlier, choice.tasks))
        for slot in self._remote if played else ():
            slot.skip_seeds(len(context.earlier))
        self._scheduler = Scheduler(spec, self._remote or [self._local], context)
        open_local = self._local.open_scene if traits.is_batched and opens_scene else self._local.open
        open_task = self._remote[0].open if self._remote else partial(open_local, num=choice.vector_size)
        try:
            simulators = self._scheduler.open_any(choice.tasks or [None], open_task)
            self._is_scene = is_batched(simulators)
            self._tasks = choose_evaluation(spec, episodes, traits._replace(is_batched=self._is_scene)).tasks
            self._width = self._local.scene_size if self._is_scene else 1 if self._tasks else choice.vector_size
            """The simulators that step together."""
            self._has_batches = self._width > 1 or getattr(simulators, "num_agents", 1) > 1
            if spec.supervision and spec.environment.num_processes and not self._has_batches:
                self._scheduler.penalty = spec.supervision.failure_penalty
            self.policy = make_evaluation_policy(spec, simulators)
            self._batch_check = BatchCheck(self.policy) if ":" in spec.policy.network else None
            self._blindness = BlindnessCheck(self.policy)
            super().__init__(FlatState(self.policy, self.policy.gossiped_buffers()))
        except BaseException:
            self.close()
            raise

    @property
    def simulators(self) -> Simulators:
        """One simulator for each episode, up to `MAX_PARALLEL_EPISODES`, for the caller to step. Made on first use."""
        return self._local.open(None, count_simulators(self._episodes))

    def evaluate(
        self,
        *,
        mode: Mode,
        seed: int,
        stop: threading.Event | None = None,
        on_progress: ProgressCallback | None = None,
        earlier: Sequence[Outcome] = (),
        on_outcome: Callable[[Outcome | Attempt], None] = lambda outcome: None,
        on_episode: Callable[[PlayedEpisode], None] = lambda episode: None,
    ) -> EvaluationResult:
        """Score the loaded parameters. After a failed episode, a new simulator continues with another seed.

        Args:
            earlier: the episodes of this evaluation that another process has played.
            on_outcome: called with every attempt and failure, and with each episode of a single simulator.
            on_episode: called with every episode when it ends. One that is played again has the same `id`.
        Raises:
            EvaluationFailed: no episode has succeeded, or a task lacks some.
            EvaluationInterrupted: `stop` was set.
        """
        play = partial(self._play, mode, seed, stop, on_progress, on_episode)
        if (check := self._batch_check) is None:
            return replace(play(earlier, on_outcome), blindness=self._blindness.run())
        result, acted_singly = play(earlier, on_outcome), check.acts_singly
        check.run()
        if check.acts_singly and not acted_singly and self._has_batches:
            result = play((), lambda outcome: None)
        return replace(result, batch_problem=check.problem)

    def _play(
        self,
        mode: Mode,
        seed: int,
        stop: threading.Event | None,
        on_progress: ProgressCallback | None,
        on_episode: Callable[[PlayedEpisode], None],
        earlier: Sequence[Outcome],
        on_outcome: Callable[[Outcome | Attempt], None],
    ) -> EvaluationResult:
        environment_id, jobs, began = self._spec.environment.id, self._list_jobs(seed), time.monotonic()
        for outcome in earlier:
            jobs[outcome.job].outcomes.append(outcome)
        self._local.begin(_list_played_tasks(earlier, self._tasks))
        progress = EvaluationProgress(0, sum(job.episodes for job in jobs))

        def play(slot: Slot, job: Job, seed: int) -> None:
            # A vector of simulators plays all jobs at once. If that fails, one simulator plays them one by one.
            is_vector = not self._is_scene and self._width > 1 and not jobs[0].outcomes
            is_single, batch = not (is_vector or self._is_scene), list[PlayedEpisode]()
            episodes = self._episodes if is_vector else job.missing
            if self._is_scene or self._spec.environment.controller is None:
                play_from(slot, job, seed, episodes, None if is_single else batch, is_own_seed=seed == job.seed)
            else:
                # A penalised episode has taken its place, so the next one keeps its seed.
                is_retry = any(isinstance(each, FailedEpisode) and not each.is_scored for each in job.outcomes[-1:])
                width = self._width if is_vector else 1
                for turn, played in enumerate(range(0, episodes, width), job.episodes - job.missing):
                    own = derive_seed(jobs[0].seed, turn) + job.index if turn else job.seed
                    num, into = min(width, episodes - played), None if is_single else batch
                    play_from(slot, job, seed if is_retry else own, num, into, is_own_seed=not is_retry)
                    is_retry = False
            for episode in sorted(batch, key=lambda each: each.job):
                (jobs[episode.job] if is_vector else job).outcomes.append(episode)

        def play_from(
            slot: Slot, job: Job, seed: int, episodes: int, batch: list[PlayedEpisode] | None, *, is_own_seed: bool
        ) -> None:
            """Play episodes after one seeded reset: with all simulators into `batch`, or else with a single one."""
            last, ended = EvaluationProgress(0), Counter[int]()
            place = job.index if is_own_seed and not self._tasks else 0

            def report(update: EvaluationProgress) -> None:
                nonlocal progress, last
                self._scheduler.check_stop()
                if batch is None:
                    job.unfinished = _continue_episode(job.unfinished, last, update)
                job.is_in_scene = self._is_scene
                job.has_reset, progress, last = True, progress.advance(last, update), update
                if on_progress is not None:
                    on_progress(progress)

            def add(episode: PlayedEpisode) -> None:
                episode = episode._replace(id=EpisodeId(job.task, seed + episode.job, ended[episode.job]))
                ended[episode.job] += 1
                on_episode(episode)
                if batch is not None:
                    batch.append(episode)
                    return
                is_endless = (
                    self._endless_steps and episode.is_cut and all(each.missing == each.episodes for each in jobs)
                )
                job.outcomes.append(episode._replace(job=job.index))
                job.last_id = EpisodeId(job.task, seed, ended[0])
                self._local.count_episode(job.task)
                on_outcome(job.outcomes[-1])
                if is_endless:
                    raise _Endless

            job.last_id = EpisodeId(job.task, seed)
            on_outcome(Attempt(seed, job.index, job.task))
            if batch is None:
                simulators: Simulators = slot.open(job.task, simulator_seed=seed if self._recreates else None)
            else:
                simulators = self._local.open(job.task, self._width)
            evaluate(
                self.policy,
                simulators,
                environment_id=environment_id,
                episodes=episodes,
                mode=mode,
                seed=seed - place,
                stop=stop,
                on_progress=report,
                max_episode_steps=self._endless_steps or MAX_EPISODE_STEPS,
                on_episode=add,
                position=(place, count_simulators(self._episodes)) if batch is None else None,
                with_info=True,
                as_scene=self._is_scene,
                batch_check=self._batch_check,
                observe=self._blindness.observe,
            )

        def on_failure(outcome: Outcome) -> None:
            for task in _list_played_tasks([outcome], self._tasks):
                self._local.count_episode(task)
            if isinstance(outcome, PlayedEpisode):
                on_episode(outcome)
            on_outcome(outcome)

        left_out: dict[int, str] = {}
        with contextlib.suppress(_Endless):
            self._scheduler.run(jobs, play, stop, on_failure)
            left_out = {job.task: job.error for job in jobs if job.task is not None and job.missing}
        outcomes = [outcome for job in jobs for outcome in job.outcomes]
        require_score(outcomes or [FailedEpisode(job.seed, job.error, False) for job in jobs])
        require_tasks(left_out)
        result = EvaluationResult.from_outcomes(environment_id, mode, outcomes)
        seconds = time.monotonic() - began if self._could_be_parallel and not result.failures else 0.0
        return replace(result, scene_problem=self._local.scene_problem, seconds_in_turn=seconds)

    def _list_jobs(self, seed: int) -> list[Job]:
        episodes, tasks = self._episodes, self._tasks
        if self._is_scene:
            quota = episodes + -episodes % self._width
            return [Job(i, tasks[i] if tasks else None, seed, quota) for i in range(len(tasks) or 1)]
        if tasks:
            return [Job(i, task, seed + i, math.ceil(episodes / len(tasks))) for i, task in enumerate(tasks)]
        num = count_simulators(episodes)
        return [Job(i, None, seed + i, episodes // num + (i < episodes % num)) for i in range(num)]

    def close(self) -> None:
        """Close the simulators. The policy stays usable."""
        for slot in self._remote:
            slot.supervisor.begin_close()
        for slot in self._remote:
            slot.close()
        self._local.stop()


def _list_played_tasks(outcomes: Sequence[Outcome], tasks: range) -> list[int | None]:
    """Return the task of each episode that has ended or failed; None in an evaluation without tasks."""
    return [tasks[each.job] if tasks else None for each in outcomes]


def _continue_episode(episode: Episode | None, before: EvaluationProgress, after: EvaluationProgress) -> Episode | None:
    """Return a single simulator's episode after a step or a reset; None if it has ended, so that a reset follows."""
    earned, steps = (episode.return_, episode.steps) if episode else (0.0, 0)
    is_over = after.ended > before.ended
    return None if is_over else Episode(earned + after.score - before.score, steps + after.steps - before.steps)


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
    context: Context = DEFAULT_CONTEXT,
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
    context: Context = DEFAULT_CONTEXT,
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
