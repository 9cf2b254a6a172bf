"""Simulators in worker processes, which step together or each as soon as it has its actions.

A process that fails is restarted while the others step. The steps that it had finished come from its `journal`.
Its other rows are `lost`, and in lockstep all are in every further step until it is back.

Gymnasium's AsyncVectorEnv has one environment in each process, can only wait for all of them, and ends with any.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from multiprocessing import heap
from typing import Any, Final, NamedTuple

import gymnasium
import numpy as np
import numpy.typing as npt

from gala.errors import SimulatorError
from gala.spec import Environment
from gala_worker.environments.base import Episode, FinishedStep, Flags, Observations, Transition
from gala_worker.environments.creation.lookup import find_spec
from gala_worker.environments.creation.native import stack_rows
from gala_worker.environments.creation.readiness import OnWait
from gala_worker.environments.creation.registry import CLOSE_SECONDS, has_vector_entry, prepare_start_method
from gala_worker.environments.pool.calls import DECLARATION, CallHistory, describe_call
from gala_worker.environments.pool.failures import ProcessFailure
from gala_worker.environments.pool.journal import Journal
from gala_worker.environments.pool.process import EncodedRequest, Limits, SimulatorProcess
from gala_worker.environments.pool.supervisor import CHECK_SECONDS, PoolSupervisor
from gala_worker.environments.pool.worker import StepDetails, StepLayout, create, encode

MAX_SUSPECTS: Final = 16
"""In a larger batch, a failure says too little about any one row."""
Rows = slice | npt.NDArray[np.intp]
"""Some of the B rows, in ascending order."""
_LOST: Final = [[True], [False], [False], [True]]
"""The flags of a row that has made no step and begins an episode; see `StepLayout.view`."""


class Restart(NamedTuple):
    """A failure after which a process is started again."""

    name: str
    simulators: range
    failure: ProcessFailure
    cut_episodes: int
    """The episodes that it has cut off. One that ends with the penalty is not among them."""
    repeated: list[str]
    omitted: list[str]
    """The callbacks' calls that the new process gets, and those that it does not."""
    has_undeclared_calls: bool


@dataclass(eq=False, slots=True)
class _Member:
    """A process, and the state of its step."""

    process: SimulatorProcess
    rows: slice
    """Those of its simulators. A game has one for each agent."""
    is_stepping: bool = False
    """Whether the result of a step is outstanding."""
    is_lost: bool = False
    """Whether its result is that of a failure."""
    details: StepDetails | None = None
    journal: Journal = field(default_factory=Journal)
    requests: int = 0
    """The number of steps that it has been asked for."""
    saved: dict[int, FinishedStep] = field(default_factory=dict)
    """By row, the steps that it had finished at its failure."""
    cut_episodes: int = 0


class PooledSimulators:
    """B simulators in worker processes. Implements `Simulators`, whose `step` is `send` and then `receive` of all.

    Every method raises the error for which a `SimulatorProcess` is given up, and whatever `on_wait` raises.
    """

    def __init__(
        self,
        environment: Environment,
        limits: Limits,
        *,
        seed: int,
        first_index: int,
        num: int | None = None,
        import_seed: int | None = None,
        raw: bool = False,
        resets_at_once: bool = False,
        keeps_last: bool = False,
        on_wait: OnWait = lambda awaited: None,
        on_restart: Callable[[Restart], None] = lambda restart: None,
    ) -> None:
        """Start the environment's `num_processes`, and spread its `simulators` evenly over them.

        Args:
            seed, first_index, raw, resets_at_once, keeps_last: see `factory.make_simulators`.
            num: replaces both numbers.
            import_seed: replaces `seed` while the user's module is imported.
        """
        import_seed = seed if import_seed is None else import_seed
        self._id, num, count = environment.id, num or environment.simulators, num or environment.num_processes
        # This also imports the user's module, whose memory the forks then share.
        if has_vector_entry(environment, import_seed) and environment.processes is None:
            count = 1
        threads = environment.threads_per_process
        self._supervisor = PoolSupervisor(limits, threads=threads, on_wait=on_wait, on_restart=self._report_restart)
        self._on_restart, self._penalty, self._resets_at_once, self._keeps_last = (
            on_restart,
            limits.penalty,
            resets_at_once,
            keeps_last,
        )
        self._calls = CallHistory(warns=limits.max_restarts > 0)
        self._settable: set[str] = set()
        self._episodes: list[Episode] = []
        self._memory: heap.Arena | None = None
        self._members: list[_Member] = []
        self.rollout_length = 0
        """If it is set, and episodes of one length fill it, a restarted process waits to be in phase with them again.
        The end of every rollout would otherwise part an episode from its late rewards."""
        self._steps, self._lengths = 0, set[int]()
        """The steps in lockstep since the reset, and the episodes' lengths, of which two are enough."""
        try:
            entry = None if ":" in environment.id or prepare_start_method() == "fork" else find_spec(environment.id)
            make = partial(
                create, environment, entry=entry, raw=raw, resets_at_once=resets_at_once, keeps_last=keeps_last
            )
            for first, end in itertools.pairwise(num * index // count for index in range(count + 1)):
                own = partial(make, import_seed + first, num=end - first, first_index=first_index + first)
                self._supervisor.add(range(first, end), own, seed + first).start()
            self._supervisor.wait_until_idle()
            self._describe(environment, raw)
        except BaseException:
            self.close()
            raise
        self._finished: list[_Member] = []
        """The members whose step has ended and has not been received."""
        self._idle = self._members
        """The members that the next `send` steps."""

    def _describe(self, environment: Environment, raw: bool) -> None:
        first, num = self._supervisor.processes[0].description, 0
        for process in self._supervisor.processes:
            if process.description[-3:] != first[-3:]:
                raise SimulatorError(
                    f"spec.environment: in {self._id}, the spaces or action masks of {process.name} differ from those "
                    "of simulator 0; give all simulators the same"
                )
            self._members.append(_Member(process, slice(num, num := num + process.description.num_simulators)))
            process.on_step = partial(self._end_step, self._members[-1])
            process.on_loss = partial(self._assess_loss, self._members[-1])
        self.num_simulators, self.is_batched, self._num_agents = num, first.is_batched, first.num_agents
        if self._penalty is not None and (first.is_batched or first.num_agents > 1):
            raise SimulatorError(
                f"spec.supervision.failurePenalty: cannot apply, because the simulators or agents of {self._id} fail "
                "together, and none is known to be at fault; remove it, catch the failure in step(), and end the "
                "episode there"
            )
        self.max_episode_steps, self.normalisers = first.max_episode_steps, first.normalisers
        self.environment_action_space = first.environment_action_space
        self.adapter = first.make_adapter(environment, raw=raw)
        self.observation_space: gymnasium.Space[Any] = self.adapter.observation_space
        self.action_space = self.adapter.action_space

    @property
    def uses_gpu(self) -> bool:
        """Whether a process was computing on a GPU at its last reset."""
        return any(process.first is not None and process.first.uses_gpu for process in self._supervisor.processes)

    def reset(self, seed: int) -> Observations:
        """Start B new episodes and return their observations `[B, ...]`. Simulator i gets `seed + i`."""
        for member in self._members:
            member.process.reset(seed + member.process.simulators[0])
        self._supervisor.wait_until_idle()
        if self._memory is None:
            self._share_memory(np.concatenate([_get_first_rows(member) for member in self._members]))
        for member in self._members:
            member.is_stepping = member.process.is_lost = False
            member.saved = {}
        self._flags[:], self._totals = _LOST, np.zeros((2, self.num_simulators))
        """With a penalty, the returns and the steps [2, B] of the episodes in progress."""
        self._cut, self._suspects = np.zeros((2, self.num_simulators), np.bool_)
        """Those of the next `Transition`."""
        self._finished, self._idle, self._steps = [], self._members, 0
        return np.concatenate([_get_first_rows(member) for member in self._members])

    def _share_memory(self, rows: Observations) -> None:
        layout = StepLayout(rows.shape, rows.dtype)
        self._memory = heap.Arena(layout.num_bytes)  # in /dev/shm if that has room, and in no process's name
        self._rewards, self._flags, self._observations = layout.view(self._memory.buffer)
        for member in self._members:
            for request in (
                EncodedRequest("share", encode("share", layout, member.rows), descriptor=self._memory.fd),
                EncodedRequest("journal", encode("journal"), descriptor=member.journal.file.fileno()),
            ):
                member.process.remember(request, request.command, after_reset=False)
                member.process.submit(request)
        self._supervisor.wait_until_idle()

    def step(self, actions: npt.NDArray[Any]) -> Transition:
        """Step all simulators, none of which may be stepping. See `Simulators.step`."""
        self._steps += 1
        self.send(actions)
        return self.receive_all()

    def send(self, actions: npt.NDArray[Any]) -> None:
        """Start a step of the rows that were last received or reset, with one action for each."""
        first = 0
        for member in self._idle:
            own, process = actions[first : (first := first + member.rows.stop - member.rows.start)], member.process
            member.is_stepping = True
            if not process.is_lost:  # as bytes, since pickling an array takes much longer
                member.requests += 1
                process.submit(
                    EncodedRequest("step", encode("step", member.requests, own.tobytes(), own.dtype.char, own.shape))
                )
            elif process.is_ready:  # the actions were chosen for episodes that no longer exist
                self._end_step(member)
        self._idle = []

    def receive(self, seconds: float) -> tuple[Rows, Transition] | None:
        """Return the rows that have ended their step, and its results. Wait up to `seconds` for one, or return None.

        The results may be overwritten after the next `send`, which must come before the next call.
        """
        deadline = time.monotonic() + seconds
        self._supervisor.poll(0.0 if self._finished else seconds)
        while not self._finished and (left := deadline - time.monotonic()) > 0:
            self._supervisor.poll(left)
        return self._take() if self._finished else None

    def receive_all(self) -> Transition:
        """Wait for the step of all simulators, and return its results. Restarts are awaited only if all restart."""
        members = self._members
        while not self._finished or any(each.is_stepping and not each.process.is_lost for each in members):
            self._supervisor.poll(CHECK_SECONDS)
        if len(self._finished) < len(members):
            if not self._supervisor.limits.max_restarts:  # this step raises the failure, and not a later one
                self._supervisor.wait_until_idle()
            for member in members:
                self._end_step(member)
        return self._take()[1]

    def _end_step(self, member: _Member) -> None:
        process = member.process
        if not member.is_stepping:
            return
        if (error := process.error) is not None:  # of a `set_attr` that was not waited for
            process.error = None
            raise error
        member.is_stepping, member.is_lost = False, process.is_lost
        member.details = None if process.is_lost else process.result
        process.is_lost = process.is_lost and not (process.is_ready and self._is_in_phase())
        self._finished.append(member)
        if member.is_lost:
            before = self._observations[member.rows].copy()
            self._rewards[member.rows], self._observations[member.rows] = 0.0, _get_first_rows(member)
            self._flags[:, member.rows] = _LOST
            member.details = self._write_saved(member, before) if member.saved else None
        if member.details is not None:
            first = process.simulators[0]
            self._episodes += (replace(each, simulator=first + (each.simulator or 0)) for each in member.details[0])
            if len(self._lengths) < 2:
                self._lengths |= {each.steps + (not self._resets_at_once) for each in member.details[0]}

    def _is_in_phase(self) -> bool:
        period = max(self._lengths) if len(self._lengths) == 1 else 1
        return not self.rollout_length or self.rollout_length % period != 0 or self._steps % period == 0

    def _assess_loss(self, member: _Member, is_in_step: bool) -> bool:
        """Keep the steps that a failed process has finished, and count the episodes that it cuts off.

        Returns: whether an episode ends with the penalty.
        """
        if self._memory is None:
            return False
        entries = member.journal.read(member.requests) if is_in_step else []
        saved = member.saved = {row: step for row, step in entries if step is not None}
        terminated, truncated, _, starts = self._flags[:, member.rows]
        is_cut, is_penalised = ~(terminated | truncated | starts), False
        for row, step in saved.items():
            is_cut[row] = not (step.terminated or step.truncated)
            member.process.budget.add_step(ends_episode=not is_cut[row])
        # The row after the last entry has failed, unless that entry's own reset has.
        row, last = (entries[-1][0] + 1, entries[-1][1]) if entries else (0, None)
        is_in_reset = self._resets_at_once and last is not None and (last.terminated or last.truncated)
        if is_in_step and not is_in_reset and row < len(starts) and (is_cut[row] or starts[row]):
            is_cut[row], num = self._penalty is None, len(starts) if self.is_batched else self._num_agents
            if self._penalty is None and num <= MAX_SUSPECTS:
                self._suspects[member.rows][row - row % num :][:num] = True
            if self._penalty is not None:
                earned, steps = self._totals[:, member.rows.start + row].tolist()
                episode = Episode(earned - self._penalty, int(steps) + 1, simulator=row, is_failed=True)
                saved[row], is_penalised = FinishedStep(-self._penalty, True, False, None, True, episode), True
        member.cut_episodes = int(is_cut.reshape(-1, self._num_agents).any(1).sum())
        self._cut[member.rows] = is_cut
        return is_penalised

    def _write_saved(self, member: _Member, before: Observations) -> StepDetails:
        """Put the `saved` steps into the shared memory. One within an episode ends it as a time limit would."""
        saved, member.saved = member.saved, {}
        last: dict[int, Observations] = {}
        adapter, rewards, flags = self.adapter.copy(), self._rewards[member.rows], self._flags[:, member.rows]
        for row, step in saved.items():
            rewards[row], flags[:, row] = step.reward, (step.terminated, not step.terminated, True, True)
            if not step.is_converted:
                batch = stack_rows(adapter.environment_observation_space, [step.observation])
                last |= adapter.convert_last(batch, np.array([row]))
            elif step.observation is not None:
                last[row] = step.observation
            before[row] = last.get(row, before[row])
        episodes = [step.episode for step in saved.values() if step.episode is not None]
        return StepDetails(episodes, True, before[flags[1]], last if self._keeps_last else None)

    def _report_restart(self, process: SimulatorProcess, failure: ProcessFailure) -> None:
        cut = 0
        for member in self._members:
            if member.process is process:
                cut, member.cut_episodes = member.cut_episodes, 0
        calls = *self._calls.describe(process.list_repeated()), self._calls.has_undeclared
        self._on_restart(Restart(process.name, process.simulators, failure, cut, *calls))

    def _take(self) -> tuple[Rows, Transition]:
        ready = self._idle = sorted(self._finished, key=lambda member: member.rows.start)
        self._finished = []
        is_all = len(ready) == len(self._members)
        rows = slice(None) if is_all else np.array([row for each in ready for row in _to_range(each.rows)])
        step = Transition(self._observations[rows], self._rewards[rows], *self._flags[:, rows])
        if any(each.is_lost for each in ready):
            step.lost = np.array([each.is_lost for each in ready for _ in _to_range(each.rows)]) & ~step.valid
            step.cut, step.suspects = self._cut[rows].copy(), step.lost & self._suspects[rows]
            self._cut[rows] = self._suspects[rows] = False
        if self._penalty is not None:
            self._totals[:, rows] = np.where(step.starts, 0.0, self._totals[:, rows] + [step.rewards, step.valid])
        if details := [each.details for each in ready if each.details is not None and each.details.resets_at_once]:
            step.resets_at_once = True
            if any(each.final_observations is not None for each in details):
                step.final_observations = np.concatenate([self._find_final_observations(each) for each in ready])
        answers = [(each, each.details) for each in ready if each.details is not None]
        if given := [(each, details.last_observations) for each, details in answers if details.last_observations]:
            order = np.arange(self.num_simulators)[rows]
            step.last_observations = {
                int(order.searchsorted(each.rows.start + row)): last for each, own in given for row, last in own.items()
            }
        if measured := [(each.rows, details.peaks) for each, details in answers if details.peaks is not None]:
            peaks = np.full((self.num_simulators, measured[0][1].shape[1]), np.nan, np.float32)
            for own, values in measured:
                peaks[own] = values
            step.peaks = peaks[rows]
        return rows, step

    def _find_final_observations(self, member: _Member) -> Observations:
        """Return the observations from which the rows that met a time limit and started anew are bootstrapped."""
        if member.details is not None and member.details.final_observations is not None:
            return member.details.final_observations
        rows = member.rows
        found: Observations = self._observations[rows][self._flags[1, rows] & self._flags[3, rows]]
        return found

    def dismiss(self, which: Flags) -> None:
        """Do nothing: only evaluations dismiss simulators."""

    def pop_episodes(self) -> list[Episode]:
        """Return the episodes that ended since the last call."""
        episodes, self._episodes = self._episodes, []
        return episodes

    def call(self, name: str, *args: Any, **kwargs: Any) -> tuple[Any, ...]:
        """See `Simulators.call`, and `calls` for the keyword `DECLARATION`. It waits for steps and restarts."""
        declared, after_reset = kwargs.pop(DECLARATION, None), self._memory is not None
        request = EncodedRequest(
            "call", encode("call", name, args, kwargs), name, text=describe_call(name, args, kwargs)
        )

        def on_result(process: SimulatorProcess, request: EncodedRequest, own: tuple[Any, ...]) -> None:
            if (key := self._calls.choose_key(name, bool(args or kwargs), declared, own)) is not None:
                process.remember(request, key, after_reset=after_reset)

        results = tuple(itertools.chain.from_iterable(self._ask([request] * len(self._members), on_result)))
        self._calls.add(name, request.text, declared)
        return results

    def get_attr(self, name: str) -> tuple[Any, ...]:
        """See `Simulators.get_attr`. It waits for the steps and restarts in progress."""
        requests = [EncodedRequest("call", encode("call", name, (), {}), name)] * len(self._members)
        return tuple(itertools.chain.from_iterable(self._ask(requests, lambda *result: None)))

    def set_attr(self, name: str, value: Any) -> None:
        """See `Simulators.set_attr`. It applies from each simulator's next step, and waits only for a new name."""
        processes = self._supervisor.processes
        num = processes[-1].simulators.stop
        if not isinstance(value, list | tuple) or self.is_batched:
            contents = [encode("set_attr", name, value)] * len(processes)
        elif len(value) == num:
            contents = [
                encode("set_attr", name, value[each.simulators.start : each.simulators.stop]) for each in processes
            ]
        else:
            raise SimulatorError(
                f"set_attr({name!r}): a list or tuple must hold one value for each of the {num} instances of "
                f"{self._id}, got {len(value)}; to give all the same list, pass [value] * {num}"
            )
        requests = [EncodedRequest("set_attr", content, name) for content in contents]

        def remember(process: SimulatorProcess, request: EncodedRequest, result: None = None) -> None:
            process.remember(request, ("attribute", name), after_reset=self._memory is not None)

        if name in self._settable:
            for process, request in zip(processes, requests, strict=True):
                remember(process, request)
                process.submit(request)
        else:
            self._ask(requests, remember)
            self._settable.add(name)

    def apply_to_one[Result](self, function: Callable[..., Result], *arguments: Any) -> Result:
        """Return `function(simulators, *arguments)` for the `VectorSimulators` of the first process that is free.

        It waits for no slow step while another process can answer. If that one fails, the next is asked too.
        """
        results: list[Result] = []
        request = EncodedRequest("apply", encode("apply", function, *arguments), on_result=results.append)
        asked: SimulatorProcess | None = None
        while not results:
            if asked is None or not asked.is_ready:
                asked = next((each for each in self._supervisor.processes if each.is_idle), None)
                if asked is not None:
                    asked.submit(request)
            self._supervisor.poll(CHECK_SECONDS)
        return results[0]

    def close(self) -> None:
        """Close the simulators, and kill the processes that do not answer in time. Idempotent."""
        self._supervisor.close()
        for member in self._members:
            member.journal.file.close()

    def _ask(
        self, requests: list[EncodedRequest], on_result: Callable[[SimulatorProcess, EncodedRequest, Any], None]
    ) -> list[Any]:
        """Send a request to each process, and return the results. A stop interrupts it only after a while."""
        processes = self._supervisor.processes
        results: list[Any] = [None] * len(requests)

        def take(index: int, result: Any) -> None:
            results[index] = result
            on_result(processes[index], requests[index], result)  # now, since it may fail before the others answer

        for index, (process, request) in enumerate(zip(processes, requests, strict=True)):
            process.submit(request._replace(on_result=partial(take, index)))
        self._supervisor.wait_until_idle(quiet_seconds=CLOSE_SECONDS)
        return results


def _get_first_rows(member: _Member) -> Observations:
    assert member.process.first is not None
    return member.process.first.observations


def _to_range(rows: slice) -> range:
    return range(rows.start, rows.stop)
